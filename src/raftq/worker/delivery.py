"""The delivery object that a worker passes to a handler.

In the worker's event loop, the methods of a `HandlerDelivery` must be awaited. In a handler's thread they block until
they are done.
"""

import functools
import sys
from collections.abc import Awaitable, Callable, Coroutine, Generator
from typing import Any, NoReturn

from raftq.client.consuming.current_delivery import current_delivery as _current_delivery
from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.encoding.tracebacks import traceback_of
from raftq.client.errors import LeaseLost, failure_text
from raftq.client.errors import Rejected as Rejected
from raftq.client.sync import SyncDelivery
from raftq.worker.job_state import job_of
from raftq.worker.worker_loop import WorkerLoop

#: Texts for the error that is raised when a handler uses its delivery as if it were the message body. Users of other
#: task queues expect an untyped parameter to receive the body.
_NOT_THE_BODY = "this is the delivery, not its body"
_TAKE_THE_BODY = "Use `.body`, or annotate the parameter of the handler with the type of the body, as `order: dict`"
#: The methods with which a handler reports a failure itself -> the `error.type` of its span.
_FAILURES = {"nack": "nacked", "reject": "rejected", "release": "released"}
#: The methods that record the exception being handled, if the handler gives no reason.
_RECORD_ERRORS = ("nack", "reject")
#: The methods whose return tells a job that it still has its lease.
_CONFIRMATIONS = ("extend", "report")


class CompletedAwaitable:
    """A coroutine-like object for work that is already done.

    Awaiting it is optional, and returns `_await_result()` at once.
    """

    __slots__ = ()

    def _await_result(self) -> Any:
        return None

    def send(self, _value: Any) -> NoReturn:
        raise StopIteration(self._await_result())

    def throw(self, *error: Any) -> NoReturn:
        raise error[0]

    def close(self) -> None: ...

    def __await__(self) -> Generator[Any, Any, Any]:
        yield from ()
        return self._await_result()


def _in_any_thread(method: Callable[..., Coroutine[Any, Any, Any]]) -> Any:
    @functools.wraps(method)
    def call(self: HandlerDelivery, *arguments: Any, **options: Any) -> Any:
        self.was_called = True
        result = self.call_method(method, arguments, self.with_handled_error(method.__name__, options))
        return CompletedAwaitable() if result is None else result

    return call


def _noting_reads(name: str) -> Any:
    """Return a property for `signal` or `timed_out`, which notes that the job has read it."""

    def read(self: HandlerDelivery) -> Any:
        job_of(self).was_signal_read = True
        return vars(self).get(name, getattr(Delivery, name))

    def write(self: HandlerDelivery, value: Any) -> None:
        vars(self)[name] = value

    return property(read, write)


