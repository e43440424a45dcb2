"""Batch workflows in the reference model: which messages belong together, and which follow-ups are sent when all are
done.

Each message object carries its `BatchPart` wherever it moves. The part's outcome is stored there, so a batch needs no
counters: it scans its parts. A message with follow-ups of its own (a chain step) is the only part of an unnamed batch.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from raftq.queues import message_format, versions
from raftq.queues.commands import (
    CancelBatch,
    CloseBatch,
    CreateBatch,
    CreateFailFastBatch,
    DeadStep,
    EnqueuePart,
    FollowUp,
    InBatch,
)
from raftq.queues.features import message_options
from raftq.queues.features.batches import batches as real_batches
from raftq.queues.features.batches import commands as limits
from raftq.queues.features.batches import follow_up_backlog
from raftq.queues.features.batches.batch_reads import BatchState
from raftq.queues.features.batches.follow_ups import SendCondition
from raftq.queues.features.batches.sent_steps import MarkedStep, SentRecord, Stop
from raftq.queues.records import MessagePosition
from raftq.queues.replies import Refused, Reply
from raftq.queues.skip_budget import SkipBudget
from raftq.replication.state_machine import Meta

_INVALID: Final = Refused("invalid")


@dataclass(eq=False)
class BatchPart:
    """One part of a batch: a message that was enqueued, or a follow-up that will be."""

    batch: Batch
    #: "acked", "cancelled" or "lost". Empty while the part is unfinished.
    outcome: str = ""
    result: bytes = b""
    is_dead_letter: bool = False
    #: Queue key, message id and reason, if the message has left its queue without an ack.
    failure: tuple[str, str, str] | None = None
    #: The id under which the message's outcome was stored when it last left a queue, if any.
    outcome_id: MessagePosition | None = None
    #: Whether a purge or a deletion has removed the message, and an undo may return it with its chain.
    can_return: bool = False
    #: The `failure` that the message has for its error callbacks, if it was acked after its cancellation.
    cancellation: tuple[str, str, str] | None = None
    #: Whether the failure that has cancelled the batch was that of an earlier step of this part, or of an inner batch.
    follows_failure: bool = False

    def complete(self, outcome: str, result: bytes = b"") -> None:
        if not self.outcome and self.batch.final_state is None:
            self.outcome = outcome
            self.result = result

    @property
    def named_part(self) -> BatchPart:
        """Return this job's membership in a named batch.

        A step of a chain is tracked in an unnamed batch of its own, and may also belong to a named batch. Return that
        second membership if there is one, and otherwise `self`.
        """
        return self.batch.parent_part or self

    def on_removal(self, first_id: tuple[int, int, int]) -> None:
        if self.batch.owner.cancelled_by(self) is not None:
            self.batch.owner.removed_parts.add(first_id)

    def on_failure(self) -> None:
        """Called when this job's message is dead-lettered or discarded, after `failure` was set."""
        self.batch.owner.fail_fast(self)

    def delivery_fields(self) -> tuple[str | None, bool, bool]:
        """Return the fields `batch`, `drops_result` and `part_passes_result` of the message's `Delivery`.

        `batch` is the key of the message's named batch. Without a named batch, it is "". Before DELIVERED_CHAINS, it
        is None instead, unless the next step of the chain needs the job's result.
        """
        definition = self.named_part.batch.definition
        is_needed = bool(definition.keep_ms) or any(pending.follow_up.takes_result for pending in self.batch.then)
        is_shown = definition.batch or is_needed or self.batch.owner._version() >= versions.DELIVERED_CHAINS

        has_reader = any(pending.follow_up.takes_result and pending.when != "failed" for pending in self.batch.then)
        is_told = self.batch.owner._version() >= versions.PASSED_PART_RESULTS
        is_passed = has_reader and is_told and bool(definition.batch)
        return (definition.batch, not is_needed, is_passed) if is_shown else (None, False, False)

    def on_move(self, version: int, *, is_redrive: bool) -> BatchPart | None:
        """Called when this job's message is dead-lettered or redriven.

        Return `self` if the batch still waits for the moved message, or None if the job or its batch has finished.
        """
        if is_redrive:
            self.failure = None
        is_counted = self.named_part.batch.counts_dead_letters()
        stops = not self.batch.definition.batch and any(
            step.when in ("failed", "always") or (version >= versions.DEAD_CHAINS and step.counts_dead_letters())
            for step in _flatten(self.batch.then)
        )
        if not is_redrive and (is_counted or stops):
            self.complete("lost")
        if not self.outcome:
            self.named_part.is_dead_letter = not is_redrive
        return None if self.outcome or self.batch.final_state else self


