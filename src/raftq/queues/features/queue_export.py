"""Exports a queue: everything stored for the queue and its live messages, collected from the tables of all features.

This is for programs that rebuild the queue elsewhere. A feature that stores something for a queue or a message must add
it here. This module only reads. `copy` may scan a whole queue: do not call it in the event loop of a node.

The state machine moves queues with `stored_messages`, so a change of its results needs a new machine version.
"""

import struct
from collections.abc import Iterator, Mapping
from typing import Final, Literal, NamedTuple

import msgspec

from raftq.queues import dedup, keys, message_format, records
from raftq.queues.features import message_ttl, single_starts, unique_jobs
from raftq.queues.features.archive_options import ArchiveOptions, ModeRecord
from raftq.queues.features.batches import cancellations
from raftq.queues.features.batches.batches import BATCH, PARTS, Batches, decode_batch, decode_parts
from raftq.queues.features.batches.commands import reserved_batches
from raftq.queues.features.copy_records import ANONYMOUS, OriginLookup
from raftq.queues.features.groups.group_pauses import paused_groups
from raftq.queues.features.groups.strict_order import groups_awaiting_failed_jobs
from raftq.queues.features.message_options import FollowUp
from raftq.queues.features.metadata import QueueMetadata
from raftq.queues.features.pauses import Pause, Pauses
from raftq.queues.features.redrives import REDRIVE, decode_redrive
from raftq.queues.features.replace_keys import REPLACE_KEY, UNKNOWN_CLOCK, FirstEnqueue, decode_key
from raftq.queues.features.results import JOB, OUTCOME, JobRecord, decode_job, decode_outcome
from raftq.queues.features.signals import SignalCopy, Signals, copy_of
from raftq.queues.features.topics.topics import Topics
from raftq.queues.invariants import InvariantBroken
from raftq.queues.reads import PeekedMessage, QueueInfo, Reads
from raftq.queues.ready_messages import floor_key
from raftq.queues.records import MessagePosition, MessageRange, QueueRecord
from raftq.replication.state_machine import Meta
from raftq.requests import ArchiveMode, DedupUntil

#: Number of messages that are read per page.
_PAGE: Final = 500
#: What reading a malformed or inconsistent record raises. Errors of the storage layer are faults of one node instead.
_UNREADABLE: Final = (InvariantBroken, AssertionError, LookupError, ValueError, struct.error, msgspec.DecodeError)

Obsolete = Literal["cancelled", "replaced", "expired"]


class MessageCopy(NamedTuple):
    message: PeekedMessage
    queue_number: int
    #: Index of the message's partition. None if the queue has no partitions.
    partition: int | None
    #: The message's dedup id, if it is still in effect.
    dedup_id: str | None
    dedup_until: DedupUntil | None
    replace_key: str | None
    #: Wall time at which the message's own TTL expires.
    expires_ms: int | None
    then: list[FollowUp]
    #: Key of the batch that the message is a part of.
    batch: str | None
    #: The progress that a worker has reported, as JSON text, or b"".
    progress: bytes
    #: True if the message waits for a retry, and so blocks the later messages of its group.
    blocks_group: bool
    #: Why the message must not be delivered again, or None.
    obsolete: Obsolete | None
    #: The first enqueue of a message that was copied, or that was moved or edited with a replace key.
    first: FirstEnqueue | None = None
    #: The identity of its original, if the message is a recorded copy.
    identity: bytes | None = None
    #: The wall time at which a plain `dedup_id` expires.
    dedup_expires_ms: int | None = None
    #: The numbers of the cancelled batches that have parts in `then`, at any depth.
    cancelled_batches: frozenset[int] = frozenset()
    #: True if the job was running, and must not start again. Its copy becomes a dead letter.
    has_started: bool = False

    def first_enqueue(self, own_clock: int) -> FirstEnqueue:
        return self.first or FirstEnqueue(own_clock, self.message.enqueued_at_ms)


class _HeldId(NamedTuple):
    #: As commands carry it.
    dedup_id: str
    #: None for a unique job.
    expires_ms: int | None


class SubscriptionCopy(NamedTuple):
    topic: str
    #: Key of the subscribed queue, or of one of its partitions.
    queue: str
    #: The subscription's filter, as JSON text.
    filter: bytes
    #: Metadata of the subscription. Only subscriptions made through the SNS API have any.
    metadata: Mapping[str, str]


