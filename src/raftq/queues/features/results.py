"""Job results: the outcome of a finished message, the progress of a running message, and cancellation.

A queue with the option `result_ms` retains the outcome of each message for that long: acked with a result, or dead with
a reason. Messages that finished together share a record in OUTCOME, so such a queue is hardly slower. A dead letter and
a redriven message get new ids. Their records in JOB point to the original id, and their outcome is stored under that id
too. So a client finds its message under the id that the enqueue returned, wherever the message is. Reported progress
moves with the message, so the next attempt can continue from there.

Owns the tables OUTCOME and JOB. Invariants: each record in OUTCOME has exactly one timer in CLEANUP_TIMER, and each
record in JOB belongs to a live message.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import Final, Literal, NamedTuple, Protocol, override

import msgspec
from msgspec.structs import asdict, replace

from raftq.queues import keys, leases, message_format, records, retries, versions
from raftq.queues.command_base import Effect, QueueCommand, Refused, Reply, handles
from raftq.queues.delivery import LeasedRange
from raftq.queues.expiry import GLOBAL_TIMER_HANDLERS, READ_BYTES_PER_UNIT, TIMER_LOOKUPS, ExpiryStep
from raftq.queues.features import purges
from raftq.queues.features.queue_options import QueueOptions
from raftq.queues.hooks import Feature, MoveCallback
from raftq.queues.keys import table
from raftq.queues.leases import DONE, Ack, Extend, LeaseSlots, Settled
from raftq.queues.message_format import DeadLetter
from raftq.queues.reads import Delivery, Reads
from raftq.queues.records import MessagePosition, MessageRange, QueueKey, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta, Tables

#: Table: (queue, priority, sequence number) -> JobRecord, with the progress and cancellation state of a live message.
JOB = table(b"W", cleanup_order=20)
#: Table: (queue, priority, first sequence number) -> OutcomeRecord of finished messages.
OUTCOME = table(b"F", cleanup_order=21)

#: The results of several messages share a record up to this total size.
_RECORD_BYTES_TARGET: Final = 4096
#: An expired outcome is kept while its message is still live in another queue, for example as a dead letter. This is
#: the minimum interval between checks whether that message is gone.
_RECHECK_MS: Final = 60_000
#: Placeholder for a result that was dropped because it was too large while a disk was almost full. It is not valid
#: JSON.
NO_ROOM: Final = b"-"
#: Placeholder for a result that its worker could not send.
DROPPED: Final = b"!"
#: Maximum size of a result that is still stored while a disk is almost full: enough for a number or a boolean.
_TINY_BYTES_MAX: Final = 8
#: An ack command up to this encoded size is accepted while a disk is almost full. That is enough for 1,000 receipts,
#: but only with small results.
SMALL_BYTES_MAX: Final = 16 * 1024


#: Consecutive messages that finished: (position of the first message, number of messages).
CompletedRange = tuple[MessagePosition, int]
#: A leased message that was cancelled: (log index, a queue key under which workers lease it, its position).
CancelledLease = tuple[int, str, MessagePosition]


class AckWithResults(Ack, tag=39):
    """An ack that carries the results of the jobs. A queue without `result_ms` does not retain them."""

    since = versions.RESULTS
    retry_of = Ack
    #: For each item of `leases`, the result for each of its receipts, as JSON text. An empty text means no result.
    results: list[list[bytes]] = []

    @override
    def needs_disk_space(self) -> bool:
        """Return True only for large results. Other acks must be accepted on a full disk, because they free space."""
        return len(records.encode(self)) > SMALL_BYTES_MAX

    def without_large_results(self) -> AckWithResults:
        """Return a copy with large results replaced by the placeholder `NO_ROOM`.

        Nodes accept this smaller ack even while a disk is almost full. The large results are dropped, but the jobs are
        acked and do not run again.
        """
        small = [[result if len(result) <= _TINY_BYTES_MAX else NO_ROOM for result in texts] for texts in self.results]
        return AckWithResults(self.queue, self.queue_number, self.leases, self.request, small)


class AckDroppedResults(Ack, tag=250):
    """An ack of jobs whose results could not be sent. Their outcomes say so. To a batch, they have no results."""

    since = versions.DROPPED_RESULTS
    retry_of = Ack


class ExtendAndReport(Extend, tag=40):
    """Extend leases and report the progress of their jobs. The reply says which messages were cancelled."""

    since = versions.RESULTS
    retry_of = Extend
    #: The progress to store with the messages, as JSON text. If empty, their stored progress stays unchanged.
    progress: bytes = b""


class Extended(Settled, tag=25):
    #: For each lease in the command, one byte per receipt: 1 if its message was cancelled. The list is empty if no
    #: message was.
    cancelled: list[bytes] = []


class CancelMessage(QueueCommand, tag=41):
    """Cancel one message. A waiting message is removed at once, and a leased message when its lease ends, unless it is
    acked.

    The worker learns of the cancellation from the reply to `ExtendAndReport`.
    """

    since = versions.RESULTS
    queue: QueueKey
    queue_number: int
    priority: int
    number: int


class Cancelled(Reply, tag=26):
    #: True if the message is leased. Its worker learns of the cancellation at its next lease extension.
    leased: bool


class JobRecord(msgspec.Struct, array_like=True, gc=False):
    """The progress, cancellation state and origin of a live message."""

    #: The progress that a worker last reported, as JSON text, or b"".
    progress: bytes = b""
    #: True if the message was cancelled while leased, and must not be leased again.
    cancelled: bool = False
    #: For a dead letter or a redriven message: its original position, under which its outcome is stored.
    original_position: MessagePosition | None = None


class OutcomeRecord(msgspec.Struct, array_like=True, gc=False):
    """The outcome of messages with consecutive sequence numbers."""

    count: int
    #: "moved" means that the message was redriven, and is live at `position`.
    state: Literal["acked", "dead", "moved"]
    #: Wall time at which the messages finished.
    ended_ms: int
    #: Retention period of this record, and the wall time at which it expires.
    keep_ms: int
    expires_ms: int
    #: The result of each message as JSON text. The list is empty if no message has a result.
    results: list[bytes] = []
    #: Why a message is dead: a `DeadLetter.reason`, or "cancelled", "deleted" or "replaced".
    reason: str = ""
    #: The reason given with the message's last nack, if any.
    nack_reason: str | None = None
    #: The new position of a dead letter or a redriven message. The record is retained at least as long as the message
    #: is live there.
    position: MessagePosition | None = None


class MovedOutcomeRecord(OutcomeRecord):
    """The outcome of one message whose `reason` and `nack_reason` arose in a queue to which it had moved."""

    #: The key of that queue. A client needs the right to read it. None only if an `OutcomeRecord` was decoded.
    error_queue: str | None = None


class MessageOutcome(NamedTuple):
    """The outcome of one message, or its new location after a redrive."""

    state: Literal["acked", "dead", "moved"]
    #: Wall time at which the message finished.
    ended_ms: int
    #: The job's result as JSON text, or b"".
    result: bytes
    reason: str
    nack_reason: str | None
    #: The message's current (queue key, priority, sequence number), or None if it is gone.
    position: tuple[str, int, int] | None


decode_job = msgspec.msgpack.Decoder(JobRecord).decode
decode_outcome = msgspec.msgpack.Decoder(OutcomeRecord).decode
_decode_moved_outcome = msgspec.msgpack.Decoder(MovedOutcomeRecord).decode


def _decode_as_stored(value: bytes) -> OutcomeRecord:
    """Return an outcome of the type that was stored, so that storing it again neither loses nor adds a field."""
    outcome = _decode_moved_outcome(value)
    return decode_outcome(value) if outcome.error_queue is None else outcome


def queues_in(txn: Tables, table: bytes) -> Iterator[int]:
    """Yield the numbers of the queues that have records in a table."""
    low = table
    while (found := next(iter(txn.scan(low, table + b"\xff")), None)) is not None:
        number = keys.queue_of(found[0])
        yield number
        low = keys.queue_prefix(table, number + 1)


class OutcomeListener(Protocol):
    """A feature that stores extra data about finished messages for as long as their outcome is retained."""

    def on_outcome_stored(
        self,
        meta: Meta,
        position: MessagePosition,
        queue: QueueRecord,
        message_range: MessageRange,
        first: int,
        count: int,
        lease_id: int | None,
    ) -> None:
        """Called after the outcome of `count` messages of the range, from sequence number `first` on, was stored under
        `position`.

        The messages are not freed yet. `lease_id` is the lease that acked them, if any.
        """

    def on_outcome_expired(self, position: MessagePosition, count: int) -> int:
        """Called when the outcome of these messages is deleted.

        Return the number of records that the listener removed.
        """


class Results(Feature):
    def __init__(self, state: State) -> None:
        self._state = state
        self._txn = state.txn
        #: Queue key -> how long the queue retains the outcomes of its messages.
        self._retention_ms = state.component(QueueOptions).by_name["result_ms"]
        #: Numbers of the queues that may have records in JOB. Lookups for other queues are skipped.
        self.queues = set(queues_in(state.txn, JOB))
        #: Messages whose outcome was stored since the last call of `Machine.take_completed`.
        self.completed: list[CompletedRange] = []
        #: Leased messages that were cancelled since the last call of `Machine.take_cancelled`.
        self.cancelled: list[CancelledLease] = []
        #: The results carried by the ack that is being applied: lease id -> index of a message in the lease -> JSON
        #: text.
        self.pending_results: dict[int, dict[int, bytes]] = {}
        #: True while an `AckDroppedResults` is being applied.
        self.are_results_dropped = False
        self.listeners: list[OutcomeListener] = []

    @override
    def applies_to(self, queue: QueueRecord) -> bool:
        return queue.number in self.queues or queue.key in self._retention_ms

    @override
    def after_cleanup(self, queue_number: int) -> None:
        self.queues.discard(queue_number)

    # Progress and cancellation of live messages

    def find(self, position: MessagePosition) -> JobRecord | None:
        value = self._txn.get(keys.position_key(JOB, *position)) if position[0] in self.queues else None
        return None if value is None else decode_job(value)

    def put(self, position: MessagePosition, record: JobRecord) -> None:
        self._txn.put(keys.position_key(JOB, *position), records.encode(record))
        if position[0] not in self.queues:
            self.queues.add(position[0])
            self._state.hooks.by_queue.pop(position[0], None)

    def _jobs(self, queue: int, message_range: MessageRange | LeasedRange) -> list[tuple[int, JobRecord]]:
        """Return (sequence number, JobRecord) for each message of the range that has a record."""
        if queue not in self.queues:
            return []
        low = keys.position_key(JOB, queue, message_range.priority, message_range.first)
        high = keys.position_key(JOB, queue, message_range.priority, message_range.first + message_range.count)
        return [(keys.position_of(key)[1], decode_job(value)) for key, value in self._txn.scan(low, high)]

    @override
    def before_delivery(
        self, queue_number: int, lease_id: int, ranges: list[LeasedRange], deliveries: list[Delivery | None]
    ) -> None:
        """Add the progress that earlier attempts reported to the deliveries of a lease."""
        first_slot = 0
        for leased_range in ranges if queue_number in self.queues else ():
            for number, job in self._jobs(queue_number, leased_range):
                slot = first_slot + number - leased_range.first
                if (delivery := deliveries[slot]) is not None:
                    deliveries[slot] = replace(delivery, progress=job.progress)
            first_slot += leased_range.count

    @override
    def on_free(self, queue: QueueRecord, message_range: MessageRange) -> None:
        for number, _ in self._jobs(queue.number, message_range):
            self._txn.delete(keys.position_key(JOB, queue.number, message_range.priority, number))

    @override
    def before_requeue(
        self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], failure: str | None
    ) -> list[MessageRange]:
        """Remove the messages that were cancelled while they were leased."""
        cut = self._state.blocks.subrange
        remaining = list[MessageRange]()
        for message_range in ranges:
            start = 0
            for number in [number for number, job in self._jobs(queue.number, message_range) if job.cancelled]:
                offset = number - message_range.first
                remaining += [cut(queue.number, message_range, start, offset - start)] if offset > start else []
                retries.remove_failed(
                    self._state, meta, queue, cut(queue.number, message_range, offset, 1), "cancelled", failure
                )
                start = offset + 1
            if start < message_range.count:
                remaining.append(
                    cut(queue.number, message_range, start, message_range.count - start) if start else message_range
                )
        return remaining

    # Outcomes of finished messages

    def original_position(self, job: JobRecord | None) -> MessagePosition | None:
        """Return the original position of a moved message.

        Return None if it was never moved, or its original queue was purged or deleted since.
        """
        if (
            job is None
            or job.original_position is None
            or self._state.queues.by_number(job.original_position[0]) is None
        ):
            return None
        return job.original_position

    def results_of_slots(self, lease_id: int, slots: int) -> Sequence[bytes]:
        """Return the results that the current ack carries for some messages of a lease, or an empty sequence if it has
        none.

        `slots` is a bitmap of the messages' indexes in the lease.
        """
        texts = self.pending_results.get(lease_id)
        if not texts:
            return ()
        return [texts.get(slot, b"") for first, n in records.bit_runs(slots) for slot in range(first, first + n)]

    @override
    def on_ack(self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], lease_id: int, slots: int) -> None:
        results = [DROPPED] * slots.bit_count() if self.are_results_dropped else self.results_of_slots(lease_id, slots)
        keep_ms = self._retention_ms.get(queue.key)
        before = 0
        for message_range in ranges:
            range_results = results[before : before + message_range.count]
            before += message_range.count
            if keep_ms is not None:
                for start, end in split_into_records(message_range.count, range_results):
                    position = queue.number, message_range.priority, message_range.first + start
                    self._store_outcome(meta, position, keep_ms, _acked_outcome(end - start, range_results[start:end]))
                    self._notify_listeners(meta, position, queue, message_range, position[2], end - start, lease_id)
            for number, job in self._jobs(queue.number, message_range):
                offset = number - message_range.first
                outcome = _acked_outcome(1, range_results[offset : offset + 1])
                if (first := self._store_at_original(meta, queue, self.original_position(job), outcome)) is not None:
                    self._notify_listeners(meta, first, queue, message_range, number, 1, lease_id)

    @override
    def on_drop(
        self, meta: Meta, queue: QueueRecord, message_range: MessageRange, reason: str, is_dead_letter: bool
    ) -> None:
        keep_ms = self._retention_ms.get(queue.key)
        firsts = {number: self.original_position(job) for number, job in self._jobs(queue.number, message_range)}
        if keep_ms is None and not any(firsts.values()):
            return
        nack_reasons = self._nack_reasons(queue, message_range)
        if keep_ms is not None:
            numbers = range(message_range.first, message_range.first + message_range.count)
            for nack_reason, run in groupby(numbers, nack_reasons.get):
                first, *others = run
                count = 1 if is_dead_letter else 1 + len(others)
                for number in (
                    (first, *others) if is_dead_letter else (first,)
                    # One record per dead letter, because each record will store where its message is in the dead-letter
                    # queue.
                ):
                    position = queue.number, message_range.priority, number
                    self._store_outcome(meta, position, keep_ms, _dead_outcome(count, reason, nack_reason))
                    if not is_dead_letter:
                        self._notify_listeners(meta, position, queue, message_range, number, count)
        for number, known in firsts.items():
            outcome = _dead_outcome(1, reason, nack_reasons.get(number))
            outcome_position = self._store_at_original(meta, queue, known, outcome)
            if outcome_position is not None and not is_dead_letter:
                self._notify_listeners(meta, outcome_position, queue, message_range, number, 1)

    def _notify_listeners(
        self,
        meta: Meta,
        position: MessagePosition,
        queue: QueueRecord,
        message_range: MessageRange,
        first: int,
        count: int,
        lease_id: int | None = None,
    ) -> None:
        for listener in self.listeners:
            listener.on_outcome_stored(meta, position, queue, message_range, first, count, lease_id)

    def _nack_reasons(self, queue: QueueRecord, message_range: MessageRange) -> dict[int, str | None]:
        """Return the last nack reason of each message by sequence number, from this queue or from the queue that it
        came from.
        """
        stored_reasons = (
            self._state.waiting.reasons.find_all(queue.number, message_range) if message_range.failures else {}
        )
        block = self._state.blocks.block_of(queue.number, message_range)
        stored = block.headers(message_range.first - message_range.block, message_range.count)
        return {
            number: message_format.extension_of(data).last_reason(message_range.failures, stored_reasons.get(number))
            for number, data in enumerate(stored, message_range.first)
            if number in stored_reasons or data[0] >= message_format.EXTENDED
        }

    def _store_at_original(
        self, meta: Meta, queue: QueueRecord, first: MessagePosition | None, outcome: OutcomeRecord
    ) -> MessagePosition | None:
        """Store the outcome of a message that has moved to `queue` under its original position `first` too.

        Return that position, or None if no outcome is retained there.
        """
        key = b"" if first is None else keys.position_key(OUTCOME, *first)
        value = self._txn.get(key) if key else None
        if first is not None and value is not None:
            known = _decode_moved_outcome(value)
            version = self._state.cluster.version
            error_queue = queue.key if _has_new_error(outcome, known) else known.error_queue
            if (known.state, outcome.state) == ("dead", "acked") and version >= versions.STAYS_DEAD:
                outcome = _dead_outcome(1, known.reason, known.nack_reason)
            if outcome.state == "dead" and error_queue is not None and version >= versions.ERROR_QUEUES:
                outcome = MovedOutcomeRecord(**asdict(outcome), error_queue=error_queue)
            self._state.cleanup_timers.remove(known.expires_ms, key)
            self._store_outcome(meta, first, known.keep_ms, outcome)
            return first
        return None

    def _store_outcome(self, meta: Meta, position: MessagePosition, keep_ms: int, outcome: OutcomeRecord) -> None:
        key = keys.position_key(OUTCOME, *position)
        outcome.ended_ms = meta.wall_ms
        outcome.keep_ms = keep_ms
        outcome.expires_ms = keys.after(meta.wall_ms, keep_ms)
        self._txn.put(key, records.encode(outcome))
        self._state.cleanup_timers.add(outcome.expires_ms, key)
        self.completed.append((position, outcome.count))

    @override
    def on_move(
        self, meta: Meta, queue: QueueRecord, position: MessagePosition, origin: DeadLetter
    ) -> MoveCallback | None:
        """Carry over the message's progress, and the original position under which clients look it up."""
        job = self.find(position)
        first = self.original_position(job)
        progress = job.progress if job is not None and self._state.cluster.version >= versions.MOVED_PROGRESS else b""
        if first is None and not progress and queue.key not in self._retention_ms:
            return None
        return partial(self._on_moved, meta, first or position, progress)

    def _on_moved(
        self, meta: Meta, first: MessagePosition, progress: bytes, position: MessagePosition, is_redriven: bool
    ) -> None:
        has_first = self._record_new_position(meta, first, position, is_redriven)
        if has_first or progress:
            self.put(position, JobRecord(progress, original_position=first if has_first else None))

    def _record_new_position(
        self, meta: Meta, first: MessagePosition, position: MessagePosition, is_redriven: bool
    ) -> bool:
        """Record the new position of a dead-lettered or redriven message in its outcome record at the original position
        `first`.

        Return False if the original queue does not retain outcomes.
        """
        key = keys.position_key(OUTCOME, *first)
        value = self._txn.get(key)
        # No outcome is stored yet, because the message was redriven without having been dead-lettered.
        if value is None:
            queue = self._state.queues.by_number(first[0])
            keep_ms = None if queue is None else self._retention_ms.get(queue.key)
            if keep_ms is None:
                return False
            outcome = OutcomeRecord(1, "moved", meta.wall_ms, keep_ms, keys.after(meta.wall_ms, keep_ms))
            self._state.cleanup_timers.add(outcome.expires_ms, key)
        else:
            outcome = _decode_as_stored(value)
        outcome.position = position
        outcome.state = "moved" if is_redriven else outcome.state
        self._txn.put(key, records.encode(outcome))
        return True

    def on_outcome_due(self, step: ExpiryStep, key: bytes) -> None:
        """Delete an expired outcome record, unless its message is still live in another queue.

        In that case, check again when the record is twice as old. With this exponential backoff, even many old dead
        letters cause few checks.
        """
        meta = step.meta
        value = self._txn.get(key)
        assert value is not None, key
        outcome = decode_outcome(value)
        self._state.cleanup_timers.remove(outcome.expires_ms, key)
        if outcome.position is None or self.find(outcome.position) is None:
            self._txn.delete(key)
            position = keys.queue_of(key), *keys.position_of(key)
            step.budget -= sum([listener.on_outcome_expired(position, outcome.count) for listener in self.listeners])
        else:
            outcome = _decode_as_stored(value)
            outcome.expires_ms = keys.after(meta.wall_ms, max(meta.wall_ms - outcome.ended_ms, _RECHECK_MS))
            self._txn.put(key, records.encode(outcome))
            self._state.cleanup_timers.add(outcome.expires_ms, key)
        step.budget -= 1 + len(value) // READ_BYTES_PER_UNIT
        step.result.records_removed += 1


