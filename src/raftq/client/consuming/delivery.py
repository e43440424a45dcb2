"""`Delivery`: a leased message in the hands of a program, with the methods to ack, nack, release or reject it.

It is the public view: it has the message's fields, validates arguments, and calls its `Lease`, which has all state.
"""

from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from types import TracebackType
from typing import Any, NoReturn

from raftq.client.consuming.lease import Lease
from raftq.client.encoding import tracebacks
from raftq.client.encoding.codec import CodecFailure, PayloadCodec
from raftq.client.errors import (
    LeaseLost,
    NotFound,
    RaftqError,
    Rejected,
    is_foreign,
    one_line,
)
from raftq.client.models import Attribute, DeadLetter, FailedJob, LeasedMessage, Parts, Transacted, split_progress
from raftq.client.pauses import (
    PauseLength,
    asks_for_group_pause,
    pause_fields,
    pause_length_seconds,
    requested_pause_seconds,
)
from raftq.client.transactions import Operation
from raftq.client.validation import check_list, check_seconds
from raftq.client.values import columns
from raftq.client.values.hand_over import HandedOver
from raftq.requests import FAILURE_ATTRIBUTE


class UnstorableValue(Rejected, ValueError, TypeError):
    """A result or a report cannot be stored. Unless the job catches this, it ends as a dead letter."""


