"""Converts between SQS messages and raftq's stored message format, and computes SQS checksums.

The body is stored as a JSON string. SQS message attributes become raftq attributes: a String as a string, a Number as a
number, Binary as base64. So native consumers and topic filters can read them. Data that this mapping would lose is in
one extra attribute, `AWS.sqs`, and the data of SNS is in `AWS.sns`. SQS forbids user attributes that begin with `AWS.`,
so the names cannot collide.
"""

import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from hashlib import md5, sha256
from itertools import islice
from typing import Final

import msgspec

from raftq.api.sqs.errors import SqsError
from raftq.api.sqs.shapes import MessageAttributeValue
from raftq.api.state.loop_throttle import Steps, run_at_once
from raftq.queues import message_format

ATTRIBUTES_MAX: Final = 10
_STEP_ATTRIBUTES: Final = 2_000
#: Maximum size of the encoded attributes, because their length is stored in two bytes.
_ATTRIBUTES_BYTES_MAX: Final = (1 << 16) - 1
_EXTRAS_ATTRIBUTE: Final = "AWS.sqs"
#: Name of the attribute that holds a message's SNS data. It is always the last attribute.
NOTIFICATION_ATTRIBUTE: Final = "AWS.sns"
TRACE_ATTRIBUTE: Final = "AWSTraceHeader"

#: Matches text that has only characters that SQS allows. Searching for a forbidden character would take twice as long.
_ALLOWED: Final = re.compile("[\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]*+")
_NAME: Final = re.compile(r"(?!(?i:AWS|Amazon)\.)(?!\.)(?!.*\.\.)[\w.-]{1,256}(?<!\.)")
_TYPE: Final = re.compile(r"(String|Number|Binary)(\..+)?", re.DOTALL)
#: The quantifiers are possessive, because backtracking takes quadratic time for many digits that are not a number.
_NUMBER: Final = re.compile(r"[+-]?([0-9]++\.?[0-9]*+|\.[0-9]++)([eE][+-]?[0-9]++)?")
#: Numbers that survive a JSON round trip unchanged in every language.
_PLAIN_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]{0,14})(\.[0-9]{1,14})?")

_Attributes = Mapping[str, MessageAttributeValue]


class SqsExtras(msgspec.Struct, omit_defaults=True, gc=False):
    """SQS data that has no field in a raftq message. Stored as JSON in the attribute `AWS.sqs`."""

    #: Attribute name -> SQS data type, where the type cannot be inferred from the stored JSON value.
    types: dict[str, str] = {}
    dedup_id: str = ""
    trace: str = ""
    #: Topic and subject of an SNS message that was published before the cluster's state machine had version 7. Newer
    #: messages have them in `Notification`.
    topic: str = ""
    subject: str = ""


class Notification(msgspec.Struct, omit_defaults=True, gc=False):
    """The data from which the JSON envelope of an SNS message is built, stored as JSON in the attribute `AWS.sns`.

    A subscription with RawMessageDelivery gets no envelope, so its copy of the message lacks this attribute.
    """

    topic: str
    subject: str
    #: SNS message id and publish time. Both are unset if the message was published before the cluster's state machine
    #: had version 7.
    id: str = ""
    published_ms: int = 0


class SqsMessage(msgspec.Struct, gc=False):
    """A stored message, decoded into the fields that SQS clients see."""

    body: str
    group: str
    dedup_id: str
    trace: str
    attributes: dict[str, MessageAttributeValue]
    dead: message_format.DeadLetter | None
    notification: Notification | None = None


def _check_text(text: str, what: str, error: str) -> None:
    """Raises SqsError for characters that SQS does not allow."""
    allowed = _ALLOWED.match(text)
    assert allowed is not None  # the pattern matches an empty text
    if allowed.end() < len(text):
        invalid = text[allowed.end()]
        detail = f"Invalid binary character '#x{ord(invalid):X}' was found in the {what}, the set of allowed "
        detail += "characters is #x9 | #xA | #xD | #x20 to #xD7FF | #xE000 to #xFFFD | #x10000 to #x10FFFF"
        raise SqsError(error, detail)


