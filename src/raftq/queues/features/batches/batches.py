"""Batches: workflows in which many messages (the parts) complete together, and then trigger follow-up messages.

A batch counts its parts. The command that finishes the last part of a closed batch also enqueues the follow-ups
(`then`), or leaves them to later steps if it completes many batches (see `follow_up_backlog`). A message with its own
`then` is an unnamed batch of one part. If that message is also a part of a named batch, the unnamed batch represents it
there (`parent`). The module `follow_ups` decides which follow-ups an outcome sends.

Parts with consecutive sequence numbers share a record in PARTS, so a million parts need few records. A message remains
the same part of its batch when it is dead-lettered or redriven.

Invariants: each unfinished part is either at exactly one position in PARTS, or is reserved for a follow-up that another
batch will send. `BatchRecord.left` counts these parts. An unnamed batch has one part, and is deleted when it completes.
A named batch has one timer in WALL_TIMER while it is open, for its failure, and one after its end, for its deletion.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Final, Literal, NamedTuple, override

import msgspec

from raftq.queues import enqueue, keys, message_format, records, retries, versions
from raftq.queues.delivery import Delivery, LeasedRange
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.expiry import CLEANUP_HANDLERS, GLOBAL_TIMER_HANDLERS, READ_BYTES_PER_UNIT, ExpiryStep
from raftq.queues.features import message_options, partition_routing
from raftq.queues.features.batches import (
    cancellations,
    fail_fast,
    failed_jobs,
    follow_up_backlog,
    follow_ups,
    parts_ahead,
    purged_steps,
    queues_with_parts,
    sent_steps,
)
from raftq.queues.features.batches.sent_steps import SentRecord, SentSteps, Stop
from raftq.queues.features.message_options import FollowUp
from raftq.queues.features.results import JOB, Results, decode_job, queues_in, split_into_records
from raftq.queues.hooks import Feature, MoveCallback
from raftq.queues.keys import table
from raftq.queues.leases import LeaseSlots
from raftq.queues.message_format import DeadLetter
from raftq.queues.ready_messages import floor_key
from raftq.queues.records import MessagePosition, MessageRange, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta
from raftq.requests import When

#: Table: batch number -> BatchRecord.
BATCH = table(b"B")
#: Table with a single record: BatchCounters.
BATCH_COUNTERS = table(b"C")
#: Table: batch key (namespace/name) -> batch number.
BATCH_NAME = table(b"A")
#: Table: batch key -> batch number, only for batches that are running or have failed.
UNFINISHED = table(b"U")
#: Table: (batch number, queue number) -> how many parts of the batch are dead letters in that queue, or wait for one.
DEAD_PARTS = table(b"V")
#: Table: (queue, priority, first sequence number) -> PartsRecord, for live messages that are parts of a batch.
PARTS = table(b"P", cleanup_order=23)
#: Table: (batch number, index of a job in the batch) -> the results of this job and the following jobs, each a JSON
#: text or empty.
PART_RESULTS = table(b"H")

#: How long a batch is retained after it completes or fails, unless it keeps its results for longer. Its name cannot be
#: reused until then.
BATCH_RETENTION_MS: Final = 24 * 3_600_000
#: Attributes that the state machine adds to each follow-up message (`then`).
BATCH_ATTRIBUTES: Final = ("batch", "batch_acked", "batch_cancelled", "batch_lost")

#: The outcome of one job (part) of a batch. "lost" does not mean data loss: the job's message was deleted, purged,
#: discarded, replaced by a newer message, or acked as a dead letter.
PartOutcome = Literal["acked", "cancelled", "lost"]
#: Identifies a part: (batch number, part number).
PartId = tuple[int, int]


class BatchRecord(msgspec.Struct, array_like=True, gc=False):
    #: The batch's namespace/name. "" marks an unnamed batch, which is created internally to track a single message that
    #: has follow-ups of its own (`then`).
    key: str
    then: list[FollowUp]
    #: Only for an unnamed batch, which tracks a single message with follow-ups: if that message also belongs to a named
    #: batch, this is (number of that batch, index of the message in it).
    parent: PartId | None = None
    #: Hash of the `CreateBatch` command, to recognize a repeated creation of the same batch.
    digest: bytes = b""
    #: If true, a dead-lettered job counts as finished without success (outcome "lost"), so the batch does not wait for
    #: it. The unnamed batch that tracks one step of a chain sets this if the chain has a follow-up for failures.
    dead_letter_ends_part: bool = False
    #: How long the results of the parts are retained after the batch completes.
    keep_ms: int = 0
    created_ms: int = 0
    #: Wall time of the batch's timer: when it fails unless closed, or when it is cleaned up.
    due_ms: int = 0
    closed: bool = True
    #: `parts` is the number of jobs added to the batch so far, and `left` is how many of them have not finished.
    parts: int = 0
    left: int = 0
    #: Number of the batch's jobs that are dead letters now, or wait for one (see `parts_ahead`). An unnamed batch (one
    #: message with follow-ups) keeps counting its job after the job has finished as a dead letter.
    dead: int = 0
    acked: int = 0
    cancelled: int = 0
    lost: int = 0
    #: Wall time at which the batch ended. A batch that has failed ends after its parts if it has an error callback.
    #: It does not wait for dead letters, which stay in `left`.
    ended_ms: int | None = None
    #: The batch was not closed in time. In the copy that sends the follow-ups, and in the unnamed batch of a
    #: step: a cancellation rules out a success.
    failed: bool = False
    #: The job's result, if this is an unnamed batch: one that tracks a single message with follow-ups. Such a batch
    #: completes and is deleted in the command that sets the result. So the result is written to a table only if the
    #: follow-ups are postponed, and this record waits in `follow_up_backlog` until they are sent. For a job
    #: that has failed, the field also contains the failure: read it with `failed_jobs.split`. In the copy that sends
    #: the follow-ups of a named batch, it contains the failure that has cancelled the batch.
    result: bytes = b""

    def is_done(self) -> bool:
        """Return whether the batch must complete now: it is closed, and has no unfinished parts."""
        return self.closed and not self.left and self.ended_ms is None

    def has_failed_and_is_stuck(self) -> bool:
        """Return whether only dead letters keep a batch that was not closed in time from sending its callbacks."""
        return bool(self.key) and self.failed and self.left == self.dead and self.ended_ms is None


class BatchCounters(msgspec.Struct, array_like=True, gc=False):
    """Cluster-wide counters of batches."""

    #: The highest batch number assigned so far.
    last: int = 0
    #: Number of named batches that have not ended.
    running: int = 0


class PartsRecord(msgspec.Struct, array_like=True, gc=False):
    """Maps messages with consecutive sequence numbers to consecutively numbered jobs (parts) of one batch."""

    batch: int
    #: Index in the batch of the first message.
    part: int
    count: int
    #: Number of these messages that are still live in this queue.
    live_count: int
    #: Whether these messages are dead letters.
    dead: bool = False


class _Sender(NamedTuple):
    """A completed batch whose follow-ups are due."""

    record: BatchRecord
    #: For a step of a chain: the position under which `sent_steps` records the follow-ups, if it does.
    step: MessagePosition | None


decode_batch = msgspec.msgpack.Decoder(BatchRecord).decode
decode_counters = msgspec.msgpack.Decoder(BatchCounters).decode
decode_parts = msgspec.msgpack.Decoder(PartsRecord).decode
decode_results = msgspec.msgpack.Decoder(list[bytes]).decode


class Batches(Feature):
    def __init__(self, state: State) -> None:
        self._state = state
        self._txn = state.txn
        self._results = state.component(Results)
        self._sent_steps = state.component(SentSteps)
        #: Numbers of the queues that may have records in PARTS. Lookups for other queues are skipped.
        self._queues = set(queues_in(state.txn, PARTS))
        #: Key of the last record found in PARTS. The next lookup often hits the same record.
        self._last_parts_key: bytes | None = None
        #: The batches that the current command may have changed, by number. `after_command` writes them.
        self._dirty: dict[int, BatchRecord] = {}
        #: Number of a batch whose message has left a queue in the current command -> its `_Sender.step`, if unnamed.
        self._steps: dict[int, MessagePosition] = {}
        #: Numbers of the batches that a failure in the current command cancels. `after_command` does that.
        self._to_cancel: list[int] = []
        self._backlog = follow_up_backlog.FollowUpBacklog(state)
        #: Number of each cancelled batch that may still have parts -> who cancelled it.
        self.cancelled: dict[int, str] = {}
        for _, value in state.txn.scan(UNFINISHED, UNFINISHED + b"\xff"):
            if (by := cancellations.cancelled_by(state, number := int.from_bytes(value, "big"))) is not None:
                self.cancelled[number] = by

    @override
    def applies_to(self, queue: QueueRecord) -> bool:
        return queue.number in self._queues

    @override
    def after_cleanup(self, queue_number: int) -> None:
        self._sent_steps.queues.discard(queue_number)

    # Batches

    def counters(self) -> BatchCounters:
        value = self._txn.get(BATCH_COUNTERS)
        return BatchCounters() if value is None else decode_counters(value)

    def number_of(self, key: str) -> int | None:
        value = self._txn.get(name_key(key))
        return None if value is None else int.from_bytes(value, "big")

    def find(self, key: str) -> tuple[int, BatchRecord] | None:
        """Return the number and the record of a batch, for reading only."""
        number = self.number_of(key)
        return None if number is None else (number, self._dirty.get(number) or self.read(number))

    def read(self, number: int) -> BatchRecord:
        return decode_batch(self._txn.get(_key(number)) or b"")

    def named_batch(self, number: int) -> tuple[int, str]:
        """Return (number, key) of the batch that clients know by name.

        If `number` is the unnamed batch of a single message that also belongs to a named batch, return that named
        batch. The key is empty if there is no named batch, or it was deleted.
        """
        record = self.read_or_none(number)
        if record is not None and record.parent is not None:
            number = record.parent[0]
            record = self.read_or_none(number)
        return number, "" if record is None else record.key

    def read_or_none(self, number: int) -> BatchRecord | None:
        value = None if number in self._dirty else self._txn.get(_key(number))
        return self._dirty.get(number) if value is None else decode_batch(value)

    def get_for_update(self, number: int) -> BatchRecord | None:
        """Return a batch's record for changes, which are written when the command ends.

        Return None if the batch was deleted.
        """
        record = self._dirty.get(number)
        if record is None:
            value = self._txn.get(_key(number))
            record = None if value is None else self._mark_dirty(number, decode_batch(value))
        return record

    def _running_for_update(self, number: int) -> BatchRecord | None:
        """Return a batch's record for changes, or None if the batch is no longer running."""
        record = self.get_for_update(number)
        return None if record is None or record.ended_ms is not None else record

    def _mark_dirty(self, number: int, record: BatchRecord) -> BatchRecord:
        if not self._dirty:
            self._state.hooks.pending_after_command.append(self)
        self._dirty[number] = record
        return record

    def create(self, record: BatchRecord) -> int:
        """Store a new batch and return its number."""
        counters = self.counters()
        counters.last += 1
        number = counters.last
        if record.key:
            counters.running += 1
            for names in (BATCH_NAME, UNFINISHED):
                self._txn.put(name_key(record.key, names), number.to_bytes(8, "big"))
            self._state.wall_timers.add(record.due_ms, _key(number))
            queues_with_parts.on_create(self._state, number)
        self._txn.put(BATCH_COUNTERS, records.encode(counters))
        self._mark_dirty(number, record)
        return number

    def close(self, number: int) -> None:
        """Close the batch, so that it completes once all its parts have finished."""
        record = self.get_for_update(number)
        assert record is not None, number
        if not record.closed:
            record.closed = True
            self._state.wall_timers.remove(record.due_ms, _key(number))

    def cancel(self, number: int, by: str) -> None:
        """Cancel a batch that is running or has failed. A running batch is also closed."""
        if self._running_for_update(number) is not None:
            self.close(number)

        cancellations.add(self._state, number, by)
        if not self.cancelled:
            self._state.hooks.by_queue.clear()
        self.cancelled.setdefault(number, by)

    def _end_cancellation(self, number: int) -> None:
        if self.cancelled.pop(number, None) is not None and not self.cancelled:
            self._state.hooks.by_queue.clear()

    def counts_dead_letters(self, number: int) -> bool:
        """Return whether the batch is running, and does not wait for dead letters."""
        record = self.read_or_none(number)
        return record is not None and record.ended_ms is None and record.dead_letter_ends_part

    @override
    def after_command(self, meta: Meta) -> Iterator[QueueRecord]:
        """Cancel the batches that have failed fast, complete the closed batches whose parts have all finished, the
        oldest first, and write all changed batches.
        """
        while self._to_cancel:
            self.cancel(self._to_cancel.pop(), "")

        dirty = self._dirty
        while done := self._batches_to_complete():
            for number in done:
                record = dirty[number]
                record.ended_ms = meta.wall_ms
                self._cancel_outer_batches(number, record)
                may_send = self._backlog.may_send(meta.index)
                if (sender := self._next_to_send(meta, self._as_sender(number, record), may_send=may_send)) is not None:
                    selected, count = self._select(sender.record)
                    self._backlog.sent += count
                    yield from self._send_all(meta, sender, selected)
                self._complete(number, record)
        for number, record in dirty.items():
            if record.key or record.ended_ms is None:
                self._txn.put(_key(number), records.encode(record))
            else:
                self._txn.delete(_key(number))
        dirty.clear()
        self._steps.clear()

    def _batches_to_complete(self) -> list[int]:
        """A failed batch comes last, since a step that completes may still change its counts."""
        done = [number for number, record in self._dirty.items() if record.is_done()]
        return sorted(done or [number for number, record in self._dirty.items() if record.has_failed_and_is_stuck()])

    def _cancel_outer_batches(self, number: int, record: BatchRecord) -> None:
        """Pass a completed batch's failure on to each batch that fails fast, and loses a part among its follow-ups.

        Such a batch completes only once that part is dropped, so `follow_up_backlog` bounds the work of a long nesting.
        """
        may_have_failure = record.key and record.dead_letter_ends_part
        failure = fail_fast.find_failure(self._state, number) if may_have_failure else None
        if failure is None:
            return

        for outer, lost_steps in self._dropped_parts(record).items():
            if self._awaits_failure(outer):
                fail_fast.store_failure(self._state, outer, msgspec.structs.replace(failure, lost_steps=lost_steps))
                self.cancel(outer, "")

    def _as_sender(self, number: int, record: BatchRecord) -> _Sender:
        """Return what decides the follow-ups of a completed batch, which may be sent by a later command."""
        parent = None if record.parent is None else record.parent[0]
        named = number if record.key else parent
        is_cancelled = named is not None and cancellations.cancelled_by(self._state, named) is not None
        step = None if record.key else self._steps.get(number)
        if not is_cancelled:
            return _Sender(record, step)

        stopped = msgspec.structs.replace(record, failed=True)
        if record.key and (failure := fail_fast.find_failure(self._state, number)) is not None:
            stopped.result = failed_jobs.encode(failure.queue, failure.position, failure.reason)
        return _Sender(stopped, step)

    def _next_to_send(self, meta: Meta, sender: _Sender, *, may_send: bool) -> _Sender | None:
        """Called when the batch `sender` completes. Return the batch whose follow-up messages to send now, or None.

        Follow-ups are sent in order of completion. If earlier batches are still waiting to send theirs, or the log
        entry has used up its quota (`may_send` is false), this batch joins the waiting batches. The oldest of them is
        then returned, or None without quota.
        """
        if not sender.record.then or self._state.cluster.version < versions.FOLLOW_UP_BACKLOG:
            return sender
        if may_send and self._backlog.first() is None:
            return sender
        self._backlog.append(meta.wall_ms, records.encode(sender.record), sender.step)
        if sender.step is not None:
            self._sent_steps.put(sender.step, SentRecord(None, _stop_of(sender.record)))
        return self._pop_backlog() if may_send else None

    def _pop_backlog(self) -> _Sender:
        record = decode_batch(self._backlog.first() or b"")
        assert record.ended_ms is not None, record
        return _Sender(record, self._backlog.remove_first(record.ended_ms))

    def on_backlog_due(self, step: ExpiryStep) -> None:
        """Send the postponed follow-up messages of the batch that has waited longest since it completed."""
        sender = self._pop_backlog()
        selected, count = self._select(sender.record)
        step.budget -= follow_up_backlog.FOLLOW_UP_COST * count
        positions = []
        for follow_up in selected:
            queue = self._target(step.meta, follow_up)
            step.before_change(queue)
            positions.append(self._send(step.meta, follow_up, sender.record, queue))
        self._record_sent(sender, selected, positions)

    def _record_sent(self, sender: _Sender, selected: list[FollowUp], positions: list[MessagePosition]) -> None:
        if sender.step is None:
            return

        stop = _stop_of(sender.record)
        if stop is None and follow_ups.has_cancelled_step(sender.record.then, selected):
            stop = "cancelled"

        steps = list(map(sent_steps.describe, positions, [follow_up.part.blob for follow_up in selected], strict=False))
        if self._state.cluster.version >= versions.CANCELLED_CHAINS:
            steps = list(map(sent_steps.mark, steps, map(follow_ups.is_sent_on_failure, selected), strict=False))
        self._sent_steps.put(sender.step, SentRecord(steps, stop))

    def _select(self, record: BatchRecord) -> tuple[list[FollowUp], int]:
        """Return the follow-ups that the batch's outcome sends, and the total number that are sent or dropped."""
        if self._state.cluster.version < versions.FOLLOW_UP_OUTCOMES:
            return record.then, len(record.then)
        succeeded = record.acked == record.parts and not record.failed
        return follow_ups.select(self._state, record.then, self._default_when(record), succeeded=succeeded)

    def _default_when(self, sender: BatchRecord) -> When:
        is_stopped = sender.failed and self._state.cluster.version >= versions.STOPPED_BATCHES
        return "always" if sender.key and not is_stopped else "succeeded"

    def default_when(self, record: BatchRecord) -> When:
        """Return the condition of a running batch's follow-ups that have no `when`."""
        number = self.number_of(record.key)
        return "succeeded" if number is None else self._default_when(self._as_sender(number, record).record)

    def _target(self, meta: Meta, follow_up: FollowUp) -> QueueRecord:
        return retries.get_or_create_queue(
            self._state, meta, partition_routing.queue_of(self._state, follow_up.queue, follow_up.part)
        )

    def _send_all(self, meta: Meta, sender: _Sender, selected: list[FollowUp]) -> Iterator[QueueRecord]:
        """Enqueue the selected follow-ups. Yield each queue that gained leasable messages."""
        positions = []
        for follow_up in selected:
            queue = self._target(meta, follow_up)
            ready = queue.leasable
            positions.append(self._send(meta, follow_up, sender.record, queue))
            if queue.leasable > ready:
                yield queue
        self._record_sent(sender, selected, positions)

    def _complete(self, number: int, record: BatchRecord) -> None:
        if record.key:
            self._retain(number, record)
        else:
            parts_ahead.on_complete(self._state, number)
        if record.parent is not None:
            failure: PartOutcome = "cancelled" if record.cancelled else "lost"
            outcome: PartOutcome = "acked" if record.acked else failure
            self.part_ended(record.parent, 1, outcome, [failed_jobs.split(record.result)[0]], dead=bool(record.dead))

    def _retain(self, number: int, record: BatchRecord) -> None:
        """Retain a completed or failed batch, and set the timer for its cleanup."""
        assert record.ended_ms is not None
        keep_ms = record.keep_ms or BATCH_RETENTION_MS
        if record.failed:  # nobody can read its results
            keep_ms = min(keep_ms, BATCH_RETENTION_MS)
        record.due_ms = keys.after(record.ended_ms, keep_ms)
        self._state.wall_timers.add(record.due_ms, _key(number))
        counters = self.counters()
        counters.running -= 1
        self._txn.put(BATCH_COUNTERS, records.encode(counters))
        self._results.completed.append(((0, 0, number), 1))
        if not record.failed:
            self._txn.delete(name_key(record.key, UNFINISHED))
            self._end_cancellation(number)

    def _send(self, meta: Meta, follow_up: FollowUp, record: BatchRecord, queue: QueueRecord) -> MessagePosition:
        """Enqueue one follow-up message, even if the target queue is full. Dead letters bypass queue limits too."""
        # Batch names contain no characters that need escaping in JSON.
        name = b'"batch":"%b",' % record.key.partition("/")[2].encode() if record.key else b""
        counts = b'"batch_acked":%d,"batch_cancelled":%d,"batch_lost":%d'
        lost = record.lost + record.left  # only dead letters of a failed batch can be left
        result, failure = failed_jobs.split(record.result)
        blob = message_format.with_more_attributes(
            follow_up.part.blob, name + counts % (record.acked, record.cancelled, lost) + failure
        )
        if follow_up.takes_result:
            blob = message_format.with_json_body(blob, result or b"null")
        part = EnqueuePart(follow_up.part.priority, follow_up.part.delay_ms, blob)
        stored = enqueue.store(self._state, meta, queue, [part], [1])
        [position] = [message[:3] for message in stored.messages()]
        for option in follow_up.options:
            message_options.decode(option).on_store(self._state, meta, [position])
        return position

    def on_due(self, step: ExpiryStep, key: bytes) -> None:
        """Handle a batch's timer: fail a batch that was never closed, or clean up a finished batch, first its results
        and then the rest.
        """
        number = int.from_bytes(key[1:], "big")
        record = self.get_for_update(number)
        assert record is not None, key
        step.budget -= 1
        if record.ended_ms is None:
            self._fail(step.meta, number, record)
            return
        last_ms = keys.after(record.ended_ms, BATCH_RETENTION_MS)
        results = self._txn.scan(part_key(number, 0), part_key(number + 1, 0))
        # Deleting the dead-letter counts can take several `Expire` commands. With the batch gone first, no command in
        # between can change a count. Until they are deleted, the counts have a timer at time 0 (always due).
        dead_parts_first = record.due_ms >= last_ms and self._state.cluster.version < versions.DEAD_PARTS_LAST
        if not self._remove(step, chain(results, self._dead_part_records(number) if dead_parts_first else ())):
            return
        if record.dead_letter_ends_part:
            fail_fast.remove(self._state, number)
        self._state.wall_timers.remove(record.due_ms, key)
        if record.due_ms < last_ms:
            record.due_ms = last_ms
            self._state.wall_timers.add(last_ms, key)
        else:
            del self._dirty[number]
            queues_with_parts.on_forget(self._state, number)
            cancellations.on_forget(self._state, number)
            self._end_cancellation(number)
            self._txn.delete(key)
            for names in (BATCH_NAME, UNFINISHED):
                self._txn.delete(name_key(record.key, names))
            step.result.records_removed += 1
            if any(self._dead_part_records(number)):
                self._state.wall_timers.add(0, dead_parts_key(number))

    def _fail(self, meta: Meta, number: int, record: BatchRecord) -> None:
        """Fail a batch that was not closed in time."""
        record.failed = True
        sends_callbacks = self._state.cluster.version >= versions.STOPPED_BATCHES
        if sends_callbacks and follow_ups.has_failure_message(record.then):
            self.close(number)  # a callback may remove what the parts need, so it waits for them
            return

        self._state.wall_timers.remove(record.due_ms, _key(number))
        record.ended_ms = meta.wall_ms
        self._retain(number, record)
        follow_ups.drop(self._state, record.then)

    def on_dead_parts_due(self, step: ExpiryStep, key: bytes) -> None:
        """Remove the dead-letter counts that a deleted batch left behind."""
        if self._remove(step, self._dead_part_records(int.from_bytes(key[1:9], "big"))):
            self._state.wall_timers.remove(0, key)

    def _dead_part_records(self, number: int) -> Iterator[tuple[bytes, bytes]]:
        return self._txn.scan(dead_parts_key(number), dead_parts_key(number + 1))

    def _remove(self, step: ExpiryStep, found: Iterator[tuple[bytes, bytes]]) -> bool:
        """Delete records within the budget of the `Expire` step. Return whether all were deleted."""
        for key, value in found:
            if step.budget <= 0:
                return False
            self._txn.delete(key)
            step.budget -= 1 + len(value) // READ_BYTES_PER_UNIT
            step.result.records_removed += 1
        return True

    # Parts: the jobs that belong to a batch

    def reserve(self, number: int, count: int) -> int:
        """Add `count` unfinished jobs (parts) to the batch's counts, and return the index of the first."""
        record = self.get_for_update(number)
        assert record is not None, number
        record.parts += count
        record.left += count
        return record.parts - count

    def add(self, part: PartId, position: MessagePosition, count: int, *, dead: bool = False) -> None:
        """Register `count` consecutive messages as jobs of a batch.

        `part` is (batch number, index in the batch) of the first message. The indexes must come from `reserve`.
        """
        queue, priority, first = position
        queues_with_parts.on_part(self._state, self.named_batch(part[0])[0], queue)
        if queue not in self._queues:
            self._queues.add(queue)
            self._state.hooks.by_queue.pop(queue, None)
        key = floor_key(self._txn, PARTS, queue, priority, first)
        before = None if key is None else decode_parts(self._txn.get(key) or b"")
        if (
            key is not None
            and before is not None
            and keys.position_of(key)[1] + before.count == first
            and (before.batch, before.part + before.count, before.dead) == (*part, dead)
        ):
            before.count += count
            before.live_count += count
            self._txn.put(key, records.encode(before))
        else:
            self._txn.put(keys.position_key(PARTS, *position), records.encode(PartsRecord(*part, count, count, dead)))
        if dead:
            self._count_dead_parts(part[0], queue, count)

    def _count_dead_parts(self, number: int, queue: int, delta: int) -> None:
        """Change the batch's count of dead letters in this queue by `delta`, and those of the parts ahead."""
        for ahead in parts_ahead.read(self._state, number):
            if (record := self._running_for_update(ahead)) is not None:
                record.dead += delta
            self._count_dead_parts(ahead, queue, delta)

        number, name = self.named_batch(number)
        if name:
            count = int.from_bytes(self._txn.get(dead_parts_key(number, queue)) or b"", "big") + delta
            # The count is negative if a batch's cleanup has already deleted this record, but not yet the batch. That
            # happens before `versions.DEAD_PARTS_LAST`. Release 0.4.0 raised an exception here.
            if count > 0:
                self._txn.put(dead_parts_key(number, queue), count.to_bytes(4, "big"))
            else:
                self._txn.delete(dead_parts_key(number, queue))

    def _overlapping_parts(
        self, queue: int, priority: int, first: int, count: int
    ) -> Iterator[tuple[bytes, PartsRecord]]:
        """Yield the records in PARTS that cover any of these messages."""
        position = keys.position_key(PARTS, queue, priority, first)
        begin = first + 1
        record = self._covering(self._last_parts_key, position)
        if record is None:
            self._last_parts_key = floor_key(self._txn, PARTS, queue, priority, first)
            record = self._covering(self._last_parts_key, position)
        if record is not None and self._last_parts_key is not None:
            begin = keys.position_of(self._last_parts_key)[1] + record.count
            yield self._last_parts_key, record
        if begin < first + count:
            low, high = (keys.position_key(PARTS, queue, priority, number) for number in (begin, first + count))
            for key, value in self._txn.scan(low, high):
                yield key, decode_parts(value)

    def _covering(self, key: bytes | None, position: bytes) -> PartsRecord | None:
        """Return the record at `key` if it covers the message whose key is `position`."""
        if key is None or key > position or keys.queue_and_priority_of(key) != keys.queue_and_priority_of(position):
            return None
        value = self._txn.get(key)
        record = None if value is None else decode_parts(value)
        return record if record and keys.position_of(position)[1] < keys.position_of(key)[1] + record.count else None

    def batches_of(self, position: MessagePosition) -> Iterator[BatchRecord]:
        """Yield the batches that wait for a live message: first the unnamed batch of its own follow-ups, if any."""
        for _, parts in self._overlapping_parts(*position, 1):
            record = self.read_or_none(parts.batch)
            while record is not None and record.ended_ms is None:
                yield record
                record = None if record.parent is None else self.read_or_none(record.parent[0])

    def named_parts(self, queue: int, priority: int, first: int, count: int) -> Iterator[tuple[int, str]]:
        """Yield (offset from `first`, batch key) for each of these messages that belongs to a batch.

        The key is empty if the message has follow-ups of its own, but belongs to no named batch.
        """
        for key, record in self._overlapping_parts(queue, priority, first, count) if queue in self._queues else ():
            begin = keys.position_of(key)[1]
            _, batch = self.named_batch(record.batch)
            for number in range(max(first, begin), min(first + count, begin + record.count)):
                yield number - first, batch

    def cancelled_parts(self, queue: int, priority: int, first: int, count: int) -> Iterator[tuple[range, str]]:
        """Yield (sequence numbers, who cancelled) for each run of these messages that belongs to a cancelled batch."""
        for key, record in self._overlapping_parts(queue, priority, first, count) if queue in self._queues else ():
            if (by := self.cancelled.get(self.named_batch(record.batch)[0])) is not None:
                begin = keys.position_of(key)[1]
                yield range(max(first, begin), min(first + count, begin + record.count)), by

    @override
    def before_delivery(
        self, queue_number: int, lease_id: int, ranges: list[LeasedRange], deliveries: list[Delivery | None]
    ) -> None:
        """Add the batch key to each delivery that belongs to a batch, and tell the worker whether the job's result is
        needed.
        """
        last = self._state.last_lease
        if lease_id == last.lease_id and last.auto_ack_reasons is not None:
            return
        slot = 0
        keeps_results = {"": False}
        version = self._state.cluster.version
        for leased_range in ranges:
            messages = queue_number, leased_range.priority, leased_range.first, leased_range.count
            has_takers = bool(self._result_takers(*messages))  # spares most parts a read of their own
            for offset, batch in self.named_parts(*messages):
                delivery = deliveries[slot + offset]
                if delivery is None:
                    continue
                if batch not in keeps_results:
                    found = self.find(batch)
                    keeps_results[batch] = found is not None and bool(found[1].keep_ms)

                takers = self._result_takers(queue_number, delivery.priority, delivery.number, 1) if has_takers else []
                is_needed = keeps_results[batch] or bool(takers)
                tells_of_takers = bool(batch) and version >= versions.PASSED_PART_RESULTS
                is_passed = tells_of_takers and any(map(follow_ups.is_sent_on_success, takers))
                if batch or is_needed or version >= versions.DELIVERED_CHAINS:
                    deliveries[slot + offset] = msgspec.structs.replace(
                        delivery, batch=batch, drops_result=not is_needed, part_passes_result=is_passed
                    )
            slot += leased_range.count

    def _result_takers(self, queue: int, priority: int, first: int, count: int) -> list[FollowUp]:
        """Return the follow-ups whose body is the result of one of these messages."""
        found_records = [
            self.read_or_none(parts.batch) for _, parts in self._overlapping_parts(queue, priority, first, count)
        ]
        steps = (follow_up for record in found_records if record is not None for follow_up in record.then)
        return [follow_up for follow_up in steps if follow_up.takes_result]

    def has_parts(self, queue: int, leases: Sequence[LeaseSlots]) -> bool:
        """Return whether any message of these leases is a part of a batch."""
        found_records = [self._txn.get(keys.lease(queue, receipts.lease_id)) for receipts in leases]
        ranges = [
            message_range
            for value in found_records
            if value is not None
            for message_range in records.decode_lease(value).ranges
        ]
        return any(
            True
            for message_range in ranges
            for _ in self._overlapping_parts(queue, message_range.priority, message_range.first, message_range.count)
        )

    def _take_parts(self, queue: int, priority: int, first: int, count: int) -> Iterator[tuple[int, int, PartsRecord]]:
        """Remove these messages from PARTS, the table that maps messages to their batches.

        For each run of consecutive jobs of one batch, yield (offset from `first`, length, record). The record's `part`
        is changed to the batch index of the run's first job.
        """
        for key, record in self._overlapping_parts(queue, priority, first, count):
            begin = keys.position_of(key)[1]
            start = max(first, begin)
            end = min(first + count, begin + record.count)
            record.live_count -= end - start
            if record.live_count:
                self._txn.put(key, records.encode(record))
            else:
                self._txn.delete(key)
            record.part += start - begin
            may_be_step = record.count == 1 and not record.part
            if may_be_step and (step := self._sent_steps.outcome_position((queue, priority, start))) is not None:
                self._steps[record.batch] = step
            if record.dead:
                self._count_dead_parts(record.batch, queue, start - end)
            yield start - first, end - start, record

    def part_ended(
        self,
        part: PartId,
        count: int,
        outcome: PartOutcome,
        results: Sequence[bytes] = (),
        *,
        dead: bool = False,
    ) -> None:
        """Count `count` jobs of a batch as finished, and store their results.

        `part` is (batch number, index in the batch) of the first job. `dead` says that the jobs were dead letters.
        """
        number, first = part
        record = self._running_for_update(number)
        if record is None:
            return
        record.left -= count
        record.dead -= count if dead and record.key else 0
        setattr(record, outcome, getattr(record, outcome) + count)
        if not record.key:
            record.result = results[0] if results else record.result
        elif record.keep_ms and any(results):
            for begin, stop in split_into_records(count, results):
                self._txn.put(part_key(number, first + begin), records.encode(list(results[begin:stop])))

    @override
    def on_ack(self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], lease_id: int, slots: int) -> None:
        results = self._results.results_of_slots(lease_id, slots)
        before = 0
        for message_range in ranges:
            for offset, count, record in self._take_parts(
                queue.number, message_range.priority, message_range.first, message_range.count
            ):
                if record.dead and self._state.cluster.version >= versions.FOLLOW_UP_OUTCOMES:
                    self.part_ended((record.batch, record.part), count, "lost", dead=True)
                else:
                    part_results = results[before + offset : before + offset + count]
                    self.part_ended((record.batch, record.part), count, "acked", part_results, dead=record.dead)
                    self._stop_if_cancelled(record.batch, queue, message_range.priority, message_range.first + offset)
            before += message_range.count

    def _stop_if_cancelled(self, batch: int, queue: QueueRecord, priority: int, number: int) -> None:
        """Fail the chain of an acked step that was cancelled while it ran, if an ordinary step follows.

        The step itself stays a success. Without an ordinary step, nothing is dropped, so the chain has succeeded too.
        """
        record = self._dirty.get(batch)
        if record is None or record.key or self._state.cluster.version < versions.CANCELLED_CHAINS:
            return

        job = self._results.find((queue.number, priority, number))
        if job is None or not job.cancelled or all(map(follow_ups.is_sent_on_failure, record.then)):
            return

        # The cancellation of a batch stops the chain anyway, and names no job, whether or not it has reached this part.
        if not self._as_sender(batch, record).record.failed:
            record.failed = True
            failure = failed_jobs.describe(self._state, queue, priority, number, "cancelled")
            record.result = failed_jobs.join(record.result, failure)

    @override
    def on_drop(
        self, meta: Meta, queue: QueueRecord, message_range: MessageRange, reason: str, is_dead_letter: bool
    ) -> None:
        if self._state.cluster.version >= versions.FAILED_JOB_ATTRIBUTE:
            self._record_failures(queue, message_range, reason)
        if reason not in fail_fast.REMOVAL_REASONS and self._state.cluster.version >= versions.FAIL_FAST_BATCHES:
            self._fail_fast(queue, message_range, reason)
        if not is_dead_letter:
            outcome: PartOutcome = "cancelled" if reason == "cancelled" else "lost"
            for _, count, record in self._take_parts(
                queue.number, message_range.priority, message_range.first, message_range.count
            ):
                self.part_ended((record.batch, record.part), count, outcome, dead=record.dead)

    def _record_failures(self, queue: QueueRecord, message_range: MessageRange, reason: str) -> None:
        """Store the failure of each of these messages that has an error callback. The same command ends its batch."""
        priority = message_range.priority
        for key, parts in self._overlapping_parts(queue.number, priority, message_range.first, message_range.count):
            record = self._running_for_update(parts.batch)
            if record is not None and not record.key and record.dead_letter_ends_part:
                record.result = failed_jobs.describe(self._state, queue, priority, keys.position_of(key)[1], reason)

    def _fail_fast(self, queue: QueueRecord, message_range: MessageRange, reason: str) -> None:
        """Store the first failure of each batch that these failed messages cancel."""
        state = self._state
        priority = message_range.priority
        for key, parts in self._overlapping_parts(queue.number, priority, message_range.first, message_range.count):
            position = (queue.number, priority, max(message_range.first, keys.position_of(key)[1]))
            for number, lost_steps in self._batches_losing_parts(parts.batch).items():
                if not self._awaits_failure(number):
                    continue

                full_reason = failed_jobs.full_reason(state, position, reason)
                failure = fail_fast.FailureRecord(state.whole_queue_key(queue.key), position, full_reason, lost_steps)
                fail_fast.store_failure(state, number, failure)
                self._to_cancel.append(number)

    def _awaits_failure(self, number: int) -> bool:
        """Return whether a failure would cancel the batch."""
        return fail_fast.awaits_failure(self._state, number) and self._running_for_update(number) is not None

    def _batches_losing_parts(self, number: int) -> dict[int, list[int]]:
        """Return the batches that lose a part if a message of this batch fails, each with its parts among the message's
        later steps. Those steps are searched only if a batch that fails fast waits for them.
        """
        found: dict[int, list[int]] = {self.named_batch(number)[0]: []}
        if any(fail_fast.awaits_failure(self._state, ahead) for ahead in parts_ahead.read(self._state, number)):
            found |= self._dropped_parts(self._dirty.get(number) or self.read(number))
        return found

    def _dropped_parts(self, record: BatchRecord) -> dict[int, list[int]]:
        """Return the parts among the follow-ups that a failure of this batch or step drops, by their batch's number."""
        found: dict[int, list[int]] = {}
        for batch, part in follow_ups.dropped_parts(self._state, record.then):
            found.setdefault(batch, []).append(part)
        return found

    @override
    def on_move(
        self, meta: Meta, queue: QueueRecord, position: MessagePosition, origin: DeadLetter
    ) -> MoveCallback | None:
        for _, _, record in self._take_parts(*position, 1):
            return partial(self._on_part_moved, record)
        return None

    def _on_part_moved(self, part: PartsRecord, position: MessagePosition, is_redriven: bool) -> None:
        """Update a batch after one of its messages was dead-lettered or redriven to `position`."""
        record = self._running_for_update(part.batch)
        part_id = (part.batch, part.part)
        if record is None:
            return
        parent = None if record.parent is None else self._running_for_update(record.parent[0])
        if not is_redriven and (
            record.dead_letter_ends_part
            or (parent is not None and parent.dead_letter_ends_part)
            or (not record.key and follow_ups.stop_at_dead_letter(self._state, record.then))
        ):
            self.part_ended(part_id, 1, "lost", dead=part.dead)
            return
        for affected in [record] if parent is None else [record, parent]:
            affected.dead += (not is_redriven) - part.dead
        self.add(part_id, position, 1, dead=not is_redriven)

    # Purges and deletions

    @override
    def before_purge(self, queue: QueueRecord, *, deletes_queue: bool) -> None:
        low = keys.queue_prefix(PARTS, queue.number)
        high = keys.queue_prefix(PARTS, queue.number + 1)
        if self._state.cluster.version >= versions.PURGED_CHAINS and any(self._txn.keys(low, high)):
            purged_steps.add(self._state, queue.number)

    def on_job_cleanup(self, key: bytes, value: bytes) -> None:
        """Mark a purged step that was cancelled while it ran. Its record in PARTS is cleaned up later."""
        queue = keys.queue_of(key)
        if not purged_steps.drops_chains(self._state, queue) or not decode_job(value).cancelled:
            return

        for _, parts in self._overlapping_parts(queue, *keys.position_of(key), 1):
            record = self._running_for_update(parts.batch)
            if record is not None and not record.key:
                record.failed = True

    def on_cleanup(self, step: ExpiryStep, key: bytes, value: bytes) -> None:
        """Count a batch's jobs as unsuccessful (outcome "lost"), because their queue was purged or deleted.

        Only a step that no undo returns sends its error callbacks: a part of a named batch, or a cancelled step.
        """
        record = decode_parts(value)
        queue = keys.queue_of(key)
        if record.dead:
            self._count_dead_parts(record.batch, queue, -record.live_count)
        self.part_ended((record.batch, record.part), record.live_count, "lost", dead=record.dead)

        batch = self._dirty.get(record.batch)
        if batch is None or not batch.is_done():
            return

        can_return = not batch.failed and not self.named_batch(record.batch)[1]
        if can_return and purged_steps.drops_chains(self._state, queue):
            step.budget -= follow_ups.drop(self._state, batch.then)
            batch.then = []
        else:
            step.budget -= len(batch.then)