class HandlerDelivery(Delivery):
    """A delivery whose methods work both in the event loop and in threads.

    It shares its attributes with the delivery that it wraps. Only the slots belong to one call of the handler.
    """

    __slots__ = ("_is_interrupted", "_outer_error", "_wrapped", "is_revoked", "was_called")

    def __init__(self, wrapped: Delivery, loop: WorkerLoop) -> None:
        self.__dict__ = wrapped.__dict__
        self._wrapped = wrapped
        job_of(wrapped).loop = loop
        #: True once the handler has called a method that settles the message or extends its lease.
        self.was_called = False
        self._is_interrupted = False
        self.is_revoked = False
        #: Not an error of the job: the program may run the whole worker in an `except` block.
        self._outer_error = sys.exception()

    @property
    def lost(self) -> bool:
        return self.is_revoked or super().lost

    @property
    def cancelled(self) -> bool:
        """What a revoked call learns does not concern the message's next call."""
        return self._lease.is_cancelled if self.is_revoked else super().cancelled

    @property
    def is_lease_lost(self) -> bool:
        """For raftq's own code that also runs in a handler process. Unlike `lost`, this tells the job nothing."""
        return self._lease.is_lost

    signal = _noting_reads("signal")
    timed_out = _noting_reads("timed_out")

    def mark_interrupted(self) -> None:
        """Called when the worker cancels the call. The end of the call's own `async with` then settles nothing."""
        self._is_interrupted = True

    def revoke(self) -> None:
        """Take the message away from a call that has failed or was interrupted, unless the call has settled it.

        The call's threads and tasks may still be running, so the worker does this before its own nack or release.
        """
        self.is_revoked = not self.settling
        self._lease.intercept_nack(None)

    def check_revocation(self) -> None:
        if self.is_revoked:
            why = "the worker has taken it back, because its job has timed out, failed or was stopped"
            raise LeaseLost(self._lease.lost_reason or f"{self._lease.subject}: {why}")

    @staticmethod
    def of(delivery: Delivery | None) -> HandlerDelivery | None:
        """Return the delivery in the form in which its handler has it. Return None if no handler has got it."""
        if delivery is None or isinstance(delivery, HandlerDelivery):
            return delivery
        loop = job_of(delivery).loop
        return None if loop is None else HandlerDelivery(delivery, loop)

    @property
    def is_in_event_loop(self) -> bool:
        """Whether the caller must await the methods. A child process has no event loop of the worker."""
        loop = job_of(self).loop
        return loop is not None and loop.is_current_thread

    def _worker_loop(self) -> WorkerLoop:
        loop = job_of(self).loop
        assert loop is not None
        return loop

    def call_method(self, method: Callable[..., Any], arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
        """Call a method of the wrapped delivery.

        In the event loop, return its coroutine; in another thread, wait for its result.
        """
        if method not in _CHECKPOINT_WRITES:  # the retry can skip a step that was finished just in time
            self.check_revocation()
        if method.__name__ in _CONFIRMATIONS:
            coroutine = self._confirm(functools.partial(method, self._wrapped, *arguments, **options))
            # For the error about a missing `await`.
            coroutine.__qualname__ = method.__qualname__  # type: ignore[attr-defined]
        else:
            coroutine = method(self._wrapped, *arguments, **options)
        _note_failure(self._wrapped, method.__name__, options)
        loop = self._worker_loop()
        return coroutine if loop.is_current_thread else loop.run(coroutine)

    def with_handled_error(self, method: str, options: dict[str, Any]) -> dict[str, Any]:
        """Give a nack or reject without a reason the exception that its caller is handling, as if it were raised."""
        error = sys.exception()
        lacks_reason = method in _RECORD_ERRORS and options.get("reason") is None
        if not lacks_reason or error is None or error is self._outer_error:
            return options

        traceback = options.get("traceback")
        if traceback is None:
            find_traceback = job_of(self).find_traceback
            traceback = traceback_of(error) if find_traceback is None else find_traceback(self, error)
        return options | {"reason": failure_text(error), "traceback": traceback}

    async def _confirm(self, request: Callable[[], Awaitable[None]]) -> None:
        await request()
        self.check_revocation()

    ack = _in_any_thread(Delivery.ack)
    nack = _in_any_thread(Delivery.nack)
    release = _in_any_thread(Delivery.release)
    reject = _in_any_thread(Delivery.reject)
    extend = _in_any_thread(Delivery.extend)
    report = _in_any_thread(Delivery.report)
    transact = _in_any_thread(Delivery.transact)
    results = _in_any_thread(Delivery.results)

    def __getitem__(self, key: Any) -> NoReturn:
        raise TypeError(f"{_NOT_THE_BODY}: it has no [{key!r}]. {_TAKE_THE_BODY}")

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(f"{_NOT_THE_BODY}: it has no {name!r}. {_TAKE_THE_BODY}", name=name, obj=self)

    def finish(self) -> None:
        """Keep the lease alive past the job's timeout until the message is settled. See `Leases.finish`.

        Called by the worker, in any thread, when the handler function has returned.
        """
        lease = self._lease
        if lease.guard_slot is not None:
            lease.keeper.finish(lease)

    def for_threads(self) -> SyncDelivery:
        return _ThreadDelivery(self, self._wrapped, self._worker_loop())


async def begin_checkpoint(delivery: Delivery, name: str, failed: list[str]) -> bytes | None:
    lease = lease_of(delivery)
    lease.accept_cancellation()  # not at a save, which may follow the job's last work
    lease.check_held()
    with lease.storing_progress():
        return await lease.progress_record().begin(lease, name, failed)


async def save_checkpoint(delivery: Delivery, name: str, result: bytes, is_committed: bool = True) -> None:
    lease = lease_of(delivery)
    with lease.storing_progress():
        await lease.progress_record().save(lease, name, result, is_committed=is_committed)


async def commit_checkpoint(delivery: Delivery, name: str) -> None:
    lease = lease_of(delivery)
    with lease.storing_progress():
        await lease.progress_record().commit(lease, name)


_CHECKPOINT_WRITES: tuple[Callable[..., Any], ...] = (save_checkpoint, commit_checkpoint)
_CHECKPOINT_CALLS = {each.__name__: each for each in (begin_checkpoint, *_CHECKPOINT_WRITES)}


def method_named(name: str) -> Callable[..., Any]:
    """Return the function for `HandlerDelivery.call_method` whose name a handler process has sent."""
    return _CHECKPOINT_CALLS.get(name) or getattr(Delivery, name)


def _note_failure(delivery: Delivery, method: str, options: dict[str, Any]) -> None:
    if method in _FAILURES and (method != "release" or options.get("reason") is not None):
        job = job_of(delivery)
        job.own_failure = job.own_failure or _FAILURES[method]


def _for_handler(method: Callable[..., Any]) -> Any:
    """Give a method of `SyncDelivery` the checks of `HandlerDelivery.call_method`."""

    @functools.wraps(method)
    def call(self: _ThreadDelivery, *arguments: Any, **options: Any) -> Any:
        self._handler_delivery.check_revocation()
        _note_failure(self._wrapped, method.__name__, options)
        result = method(self, *arguments, **self._handler_delivery.with_handled_error(method.__name__, options))
        if method.__name__ in _CONFIRMATIONS:
            self._handler_delivery.check_revocation()
        return result

    return call


class _ThreadDelivery(SyncDelivery):
    def __init__(self, delivery: HandlerDelivery, wrapped: Delivery, loop: WorkerLoop) -> None:
        super().__init__(wrapped, loop)
        self._handler_delivery = delivery

    @property
    def lost(self) -> bool:
        return self._handler_delivery.lost

    @property
    def cancelled(self) -> bool:
        return self._handler_delivery.cancelled

    @property
    def signal(self) -> Any:
        return self._handler_delivery.signal

    @property
    def timed_out(self) -> bool:
        return bool(self._handler_delivery.timed_out)

    ack = _for_handler(SyncDelivery.ack)
    nack = _for_handler(SyncDelivery.nack)
    release = _for_handler(SyncDelivery.release)
    reject = _for_handler(SyncDelivery.reject)
    extend = _for_handler(SyncDelivery.extend)
    report = _for_handler(SyncDelivery.report)
    transact = _for_handler(SyncDelivery.transact)
    __enter__ = _for_handler(SyncDelivery.__enter__)
    __exit__ = _for_handler(SyncDelivery.__exit__)


def failure_of(delivery: Delivery, error: BaseException | None) -> BaseException | str | None:
    """Return how a job has failed, for its span. error: what the handler has raised."""
    return error if error is not None or lease_of(delivery).is_acked else job_of(delivery).own_failure


def current_delivery() -> SyncDelivery | None:
    """Return the delivery of the running job, or None outside a job, as in a direct call of a task.

    Example::

        if delivery := current_delivery():
            delivery.report({"rows": 500})
    """
    delivery = HandlerDelivery.of(_current_delivery.get())
    return None if delivery is None else delivery.for_threads()


def current_async_delivery() -> Delivery | None:
    """Like `current_delivery`, for async code, which awaits the methods of the delivery."""
    return HandlerDelivery.of(_current_delivery.get())
