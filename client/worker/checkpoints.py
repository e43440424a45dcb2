"""Job checkpoints: `checkpoint` and `acheckpoint` save a function's result with the message, for later attempts.

This module runs where the handler runs: in the event loop, a thread or a child process. It calls the function and
converts its result. The worker's event loop owns the saved results (`client/consuming/progress_record.py`).
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, ParamSpec, TypeVar, overload

import msgspec

from raftq.client.consuming.current_delivery import current_delivery, in_bulk_call
from raftq.client.consuming.delivery import Delivery
from raftq.client.encoding.body_encoding import encode_limited
from raftq.client.encoding.codec import CodecFailure
from raftq.client.errors import Refused, is_content_error
from raftq.client.worker.delivery import HandlerDelivery, Rejected
from raftq.client.worker.parameters import check_intact, result_converter
from raftq.client.worker.thread_pool import has_type, name_of
from raftq.client.worker.type_conversion import result_reader
from raftq.requests import PROGRESS_BYTES_MAX

P = ParamSpec("P")
T = TypeVar("T")

_STORABLE = "Return a JSON value. A job's checkpoints share 16 KiB, so store large data elsewhere and return its key"


def checkpoint(name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Call the function and save its result with the current job's message. In a later attempt of the job, return the
    saved result without calling the function. Outside of a job, only call the function.

    If the worker dies between the call and the save, the next attempt repeats the call. So pass an idempotency key to
    a function that must not have its effect twice.

    Args:
        name: Identifies the result within the job.
        function: Returns a JSON value, or a type that a handler can take as its body. Every attempt, even the first,
            gets the result back from JSON, converted to the function's return annotation.
        args, kwargs: The function's arguments.

    Raises:
        Rejected: The attempt has already used the name, or the result cannot be saved or does not fit the annotation.
        LeaseLost: The lease has ended, so the result may not be saved.
        TypeError: The call is in a bulk handler, or needs `acheckpoint`.

    Example::

        key = checkpoint("key", secrets.token_hex)
        charge = checkpoint("charge", charge_card, order, idempotency_key=key)
    """
    delivery = _current_job(name, function)
    if inspect.iscoroutinefunction(function) or (delivery is not None and delivery.is_in_event_loop):
        raise _needs_await(name)
    if delivery is None:
        return function(*args, **kwargs)
    call = _Checkpoint(delivery, name, function)
    with call.using_name():
        if (data := call.load()) is None:
            result = function(*args, **kwargs)
            if inspect.iscoroutine(result):
                result.close()
                raise _needs_await(name)
            with call.saving():
                data = _encode(result)
                call.save(data)
    converted: T = call.convert(data)
    return converted


@overload
async def acheckpoint(name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
@overload
async def acheckpoint(name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
async def acheckpoint(name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Like `checkpoint`, for async code. Several checkpoints of a job may run concurrently.

    Args:
        name: Identifies the result within the job.
        function: An async function, or a quick synchronous function, which is called in the event loop.
        args, kwargs: The function's arguments.

    Example::

        summary = await acheckpoint("summary", summarize, text)
    """
    delivery = _current_job(name, function)
    if delivery is None:
        return await _awaited(function(*args, **kwargs))
    call = _Checkpoint(delivery, name, function)
    with call.using_name():
        if (data := await _awaited(call.load())) is None:
            result = await _awaited(function(*args, **kwargs))
            with call.saving():
                data = _encode(result)
                await _awaited(call.save(data))
    return call.convert(data)


def names_used_by(delivery: Delivery) -> dict[str, object]:
    """Return the job checkpoints that this attempt has begun in this process, by name."""
    names: dict[str, object] = vars(delivery).setdefault("_checkpoint_names", {})
    return names


class _Checkpoint:
    """One use of a job checkpoint. In the worker's event loop, `load` and `save` return coroutines."""

    def __init__(self, delivery: HandlerDelivery, name: str, function: Callable[..., Any]) -> None:
        self._delivery, self._name = delivery, name
        try:  # before the call, so that an unusable annotation is found before the function has any effect
            self._read = _reader_of(function)
        except TypeError as error:
            raise Rejected(
                f"checkpoint {name!r}: {error}. To get the plain JSON value instead, wrap the call in a lambda"
            ) from error

    @contextmanager
    def using_name(self) -> Iterator[None]:
        """Reserve the name for this attempt. If the block raises, the name is free again, so that the handler can
        retry the function or its save itself.
        """
        names = names_used_by(self._delivery)
        if names.setdefault(self._name, self) is not self:  # atomic, since threads may share a job
            raise Rejected(
                f"checkpoint {self._name!r} is used twice in one attempt: give each call its own name, such as "
                'f"page-{number}"'
            )
        names[self._name] = None  # avoid a reference cycle with the delivery
        try:
            yield
        except BaseException:
            del names[self._name]
            raise

    @contextmanager
    def saving(self) -> Iterator[None]:
        try:
            yield
        except CodecFailure:  # may be temporary, so the job is retried
            raise
        except (TypeError, ValueError) as error:
            raise Rejected(f"checkpoint {self._name!r} cannot be saved: {error}. {_STORABLE}") from error
        except Refused as error:
            if not is_content_error(error):
                raise
            # An old leader has a lower limit. Each retry would call the function again, and fail in the same way.
            raise Rejected(f"checkpoint {self._name!r} cannot be saved: {error}") from error

    def load(self) -> Any:
        return self._delivery.call_method(Delivery._load_checkpoint, (self._name,), {})

    def save(self, data: bytes) -> Any:
        return self._delivery.call_method(Delivery._save_checkpoint, (self._name, data), {})

    def convert(self, data: bytes) -> Any:
        try:
            return self._read(msgspec.msgpack.decode(data))
        except (ValueError, msgspec.ValidationError) as error:
            raise Rejected(
                f"the result of checkpoint {self._name!r} does not fit the function's return annotation: {error}. "
                "Change the annotation, or rename the checkpoint to call the function again"
            ) from error


def _current_job(name: object, function: object) -> HandlerDelivery | None:
    """Check the arguments of a job checkpoint, and return the delivery of the running handler, if any."""
    if not isinstance(name, str) or not name:
        raise TypeError('a checkpoint needs a name as its first argument: write checkpoint("charge", charge_card)')
    if not callable(function):
        raise TypeError(
            f"checkpoint {name!r} needs a function, not {type(function).__name__}: pass the function and its arguments "
            f"without calling it, as in checkpoint({name!r}, charge_card, order)"
        )
    if in_bulk_call.get():
        raise TypeError(
            f"checkpoint {name!r} belongs to one message, but a bulk handler has many: call {name_of(function)} "
            "directly, or use an ordinary handler"
        )
    return HandlerDelivery.of(current_delivery.get())


def _reader_of(function: Callable[..., Any]) -> Callable[[Any], Any]:
    """Return the converter for the function's saved result. Raises TypeError if its type cannot be read from JSON."""
    if inspect.isclass(function):
        return result_reader(function)
    try:
        return result_converter(function, {})
    except ValueError:  # a built-in function without a signature
        return lambda value: value


def _needs_await(name: str) -> TypeError:
    return TypeError(f"checkpoint() is not for async code: write `await acheckpoint({name!r}, ...)`")


def _encode(result: Any) -> bytes:
    check_intact(result)
    return encode_limited(result, PROGRESS_BYTES_MAX)


async def _awaited(value: Any) -> Any:
    return await value if has_type(value, Awaitable) else value
