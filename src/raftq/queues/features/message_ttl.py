"""Per-message TTL: messages with their own expiry time (`expires_seconds`).

A message expires at its TTL or at the retention of its queue, whichever comes first. In both cases it is dead-lettered
or discarded. A leased or delayed message expires when it would become ready again, and before a lease can get it. Dead
letters and redriven messages have no TTL.

Owns the table EXPIRATION. New messages of one command with the same expiry time and consecutive sequence numbers share
a record. Invariant: each record has a live message. A record has a timer in WALL_TIMER if some of its messages may be
ready, and the timer is not earlier than their expiry time.
"""

from collections.abc import Iterator, Sequence
from typing import Final, override

import msgspec

from raftq.queues import keys, records, versions
from raftq.queues.command_base import Refused
from raftq.queues.expiry import QUEUE_TIMER_HANDLERS, RETENTION, TIMER_LOOKUPS, ExpiryStep
from raftq.queues.features.message_options import MessageOption, consecutive_runs
from raftq.queues.features.results import queues_in
from raftq.queues.hooks import Feature
from raftq.queues.keys import table
from raftq.queues.reads import Reads
from raftq.queues.ready_messages import floor_key
from raftq.queues.records import MessagePosition, MessageRange, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Table: (queue, priority, first sequence number) -> ExpirationRecord, for live messages with a TTL.
EXPIRATION = table(b"G", cleanup_order=24)

#: From `versions.TTL_RECORD_COST` on, each expired TTL record costs this many units of an `Expire` command's work
#: budget, in addition to one unit per message. The reason is that 1,000 messages with different TTLs, and so 1,000
#: records, are far more work than 1,000 messages in one record.
RECORD_COST: Final = 4


class ExpirationRecord(msgspec.Struct, array_like=True, gc=False):
    """Messages with consecutive sequence numbers and the same expiry time."""

    count: int
    #: Number of these messages that are still live.
    live_count: int
    #: Wall time of the next search for ready messages that have expired. None: the TTL has passed, so search as soon as
    #: one of the messages is ready again.
    due_ms: int | None


decode = msgspec.msgpack.Decoder(ExpirationRecord).decode


class Expires(MessageOption, tag=2):
    #: The TTL: time from the enqueue until the message expires. At least 1.
    after_ms: int

    @override
    def validate(self, state: State) -> Refused | None:
        return None if self.after_ms >= 1 else Refused("invalid", "expires_seconds: must be at least 0.001")

    @override
    def on_store(self, state: State, meta: Meta, positions: Sequence[MessagePosition]) -> None:
        expires_ms = keys.after(meta.wall_ms, self.after_ms)
        for position, _, count in consecutive_runs(sorted(positions)):
            state.component(MessageTtls).add(position, count, expires_ms)


