"""The producer side of a handler: the methods, such as `enqueue`, that `@worker.handler` adds to the decorated
function.

`HandlerFunction` tells type checkers which bodies `enqueue` accepts. `EnqueueTarget` validates the arguments at run
time, and builds the messages.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence, Sized
from datetime import datetime
from types import NoneType
from typing import TYPE_CHECKING, Any, NamedTuple, ParamSpec, Protocol, TypedDict, TypeVar, Unpack, overload

from msgspec import UNSET, structs

from raftq.client.consuming.delivery import Delivery
from raftq.client.encoding.codec import LOOKS_ENCODED, is_encoded
from raftq.client.encoding.recipients import Recipient, addressed, recipient_of
from raftq.client.models import Attribute, BatchName, EnqueuedMessage, NewMessage, NextMessage, Then
from raftq.client.operations.signals import SignalOutcome
from raftq.client.producing.watch import JobWatch
from raftq.client.sync import SyncDelivery
from raftq.client.worker import unseen_signals
from raftq.client.worker.arguments.parameters import RESULT_MARK, BodyConverter
from raftq.client.worker.kind_routing import with_kind
from raftq.requests import DedupUntil, When

P = ParamSpec("P")
B = TypeVar("B")
R_co = TypeVar("R_co", covariant=True)
A_contra = TypeVar("A_contra", contravariant=True)
B_contra = TypeVar("B_contra", contravariant=True)


class _NoArgs(Protocol[R_co]):
    def __call__(self) -> R_co: ...


class _OneArg(Protocol[A_contra, R_co]):
    def __call__(self, first: A_contra, /) -> R_co: ...


class _TwoArgs(Protocol[A_contra, B_contra, R_co]):
    def __call__(self, first: A_contra, second: B_contra, /) -> R_co: ...


class _Returning(Protocol[R_co]):
    def __call__(self, *args: Any, **kwargs: Any) -> R_co: ...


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
_Bodies = Iterable[B | NextMessage]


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
    def results(  # type: ignore[overload-overlap] # the first one that fits counts
        self: _Returning[Coroutine[Any, Any, B]], message_ids: Sequence[str], /, *, wait_seconds: float = 0.0
    ) -> Coroutine[Any, Any, list[B]]: ...
    @overload
    def results(self: _Returning[B], message_ids: Sequence[str], /, *, wait_seconds: float = 0.0) -> list[B]:
        """Wait for the results of many messages, and return them in the order of their ids.

        For the first message without a result, raises the same error as `result`. Use the client's `jobs` method to
        see each outcome.

        Args:
            message_ids: The ids of the messages.
            wait_seconds: How long to wait for all of them.
        """
        ...

    @overload
    async def aresult(
        self: _Returning[Coroutine[Any, Any, B]], message_id: str, /, *, wait_seconds: float = 0.0
    ) -> B: ...
    @overload
    async def aresult(self: _Returning[B], message_id: str, /, *, wait_seconds: float = 0.0) -> B:
        """Like `result`, with the same `message_id` and `wait_seconds`, for async code such as a view. Await it whether
        or not the handler is async. It occupies no thread while it waits.
        """
        ...

    @overload
    async def aresults(
        self: _Returning[Coroutine[Any, Any, B]], message_ids: Sequence[str], /, *, wait_seconds: float = 0.0
    ) -> list[B]: ...
    @overload
    async def aresults(self: _Returning[B], message_ids: Sequence[str], /, *, wait_seconds: float = 0.0) -> list[B]:
        """Like `results`, with the same `message_ids` and `wait_seconds`, for async code. Await it whether or not the
        handler is async.
        """
        ...

    def watch(self, message_id: str, /) -> JobWatch:
        """Yield the `Job` of the message with this `message_id` now, and again whenever its state or progress has
        changed. The last item is its outcome: `acked` or `dead`. The handler needs `result_seconds`.

        Iterate with `async for`, which occupies no thread, or outside of an event loop with `for`. The outcome is seen
        at once, and other changes within a second. `job.result` is the stored JSON value: `result` converts it.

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
    def message(self: _TwoArgs[_AnyDelivery, B, Any], body: B, **options: Unpack[NextOptions]) -> NextMessage: ...
    @overload
    def message(self: _TwoArgs[B, _AnyDelivery, Any], body: B, **options: Unpack[NextOptions]) -> NextMessage: ...
    @overload
    def message(self: _OneArg[B, Any], body: B, **options: Unpack[NextOptions]) -> NextMessage:
        """Return a message for the function without sending it: for `then`, a schedule, a transaction or
        `enqueue_many`.

        Args:
            body: The argument of the function.
            **options: The options of `enqueue`, and `when`: "succeeded" (the default after a message), "failed" for
                an error callback, or "always" (the default after a batch). A message in `then` cannot have an eta,
                a dedup id or a replace key.
        """
        ...

    @overload
    def enqueue(self: _NoArgs[_AsyncResult], **options: Unpack[Options]) -> AwaitableMessage: ...
    @overload
    def enqueue(
        self: _OneArg[Delivery, _AsyncResult], body: Any = None, **options: Unpack[Options]
    ) -> AwaitableMessage: ...
    @overload
    def enqueue(self: _TwoArgs[Delivery, B, _AsyncResult], body: B, **options: Unpack[Options]) -> AwaitableMessage: ...
    @overload
    def enqueue(self: _TwoArgs[B, Delivery, _AsyncResult], body: B, **options: Unpack[Options]) -> AwaitableMessage: ...
    @overload
    def enqueue(self: _OneArg[B, _AsyncResult], body: B, **options: Unpack[Options]) -> AwaitableMessage: ...
    @overload
    def enqueue(self: _NoArgs[Any], **options: Unpack[Options]) -> EnqueuedMessage: ...
    @overload
    def enqueue(self: _OneArg[_AnyDelivery, Any], body: Any = None, **options: Unpack[Options]) -> EnqueuedMessage: ...
    @overload
    def enqueue(self: _TwoArgs[_AnyDelivery, B, Any], body: B, **options: Unpack[Options]) -> EnqueuedMessage: ...
    @overload
    def enqueue(self: _TwoArgs[B, _AnyDelivery, Any], body: B, **options: Unpack[Options]) -> EnqueuedMessage: ...
    @overload
    def enqueue(self: _OneArg[B, Any], body: B, **options: Unpack[Options]) -> EnqueuedMessage:
        """Enqueue a message for the function. When this returns, a majority of the nodes has it on disk.

        Call it in plain code, whether or not the function is async. In async code, await `aenqueue` instead: inside an
        event loop, `enqueue` raises RuntimeError or, if the function is async, sends nothing until it is awaited.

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
    async def aenqueue(
        self: _TwoArgs[_AnyDelivery, B, Any], body: B, **options: Unpack[Options]
    ) -> EnqueuedMessage: ...
    @overload
    async def aenqueue(
        self: _TwoArgs[B, _AnyDelivery, Any], body: B, **options: Unpack[Options]
    ) -> EnqueuedMessage: ...
    @overload
    async def aenqueue(self: _OneArg[B, Any], body: B, **options: Unpack[Options]) -> EnqueuedMessage:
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
    def enqueue_many(
        self: _TwoArgs[Delivery, B, _AsyncResult], bodies: _Bodies[B], **options: Unpack[EnqueueManyOptions]
    ) -> AwaitableMessages: ...
    @overload
    def enqueue_many(
        self: _TwoArgs[B, Delivery, _AsyncResult], bodies: _Bodies[B], **options: Unpack[EnqueueManyOptions]
    ) -> AwaitableMessages: ...
    @overload
    def enqueue_many(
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
    def enqueue_many(
        self: _TwoArgs[_AnyDelivery, B, Any], bodies: _Bodies[B], **options: Unpack[EnqueueManyOptions]
    ) -> list[EnqueuedMessage]: ...
    @overload
    def enqueue_many(
        self: _TwoArgs[B, _AnyDelivery, Any], bodies: _Bodies[B], **options: Unpack[EnqueueManyOptions]
    ) -> list[EnqueuedMessage]: ...
    @overload
    def enqueue_many(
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
    async def aenqueue_many(
        self: _TwoArgs[_AnyDelivery, B, Any], bodies: _Bodies[B], **options: Unpack[EnqueueManyOptions]
    ) -> list[EnqueuedMessage]: ...
    @overload
    async def aenqueue_many(
        self: _TwoArgs[B, _AnyDelivery, Any], bodies: _Bodies[B], **options: Unpack[EnqueueManyOptions]
    ) -> list[EnqueuedMessage]: ...
    @overload
    async def aenqueue_many(
        self: _OneArg[B, Any], bodies: _Bodies[B], **options: Unpack[EnqueueManyOptions]
    ) -> list[EnqueuedMessage]:
        """Like `enqueue_many`, with the same `bodies` and `options`, for async code. Await it whether or not the
        handler is async.
        """
        ...


_ONE_BODY = "put all values into one body, such as a dataclass"
#: Argument names from other task queue libraries -> the hint to show in the error.
_OPTION_HINTS = {
    "args": _ONE_BODY,
    "kwargs": _ONE_BODY,
    "countdown": "write delay_seconds={!r}",
    "task_id": "write dedup_id={!r}",
    "headers": "write attributes={!r}",
    "queue": "the handler names its queue",
    "retry": "set `retries` of the handler",
    "expires": "write expires_seconds={!r}",
    "when": "to start at a time, write eta=; an error callback is then=[handler.message(body, when='failed')]",
}


class ScheduledFunction(Protocol):
    """A function that `Worker.handler` or `Worker.bulk_handler` has decorated."""

    __name__: str

    def with_result(self) -> NextMessage: ...


class EnqueueTarget(NamedTuple):
    name: str
    queue: str
    #: Converts the body to the handler's parameter type. None if the function takes only the delivery.
    body: BodyConverter | None
    #: The worker's middlewares. A middleware may convert a body before the function receives it, so if there are any, a
    #: body of the wrong type is not refused at enqueue time.
    middlewares: Sized
    #: Returns the `kind` attribute that routes messages to this handler, or None if they need none.
    kind: Callable[[], str | None] = lambda: None
    #: The handler's worker. None for messages that are addressed by queue name.
    recipient: Recipient | None = None
    #: False if the function cannot see how the wait for a signal has ended.
    takes_delivery: bool = True

    def prepare_enqueue(self, bodies: tuple[Any, ...], options: dict[str, Any]) -> Callable[[Any], Any]:
        """Validate the arguments of `enqueue`, and return a function that sends the message with a given client.

        Raises TypeError for invalid arguments, and for a body that the worker would reject.
        """
        body = self._body("enqueue", bodies, options, Options)
        options["attributes"] = self._attributes(options.get("attributes"))
        return lambda client: client.queue(self.queue).enqueue(body, **options)

    def prepare_enqueue_many(self, bodies: Iterable[Any], options: dict[str, Any]) -> Callable[[Any], Any] | None:
        """Like `prepare_enqueue`, with one message per body. Return None if there are no bodies."""
        if isinstance(bodies, str | bytes | Mapping) or not isinstance(bodies, Iterable):
            kind = type(bodies).__name__
            raise TypeError(f"{self.name}.enqueue_many() takes a list of bodies, not {kind}: for one, call enqueue()")
        for option in options.keys() & Options.__annotations__.keys() - BulkOptions.__annotations__.keys():
            raise TypeError(f"each message needs its own {option}: pass {self.name}.message(body, {option}=...)")
        self._check_options("enqueue_many", options, EnqueueManyOptions)
        atomic = options.pop("atomic", True)
        messages = []
        for body in bodies:
            if isinstance(body, NextMessage):
                messages.append(_with_options(body, options))
            elif isinstance(body, NewMessage):
                raise TypeError(f"{self.name}.enqueue_many() takes no NewMessage: pass {self.name}.message(body, ...)")
            else:
                messages.append(self.message(body, **options))
        return (lambda client: client.queue(self.queue).enqueue_many(messages, atomic=atomic)) if messages else None

    def message(self, /, *bodies: Any, **options: Any) -> NextMessage:
        """Return a message to be sent later. Raises the same errors as `prepare_enqueue`."""
        body = self._body("message", bodies, options, NextOptions)
        return self._next_message(body=body, **options)

    def with_result(self, **options: Any) -> NextMessage:
        self._check_options("with_result", options, NextOptions)
        may_get_none = options.get("when") in ("failed", "always")
        if may_get_none and self.body is not None and self.body.mismatch(None, may_be_rewritten=bool(self.middlewares)):
            raise TypeError(
                f"a step that fails has no result, and {self.name} does not take None: "
                f"write {self.name}.message(body, when={options['when']!r}), or add `| None` to the type of its body"
            )
        if self.body is not None and self.body.kind is bytes:
            options["attributes"] = {**(options.get("attributes") or {}), RESULT_MARK: True}
        return self._next_message(takes_result=True, **options)

    def _next_message(self, attributes: Mapping[str, Attribute] | None = None, **fields: Any) -> NextMessage:
        return NextMessage(queue=self.queue, attributes=self._attributes(attributes), **fields)

    def _attributes(self, attributes: Mapping[str, Attribute] | None) -> dict[str, Attribute]:
        return addressed(with_kind(attributes, self.kind(), self.queue), self.recipient)

    def _body(self, method: str, bodies: tuple[Any, ...], options: dict[str, Any], known: type) -> Any:
        """Validate the arguments and return the single body, which may also be passed as the keyword `body`.

        UNSET means no body.
        """
        if len(bodies) == 1 and bodies[0] is UNSET:
            bodies = ()
        if "body" in options:
            bodies = (*bodies, options.pop("body"))
        if not bodies and self.body is not None and self.body.kind is not NoneType:
            for option in sorted(options.keys() - known.__annotations__.keys() - _OPTION_HINTS.keys()):
                raise TypeError(
                    f"{self.name}.{method}() has no {option}: pass the body by position, as in "
                    f"{self.name}.{method}(body), and {_ONE_BODY}"
                )
        self._check_options(method, options, known)
        if not bodies and (self.body is None or self.body.kind is NoneType):
            return None
        if len(bodies) != 1:
            raise TypeError(f"{self.name}.{method}() takes one body, not {len(bodies)}: {_ONE_BODY}")
        # A worker without a codec never processes a body that starts with the prefix of encoded values.
        if is_encoded(bodies[0]) and self.recipient is not None and self.recipient.codec is None:
            raise TypeError(f"{self.name} would never get this body: {LOOKS_ENCODED}")
        if self.body is not None and (reason := self.body.mismatch(bodies[0], may_be_rewritten=bool(self.middlewares))):
            kind = self.body.kind
            type_name = kind.__name__ if isinstance(kind, type) else kind
            wanted = "no body" if kind is NoneType else type_name
            raise TypeError(f"{self.name} takes {wanted}, and this body does not fit: {reason}")
        return bodies[0]

    def _check_options(self, method: str, options: dict[str, Any], known: type) -> None:
        for option in options.keys() - known.__annotations__.keys():
            takes = f"it takes {', '.join(known.__annotations__)}"
            raise TypeError(
                f"{self.name}.{method}() has no {option}: {_OPTION_HINTS.get(option, takes).format(options[option])}"
            )
        if not self.takes_delivery and options.get("wait_for") is not None:
            unseen_signals.warn_of_message(self.name)


def _with_options(message: NextMessage, options: Mapping[str, Any]) -> NextMessage:
    """Apply the shared options of `enqueue_many` to the message. Its own options and attributes take precedence."""
    if not options:
        return message
    unset = NewMessage(body=None)
    fields = structs.asdict(message)
    fields |= {name: value for name, value in options.items() if fields[name] == getattr(unset, name)}
    # `eta` and `delay_seconds` are alternatives. If the message sets either one itself, ignore both of them in the
    # options that apply to all messages.
    if message.eta is not None or message.delay_seconds is not None:
        fields |= {"eta": message.eta, "delay_seconds": message.delay_seconds}
    fields["attributes"] = addressed(
        {**(options.get("attributes") or {}), **message.attributes}, recipient_of(message.attributes)
    )
    return NextMessage(**fields)
