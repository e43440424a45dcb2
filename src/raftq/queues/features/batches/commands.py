"""The commands that create, close and cancel a batch, and the message option that adds a message to a batch."""

from collections.abc import Iterator, Sequence
from hashlib import blake2b
from typing import ClassVar, Final, override

import msgspec

from raftq import requests
from raftq.queues import keys, records, versions
from raftq.queues.command_base import TOO_EARLY, Effect, QueueCommand, Refused, handles
from raftq.queues.enqueue import count_per_part
from raftq.queues.features import message_options
from raftq.queues.features.batches import cancellations, fail_fast, parts_ahead
from raftq.queues.features.batches.batch_reads import BatchState, state_of
from raftq.queues.features.batches.batches import Batches, BatchRecord, PartId
from raftq.queues.features.batches.follow_ups import FAILURE_MESSAGE_AHEAD, has_failure_message, stop_at_dead_letter
from raftq.queues.features.groups import order_checks
from raftq.queues.features.message_options import FollowUp, MessageOption, consecutive_runs
from raftq.queues.records import MessagePosition
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Maximum number of named batches that run at the same time.
RUNNING_MAX: Final = 10_000
#: Maximum number of jobs (parts) in one batch.
PARTS_MAX: Final = 10_000_000
#: Maximum number of direct follow-ups of a batch or a message, and their size including nested follow-ups. The limits
#: are low because one ack can finish 1,000 messages, and sends all their follow-ups.
THEN_MAX: Final = 10
THEN_BYTES_MAX: Final = requests.THEN_BYTES_MAX
#: Maximum length of a chain of follow-up messages.
CHAIN_MAX: Final = 50
#: Maximum time for which a batch may stay open, and maximum time for which the results of its parts are retained.
OPEN_MS_MAX: Final = 30 * 24 * 3_600_000
RESULTS_MS_MAX: Final = 30 * 24 * 3_600_000
#: Before `versions.LONG_BATCH_RESULTS`, this is also the maximum.
RESULTS_MS_DEFAULT: Final = 24 * 3_600_000

_NOT_CLOSED_IN_TIME: Final = "the batch was not closed in time, and has failed"


class CreateBatch(QueueCommand, tag=44):
    """Create a batch. The command is idempotent: if an identical batch is running or still retained, the
    reply describes that batch. It is refused if that batch has failed, and still waits for its parts.
    """

    since = versions.BATCHES
    #: The batch's key: namespace/name.
    batch: str
    then: list[FollowUp]
    #: The batch fails unless it is closed within this time.
    open_ms: int
    #: How long the results of the parts are retained after the batch completes.
    keep_ms: int
    #: If true, a dead-lettered message of the batch is finished without success, and the batch does not wait for it. If
    #: false, the batch waits until the dead letter is redriven or removed.
    dead_letter_ends_part: bool = False

    @override
    def needs_disk_space(self) -> bool:
        return True


class CreateFailFastBatch(CreateBatch, tag=132):
    """Create a batch that its first failed part cancels (see `fail_fast`). Such a batch waits for no dead letter."""

    since = versions.FAIL_FAST_BATCHES
    feature_name = 'Batches with dead="cancel"'
    dead_letter_ends_part: bool = True


class CloseBatch(QueueCommand, tag=45):
    """Close a batch, so that it completes as soon as all its parts have finished.

    Until it completes, more parts can be added.
    """

    since = versions.BATCHES
    batch: str


class CancelBatch(CloseBatch, tag=131):
    """Close a batch, refuse all further parts, and send no follow-up that needs a success of the batch or of a part.

    The command removes no part: leases and the leader do that afterwards (see `cancelled_parts`). A part that is
    a follow-up is dropped when it would be sent. A batch that is done stays as it is. A batch that has failed can be
    cancelled, because its parts are still in their queues.
    """

    since = versions.BATCH_CANCELLATIONS
    #: Name of the token, or "" if the node requires no token.
    by: str = ""