class MessageTtls(Feature):
    awaits_acks = False  # an ack only removes the message's record

    def __init__(self, state: State) -> None:
        self._state = state
        self._txn = state.txn
        self._wall_timers = state.wall_timers
        #: Numbers of the queues that may have records in EXPIRATION. The hooks are skipped for other queues.
        self._queues = set(queues_in(state.txn, EXPIRATION))

    @override
    def applies_to(self, queue: QueueRecord) -> bool:
        return queue.number in self._queues

    def add(self, position: MessagePosition, count: int, expires_ms: int) -> None:
        """Record that `count` new messages, starting at `position`, expire at `expires_ms`."""
        if position[0] not in self._queues:
            self._queues.add(position[0])
            self._state.hooks.by_queue.pop(position[0], None)
        self._put(keys.position_key(EXPIRATION, *position), ExpirationRecord(count, count, None), expires_ms)

    def _put(self, key: bytes, record: ExpirationRecord, due_ms: int | None) -> None:
        """Store the record and set its timer to `due_ms`, or delete both if none of its messages is live."""
        before_ms = record.due_ms
        record.due_ms = due_ms if record.live_count else None
        if before_ms is not None and before_ms != record.due_ms:
            self._wall_timers.remove(before_ms, key)
        if record.due_ms is not None and before_ms != record.due_ms:
            self._wall_timers.add(record.due_ms, key)
        if record.live_count:
            self._txn.put(key, records.encode(record))
        else:
            self._txn.delete(key)

    def _overlapping_records(
        self, queue: QueueRecord, message_range: MessageRange
    ) -> Iterator[tuple[bytes, ExpirationRecord, int]]:
        """Yield (key, record, count) for each TTL record that covers `count` of the messages in `message_range`."""
        first = message_range.first
        end = message_range.first + message_range.count
        low = floor_key(self._txn, EXPIRATION, queue.number, message_range.priority, first)
        high = keys.position_key(EXPIRATION, queue.number, message_range.priority, end)
        for key, value in self._txn.scan(
            low or keys.position_key(EXPIRATION, queue.number, message_range.priority, first), high
        ):
            record = decode(value)
            begin = keys.position_of(key)[1]
            count = min(end, begin + record.count) - max(first, begin)
            if count > 0:
                yield key, record, count

    def expires_ms(self, queue: QueueRecord, message: MessageRange) -> int | None:
        """Return when the TTL of one message ends, or None if it has none. The present can stand for a past time."""
        for _, record, _ in self._overlapping_records(queue, message):
            return self._state.cluster.wall_ms if record.due_ms is None else record.due_ms
        return None

    @override
    def on_ready(self, queue: QueueRecord, message_range: MessageRange) -> bool:
        """Set a timer to discard messages that become ready after their TTL has passed.

        The timer is 1 ms ahead, so that one `Expire` command does not both requeue and discard them. See
        `bring_retention_forward` for the reason.
        """
        for key, record, _ in self._overlapping_records(queue, message_range):
            if record.due_ms is None:
                self._put(key, record, keys.after(self._state.cluster.wall_ms, 1))
        return False

    @override
    def find_expired(self, queue: QueueRecord, message_range: MessageRange) -> range | None:
        cluster = self._state.cluster
        if cluster.version >= versions.OVERDUE_MESSAGES:
            for key, record, count in self._overlapping_records(queue, message_range):
                if record.due_ms is None or record.due_ms <= cluster.wall_ms:
                    first = max(message_range.first, keys.position_of(key)[1])
                    return range(first, first + count)
        return None

    @override
    def on_free(self, queue: QueueRecord, message_range: MessageRange) -> None:
        for key, record, count in self._overlapping_records(queue, message_range):
            record.live_count -= count
            self._put(key, record, record.due_ms)

    def on_due(self, step: ExpiryStep, queue: QueueRecord, key: bytes) -> None:
        """Handle a TTL timer: dead-letter or discard the record's messages that are ready."""
        priority, first = keys.position_of(key)
        record = decode(self._txn.get(key) or b"")
        step.before_change(queue)
        self._state.blocks.close(queue.number)
        found: list[MessagePosition] = []
        size = 0
        for message in Reads(self._state).ready_between(queue, priority, first, first + record.count):
            size += message.size
            if len(found) == step.budget or (found and size > step.bytes_budget):
                break
            found.append((queue.number, priority, message.number))
        else:
            self._put(key, record, None)
        dead = [
            message_range
            for position, _, count in consecutive_runs(found)
            for message_range in self._pull(queue, position, count)
        ]
        step.budget -= max(len(found), 1)
        if self._state.cluster.version >= versions.TTL_RECORD_COST:
            step.budget -= RECORD_COST
        if dead:
            step.dead_letter(queue, dead, RETENTION)

    def _pull(self, queue: QueueRecord, position: MessagePosition, count: int) -> Iterator[MessageRange]:
        _, priority, number = position
        while count:
            message_range = self._state.waiting.ready.remove(queue, priority, number, count)
            assert message_range is not None, position
            yield message_range
            number += message_range.count
            count -= message_range.count


QUEUE_TIMER_HANDLERS[EXPIRATION] = lambda step, queue, key: step.state.component(MessageTtls).on_due(step, queue, key)
TIMER_LOOKUPS[EXPIRATION] = lambda state, value: (decode(value).due_ms, state.wall_timers)
