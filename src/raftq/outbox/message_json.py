"""Converts outbox messages to and from JSON, in the format of the HTTP API.

A message that a node would refuse is refused here, when the application enqueues it.
"""

import json
from base64 import b64decode
from typing import Any, NamedTuple

import msgspec
from msgspec import structs

from raftq.client.encoding.body_encoding import (
    ATTRIBUTES_BYTES_MAX,
    ATTRIBUTES_MAX,
    DEPTH_MAX,
    THEN_MAX,
    as_new_message,
    is_too_deep,
    prepare_messages,
)
from raftq.client.encoding.recipients import with_codec_marks
from raftq.client.models import NewMessage, NextMessage
from raftq.client.validation import queue_name
from raftq.client.values.writing import encode_for_any_reader, to_json_value
from raftq.requests import ID_BYTES_MAX
from raftq.worker.enqueuing.enqueue_target import EnqueueTarget
from raftq.worker.enqueuing.method_objects import RefusedMethod, target_of

_encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False).encode


class AddressedMessage(NamedTuple):
    queue: str
    message: NewMessage


def build_message(to: Any, body: Any, options: dict[str, Any]) -> AddressedMessage:
    """Build the message for `to`: a handler, a queue name, or the result of `message`.

    Raises TypeError and ValueError, as a handler's `enqueue` does.
    """
    batch = to.batch if isinstance(to, NextMessage) else options.get("batch")
    if batch is not None:
        raise ValueError(
            "a message of the outbox cannot be part of a batch, which may end before the message is sent: "
            "put one message into the outbox, and let its handler create the batch and add the parts"
        )

    if isinstance(to, NextMessage):
        if body is not msgspec.UNSET or options:
            raise TypeError("a message has its own body and options: pass only task.using(...).message(...)")
        return AddressedMessage(queue_name(to.queue), as_new_message(to, to.queue))

    [message] = _target(to).submission((body,), options).messages
    return AddressedMessage(message.queue, as_new_message(message, message.queue))


def _target(to: Any) -> EnqueueTarget:
    """Raises TypeError or ValueError."""
    if isinstance(to, str):
        return EnqueueTarget("outbox", queue_name(to), None, ())
    if (target := target_of(to)) is not None:
        return target

    if isinstance(getattr(to, "enqueue", None), RefusedMethod):
        to.enqueue()  # it explains that the handler has several queues
    raise TypeError(
        f"outbox.enqueue() takes a handler of a Worker, or the name of a queue, not {to!r}. "
        "For a task, pass task.message(...)"
    )


def to_json(message: NewMessage) -> str:
    """Return the message as JSON, with the current trace context.

    Raises TypeError and ValueError if a node would refuse it.
    """
    [message] = prepare_messages([with_codec_marks(message)])
    fields = _to_fields(message)
    _check_priorities(fields, "")
    text = _encode(fields)
    text.encode()  # raises UnicodeEncodeError if the text has a lone surrogate, which is not valid in UTF-8
    # Skip the full check where possible, since it would prolong the application's transaction. A message that has only
    # a body can be invalid only if that body is nested too deeply, which needs more than DEPTH_MAX opening brackets.
    if fields.keys() != {"body"} or text.count("[") + text.count("{") > DEPTH_MAX:
        _check(from_json(text, 0.0), "")
    return text


def from_json(text: str, age_seconds: float) -> NewMessage:
    """Parse a stored message, and adjust its times for sending it now. Raises ValueError.

    age_seconds: how long the row has waited. Its delay and expiry count from the call of `enqueue`.
    """
    message = _from_fields(json.loads(text), NewMessage)
    if message.delay_seconds:
        message.delay_seconds = max(message.delay_seconds - age_seconds, 0.0)
    if message.expires_seconds:
        if message.expires_seconds <= age_seconds:
            # The message expired while it waited in the outbox. Send it with a 1 ms expiry and a 2 ms delay, so that it
            # becomes a dead letter before any worker can lease it.
            message.delay_seconds = 0.002
        message.expires_seconds = max(message.expires_seconds - age_seconds, 0.001)
    return message


def _to_fields(message: NewMessage) -> dict[str, Any]:
    alone = structs.replace(message, then=()) if message.then else message
    fields: dict[str, Any] = to_json_value(alone, encode_for_any_reader)
    if not message.attributes:  # msgspec omits only a plain dict, and not one that carries a recipient
        fields.pop("attributes", None)
    if isinstance(message.body, bytes | bytearray | memoryview):
        fields["encoding"] = "base64"
    if message.then:
        fields["then"] = [_to_fields(follow_up) for follow_up in message.then]  # type: ignore[union-attr] # it is a list
    return fields


def _from_fields(fields: dict[str, Any], kind: type[NewMessage]) -> NewMessage:
    if unknown := sorted(fields.keys() - set(kind.__struct_fields__)):
        raise ValueError(f"a message has no {', '.join(unknown)}")
    then = [_from_fields(follow_up, NextMessage) for follow_up in fields.pop("then", ())]
    if fields.get("encoding") == "base64":
        fields |= {"body": b64decode(fields["body"], validate=True), "encoding": None}
    message = msgspec.convert(fields, kind)
    message.then = then or ()  # type: ignore[assignment]
    return message


def _check_priorities(fields: dict[str, Any], field: str) -> None:
    priority = fields.get("priority", 0)
    if type(priority) is not int or not 0 <= priority <= 9:
        raise ValueError(f"{field}priority must be an integer from 0 to 9, not {priority!r}")
    for position, follow_up in enumerate(fields.get("then", ())):
        _check_priorities(follow_up, f"{field}then[{position}].")


def _check(message: NewMessage, field: str) -> None:
    """Raise ValueError if the message breaks a limit that the types of its fields do not enforce."""
    for name in ("group", "dedup_id", "replace_key", "wait_for"):
        value = getattr(message, name)
        if value is not None and not 1 <= len(value.encode()) <= ID_BYTES_MAX:
            raise ValueError(f"{field}{name} must have 1 to {ID_BYTES_MAX} bytes, not {len(value.encode())}")
    if message.dedup_until and (message.dedup_id is None or message.replace_key is not None):
        raise ValueError(f"{field}dedup_until says how long a dedup_id counts: give one, and no replace_key")
    size = len(msgspec.json.encode(message.attributes))
    if len(message.attributes) > ATTRIBUTES_MAX or size > ATTRIBUTES_BYTES_MAX:
        raise ValueError(
            f"{field}attributes may have {ATTRIBUTES_MAX} keys and {ATTRIBUTES_BYTES_MAX:,} bytes as JSON, not "
            f"{len(message.attributes)} and {size:,}"
        )
    for name, value in message.attributes.items():
        if isinstance(value, int) and not -(1 << 63) <= value < 1 << 63:
            raise ValueError(f"{field}attributes: {name!r} does not fit in 64 bits: send it as text")
    if is_too_deep(message.body):
        raise ValueError(f"{field}body is nested more than {DEPTH_MAX} deep")
    then: Any = message.then
    if len(then) > THEN_MAX:
        raise ValueError(f"{field}then may have {THEN_MAX} messages, not {len(then)}")
    for position, follow_up in enumerate(then):
        within = f"{field}then[{position}]."
        queue_name(follow_up.queue)
        for name in ("dedup_id", "replace_key", "batch", "eta"):
            if getattr(follow_up, name) is not None:
                raise ValueError(f"{within}{name}: leave it out, since this message is sent later, exactly once")
        _check(follow_up, within)