class InBatch(MessageOption, tag=1):
    """Message option: the messages are parts of a batch, or each has follow-up messages (`then`), or both."""

    #: Whether the messages are stored as dead letters.
    is_dead: ClassVar[bool] = False
    #: Key of the batch (namespace/name), or None.
    batch: str | None = None
    #: Follow-ups that are sent or dropped when a message finishes, separately for each message.
    then: list[FollowUp] = []
    #: True if the message is itself a follow-up. The message and its own follow-ups were then already counted as jobs
    #: of their batches when they were stored to be sent later, and must not be counted again.
    is_reserved: bool = False
    part: PartId | None = None

    @override
    def validate(self, state: State) -> Refused | None:
        return _validate_option(state, self)

    @override
    def validate_order(self, state: State) -> Refused | None:
        return _validate_order(state, self.then)

    @override
    def on_store(self, state: State, meta: Meta, positions: Sequence[MessagePosition]) -> None:
        batches = state.component(Batches)
        parent = self.part
        if parent is None and self.batch is not None:
            number = batches.number_of(self.batch)
            assert number is not None, self
            parent = number, batches.reserve(number, len(positions))
        if not self.then:
            assert parent is not None, self
            for position, offset, count in consecutive_runs(positions):
                batches.add((parent[0], parent[1] + offset), position, count)
            return
        for offset, position in enumerate(positions):
            part_id = None if parent is None else (parent[0], parent[1] + offset)
            then = self.then if self.is_reserved else _reserve_follow_ups(state, self.then)
            record = BatchRecord("", then, part_id, dead_letter_ends_part=has_failure_message(then), parts=1, left=1)
            record.dead = int(self.is_dead)
            number = batches.create(record)
            parts_ahead.on_create(state, number, list(reserved_batches(then)))
            batches.add((number, 0), position, 1, dead=self.is_dead)

    @override
    def on_reserve(self, state: State) -> InBatch:
        batches = state.component(Batches)
        number = None if self.batch is None else batches.number_of(self.batch)
        part = None if number is None else (number, batches.reserve(number, 1))
        return InBatch(self.batch, _reserve_follow_ups(state, self.then), is_reserved=True, part=part)

    @override
    def reserved_part(self) -> PartId | None:
        return self.part

    @override
    def next_steps(self) -> list[FollowUp]:
        return self.then

    @override
    def is_cancelled(self, state: State) -> bool:
        return self.part is not None and cancellations.cancelled_by(state, self.part[0]) is not None

    @override
    def stops_at_dead_letter(self, state: State) -> bool:
        is_counted = self.part is not None and state.component(Batches).counts_dead_letters(self.part[0])
        return is_counted or stop_at_dead_letter(state, self.then)

    @override
    def on_drop(self, state: State) -> list[FollowUp]:
        if self.part is not None:
            is_cancelled = self.is_cancelled(state) and not fail_fast.is_lost_step(state, *self.part)
            state.component(Batches).part_ended(self.part, 1, "cancelled" if is_cancelled else "lost")
        return self.then


class DeadStep(InBatch, tag=89):
    """Message option of a copied dead letter: its next steps wait for its redrive, and its ack is no success."""

    since = versions.COPIED_DEAD_STEPS
    is_dead = True

    @override
    def validate(self, state: State) -> Refused | None:
        if state.cluster.version < self.since:
            return Refused("conflict", TOO_EARLY)
        if self.batch is not None:
            return Refused("invalid", "batch: the copy of a dead letter cannot be a part")
        return super().validate(state)


def _reserve_follow_ups(state: State, then: list[FollowUp]) -> list[FollowUp]:
    reserved = []
    for follow_up in then:
        options = []
        for raw in follow_up.options:
            option = message_options.decode(raw).on_reserve(state)
            options.append(msgspec.Raw(records.encode(option)))
            if isinstance(option, InBatch) and has_failure_message(option.then):
                options.append(FAILURE_MESSAGE_AHEAD)
        reserved.append(msgspec.structs.replace(follow_up, options=options))
    return reserved


def reserved_batches(then: list[FollowUp]) -> Iterator[int]:
    """Yield a batch number for each of these stored follow-ups, at any depth, that is a part."""
    for follow_up in then:
        for option in map(message_options.decode, follow_up.options):
            if isinstance(option, InBatch):
                yield from option.part[:1] if option.part else ()
                yield from reserved_batches(option.then)


def _validate_option(state: State, option: InBatch, depth: int = 1) -> Refused | None:
    if option.batch is not None:
        found = state.component(Batches).find(option.batch)
        name = option.batch.partition("/")[2]
        if found is None:
            return Refused("unknown_batch", f"there is no batch {name}", option.batch)
        if cancellations.cancelled_by(state, found[0]) is not None:
            cause = "" if fail_fast.find_failure(state, found[0]) is None else ", because a part has failed"
            return Refused("batch_ended", f"the batch {name} was cancelled{cause}")
        if found[1].ended_ms is not None:
            return Refused("batch_ended", f"the batch {name} has ended: choose another name")
        if found[1].parts >= PARTS_MAX:
            return Refused("invalid", f"batch: a batch has at most {PARTS_MAX:,} parts")
    elif not option.then:
        return Refused("invalid", "then: give at least one message")
    return validate_follow_ups(state, option.then, depth)