def _acked_outcome(count: int, results: Sequence[bytes]) -> OutcomeRecord:
    return OutcomeRecord(count, "acked", 0, 0, 0, list(results) if any(results) else [])


def _dead_outcome(count: int, reason: str, nack_reason: str | None) -> OutcomeRecord:
    return OutcomeRecord(count, "dead", 0, 0, 0, reason=reason, nack_reason=nack_reason)


def _has_new_error(outcome: OutcomeRecord, known: OutcomeRecord) -> bool:
    """Return whether the outcome has a worker's text that is not merely carried over, as by a deleted dead letter."""
    is_rejected = outcome.reason.startswith("rejected")
    return is_rejected or outcome.nack_reason not in (None, known.nack_reason)


def split_into_records(count: int, results: Sequence[bytes]) -> Iterator[tuple[int, int]]:
    """Yield (start, end) index ranges of the messages whose results share one record."""
    start = size = 0
    for offset, text in enumerate(results):
        if size and size + len(text) > _RECORD_BYTES_TARGET:
            yield start, offset
            start = offset
            size = 0
        size += len(text)
    yield start, count


GLOBAL_TIMER_HANDLERS[OUTCOME] = lambda step, key: step.state.component(Results).on_outcome_due(step, key)
TIMER_LOOKUPS[OUTCOME] = lambda state, value: (decode_outcome(value).expires_ms, state.cleanup_timers)