@dataclass(eq=False)
class PendingFollowUp:
    """A follow-up message that is sent when its batch or its previous chain step completes."""

    follow_up: FollowUp
    part: BatchPart | None
    then: list[PendingFollowUp]
    #: The outcome on which the follow-up is sent. None selects the default: "always" for a follow-up of a named batch
    #: that was neither cancelled nor left open, and otherwise "succeeded".
    when: str | None

    @property
    def is_callback(self) -> bool:
        return self.when in ("failed", "always")

    def counts_dead_letters(self) -> bool:
        return self.part is not None and self.part.batch.counts_dead_letters()

    def drop(self) -> None:
        if self.part is not None:
            is_lost = self.part.batch.cancelled_by is None or self.part.follows_failure
            self.part.complete("lost" if is_lost else "cancelled")


def _flatten(then: list[PendingFollowUp]) -> list[PendingFollowUp]:
    """Return the follow-ups and, recursively, all of their own follow-ups."""
    return [step for pending in then for step in (pending, *_flatten(pending.then))]


def _after_failure(then: list[PendingFollowUp], default: str) -> Iterator[PendingFollowUp]:
    """Yield the follow-ups to send after a failure, including those nested in a chain step that is skipped."""
    for pending in then:
        yield from _after_failure(pending.then, "succeeded") if (pending.when or default) == "succeeded" else [pending]


@dataclass(eq=False)
class Batch:
    owner: Batches = field(repr=False)
    number: int
    #: The command that created the batch. A step of a chain is modelled as a batch of one job, whose name is "".
    definition: CreateBatch
    then: list[PendingFollowUp]
    #: Set only if this batch is the unnamed one-job batch of a chain step, and the step's message also belongs to a
    #: named batch: the message's entry in that named batch.
    parent_part: BatchPart | None = None
    created_ms: int = 0
    closed: bool = False
    #: While the batch is open: when it fails unless closed. After it has ended: when its results, or the batch itself,
    #: are deleted.
    due_ms: int | None = None
    parts: list[BatchPart] = field(default_factory=list)
    #: The state reported to clients once the batch has ended. None while it runs.
    final_state: BatchState | None = None
    #: The attribute that tells the error callbacks about the failure of a chain step, or about `first_failure`.
    failure_attribute: dict[str, str] = field(default_factory=dict)
    cancelled_by: str | None = None
    #: Queue key, message id and reason of the failure that has cancelled the batch, until its results are deleted.
    first_failure: tuple[str, str, str] | None = None
    #: The batch was not closed in time.
    has_failed: bool = False
    #: Set when the batch completes: all parts were acked, and the named batch was not cancelled by then.
    has_succeeded: bool = False
    #: For a chain step: whether its dead letter counts for the parts among its later steps.
    counts_for_later_parts: bool = False
    #: For a completed chain step: the id under which the steps that it sends are recorded, if they are.
    step_id: MessagePosition | None = None

    @property
    def fails_fast(self) -> bool:
        return isinstance(self.definition, CreateFailFastBatch)

    def counts_dead_letters(self) -> bool:
        return self.final_state is None and (self.definition.dead_letter_ends_part or self.fails_fast)

    def add_part(self) -> BatchPart:
        self.parts.append(BatchPart(self))
        return self.parts[-1]

    def open_parts(self) -> list[BatchPart]:
        return [part for part in self.parts if not part.outcome]

    def blocked_parts(self) -> list[BatchPart]:
        """Return the parts that count as dead letters because this chain step is one."""
        is_dead = self.counts_for_later_parts and any(part.named_part.is_dead_letter for part in self.open_parts())
        return [step.part for step in _flatten(self.then) if step.part is not None] if is_dead else []

    def counts(self) -> tuple[int, int, int]:
        outcomes = Counter(part.outcome for part in self.parts)
        return outcomes["acked"], outcomes["cancelled"], outcomes["lost"]

    def info(self, state: str = "", ended_ms: int | None = None) -> BatchState:
        if self.final_state is not None:
            return self.final_state
        left = self.open_parts()
        blocked = [part for step in self.owner.stored for part in step.blocked_parts()]
        dead = sum(part.is_dead_letter or part in blocked for part in left)
        state = "failed" if self.has_failed else state
        return BatchState(
            *(self.definition.batch, self.number, state or ("closed" if self.closed else "open")),  # type: ignore[arg-type]
            *(len(self.parts), len(left), dead, *self.counts(), self.created_ms),
            None if self.closed or state else self.due_ms,
            ended_ms,
        )

    def results(self) -> list[bytes]:
        return [part.result if self.definition.keep_ms else b"" for part in self.parts]


