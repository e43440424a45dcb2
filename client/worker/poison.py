"""Tells a poison message, which crashes workers, from the good messages that those workers held too.

A crash counts a failure for every message that the worker held, so the count of failures proves nothing. A message
whose retries are used up by crashes gets an attempt with no other job running. Before that attempt, the worker gives
its lease an `expiry_reason`. Only a message that returns with this reason is given up.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Literal

from raftq.client.client import AsyncClient
from raftq.client.consuming.delivery import Delivery
from raftq.client.errors import Busy, RaftqError, Refused, unknown_field
from raftq.client.worker import queue_setup
from raftq.client.worker.settings_cache import SettingsCache
from raftq.requests import DIED_ALONE

#: How to treat a message with earlier failures:
#: - `none`: run it normally.
#: - `alone`: hold it until the other jobs have finished, and run it with no other job.
#: - `lease again`: like `alone`, but release it for the wait. If another job crashed meanwhile, the node itself would
#:   dead-letter the message, for the queue's `max_failures`.
#: - `give up`: reject it, since its worker has died while it ran alone.
Isolation = Literal["none", "alone", "lease again", "give up"]

#: Maximum number of messages for which a handler remembers an isolation.
REMEMBERED_MAX = 10_000


def failure_limit(settings: Mapping[str, Any]) -> float:
    """Return the number of failures at which the node itself dead-letters or discards a message."""
    return settings.get("max_failures") or (queue_setup.FAILURES_MAX if settings.get("dead_letter_queue") else math.inf)


class Suspects:
    """The messages of one handler that may be crashing workers."""

    def __init__(self, settings: SettingsCache) -> None:
        self._settings = settings
        #: (id, number of failures) -> how to treat the message if it returns without a further failure. Oldest first.
        self._next: dict[tuple[str, int], Isolation] = {}

    async def isolation(self, delivery: Delivery, client: AsyncClient, retries: int | None) -> Isolation:
        if (known := self._next.get((delivery.id, delivery.failures))) is not None:
            return known
        settings = await self._settings.cached(client, delivery.queue)
        limit = failure_limit(settings)
        if settings and limit == math.inf:
            return "none"  # the message is never dead-lettered
        is_last = delivery.failures + 1 >= limit
        if not is_last and (retries is None or delivery.failures <= retries):
            return "none"
        if (delivery.nack_reason or "").endswith(_expiry_reason(delivery)):
            return "give up"
        with suppress(RaftqError):
            if not (await client.stats(delivery.queue))["totals"]["expired"]:
                return "none"  # no lease has expired in this queue, so all failures were nacks and not crashes
        if not is_last:
            return "alone"
        self._remember(delivery, "alone")  # release it only once, since the next lease may return another message
        return "lease again"

    def after_lone_attempt(self, delivery: Delivery) -> None:
        """If the attempt counts no failure, as behind an open circuit breaker, the next ones run normally."""
        self._remember(delivery, "none")

    def _remember(self, delivery: Delivery, isolation: Isolation) -> None:
        self._next[delivery.id, delivery.failures] = isolation
        if len(self._next) > REMEMBERED_MAX:
            del self._next[next(iter(self._next))]


async def record_lone_attempt(
    delivery: Delivery, client: AsyncClient, retries: int | None
) -> Literal["run", "give up", "release"]:
    """Record in the cluster that the message is about to run alone. Return what to do with the message."""
    options = {"lease_seconds": delivery.lease_seconds, "expiry_reason": _expiry_reason(delivery)}
    try:
        return "run" if await client.leases.settle(delivery, "extend", options) == "done" else "release"
    except Busy:
        return "release"
    except Refused as error:
        # Nodes up to 0.6.0 cannot record the attempt, so only the count of failures is left.
        has_older_node = unknown_field(error) is not None or error.fields.get("reason") == "version"
        has_run_alone = retries is not None and delivery.failures > retries + queue_setup.EXTRA_ATTEMPTS
        return "give up" if has_older_node and has_run_alone else "run"
    except RaftqError:
        return "release"


def reason_to_give_up(delivery: Delivery) -> str:
    reason = f"failed {delivery.failures} times, and may crash workers"
    if delivery.nack_reason == _expiry_reason(delivery):
        return f"{reason}: {delivery.nack_reason}"
    return delivery.nack_reason or reason


def _expiry_reason(delivery: Delivery) -> str:
    """The text names the queue, because a dead letter keeps its reason in the dead-letter queue."""
    return DIED_ALONE + delivery.queue