def validate_follow_ups(state: State, then: list[FollowUp], depth: int = 0) -> Refused | None:
    """Return a refusal if these follow-ups of a batch or a message are invalid, else None."""
    if len(then) > THEN_MAX:
        return Refused("invalid", f"then: at most {THEN_MAX} messages can follow")
    if depth <= 1 and len(records.encode(then)) > THEN_BYTES_MAX:
        detail = f"then: at most {THEN_BYTES_MAX // 1024} KiB can follow, with all that follows them"
        return Refused("too_large", f"{detail}: send a reference to larger data")
    if depth > CHAIN_MAX:
        return Refused("invalid", f"then: at most {CHAIN_MAX} messages can follow each other")
    for follow_up in then:
        if count_per_part([follow_up.part]) != [1] or follow_up.part.dedup_ids or follow_up.part.replace_keys:
            return Refused("invalid", "then: needs messages without dedup id and replace key")
        for option in map(message_options.decode, follow_up.options):
            refusal = (
                _validate_option(state, option, depth + 1) if isinstance(option, InBatch) else option.validate(state)
            )
            if refusal is not None:
                return refusal
    return None


def _validate_order(state: State, then: list[FollowUp]) -> Refused | None:
    """Return a refusal if one of these valid follow-ups, at any depth, would break the strict order of its queue."""
    for follow_up in then if order_checks.has_strict_queues(state) else ():
        if (refusal := order_checks.check_parts(state, follow_up.queue, [follow_up.part])) is not None:
            return refusal
        for option in map(message_options.decode, follow_up.options):
            if (refusal := option.validate_order(state)) is not None:
                return refusal
    return None


def _validate_times(state: State, command: CreateBatch) -> Refused | None:
    keep_ms_max = RESULTS_MS_MAX
    keep_text = "30 days"
    if state.cluster.version < versions.LONG_BATCH_RESULTS:
        keep_ms_max = RESULTS_MS_DEFAULT
        keep_text = "a day"
    if 0 < command.open_ms <= OPEN_MS_MAX and 0 <= command.keep_ms <= keep_ms_max:
        return None
    return Refused("invalid", f"a batch needs a time limit of up to 30 days, and keeps results for up to {keep_text}")


@handles(CreateBatch, CreateFailFastBatch)
def create(state: State, meta: Meta, command: CreateBatch) -> tuple[BatchState | Refused, list[Effect]]:
    batches = state.component(Batches)
    name = command.batch.partition("/")[2]
    digest = blake2b(records.encode(command), digest_size=16).digest()
    if (existing := batches.find(command.batch)) is not None:
        if existing[1].digest != digest:
            return Refused("batch_exists", f"there is another batch {name}: choose another name"), []
        # It would take the parts of a producer that can never close it. A batch that has ended refuses them itself.
        is_failing = existing[1].failed and existing[1].ended_ms is None
        if is_failing and state.cluster.version >= versions.STOPPED_BATCHES:
            return Refused("batch_ended", _NOT_CLOSED_IN_TIME), []
        return state_of(*existing), []
    if (refusal := _validate_times(state, command)) is not None:
        return refusal, []
    if (refusal := validate_follow_ups(state, command.then) or _validate_order(state, command.then)) is not None:
        return refusal, []
    if batches.counters().running >= RUNNING_MAX:
        return Refused("too_many_batches", f"{RUNNING_MAX:,} batches are open already"), []
    due_ms = keys.after(meta.wall_ms, command.open_ms)
    fails_fast = isinstance(command, CreateFailFastBatch)
    dead_letter_ends_part = command.dead_letter_ends_part or fails_fast
    record = BatchRecord(
        *(command.batch, _reserve_follow_ups(state, command.then), None, digest, dead_letter_ends_part),
        *(command.keep_ms, meta.wall_ms, due_ms, False),
    )

    number = batches.create(record)
    if fails_fast:
        fail_fast.on_create(state, number)
    return state_of(number, record, created=True), []


@handles(CloseBatch, CancelBatch)
def close(state: State, meta: Meta, command: CloseBatch) -> tuple[BatchState | Refused, list[Effect]]:
    batches = state.component(Batches)
    number = batches.number_of(command.batch)
    record = None if number is None else batches.get_for_update(number)
    if number is None or record is None:
        return Refused("unknown_batch", f"there is no batch {command.batch.partition('/')[2]}", command.batch), []
    if isinstance(command, CancelBatch):
        if record.ended_ms is None or record.failed:
            batches.cancel(number, command.by)
    elif record.failed:
        return Refused("batch_ended", _NOT_CLOSED_IN_TIME), []
    elif record.ended_ms is None:
        batches.close(number)
    reply = state_of(number, record)
    if not record.left and record.ended_ms is None:  # the batch completes at the end of this command
        reply.state = "done"
        reply.ended_ms = meta.wall_ms
    return reply, []
