"""Tells a poison message, which crashes workers, from the good messages that those workers held too."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Literal

from raftq.client.client import AsyncClient
from raftq.client.consuming.delivery import Delivery
from raftq.client.errors import RaftqError
from raftq.client.worker import queue_setup
from raftq.client.worker.settings_cache import SettingsCache

#: How to treat a message that may be crashing workers (a poison message):
#: - `none`: run it normally.
#: - `alone`: run it with no other job. One more failure would dead-letter it, and other messages may have caused the
#:   earlier crashes. If this attempt counts no failure, as behind an open circuit breaker, the next ones run normally.
#: - `give up`: reject it, since it has already run alone and its worker died again.
Isolation = Literal["none", "alone", "give up"]

#: Maximum number of messages for which a handler remembers that they have run alone.
RAN_ALONE_MAX = 10_000


def failure_limit(settings: Mapping[str, Any]) -> float:
    """Return the number of failures at which the node itself dead-letters or discards a message."""
    return settings.get("max_failures") or (queue_setup.FAILURES_MAX if settings.get("dead_letter_queue") else math.inf)


class Suspects:
    """The messages of one handler that may be crashing workers."""

    def __init__(self, settings: SettingsCache) -> None:
        self._settings = settings
        #: Id and number of failures of each message that has run alone without a crash, oldest first.
        self._ran_alone: dict[tuple[str, int], None] = {}

    async def isolation(self, delivery: Delivery, client: AsyncClient, retries: int | None) -> Isolation:
        """Decide whether to run the message normally, run it with no other job, or give up on it as a poison message.

        When a worker dies, the leases of all its messages expire, and each message counts a failure, although only one
        may have caused the crash. So before a message is dead-lettered because of expired leases, it gets one attempt
        with no other job running.
        """
        if not delivery.failures or (delivery.id, delivery.failures) in self._ran_alone:
            return "none"
        settings = await self._settings.cached(client, delivery.queue)
        max_failures = settings.get("max_failures")
        if settings.get("dead_letter_queue") is None and max_failures is None:
            return "none"  # this queue has no failure limit, so the message is never dead-lettered
        is_last = delivery.failures + 1 >= (max_failures or queue_setup.FAILURES_MAX)
        if not is_last and (retries is None or delivery.failures <= retries):
            return "none"
        try:
            expired = (await client.stats(delivery.queue))["totals"]["expired"]
        except RaftqError:
            return "alone"
        if not expired:
            return "none"  # no lease has expired in this queue, so all failures were nacks and not crashes
        return "alone" if retries is None or delivery.failures <= retries + 1 else "give up"

    def after_lone_attempt(self, delivery: Delivery) -> None:
        self._ran_alone[delivery.id, delivery.failures] = None
        if len(self._ran_alone) > RAN_ALONE_MAX:
            del self._ran_alone[next(iter(self._ran_alone))]
