"""Finds and iterates over the ready and delayed messages of a queue, without leasing them.

The content of a message is read only on demand (`WaitingMessage.read`).
"""

from collections.abc import Iterator
from heapq import merge
from itertools import repeat, takewhile
from operator import itemgetter
from typing import NamedTuple

from raftq.queues import keys, records
from raftq.queues.blocks import Block
from raftq.queues.reads import peeked_message
from raftq.queues.reads.base import BaseReads
from raftq.queues.reads.deliveries import read_delivery
from raftq.queues.reads.peeked_message import MessageState, PeekedMessage
from raftq.queues.records import Head, MessageRange, QueueRecord
from raftq.queues.state import State

#: Up to this many consecutive messages are looked up one by one, because a scan may have to read a whole block to
#: start.
_POINT_LOOKUPS_MAX = 32


class WaitingRange:
    """Consecutive ready or delayed messages. The record that stores them is loaded only when one of them is read."""

    __slots__ = ("_block", "_due_ms", "_queue", "_tables", "message_range", "state")

    def __init__(
        self, tables: State, queue: QueueRecord, message_range: MessageRange, state: MessageState, due_ms: int | None
    ) -> None:
        self._tables = tables
        self._queue = queue.number
        self._due_ms = due_ms
        self.message_range = message_range
        self.state = state
        self._block: Block | None = None

    @property
    def due_ms(self) -> int | None:
        return self._due_ms

    @property
    def block(self) -> Block:
        if self._block is None:
            self._block = self._tables.blocks.block_of(self._queue, self.message_range)
        return self._block


class WaitingMessage(NamedTuple):
    """A ready or delayed message whose content has not been read yet."""

    number: int
    source: WaitingRange

    @property
    def priority(self) -> int:
        return self.source.message_range.priority

    @property
    def size(self) -> int:
        """The packed size of the message."""
        message_range = self.source.message_range
        return (
            message_range.bytes
            if message_range.count == 1
            else self.source.block.size(self.number - message_range.block, 1)
        )

    def read(self) -> PeekedMessage:
        source = self.source
        delivery = read_delivery(source._tables, source._queue, source.message_range, self.number, source.block)
        return peeked_message.from_delivery(delivery, source.state, source._due_ms)


