"""Explains why a queue delivers no messages. An idle worker asks the cluster for the cause and logs it once, and again
when it changes.

This never fails or delays the work: if the nodes are busy or unreachable, no cause is logged.
"""

import asyncio
import logging
import random
from typing import TYPE_CHECKING, Final

from raftq.client.errors import RaftqError
from raftq.client.log import Log
from raftq.client.models import Cause

if TYPE_CHECKING:  # not imported at run time: the CLI's shell completion must not load aiohttp, which is slow to import
    from raftq.client.operations import Operations
    from raftq.worker.metrics import DeliveryCounts

#: Timeout of the request that asks a node why a queue delivers no messages.
REQUEST_TIMEOUT_SECONDS = 2.0
#: Idle time after which a worker asks the cluster why it gets no messages. The interval doubles while the worker stays
#: idle, up to PAUSE_SECONDS_MAX.
IDLE_SECONDS = 60.0
PAUSE_SECONDS_MAX = 960.0
#: Types of the cluster's diagnostic findings (`Cause.type`) that prevent messages from being leased.
_BLOCKING_CAUSES: Final = (
    "paused",
    "timed-pause",
    "paused-group",
    "stopped-group",
    "blocked-group",
    "silent-worker",
    "group-limit",
    "rate-limit",
    "lease-limit",
    "all-delayed",
)
#: Reasons for an idle queue under which messages still arrive from time to time. Such a reason is logged once, and not
#: again after each message that gets through.
_TRANSIENT_CAUSES: Final = ("lease-limit", "timed-pause", "paused-group", "rate-limit", "all-delayed")

_log = Log("raftq.worker")


async def known_causes(client: Operations, queue: str | None) -> list[Cause] | None:
    """Return the cluster's findings on why work is stuck, for one queue or, with None, for all queues.

    Return None if no node can report them now.
    """
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS):
            return await client.causes(queue)
    except RaftqError, TimeoutError:
        return None


def blocking_cause(causes: list[Cause] | None) -> Cause | None:
    """Return the most severe finding that explains why a queue's messages cannot be leased, or None."""
    return next((cause for cause in causes or () if cause.type in _BLOCKING_CAUSES), None)


async def log_idle_causes(client: Operations, queue: str, counts: DeliveryCounts) -> None:
    """Whenever the worker has had no deliveries from the queue for a while, ask the cluster why, and log the reason.

    Runs until it is cancelled.
    """
    logged = None
    started = counts.started(queue)
    pause_seconds = IDLE_SECONDS
    while True:
        # Add jitter, so that workers that were started together do not all send their request at the same time.
        await asyncio.sleep(pause_seconds * random.uniform(1.0, 1.5))  # noqa: S311 - not a secret
        if counts.in_hand[queue] or counts.started(queue) != started:
            started = counts.started(queue)
            pause_seconds = IDLE_SECONDS
            logged = logged if logged in _TRANSIENT_CAUSES else None
            continue
        pause_seconds = min(pause_seconds * 2, PAUSE_SECONDS_MAX)
        causes = await known_causes(client, queue)
        if causes is None:
            continue
        cause = blocking_cause(causes)
        if cause is not None and cause.type != logged:
            level = logging.WARNING if cause.level == "stuck" else logging.INFO
            _log.log(level, "no messages come from %s: %s %s", queue, cause.text, cause.help)
        logged = None if cause is None else cause.type
