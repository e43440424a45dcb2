"""Counts the dead letters in a queue by the queue that they came from.

Counts are cached in memory, so that a page view causes no scan. A queue is scanned again only after it has changed. A
large queue also waits for a pause that keeps the scans at a small share of the node's time. Until then, its old counts
are scaled.
"""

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
from raftq.queues.views.view import PeekedMessage, View

#: Maximum number of steps of a scan. In a larger queue, half of them count the newest messages, and the others sample
#: the older messages at evenly spaced positions.
STEPS_MAX: Final = 400
#: A queue with up to this many messages is scanned again without a pause.
SMALL_MESSAGES: Final = 500
#: Pause before a changed queue is scanned again, as a multiple of the last scan's duration.
_PAUSE_FACTOR: Final = 20
#: Maximum number of queues in the cache. The queue with the oldest scan is evicted.
_QUEUES_MAX: Final = 1_000


class OriginCounts(ResponseStruct):
    """How many dead letters of each queue a dead-letter queue contains."""

    #: Queue of origin -> number of its dead letters, the highest number first. A partition counts as a queue.
    origins: dict[str, Count]
    #: True if the numbers are extrapolated, because the queue is large or has changed since it was counted. A queue
    #: that `origins` omits may then have dead letters too.
    estimated: bool


class _Revision(NamedTuple):
    """Values of a queue that change whenever a message enters or leaves it."""

    number: int
    enqueued: int
    messages: int


class _Scan(NamedTuple):
    revision: _Revision
    #: Key of the queue of origin -> number of messages. The key "" counts messages that are not dead letters.
    counts: Counter[str]
    is_complete: bool
    #: Earliest monotonic time at which the queue may be scanned again.
    next_at: float


class DeadLetterOrigins:
    def __init__(self, node: Node, scanner: Scanner) -> None:
        self._node = node
        self._scanner = scanner
        self._cache: dict[str, _Scan] = {}

    async def count(self, ctx: RequestContext, queue: str) -> OriginCounts:
        """Return the counts of the queue with this key. Raises Problem."""
        revision = self._revision(queue)
        scan = self._cache.get(queue)
        if scan is None or _is_outdated(scan, revision):
            with self._scanner.permit(ctx):
                scan = await self._scanner.share(ctx, ("origins", queue), partial(self._scan, queue))
            revision = scan.revision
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
        started = monotonic()
        revision = self._revision(queue)
        counts = Counter[str]()
        cursor = self._view(queue).peek(queue, "any", 1, "end")[1]
        is_large = revision.messages > STEPS_MAX * RECORDS_PER_STEP
        for _ in range(STEPS_MAX // 2 if is_large else STEPS_MAX):
            page, cursor = await self._scanner.step(partial(self._older_page, queue, cursor))
            counts.update(map(_origin_of, page))
            if cursor is None:
                break
        if is_large and cursor is not None:
            sample = await self._sample(queue, revision.number, page[-1].number)
            factor = (revision.messages - counts.total()) / max(sample.total(), 1)
            counts.update({key: round(count * factor) for key, count in sample.items()})
        now = monotonic()
        self._cache.pop(queue, None)
        scan = _Scan(
            revision,
            counts,
            cursor is None and counts.total() == revision.messages,
            now + _PAUSE_FACTOR * (now - started),
        )
        self._cache[queue] = scan
        if len(self._cache) > _QUEUES_MAX:
            del self._cache[next(iter(self._cache))]
        return scan

    async def _sample(self, queue: str, queue_number: int, end: int) -> Counter[str]:
        """Count evenly spaced pages of the messages below the sequence number `end`."""
        counts = Counter[str]()
        oldest, _ = self._view(queue).peek(queue, "any", 1)
        for steps_left in range(STEPS_MAX // 2, 0, -1):
            page, cursor = await self._scanner.step(partial(self._older_page, queue, f"{queue_number}-{end}"))
            counts.update(map(_origin_of, page))
            if cursor is None:
                break
            end = min(page[-1].number, end - (end - oldest[0].number) // steps_left)
        return counts

    def _older_page(self, queue: str, cursor: str | None) -> tuple[list[PeekedMessage], str | None]:
        return self._view(queue).peek_newest(queue, RECORDS_PER_STEP, cursor)

    def _view(self, queue: str) -> View:
        view = self._node.replica.stale()
        require_unpartitioned_queue(view, queue)
        return view


def _is_outdated(scan: _Scan, revision: _Revision) -> bool:
    if scan.revision == revision:
        return False
    return revision.messages <= SMALL_MESSAGES or monotonic() >= scan.next_at or not scan.counts


def _origin_of(message: PeekedMessage) -> str:
    dead = message_format.extension_of(message.data).dead
    return "" if dead is None else dead.queue
