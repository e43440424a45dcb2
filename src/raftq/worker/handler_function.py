"""`HandlerFunction`: tells type checkers the methods of a decorated function, such as `enqueue`."""

from collections.abc import Coroutine, Iterable, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any, ParamSpec, Protocol, TypedDict, TypeVar, Unpack, overload

from raftq.client.consuming.delivery import Delivery
from raftq.client.models import Attribute, BatchName, EnqueuedMessage, NextMessage, Then
from raftq.client.operations.signals import SignalOutcome
from raftq.client.producing.watch import JobWatch
from raftq.client.sync import SyncDelivery
from raftq.requests import DedupUntil, When

P = ParamSpec("P")
#: Declared, because mypy would infer that `HandlerFunction` is invariant.
R_co = TypeVar("R_co", covariant=True)


class _NoArgs[R](Protocol):
    def __call__(self) -> R: ...


class _OneArg[A, R](Protocol):
    def __call__(self, first: A, /) -> R: ...


class _TwoArgs[A, B, R](Protocol):
    def __call__(self, first: A, second: B, /) -> R: ...


class _Returning[R](Protocol):
    def __call__(self, *args: Any, **kwargs: Any) -> R: ...


if TYPE_CHECKING:

    class _AnyDelivery(SyncDelivery, Delivery):  # type: ignore[misc, override]
        """For type checking only: matches a parameter annotated as either `Delivery` or `SyncDelivery`."""

    class AwaitableMessage(EnqueuedMessage, Coroutine[Any, Any, EnqueuedMessage]):
        """What `enqueue` of an async handler returns. Plain code uses it as it is, and async code may await it."""

    class AwaitableMessages(list[EnqueuedMessage], Coroutine[Any, Any, list[EnqueuedMessage]]):
        """The same for `enqueue_many`."""

    class AwaitableBool(int, Coroutine[Any, Any, bool]):
        """The same for `cancel`."""


_AsyncResult = Coroutine[Any, Any, Any]
type _Bodies[B] = Iterable[B | NextMessage]


class BulkOptions(TypedDict, total=False):
    """Options that all messages of one `enqueue_many` call can share."""

    attributes: Mapping[str, Attribute] | None
    group: str | None
    priority: int
    delay_seconds: float | None
    expires_seconds: float | None
    wait_for: str | None
    batch: BatchName | None
    then: Then
    eta: datetime | None


class EnqueueManyOptions(BulkOptions, total=False):
    """The options of `enqueue_many`. With `atomic=False`, it takes any number of messages."""

    atomic: bool


class Options(BulkOptions, total=False):
    """The arguments of `Queue.enqueue`, without the body."""

    dedup_id: str | None
    dedup_until: DedupUntil | None
    replace_key: str | None


class NextOptions(Options, total=False):
    """The options of a follow-up message: the fields of `NextMessage`, without its queue and its body."""

    when: When | None


