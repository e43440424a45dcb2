"""Encodes requests, results and progress within the limits of nodes, and prepares new messages for sending."""

import json
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any

import msgspec
from msgspec import structs

from raftq.client.encoding.recipients import addressed, recipient_of
from raftq.client.encoding.tracing import outgoing_attributes
from raftq.client.errors import one_line
from raftq.client.models import NewMessage, NextMessage, as_copied, following, with_fields
from raftq.client.values.hand_over import HandedOver, copy_of_body
from raftq.client.values.writing import DumpingOnce, EncodedSignal, encode_for_any_reader, encode_hook, has_nan
from raftq.requests import DELAY_SECONDS_MAX

#: Maximum nesting depth of JSON that nodes accept.
DEPTH_MAX = 64
#: Maximum number of attributes per message that nodes accept, and their maximum total size as JSON.
ATTRIBUTES_MAX = 64
ATTRIBUTES_BYTES_MAX = 8192
#: Maximum number of follow-up messages in one `then` list that nodes accept.
THEN_MAX = 10

#: How the timestamps of msgpack begin. Other data may contain these bytes too.
_TIMESTAMPS = b"\xd6\xff", b"\xd7\xff", b"\xc7\x0c\xff"

_encode = msgspec.msgpack.Encoder(enc_hook=encode_for_any_reader).encode


def encode_limited(value: Any, bytes_max: int, limit_text: str = "", *, takes_numpy: bool = False) -> bytes:
    """Encode a job result, a progress report, a checkpoint or a signal as msgpack.

    Raises TypeError or ValueError if a node could not store the value.

    limit_text: describes the limit in an error, if `bytes_max` alone does not.
    """
    try:
        with DumpingOnce():
            try:
                return _encode_limited(value, bytes_max, limit_text)
            except TypeError:
                if not (takes_numpy and "numpy" in sys.modules):
                    raise

            from raftq.client.values import numpy_values  # few programs need it

            plain = numpy_values.as_json_value(value, encode_hook, bytes_max, limit_text or f"{bytes_max:,}")
            return _encode_limited(plain, bytes_max, limit_text)
    except (RecursionError, MemoryError) as error:
        raise ValueError(one_line(error)) from error


def _encode_limited(value: Any, bytes_max: int, limit_text: str) -> bytes:
    is_handed_over = type(value) is HandedOver
    text = value.text if is_handed_over else msgspec.json.encode(value, enc_hook=encode_hook)
    if len(text) > bytes_max:
        raise ValueError(f"it has {len(text):,} bytes as JSON, and may have {limit_text or f'{bytes_max:,}'}")
    if value.has_nan if is_handed_over else has_nan(value, text):
        raise ValueError("Out of range float values are not JSON compliant")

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
            data = _encode(request)
            return keep_offsets(request, data) if 0xFF in data else data

        try:
            return _encode(_with_bodies(request, _as_text_if_needed))
        except OverflowError:
            raise ValueError("only a body can contain integers of more than 64 bits: send others as text") from None


def keep_offsets(request: Any, data: bytes) -> bytes:
    """Return the msgpack `data` of a request, with each datetime in a body as text: a timestamp has no offset.

    Only data with the byte 0xFF can have a timestamp. The search is much cheaper than a copy of each body.
    """
    if not any(start in data for start in _TIMESTAMPS):
        return data
    return _encode(_with_bodies(request, lambda body: {"body": copy_of_body(body)}))


def _with_bodies(value: Any, replace: Callable[[Any], dict[str, Any]]) -> Any:
    """Return a copy of a request. replace: returns the fields that replace a body."""
    if isinstance(value, list | tuple):
        return [_with_bodies(item, replace) for item in value]
    if not isinstance(value, dict | msgspec.Struct):
        return value

    fields = value if isinstance(value, dict) else structs.asdict(value)
    others = {name: field for name, field in fields.items() if name not in ("body", "attributes")}
    changed = {name: _with_bodies(field, replace) for name, field in others.items()}
    if fields.get("body", msgspec.UNSET) is not msgspec.UNSET:
        changed |= replace(fields["body"])
    return {**value, **changed} if isinstance(value, dict) else structs.replace(value, **changed)


def _as_text_if_needed(body: Any) -> dict[str, Any]:
    """Replace a body that msgpack cannot represent with its JSON text."""
    try:
        _encode(body)
    except OverflowError:
        plain = msgspec.to_builtins(body, enc_hook=encode_for_any_reader)
        return {"body": json.dumps(plain, ensure_ascii=False, allow_nan=False), "encoding": "json"}
    return {"body": copy_of_body(body)}


def as_new_message(message: NewMessage, queue: str) -> NewMessage:
    """Convert a `NextMessage`, which `handler.message()` returns, into a `NewMessage`. Raises like `check_sendable`."""
    if not isinstance(message, NextMessage):
        return message
    check_sendable(message, queue)

    fields = structs.asdict(message)
    del fields["queue"], fields["takes_result"], fields["when"]
    fields["body"] = as_copied(message.body)
    return NewMessage(**fields)


def check_sendable(message: NextMessage, queue: str) -> None:
    """Raises ValueError if the message is for another queue, or has options that need a preceding job."""
    if message.queue != queue:
        raise ValueError(f"the message is for the queue {message.queue}, not {queue}: enqueue it there")
    if message.takes_result or message.when is not None:
        raise ValueError("`when` and with_result() need a step before the message: pass it in `then`")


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
    return with_fields(message, eta=None, delay_seconds=delay_until(eta, now))


def delay_until(eta: datetime, now: float) -> float:
    """Return the seconds until `eta`, or 0 if it has passed. Raises ValueError if they exceed DELAY_SECONDS_MAX."""
    # Subtract timestamps: subtracting two datetimes of the same time zone would ignore daylight saving changes.
    delay = max(eta.timestamp() - now, 0.0)
    if delay > DELAY_SECONDS_MAX:
        raise ValueError(f"eta is too far ahead ({eta}): a message can wait for {DELAY_SECONDS_MAX // 86_400} days")
    return delay


def _with_trace[M: NewMessage](message: M, trace: Mapping[str, str]) -> M:
    """Add the trace context to the attributes of the message and of all its follow-up messages."""
    if message.then:
        message = with_fields(message, then=[_with_trace(follower, trace) for follower in following(message.then)])
    if "traceparent" in message.attributes:
        return message
    attributes = addressed({**trace, **message.attributes}, recipient_of(message.attributes))
    if not within_attribute_limits(attributes) and "baggage" not in message.attributes:
        attributes.pop("baggage", None)
    if not within_attribute_limits(attributes):
        return message
    return with_fields(message, attributes=attributes)


def within_attribute_limits(attributes: Mapping[str, Any]) -> bool:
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
