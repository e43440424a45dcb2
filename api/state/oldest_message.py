"""Finds since when the oldest ready message of all queues has been waiting."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from time import monotonic

from raftq.api.state.scans import RECORDS_PER_STEP, Scanner
from raftq.queues.views.view import QueueCounters, View
from raftq.replication.replica import NotLeader, Replica

#: Up to this number of queues, each request reads all of them, unless their messages are large.
_DIRECT_READ_QUEUES_MAX = 100
#: Minimum pause between two searches: in seconds, and in multiples of the last search's duration.
_PAUSE_SECONDS = 1.0
_PAUSE_FACTOR = 4
#: How long the result of a search is shown.
_CACHE_SECONDS = 300.0


class OldestMessageFinder:
    """With many queues, or large messages that the node has not read yet, a request starts a search in the background.
    It gets the result of the search before it."""

    def __init__(self, scanner: Scanner) -> None:
        self._scanner = scanner
        self._cached_ms: int | None = None
        self._cached_at = self._next_search_at = float("-inf")
        self._search: asyncio.Task[None] | None = None

    def ready_ms(self, replica: Replica[View]) -> int | None:
        """Return the wall time at which the message was enqueued. None when no message is ready, or when the first
        search has not ended. Raises NotLeader as `Replica.stale` does."""
        view = replica.stale()
        if view.sums()["queues"] <= _DIRECT_READ_QUEUES_MAX:
            page, cursor = view.counters_page(None, limit=_DIRECT_READ_QUEUES_MAX)
            if cursor is None:
                return _minimum(counters.oldest_ready_ms for counters in page)
        now = monotonic()
        if self._search is None and now >= self._next_search_at:
            self._search = asyncio.create_task(self._search_all(replica))
        cache_valid = view.sums()["ready"] and now < self._cached_at + _CACHE_SECONDS
        return self._cached_ms if cache_valid else None

    async def close(self) -> None:
        if self._search is not None:
            self._search.cancel()
            await asyncio.gather(self._search, return_exceptions=True)

    async def _search_all(self, replica: Replica[View]) -> None:
        oldest: int | None = None
        cursor: str | None = None
        began = monotonic()
        try:
            with suppress(NotLeader):
                while True:
                    page, cursor = await self._scanner.step(partial(_read_counters, replica, cursor))
                    oldest = _minimum([oldest, *(counters.oldest_ready_ms for counters in page)])
                    if cursor is None:
                        break
                self._cached_ms, self._cached_at = oldest, monotonic()
        finally:
            self._search = None
            self._next_search_at = monotonic() + max(_PAUSE_SECONDS, _PAUSE_FACTOR * (monotonic() - began))


def _read_counters(replica: Replica[View], cursor: str | None) -> tuple[list[QueueCounters], str | None]:
    return replica.stale().counters_page(None, "", RECORDS_PER_STEP, cursor)


def _minimum(values: Iterable[int | None]) -> int | None:
    return min((value for value in values if value is not None), default=None)
