"""Builds the methods of a decorated handler, such as `enqueue`, with signatures and docstrings that
`help()` can show.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial, update_wrapper
from inspect import Parameter, Signature, signature
from operator import getitem
from types import NoneType
from typing import Any, NoReturn, Self

from raftq.client.client import Queue
from raftq.worker.enqueuing.enqueue_target import EnqueueTarget
from raftq.worker.handler_function import EnqueueManyOptions, NextOptions, Options

_ENQUEUE = "Enqueue a message for {name} into the queue {queue}. When this returns, a majority of the nodes has it."
_ENQUEUE_MANY = (
    "Enqueue a message for {name} for each body, in one request: all or none. By default, nodes accept up to 1,000. "
    "With atomic=False, any number is sent in several requests.\n\n"
    "The options apply to all. Instead of a body, pass {name}.message(body, ...) to add or override options."
)
#: Method name -> its docstring template, the TypedDict of its options, and its return type.
_METHODS: dict[str, tuple[str, type, str]] = {
    "enqueue": (_ENQUEUE, Options, "EnqueuedMessage"),
    "aenqueue": (f"{_ENQUEUE} Await the call.", Options, "EnqueuedMessage"),
    "enqueue_many": (_ENQUEUE_MANY, EnqueueManyOptions, "list[EnqueuedMessage]"),
    "aenqueue_many": (f"{_ENQUEUE_MANY} Await the call.", EnqueueManyOptions, "list[EnqueuedMessage]"),
    "message": (
        "Return a message for {name} without sending it: for `then`, a schedule, a transaction or `enqueue_many`.",
        NextOptions,
        "NextMessage",
    ),
    "with_result": (
        "Return a message for {name}, for `then`. Its body is the result of the step before it.",
        NextOptions,
        "NextMessage",
    ),
}
NAMES = tuple(_METHODS)
_PROBE = "_raftq_probe"


class HandlerMethod(partial[Any]):
    """A method of a decorated handler, such as `enqueue`.

    It subclasses `partial`, because `inspect.iscoroutinefunction` looks through a `partial` at the wrapped function.
    """

    @classmethod
    def of(cls, target: EnqueueTarget, name: str, function: Callable[..., Any]) -> Self:
        """Build the method `name`. `function` implements it, and takes the `EnqueueTarget` followed by the method's
        arguments.
        """
        text, options, returned = _METHODS[name]
        method = cls(function, target).named(target.name, name)
        known = [parameter for parameter in _options() if parameter.name in options.__annotations__]
        text = text.format(name=target.name, queue=target.queue)
        vars(method).update(
            __doc__=f"{text}\n\nOptions, as for `Queue.enqueue`: {', '.join(parameter.name for parameter in known)}.",
            __signature__=Signature([*_body(target, name), *known], return_annotation=returned),
        )
        return method

    def named(self, handler: str, name: str) -> Self:
        vars(self).update(__name__=name, __qualname__=f"{handler}.{name}")
        return self

    def __get__(self, _instance: object, _owner: type | None = None) -> Self:
        """Return the object unchanged.

        This method exists only because it makes `help()` show the object as a function.
        """
        return self

    def __repr__(self) -> str:
        return f"<method {vars(self)['__qualname__']}>"


class RefusedMethod(partial[NoReturn]):
    """Replaces a method that this handler cannot have. Calling it raises an error that says what to write instead."""

    @classmethod
    def raising(cls, kind: type[Exception], text: str) -> Self:
        return cls(_refuse, kind, text)


def _refuse(kind: type[Exception], text: str, /, *_arguments: Any, **_options: Any) -> NoReturn:
    raise kind(text)


class _Proxy(partial[Any]):
    """Stands for a callable that accepts no attributes. Like `HandlerMethod`, it is async if that callable is."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self.func, name)

    def __get__(self, _instance: object, _owner: type | None = None) -> Self:
        """Like a bound method, the proxy is not bound again as the attribute of a class."""
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the callable, since the added methods refer to the worker."""
        return getitem, ((self.func,), 0)

    def __eq__(self, other: object) -> bool:
        return self.func == (other.func if isinstance(other, _Proxy) else other)

    def __hash__(self) -> int:
        return hash(self.func)


def target_of(function: object) -> EnqueueTarget | None:
    """Return where a decorated function sends its messages, or None if it is no handler of exactly one queue."""
    method = getattr(function, "enqueue", None)
    return method.args[0] if isinstance(method, HandlerMethod) else None


def add_attribute(function: Callable[..., Any], name: str, value: object) -> None:
    """Set the attribute, unless the callable's class has a read-only property of that name."""
    with suppress(AttributeError):
        setattr(function, name, value)


def accepting_attributes(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the function, or a proxy if methods cannot be added to it, as with a bound method."""
    try:
        setattr(function, _PROBE, None)
    except AttributeError:
        return update_wrapper(_Proxy(function), function, updated=())

    with suppress(AttributeError):  # a wrapper may forward `setattr`, but not `delattr`
        delattr(function, _PROBE)
    return function


@cache
def _options() -> list[Parameter]:
    of_queues = [
        parameter
        for parameter in signature(Queue.enqueue).parameters.values()
        if parameter.kind is parameter.KEYWORD_ONLY
    ]
    atomic = signature(Queue.enqueue_many).parameters["atomic"]
    return [*of_queues, atomic, Parameter("when", Parameter.KEYWORD_ONLY, default=None, annotation="When | None")]


def _body(target: EnqueueTarget, method: str) -> list[Parameter]:
    if method == "with_result":
        return []
    if method.endswith("_many"):
        return [Parameter("bodies", Parameter.POSITIONAL_OR_KEYWORD, annotation="Iterable")]
    if target.handler is not None and not target.handler.is_resolved:  # the type needs a lazy import
        return [Parameter("body", Parameter.POSITIONAL_OR_KEYWORD, default=None, annotation=Any)]
    kind = Any if target.body is None else target.body.kind
    default = None if target.body is None or kind is NoneType else Parameter.empty
    return [Parameter("body", Parameter.POSITIONAL_OR_KEYWORD, default=default, annotation=kind)]
