"""The ready messages of each queue, and the order in which they are delivered.

A ready message is in one of three sources:
- The main list: the never-delivered messages in the table BLOCK. For each priority, a read cursor (its head) points to
  the first of them.
- The table RETURNED, for messages that are ready again after a lease or a delay.
- A feature that has taken ownership of the message, such as group limits.

A message keeps its position (priority, sequence number) forever, so a returned message is delivered before all later
messages. Only `_next` knows how the sources are merged.

Owns the table RETURNED, and the read cursors in the queue records.
"""

from collections.abc import Iterator, Sequence

from raftq.queues import keys, records
from raftq.queues.blocks import Block, BlockStore
from raftq.queues.hooks import Feature, Hooks
from raftq.queues.invariants import raise_invariant_broken
from raftq.queues.lease_selection import LeaseSelection
from raftq.queues.message_age import AgeIndex
from raftq.queues.records import Head, MessageRange, QueueRecord
from raftq.queues.timer_index import FirstKeyCaches
from raftq.replication.state_machine import Tables


class ReadyMessages:
    def __init__(self, txn: Tables, blocks: BlockStore, hooks: Hooks, ages: AgeIndex) -> None:
        self._ages = ages
        self._txn = txn
        self._blocks = blocks
        self._hooks = hooks
        #: Cache of the first key in the table RETURNED, by queue and priority.
        self._first_returned = FirstKeyCaches(txn, keys.RETURNED)

    def add_new(self, queue: QueueRecord, priority: int, first: int, count: int) -> None:
        """Count new ready messages that were appended to the table BLOCK at this priority."""
        head = _head(queue, priority) or _new_head(queue, priority, first)
        head.unread += count
        queue.ready += count

    def add(self, queue: QueueRecord, message_range: MessageRange) -> None:
        """Make messages ready at their original position, for example after a lease or a delay."""
        # Each priority needs a read cursor (`Head`) into the table BLOCK. If this priority has none yet, all its
        # earlier messages were delayed, so BLOCK has none of them. Start the cursor at the next message to be enqueued.
        _head(queue, message_range.priority) or _new_head(queue, message_range.priority, queue.next_number)
        queue.ready += message_range.count
        self._ages.add(queue, message_range)
        self.place(queue, message_range)

    def place(self, queue: QueueRecord, message_range: MessageRange) -> None:
        """Give messages that already count as ready to the feature that owns them, or else to the table RETURNED."""
        head = _head(queue, message_range.priority)
        assert head is not None, message_range
        for feature in self._hooks.by_queue[queue.number]:
            if feature.on_ready(queue, message_range):
                return
        self._put_returned(queue, message_range)
        head.returned += message_range.count

    def return_next_block(self, queue: QueueRecord, number_end: int) -> bool:
        """Move the first block of a main list to the table RETURNED. Return False if none has a message before the
        sequence number `number_end`.
        """
        for head in queue.heads:
            if head.unread and (block := self._block_at_head(queue, head)) and head.number < number_end:
                message_range = self._remove_from_main_list(queue, head, head.number, block.count)
                assert message_range is not None, head
                self._put_returned(queue, message_range)
                self._ages.add(queue, message_range)
                head.returned += message_range.count
                return True
        return False

    def _put_returned(self, queue: QueueRecord, message_range: MessageRange) -> None:
        key = keys.position_key(keys.RETURNED, queue.number, message_range.priority, message_range.first)
        self._txn.put(key, records.encode(message_range))
        self._first_returned.of(queue.number, message_range.priority).on_add(key)

    def _remove_returned(self, key: bytes) -> None:
        self._txn.delete(key)
        self._first_returned.of(*keys.queue_and_priority_of(key)).on_remove(key)

    # Taking messages in delivery order

    def _next(
        self, queue: QueueRecord, head: Head, selection: LeaseSelection, features: Sequence[Feature]
    ) -> tuple[bytes, Feature | None] | None:
        """Return (key of the next message to deliver at this priority, feature that manages it or None), or None if
        there is no such message.

        If no feature manages the message, the key is in the table RETURNED, or is the bare prefix `keys.BLOCK`, which
        stands for the first never-delivered message. Each source stores runs of messages that never overlap, so it is
        enough to compare their first sequence numbers.
        """
        key = self._first_returned.of(queue.number, head.priority).get() if head.returned else None
        owner = None
        for feature in features:
            feature_key = feature.next_ready_key(queue, head.priority, selection)
            if feature_key is not None and keys.earlier(key, feature_key) == feature_key:
                key = feature_key
                owner = feature
        if head.unread:
            if key is None:
                return keys.BLOCK, None
            self._block_at_head(queue, head)
            if keys.position_of(key)[1] >= head.number:
                return keys.BLOCK, None
        return None if key is None else (key, owner)

    def take(self, queue: QueueRecord, selection: LeaseSelection, *, core_only: bool = False) -> None:
        """Move the next ready messages into the selection.

        The caller must lease them. With `core_only`, take only messages that no feature owns.
        """
        enqueued_ms_max = selection.enqueued_ms_max
        features = () if core_only else self._hooks.by_queue[queue.number]
        for feature in features:
            feature.before_take(queue, selection)
        for head in queue.heads:
            if not features and not head.returned and enqueued_ms_max is None:  # there are no sources to merge
                while head.unread and not selection.full:
                    self._take_from_main_list(queue, head, selection)
                continue
            # Collects the taken messages that must be removed from the index by age. Never-delivered messages from the
            # table BLOCK are not in that index, so a lease of only such messages does not touch it.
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
        """Take the messages that are past retention but hidden behind a younger message, the oldest first.

        A message whose initial delay has ended is ahead of older messages in delivery order, and the search in delivery
        order stops at it.
        """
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
                # undo the decrement by `remove`: the caller of `take` subtracts the whole selection
                queue.ready += message_range.count
                selection.add(message_range, message_range.count)

    def oldest_start_ms(self, queue: QueueRecord) -> int | None:
        """Return the wall time at which the oldest ready message was enqueued or its initial delay ended, or None."""
        selection = LeaseSelection(1, 0, enqueued_ms_max=0)
        features = self._hooks.by_queue[queue.number]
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
        """Return when the message at `key`, as returned by `_next`, was enqueued or its initial delay ended."""
        if key == keys.BLOCK:
            return self._block_at_head(queue, head).enqueued_at_ms
        return self._ages.start_ms(queue.number, self._range_at(key))

    def outside_main_list(self, queue: QueueRecord, head: Head) -> list[Iterator[MessageRange]]:
        """Return the ready messages of a priority that are not found by reading the table BLOCK in order.

        There is one ordered iterator for each feature of the queue, and one for the messages that are ready again after
        a lease or a delay.
        """
        sources = [feature.ready_ranges(queue, head.priority, 0) for feature in self._hooks.by_queue[queue.number]]
        if head.returned:
            returned = self._txn.scan(*keys.priority_bounds(keys.RETURNED, queue.number, head.priority))
            sources.append(records.decode_range(value) for _, value in returned)
        return sources

    def _range_at(self, key: bytes) -> MessageRange:
        return records.decode_range(self._txn.get(key) or b"")

    # Taking the first consecutive messages of one source (the table BLOCK or RETURNED), as far as they fit

    def _take_from_main_list(self, queue: QueueRecord, head: Head, selection: LeaseSelection) -> None:
        block = self._block_at_head(queue, head)
        first = head.block
        number = head.number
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
        """Return the block (a record of many messages) that contains the first never-delivered message of a priority.

        `head` is the priority's read cursor. If it points into a gap between blocks, it is first advanced to the next
        block.
        """
        block = self._blocks.at(False, queue.number, head.priority, head.block)
        if block is None:
            # All priorities share one counter of sequence numbers, so there are gaps between the blocks of one
            # priority.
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
        available = message_range.count
        count = self.count_fitting(queue, message_range, selection)
        if count == 0:
            return
        self._remove_returned(key)
        if count < available:
            self._put_returned(queue, self._blocks.subrange(queue.number, message_range, count, available - count))
            message_range = self._blocks.subrange(queue.number, message_range, 0, count)
        selection.add(message_range, available)
        head.returned -= count

    def count_fitting(self, queue: QueueRecord, message_range: MessageRange, selection: LeaseSelection) -> int:
        """Like `LeaseSelection.count_fitting`, but without reading the block if the whole range fits."""
        if message_range.count <= selection.count_left and message_range.bytes <= selection.bytes_left:
            return message_range.count
        return selection.count_fitting(
            self._blocks.block_of(queue.number, message_range),
            message_range.first - message_range.block,
            message_range.count,
        )

    # Removing specific messages

    def remove(self, queue: QueueRecord, priority: int, number: int, count_max: int) -> MessageRange | None:
        """Take out up to `count_max` consecutive ready messages from sequence number `number` on, all from the same
        source. Return None if the message `number` is not ready.
        """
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
        """Take specific never-delivered messages out of the table BLOCK, or return None if they are not there.

        The read cursor `head` cannot skip single messages of a block (a record of many messages). So the block's other
        undelivered messages are tracked in the table RETURNED from now on. The cursor moves past the block or, if it
        has not reached the block yet, the block moves to the table SIDE_BLOCK.
        """
        key = floor_key(self._txn, keys.BLOCK, queue.number, head.priority, number)
        block = None if key is None else self._blocks.full_range(key)
        if block is None or number >= block.first + block.count:
            return None
        first = block.first
        end = block.first + block.count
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
    """Return the table's last key of this priority whose sequence number is at most `number`."""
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