class WaitingReads(BaseReads):
    """Queries about ready and delayed messages."""

    __slots__ = ()

    def waiting(self, queue: QueueRecord, priority: int, number: int) -> WaitingMessage | None:
        """Return one ready or delayed message, or None."""
        found = self._ready_message(queue, priority, number)
        found = found or next(self._delayed(queue, priority, number, priority), None)
        return found if found is not None and found.number == number else None

    def _ready_message(self, queue: QueueRecord, priority: int, number: int) -> WaitingMessage | None:
        """Return one ready message, or None. The cost does not depend on the number of other messages."""
        head = next((head for head in queue.heads if head.priority == priority), None)
        if head is None:
            return None
        for feature in self._state.hooks.by_queue[queue.number]:
            if (message_range := feature.find_ready_range(queue, priority, number)) is not None:
                return WaitingMessage(number, WaitingRange(self._state, queue, message_range, "ready", None))
        found = next(self._returned(queue, head, number), None) if head.returned else None
        if (found is None or found.number != number) and head.unread and number >= head.number:
            found = next(self._in_main_list(queue, head, number), None)
        return found if found is not None and found.number == number else None

    def _ready(self, queue: QueueRecord, priority: int, number: int) -> Iterator[WaitingMessage]:
        """Yield the ready messages from this position on, in delivery order."""
        for head in queue.heads:
            if head.priority <= priority:
                yield from self._ready_of_priority(queue, head, number if head.priority == priority else 0)

    def ready_below(self, queue: QueueRecord, priority: int, number: int, number_max: int) -> Iterator[PeekedMessage]:
        """Yield the ready messages with sequence numbers below `number_max`, from this position on, in
        delivery order.
        """
        for level in [head.priority for head in queue.heads if head.priority <= priority]:
            for message in self.ready_between(queue, level, number if level == priority else 0, number_max):
                yield message.read()

    def ready_between(
        self, queue: QueueRecord, priority: int, number: int, number_max: int
    ) -> Iterator[WaitingMessage]:
        """Yield the ready messages of one priority with sequence numbers from `number` up to, but not including,
        `number_max`.
        """
        if number_max - number <= _POINT_LOOKUPS_MAX:
            yield from filter(
                None, (self._ready_message(queue, priority, candidate) for candidate in range(number, number_max))
            )
            return
        for head in queue.heads:
            if head.priority == priority:
                yield from takewhile(
                    lambda message: message.number < number_max, self._ready_of_priority(queue, head, number)
                )

    def _ready_of_priority(self, queue: QueueRecord, head: Head, number: int) -> Iterator[WaitingMessage]:
        return merge(
            *self._outside_main_list(queue, head, number), self._in_main_list(queue, head, number), key=itemgetter(0)
        )

    def _outside_main_list(self, queue: QueueRecord, head: Head, number: int) -> list[Iterator[WaitingMessage]]:
        """Return iterators over the ready messages that are not found by reading BLOCK in order: messages that are
        ready again after a lease or a delay, and messages that features own.
        """
        owned = [
            feature.ready_ranges(queue, head.priority, number) for feature in self._state.hooks.by_queue[queue.number]
        ]
        return [
            self._returned(queue, head, number),
            *[self._owned_by_feature(queue, ranges, number) for ranges in owned],
        ]

    def _returned(self, queue: QueueRecord, head: Head, number: int) -> Iterator[WaitingMessage]:
        low, high = keys.priority_bounds(keys.RETURNED, queue.number, head.priority)
        for _, value in self._state.txn.scan(self._scan_start(low, number), high):
            yield from self._messages(queue, records.decode_range(value), number, "ready")

    def _owned_by_feature(
        self, queue: QueueRecord, ranges: Iterator[MessageRange], number: int
    ) -> Iterator[WaitingMessage]:
        for message_range in ranges:
            yield from self._messages(queue, message_range, number, "ready")

    def _in_main_list(self, queue: QueueRecord, head: Head, number: int) -> Iterator[WaitingMessage]:
        low, high = keys.priority_bounds(keys.BLOCK, queue.number, head.priority)
        number = max(number, head.number)
        for key in self._state.txn.keys(self._scan_start(low, number), high):
            yield from self._messages(queue, self._state.blocks.full_range(key), number, "ready")

    def _delayed(
        self, queue: QueueRecord, priority: int, number: int, last_priority: int = 0
    ) -> Iterator[WaitingMessage]:
        """Yield the delayed messages from this position on, sorted by position."""
        (low, _), (_, high) = (
            keys.priority_bounds(keys.DELAYED, queue.number, level) for level in (priority, last_priority)
        )
        for key, value in self._state.txn.scan(self._scan_start(low, number), high):
            due = records.decode_delayed(value)
            low_number = number if keys.position_of(key)[0] == priority else 0
            yield from self._messages(queue, due.message_range, low_number, "delayed", due.due_ms)

    def _scan_start(self, low: bytes, number: int) -> bytes:
        """Return the key at which a scan must start to find the message with sequence number `number`.

        A record covers many messages and is keyed by its first, so the scan starts at the last key before `number`.
        """
        position = low[:-8] + number.to_bytes(8, "big")
        return next(iter(self._state.txn.keys(low, position, reverse=True)), position)

    def _messages(
        self,
        queue: QueueRecord,
        message_range: MessageRange,
        low_number: int,
        state: MessageState,
        due_ms: int | None = None,
    ) -> Iterator[WaitingMessage]:
        """Yield the messages of the range with sequence numbers from `low_number` on."""
        source = WaitingRange(self._state, queue, message_range, state, due_ms)
        return map(
            WaitingMessage,
            range(max(message_range.first, low_number), message_range.first + message_range.count),
            repeat(source),
        )