class Batches:
    def __init__(
        self,
        send: Callable[[Meta, str, EnqueuePart], tuple[Any, MessagePosition]],
        version: Callable[[], int],
        partitioned: Mapping[str, Any],
    ) -> None:
        """`send` enqueues a message regardless of queue limits, and returns it with its id.

        `version` returns the machine version.
        """
        self._send = send
        self._version = version
        self._partitioned = partitioned
        self._last = 0
        self.stored: list[Batch] = []
        #: Jobs of batches whose queue was purged or deleted. The next `Expire` command finishes them as unsuccessful
        #: (outcome "lost").
        self.orphaned_parts: list[BatchPart] = []
        #: (end time, batch) of the completed batches whose follow-ups are not sent yet.
        self.backlog: list[tuple[int, Batch]] = []
        #: Number of follow-ups that the log entry at `_index` has sent or dropped.
        self._sent = self._index = 0
        self.skip_budget = SkipBudget()
        #: The ids with which the removed parts of cancelled batches were enqueued.
        self.removed_parts: set[tuple[int, int, int]] = set()
        #: Id of a chain step -> what its end has sent. A record is visible as long as the step's outcome.
        self.sent_steps: dict[MessagePosition, SentRecord[MarkedStep]] = {}

    def cancelled_by(self, part: BatchPart | None) -> str | None:
        """Return who cancelled the batch of this part, if leases must skip the part."""
        if part is None or self._version() < versions.CANCELLED_PARTS or part.named_part.batch not in self.stored:
            return None
        return part.named_part.batch.cancelled_by

    def find(self, key: str) -> Batch | None:
        return next((batch for batch in self.stored if batch.definition.batch == key), None)

    def name_of(self, part: BatchPart | None) -> str | None:
        """Return the name of the batch that `part` belongs to, or None if the batch is unnamed or was deleted."""
        return (
            part.named_part.batch.definition.batch or None
            if part is not None and part.named_part.batch in self.stored
            else None
        )

    def _new(self, definition: CreateBatch, then: list[PendingFollowUp], **fields: Any) -> Batch:
        self._last += 1
        self.stored.append(Batch(self, self._last, definition, then, **fields))
        return self.stored[-1]

    # Batch commands and their validation

    def create(self, meta: Meta, definition: CreateBatch, *, breaks_order: bool) -> Reply:
        existing = self.find(definition.batch)
        if existing is not None:
            if existing.definition != definition:
                return Refused("batch_exists")
            is_failing = existing.has_failed and existing.final_state is None
            if is_failing and self._version() >= versions.STOPPED_BATCHES:
                return Refused("batch_ended")
            return existing.info()
        keep_ms_max = limits.RESULTS_MS_MAX
        if self._version() < versions.LONG_BATCH_RESULTS:
            keep_ms_max = limits.RESULTS_MS_DEFAULT
        if not 0 < definition.open_ms <= limits.OPEN_MS_MAX or not 0 <= definition.keep_ms <= keep_ms_max:
            return _INVALID
        if refused := self._refusal_of_then(definition.then, 0):
            return refused
        if breaks_order:
            return _INVALID
        if (
            len([batch for batch in self.stored if batch.definition.batch and not batch.final_state])
            >= limits.RUNNING_MAX
        ):
            return Refused("too_many_batches")
        then = self._plan_follow_ups(definition.then)
        due_ms = meta.wall_ms + definition.open_ms
        batch = self._new(definition, then, created_ms=meta.wall_ms, due_ms=due_ms)
        return msgspec.structs.replace(batch.info(), created=True)

    def close(self, meta: Meta, command: CloseBatch) -> Reply:
        batch = self.find(command.batch)
        if batch is None:
            return Refused("unknown_batch", queue=command.batch)
        if isinstance(command, CancelBatch) and batch.cancelled_by is None and batch.info().state != "done":
            batch.cancelled_by = command.by
        if batch.info().state == "failed":
            return batch.info() if isinstance(command, CancelBatch) else Refused("batch_ended")
        if not batch.closed:
            batch.closed = True
            batch.due_ms = None
        self._complete_finished(meta)
        return batch.info()

    def refusal(self, option: InBatch, depth: int = 1) -> Refused | None:
        if isinstance(option, DeadStep) and depth == 1:
            if self._version() < versions.COPIED_DEAD_STEPS:
                return Refused("conflict")
            if option.batch is not None:
                return _INVALID
        if option.batch is not None:
            batch = self.find(option.batch)
            if batch is None:
                return Refused("unknown_batch", queue=option.batch)
            if batch.final_state is not None or batch.cancelled_by is not None:
                return Refused("batch_ended")
            if len(batch.parts) >= limits.PARTS_MAX:
                return _INVALID
        elif not option.then:
            return _INVALID
        return self._refusal_of_then(option.then, depth)

    def _refusal_of_then(self, then: list[FollowUp], depth: int) -> Refused | None:
        if len(then) > limits.THEN_MAX:
            return _INVALID
        if depth <= 1 and len(msgspec.msgpack.encode(then)) > limits.THEN_BYTES_MAX:
            return Refused("too_large")
        if depth > limits.CHAIN_MAX:
            return _INVALID
        for option in [message_options.decode(raw) for follow_up in then for raw in follow_up.options]:
            if isinstance(option, SendCondition) and self._version() < versions.FOLLOW_UP_OUTCOMES:
                return Refused("conflict")
            if isinstance(option, InBatch) and (refused := self.refusal(option, depth + 1)):
                return refused
        return None

    # Adding parts and follow-ups

    def join(self, option: InBatch, messages: list[Any]) -> None:
        """Apply an `InBatch` option to newly enqueued messages: add them to its batch, and attach its follow-ups."""
        batch = None if option.batch is None else self.find(option.batch)
        parts = [None if batch is None else batch.add_part() for _ in messages]
        for message, part in zip(messages, parts, strict=True):
            self._attach(message, part, self._plan_follow_ups(option.then))
            message.part.is_dead_letter = isinstance(option, DeadStep)

    def _attach(self, message: Any, part: BatchPart | None, then: list[PendingFollowUp]) -> None:
        unnamed = CreateBatch("", [], 0, 0)
        message.part = part
        if then:
            step = self._new(unnamed, then, parent_part=part, closed=True)
            step.counts_for_later_parts = self._version() >= versions.DEAD_STEPS
            message.part = step.add_part()

    def _plan_follow_ups(self, then: list[FollowUp]) -> list[PendingFollowUp]:
        planned = []
        for follow_up in then:
            batch = None
            nested = list[FollowUp]()
            when = None
            for option in map(message_options.decode, follow_up.options):
                if isinstance(option, SendCondition):
                    when = option.when
                else:
                    assert isinstance(option, InBatch)
                    batch = self.find(option.batch or "-")
                    nested = option.then
            part = None if batch is None else batch.add_part()
            planned.append(PendingFollowUp(follow_up, part, self._plan_follow_ups(nested), when))
        return planned

    # Completion and expiry of batches

    def fail_fast(self, failed: BatchPart) -> None:
        """Note the failure in each batch that fails fast and loses a part. The end of the command cancels the batch."""
        assert failed.failure is not None
        steps = [] if failed.batch.definition.batch else failed.batch.then
        self._note_failure(self._in_whole_queue(failed.failure), [failed.named_part, *self._dropped_parts(steps)])

    def _dropped_parts(self, steps: list[PendingFollowUp]) -> list[BatchPart]:
        sent = _flatten(list(self._without_cancelled(_after_failure(steps, "succeeded"))))
        return [step.part for step in _flatten(steps) if step not in sent and step.part is not None]

    def _note_failure(self, failure: tuple[str, str, str], lost_parts: list[BatchPart]) -> None:
        for batch in self.stored:
            lost = [part for part in lost_parts if part.batch is batch]
            is_first = batch.final_state is None and batch.cancelled_by is None and batch.first_failure is None
            if lost and batch.fails_fast and is_first:
                batch.first_failure = failure
                batch.failure_attribute = _failure_attribute(*batch.first_failure)
                for part in lost:
                    part.follows_failure = True

    def _in_whole_queue(self, failure: tuple[str, str, str]) -> tuple[str, str, str]:
        key, message_id, reason = failure
        return next((name for name, whole in self._partitioned.items() if key in whole.keys), key), message_id, reason

    def _cancel_after_failures(self) -> list[Batch]:
        failed = [batch for batch in self.stored if batch.first_failure and batch.cancelled_by is None]
        for batch in failed:
            batch.cancelled_by = ""
            if batch.final_state is None:
                batch.closed = True
                batch.due_ms = None
        return failed

    def after_command(self, meta: Meta) -> None:
        """Called after each command, to complete the batches whose last part has finished."""
        self._complete_finished(meta)

    def _finished(self) -> list[Batch]:
        """Return the closed batches without open parts, or else the failed ones that have only dead letters left."""
        closed = [batch for batch in self.stored if batch.closed and not batch.final_state]
        done = [batch for batch in closed if not batch.open_parts()]
        return done or [batch for batch in closed if batch.has_failed and batch.info().dead == batch.info().left]

    def _complete_finished(self, meta: Meta) -> None:
        """Complete the finished batches, oldest first. This may complete further batches."""
        if meta.index != self._index:
            self._sent = 0
            self._index = meta.index
        cancelled_now = self._cancel_after_failures()
        while done := self._finished():
            for batch in done:
                self._complete(meta, batch, "done")
                if batch.first_failure is not None:
                    self._note_failure(batch.first_failure, self._dropped_parts(batch.then))
                    cancelled_now += self._cancel_after_failures()
                named = batch if batch.parent_part is None else batch.parent_part.batch
                is_cancelled = named in self.stored and named.cancelled_by is not None
                if (not is_cancelled or named in cancelled_now) and self._drops_step_after_ack(batch):
                    is_cancelled = True
                    batch.parts[0].failure = batch.parts[0].cancellation
                if (
                    self._version() >= versions.FAILED_JOB_ATTRIBUTE
                    and not batch.definition.batch
                    and batch.parts[0].failure
                ):
                    batch.failure_attribute = _failure_attribute(*self._in_whole_queue(batch.parts[0].failure))
                is_stopped = is_cancelled or batch.has_failed
                batch.has_succeeded = not is_stopped and all(part.outcome == "acked" for part in batch.parts)
                if not batch.definition.batch and self._version() >= versions.SENT_STEPS:
                    batch.step_id = batch.parts[0].outcome_id
                    self._record_sent(batch, None, [])
                if batch.then:
                    self.backlog.append((meta.wall_ms, batch))
                    if (
                        self._sent < follow_up_backlog.FOLLOW_UPS_PER_ENTRY_MAX
                        or self._version() < versions.FOLLOW_UP_BACKLOG
                    ):
                        self._sent += self.send_next(meta)
                if not batch.definition.batch:
                    self.stored.remove(batch)
                if batch.parent_part is not None:
                    batch.parent_part.complete(batch.parts[0].outcome, batch.parts[0].result)

    def _drops_step_after_ack(self, batch: Batch) -> bool:
        """Return whether this is a chain step that was acked after its cancellation, and an ordinary step follows."""
        if batch.definition.batch or self._version() < versions.CANCELLED_CHAINS:
            return False
        return batch.parts[0].cancellation is not None and not all(pending.is_callback for pending in batch.then)

    def send_next(self, meta: Meta) -> int:
        """Send the follow-up messages of the batch that has waited longest since it completed.

        Return how many follow-ups were sent or dropped.
        """
        _, batch = self.backlog.pop(0)
        default = "always" if batch.definition.batch else "succeeded"
        if self._version() >= versions.STOPPED_BATCHES and (batch.has_failed or batch.cancelled_by is not None):
            default = "succeeded"
        if self._version() < versions.FOLLOW_UP_OUTCOMES:
            sent = batch.then
        elif batch.has_succeeded:
            sent = [pending for pending in batch.then if pending.when != "failed"]
        else:
            sent = list(_after_failure(batch.then, default))
        due = sent
        sent = list(self._without_cancelled(due))
        dropped = [pending for pending in _flatten(batch.then) if pending not in _flatten(sent)]
        for pending in dropped:
            pending.drop()
        steps = []
        for pending in sent:
            message, message_id = self._send(
                meta, pending.follow_up.queue, _follow_up_message(batch, pending.follow_up)
            )
            self._attach(message, pending.part, pending.then)
            attributes = msgspec.json.decode(message_format.unpack_message(message.data).attributes)
            kind = attributes.get("kind")
            is_callback = pending.is_callback if self._version() >= versions.CANCELLED_CHAINS else None
            if isinstance(kind, str | None):
                steps.append(MarkedStep(message_id, kind, attributes.get("raftq_keeps_result", False), is_callback))
            else:
                steps.append(MarkedStep(message_id, is_callback=is_callback))
        self._record_sent(batch, steps, [pending for pending in due if pending in dropped])
        return len(sent) + len(dropped)

    def _record_sent(self, batch: Batch, steps: list[MarkedStep] | None, cancelled: list[PendingFollowUp]) -> None:
        stop: Stop | None = None
        if batch.step_id is None:
            return
        if batch.parts[0].outcome != "acked":
            stop = "failed"
        elif cancelled or not batch.has_succeeded:
            stop = "cancelled"
        self.sent_steps[batch.step_id] = SentRecord(steps, stop)

    def _without_cancelled(self, then: Iterable[PendingFollowUp]) -> Iterator[PendingFollowUp]:
        """Replace each part of a cancelled batch by the follow-ups that its failure sends."""
        for pending in then:
            batch = None if pending.part is None else pending.part.batch
            if batch is not None and batch.cancelled_by is not None and batch in self.stored:
                yield from self._without_cancelled(_after_failure(pending.then, "succeeded"))
            else:
                yield pending

    def _complete(self, meta: Meta, batch: Batch, state: str) -> None:
        batch.final_state = batch.info(state, meta.wall_ms)
        batch.due_ms = meta.wall_ms + (batch.definition.keep_ms or real_batches.BATCH_RETENTION_MS)
        if batch.final_state.state == "failed":
            batch.due_ms = min(batch.due_ms, meta.wall_ms + real_batches.BATCH_RETENTION_MS)

    def due(self) -> Iterator[tuple[int, Batch]]:
        return ((batch.due_ms, batch) for batch in self.stored if batch.definition.batch and batch.due_ms is not None)

    def on_due(self, meta: Meta, batch: Batch) -> int:
        """Handle a batch's timer: fail the open batch, or delete the ended batch or its results.

        Return how many batches were deleted.
        """
        if batch.final_state is None:
            batch.has_failed = True
            if self._version() >= versions.STOPPED_BATCHES and any(_after_failure(batch.then, "succeeded")):
                batch.closed = True
                batch.due_ms = None
                return 0

            self._complete(meta, batch, "failed")
            for pending in _flatten(batch.then):
                pending.drop()
            return 0
        for part in batch.parts:
            part.result = b""
        batch.first_failure = None
        last_ms = (batch.final_state.ended_ms or 0) + real_batches.BATCH_RETENTION_MS
        if (batch.due_ms or 0) < last_ms:
            batch.due_ms = last_ms
            return 0
        self.stored.remove(batch)
        return 1

    def on_purge(self, messages: list[Any]) -> None:
        """Called before a purge or a deletion removes these messages."""
        for message in messages:
            if message.part is not None:
                message.part.can_return = self._version() >= versions.PURGED_CHAINS and not message.cancelled
                self.orphaned_parts.append(message.part)

    def expire(self) -> None:
        for part in self.orphaned_parts:
            part.outcome_id = None
            part.complete("lost")
            is_step = not part.batch.definition.batch
            if is_step and part.can_return and self.name_of(part) is None:
                for pending in _flatten(part.batch.then):
                    pending.drop()
                part.batch.then = []
        self.orphaned_parts = []


def _failure_attribute(queue_key: str, message_id: str, reason: str) -> dict[str, str]:
    return {"batch_failure": f"{queue_key.partition('/')[2]} {message_id} {reason}"}


def _follow_up_message(batch: Batch, follow_up: FollowUp) -> EnqueuePart:
    """Build a follow-up message with the batch's counts as attributes.

    If it takes a result, its body is the previous step's result.
    """
    content = message_format.unpack_message(message_format.unpack(follow_up.part.blob)[0])
    name = {"batch": batch.definition.batch.partition("/")[2]} if batch.definition.batch else {}
    counts = dict(zip(("batch_acked", "batch_cancelled", "batch_lost"), batch.counts(), strict=True))
    counts["batch_lost"] += len(batch.open_parts())
    attributes = msgspec.json.encode(
        msgspec.json.decode(content.attributes or b"{}") | name | counts | batch.failure_attribute
    )
    kind = content.kind
    body = content.body
    if follow_up.takes_result:
        kind = message_format.JSON
        body = (b"" if batch.definition.batch else batch.parts[0].result) or b"null"
    data = message_format.pack_message(body, kind=kind, group=content.group.encode(), attributes=attributes)
    return msgspec.structs.replace(follow_up.part, blob=message_format.pack([data]))
