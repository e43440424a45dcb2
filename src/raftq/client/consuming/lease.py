"""`Lease`: the claim on one message, from the lease response until the settlement or the loss.

A lease must not refer to its `Delivery`, except through a worker's hooks, and `Leases` holds it weakly. So a lease ends
with a delivery that the program drops. Only its own methods and `Leases` write its fields.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from enum import IntEnum, auto
from typing import Any, NamedTuple, Protocol

import msgspec

from raftq.client.connection.nodes.cluster_identity import ClusterIdentity, ClusterLeft, only_in
from raftq.client.consuming.lease_scope import Cancellation, LeaseScope
from raftq.client.consuming.progress_record import ProgressRecord
from raftq.client.consuming.settlements import Action, Verb, split_result
from raftq.client.encoding import tracebacks
from raftq.client.encoding.codec import CodecFailure, PayloadCodec
from raftq.client.errors import LeaseLost, OutcomeUnknown, Refused, Unavailable
from raftq.client.lease_guard.guard import GuardSlot
from raftq.client.log import Log
from raftq.client.models import LeasedMessage, Transacted
from raftq.client.transactions import Operation
from raftq.common.url_secrets import start_without_secrets, without_secrets
from raftq.requests import REASON_BYTES_MAX

#: How long a worker's ack waits for further acks, so that they share a request.
LINGER_SECONDS = 0.01
#: A client that holds more leases than this has a backlog. Then even an ack that something follows lingers.
FEW_LEASES = 16
#: An ack is background work only if at least this much of its lease is left.
BACKGROUND_LEASE_SECONDS_MIN = 1.0
#: Why the lease of a cancelled message is lost.
CANCELLED = "it was cancelled"

#: Gets the reason and the traceback of a nack. Returns True if it has settled the message instead.
NackInterceptor = Callable[[str | None, str | None], Awaitable[bool]]

_log = Log("raftq.client")


class WorkSpec(NamedTuple):
    """Describes the code that processes a consumer's messages: its name for the log, and its timeout."""

    name: str
    #: Time after which a job is cancelled. None: no timeout.
    timeout_seconds: float | None = None
    #: Time without a report, a checkpoint or a heartbeat after which a job is cancelled. Only a worker applies it.
    progress_timeout_seconds: float | None = None

    def timeout_error(self) -> TimeoutError:
        return TimeoutError(f"it took longer than timeout_seconds={self.timeout_seconds:g}")


class LeaseState(IntEnum):
    """The states in the order of a lease's life. A loss and a `Cancellation` are independent of them.

    | From        | take     | block       | request  | refusal     | other reply | ack reply |
    |-------------|----------|-------------|----------|-------------|-------------|-----------|
    | PREFETCHED  | TAKEN    | PREFETCHED  | SETTLING | IN_PROGRESS | SETTLED     | ACKED     |
    | TAKEN       | TAKEN    | IN_PROGRESS | SETTLING | IN_PROGRESS | SETTLED     | ACKED     |
    | IN_PROGRESS | TAKEN    | IN_PROGRESS | SETTLING | IN_PROGRESS | SETTLED     | ACKED     |
    | SETTLING    | SETTLING | SETTLING    | SETTLING | IN_PROGRESS | SETTLED     | ACKED     |
    | SETTLED     | SETTLED  | SETTLED     | SETTLED  | SETTLED     | SETTLED     | ACKED     |
    | ACKED       | ACKED    | ACKED       | ACKED    | ACKED       | ACKED       | ACKED     |

    The last four columns are a settlement: without a response yet, refused, or confirmed by a node.
    """

    #: The program has not got the message yet.
    PREFETCHED = auto()
    #: The program has done nothing that might settle the message. Dropping it now logs a warning, unless it is lost.
    TAKEN = auto()
    #: A block is responsible for the settlement, or whoever has the receipt.
    IN_PROGRESS = auto()
    #: From before the first `await` of a settlement.
    SETTLING = auto()
    #: A node has confirmed a nack, a release or a reject.
    SETTLED = auto()
    ACKED = auto()