class QueueCopy(NamedTuple):
    info: QueueInfo
    metadata: Mapping[str, str]
    subscriptions: list[SubscriptionCopy]
    #: Number of dedup ids that are still in effect, although their messages are gone.
    finished_dedup_ids: int
    #: Number of finished messages whose outcome is still retained.
    results: int
    #: The stored signals, sorted by name.
    signals: list[SignalCopy]
    is_redriving: bool
    #: The pause by an operator or a worker, which redefining the queue does not lift.
    pause: Pause | None
    #: The keys of the groups that are paused, sorted.
    paused_groups: list[str]
    archive_mode: ArchiveMode
    #: The live messages in enqueue order, one partition after the other. The iterator can be consumed only once.
    messages: Iterator[MessageCopy]
    #: The retention that an implicit dead-letter queue has from its source.
    inherited_retention_ms: int | None = None
    #: The groups that have stopped, or whose failed job has returned. `messages` does not have their order.
    stopped_groups: frozenset[str] = frozenset()
    #: Only for the remains of a purge, which have no stops: the groups that may have stopped.
    possibly_stopped_groups: frozenset[str] = frozenset()
    #: The groups that have messages and a pause without an end, each with the wall time at which that pause began.
    held_groups: Mapping[str, int] = {}
    #: Only for the complete remains of a purge, whose pauses have stayed in the queue: the groups that have messages.
    purged_groups: frozenset[str] | None = None


