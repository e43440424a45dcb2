"""Redrives: move messages from a dead-letter queue back to the queues they came from, or to a given queue.

A command starts a redrive, and `Expire` steps continue it. They scan each ready message that existed at the start once,
in delivery order. A moved message leaves its queue, and in the same step becomes a new ready message at the end of the
target queue. Its failures and deliveries start from 0, and its redrive count increases. The limits and the default
delay of the target queue do not apply. A message stays if the filter does not match, if it was redriven too often, if
its target does not exist, or if its group must keep its order (see `strict_order`). From machine version 7 on, a
redrive to a given queue fails when that queue is deleted.

Owns the table REDRIVE with the latest redrive of each queue, which stays readable after it finished, and
REDRIVE_HISTORY with earlier redrives. Invariant: a running redrive has exactly one timer in WALL_TIMER.
"""

from typing import NamedTuple

import msgspec

from raftq.queues import keys, message_format, named_messages, records, retries, versions
from raftq.queues.command_base import Effect, QueueCommand, Refused, Reply, RequestKey, handles, unknown_queue
from raftq.queues.expiry import QUEUE_TIMER_HANDLERS, TIMER_LOOKUPS, ExpiryStep
from raftq.queues.features.groups.strict_order import forbids_redrive
from raftq.queues.features.topics import topics
from raftq.queues.keys import table
from raftq.queues.message_format import DeadLetter
from raftq.queues.reads import PeekedMessage, Reads
from raftq.queues.records import QueueKey, QueueRecord
from raftq.queues.retries import MovedMessage
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Table: queue -> RedriveRecord of the queue's latest redrive.
REDRIVE = table(b"f", cleanup_order=13)
#: Table: queue -> list of RedriveRecord of the queue's earlier redrives, the newest first.
REDRIVE_HISTORY = table(b"Z", cleanup_order=55)
#: Number of earlier redrives that a queue retains, from `versions.REDRIVE_HISTORY` on.
HISTORY_MAX = 9

#: A redrive works in bounded steps. These are the maximum number of messages that one step scans, and their maximum
#: total size. A step always scans its first message, however large.
SCANNED_MAX = 500
SCANNED_BYTES_MAX = 1024 * 1024
#: The additional cost of moving a message that has an external id, where scanning a message costs 1.
NAME_COST = 2
#: The reason that is recorded when a message leaves its queue by a redrive.
REDRIVEN = "redriven"
#: The reason that is recorded when a message is replaced by an edited copy.
EDITED = "edited"
#: Minimum time between two steps of a redrive without a rate limit.
STEP_MS = 1
#: A rate-limited redrive that has fallen behind its schedule catches up by at most this much time.
CATCH_UP_MS = 1000
#: Number of steps per second of a redrive with a rate limit.
_STEPS_PER_SECOND = 10


class Redrive(QueueCommand, tag=16):
    """Start moving the queue's ready messages, usually dead letters, to another queue.

    Each queue has at most one redrive at a time; a second is refused (`redrive_runs`). Numeric limits are at least 1.
    """

    queue: QueueKey
    #: The destination queue. None: each dead letter returns to the queue that it came from.
    target: QueueKey | None = None
    #: Move only messages that match this filter, given as JSON text. See `topics.filters`.
    filter: bytes = b"{}"
    #: Rate limit in messages per second. None: no limit.
    per_second: int | None = None
    #: Skip messages that were already redriven this many times.
    redrives_max: int | None = None
    #: Maximum number of messages to move.
    limit: int | None = None
    request: RequestKey | None = None


class CancelRedrive(QueueCommand, tag=17):
    """Cancel the queue's running redrive. Messages that were already moved stay in their new queues."""

    queue: QueueKey


class RedriveProgress(Reply, tag=12):
    """The settings and the progress of a redrive."""

    #: "running", "done", "cancelled", or "failed" if the given target queue was deleted.
    state: str
    target: str | None
    filter: bytes
    per_second: int | None
    redrives_max: int | None
    limit: int | None
    #: Number of messages moved.
    moved: int
    #: Number of messages that were scanned and not moved.
    skipped: int
    #: Estimated number of messages still to scan.
    left: int
    #: Wall time at which the redrive started, and at which it finished.
    begun_ms: int
    ended_ms: int | None