class HandlerFunction(Protocol[P, R_co]):
    """The function that `Worker.handler` decorates, with additional methods such as `enqueue` and `result`. Any
    program that imports the function can call these methods.

    Example::

        send.enqueue("ada", delay_seconds=60)
        await send.aenqueue("bob")
        shrink.enqueue("cat.png", then=[publish.with_result()])
    """

    __name__: str

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co: ...

    def result(self, message_id: str, /, *, wait_seconds: float = 0.0) -> R_co:
        """Return the function's result for the message with this id, converted to the annotated return type.

        If the function is async, await this call. The handler needs `result_seconds`.

        Raises:
            JobFailed: The message is dead.
            TimeoutError: The job is not done within `wait_seconds`.
            NotFound: The result is no longer stored.
        """
        ...

    @overload
    def results[B](  # type: ignore[overload-overlap] # the first one that fits counts
        self: _Returning[Coroutine[Any, Any, B]], message_ids: Sequence[str], /, *, wait_seconds: float = 0.0
    ) -> Coroutine[Any, Any, list[B]]: ...
    @overload
    def results[B](self: _Returning[B], message_ids: Sequence[str], /, *, wait_seconds: float = 0.0) -> list[B]:
        """Wait for the results of many messages, and return them in the order of their ids.

        For the first message without a result, raises the same error as `result`. Use the client's `jobs` method to
        see each outcome.

        Args:
            message_ids: The ids of the messages.
            wait_seconds: How long to wait for all of them.
        """
        ...

    @overload
    async def aresult[B](
        self: _Returning[Coroutine[Any, Any, B]], message_id: str, /, *, wait_seconds: float = 0.0
    ) -> B: ...
    @overload
    async def aresult[B](self: _Returning[B], message_id: str, /, *, wait_seconds: float = 0.0) -> B:
        """Like `result`, with the same `message_id` and `wait_seconds`, for async code such as a view. Await it whether
        or not the handler is async. It occupies no thread while it waits.
        """
        ...

    @overload
    async def aresults[B](
        self: _Returning[Coroutine[Any, Any, B]], message_ids: Sequence[str], /, *, wait_seconds: float = 0.0
    ) -> list[B]: ...
    @overload
    async def aresults[B](self: _Returning[B], message_ids: Sequence[str], /, *, wait_seconds: float = 0.0) -> list[B]:
        """Like `results`, with the same `message_ids` and `wait_seconds`, for async code. Await it whether or not the
        handler is async.
        """
        ...

    def watch(self, message_id: str, /, *, poll_seconds: float = 1.0) -> JobWatch:
        """Yield the `Job` of the message with this `message_id` now, and again whenever its state or progress has
        changed. The last item is its outcome: `acked` or `dead`. The handler needs `result_seconds`.

        Iterate with `async for`, which occupies no thread, or outside of an event loop with `for`. The outcome is seen
        at once, and other changes within `poll_seconds`. `job.result` is the stored JSON value: `result` converts it.

        Args:
            poll_seconds: How often to poll for changes other than the outcome. At least 0.05.

        Raises:
            NotFound: There is no such message, or its outcome is no longer stored.

        Example::

            async for job in export.watch(message.id):
                print(job.state, job.progress)
        """
        ...

    @overload
    def cancel(self: _Returning[_AsyncResult], message_id: str, /) -> AwaitableBool: ...
    @overload
    def cancel(self: _Returning[Any], message_id: str, /) -> bool:
        """Cancel the message with this `message_id`, so that it is not delivered again. Call it in plain code, whether
        or not the function is async. In async code, await `acancel` instead.

        Return True if the message was waiting and is now removed. Return False if its job is running: the job is told
        to stop, but may still succeed.

        Raises:
            Refused: The job has already succeeded.
            NotFound: There is no such message.
        """
        ...

    async def acancel(self, message_id: str, /) -> bool:
        """Like `cancel`, with the same `message_id`, for async code. Await it whether or not the handler is async."""
        ...

    def signal(
        self, name: str, value: Any = True, *, keep_seconds: float | None = None, request_id: str | None = None
    ) -> SignalOutcome:
        """Call the client's `signal` for this handler's queue, with the same `name`, `value`, `keep_seconds` and
        `request_id`. In async code, use `asignal`.

        In Django's `atomic()`, the signal is sent after the commit, and comparing its outcome raises RuntimeError.
        """
        ...

    async def asignal(
        self, name: str, value: Any = True, *, keep_seconds: float | None = None, request_id: str | None = None
    ) -> SignalOutcome:
        """Like `signal`, with the same `name`, `value`, `keep_seconds` and `request_id`, for async code."""
        ...

    def with_result(self, **options: Unpack[NextOptions]) -> NextMessage:
        """Like `message`, and with the same `options`, but the body will be the result of the preceding job."""
        ...

    @overload
    def message(self: _NoArgs[Any], **options: Unpack[NextOptions]) -> NextMessage: ...
    @overload
    def message(self: _OneArg[_AnyDelivery, Any], body: Any = None, **options: Unpack[NextOptions]) -> NextMessage: ...
    @overload
    def message[B](self: _TwoArgs[_AnyDelivery, B, Any], body: B, **options: Unpack[NextOptions]) -> NextMessage: ...
    @overload
    def message[B](self: _TwoArgs[B, _AnyDelivery, Any], body: B, **options: Unpack[NextOptions]) -> NextMessage: ...
    @overload
    def message[B](self: _OneArg[B, Any], body: B, **options: Unpack[NextOptions]) -> NextMessage:
        """Return a message for the function without sending it: for `then`, a schedule, a transaction or
        `enqueue_many`.

        Args:
            body: The argument of the function.
            **options: The options of `enqueue`, and `when`: "succeeded" (the default after a message), "failed" for
                an error callback, or "always" (the default after a batch, unless it is cancelled or never closed).
                A message in `then` cannot have an eta, a dedup id or a replace key.
        """
        ...

    @overload
    def enqueue(self: _NoArgs[_AsyncResult], **options: Unpack[Options]) -> AwaitableMessage: ...
    @overload
    def enqueue(
        self: _OneArg[Delivery, _AsyncResult], body: Any = None, **options: Unpack[Options]
    ) -> AwaitableMessage: ...
    @overload
    def enqueue[B](
        self: _TwoArgs[Delivery, B, _AsyncResult], body: B, **options: Unpack[Options]
    ) -> AwaitableMessage: ...
    @overload
    def enqueue[B](
        self: _TwoArgs[B, Delivery, _AsyncResult], body: B, **options: Unpack[Options]
    ) -> AwaitableMessage: ...
    @overload
    def enqueue[B](self: _OneArg[B, _AsyncResult], body: B, **options: Unpack[Options]) -> AwaitableMessage: ...
    @overload
    def enqueue(self: _NoArgs[Any], **options: Unpack[Options]) -> EnqueuedMessage: ...
    @overload
    def enqueue(self: _OneArg[_AnyDelivery, Any], body: Any = None, **options: Unpack[Options]) -> EnqueuedMessage: ...
    @overload
    def enqueue[B](self: _TwoArgs[_AnyDelivery, B, Any], body: B, **options: Unpack[Options]) -> EnqueuedMessage: ...
    @overload
    def enqueue[B](self: _TwoArgs[B, _AnyDelivery, Any], body: B, **options: Unpack[Options]) -> EnqueuedMessage: ...
    @overload
    def enqueue[B](self: _OneArg[B, Any], body: B, **options: Unpack[Options]) -> EnqueuedMessage:
        """Enqueue a message for the function. When this returns, a majority of the nodes has it on disk.

        Call it in plain code, whether or not the function is async. In async code, await `aenqueue` instead: inside an
        event loop, `enqueue` raises RuntimeError or, if the function is async, sends nothing until it is awaited.

        In a Django transaction, the message waits in the outbox until the commit, and has no id. Without an outbox, the
        call raises Django's TransactionManagementError, and nothing is sent.

        Args:
            body: The argument of the function. Omit it if the function takes no body.
            **options: The options of `Queue.enqueue`.

        Raises:
            TypeError: The function does not accept the body.
        """
        ...

    @overload
    async def aenqueue(self: _NoArgs[Any], **options: Unpack[Options]) -> EnqueuedMessage: ...
    @overload
    async def aenqueue(
        self: _OneArg[_AnyDelivery, Any], body: Any = None, **options: Unpack[Options]
    ) -> EnqueuedMessage: ...
    @overload
    async def aenqueue[B](
        self: _TwoArgs[_AnyDelivery, B, Any], body: B, **options: Unpack[Options]
    ) -> EnqueuedMessage: ...
    @overload
    async def aenqueue[B](
        self: _TwoArgs[B, _AnyDelivery, Any], body: B, **options: Unpack[Options]
    ) -> EnqueuedMessage: ...
    @overload
    async def aenqueue[B](self: _OneArg[B, Any], body: B, **options: Unpack[Options]) -> EnqueuedMessage:
        """Like `enqueue`, with the same `body` and `options`, for async code such as a view. Await it whether or
        not the handler is async.
        """
        ...

    @overload
    def enqueue_many(
        self: _NoArgs[_AsyncResult], bodies: _Bodies[None], **options: Unpack[EnqueueManyOptions]
    ) -> AwaitableMessages: ...
    @overload
    def enqueue_many(
        self: _OneArg[Delivery, _AsyncResult], bodies: Iterable[Any], **options: Unpack[EnqueueManyOptions]
    ) -> AwaitableMessages: ...
    @overload
    def enqueue_many[B](
        self: _TwoArgs[Delivery, B, _AsyncResult], bodies: _Bodies[B], **options: Unpack[EnqueueManyOptions]
    ) -> AwaitableMessages: ...
    @overload
    def enqueue_many[B](
        self: _TwoArgs[B, Delivery, _AsyncResult], bodies: _Bodies[B], **options: Unpack[EnqueueManyOptions]
    ) -> AwaitableMessages: ...
    @overload
    def enqueue_many[B](
        self: _OneArg[B, _AsyncResult], bodies: _Bodies[B], **options: Unpack[EnqueueManyOptions]
    ) -> AwaitableMessages: ...
    @overload
    def enqueue_many(
        self: _NoArgs[Any], bodies: _Bodies[None], **options: Unpack[EnqueueManyOptions]
    ) -> list[EnqueuedMessage]: ...
    @overload
    def enqueue_many(
        self: _OneArg[_AnyDelivery, Any], bodies: Iterable[Any], **options: Unpack[EnqueueManyOptions]
    ) -> list[EnqueuedMessage]: ...
    @overload
    def enqueue_many[B](
        self: _TwoArgs[_AnyDelivery, B, Any], bodies: _Bodies[B], **options: Unpack[EnqueueManyOptions]
    ) -> list[EnqueuedMessage]: ...
    @overload
    def enqueue_many[B](
        self: _TwoArgs[B, _AnyDelivery, Any], bodies: _Bodies[B], **options: Unpack[EnqueueManyOptions]
    ) -> list[EnqueuedMessage]: ...
    @overload
    def enqueue_many[B](
        self: _OneArg[B, Any], bodies: _Bodies[B], **options: Unpack[EnqueueManyOptions]
    ) -> list[EnqueuedMessage]:
        """Atomically enqueue one message per body, in one request. In async code, await `aenqueue_many` instead.

        Args:
            bodies: By default, nodes accept up to 1,000. For any number, pass `atomic=False`, as for
                `Queue.enqueue_many`. To give a message its own options, pass `message(body, ...)` instead of its body.
            **options: Options of `Queue.enqueue` for all messages, except `dedup_id`, `dedup_until` and
                `replace_key`.
        """
        ...

    @overload
    async def aenqueue_many(
        self: _NoArgs[Any], bodies: _Bodies[None], **options: Unpack[EnqueueManyOptions]
    ) -> list[EnqueuedMessage]: ...
    @overload
    async def aenqueue_many(
        self: _OneArg[_AnyDelivery, Any], bodies: Iterable[Any], **options: Unpack[EnqueueManyOptions]
    ) -> list[EnqueuedMessage]: ...
    @overload
    async def aenqueue_many[B](
        self: _TwoArgs[_AnyDelivery, B, Any], bodies: _Bodies[B], **options: Unpack[EnqueueManyOptions]
    ) -> list[EnqueuedMessage]: ...
    @overload
    async def aenqueue_many[B](
        self: _TwoArgs[B, _AnyDelivery, Any], bodies: _Bodies[B], **options: Unpack[EnqueueManyOptions]
    ) -> list[EnqueuedMessage]: ...
    @overload
    async def aenqueue_many[B](
        self: _OneArg[B, Any], bodies: _Bodies[B], **options: Unpack[EnqueueManyOptions]
    ) -> list[EnqueuedMessage]:
        """Like `enqueue_many`, with the same `bodies` and `options`, for async code. Await it whether or not the
        handler is async.
        """
        ...


class ScheduledFunction(Protocol):
    """A function that `Worker.handler` or `Worker.bulk_handler` has decorated."""

    __name__: str

    def with_result(self) -> NextMessage: ...
