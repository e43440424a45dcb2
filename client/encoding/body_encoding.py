"""Serializes message bodies and job results, and prepares new messages for sending.

Bodies and results are JSON values. They may contain dataclasses, dates, Decimal, UUID, enums, subclasses of JSON's
types and of dates, and pydantic models, which are recognised by their `model_dump` method.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from datetime import datetime
from typing import Any, NamedTuple, TypeVar

import msgspec
from msgspec import structs

from raftq.client.encoding.pydantic_types import has_iterators
from raftq.client.encoding.recipients import addressed, recipient_of
from raftq.client.encoding.tracing import outgoing_attributes
from raftq.client.errors import one_line
from raftq.client.log import Log
from raftq.client.models import EncodedSignal, NewMessage, NextMessage, following
from raftq.requests import DELAY_SECONDS_MAX

M = TypeVar("M", bound=NewMessage)

#: Maximum nesting depth of JSON that nodes accept.
DEPTH_MAX = 64
#: Maximum number of attributes per message that nodes accept, and their maximum total size as JSON.
ATTRIBUTES_MAX = 64
ATTRIBUTES_BYTES_MAX = 8192
#: Maximum number of follow-up messages in one `then` list that nodes accept.
THEN_MAX = 10
#: The placeholder that pydantic writes for the value of a `SecretStr`.
_MASK = "**********"

_log = Log("raftq.client")


class DecodedText(str):
    """Plaintext that a codec has decoded, but that happens to start with the prefix of encoded values.

    This subclass keeps such text from being mistaken for a value that is still encoded.
    """

    __slots__ = ()


class DecodedBytes(bytes):
    """Like `DecodedText`, for a binary body."""

    __slots__ = ()


class _Dump(NamedTuple):
    #: Keeps the model's id from being reused.
    model: Any
    value: Any = None
    #: A generator that has raised would look complete the next time.
    error: BaseException | None = None


#: By the ids of the models.
Dumps = dict[int, _Dump]


class DumpingOnce:
    """Within this block, each model is dumped once. A nested block is part of the outer one.

    One operation may serialize a value several times, to check and to measure it. A second dump would lack whatever can
    be read only once: a generator, a field of the type `Iterable`, or a stream that the model's own serializer reads.

    shared: the dumps of an operation that consists of several blocks.
    """

    #: None after the block, since the context keeps it, as do the tasks that began in it.
    dumps: Dumps | None = None

    def __init__(self, shared: Dumps | None = None) -> None:
        self._shared = shared

    def __enter__(self) -> Dumps:
        dumps = _current_dumps()
        if dumps is None:
            self.dumps = dumps = {} if self._shared is None else self._shared
            _block.set(self)
        return dumps

    def __exit__(self, *_: object) -> None:
        self.dumps = None


_block: ContextVar[DumpingOnce | None] = ContextVar("dumping_once", default=None)


def _current_dumps() -> Dumps | None:
    block = _block.get()
    return None if block is None else block.dumps


def _dump(model: Any) -> Any:
    """Return the JSON form of a model, which the caller must not change."""
    dumps = _current_dumps()
    if dumps is None:
        return model.model_dump(mode="json")

    if id(model) not in dumps:
        try:
            dumps[id(model)] = _Dump(model, model.model_dump(mode="json"))
        except BaseException as error:
            dumps[id(model)] = _Dump(model, error=error)

    first = dumps[id(model)]
    if first.error is not None:
        raise first.error
    return first.value


def encode_hook(value: Any) -> Any:
    """msgspec's `enc_hook`: convert a value that msgspec does not support.

    Raises TypeError for an unsupported type. Any error in the program's own `model_dump` is converted to a ValueError,
    because it could be a SystemExit, which would stop the event loop.
    """
    if isinstance(value, DecodedText | DecodedBytes | EncodedSignal):
        return str(value) if isinstance(value, str) else bytes(value)
    if type(value).__module__ == "pydantic.networks":  # such as HttpUrl, outside a model
        return str(value)
    try:
        is_model = not isinstance(value, type) and getattr(value, "model_dump", None) is not None
        if is_model:
            dumped = _dump(value)
            _warn_of_losses(type(value), dumped)
            return dumped
    except BaseException as error:
        raise ValueError(f"{type(value).__name__} cannot be converted: {one_line(error)}") from error
    # Subclasses, such as Django's SafeString or NumPy's float64. `str()` would call their own `__str__`.
    for convert in (str.__str__, int.__int__, float.__float__):
        with suppress(TypeError):
            return convert(value)

    from raftq.client.encoding import time_subclasses  # few programs need it

    if (base := time_subclasses.base_class(type(value))) is not None:
        return time_subclasses.as_base(value, base)
    raise TypeError(f"a body cannot contain {type(value).__name__}: use bytes or a JSON value")


def _warn_of_losses(model: type, dumped: Any) -> None:
    if _has_mask(dumped):
        _log.warning_once(
            f"a value of {model.__name__} is serialized as {_MASK!r}. If it is a SecretStr, its receiver cannot get "
            "the secret: declare it as `str`, and protect it with a codec"
        )

    with suppress(Exception):  # an annotation is arbitrary code
        if has_iterators(model):
            _log.warning_once(
                f"{model.__name__} has an Iterable or Generator field, which pydantic reads only once. It is empty "
                "when the same object is sent again, and its items may change unnoticed: declare it as `list`"
            )


def to_json_value(value: Any) -> Any:
    """Convert the value to JSON's types, with text as keys."""
    try:
        return msgspec.to_builtins(value, enc_hook=encode_hook, str_keys=True)
    except TypeError:  # with `str_keys`, msgspec refuses a key whose `__str__` returns a subclass, as SafeString's does
        return msgspec.to_builtins(_with_plain_keys(msgspec.to_builtins(value, enc_hook=encode_hook)), str_keys=True)