def encode(
    body: str, attributes: _Attributes, group: str, extras: SqsExtras | None, notification: Notification | None = None
) -> bytes:
    """Encode an SQS message in raftq's stored format. Raises SqsError."""
    _check_text(body, "message body", "InvalidMessageContents")
    text = msgspec.json.encode(body)
    if not attributes and not group and extras is None and notification is None:
        return message_format.PLAIN_JSON + text
    extras = extras or SqsExtras()
    fields: dict[str, str | msgspec.Raw] = {}
    for name, value in attributes.items():
        fields[name] = _encode_attribute(name, value, extras)
    if extras != SqsExtras():
        fields[_EXTRAS_ATTRIBUTE] = msgspec.json.encode(extras).decode()
    if notification is not None:
        fields[NOTIFICATION_ATTRIBUTE] = msgspec.json.encode(notification).decode()
    raw = msgspec.json.encode(fields) if fields else b""
    if len(raw) > _ATTRIBUTES_BYTES_MAX:
        detail = f"The message attributes take more than {_ATTRIBUTES_BYTES_MAX:,} bytes."
        raise SqsError("InvalidParameterValueException", detail)
    return message_format.pack_message(text, group=group.encode(), attributes=raw)


def _encode_attribute(name: str, value: MessageAttributeValue, extras: SqsExtras) -> str | msgspec.Raw:
    kind = value.DataType
    if value.BinaryValue is not None:
        extras.types[name] = kind
        return b64encode(value.BinaryValue).decode()
    text = value.StringValue or ""
    if kind == "Number" and _PLAIN_NUMBER.fullmatch(text):
        return msgspec.Raw(text.encode())
    if kind != "String":
        extras.types[name] = kind
    return text


_read_attributes = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_read_extras = msgspec.json.Decoder(SqsExtras).decode
_read_notification = msgspec.json.Decoder(Notification).decode


def decode(data: bytes) -> SqsMessage:
    """Decode a stored message, whether an SQS client or a native client sent it.

    A native body that is not a string is returned as JSON text, or as base64 if it is binary.
    """
    data = message_format.expand(data)
    if data.startswith(message_format.PLAIN_JSON + b'"'):
        return SqsMessage(msgspec.json.decode(data[4:]), "", "", "", {}, None)
    message = message_format.unpack_message(data)
    fields = _read_attributes(message.attributes) if message.attributes else {}
    extras = _pop_reserved(fields, _EXTRAS_ATTRIBUTE, _read_extras) or SqsExtras()
    notification = _pop_reserved(fields, NOTIFICATION_ATTRIBUTE, _read_notification)
    if notification is None and extras.topic:
        notification = Notification(extras.topic, extras.subject)
    attributes = {name: _decode_attribute(bytes(raw), extras.types.get(name)) for name, raw in fields.items()}
    if message.kind == message_format.BINARY:
        body = b64encode(message.body).decode()
    else:
        body = msgspec.json.decode(message.body) if message.body.startswith(b'"') else message.body.decode()
    return SqsMessage(
        body, message.group, extras.dedup_id, extras.trace, attributes, message.extension.dead, notification
    )


def _pop_reserved[T](fields: dict[str, msgspec.Raw], name: str, read: Callable[[str], T]) -> T | None:
    """Remove and decode a reserved attribute. Return None if it is missing, or if a native client has garbled it."""
    if (raw := fields.pop(name, None)) is None:
        return None
    try:
        return read(msgspec.json.decode(raw, type=str))
    except msgspec.DecodeError:
        return None


def _decode_attribute(raw: bytes, kind: str | None) -> MessageAttributeValue:
    if not raw.startswith(b'"'):
        is_number = raw[:1] not in b"tfn"
        return MessageAttributeValue(DataType="Number" if is_number else "String", StringValue=raw.decode())
    text = msgspec.json.decode(raw, type=str)
    if kind is not None and kind.startswith("Binary"):
        try:
            return MessageAttributeValue(DataType=kind, BinaryValue=b64decode(text))
        except ValueError:  # an edit has replaced the value by text
            kind = None
    return MessageAttributeValue(DataType=kind or "String", StringValue=text)