class RedriveRecord(msgspec.Struct, array_like=True, gc=False):
    #: The command that started the redrive, without its request id.
    command: Redrive
    #: Wall time at which the redrive started.
    begun_ms: int
    #: The redrive covers only messages whose sequence number is below this value: those that existed when it started.
    number_max: int
    #: Number of ready messages when the redrive started.
    ready: int
    #: Scan cursor: priority and sequence number of the next message to scan.
    priority: int = 9
    number: int = 0
    moved: int = 0
    skipped: int = 0
    #: "running", "done", "cancelled", or "failed" if the given target queue was deleted.
    state: str = "running"
    #: Wall time of the redrive's next step, or None if it finished at `ended_ms`.
    due_ms: int | None = None
    ended_ms: int | None = None

    def progress(self) -> RedriveProgress:
        requested = self.command
        remaining = 0 if self.due_ms is None else max(self.ready - self.moved - self.skipped, 0)
        return RedriveProgress(
            self.state,
            requested.target,
            requested.filter,
            requested.per_second,
            requested.redrives_max,
            requested.limit,
            self.moved,
            self.skipped,
            remaining,
            self.begun_ms,
            self.ended_ms,
        )


decode_redrive = msgspec.msgpack.Decoder(RedriveRecord).decode
_decode_history = msgspec.msgpack.Decoder(list[RedriveRecord]).decode
_EMPTY_HISTORY = records.encode([])


class _Move(NamedTuple):
    message: PeekedMessage
    target: QueueRecord
    moved_message: MovedMessage


@handles(Redrive)
def redrive(state: State, meta: Meta, command: Redrive) -> tuple[RedriveProgress | Refused, list[Effect]]:
    queue = state.queues.get_flushed(command.queue)
    if queue is None:
        return unknown_queue(command.queue), []
    refusal = _validate(state, queue, command)
    if refusal is not None:
        return refusal, []
    requested = msgspec.structs.replace(command, filter=topics.cached_filter(command.filter).text, request=None)
    last = find(state, queue)
    if last is not None and state.cluster.version >= versions.REDRIVE_HISTORY:
        key = keys.queue_prefix(REDRIVE_HISTORY, queue.number)
        state.txn.put(key, records.encode([last, *_decode_history(state.txn.get(key) or _EMPTY_HISTORY)][:HISTORY_MAX]))
    record = RedriveRecord(requested, meta.wall_ms, queue.next_number, queue.ready)
    _put(state, queue, record, meta.wall_ms)
    return record.progress(), []


def _validate(state: State, queue: QueueRecord, command: Redrive) -> Refused | None:
    running = find(state, queue)
    if running is not None and running.due_ms is not None:
        return Refused("redrive_runs", "a redrive of this queue is running: wait until it ends, or cancel it")
    try:
        topics.checked_filter(state, command.filter)
    except ValueError as error:
        return Refused("invalid", f"filter: {error}")
    if (refusal := validate_target(state, queue, command.target)) is not None:
        return refusal
    for name in ("per_second", "redrives_max", "limit"):
        if (value := getattr(command, name)) is not None and value < 1:
            return Refused("invalid", f"{name}: must be at least 1")
    return None


def validate_target(state: State, queue: QueueRecord, target: str | None) -> Refused | None:
    if target == queue.key:
        return Refused("invalid", "to: must be another queue")
    if target is not None and state.queues.get(target) is None:
        return Refused("invalid", f"to: there is no queue {target.partition('/')[2]}")
    return None


def target_of(state: State, queue: QueueRecord, dead: DeadLetter | None, requested: str | None) -> QueueRecord | None:
    """Return the queue that receives a redriven message: `requested`, or else the queue that dead-lettered the message.

    Return None if that queue does not exist, takes no messages now, or is the queue that the message is in now.
    """
    origin = None if dead is None else dead.queue
    key = origin if requested is None else requested
    target = None if key is None or state.receiver_key(key) != key else state.queues.get(key)
    return None if target is queue else target


@handles(CancelRedrive)
def cancel(state: State, meta: Meta, command: CancelRedrive) -> tuple[RedriveProgress | Refused, list[Effect]]:
    queue = state.queues.get_flushed(command.queue)
    if queue is None:
        return unknown_queue(command.queue), []
    record = find(state, queue)
    if record is None:
        return Refused("unknown_redrive", "this queue has had no redrive"), []
    if record.due_ms is not None:
        record.state = "cancelled"
        record.ended_ms = meta.wall_ms
        _put(state, queue, record, None)
    return record.progress(), []