def repeatable(body: Any, check: Callable[[Any], object]) -> Any:
    """Call `check`, which may serialize the body. Return the body, or its JSON form if a part is used up."""
    with DumpingOnce() as dumps:
        check(body)
        if not dumps:
            return body

        try:
            plain = to_json_value(body)
        except TypeError:  # sending it reports that
            return body

    with suppress(ValueError):  # a model's serializer may have closed its stream
        if to_json_value(body) == plain:
            return body
    return plain


def _with_plain_keys(value: Any) -> Any:
    if isinstance(value, dict):
        return {str.__str__(key) if isinstance(key, str) else key: _with_plain_keys(it) for key, it in value.items()}
    return [_with_plain_keys(item) for item in value] if isinstance(value, list | tuple) else value


def _has_mask(dumped: Any) -> bool:
    """Search the JSON text, which is much faster than a traversal in Python."""
    try:
        return f'"{_MASK}"'.encode() in msgspec.json.encode(dumped)
    except (TypeError, ValueError):  # the caller's encoder converts or refuses such a value
        return False


_encode = msgspec.msgpack.Encoder(enc_hook=encode_hook).encode


def encode_limited(value: Any, bytes_max: int) -> bytes:
    """Encode a job result or progress report as msgpack.

    Raises TypeError or ValueError if a node could not store the value.
    """
    try:
        with DumpingOnce():
            return _encode_limited(value, bytes_max)
    except (RecursionError, MemoryError) as error:
        raise ValueError(one_line(error)) from error


def _encode_limited(value: Any, bytes_max: int) -> bytes:
    text = msgspec.json.encode(value, enc_hook=encode_hook)
    if len(text) > bytes_max:
        raise ValueError(f"it has {len(text):,} bytes as JSON, and may have {bytes_max:,}")
    # msgspec silently encodes NaN and infinity as null. `json.dumps` raises ValueError for them instead.
    if b"null" in text:
        json.dumps(to_json_value(value), allow_nan=False)
    decoded = msgspec.json.decode(text)
    if text.count(b"[") + text.count(b"{") > DEPTH_MAX and is_too_deep(decoded):
        raise ValueError(f"it is nested more than {DEPTH_MAX} deep")
    try:
        return _encode(decoded)
    except OverflowError:
        raise ValueError("an integer has more than 64 bits: return it as text") from None


def is_too_deep(value: Any) -> bool:
    """Return whether the lists and objects of a JSON value are nested more than DEPTH_MAX deep."""
    level = [value]
    for _ in range(DEPTH_MAX + 1):
        level = [node for node in level if isinstance(node, list | dict)]
        if not level:
            return False
        level = [item for node in level for item in (node.values() if isinstance(node, dict) else node)]
    return True


def encode(request: Any) -> bytes:
    """Encode a request or a message as msgpack. Raises TypeError or ValueError for values that cannot be sent."""
    with DumpingOnce():
        with suppress(OverflowError):  # msgpack cannot represent integers of more than 64 bits
            return _encode(request)

        try:
            return _encode(_with_json_text_bodies(request))
        except OverflowError:
            raise ValueError("only a body can contain integers of more than 64 bits: send others as text") from None