class CopyReads(Reads):
    """Queries that export a whole queue."""

    __slots__ = ()

    def copy(self, key: str, now_ms: int) -> QueueCopy | None:
        """Return an export of the queue, or None if it does not exist.

        `now_ms` is the wall time that decides what has expired.
        """
        info = self.queue(key)
        queues = self._queue_records(key)
        state = self._state
        if info is None:
            return None
        ids = [self._dedup_ids(queue, now_ms) for queue in queues]
        outcomes = (decode_outcome(value) for queue in queues for _, value in self._records(OUTCOME, queue.number))
        redrives = [decode_redrive(value) for queue in queues for _, value in self._records(REDRIVE, queue.number)]
        pauses = [item for queue in queues for item in paused_groups(state, queue)]
        held = {group: pause.since_ms or 0 for group, pause in pauses if pause.until_ms is None}
        return QueueCopy(
            info,
            state.component(QueueMetadata).get(key),
            self.subscription_copies(key),
            finished_dedup_ids=sum([finished for _, finished in ids]),
            results=sum(outcome.count for outcome in outcomes if outcome.expires_ms > now_ms),
            signals=self._signals(queues[0], now_ms),
            is_redriving=any(redrive.due_ms is not None for redrive in redrives),
            pause=state.component(Pauses).find(key),
            paused_groups=sorted({group for group, pause in pauses if (pause.until_ms or keys.MS_MAX) > now_ms}),
            archive_mode=state.component(ArchiveOptions).modes.get(key, ModeRecord()).mode,
            messages=(
                copy
                for offset, queue in enumerate(queues)
                for copy in self._copies(queue, None if info.partitions is None else offset, ids[offset][0], now_ms)
            ),
            inherited_retention_ms=state.retentions.inherited_ms(key),
            stopped_groups=frozenset(group for queue in queues for group in groups_awaiting_failed_jobs(state, queue)),
            held_groups={group: held[group] for group in self.groups_with_messages(key) & held.keys()} if held else {},
        )

    def groups_with_messages(self, key: str) -> frozenset[str]:
        """Return the groups that have messages in any state. This reads all messages."""
        messages = (message for queue in self._queue_records(key) for message in self._all_messages(queue))
        return frozenset(message_format.group_of(message.data).decode() for message in messages) - {""}

    def _copies(
        self, queue: QueueRecord, partition: int | None, dedup_ids: Mapping[int, _HeldId], now_ms: int
    ) -> Iterator[MessageCopy]:
        origins = OriginLookup(self._state, queue)
        for message in self._all_messages(queue):
            copy = self._with_batch_cancellation(self._copy_of(queue, partition, message, dedup_ids, now_ms))
            if (origin := origins.find(message.number)) is not None:
                identity, first_ms = origin
                first = copy.first or FirstEnqueue(UNKNOWN_CLOCK, first_ms)  # only a replace key needs the clock
                copy = copy._replace(first=first, identity=None if identity == ANONYMOUS else identity)
            yield copy

    def _signals(self, queue: QueueRecord, now_ms: int) -> list[SignalCopy]:
        prefix = self._state.component(Signals).stored_key(queue, "")
        copies = (copy_of(key, value) for key, value in self._state.txn.scan(prefix, prefix + b"\xff"))
        return [copy for copy in copies if copy.due_ms > now_ms]

    def _with_batch_cancellation(self, copy: MessageCopy) -> MessageCopy:
        """Mark a part of a cancelled batch as cancelled, even if the cancellation has not reached the part yet."""
        number = None if copy.batch is None else self._state.component(Batches).number_of(copy.batch)
        is_cancelled = number is not None and cancellations.cancelled_by(self._state, number) is not None
        return copy._replace(obsolete="cancelled") if is_cancelled else self.with_cancelled_batches(copy)

    def with_cancelled_batches(self, copy: MessageCopy) -> MessageCopy:
        """Set `cancelled_batches`. The steps of a copy belong to no batch that would stop them."""
        if not copy.then:
            return copy

        numbers = set(reserved_batches(copy.then))
        cancelled = [number for number in numbers if cancellations.cancelled_by(self._state, number) is not None]
        return copy._replace(cancelled_batches=frozenset(cancelled))

    def stored_messages(
        self, queue: QueueRecord, number: int, now_ms: int
    ) -> Iterator[tuple[MessagePosition, MessageCopy | None]]:
        """Yield (position, copy or None if unreadable) of the live messages from sequence number `number` on, in
        enqueue order. An unreadable block is yielded as its first message.

        The messages come from the stored blocks, without any index of ready or leased messages. So leased messages
        appear as ready, and only delayed messages have their counts. The copies have no dedup id and no partition.
        """
        blocks = self._state.blocks
        for key in blocks.keys_from(queue.number, sorted(blocks.priorities(queue.number)), number):
            priority, first = keys.position_of(key)
            try:
                for live, block in blocks.live_in(key, number):
                    yield (queue.number, priority, live), self._stored_copy(queue, block, live, now_ms)
            except _UNREADABLE:
                if first >= number:
                    yield (queue.number, priority, first), None

    def copy_of_waiting(self, queue: QueueRecord, message: PeekedMessage, now_ms: int) -> MessageCopy:
        """Return the copy of a ready or delayed message, without its dedup id and its partition."""
        return self._copy_of(queue, None, message, {}, now_ms)

    def _stored_copy(self, queue: QueueRecord, block: MessageRange, number: int, now_ms: int) -> MessageCopy | None:
        try:
            stored = self._state.blocks.block_of(queue.number, block)
            [data] = stored.messages(number - block.first, 1)
            message_format.unpack_message(message_format.expand(data))
            message = PeekedMessage(block.priority, number, 0, 0, stored.enqueued_at_ms, data, "ready")
            found = self._range_at(keys.DELAYED, queue, message)
            if found is not None and found[0] < (delayed := records.decode_delayed(found[1])).message_range.count:
                deliveries = delayed.message_range.deliveries
                failures = delayed.message_range.failures
                message = message._replace(
                    state="delayed", due_ms=delayed.due_ms, deliveries=deliveries, failures=failures
                )
            return self._copy_of(queue, None, message, {}, now_ms)
        except _UNREADABLE:
            return None

    def follow_up_queues(self, batch_number: int) -> list[str]:
        """Return the keys of the queues that get a message when the batch completes."""
        return sorted({follow_up.queue for follow_up in self._state.component(Batches).read(batch_number).then})

    def subscription_copies(self, key: str) -> list[SubscriptionCopy]:
        """Return the subscriptions of the queue and of its partitions."""
        topics = self._state.component(Topics)
        subscriptions = []
        for name in dict.fromkeys([key, *[queue.key for queue in self._queue_records(key)]]):
            for topic in topics.topics_of(name):
                record = topics.subscription(topic, name)
                assert record is not None, (topic, name)
                metadata = topics.subscription_metadata(topic, name)
                subscriptions.append(SubscriptionCopy(topic, name, record.filter, metadata))
        return subscriptions

    def _records(self, table: bytes, number: int) -> Iterator[tuple[bytes, bytes]]:
        return self._state.txn.scan(keys.queue_prefix(table, number), keys.queue_prefix(table, number + 1))

    def _all_messages(self, queue: QueueRecord) -> Iterator[PeekedMessage]:
        found, cursor = self.peek(queue.key, "any", _PAGE)
        while found:
            yield from found
            found, cursor = self.peek(queue.key, "any", _PAGE, cursor)

    def _dedup_ids(self, queue: QueueRecord, now_ms: int) -> tuple[dict[int, _HeldId], int]:
        """Return the dedup ids of live messages by sequence number, and how many ids of finished messages are still in
        effect.
        """
        live: dict[int, _HeldId] = {}
        finished = 0
        now = Meta(0, 0, 0, 0, now_ms)
        for key, _ in self._records(keys.DEDUP, queue.ids_number) if queue.settings.dedup_window_ms else ():
            dedup_id = key[keys.QUEUE_PREFIX_BYTES :].decode()
            record = dedup.find_original(self._state, now, queue, dedup_id)
            if record is not None and self.is_live((queue.number, record.priority, record.number)):
                live[record.number] = _HeldId(dedup_id, record.expires_ms)
            elif record is not None:
                finished += 1
        for key, value in self._records(unique_jobs.HELD_ID, queue.number):
            # Only the latest holder is copied with its id. Otherwise a restore would drop the others as duplicates.
            held_id = key[keys.QUEUE_PREFIX_BYTES :]
            if unique_jobs.EARLIER not in held_id and unique_jobs.until_of(held_id.decode()):
                holder = unique_jobs.latest_copy(self._state, queue, dedup.decode_dedup(value))
                live[holder.number] = _HeldId(held_id.decode(), None)
        return live, finished

    def _copy_of(
        self,
        queue: QueueRecord,
        partition: int | None,
        message: PeekedMessage,
        dedup_ids: Mapping[int, _HeldId],
        now_ms: int,
    ) -> MessageCopy:
        txn = self._state.txn
        position = (queue.number, message.priority, message.number)
        dedup_id, dedup_expires_ms = dedup_ids.get(message.number, (None, None))
        until = unique_jobs.until_of(dedup_id)
        stored_key = txn.get(keys.position_key(REPLACE_KEY, *position)) if queue.with_replace_key else None
        replace_key = first = None
        if stored_key:
            replace_key, first = decode_key(stored_key)
        value = txn.get(keys.position_key(JOB, *position))
        job = JobRecord() if value is None else decode_job(value)
        expires_ms = self._expires_ms(queue, message)
        then, batch = self._then_and_batch(queue, message)
        is_expired = expires_ms is not None and expires_ms <= now_ms
        is_retry = message.state == "delayed" and message.deliveries > 0
        has_limit = queue.settings.max_leased_per_group == 1 and bool(message_format.group_of(message.data))
        return MessageCopy(
            self._with_pending_signal(queue, message),
            queue.number,
            partition,
            dedup_id if dedup_id is None or until is None else dedup_id.removeprefix(unique_jobs.PREFIXES[until]),
            until,
            replace_key,
            expires_ms,
            then,
            batch,
            job.progress,
            blocks_group=is_retry and has_limit,
            obsolete=_why_obsolete(is_cancelled=job.cancelled, is_replaced=stored_key == b"", is_expired=is_expired),
            first=first,
            dedup_expires_ms=dedup_expires_ms,
            has_started=single_starts.has_started(self._state, position),
        )

    def _with_pending_signal(self, queue: QueueRecord, message: PeekedMessage) -> PeekedMessage:
        """Wake the copy of a message that a signal has reached, since the signal may no longer be stored."""
        name = message_format.extension_of(message.data).awaited_name
        if name is None or (value := self._state.component(Signals).pending_value(queue, name, message.number)) is None:
            return message
        return message._replace(data=message_format.with_signal(message.data, value), state="ready", due_ms=None)

    def _range_at(self, table: bytes, queue: QueueRecord, message: PeekedMessage) -> tuple[int, bytes] | None:
        """Find the table's last record that begins at or before the message.

        Return the message's offset from the record's start, and the record's value.
        """
        key = floor_key(self._state.txn, table, queue.number, message.priority, message.number)
        return None if key is None else (message.number - keys.position_of(key)[1], self._state.txn.get(key) or b"")

    def _expires_ms(self, queue: QueueRecord, message: PeekedMessage) -> int | None:
        found = self._range_at(message_ttl.EXPIRATION, queue, message)
        if found is None or found[0] >= (record := message_ttl.decode(found[1])).count:
            return None
        # `due_ms` is cleared once the TTL has passed, so None means that the message has already expired.
        return self._state.cluster.wall_ms if record.due_ms is None else record.due_ms

    def _then_and_batch(self, queue: QueueRecord, message: PeekedMessage) -> tuple[list[FollowUp], str | None]:
        found = self._range_at(PARTS, queue, message)
        if found is None or found[0] >= (parts := decode_parts(found[1])).count:
            return [], None
        value = self._state.txn.get(BATCH + parts.batch.to_bytes(8, "big"))
        if value is None:  # the batch failed and was deleted
            return [], None
        record = decode_batch(value)
        _, name = self._state.component(Batches).named_batch(parts.batch)
        # A message with follow-ups (`then`) is tracked as an unnamed batch of its own, which stores them. The
        # follow-ups of a named batch belong to the whole batch, and not to this message.
        return [] if record.key else record.then, name or None


def _why_obsolete(*, is_cancelled: bool, is_replaced: bool, is_expired: bool) -> Obsolete | None:
    if is_cancelled:
        return "cancelled"
    if is_replaced:
        return "replaced"
    return "expired" if is_expired else None