class Delivery:
    """A leased message, with methods to settle it.

    `async with delivery:` acks the message at the end of the block. If the block raises, the message is nacked with the
    error as the reason, and the error propagates. If the task is cancelled, the message is released. Nothing is done if
    the block has settled the message itself. `PauseQueue` propagates too, after a release that pauses the queue.

    The lease is extended automatically while this object exists. If the lease is lost anyway, the block is cancelled
    and raises LeaseLost, since another program may have the message. (A thread cannot be cancelled: its block raises
    LeaseLost at the end.)

    If the message is cancelled, the block is cancelled too, and keeps the lease until it has ended. A thread goes on,
    and its message is acked, unless it has seen `lost`, `cancelled` or LeaseLost.
    """

    #: Name of the queue from which the message was leased.
    queue: str
    #: The id that the enqueue returned.
    id: str
    #: Any JSON value, or bytes.
    body: Any
    #: Named values that the producer sent with the body.
    attributes: dict[str, Attribute]
    #: The group key, or None.
    group: str | None
    #: From 0 to 9. Messages with a higher priority are delivered first.
    priority: int
    #: Number of times the message was delivered, including this delivery.
    deliveries: int
    #: Number of earlier deliveries that were nacked or whose lease expired.
    failures: int
    #: When the message was enqueued, in milliseconds since the Unix epoch.
    enqueued_at_ms: int
    #: When the message expires, by its `expires_seconds` or its queue's retention, or None. After that time, this
    #: delivery can still be acked, but there is no retry.
    expires_at_ms: int | None
    #: Where the message came from and why, if it is a dead letter from another queue. Otherwise None.
    dead_letter: DeadLetter | None
    #: The reason of the last nack, if it gave one.
    nack_reason: str | None
    #: The last progress that an earlier attempt sent with `report`, or None.
    progress: Any
    #: Fencing token. It increases with every lease, so a store that remembers the highest value can refuse stale
    #: workers.
    fence: int
    #: Name of the batch that the message is a part of. Pass it to `enqueue` to add more parts.
    batch: str | None
    #: True if a batch or a follow-up message needs the job's result. A worker then always sends the result with the
    #: ack.
    needs_result: bool
    #: The value of the signal for which the message has waited. None after a timeout, and without `wait_for`.
    signal: Any = None
    #: True if the message had `wait_for`, and its delay has ended without the signal.
    timed_out: bool = False
    #: In a worker: True if an ordinary failure would end the job, instead of retrying it. It is only a hint: after a
    #: crash or a shutdown, the last attempt can be repeated. To act on every final failure, use an error callback.
    is_last_attempt: bool = False

    #: The value of `failed`. It is decoded at once, because a handler's process has no access to the codec.
    _failed: FailedJob | None = None
    #: True in the `HandlerDelivery` of a call that the worker has cancelled.
    _is_interrupted = False
    #: The worker's `JobState`, which the client never reads.
    _job_state: object = None

    def __init__(self, message: LeasedMessage, lease: Lease) -> None:
        self._lease = lease
        self.queue = lease.queue
        self.id = message.id
        self.body = message.body
        self.attributes = message.attributes
        self.group = message.group
        self.priority = message.priority
        self.deliveries = message.deliveries
        self.failures = message.failures
        self.enqueued_at_ms = message.enqueued_at_ms
        self.dead_letter = message.dead_letter
        self.expires_at_ms = message.expires_at_ms
        self.nack_reason = message.nack_reason
        self.progress = message.progress
        self.fence = message.fence
        if self.progress is not None:
            self.progress = split_progress(self.progress)[1]
        self.batch = message.batch
        self.needs_result = message.needs_result
        if message.wait_for is not None:
            self.signal = message.signal
            self.timed_out = message.signal is None
        if FAILURE_ATTRIBUTE in message.attributes:
            self._failed = _failed_job(message.attributes, lease.keeper.coding)

    def __repr__(self) -> str:
        return f"<Delivery {self.id} of {self.queue}, number {self.deliveries}>"

    @property
    def receipt(self) -> str:
        """Proof of this lease. With it, any client can settle the message."""
        return self._lease.reveal_receipt()

    @property
    def parts(self) -> Parts | None:
        """The outcome counts of the batch, or of the single message, that this message follows.

        None if it is not a follow-up message.
        """
        attributes: dict[str, Any] = self.attributes
        if "batch_acked" not in attributes:
            return None
        counts = [attributes.get(f"batch_{outcome}", 0) for outcome in ("acked", "cancelled", "lost")]
        return Parts(attributes.get("batch"), *counts)

    @property
    def failed(self) -> FailedJob | None:
        """For an error callback: the queue, id and reason of the job that has failed its chain, or has cancelled a
        batch with `dead="cancel"`.

        None for all other messages, and if the job's queue was purged or deleted.
        """
        return self._failed

    async def results(self) -> list[Any]:
        """Return the result of each part of the batch that this message follows, in the order of the parts.

        Raises:
            ValueError: The message follows no batch.
            Refused: The batch's `result_seconds` have passed.
        """
        if self.parts is None or self.parts.batch is None:
            raise ValueError(f"message {self.id} of {self.queue} follows no batch")
        try:
            return await self._lease.keeper.results(self.parts.batch)
        except NotFound as error:
            if is_foreign(error):
                raise
            detail = f"The results of the batch {self.parts.batch} are gone: run it again with longer result_seconds."
            raise NotFound(error.status, {**error.fields, "detail": detail}) from error

    @property
    def lost(self) -> bool:
        """Whether the job should stop: the message was cancelled, or its lease has expired or may have expired, so that
        another program may have the message.
        """
        return self._lease.reveal_loss()

    @property
    def cancelled(self) -> bool:
        """Whether the message is known to be cancelled, so that no other attempt will follow.

        A job that has seen this or `lost` as True is no longer acked, since it may have skipped work.
        """
        is_cancelled = self._lease.is_cancelled  # read once, since the event loop may set it while a thread is here
        if is_cancelled:
            self._lease.accept_cancellation()
        return is_cancelled

    @property
    def settling(self) -> bool:
        """Whether `ack`, `nack`, `release` or `reject` was called."""
        return self._lease.is_settling

    async def ack(self, *, result: Any = None) -> None:
        """Ack the message: its work is done.

        Args:
            result: The job's result, a JSON value of up to 64 KiB. A queue with `result_seconds` stores it.

        Raises:
            LeaseLost: The lease has expired, so another program may have the message. Or the job has learned that the
                message was cancelled.
            Unavailable: No node accepted the request in time.
            OutcomeUnknown: The response was lost.
        """
        await self._lease.ack_or_release(encode_result(self, result))

    async def nack(
        self, *, delay_seconds: float | None = None, reason: str | None = None, traceback: str | None = None
    ) -> None:
        """Return the message to the queue and count a failure. Raises the same errors as `ack`.

        Args:
            delay_seconds: Time until the message is ready again. The default is the queue's `backoff`.
            reason: Why the work failed. The first 1,024 bytes are stored with the message until its next failure.
                In a worker, the default is the exception that is being handled.
            traceback: Where the work failed. If this nack dead-letters the message, the last 1,024 bytes are stored.
        """
        check_seconds(delay_seconds=delay_seconds)
        await self._lease.nack(delay_seconds, reason, traceback)

    async def release(
        self,
        *,
        delay_seconds: float | None = None,
        pause_seconds: PauseLength | None = None,
        pause_group: bool = False,
        reason: str | None = None,
    ) -> None:
        """Return the message to the queue without counting a failure. Raises the same errors as `ack`.

        Args:
            delay_seconds: Time until the message is ready again.
            pause_seconds: Also pause the queue for this time, as `PauseQueue` does.
            pause_group: With `pause_seconds`, pause only the message's group.
            reason: Why the work failed, if it did. No retry is used, but statistics and `raftq why` show the failure.
        """
        check_seconds(delay_seconds=delay_seconds)
        pause = None if pause_seconds is None else pause_length_seconds(pause_seconds)
        options = pause_fields(self.queue, self.group, delay_seconds, pause, pause_group=pause_group)
        await self._lease.release(options, reason)

    async def reject(self, *, reason: str | None = None, traceback: str | None = None) -> None:
        """Dead-letter the message at once. It goes to the `dead_letter_queue`, or else to `QUEUE.dead`. Raises the
        same errors as `ack`.

        Args:
            reason: Why the message is rejected. The first 1,024 bytes are stored with the dead letter. In a worker,
                the default is the exception that is being handled.
            traceback: Where the work failed. The last 1,024 bytes are stored with the dead letter.
        """
        await self._lease.reject_or_nack(reason, traceback)

    async def extend(self) -> None:
        """Extend the lease now. The client does this periodically, so call it only to confirm the lease before an
        important step. Raises the same errors as `ack`.
        """
        await self._lease.extend()
        if self.lost:
            raise LeaseLost(self._lease.lost_reason)

    async def report(self, progress: Any) -> None:
        """Report the job's progress, and extend the lease. Raises the same errors as `ack`.

        Args:
            progress: A JSON value, which shares 16 KiB with the job's checkpoints. The client's `job` method shows it,
                and the next attempt gets it as `progress`.

        Raises:
            LeaseLost: The message was cancelled, or the lease has expired.

        Example::

            await delivery.report({"rows": 500})
        """
        try:
            with self._lease.storing_progress():
                await self._lease.progress_record().report(self._lease, progress)
        except (TypeError, ValueError) as error:
            may_recover = not self.failures or isinstance(error, CodecFailure)  # the report of a retry may fit
            if may_recover:
                raise
            raise UnstorableValue(str(error)) from error

        if self.lost:
            raise LeaseLost(self._lease.lost_reason)

    def heartbeat(self) -> None:
        """Show that the job makes progress, which restarts its `progress_timeout_seconds`.

        The call sends nothing, and waits for nothing. So it needs no `await`, and suits inner loops and any thread.
        """
        self._lease.heartbeat()

    async def transact(self, operations: Sequence[Operation], *, result: Any = None) -> Transacted:
        """Ack the message and apply further operations in one atomic transaction. Raises the same errors as `ack`.

        Args:
            operations: The operations, such as `Enqueue`, or messages from `handler.message(body)`.
            result: As for `ack`.

        Raises:
            Refused: An operation is not possible. The message then stays unsettled.
            LeaseLost: The message is known to be cancelled, so it must start no more work.

        Example::

            await delivery.transact([Enqueue("invoices", [NewMessage(body=1)])])
        """
        check_list("operations", operations, '[Enqueue("invoices", [NewMessage(body=1)])]')
        self._lease.accept_cancellation()
        self._lease.refuse_after_cancellation()
        return await self._lease.transact(operations, encode_result(self, result))

    def __enter__(self) -> NoReturn:
        raise TypeError("write `async with message:`. In a handler, omit the `with`: the worker settles the message")

    def __exit__(self, *_: object) -> None: ...

    async def __aenter__(self) -> Delivery:
        self._lease.enter_block()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        lease = self._lease
        if not lease.scope.is_open:
            # The worker has abandoned this task because it ignored its cancellation, and has taken over the message.
            raise lease.too_late_error("ack") from error

        is_cancelled_by_others = lease.scope.leave()
        try:
            if lease.lost_reason is not None:
                if error is None or isinstance(error, Exception) or not is_cancelled_by_others:
                    raise LeaseLost(lease.lost_reason) from error
            # An interrupted job may have caught its cancellation, so the worker's own block decides.
            elif not lease.is_settling and not self._is_interrupted:
                await self._settle_on_exit(error)
        finally:
            lease.after_block()

    async def _settle_on_exit(self, error: BaseException | None) -> None:
        """Settle the message by the outcome of the block that has just ended."""
        if error is None:
            await self._lease.ack()
        elif self._lease.scope.task is not None:
            return  # the error propagates to the outer block, which settles the message
        elif isinstance(error, Exception):
            pause_seconds = requested_pause_seconds(error)
            try:
                if pause_seconds:
                    await self.release(pause_seconds=pause_seconds, pause_group=asks_for_group_pause(error))
                else:
                    await self.nack(reason=one_line(error), traceback=tracebacks.traceback_of(error))
            except RaftqError as lost:
                verb = "released" if pause_seconds else "nacked"
                error.add_note(f"The message was not {verb}. It comes again after its lease has expired: {lost}")
        else:  # the task was cancelled
            self._lease.release_in_background()