@handles(AckWithResults, weight=leases.settle_weight)
def ack(state: State, meta: Meta, command: AckWithResults) -> tuple[Settled | Refused, list[Effect]]:
    results = state.component(Results)
    for receipts, texts in zip(command.leases, command.results, strict=False):
        results.pending_results.setdefault(receipts.lease_id, {}).update(zip(receipts.slots, texts, strict=False))
    result = leases.ack(state, meta, command)
    results.pending_results.clear()
    return result


@handles(AckDroppedResults, weight=leases.settle_weight)
def ack_dropped(state: State, meta: Meta, command: AckDroppedResults) -> tuple[Settled | Refused, list[Effect]]:
    results = state.component(Results)
    results.are_results_dropped = True
    result = leases.ack(state, meta, command)
    results.are_results_dropped = False
    return result


def _weight_of_report(state: State, command: ExtendAndReport) -> int:
    return leases.extend_weight(state, command, 8 if command.progress else 50)


@handles(ExtendAndReport, weight=_weight_of_report)
def extend(state: State, meta: Meta, command: ExtendAndReport) -> tuple[Settled | Refused, list[Effect]]:
    reply, effects = leases.extend(state, meta, command)
    if isinstance(reply, Refused):
        return reply, effects
    queue = state.queues.get(command.queue)
    results = state.component(Results)
    assert queue is not None, command
    cancelled: list[bytes] = []
    if command.progress or queue.number in results.queues:
        extended = zip(command.leases, reply.results, strict=True)
        cancelled = [_store_progress(state, queue, receipts, done, command.progress) for receipts, done in extended]
    return Extended(reply.results, reply.deadline_ms, cancelled if any(map(any, cancelled)) else []), effects


