"""The waiting messages of each queue, ready or delayed, and the reasons of their last failures.

Owns the tables DELAYED and REASON. Ready messages are managed by `ready_messages`. Invariants: each message is in
exactly one state and one structure, and the counters of its queue agree with that. Each record in REASON belongs to a
live message that has failed, so messages without failures need no lookup.
"""

from collections.abc import Callable, Iterator
from itertools import chain

from raftq.queues import keys, records
from raftq.queues.blocks import BlockStore
from raftq.queues.hooks import Hooks
from raftq.queues.inherited_retention import Retentions
from raftq.queues.message_age import AgeIndex
from raftq.queues.ready_messages import ReadyMessages, floor_key
from raftq.queues.records import Cluster, DelayedRange, MessageRange, QueueRecord
from raftq.queues.timer_index import TimerIndex
from raftq.replication.state_machine import Tables
from raftq.requests import DIED_ALONE

#: Work budget of `index_ready`, which adds the existing ready messages to the index by age when the cluster switches to
#: `versions.MESSAGE_AGES`. Each queue, each run of consecutive messages, and each 16 KiB read costs 1.
INDEXED_MAX = 1_000


class WaitingMessages:
    def __init__(
        self,
        txn: Tables,
        cluster: Cluster,
        blocks: BlockStore,
        wall_timers: TimerIndex,
        hooks: Hooks,
        retentions: Retentions,
    ) -> None:
        self._txn = txn
        self._cluster = cluster
        self._blocks = blocks
        self._wall_timers = wall_timers
        self._hooks = hooks
        self._retentions = retentions
        self.reasons = FailureReasons(txn)
        self.ages = AgeIndex(txn, cluster, blocks)
        self.ready = ReadyMessages(txn, blocks, hooks, self.ages)

    def bring_retention_forward(self, queue: QueueRecord, start_ms: int) -> None:
        """Move the queue's retention timer earlier if needed, for a message that becomes ready and whose age counts
        from `start_ms`.

        Every caller that makes a message ready calls this if the queue has retention. If the message is already past
        retention, the timer is set 1 ms ahead, so that a later `Expire` command discards it. If one command both
        requeued and discarded messages, the order of the discards would depend on how the messages are split into
        `MessageRange`s.
        """
        due_ms = keys.after(start_ms, self._retentions.of(queue) or 0)
        due_ms = max(due_ms, keys.after(self._cluster.wall_ms, 1))
        if queue.retention_due_ms is None or due_ms < queue.retention_due_ms:
            self.schedule_retention(queue, due_ms)

    def schedule_retention(self, queue: QueueRecord, due_ms: int | None) -> None:
        """Set the timer at which `Expire` searches the queue for messages past retention. None cancels the timer."""
        key = keys.queue_prefix(keys.QUEUE, queue.number)
        if queue.retention_due_ms is not None:
            self._wall_timers.remove(queue.retention_due_ms, key)
        if due_ms is not None:
            self._wall_timers.add(due_ms, key)
        queue.retention_due_ms = due_ms

    def reschedule_retention(self, queue: QueueRecord) -> None:
        """Recompute the queue's retention timer, after a search or after its retention setting changed."""
        retention_ms = self._retentions.of(queue)
        oldest_ms = None if retention_ms is None else self.ready.oldest_start_ms(queue)
        self.schedule_retention(queue, None if oldest_ms is None else keys.after(oldest_ms, retention_ms or 0))

    def make_ready(self, queue: QueueRecord, message_range: MessageRange) -> None:
        """Make messages ready that are currently neither leased, ready nor delayed."""
        if self._retentions.of(queue) is not None:
            self.bring_retention_forward(queue, self.ages.start_ms(queue.number, message_range))
        self.ready.add(queue, message_range)

    def find_expired(self, queue: QueueRecord, message_range: MessageRange) -> range | None:
        """Return the sequence numbers of the first consecutive messages in `message_range` whose TTL has passed, or
        None.
        """
        for feature in self._hooks.by_queue[queue.number]:
            if (numbers := feature.find_expired(queue, message_range)) is not None:
                return numbers
        return None

    def requeue(self, queue: QueueRecord, message_range: MessageRange) -> None:
        """Make messages ready whose lease has ended.

        Messages past their TTL are delayed by 1 ms instead: an `Expire` step then dead-letters them within its budget,
        and no lease gets them in the meantime.
        """
        while self._hooks.by_queue[queue.number] and (overdue := self.find_expired(queue, message_range)) is not None:
            count = overdue.start - message_range.first or len(overdue)
            front, remainders = self._blocks.split(queue.number, message_range, message_range.first, count)
            if front.first in overdue:
                self.delay(queue, front, keys.after(self._cluster.wall_ms, 1))
            else:
                self.make_ready(queue, front)
            if not remainders:
                return
            [message_range] = remainders
        self.make_ready(queue, message_range)

    def delay(self, queue: QueueRecord, message_range: MessageRange, due_ms: int) -> None:
        """Delay messages until the wall time `due_ms`. They must currently be neither leased, ready nor delayed."""
        key = keys.position_key(keys.DELAYED, queue.number, message_range.priority, message_range.first)
        self._txn.put(key, records.encode(DelayedRange(due_ms, message_range)))
        self._wall_timers.add(due_ms, key)
        queue.delayed += message_range.count
        for feature in self._hooks.by_queue[queue.number]:
            feature.on_delay_change(queue, message_range, 1)

    def _delete_delayed_record(self, queue: QueueRecord, key: bytes, delayed: DelayedRange) -> None:
        self._txn.delete(key)
        self._wall_timers.remove(delayed.due_ms, key)
        queue.delayed -= delayed.message_range.count
        for feature in self._hooks.by_queue[queue.number]:
            feature.on_delay_change(queue, delayed.message_range, -1)

    def end_delay(self, queue: QueueRecord, key: bytes, delayed: DelayedRange, count_max: int) -> int:
        """Make up to `count_max` messages from the start of a delayed range ready. Return how many."""
        self._delete_delayed_record(queue, key, delayed)
        message_range, remainders = self._blocks.split(
            queue.number, delayed.message_range, delayed.message_range.first, count_max
        )
        for remainder in remainders:
            self.delay(queue, remainder, delayed.due_ms)
        self._on_delay_end(queue, message_range, delayed.due_ms)
        return message_range.count

    def end_delay_of(self, queue: QueueRecord, priority: int, number: int) -> None:
        """Make one delayed message ready."""
        message_range = self.remove_delayed(queue, priority, number, 1)
        assert message_range is not None, (queue, priority, number)
        self._on_delay_end(queue, message_range, self._cluster.wall_ms)

    def _on_delay_end(self, queue: QueueRecord, message_range: MessageRange, ended_ms: int) -> None:
        for feature in self._hooks.by_queue[queue.number]:
            feature.on_delay_end(queue, message_range)
        self.ages.on_delay_end(queue.number, message_range, ended_ms)
        self.make_ready(queue, message_range)

    def index_ready(self, queue_of: Callable[[int], QueueRecord | None]) -> None:
        """Add the messages that became ready under an older machine version to the index by age.

        Only queues with delayed messages need this. The work stops at `INDEXED_MAX`, so some messages may stay
        unindexed. The only consequence is that their age is overlooked while a younger, formerly delayed message is
        ready ahead of them.
        """
        left = INDEXED_MAX
        low = keys.DELAYED
        while left > 0 and (key := next(iter(self._txn.keys(low, keys.DELAYED + b"\xff" * 5)), None)) is not None:
            queue = queue_of(keys.queue_of(key))
            low = keys.queue_prefix(keys.DELAYED, keys.queue_of(key) + 1)
            left -= 1
            if queue is None:
                continue
            block_key = b""
            for message_range in chain(
                *[source for head in queue.heads for source in self.ready.outside_main_list(queue, head)]
            ):
                if left <= 0:
                    return
                self.ages.add(queue, message_range)
                before = block_key
                block_key = self._blocks.key_of(queue.number, message_range)
                left -= 1 if block_key == before else 1 + self._blocks.stats(block_key).bytes // 16_384

    def remove(self, queue: QueueRecord, priority: int, number: int, count_max: int = 1) -> MessageRange | None:
        """Take out up to `count_max` consecutive ready or delayed messages, from sequence number `number` on.

        They all come from one `MessageRange`. Return None if the message `number` is neither ready nor delayed. The
        caller must `free` the messages at once. Otherwise their record could stay in the table BLOCK, where leases
        would read it.
        """
        ready = self.ready.remove(queue, priority, number, count_max)
        return ready or self.remove_delayed(queue, priority, number, count_max)

    def remove_delayed(self, queue: QueueRecord, priority: int, number: int, count_max: int) -> MessageRange | None:
        key = floor_key(self._txn, keys.DELAYED, queue.number, priority, number)
        delayed = None if key is None else records.decode_delayed(self._txn.get(key) or b"")
        if key is None or delayed is None or number >= delayed.message_range.first + delayed.message_range.count:
            return None
        self._delete_delayed_record(queue, key, delayed)
        removed, remainders = self._blocks.split(queue.number, delayed.message_range, number, count_max)
        for remainder in remainders:
            self.delay(queue, remainder, delayed.due_ms)
        return removed

    def free(self, queue: QueueRecord, *ranges: MessageRange) -> None:
        """Delete messages from storage.

        The caller must already have taken them out of the leased, ready or delayed state.
        """
        features = self._hooks.by_queue[queue.number]
        for message_range in ranges:
            for feature in features:
                feature.on_free(queue, message_range)
            if message_range.failures:
                self.reasons.free(queue.number, message_range)
            if message_range.in_side_table:
                self.ages.on_free(queue.number, message_range)
            self._blocks.free(queue.number, message_range)
            queue.bytes -= message_range.bytes