class ProgressListener(Protocol):
    """A worker's timer for `progress_timeout_seconds`."""

    def on_progress(self) -> None: ...
    def storing_progress(self) -> AbstractContextManager[None]: ...


class LeaseKeeper(Protocol):
    """The part of `Leases` that a lease uses. The `Recorder` has a fake of it."""

    coding: PayloadCodec
    loop: asyncio.AbstractEventLoop | None
    transact: Callable[..., Awaitable[Transacted]]
    results: Callable[[str], Awaitable[list[Any]]]

    def take(self, lease: Lease, work: WorkSpec) -> bool: ...
    def finish(self, lease: Lease) -> None: ...
    def limit_guard(self, lease: Lease, seconds: float) -> None: ...
    async def extend(self, leases: Sequence[Lease], progress: bytes | None = None) -> None: ...
    def settle(self, lease: Lease, verb: Verb, options: Mapping[str, Any], linger_seconds: float) -> Awaitable[str]: ...
    def settle_after_outage(self, action: Action, receipt: str, result: bytes) -> None: ...
    def release(self, leases: Sequence[Lease]) -> object: ...
    def release_cancelled(self, lease: Lease) -> None: ...
    def drop(self, lease: Lease) -> None: ...
    def abandon(self, slot: GuardSlot) -> None: ...
    def report_unsettled(self, queue: str, message: str) -> None: ...
    def is_held(self, lease: Lease) -> bool: ...
    def held_count(self) -> int: ...
    def check_suspension(self) -> float: ...
    def cause(self) -> str: ...


