"""Implements the AWS query protocol: decodes form-encoded requests into the API's structs, and encodes responses as
XML.

Older SDKs and tools use this protocol; newer ones send JSON. List elements are numbered, and named after their struct
or as in `_ELEMENT_NAMES`: `Tag.1.Key`. A map is a list of names and values. SNS nests one level deeper:
`Tags.member.1.Key`, `Attributes.entry.1.key`.
"""

import re
from base64 import b64encode
from collections.abc import Callable
from functools import cache
from html import escape
from typing import Any, Final

import msgspec
from msgspec import inspect

from raftq.api.state.loop_throttle import Steps

#: Name of a list or map field -> name of one of its elements.
_ELEMENT_NAMES: Final = {
    "AWSAccountIds": "AWSAccountId",
    "Actions": "ActionName",
    "AttributeNames": "AttributeName",
    "Attributes": "Attribute",
    "MessageAttributeNames": "MessageAttributeName",
    "MessageAttributes": "MessageAttribute",
    "MessageSystemAttributeNames": "MessageSystemAttributeName",
    "MessageSystemAttributes": "MessageSystemAttribute",
    "QueueUrls": "QueueUrl",
    "TagKeys": "TagKey",
    "Tags": "Tag",
    "queueUrls": "QueueUrl",
    "tags": "Tag",
}
#: Element name of a map -> the names of its key and value, where they differ from the default.
_ENTRY_NAMES: Final = {"Tag": ("Key", "Value")}
_DEFAULT_ENTRY_NAMES: Final = ("Name", "Value")
#: Field name -> its name when the response is sent as JSON, where they differ.
_JSON_NAMES: Final = {"Messages": "messages", "QueueUrls": "queueUrls"}
#: Characters that XML 1.0 cannot represent.
_NOT_XML: Final = re.compile("[\0-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")

#: A form's fields as nested dicts, made by splitting each field name at its dots.
Tree = dict[str, "Tree | str"]
#: The names that can be read at one level of a tree -> the layout below each. NUMBER stands for any decimal number.
Layout = dict[str, "Layout"]
NUMBER: Final = "0"
#: Number of list elements that are decoded in one step.
_STEP_ELEMENTS: Final = 100

_type_info: Callable[[Any], inspect.Type] = cache(inspect.type_info)


def extend_layout(layout: Layout, kind: type[Any], *, nested: bool) -> None:
    """Add the names that `decode` reads for a struct of type `kind`."""
    _extend_layout(layout, _type_info(kind), nested)


def _extend_layout(layout: Layout, kind: inspect.Type, nested: bool) -> None:
    for field in kind.fields if isinstance(kind, inspect.StructType) else ():
        inner = _without_none(field.type)
        name = field.encode_name
        if not isinstance(inner, inspect.ListType | inspect.DictType):
            _extend_layout(layout.setdefault(name, {}), inner, nested)
            continue
        is_list = isinstance(inner, inspect.ListType)
        item = inner.item_type if isinstance(inner, inspect.ListType) else inner.value_type
        element_name = _element_name(name, item)
        outer = layout.setdefault(name, {}) if nested else layout
        nested_name = "member" if is_list else "entry"
        unnumbered = outer.setdefault(nested_name if nested else element_name, {})
        for element in (unnumbered, unnumbered.setdefault(NUMBER, {})):
            if is_list:
                _extend_layout(element, item, nested)
            else:
                key, value = _entry_names(element_name, nested)
                element.setdefault(key, {})
                _extend_layout(element.setdefault(value, {}), item, nested)


def decode[T](tree: Tree, kind: type[T], *, nested: bool = False) -> Steps[T]:
    """Decode form fields into a struct of type `kind`. Raises msgspec.ValidationError.

    nested: the form uses the SNS layout, with `member` and `entry` levels.
    """
    return msgspec.convert((yield from _decode_value(tree, _type_info(kind), nested)), kind, strict=False)