#: Returns the lease of a delivery, for raftq's own code. A delivery in a handler process has none.
lease_of: Callable[[Delivery], Lease] = attrgetter("_lease")


def passes_result(delivery: Delivery) -> bool:
    """Return whether a next step gets the job's result."""
    return delivery.needs_result and (delivery.batch is None or lease_of(delivery).has_next_steps)


def encode_result(delivery: Delivery, result: Any) -> bytes | None:
    """Return a result in the form that a lease sends.

    Raises UnstorableValue, since a retry would repeat finished work. Only a codec may recover.
    """
    if result is None:
        return None

    try:
        if passes_result(delivery) and type(result) is not HandedOver:
            columns.refuse_expired(columns.rows_in(result))
        return lease_of(delivery).keeper.coding.encode_result(result, is_needed=delivery.needs_result)
    except CodecFailure:
        raise
    except (TypeError, ValueError) as error:
        raise UnstorableValue(str(error)) from error


def _failed_job(attributes: Mapping[str, Attribute], coding: PayloadCodec) -> FailedJob | None:
    fields = str(attributes[FAILURE_ATTRIBUTE]).split(" ", 2)
    if len(fields) < 3 or "batch_acked" not in attributes:  # the producer has chosen the same name
        return None
    return FailedJob(fields[0], fields[1], coding.decode_reason(fields[2]))
