"""Reads what is at the end of a queue's backlog, and what is ahead of it, with a bounded number of reads."""

from collections import defaultdict
from itertools import islice
from typing import Final, NamedTuple

from raftq.queues import keys
from raftq.queues.records import MessagePosition, QueueRecord
from raftq.queues.views.handler_samples import HandlerReads

_LEASES_MAX: Final = 20


class LowestPriority(NamedTuple):
    """The lowest priority that has ready messages."""

    priority: int
    first: MessagePosition
    last_enqueue_ms: int
    #: A higher priority that is ready or leased, if there is one.
    higher: int | None


class BacklogOrderReads(HandlerReads):
    """The queries take the key of an unpartitioned queue or of one partition."""

    __slots__ = ()

    def lowest_priority(self, key: str) -> LowestPriority | None:
        queue = self._state.queues.peek(key)
        if queue is None or not (firsts := self._first_ready(queue)):
            return None
        priority = min(firsts)
        highest = max([*firsts, *(lease.priority for lease in self.active_leases(key, _LEASES_MAX))])
        last_ms = max(self._state.blocks.stats(block).enqueued_at_ms for block in self._last_blocks(queue, priority))
        first = queue.number, priority, firsts[priority]
        return LowestPriority(priority, first, last_ms, highest if highest > priority else None)

    def ready_by_group(self, key: str, probes: int) -> dict[str | None, float]:
        """Estimate the ready messages of each group key, like `backlog`. None stands for messages without a key."""
        queue = self._state.queues.peek(key)
        counts: dict[str | None, float] = defaultdict(float)
        for span in self._spans(queue, probes, lambda: False) if queue is not None and queue.ready else ():
            for number, source in span.messages:
                group = source.block.group(number - source.message_range.block).decode()
                counts[group or None] += 1 + span.unread / len(span.messages)
        return counts

    def _first_ready(self, queue: QueueRecord) -> dict[int, int]:
        """Return priority -> sequence number of its first ready message."""
        return {
            head.priority: message.number
            for head in queue.heads
            for message in islice(self._ready_of_priority(queue, head, 0), 1)
        }

    def _last_blocks(self, queue: QueueRecord, priority: int) -> list[bytes]:
        bounds = [keys.priority_bounds(table, queue.number, priority) for table in (keys.BLOCK, keys.SIDE_BLOCK)]
        return [key for low, high in bounds for key in islice(self._state.txn.keys(low, high, reverse=True), 1)]
