"""Reads what is at the end of a queue's backlog, and what is ahead of it, with a bounded number of reads."""

from __future__ import annotations

from itertools import islice
from typing import Final, NamedTuple

from raftq.queues import keys, message_format
from raftq.queues.reads import Reads
from raftq.queues.records import MessagePosition, QueueRecord
from raftq.queues.views.handler_names import handler_of

_SAMPLES_MAX: Final = 40
_SAMPLED_BYTES_MAX: Final = 4 * 1024 * 1024
_LEASES_MAX: Final = 20


class LowestPriority(NamedTuple):
    """The lowest priority that has ready messages."""

    priority: int
    first: MessagePosition
    last_enqueue_ms: int
    #: A higher priority that is ready or leased, if there is one.
    higher: int | None


class SampledMessage(NamedTuple):
    handler: str | None
    group: str


class BacklogOrderReads(Reads):
    """The queries take the key of an unpartitioned queue or of one partition."""

    __slots__ = ()

    def __init__(self, view: Reads) -> None:
        super().__init__(view._state)

    def lowest_priority(self, key: str) -> LowestPriority | None:
        queue = self._state.queues.peek(key)
        if queue is None or not (firsts := self._first_ready(queue)):
            return None
        priority = min(firsts)
        highest = max([*firsts, *(lease.priority for lease in self.active_leases(key, _LEASES_MAX))])
        last_ms = max(self._state.blocks.stats(block).enqueued_at_ms for block in self._last_blocks(queue, priority))
        first = queue.number, priority, firsts[priority]
        return LowestPriority(priority, first, last_ms, highest if highest > priority else None)

    def sample_priority(self, key: str, priority: int) -> list[SampledMessage]:
        """Return ready messages of one priority, at evenly spaced sequence numbers."""
        queue, blocks = self._state.queues.peek(key), self._state.blocks
        if queue is None or (first := self._first_ready(queue).get(priority)) is None:
            return []
        end = max(item.first + item.count for item in map(blocks.full_range, self._last_blocks(queue, priority)))
        [head] = [head for head in queue.heads if head.priority == priority]
        read_max, found = blocks.read_bytes + _SAMPLED_BYTES_MAX, dict[int, SampledMessage]()
        for number in range(first, end, -((first - end) // _SAMPLES_MAX)):
            if blocks.read_bytes >= read_max:
                return []  # only the front was read, which says nothing about the rest
            for waiting in islice(self._ready_of_priority(queue, head, number), 1):
                [data] = waiting.source.block.headers(waiting.number - waiting.source.message_range.block, 1)
                message = message_format.unpack_message(data)
                found[waiting.number] = SampledMessage(handler_of(message), message.group)
        return list(found.values())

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