def find(state: State, queue: QueueRecord) -> RedriveRecord | None:
    value = state.txn.get(keys.queue_prefix(REDRIVE, queue.number))
    return None if value is None else decode_redrive(value)


def _put(state: State, queue: QueueRecord, record: RedriveRecord, due_ms: int | None) -> None:
    """Store the redrive and set the timer for its next step. `due_ms` is None if the redrive has finished."""
    key = keys.queue_prefix(REDRIVE, queue.number)
    if record.due_ms is not None:
        state.wall_timers.remove(record.due_ms, key)
    if due_ms is not None:
        state.wall_timers.add(due_ms, key)
    record.due_ms = due_ms
    state.txn.put(key, records.encode(record))


def _has_lost_target(state: State, record: RedriveRecord) -> bool:
    return record.command.target is not None and state.queues.get(record.command.target) is None


class RedriveStep:
    """One step of a redrive. The constructor scans messages and plans their moves, and `apply` carries them out."""

    def __init__(self, state: State, meta: Meta, queue: QueueRecord, cost_max: int) -> None:
        self._state = state
        self._meta = meta
        self._queue = queue
        record = find(state, queue)
        assert record is not None, queue
        self._record = record
        state.blocks.close(queue.number)
        #: Number and total size of the messages scanned in this step.
        self.scanned = 0
        self.bytes = 0
        #: The work of this step, in units of an `Expire` command's budget.
        self.cost = 0
        self._moves: list[_Move] = []
        #: The redrive's final state if it finishes with this step, or None if it continues.
        self._final_state: str | None
        if state.cluster.version >= versions.AWS and _has_lost_target(state, record):
            self._final_state = "failed"
        else:
            self._final_state = "done" if self._scan(min(cost_max, SCANNED_MAX)) else None

    @property
    def targets(self) -> list[QueueRecord]:
        """The queues that receive messages in this step, in the order of their first message."""
        return list({move.target.key: move.target for move in self._moves}.values())

    def _scan(self, cost_max: int) -> bool:
        """Scan ready messages and choose which to move. Return whether the redrive finishes with this step."""
        record = self._record
        moves_max = self._moves_max()
        name_cost = NAME_COST if self._state.cluster.version >= versions.EXTERNAL_IDS else 0
        ready = Reads(self._state).ready_below(self._queue, record.priority, record.number, record.number_max)
        for message in ready:
            size = message_format.plain_size(message.data)
            if self.cost >= cost_max or len(self._moves) >= moves_max:
                return False
            if self.scanned and self.bytes + size > SCANNED_BYTES_MAX:
                return False
            self.scanned += 1
            self.cost += 1
            self.bytes += size
            record.priority = message.priority
            record.number = message.number + 1
            move = self._plan_move(message)
            if move is not None:
                self._moves.append(move)
                self.cost += name_cost * named_messages.is_marked(message.data)
            if record.command.limit is not None and record.moved + len(self._moves) >= record.command.limit:
                return True
        return True

    def _moves_max(self) -> int:
        per_second = self._record.command.per_second
        return SCANNED_MAX if per_second is None else max(per_second // _STEPS_PER_SECOND, 1)

    def _plan_move(self, message: PeekedMessage) -> _Move | None:
        """Return the planned move of a message, or None if the message stays in its queue."""
        requested = self._record.command
        unpacked = message_format.unpack_message(message.data)
        extension = unpacked.extension
        if requested.redrives_max is not None and extension.redriven >= requested.redrives_max:
            return None
        if not topics.cached_filter(requested.filter).matches_message(unpacked):
            return None
        target = target_of(self._state, self._queue, extension.dead, requested.target)
        if target is None or forbids_redrive(self._state, self._queue, message.data):
            return None
        return _Move(message, target, prepare_redrive(self._state, self._meta, self._queue, message))

    def apply(self) -> None:
        """Move the messages and schedule the next step."""
        state = self._state
        queue = self._queue
        record = self._record
        meta = self._meta
        moved = len(self._moves)
        for first, count in self._runs():
            self._free(first.priority, first.number, count)
        found: dict[str, list[MovedMessage]] = {}
        for _, target, moved_message in self._moves:
            found.setdefault(target.key, []).append(moved_message)
        for target in self.targets:
            retries.enqueue_moved(state, meta, target, found[target.key], are_redriven=True)
        queue.redriven += moved
        state.queues.mark_changed(queue)
        record.moved += moved
        record.skipped += self.scanned - moved
        if self._final_state is not None:
            record.state = self._final_state
            record.ended_ms = meta.wall_ms
            _put(state, queue, record, None)
            return
        _put(state, queue, record, self._next_ms(moved))

    def _next_ms(self, moved: int) -> int:
        """Return the wall time at which the redrive moves its next messages.

        With a rate limit, the pause counts from the time at which the current step was due, and not from when it ran.
        So a step that runs late does not lower the average rate.
        """
        now_ms = self._meta.wall_ms
        due_ms = self._record.due_ms
        per_second = self._record.command.per_second
        if per_second is None or not moved or due_ms is None:
            return keys.after(now_ms, STEP_MS)
        return max(due_ms + moved * 1000 // per_second, now_ms - CATCH_UP_MS)

    def _runs(self) -> list[tuple[PeekedMessage, int]]:
        """Return (first message, count) for each run of consecutive sequence numbers to move."""
        runs: list[tuple[PeekedMessage, int]] = []
        for message, _, _ in self._moves:
            if runs:
                first, count = runs[-1]
                if first.priority == message.priority and first.number + count == message.number:
                    runs[-1] = first, count + 1
                    continue
            runs.append((message, 1))
        return runs

    def _free(self, priority: int, number: int, count: int) -> None:
        while count:
            message_range = self._state.waiting.remove(self._queue, priority, number, count)
            assert message_range is not None, (self._queue, priority, number)
            self._state.waiting.free(self._queue, message_range)
            number += message_range.count
            count -= message_range.count


def prepare_redrive(state: State, meta: Meta, queue: QueueRecord, message: PeekedMessage) -> MovedMessage:
    """Return the message repacked for its target queue, with its redrive count increased."""
    extension = message_format.extension_of(message.data)
    data = message_format.for_move(message.data, None, extension.redriven + 1, message.nack_reason)
    origin = DeadLetter(
        queue.key,
        queue.number,
        message.priority,
        message.number,
        REDRIVEN,
        message.failures,
        message.deliveries,
        message.enqueued_at_ms,
        meta.wall_ms,
    )
    return retries.prepare_move(state, meta, queue, data, origin, extension.dead)


def _on_step_due(step: ExpiryStep, queue: QueueRecord, _key: bytes) -> None:
    """Handle a redrive's timer: scan and move a bounded number of messages, and set the timer again.

    The timer is set to a later time, unless a rate-limited redrive has fallen behind and must catch up.
    """
    redrive_step = RedriveStep(step.state, step.meta, queue, step.budget)
    for changed in (queue, *redrive_step.targets):
        step.before_change(changed)
    redrive_step.apply()
    step.budget -= max(redrive_step.cost, 1)
    step.bytes_budget -= redrive_step.bytes


QUEUE_TIMER_HANDLERS[REDRIVE] = _on_step_due
TIMER_LOOKUPS[REDRIVE] = lambda state, value: (decode_redrive(value).due_ms, state.wall_timers)


class RedriveReads(Reads):
    """Queries about redrives."""

    __slots__ = ()

    def redrive(self, key: str) -> RedriveProgress | None:
        """Return the progress of the queue's latest redrive, or None. Raises KeyError for an unknown queue."""
        queue = self._state.queues.get(key)
        if queue is None:
            raise KeyError(key)
        value = self._state.txn.get(keys.queue_prefix(REDRIVE, queue.number))
        return None if value is None else decode_redrive(value).progress()

    def redrives(self, key: str) -> list[tuple[RedriveProgress, int]]:
        """Return the queue's recent redrives, the newest first, each with the number of messages that were ready when
        it started.
        """
        queue = self._state.queues.get(key)
        if queue is None:
            return []
        last, past = (
            self._state.txn.get(keys.queue_prefix(table, queue.number)) for table in (REDRIVE, REDRIVE_HISTORY)
        )
        found = [*([] if last is None else [decode_redrive(last)]), *_decode_history(past or _EMPTY_HISTORY)]
        return [(record.progress(), record.ready) for record in found]
