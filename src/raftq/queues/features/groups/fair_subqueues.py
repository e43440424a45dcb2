"""The subqueues of a fair queue: the ready messages of each group, in order.

One entry covers the messages of one group in one block. So a subqueue with many messages has few entries, and a lease
reads only the first entries.

Owns the tables SUBQUEUE, SUBQUEUE_ENTRY and TAIL_POSITION. Invariant: each record in SUBQUEUE_ENTRY has a key in
SUBQUEUE, and all its messages have the same group key.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from heapq import heappop, heappush

import msgspec

from raftq.queues import keys, records
from raftq.queues.blocks import Block
from raftq.queues.features.results import queues_in
from raftq.queues.keys import table
from raftq.queues.lease_selection import LeaseSelection
from raftq.queues.ready_messages import floor_key
from raftq.queues.records import MessageRange, QueueRecord
from raftq.queues.state import State
from raftq.queues.timer_index import FirstKeyCaches

#: Table that orders the waiting messages of each group: (queue, key length, group key, priority, sort position) ->
#: first sequence number of a `SubqueueEntry`. The value is empty if it equals the sort position, which it does unless
#: the message was requeued at the tail of its group.
SUBQUEUE = table(b"3", cleanup_order=42)
#: Table: (queue, priority, first sequence number) -> SubqueueEntry, for ready messages in a subqueue.
SUBQUEUE_ENTRY = table(b"4", cleanup_order=43)
#: Table: (queue, priority, first sequence number) -> sort position, for a message that was requeued at the tail of its
#: subqueue.
TAIL_POSITION = table(b"6", cleanup_order=45)

_NUMBER_BYTES = 8


class SubqueueEntry(MessageRange, array_like=True, gc=False):
    """The waiting messages of one group within one storage block (a record of many messages).

    Groups may be interleaved in a block, and `count` includes the messages of other groups in between. The inherited
    field `bytes` is not maintained and is always 0, because it would rarely be needed.
    """

    #: Bitmap of the messages that belong to this entry, starting at `first`. b"" means all of them.
    bits: bytes = b""

    def bitmap(self) -> int:
        return records.decode_bits(self.bits) or (1 << self.count) - 1


decode_entry = msgspec.msgpack.Decoder(SubqueueEntry).decode


class Subqueues:
    def __init__(self, state: State) -> None:
        self._txn = state.txn
        self._blocks = state.blocks
        #: Numbers of the queues that may have records in SUBQUEUE_ENTRY.
        self.queues = set(queues_in(state.txn, SUBQUEUE_ENTRY))
        self._first_keys = FirstKeyCaches(state.txn, SUBQUEUE_ENTRY)
        #: If true, requeued messages go to the tail of their subqueue. Set only while a `NackToTail` is applied.
        self.requeue_at_tail = False

    def put(self, queue: QueueRecord, group: bytes, message_range: MessageRange, first: int, bits: int) -> None:
        """Add messages to their group's list of waiting messages (its subqueue).

        The bitmap `bits` selects them from `message_range`. Bit 0 stands for the sequence number `first`.
        """
        if not bits:
            return
        self.queues.add(queue.number)
        leading_zeros = (bits & -bits).bit_length() - 1
        first += leading_zeros
        bits >>= leading_zeros
        stored = b"" if bits & (bits + 1) == 0 else records.encode_bits(bits)
        entry_key = keys.position_key(SUBQUEUE_ENTRY, queue.number, message_range.priority, first)
        entry = (
            message_range.priority,
            message_range.block,
            message_range.in_side_table,
            message_range.block_count,
            first,
            bits.bit_length(),
            0,
        )
        self._txn.put(entry_key, records.encode((*entry, message_range.deliveries, message_range.failures, stored)))
        self._first_keys.of(queue.number, message_range.priority).on_add(entry_key)
        subqueue = _subqueue_prefix(queue.number, group) + entry_key[keys.QUEUE_PREFIX_BYTES : -_NUMBER_BYTES]
        number = entry_key[-_NUMBER_BYTES:]
        # Only nacked messages go to the tail. The same command may also enqueue new dead letters, which have no
        # deliveries yet.
        if self.requeue_at_tail and message_range.deliveries:
            position = queue.next_number.to_bytes(_NUMBER_BYTES, "big")
            queue.next_number += 1
            self._txn.put(TAIL_POSITION + entry_key[1:], position)
            self._txn.put(subqueue + position, number)
        else:
            self._txn.put(subqueue + number, records.EMPTY)

    def remove(self, queue: QueueRecord, group: bytes, entry: SubqueueEntry) -> None:
        entry_key = keys.position_key(SUBQUEUE_ENTRY, queue.number, entry.priority, entry.first)
        self._txn.delete(entry_key)
        self._first_keys.of(*keys.queue_and_priority_of(entry_key)).on_remove(entry_key)
        position = self._txn.get(TAIL_POSITION + entry_key[1:]) if entry.deliveries else None
        if position is not None:
            self._txn.delete(TAIL_POSITION + entry_key[1:])
        subqueue = _subqueue_prefix(queue.number, group) + entry_key[keys.QUEUE_PREFIX_BYTES : -_NUMBER_BYTES]
        self._txn.delete(subqueue + (position or entry_key[-_NUMBER_BYTES:]))

    def take(
        self, queue: QueueRecord, group: bytes, entry: SubqueueEntry, selection: LeaseSelection, maximum: int
    ) -> int:
        """Move up to `maximum` consecutive messages from the start of the entry into the selection. Return how many."""
        bits = entry.bitmap()
        block = self._blocks.block_of(queue.number, entry)
        maximum = min(maximum, (~bits & (bits + 1)).bit_length() - 1)
        if count := selection.count_fitting(block, entry.first - entry.block, maximum):
            self.remove(queue, group, entry)
            self.put(queue, group, entry, entry.first + count, bits >> count)
            selection.add(subrange(entry, entry.first, count, block), maximum, block)
        return count

    def find(self, queue: QueueRecord, group: bytes, priority: int, number: int) -> SubqueueEntry | None:
        """Return the entry of the group's subqueue that contains this message, or None."""
        entry_key = keys.position_key(SUBQUEUE_ENTRY, queue.number, priority, number)
        low = _subqueue_prefix(queue.number, group) + entry_key[keys.QUEUE_PREFIX_BYTES : -_NUMBER_BYTES]
        position = self._txn.get(TAIL_POSITION + entry_key[1:]) or entry_key[-_NUMBER_BYTES:]
        found = next(iter(self._txn.scan(low, low + position + b"\0", reverse=True)), None)
        if found is None:
            return None
        entry = decode_entry(self._txn.get(entry_key[:-_NUMBER_BYTES] + (found[1] or found[0][-_NUMBER_BYTES:])) or b"")
        return entry if number >= entry.first and entry.bitmap() >> (number - entry.first) & 1 else None

    def remove_message(self, queue: QueueRecord, group: bytes, priority: int, number: int) -> MessageRange | None:
        """Remove one message from its subqueue and return it, or return None if it is not there."""
        entry = self.find(queue, group, priority, number)
        if entry is None:
            return None
        offset = number - entry.first
        bits = entry.bitmap()
        self.remove(queue, group, entry)
        self.put(queue, group, entry, entry.first, bits & ((1 << offset) - 1))
        self.put(queue, group, entry, number + 1, bits >> (offset + 1))
        return subrange(entry, number, 1, self._blocks.block_of(queue.number, entry))

    def entries_of_group(self, queue: QueueRecord, group: bytes, priority: int) -> Iterator[SubqueueEntry]:
        """Yield the entries of a group's subqueue in order."""
        prefix = keys.position_key(SUBQUEUE_ENTRY, queue.number, priority, 0)[:-_NUMBER_BYTES]
        low = _subqueue_prefix(queue.number, group) + prefix[keys.QUEUE_PREFIX_BYTES :]
        for key, first in self._txn.scan(low, low + b"\xff" * (_NUMBER_BYTES + 1)):
            yield decode_entry(self._txn.get(prefix + (first or key[-_NUMBER_BYTES:])) or b"")

    def first(self, queue: QueueRecord, priority: int) -> bytes | None:
        """Return the first key of a priority in the table SUBQUEUE_ENTRY."""
        return self._first_keys.of(queue.number, priority).get()

    def entry_at(self, queue: QueueRecord, key: bytes) -> tuple[bytes, SubqueueEntry]:
        """Return the group key and the entry at a key in SUBQUEUE_ENTRY."""
        entry = decode_entry(self._txn.get(key) or b"")
        return self._blocks.block_of(queue.number, entry).group(entry.first - entry.block), entry

    def counts(self, queue: QueueRecord, priority: int) -> Counter[bytes]:
        """Return the number of messages in each subqueue of a priority. This reads all their entries."""
        found = Counter[bytes]()
        for key in self._txn.keys(*keys.priority_bounds(SUBQUEUE_ENTRY, queue.number, priority)):
            group, entry = self.entry_at(queue, key)
            found[group] += entry.bitmap().bit_count()
        return found

    def ranges(self, queue: QueueRecord, priority: int, number: int) -> Iterator[MessageRange]:
        """Yield the messages of all subqueues in order of sequence number, from `number` on."""
        low, high = keys.priority_bounds(SUBQUEUE_ENTRY, queue.number, priority)
        if (before := floor_key(self._txn, SUBQUEUE_ENTRY, queue.number, priority, number)) is not None:
            low = keys.position_key(
                SUBQUEUE_ENTRY, queue.number, priority, decode_entry(self._txn.get(before) or b"").block
            )
        # Groups may be interleaved within a storage block, so their entries overlap, and a heap merges them by sequence
        # number. An entry is split into runs of consecutive messages only when its first message is next.
        heap: list[tuple[int, MessageRange, Iterator[MessageRange]]] = []

        def push(runs: Iterator[MessageRange]) -> None:
            if (message_range := next(runs, None)) is not None:
                heappush(heap, (message_range.first, message_range, runs))

        def before_number(end: int) -> Iterator[MessageRange]:
            while heap and heap[0][0] < end:
                _, message_range, runs = heappop(heap)
                yield message_range
                push(runs)

        for _, value in self._txn.scan(low, high):
            entry = decode_entry(value)
            if entry.first + entry.count > number:
                yield from before_number(entry.first)
                push(self._runs(queue, entry, max(number - entry.first, 0)))
        yield from before_number(keys.NUMBER_MAX)

    def _runs(self, queue: QueueRecord, entry: SubqueueEntry, skipped: int = 0) -> Iterator[MessageRange]:
        block = self._blocks.block_of(queue.number, entry)
        for start, count in records.bit_runs(entry.bitmap() >> skipped << skipped):
            yield subrange(entry, entry.first + start, count, block)

    def sizes(self, queue: QueueRecord, group: bytes, priority: int) -> Iterator[int]:
        """Yield the size of each message in a group's subqueue."""
        for entry in self.entries_of_group(queue, group, priority):
            for start, count in records.bit_runs(entry.bitmap()):
                # The caller has one suspended iterator for each group, so this must not hold the block.
                yield from self._blocks.block_of(queue.number, entry).sizes(entry.first - entry.block + start, count)


def subrange(message_range: MessageRange, first: int, count: int, block: Block) -> MessageRange:
    """Return `count` consecutive messages of `message_range`, starting at sequence number `first`.

    `block` is the storage record that contains the messages, and provides their size.
    """
    size = block.size(first - message_range.block, count)
    block_fields = message_range.priority, message_range.block, message_range.in_side_table, message_range.block_count
    return MessageRange(*block_fields, first, count, size, message_range.deliveries, message_range.failures)


def bits_of(numbers: Sequence[int]) -> int:
    """Return a bitmap of these sorted sequence numbers, in which bit 0 is the first number."""
    first = numbers[0]
    count = len(numbers)
    if numbers[-1] - first < count:
        return (1 << count) - 1
    return sum([1 << (number - first) for number in numbers])


def _subqueue_prefix(queue: int, group: bytes) -> bytes:
    return b"%b%c%b" % (keys.queue_prefix(SUBQUEUE, queue), len(group), group)
