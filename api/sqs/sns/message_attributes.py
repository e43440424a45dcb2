"""Validates the attributes of SNS messages, with SNS's error texts, and converts them for subscription filters."""

import re
from collections.abc import Mapping
from math import isfinite
from typing import Any, Final

import msgspec

from raftq.api.sqs import message_codec
from raftq.api.sqs.errors import SqsError
from raftq.api.sqs.shapes import Input, MessageAttributeValue
from raftq.queues.features.topics.filters import replace_lone_surrogates

_NAME_BYTES_MAX: Final = 256
_NOT_IN_NAMES: Final = re.compile(r"[^A-Za-z0-9_.-]")
_TYPE: Final = re.compile(r"(String|Number|Binary)(\..+)?", re.DOTALL)
_INTEGER: Final = re.compile("[+-]?[0-9]{1,19}")
_ARRAY: Final = "String.Array"


class AttributeInput(Input):
    DataType: str | None = None
    StringValue: str | None = None
    BinaryValue: bytes | None = None


def validate(attributes: Mapping[str, AttributeInput] | None, path: str) -> Mapping[str, MessageAttributeValue]:
    """Validate and return the attributes of a message. Raises SqsError.

    path: location of the attributes in the request, for error messages.
    """
    result = {}
    for name, attribute in (attributes or {}).items():
        if attribute.DataType is None:
            field_path = f"{path}.{name:.256}.member.dataType"
            detail = f"1 validation error detected: Value null at '{field_path}' failed to satisfy constraint: "
            raise SqsError("ValidationException", f"{detail}Member must not be null")
        value = MessageAttributeValue(attribute.DataType, attribute.StringValue, attribute.BinaryValue)
        reason = _name_error(name) or _value_error(name, value)
        if reason:
            raise SqsError("InvalidParameterValueException", reason)
        result[name] = value
    return message_codec.validate_attributes(result)


def convert_unvalidated(attributes: Mapping[str, AttributeInput] | None) -> Mapping[str, MessageAttributeValue]:
    """Convert the attributes of a message without validating them, to compute the message's size."""
    return {
        name: MessageAttributeValue(attribute.DataType or "", attribute.StringValue, attribute.BinaryValue)
        for name, attribute in (attributes or {}).items()
    }


def _name_error(name: str) -> str | None:
    if len(name.encode()) > _NAME_BYTES_MAX:
        return f"Length of message attribute name must be less than {_NAME_BYTES_MAX} bytes."
    other = _NOT_IN_NAMES.search(name)
    if other is not None:
        rule = "Can only include alphanumeric characters, hyphens, underscores, or dots."
        return (
            f"Invalid non-alphanumeric character '#x{ord(other[0]):X}' was found in the message attribute name. {rule}"
        )
    if name.startswith("."):
        return "Invalid message attribute name starting with character '.' was found."
    if name.endswith("."):
        return "Invalid message attribute name ending with character '.' was found."
    return "Message attribute name can not have successive '.' character." if ".." in name else None


def _value_error(name: str, value: MessageAttributeValue) -> str | None:
    match = _TYPE.fullmatch(value.DataType)
    if match is None:
        rule = "the set of supported type prefixes is Binary, Number, and String."
        return f"The message attribute '{name}' has an invalid message attribute type, {rule}"
    field = "Binary" if match[1] == "Binary" else "String"
    expected = value.StringValue
    other = value.BinaryValue
    if field == "Binary":
        expected, other = other, expected  # type: ignore[assignment]
    if other:
        return f"The message attribute '{name}' with type '{value.DataType}' must use field '{field}'."
    if not expected:
        rule = f"must contain non-empty message attribute value for message attribute type '{value.DataType}'."
        return f"The message attribute '{name}' {rule}"
    return None


def _parse_number(text: str) -> int | float:
    """Parse a Number. A 64-bit integer stays exact, because a float would round an id to another id."""
    return int(text) if _INTEGER.fullmatch(text) and -(2**63) <= int(text) < 2**63 else float(text)


def filter_values(attributes: Mapping[str, MessageAttributeValue], extras: message_codec.SqsExtras) -> bytes:
    """Return a JSON object of the attributes that are stored as strings, but that filters must see as arrays or
    numbers. Return b"" if there are none.
    """
    result: dict[str, Any] = {}
    for name, kind in extras.types.items():
        text = attributes[name].StringValue or ""
        if kind == "Number" and isfinite(number := _parse_number(text)):
            result[name] = number
        elif kind == _ARRAY:
            try:
                array = replace_lone_surrogates(text.encode())
                result[name] = msgspec.json.decode(array, type=list[str | int | float | bool | None])
            except msgspec.MsgspecError:
                continue
    return msgspec.json.encode(result) if result else b""
