"""The ready messages of each queue, in the order in which they are delivered.

Owns the table RETURNED, and the heads in the queue records. A ready message is in line from the head of its priority
on, in RETURNED, or kept by a feature. It keeps its place (priority, number) forever, so a returned message comes before
all later ones. Only `_next` knows how these sources are merged.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from raftq.queues import keys, records
from raftq.queues.blocks import Block, BlockStore
from raftq.queues.hooks import Feature, Hooks
from raftq.queues.invariants import raise_invariant_broken
from raftq.queues.message_age import AgeIndex
from raftq.queues.records import Head, MessageRange, QueueRecord
from raftq.queues.timer_index import FirstKeyCaches
from raftq.replication.state_machine import Tables

#: Messages that a lease may skip. After that it ends with the messages that it has.
SKIPS_MAX = 1_000


class LeaseSelection:
    """The messages that a command takes out of a queue, up to a number of messages and of bytes. The first always fits.

    kind: of the lease that they are for. enqueued_ms_max: take all that had started to age by then (see `ages`),
    whether or not they can be leased."""

    __slots__ = ("blocks", "bytes_left", "count_left", "enqueued_ms_max", "full", "kind", "ranges", "skips_left")

    def __init__(
        self, count_max: int, bytes_max: int, kind: type[Any] | None = None, enqueued_ms_max: int | None = None
    ) -> None:
        self.ranges: list[MessageRange] = []
        #: The batch of each piece, or None if it was not read.
        self.blocks: list[Block | None] = []
        self.count_left = count_max
        self.bytes_left = bytes_max
        #: Messages that may still be skipped.
        self.skips_left = SKIPS_MAX
        self.full = count_max <= 0
        self.kind = kind
        self.enqueued_ms_max = enqueued_ms_max

    def count_fitting(self, block: Block, start: int, count: int) -> int:
        """Return how many of the `count` messages of the batch, from position `start` on, still fit. If none does, the
        basket is full."""
        count = min(count, self.count_left)
        if block.bytes <= self.bytes_left:
            return count
        fitting = block.count_fitting(start, count, self.bytes_left)
        if fitting == 0 and not self.ranges:
            return 1
        self.full = fitting == 0
        return fitting

    def add(self, message_range: MessageRange, available: int, block: Block | None = None) -> None:
        """Add a piece. `available` is the number of messages that could have been taken instead."""
        self.ranges.append(message_range)
        self.blocks.append(block)
        self.count_left -= message_range.count
        self.bytes_left -= message_range.bytes
        self.full = message_range.count < available or self.count_left == 0

    def extend(self, count: int, size: int, available: int) -> None:
        """Add messages that follow those of the last piece to it."""
        last = self.ranges[-1]
        last.count += count
        last.bytes += size
        self.count_left -= count
        self.bytes_left -= size
        self.full = count < available or self.count_left == 0

    def record_skips(self, count: int) -> None:
        """Count messages that were skipped."""
        self.skips_left -= count
        self.full = self.skips_left <= 0


class ReadyMessages:
    def __init__(self, txn: Tables, blocks: BlockStore, hooks: Hooks, ages: AgeIndex) -> None:
        self._ages = ages
        self._txn = txn
        self._blocks = blocks
        self._hooks = hooks
        #: First key in RETURNED, by queue and priority.
        self._first_returned = FirstKeyCaches(txn, keys.RETURNED)

    def add_new(self, queue: QueueRecord, priority: int, first: int, count: int) -> None:
        """Count new messages at the end of the line."""
        head = _head(queue, priority) or _new_head(queue, priority, first)
        head.unread += count
        queue.ready += count

    def add(self, queue: QueueRecord, message_range: MessageRange) -> None:
        """Add messages that the caller has held, at their old place."""
        # Without a head, all earlier messages of this priority were delayed: it starts before any later one.
        head = _head(queue, message_range.priority) or _new_head(queue, message_range.priority, queue.next_number)
        queue.ready += message_range.count
        self._ages.add(queue, message_range)
        for feature in self._hooks.by_queue[queue.number]:
            if feature.on_ready(queue, message_range):
                return
        self._put_returned(queue, message_range)
        head.returned += message_range.count

    def _put_returned(self, queue: QueueRecord, message_range: MessageRange) -> None:
        key = keys.position_key(keys.RETURNED, queue.number, message_range.priority, message_range.first)
        self._txn.put(key, records.encode(message_range))
        self._first_returned.of(queue.number, message_range.priority).on_add(key)

    def _remove_returned(self, key: bytes) -> None:
        self._txn.delete(key)
        self._first_returned.of(*keys.queue_and_priority_of(key)).on_remove(key)

    # In order of delivery

    def _next(
        self, queue: QueueRecord, head: Head, selection: LeaseSelection, features: Sequence[Feature]
    ) -> tuple[bytes, Feature | None] | None:
        """Return the key of the next message of a priority, with the feature that keeps it. The key is in RETURNED, or
        only BATCH for the message at the head.

        Pieces and batches never overlap, so it is enough to compare their first numbers."""
        key, owner = self._first_returned.of(queue.number, head.priority).get() if head.returned else None, None
        for feature in features:
            feature_key = feature.next_ready_key(queue, head.priority, selection)
            if feature_key is not None and keys.earlier(key, feature_key) == feature_key:
                key, owner = feature_key, feature
        if head.unread:
            if key is None:
                return keys.BLOCK, None
            self._block_at_head(queue, head)
            if keys.position_of(key)[1] >= head.number:
                return keys.BLOCK, None
        return None if key is None else (key, owner)

    def take(self, queue: QueueRecord, selection: LeaseSelection, *, core_only: bool = False) -> None:
        """Move the first messages into the basket. The caller must lease them. from_line: only those that no feature
        keeps."""
        enqueued_ms_max, features = selection.enqueued_ms_max, () if core_only else self._hooks.by_queue[queue.number]
        for feature in features:
            feature.before_take(queue, selection)
        for head in queue.heads:
            # Messages from the line are not in the index of ages, so a plain lease does not touch it.
            indexed: list[MessageRange] = []
            while not selection.full and (found := self._next(queue, head, selection, features)) is not None:
                key, owner = found
                if enqueued_ms_max is not None and self._start_ms(queue, head, key) > enqueued_ms_max:
                    break
                if key == keys.BLOCK:
                    self._take_from_main_list(queue, head, selection)
                    continue
                before = len(selection.ranges)
                if owner is not None:
                    owner.take_ready(queue, key, selection)
                else:
                    self._take_returned(queue, head, key, selection)
                indexed += selection.ranges[before:]
            if indexed:
                self._ages.remove(queue.number, indexed)
            if enqueued_ms_max is not None:
                self._take_overtaken(queue, head, selection, enqueued_ms_max)
        if core_only:
            for message_range in selection.ranges:
                self._ages.add(queue, message_range)

    def take_from_groups(self, queue: QueueRecord, groups: list[str], selection: LeaseSelection) -> None:
        """Like `take`, for messages with one of these group keys."""
        for feature in self._hooks.by_queue[queue.number]:
            feature.take_from_groups(queue, groups, selection)
        self._ages.remove(queue.number, selection.ranges)

    def _take_overtaken(self, queue: QueueRecord, head: Head, selection: LeaseSelection, start_ms_max: int) -> None:
        """Take the old messages behind a younger one whose delay has ended, the oldest first."""
        while not selection.full:
            oldest = self._ages.oldest(queue.number, head.priority)
            head_ms = self._block_at_head(queue, head).enqueued_at_ms if head.unread else keys.MS_MAX
            if oldest is None or (head_ms, head.number) < (oldest.start_ms, oldest.first):
                if head_ms > start_ms_max:
                    return
                self._take_from_main_list(queue, head, selection)
                continue
            if oldest.start_ms > start_ms_max:
                return
            position = queue.number, head.priority, oldest.block
            block = self._blocks.find(keys.position_key(keys.SIDE_BLOCK, *position)) or self._blocks.get(
                keys.position_key(keys.BLOCK, *position)
            )
            if count := selection.count_fitting(block, oldest.first - oldest.block, oldest.length):
                message_range = self.remove(queue, head.priority, oldest.first, count)
                assert message_range is not None, (queue, oldest)
                queue.ready += message_range.count  # the caller of `take` subtracts the whole basket
                selection.add(message_range, message_range.count)

    def oldest_start_ms(self, queue: QueueRecord) -> int | None:
        """Return when the oldest ready message started to age."""
        selection, features = LeaseSelection(1, 0, enqueued_ms_max=0), self._hooks.by_queue[queue.number]
        starts = []
        for head in queue.heads:
            if found := self._next(queue, head, selection, features):
                starts.append(self._start_ms(queue, head, found[0]))
            if head.unread:
                starts.append(self._start_ms(queue, head, keys.BLOCK))
            if oldest := self._ages.oldest(queue.number, head.priority):
                starts.append(oldest.start_ms)
        return min(starts, default=None)

    def _start_ms(self, queue: QueueRecord, head: Head, key: bytes) -> int:
        """Return when the message that `_next` has found started to age."""
        if key == keys.BLOCK:
            return self._block_at_head(queue, head).enqueued_at_ms
        return self._ages.start_ms(queue.number, self._range_at(key))

    def outside_main_list(self, queue: QueueRecord, head: Head) -> list[Iterator[MessageRange]]:
        """Return the ready messages of a priority that are not in line: one ordered iterator for each source."""
        sources = [feature.ready_ranges(queue, head.priority, 0) for feature in self._hooks.by_queue[queue.number]]
        if head.returned:
            returned = self._txn.scan(*keys.priority_bounds(keys.RETURNED, queue.number, head.priority))
            sources.append(records.decode_range(value) for _, value in returned)
        return sources

    def _range_at(self, key: bytes) -> MessageRange:
        return records.decode_range(self._txn.get(key) or b"")

    # From each place, as much of its first piece as fits into the basket

    def _take_from_main_list(self, queue: QueueRecord, head: Head, selection: LeaseSelection) -> None:
        block, first, number = self._block_at_head(queue, head), head.block, head.number
        available = first + block.count - number
        count = selection.count_fitting(block, number - first, available)
        if count == 0:
            return
        head.unread -= count
        head.number += count
        if count == available:
            head.block = head.number
        size = block.size(number - first, count)
        selection.add(
            MessageRange(head.priority, first, False, block.count, number, count, size, 0, 0), available, block
        )

    def _block_at_head(self, queue: QueueRecord, head: Head) -> Block:
        """Return the batch at the head. If the head is not within a batch, move it to the next one."""
        block = self._blocks.find(keys.position_key(keys.BLOCK, queue.number, head.priority, head.block))
        if block is None:
            # All priorities share the numbers, so the batches of one priority have gaps between them.
            low = keys.position_key(keys.BLOCK, queue.number, head.priority, head.number)
            high = keys.priority_bounds(keys.BLOCK, queue.number, head.priority)[1]
            for key in self._txn.keys(low, high):
                head.number = head.block = keys.position_of(key)[1]
                block = self._blocks.find(key)
                break
        if block is None:
            raise_invariant_broken(f"queue {queue.number}: nothing beyond {head}")
        return block

    def _take_returned(self, queue: QueueRecord, head: Head, key: bytes, selection: LeaseSelection) -> None:
        message_range = self._range_at(key)
        available, count = message_range.count, self.count_fitting(queue, message_range, selection)
        if count == 0:
            return
        self._remove_returned(key)
        if count < available:
            self._put_returned(queue, self._blocks.subrange(queue.number, message_range, count, available - count))
            message_range = self._blocks.subrange(queue.number, message_range, 0, count)
        selection.add(message_range, available)
        head.returned -= count

    def count_fitting(self, queue: QueueRecord, message_range: MessageRange, selection: LeaseSelection) -> int:
        """See `Basket.fit`. A piece that fits as a whole needs no batch."""
        if message_range.count <= selection.count_left and message_range.bytes <= selection.bytes_left:
            return message_range.count
        return selection.count_fitting(
            self._blocks.block_of(queue.number, message_range),
            message_range.first - message_range.block,
            message_range.count,
        )

    # Chosen messages

    def remove(self, queue: QueueRecord, priority: int, number: int, count_max: int) -> MessageRange | None:
        """Take out up to `count_max` messages from `number` on that are in the same place, or None if `number` is not
        ready."""
        features = self._hooks.by_queue[queue.number]
        for feature in features:
            feature.before_take(queue)
        head = _head(queue, priority)
        removed = None
        if head is not None and head.returned:
            removed = self._remove_from_returned(queue, head, number, count_max)
        if removed is None and head is not None and head.unread and number >= head.number:
            removed = self._remove_from_main_list(queue, head, number, count_max)
        for feature in features:
            removed = removed or feature.remove_ready(queue, priority, number)
        if removed is not None:
            queue.ready -= removed.count
            self._ages.remove(queue.number, [removed])
        return removed

    def _remove_from_returned(self, queue: QueueRecord, head: Head, number: int, count_max: int) -> MessageRange | None:
        key = floor_key(self._txn, keys.RETURNED, queue.number, head.priority, number)
        message_range = None if key is None else self._range_at(key)
        if key is None or message_range is None or number >= message_range.first + message_range.count:
            return None
        self._remove_returned(key)
        removed, remainders = self._blocks.split(queue.number, message_range, number, count_max)
        for remainder in remainders:
            self._put_returned(queue, remainder)
        head.returned -= removed.count
        return removed

    def _remove_from_main_list(
        self, queue: QueueRecord, head: Head, number: int, count_max: int
    ) -> MessageRange | None:
        """The other messages of the batch become returned ones. A batch that the head has not reached is moved
        aside."""
        key = floor_key(self._txn, keys.BLOCK, queue.number, head.priority, number)
        block = None if key is None else self._blocks.full_range(key)
        if block is None or number >= block.first + block.count:
            return None
        first, end = block.first, block.first + block.count
        message_range = self._blocks.subrange(
            queue.number, block, max(head.number - first, 0), end - max(first, head.number)
        )
        head.unread -= message_range.count
        if first <= head.number:
            head.number = head.block = end
        elif number > first or count_max < block.count:
            self._blocks.move_to_side_table(queue.number, head.priority, first)
            message_range.in_side_table = True
        removed, remainders = self._blocks.split(queue.number, message_range, number, count_max)
        for remainder in remainders:
            self._put_returned(queue, remainder)
            self._ages.add(queue, remainder)
            head.returned += remainder.count
        return removed


def floor_key(txn: Tables, table: bytes, queue: int, priority: int, number: int) -> bytes | None:
    """Return the last key of the priority whose number is at most `number`."""
    end = keys.position_key(table, queue, priority, number) + b"\0"
    return next(iter(txn.keys(keys.position_key(table, queue, priority, 0), end, reverse=True)), None)


def _head(queue: QueueRecord, priority: int) -> Head | None:
    for head in queue.heads:
        if head.priority == priority:
            return head
    return None


def _new_head(queue: QueueRecord, priority: int, number: int) -> Head:
    head = Head(priority, number, number)
    queue.heads.append(head)
    queue.heads.sort(key=lambda head: -head.priority)
    return head
