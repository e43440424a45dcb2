"""Counts the dead letters in a queue by the queue that they came from.

Counts are cached in memory, so that a page view causes no scan. A queue is scanned again only after it has changed, and
after a pause that keeps the scans at a small share of the node's time. Until then, the old counts are scaled.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from time import monotonic
from typing import Final, NamedTuple

from raftq.api.http import identifiers
from raftq.api.http.response_schemas import Count, ResponseStruct
from raftq.api.interfaces import Node
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import require_unpartitioned_queue
from raftq.api.state.incremental_scans import RECORDS_PER_STEP, Scanner
from raftq.queues import message_format

#: Maximum number of steps of a scan. A larger queue is sampled at this many evenly spaced positions.
STEPS_MAX: Final = 400
#: Pause before a changed queue is scanned again, as a multiple of the last scan's duration.
_PAUSE_FACTOR: Final = 20
#: Maximum number of queues in the cache. The queue with the oldest scan is evicted.
_QUEUES_MAX: Final = 1_000


class OriginCounts(ResponseStruct):
    """How many dead letters of each queue a dead-letter queue contains."""

    #: Queue of origin -> number of its dead letters, the highest number first. A partition counts as a queue.
    origins: dict[str, Count]
    #: True if the numbers are extrapolated, because the queue is large or has changed since it was counted.
    estimated: bool


class _Revision(NamedTuple):
    """Values of a queue that change whenever a message enters or leaves it."""

    number: int
    enqueued: int
    messages: int


class _Scan(NamedTuple):
    revision: _Revision
    #: Key of the queue of origin -> number of scanned messages. The key "" counts messages that are not dead letters.
    counts: Counter[str]
    is_complete: bool
    #: Earliest monotonic time at which the queue may be scanned again.
    next_at: float


class DeadLetterOrigins:
    def __init__(self, node: Node, scanner: Scanner) -> None:
        self._node, self._scanner = node, scanner
        self._cache: dict[str, _Scan] = {}

    async def count(self, ctx: RequestContext, queue: str) -> OriginCounts:
        """Return the counts of the queue with this key. Raises Problem."""
        revision, scan = self._revision(queue), self._cache.get(queue)
        if scan is None or (scan.revision != revision and (monotonic() >= scan.next_at or not scan.counts)):
            with self._scanner.permit(ctx):
                scan = await self._scanner.share(ctx, ("origins", queue), partial(self._scan, queue))
            revision = self._revision(queue)
        factor = revision.messages / max(scan.counts.total(), 1)
        origins = {
            identifiers.queue_name(key): max(round(count * factor), 1)
            for key, count in scan.counts.most_common()
            if key and factor
        }
        return OriginCounts(origins, bool(revision.messages) and not (scan.is_complete and scan.revision == revision))

    def _revision(self, queue: str) -> _Revision:
        info = require_unpartitioned_queue(self._node.replica.stale(), queue)
        return _Revision(info.number, info.enqueued, info.ready + info.leased + info.delayed)

    async def _scan(self, queue: str) -> _Scan:
        started, revision, counts = monotonic(), self._revision(queue), Counter[str]()

        def count_page(number: int) -> int | None:
            """Count the messages from this sequence number on, and return the next number, or None at the end."""
            require_unpartitioned_queue(view := self._node.replica.stale(), queue)
            page, _ = view.peek(queue, "any", RECORDS_PER_STEP, f"{revision.number}-{number}")
            origins = (message_format.extension_of(message.data).dead for message in page)
            counts.update(dead.queue if dead else "" for dead in origins)
            return page[-1].number + 1 if page else None

        end = int((self._node.replica.stale().peek(queue, "any", 1, "end")[1] or "").partition("-")[2])
        is_sampled, number = revision.messages > STEPS_MAX * RECORDS_PER_STEP, 0
        for steps_left in range(STEPS_MAX, 0, -1):
            after = await self._scanner.step(partial(count_page, number))
            if after is None or after >= end:
                break
            spacing = (end - after + RECORDS_PER_STEP) // steps_left if is_sampled else 0
            number = after + max(spacing - RECORDS_PER_STEP, 0)
        now = monotonic()
        self._cache.pop(queue, None)
        scan = _Scan(revision, counts, counts.total() == revision.messages, now + _PAUSE_FACTOR * (now - started))
        self._cache[queue] = scan
        if len(self._cache) > _QUEUES_MAX:
            del self._cache[next(iter(self._cache))]
        return scan