def _store_progress(state: State, queue: QueueRecord, receipts: LeaseSlots, results: bytes, progress: bytes) -> bytes:
    """Store the progress of the messages whose lease was extended.

    Return one byte per receipt: 1 if its message was cancelled.
    """
    lease = leases.find(state, queue, queue.number, receipts)
    jobs = state.component(Results)
    held = records.unsettled_slots(lease, leases.bits_of(receipts.slots, lease.count)) if lease else ()
    positions = {slot: (queue.number, message_range.priority, number) for slot, message_range, number in held}
    cancelled = bytearray()
    for slot, result in zip(receipts.slots, results, strict=True):
        position = positions.get(slot) if result == DONE else None
        job = None if position is None else jobs.find(position)
        cancelled.append(job is not None and job.cancelled)
        if position is not None and progress:
            job = job or JobRecord()
            job.progress = progress
            jobs.put(position, job)
    return bytes(cancelled)


@handles(CancelMessage)
def cancel(state: State, meta: Meta, command: CancelMessage) -> tuple[Cancelled | Refused, list[Effect]]:
    reply, effects = purges.remove(state, meta, command, "cancelled")
    if reply is None:
        jobs = state.component(Results)
        position = (command.queue_number, command.priority, command.number)
        job = jobs.find(position) or JobRecord()
        job.cancelled = True
        jobs.put(position, job)

        queue_keys = dict.fromkeys([command.queue, state.whole_queue_key(command.queue)])
        jobs.cancelled += [(meta.index, key, position) for key in queue_keys]
        return Cancelled(leased=True), []
    return reply if isinstance(reply, Refused) else Cancelled(leased=False), effects