def _decode_value(node: Tree | str, kind: inspect.Type, nested: bool) -> Steps[Any]:
    """Convert a node of the form's tree to the dicts and lists that `msgspec.convert` expects for `kind`."""
    if not isinstance(kind, inspect.StructType) or isinstance(node, str):
        return node
    fields: dict[str, Any] = {}
    for field in kind.fields:
        inner = _without_none(field.type)
        name = field.encode_name
        if isinstance(inner, inspect.ListType):
            elements = _elements(node, name, "member" if nested else _element_name(name, inner.item_type), nested)
            values: Any = []
            for count, item in enumerate(elements, 1):
                values.append((yield from _decode_value(item, inner.item_type, nested)))
                if not count % _STEP_ELEMENTS:
                    yield
        elif isinstance(inner, inspect.DictType):
            element_name = _element_name(name, inner.value_type)
            values = {}
            names = _entry_names(element_name, nested)
            for count, item in enumerate(_elements(node, name, "entry" if nested else element_name, nested), 1):
                key, value = [item.get(part, "") if isinstance(item, dict) else "" for part in names]
                if not isinstance(key, str):
                    raise msgspec.ValidationError(f"Expected `str`, got `object` - at `key` in `$.{name}`")
                values[key] = yield from _decode_value(value, inner.value_type, nested)
                if not count % _STEP_ELEMENTS:
                    yield
        else:
            values = node.get(name)
            values = values and (yield from _decode_value(values, inner, nested))
        # A form cannot express an empty list, so a required list that is missing counts as empty.
        if values or values == "" or (field.required and isinstance(inner, inspect.ListType)):
            fields[name] = values
    return fields


def _without_none(kind: inspect.Type) -> inspect.Type:
    """Return `X` for the type `X | None`, and any other type unchanged."""
    if isinstance(kind, inspect.UnionType):
        return next(member for member in kind.types if not isinstance(member, inspect.NoneType))
    return kind


def _element_name(name: str, kind: inspect.Type) -> str:
    """Return the name of one element of a list or map."""
    return _ELEMENT_NAMES.get(name) or (kind.cls.__name__ if isinstance(kind, inspect.StructType) else name)


def _entry_names(element_name: str, nested: bool) -> tuple[str, str]:
    """Return the names of the key and the value in an element of a map."""
    return (
        ("key", "value")
        if nested and element_name == "Attribute"
        else _ENTRY_NAMES.get(element_name, _DEFAULT_ENTRY_NAMES)
    )


def _elements(tree: Tree, name: str, element_name: str, nested: bool) -> list[Tree | str]:
    """Return the elements of a list or map, ordered by their numbers. An unnumbered element is a list of one."""
    outer = tree.get(name, {}) if nested else tree
    node = outer.get(element_name) if isinstance(outer, dict) else None
    if not isinstance(node, dict):
        return [] if node is None else [node]
    if not all(map(str.isdecimal, node)):
        return [node]
    return list(map(node.__getitem__, sorted(node, key=int)))


def encode(result: msgspec.Struct | None, *, nested: bool = False) -> str:
    """Return the fields of `result` as XML elements."""
    if result is None:
        return ""
    return "".join(_encode_element(name, getattr(result, name), nested) for name in type(result).__struct_fields__)


def _encode_element(name: str, value: Any, nested: bool) -> str:
    match value:
        case None:
            return ""
        case list():
            if nested:
                element_name = "member"
            else:
                type_name = type(value[0]).__name__ if value else name
                element_name = _ELEMENT_NAMES.get(name) or type_name
            text = "".join(_encode_element(element_name, item, nested) for item in value)
            return f"<{name}>{text}</{name}>" if nested else text
        case dict():
            element_name = "entry" if nested else _ELEMENT_NAMES[name]
            key, content = _entry_names(_ELEMENT_NAMES[name], nested)
            pairs = [
                _encode_element(key, item, nested) + _encode_element(content, value[item], nested) for item in value
            ]
            text = "".join(f"<{element_name}>{pair}</{element_name}>" for pair in pairs)
            return f"<{name}>{text}</{name}>" if nested else text
        case msgspec.Struct():
            text = encode(value, nested=nested)
        case bool():
            text = str(value).lower()
        case bytes():
            text = b64encode(value).decode()
        case _:
            text = escape_xml(str(value))
    return f"<{name}>{text}</{name}>"


def to_json(value: Any) -> Any:
    """Convert a query protocol response to its JSON form, in which a map is also a list of names and values."""
    match value:
        case msgspec.Struct():
            return {
                _JSON_NAMES.get(name, name): _field_to_json(name, getattr(value, name))
                for name in value.__struct_fields__
            }
        case list():
            return [to_json(item) for item in value]
    return value


def _field_to_json(name: str, value: Any) -> Any:
    if not isinstance(value, dict):
        return to_json(value)
    key, content = _entry_names(_ELEMENT_NAMES[name], nested=False)
    return [{key: item, content: to_json(value[item])} for item in value]


def replace_invalid(text: str) -> str:
    """Replace the characters that XML cannot represent. The result is what a client gets after parsing the XML."""
    return _NOT_XML.sub("�", text)


def escape_xml(text: str) -> str:
    """Escape the text for an XML element."""
    return escape(replace_invalid(text), quote=False).replace("\r", "&#13;")