def validate_attributes(attributes: _Attributes | None) -> _Attributes:
    """Validate and return the attributes of a message. Raises SqsError."""
    if not attributes:
        return {}
    if len(attributes) > ATTRIBUTES_MAX:
        detail = f"Number of message attributes [{len(attributes)}] exceeds the allowed maximum [{ATTRIBUTES_MAX}]."
        raise SqsError("InvalidParameterValueException", detail)
    for name, value in attributes.items():
        reason = _attribute_error(name, value)
        if reason:
            raise SqsError("InvalidParameterValueException", reason)
        _check_text(value.StringValue or "", f"message attribute '{name}'", "InvalidParameterValueException")
    return attributes


def _attribute_error(name: str, value: MessageAttributeValue) -> str | None:
    """Return what is wrong with an attribute, with the same wording as AWS, or None if it is valid."""
    if not _NAME.fullmatch(name):
        allowed = "A-Z, a-z, 0-9, underscore (_), hyphen (-), and period (.) characters."
        return f"The message attribute name '{name:.300}' is invalid. Attribute name can contain {allowed}"
    match = _TYPE.fullmatch(value.DataType) if len(value.DataType) <= 256 else None
    if match is None:
        detail = "an invalid message attribute type, the set of supported type prefixes is Binary, Number, and String."
        return f"The message attribute '{name}' has {detail}"
    is_binary = match[1] == "Binary"
    expected = value.BinaryValue if is_binary else value.StringValue
    other = value.StringValue if is_binary else value.BinaryValue
    if not expected or other is not None:
        return f"Message (user) attribute '{name}' must contain a non-empty value of type '{match[1]}'."
    if match[1] == "Number" and not _NUMBER.fullmatch(value.StringValue or ""):
        return f"Can't cast the value of message attribute '{name}' to a number."
    return None


def message_size(body: str, attributes: _Attributes | None) -> int:
    """Return the size of a message in bytes, as it counts towards `MaximumMessageSize`."""
    total = len(body) if body.isascii() else len(body.encode())
    for name, value in islice(attributes.items(), ATTRIBUTES_MAX) if attributes else ():  # more are refused anyway
        total += len(name.encode()) + len(value.DataType) + len(value.BinaryValue or (value.StringValue or "").encode())
    return total


def body_md5(body: str) -> str:
    return md5(body.encode(), usedforsecurity=False).hexdigest()


def body_sha256(body: str) -> str:
    """Return the SHA-256 of a body, which is its dedup id with content-based deduplication."""
    return sha256(body.encode()).hexdigest()


def group_dedup_id(group: str | None, dedup_id: str) -> str:
    """Return a dedup id that is scoped to a group: equal ids in different groups are not duplicates."""
    return body_sha256(f"{group}\0{dedup_id}")


def attributes_md5(attributes: _Attributes) -> str:
    """Return the MD5 of the attributes, which SDKs verify. Responses omit it for a message without attributes."""
    return run_at_once(attributes_md5_in_steps(attributes))


def attributes_md5_in_steps(attributes: _Attributes) -> Steps[str]:
    """Like `attributes_md5`, for system attributes, whose number is not limited."""
    digest = md5(usedforsecurity=False)
    for count, name in enumerate(sorted(attributes), 1):
        if not count % _STEP_ATTRIBUTES:
            yield
        value = attributes[name]
        digest.update(_length_prefixed(name.encode()) + _length_prefixed(value.DataType.encode()))
        if value.BinaryValue is None:
            digest.update(b"\1" + _length_prefixed((value.StringValue or "").encode()))
        else:
            digest.update(b"\2" + _length_prefixed(value.BinaryValue))
    return digest.hexdigest()


def _length_prefixed(part: bytes) -> bytes:
    return len(part).to_bytes(4, "big") + part