GLOBAL_TIMER_HANDLERS[BATCH] = lambda step, key: step.state.component(Batches).on_due(step, key)
GLOBAL_TIMER_HANDLERS[follow_up_backlog.BACKLOG] = lambda step, _key: step.state.component(Batches).on_backlog_due(step)
GLOBAL_TIMER_HANDLERS[DEAD_PARTS] = lambda step, key: step.state.component(Batches).on_dead_parts_due(step, key)
CLEANUP_HANDLERS[JOB] = lambda step, key, value: step.state.component(Batches).on_job_cleanup(key, value)
CLEANUP_HANDLERS[PARTS] = lambda step, key, value: step.state.component(Batches).on_cleanup(step, key, value)


def _stop_of(record: BatchRecord) -> Stop | None:
    """Return why a step's own outcome stops its chain."""
    if not record.acked:
        return "failed"
    return "cancelled" if record.failed else None


def _key(number: int) -> bytes:
    return BATCH + number.to_bytes(8, "big")


def name_key(key: str, names: bytes = BATCH_NAME) -> bytes:
    return names + key.encode()


def dead_parts_key(number: int, queue: int = 0) -> bytes:
    return DEAD_PARTS + number.to_bytes(8, "big") + queue.to_bytes(4, "big")


def part_key(number: int, part: int) -> bytes:
    return PART_RESULTS + number.to_bytes(8, "big") + part.to_bytes(8, "big")
