"""Finds out why a queue gives no messages. For a worker, it logs the reason once when none has come for a while, and
again when it changes.

It never fails or delays the work: nodes that are older, busy or unreachable just give no reason.
"""

from __future__ import annotations

import asyncio
import logging
import random
from typing import TYPE_CHECKING, Final

from raftq.client.errors import RaftqError
from raftq.client.log import Log
from raftq.client.models import Cause

if TYPE_CHECKING:  # the command line completes names without aiohttp, which is slow to import
    from raftq.client.operations import Operations
    from raftq.client.worker.metrics import DeliveryCounts

#: How long to wait for the causes.
REQUEST_TIMEOUT_SECONDS = 2.0
#: Silence after which a worker asks for the reason. The pause doubles while the silence lasts.
IDLE_SECONDS, PAUSE_SECONDS_MAX = 60.0, 960.0
#: Types of causes that keep messages from being leased.
_BLOCKING_CAUSES: Final = ("paused", "blocked-group", "silent-worker", "group-limit", "rate-limit", "all-delayed")
#: Messages come by themselves in spite of these causes, so they are not logged again after each of them.
_TRANSIENT_CAUSES: Final = ("rate-limit", "all-delayed")

_log = Log("raftq.worker")


async def known_causes(client: Operations, queue: str | None) -> list[Cause] | None:
    """Return the causes of a queue, or of all. None: no node can tell now."""
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS):
            return await client.causes(queue)
    except (RaftqError, TimeoutError):
        return None


def blocking_cause(causes: list[Cause] | None) -> Cause | None:
    """Return the worst cause that keeps the messages of a queue from being leased."""
    return next((cause for cause in causes or () if cause.type in _BLOCKING_CAUSES), None)


async def log_idle_causes(client: Operations, queue: str, counts: DeliveryCounts) -> None:
    """Watch the deliveries of a queue until this is cancelled."""
    logged, started, pause_seconds = None, counts.started(queue), IDLE_SECONDS
    while True:
        # Jitter: workers that were started together should not ask at the same moment.
        await asyncio.sleep(pause_seconds * random.uniform(1.0, 1.5))  # noqa: S311 - not a secret
        if counts.in_hand[queue] or counts.started(queue) != started:
            started, pause_seconds = counts.started(queue), IDLE_SECONDS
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
