"""Finds the enqueue time of the oldest ready message in all queues, for `GET /v1/stats` and the metrics."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from time import monotonic

from raftq.api.state.incremental_scans import RECORDS_PER_STEP, Scanner
from raftq.queues.views.view import QueueCounters, View
from raftq.replication.replica import NotLeader, Replica

#: With at most this many queues, each request reads them all directly, unless their messages are large.
_DIRECT_READ_QUEUES_MAX = 100
#: Minimum pause between two background searches: in seconds, and as a multiple of the last search's duration.
_PAUSE_SECONDS = 1.0
_PAUSE_FACTOR = 4
#: How long the result of a background search is served from the cache.
_CACHE_SECONDS = 300.0


class OldestMessageFinder:
    """Finds the oldest ready message, directly or by a background search.

    With many queues, or large messages that the node has not read yet, a request starts a search in the background and
    gets the cached result of the previous search.
    """

    def __init__(self, scanner: Scanner) -> None:
        self._scanner = scanner
        self._cached_ms: int | None = None
        self._cached_at = self._next_search_at = float("-inf")
        self._search: asyncio.Task[None] | None = None

    def ready_ms(self, replica: Replica[View]) -> int | None:
        """Return the wall time at which the oldest ready message was enqueued.

        Return None if no message is ready, or if the first search has not finished. Raises NotLeader as `Replica.stale`
        does.
        """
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
                self._cached_ms = oldest
                self._cached_at = monotonic()
        finally:
            self._search = None
            self._next_search_at = monotonic() + max(_PAUSE_SECONDS, _PAUSE_FACTOR * (monotonic() - began))


def _read_counters(replica: Replica[View], cursor: str | None) -> tuple[list[QueueCounters], str | None]:
    return replica.stale().counters_page(None, "", RECORDS_PER_STEP, cursor)


def _minimum(values: Iterable[int | None]) -> int | None:
    return min((value for value in values if value is not None), default=None)