class Lease:
    """The state of one lease, and the methods that settle it. They raise the same errors as `Delivery.ack`.

    until: the earliest event loop time at which the lease may expire.
    cluster: the cluster that has given the lease.
    """

    #: Where this lease is stored in the memory shared with the lease guard. None if the guard does not know it.
    guard_slot: GuardSlot | None = None
    #: The event loop times at which the message has certainly expired, and from which a worker checks whether it is
    #: still wanted before its job starts.
    expires_at = check_at = math.inf
    #: True if follow-up messages wait for the end of this message. For a part of a batch: that get its result.
    has_next_steps = False
    #: True once a worker has found that the message is the job of a task. Log lines then call it a job.
    is_job = False
    #: True while the work goes on in any case. An outage or a suspension is then no reason to give up the lease.
    is_unstoppable = False
    #: Awaited before `Leases` releases the message. The transport for Celery withdraws an unused record with it.
    before_return: Callable[[], Awaitable[None]] | None = None
    #: The reported progress and the job checkpoints. None while the message has neither.
    record: ProgressRecord | None = None

    _state = LeaseState.PREFETCHED
    #: True after the program's own ack or transaction, if it had no result.
    acked_without_result = False
    #: The settlement to send in the background after the block, if the last one got no response.
    _unanswered: tuple[Verb, Mapping[str, Any]] | None = None
    #: The text of LeaseLost. None while the lease is not lost.
    lost_reason: str | None = None

    #: A worker sets these fields with the methods at the end of this class.
    _nack_interceptor: NackInterceptor | None = None
    _default_nack_reason: str | None = None
    _progress_listener: ProgressListener | None = None

    def __init__(
        self,
        message: LeasedMessage,
        keeper: LeaseKeeper,
        queue: str,
        seconds: float,
        until: float,
        cluster: ClusterIdentity | None = None,
    ) -> None:
        self.keeper = keeper
        self.queue = queue
        self.message_id = message.id
        self.receipt = message.receipt
        self.seconds = seconds
        self.until = until
        self.cluster = cluster
        self.scope = LeaseScope()
        self.cancellation = Cancellation()
        if message.has_next_steps:
            self.has_next_steps = True
        if message.progress is not None:
            self.record = ProgressRecord(keeper.coding, message.progress)

    def __del__(self) -> None:
        """Warn if the program has dropped the message without settling it.

        The garbage collector may call this in any thread.
        """
        if self._state is LeaseState.TAKEN and not self.is_lost:
            self.keeper.report_unsettled(self.queue, self.message_id)
        if (slot := self.guard_slot) is not None:
            self.keeper.abandon(slot)

    @property
    def subject(self) -> str:
        """The id and the queue, for a log line."""
        noun = "job" if self.is_job else "message"
        return f"{noun} {self.message_id} of {self.queue}"

    @property
    def key(self) -> str:
        """Unique among the client's leases, although a new cluster may issue the same receipt again."""
        generation = 0 if self.cluster is None else self.cluster.generation
        return f"{self.receipt}@{generation}" if generation else self.receipt

    @property
    def is_settling(self) -> bool:
        """True from before the first `await` of a settlement, unless that is refused."""
        return self._state >= LeaseState.SETTLING

    @property
    def is_acked(self) -> bool:
        return self._state is LeaseState.ACKED

    @property
    def is_lost(self) -> bool:
        """Unlike `Delivery.lost`, this tells the job nothing."""
        return self.lost_reason is not None

    @property
    def is_cancelled(self) -> bool:
        """Whether the client knows of a cancellation. Until the job knows too, it may finish its work, and be acked."""
        return self.cancellation.is_cancelled

    @property
    def has_accepted_cancellation(self) -> bool:
        """Whether the job knows of its cancellation, or was interrupted for it, so that it may have skipped work."""
        return self.lost_reason is not None and self.cancellation.is_cancelled

    # Before the work

    def expire_at(self, when: float) -> None:
        self.expires_at = when

    def schedule_check(self, when: float) -> None:
        """Set `check_at`, which is never after the expiry of the message."""
        self.check_at = min(when, self.expires_at)

    def may_be_obsolete(self, now: float) -> bool:
        """Called by a worker before a job. If true, it has the consumer check the message."""
        self.keeper.check_suspension()
        return self.check_at <= now or self.reveal_loss()  # the job has not begun, so a cancellation must stop it

    def take(self, work: WorkSpec) -> bool:
        """Called when the message is handed to the program. Return False if the lease is already lost."""
        if not self.is_settling:
            self._state = LeaseState.TAKEN
        return self.lost_reason is None and self.keeper.take(self, work)

    def take_back(self) -> None:
        """Release a message that was taken for a caller that never got it."""
        self.expect_settlement_elsewhere()
        if not self.is_lost:
            self.keeper.release([self])

    def expect_settlement_elsewhere(self) -> None:
        """Disable the warning about an unsettled message."""
        if self._state is LeaseState.TAKEN:
            self._state = LeaseState.IN_PROGRESS

    def reveal_receipt(self) -> str:
        """Return the receipt for the program, which may settle the message with any client."""
        self.expect_settlement_elsewhere()
        if self.cluster is not None:
            self.cluster.record_receipts([self.receipt])
        return self.receipt

    # During the work

    async def extend(self, progress: bytes | None = None) -> None:
        """Extend the lease now, optionally with a progress value in msgpack. Raises no LeaseLost."""
        await self.keeper.extend([self], progress)

    def progress_record(self) -> ProgressRecord:
        if self.record is None:
            self.record = ProgressRecord(self.keeper.coding)
        return self.record

    def heartbeat(self) -> None:
        """May be called in any thread."""
        if (listener := self._progress_listener) is not None:
            listener.on_progress()

    def storing_progress(self) -> AbstractContextManager[None]:
        """Return the context manager for a report or a job checkpoint, which may wait for the cluster."""
        return nullcontext() if self._progress_listener is None else self._progress_listener.storing_progress()

    def check_held(self) -> None:
        """Raises LeaseLost if the lease is lost, or the message is settled."""
        if self.is_lost or self.is_settling:
            raise LeaseLost(self.lost_reason or f"{self.subject} is settled, so it can save no checkpoint")

    def after_suspension(self, seconds: float) -> None:
        """Bring all deadlines forward by the length of a suspension."""
        self.until -= seconds
        self.expires_at -= seconds
        self.check_at -= seconds

    # Settlements. A `result` is encoded, or None.

    async def ack(self, result: bytes | None = None, linger_seconds: float = 0.0) -> None:
        """If no node responds, the ack is repeated in the background after the block."""
        await self._settle("ack", {} if result is None else {"result": result}, linger_seconds)

    async def ack_or_release(self, result: bytes | None) -> None:
        """The program's own ack. If it fails, the program may rely on another delivery, so a release follows."""
        try:
            await self.ack(result)
        except Unavailable, OutcomeUnknown:
            if self._unanswered is not None:
                self._unanswered = "release", {}
            raise
        self.acked_without_result = result is None

    async def ack_with_others(self) -> None:
        """Wait briefly, so that the acks of several messages share a request."""
        await self.ack(None, LINGER_SECONDS)

    async def ack_followed(self, result: bytes | None = None) -> None:
        """Called by a worker if a caller, a next step or a batch may wait for the ack."""
        await self.ack(result, self._followed_linger_seconds())

    def ack_in_background(self) -> Awaitable[None]:
        """Like `ack_with_others`, but the leader may delay the ack too, unless the lease ends soon."""
        if self.until - (self.keeper.loop or asyncio.get_running_loop()).time() < BACKGROUND_LEASE_SECONDS_MIN:
            return self.ack_with_others()
        return self._settle("ack", {"background": True}, LINGER_SECONDS)

    async def ack_dropped_result(self) -> None:
        """Called by a worker for a result that it cannot send, so that no reader takes the result for None."""
        await self._settle("ack", {"results_dropped": True}, self._followed_linger_seconds())

    def _followed_linger_seconds(self) -> float:
        """With a backlog, fewer and larger requests finish the work sooner. Otherwise lingering only adds latency."""
        return LINGER_SECONDS if self.keeper.held_count() > FEW_LEASES else 0.0

    async def nack(self, delay_seconds: float | None, reason: str | None, traceback: str | None) -> None:
        if reason is None:
            reason = self._default_nack_reason
        self.refuse_after_cancellation()
        if (interceptor := self._nack_interceptor) is not None and not self.is_settling:
            # Begin the settlement first, so that the worker does not ack the message while the interceptor runs.
            self._nack_interceptor = None
            self._advance_to(LeaseState.SETTLING)
            try:
                if await interceptor(reason, traceback):
                    return
            except Refused:
                self._after_refusal()
                raise
            except Unavailable, asyncio.CancelledError:
                self._unanswered = self._unanswered or ("release", {})  # a nack would exceed the retries
                raise
        await self._settle("nack", {"delay_seconds": delay_seconds, **_failure_fields(reason, traceback)})

    async def release(self, options: Mapping[str, Any], reason: str | None) -> None:
        await self._settle("release", {**options, "reason": None if reason is None else _truncate_reason(reason)})

    def release_in_background(self) -> None:
        self._advance_to(LeaseState.SETTLING)
        self.keeper.release([self])

    def release_after_block(self) -> None:
        """Let the worker's block end with a release in the background, instead of a nack."""
        self._advance_to(LeaseState.SETTLING)
        self._unanswered = ("release", {})

    def leave_release_to_consumer(self) -> None:
        """Let the worker's block end without a settlement, since the consumer releases the message with others."""
        self._advance_to(LeaseState.SETTLING)

    async def reject(self, reason: str | None, traceback: str | None) -> None:
        """If no node responds, the reject is repeated in the background after the block."""
        await self._settle("reject", _failure_fields(reason, traceback))

    async def reject_or_nack(self, reason: str | None, traceback: str | None) -> None:
        """The program's own reject. If it fails, the program may rely on another delivery, so a nack follows."""
        try:
            await self.reject(reason, traceback)
        except Unavailable, OutcomeUnknown:
            self._unanswered = "nack", _failure_fields(reason, traceback)
            raise

    async def transact(self, operations: Sequence[Operation], result: bytes | None) -> Transacted:
        results = {} if result is None else {"results": [msgspec.Raw(result)]}
        self._advance_to(LeaseState.SETTLING)
        try:
            ack = {"ack": {"queue": self.queue, "receipts": [self.receipt], **results}}
            with only_in(self.cluster):
                response = await self.keeper.transact([ack, *operations])
        except OutcomeUnknown, asyncio.CancelledError:  # a release has no effect if the transaction was applied
            self._unanswered = "release", {}
            raise
        except Exception as error:  # the transaction was not applied
            self._after_refusal()
            if _is_too_late(error) or isinstance(error, ClusterLeft):
                raise self.too_late_error("ack") from error
            raise

        self.keeper.drop(self)
        self._state = LeaseState.ACKED
        self.acked_without_result = result is None
        return response

    async def _settle(self, verb: Verb, options: Mapping[str, Any], linger_seconds: float = 0.0) -> None:
        self.refuse_after_cancellation()
        self._advance_to(LeaseState.SETTLING)
        try:
            if self.record is not None and verb != "ack" and self.lost_reason is None:
                await self.record.flush(self)
            try:
                status = await self.keeper.settle(self, verb, options, linger_seconds)
            except CodecFailure as error:
                if verb == "ack":
                    raise
                # Nothing was sent. An expired lease would count as a crash, and would run a rejected job again.
                _log.warning("%s gets its %s without its reason: %s", self.subject, verb, error)
                options = {name: value for name, value in options.items() if name not in ("reason", "traceback")}
                status = await self.keeper.settle(self, verb, options, linger_seconds)
        except Refused:
            self._after_refusal()
            raise
        except Unavailable, OutcomeUnknown, asyncio.CancelledError:
            self._unanswered = verb, options
            raise

        self._unanswered = None
        self.keeper.drop(self)
        if status != "done":
            raise self.too_late_error(verb)
        self._advance_to(LeaseState.ACKED if verb == "ack" else LeaseState.SETTLED)

    def _advance_to(self, state: LeaseState) -> None:
        """A further settlement must not undo one that a node has confirmed."""
        self._state = max(self._state, state)

    def _after_refusal(self) -> None:
        """A refused request leaves the message unsettled, unless another request has settled it."""
        if self._state is LeaseState.SETTLING:
            self._state = LeaseState.IN_PROGRESS

    def too_late_error(self, verb: str) -> LeaseLost:
        why = f"its lease had expired{self.keeper.cause()}"
        if self._state >= LeaseState.SETTLED:
            why = "it was settled before"
        elif self.cluster is not None and self.cluster.is_left:
            why = "its lease is from a cluster that the client has left"
        return LeaseLost(f"{self.subject}: too late to {verb} it, {why}")

    # The `async with` blocks of the delivery

    def enter_block(self) -> None:
        """Raises LeaseLost."""
        self.expect_settlement_elsewhere()
        if self.cancellation.is_due:  # the work has not begun
            self.accept_cancellation()
        if self.lost_reason is not None:
            raise LeaseLost(self.lost_reason)

        task = asyncio.current_task(self.keeper.loop)
        assert task is not None
        self.scope.enter(task)

    def after_block(self) -> None:
        """Give up an unsettled lease if its outermost block has ended. Repeat a settlement that got no response."""
        if self._state >= LeaseState.SETTLED or self.scope.task is not None:
            return

        if self.is_cancelled and self._unanswered is None:
            self.keeper.release_cancelled(self)
        self.keeper.drop(self)  # a message that could not be settled is redelivered after its lease expires
        if self._unanswered is not None:
            verb, options = self._unanswered
            fields, result = split_result(options)
            action = Action(self.queue, verb, fields, cluster=self.cluster)
            self.keeper.settle_after_outage(action, self.receipt, result)

    # Losses and cancellations

    def lose(self, why: str) -> None:
        """Mark the lease as lost, and cancel the task that handles the message."""
        self.lost_reason = f"{self.subject}: {CANCELLED if self.is_cancelled else why}"
        self.cancellation.unshield()
        self.scope.interrupt()

    def on_cancelled(self, now: float) -> bool:
        """Called when an extension has found the message cancelled. Return whether a job still needs the lease."""
        self.cancellation.on_notice(now)
        if self._state is LeaseState.PREFETCHED or self.is_lost:
            return False

        if self.cancellation.is_due and self.scope.is_running:
            self.cancellation.before_interruption()
            self.lose(CANCELLED)
        return True

    def accept_cancellation(self) -> None:
        """Called in any thread when the job is about to learn of a cancellation, if there is one."""
        if not self.is_cancelled or self.is_lost or self.is_settling:
            return

        self.lost_reason = f"{self.subject}: {CANCELLED}"
        has_visible_end = self.scope.is_open or self.cancellation.is_shielded
        if not has_visible_end and self.keeper.loop is not None:
            with suppress(RuntimeError):  # the event loop is already closed
                self.keeper.loop.call_soon_threadsafe(self.keeper.release_cancelled, self)

    def reveal_loss(self) -> bool:
        """Return `is_lost` for the job, which thereby learns of a cancellation."""
        self.accept_cancellation()
        return self.lost_reason is not None

    def refuse_after_cancellation(self) -> None:
        """A job that knows of its cancellation keeps its lease only to exclude other jobs, until its block ends."""
        if self.has_accepted_cancellation:
            raise LeaseLost(self.lost_reason)

    def shield(self) -> None:
        """Called before work that a cancellation does not interrupt, and after work whose ack it must not prevent."""
        if self.lost_reason is None:
            self.cancellation.shield()

    def unshield(self) -> bool:
        """Called after such work, unless it has succeeded. Return whether a cancellation now interrupts the block."""
        self.cancellation.unshield()
        must_stop = self.is_cancelled and not self.is_settling
        if must_stop:
            self.lose(CANCELLED)
        return must_stop

    # Methods for a worker

    def mark_as_job(self) -> None:
        self.is_job = True

    def limit_guard(self, seconds: float) -> None:
        """See `Leases.limit_guard`."""
        if self.guard_slot is not None:
            self.keeper.limit_guard(self, seconds)

    def set_progress_listener(self, listener: ProgressListener | None) -> None:
        self._progress_listener = listener

    def mark_unstoppable(self) -> None:
        self.is_unstoppable = True

    def precede_return(self, hook: Callable[[], Awaitable[None]] | None) -> None:
        self.before_return = hook

    def intercept_nack(self, interceptor: NackInterceptor | None) -> None:
        """Pass the next nack to the interceptor first, which may reject a message that has no retries left."""
        self._nack_interceptor = interceptor

    def set_default_nack_reason(self, reason: str) -> None:
        self._default_nack_reason = reason


def _failure_fields(reason: str | None, traceback: str | None) -> dict[str, str | None]:
    return {
        "reason": None if reason is None else _truncate_reason(reason),
        "traceback": tracebacks.truncate(without_secrets(traceback)) if traceback else None,
    }


def _truncate_reason(reason: str) -> str:
    """Hide the secrets of a reason's URLs, and truncate it to the number of bytes that a node stores."""
    return start_without_secrets(reason).encode(errors="replace")[:REASON_BYTES_MAX].decode(errors="ignore")


def _is_too_late(error: Exception) -> bool:
    """Return whether a transaction was refused because the lease of its first operation, the ack, was gone."""
    refusals = error.fields.get("operations", []) if isinstance(error, Refused) else []
    return any(refusal.get("operation") == 0 and refusal.get("type") == "gone" for refusal in refusals)
