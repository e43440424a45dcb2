"""Caches the most frequent failure reasons in dead-letter queues.

A queue is counted again only after it has changed.
"""

from collections.abc import Callable, Container, Sequence
from time import monotonic
from typing import Final, NamedTuple

from raftq.api.routes.messages import failure_reasons
from raftq.api.routes.messages.failure_reasons import ReasonCount
from raftq.api.state.incremental_scans import Scanner
from raftq.queues.views.diagnostics import QueueDiagnostics
from raftq.queues.views.view import View

#: Pause before the failure reasons in a changed queue are counted again, as a multiple of the last count's duration.
_PAUSE_FACTOR: Final = 50


class _CacheEntry(NamedTuple):
    queue: QueueDiagnostics
    reasons: Sequence[ReasonCount]
    #: Earliest monotonic time at which the queue may be counted again.
    next_at: float


class DeadLetterReasons:
    def __init__(self, scanner: Scanner, view: Callable[[], View]) -> None:
        self._scanner = scanner
        self._view = view
        #: Queue key -> result of the last count.
        self._cache: dict[str, _CacheEntry] = {}

    def retain(self, queues: Container[str]) -> None:
        """Evict all queues from the cache except `queues`."""
        self._cache = {key: entry for key, entry in self._cache.items() if key in queues}

    async def reasons(self, queues: Sequence[QueueDiagnostics], deadline: float) -> dict[str, Sequence[ReasonCount]]:
        """Return queue key -> failure reasons, for the dead-letter queues that have been counted so far.

        No new count starts after the monotonic time `deadline`. Raises NotLeader.
        """
        for queue in queues:
            if (now := monotonic()) >= deadline:
                break
            entry = self._cache.get(queue.key)
            if entry is None or (entry.queue is not queue and now >= entry.next_at):
                await self._count(queue)
        return {queue.key: self._cache[queue.key].reasons for queue in queues if queue.key in self._cache}

    async def _count(self, queue: QueueDiagnostics) -> None:
        started = monotonic()
        try:
            counted = await failure_reasons.count_reasons(self._scanner, self._view, queue.key)
        except KeyError:  # the queue was deleted
            return
        now = monotonic()
        self._cache[queue.key] = _CacheEntry(queue, counted.reasons, now + _PAUSE_FACTOR * (now - started))