class ResultReads(Reads):
    """Queries about the progress and the outcomes of jobs."""

    __slots__ = ()

    def job(self, position: MessagePosition) -> JobRecord | None:
        """Return the progress and cancellation state of a live message, or None if nothing is recorded."""
        return self._state.component(Results).find(position)

    def is_unfinished(self, position: MessagePosition) -> bool:
        """Return whether the message is in its queue, or is known to live on under another id."""
        outcome = self.outcome(position)
        return self.is_live(position) if outcome is None else outcome.state == "moved"

    def error_queue(self, position: MessagePosition) -> str | None:
        """Return the key of the queue in which the errors of the outcome arose, if the message had moved there."""
        value = self._state.txn.get(keys.position_key(OUTCOME, *position))
        return None if value is None else _decode_moved_outcome(value).error_queue

    def outcome(self, position: MessagePosition) -> MessageOutcome | None:
        """Return the outcome of a message, if its queue retains it.

        `position` is the position at which the message was first enqueued.
        """
        number, priority, message_number = position
        if (
            not 0 <= priority <= keys.PRIORITY_MAX
            or not 0 < message_number < keys.NUMBER_MAX
            or self.key_of(number) is None
        ):
            return None
        low, _ = keys.priority_bounds(OUTCOME, number, priority)
        found = next(iter(self._state.txn.scan(low, keys.position_key(OUTCOME, *position) + b"\0", reverse=True)), None)
        if found is None:
            first = 0
            outcome = None
        else:
            first = keys.position_of(found[0])[1]
            outcome = decode_outcome(found[1])
        if outcome is None or message_number >= first + outcome.count:
            return None
        is_live = outcome.position is not None and self._state.component(Results).find(outcome.position) is not None
        key = self.key_of(outcome.position[0]) if outcome.position is not None and is_live else None
        if key is None and (
            outcome.state == "moved" or keys.after(outcome.ended_ms, outcome.keep_ms) <= self._state.cluster.wall_ms
        ):
            return None
        result = outcome.results[message_number - first] if outcome.results else b""
        moved = None if key is None or outcome.position is None else (key, *outcome.position[1:])
        return MessageOutcome(outcome.state, outcome.ended_ms, result, outcome.reason, outcome.nack_reason, moved)