class FailureReasons:
    """Stores the reason of each message's last failure.

    Only a failure with a reason adds a record. Every other failure removes the record, so that the text never describes
    an earlier failure.
    """

    def __init__(self, txn: Tables) -> None:
        self._txn = txn

    def find(self, queue: int, priority: int, number: int) -> str | None:
        """Return the reason given with the message's last nack in this queue, or None."""
        value = self._txn.get(keys.position_key(keys.REASON, queue, priority, number))
        return None if value is None else value.decode()

    def put(self, queue: int, priority: int, number: int, reason: bytes) -> None:
        """Give a reason to the failure that was just counted for one message."""
        self._txn.put(keys.position_key(keys.REASON, queue, priority, number), reason)

    def on_failure(self, queue: int, message_range: MessageRange, reason: str = "") -> None:
        """Store the reason of a failure that `message_range.failures` already counts.

        An empty reason removes any earlier reason.
        """
        if reason:
            text = reason.encode()
            for number in range(message_range.first, message_range.first + message_range.count):
                self._txn.put(keys.position_key(keys.REASON, queue, message_range.priority, number), text)
        elif message_range.failures > 1:
            self.free(queue, message_range)

    def on_expiry(self, queue: int, message_range: MessageRange) -> None:
        """Like `on_failure` without a reason, but keep the record of a crash in a lone attempt.

        The worker that leases such a message may die before it can give the message up, or even see it.
        """
        if message_range.failures > 1:
            for key, reason in self._scan(queue, message_range):
                if DIED_ALONE.encode() not in reason:
                    self._txn.delete(key)

    def find_all(self, queue: int, message_range: MessageRange) -> dict[int, str]:
        """Return the stored reasons of the range's messages, by sequence number."""
        return {keys.position_of(key)[1]: value.decode() for key, value in self._scan(queue, message_range)}

    def free(self, queue: int, message_range: MessageRange) -> None:
        """Remove the reasons of these messages."""
        for key, _ in self._scan(queue, message_range):
            self._txn.delete(key)

    def _scan(self, queue: int, message_range: MessageRange) -> Iterator[tuple[bytes, bytes]]:
        low = keys.position_key(keys.REASON, queue, message_range.priority, message_range.first)
        return self._txn.scan(
            low,
            keys.position_key(keys.REASON, queue, message_range.priority, message_range.first + message_range.count),
        )