def _with_json_text_bodies(value: Any) -> Any:
    """Replace each body that msgpack cannot represent with its JSON text."""
    if isinstance(value, list | tuple):
        return [_with_json_text_bodies(item) for item in value]
    if not isinstance(value, dict | msgspec.Struct):
        return value
    fields = value if isinstance(value, dict) else structs.asdict(value)
    changed = {
        name: _with_json_text_bodies(field) for name, field in fields.items() if name not in ("body", "attributes")
    }
    if fields.get("body", msgspec.UNSET) is not msgspec.UNSET and not _fits_msgpack(fields["body"]):
        text = json.dumps(
            msgspec.to_builtins(fields["body"], enc_hook=encode_hook), ensure_ascii=False, allow_nan=False
        )
        changed |= {"body": text, "encoding": "json"}
    return {**value, **changed} if isinstance(value, dict) else structs.replace(value, **changed)


def _fits_msgpack(body: Any) -> bool:
    try:
        _encode(body)
    except OverflowError:
        return False
    return True


def as_new_message(message: NewMessage, queue: str) -> NewMessage:
    """Convert a `NextMessage`, which `handler.message()` returns, into a `NewMessage` that can be enqueued now.

    Raises ValueError if the message is for another queue, or has options that need a preceding job.
    """
    if not isinstance(message, NextMessage):
        return message
    if message.queue != queue:
        raise ValueError(f"the message is for the queue {message.queue}, not {queue}: enqueue it there")
    if message.takes_result or message.when is not None:
        raise ValueError("`when` and with_result() need a step before the message: pass it in `then`")
    return NewMessage(**{name: getattr(message, name) for name in NewMessage.__struct_fields__})


def prepare_messages(messages: Sequence[NewMessage]) -> Sequence[NewMessage]:
    """Prepare new messages for the API: convert `eta` into a delay, and add the current trace context to each message
    that has no trace of its own and has room for more attributes.
    """
    # use `getattr`, since a program may pass a message as a mapping, which has no `eta` attribute
    has_eta = any(getattr(message, "eta", None) for message in messages)
    if has_eta:
        now = time.time()  # read once, because nodes store messages together only if their delays are equal
        messages = [_eta_to_delay(message, now) for message in messages]
    trace = outgoing_attributes()
    if not trace:
        return messages
    return [_with_trace(message, trace) for message in messages]


def _eta_to_delay(message: NewMessage, now: float) -> NewMessage:
    """Replace the message's `eta` with the delay from now until that time. Raises like `delay_until`."""
    eta = getattr(message, "eta", None)
    if eta is None:
        return message
    return structs.replace(message, eta=None, delay_seconds=delay_until(eta, now))


def delay_until(eta: datetime, now: float) -> float:
    """Return the seconds until `eta`, or 0 if it has passed. Raises ValueError if they exceed DELAY_SECONDS_MAX."""
    # Subtract timestamps: subtracting two datetimes of the same time zone would ignore daylight saving changes.
    delay = max(eta.timestamp() - now, 0.0)
    if delay > DELAY_SECONDS_MAX:
        raise ValueError(f"eta is too far ahead ({eta}): a message can wait for {DELAY_SECONDS_MAX // 86_400} days")
    return delay


def _with_trace(message: M, trace: Mapping[str, str]) -> M:
    """Add the trace context to the attributes of the message and of all its follow-up messages."""
    if message.then:
        message = structs.replace(message, then=[_with_trace(follower, trace) for follower in following(message.then)])
    if "traceparent" in message.attributes:
        return message
    attributes = addressed({**trace, **message.attributes}, recipient_of(message.attributes))
    if not _within_attribute_limits(attributes) and "baggage" not in message.attributes:
        attributes.pop("baggage", None)
    if not _within_attribute_limits(attributes):
        return message
    return structs.replace(message, attributes=attributes)


def _within_attribute_limits(attributes: Mapping[str, Any]) -> bool:
    return (
        len(attributes) <= ATTRIBUTES_MAX
        and len(msgspec.json.encode(attributes, enc_hook=encode_hook)) <= ATTRIBUTES_BYTES_MAX
    )


class JsonText:
    """One JSON value as a single line of text. The digits of numbers and the escapes in strings are preserved."""

    def __init__(self, text: str | bytes) -> None:
        """Raises msgspec.DecodeError if the text is not JSON."""
        self.text = msgspec.json.format(text.encode() if isinstance(text, str) else text, indent=-1)


def encode_json(value: Any) -> bytes:
    """Encode a value as JSON. Any `JsonText` in it is inserted verbatim."""
    return msgspec.json.encode(value, enc_hook=_raw)


def _raw(value: Any) -> msgspec.Raw | str:
    if isinstance(value, EncodedSignal):
        return str(value)
    if isinstance(value, JsonText):
        return msgspec.Raw(value.text)
    raise TypeError(f"{type(value).__name__} cannot be encoded as JSON")
