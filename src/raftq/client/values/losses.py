"""Finds values that do not survive a round trip through JSON, such as an excluded field or a masked secret.

A value is compared only where it has the type that the receiver declares. Any other change is a conversion that the
program has asked for: a dict sent for a dataclass, or a UUID in a field of type Any.
"""

import dataclasses
import functools
import marshal
import typing
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import Any
from uuid import UUID

import msgspec

from raftq.client.values.changes import paired_parts
from raftq.client.values.records import DICTS, classes_in, field_names, objects_in
from raftq.client.values.rows import is_row_class, unloaded_attributes
from raftq.client.values.type_facts import JSON_TYPES, has_part, union_members
from raftq.client.values.writing import MASK, to_json, to_json_value

LOST_ZONE = (
    "a time would arrive without its zone, which has no fixed offset: pass the zone's name beside "
    "`replace(tzinfo=None)`, or pass a datetime"
)
_SEQUENCES = (list, tuple, deque)
_COLLECTIONS = (*_SEQUENCES, set, frozenset)
#: In msgpack, binary data begins with one of these. They also occur in numbers and in UTF-8.
_BINARY_STARTS = (0xC4, 0xC5, 0xC6)
_encode_known_types = msgspec.msgpack.Encoder(enc_hook=lambda _: None).encode
#: `holds_bytes` saves the work of converting these.
_KEPT = (datetime, date, time, timedelta, UUID, Decimal)
#: An instance of exactly one of these classes has no bytes, unless `classes_in` finds them among its items.
_WITHOUT_BYTES = frozenset((str, int, float, bool, NoneType, dict, list, tuple, set, frozenset, *_KEPT))

LOSSES = (
    "JSON loses excluded fields, masked secrets, NaN, infinity, the input of one-way serializers, and which of two "
    "similar types of a union was meant. Validators and __post_init__ run again. Change the type, or send plain values"
)
BASE64 = "Bytes and text would turn into each other as base64: correct the annotation, or convert the value"


class _Base64Path(str):
    """The path of bytes that have arrived as their base64 text."""

    __slots__ = ()


def holds_bytes(value: Any) -> bool:
    """Search the msgpack form, then compare a copy that keeps bytes with one that has base64.

    Both are much faster than a traversal in Python.
    """
    with suppress(OverflowError, TypeError, ValueError, RecursionError):
        if not any(map(_encode_known_types(value).__contains__, _BINARY_STARTS)):
            return False

    copy = functools.partial(msgspec.to_builtins, value, enc_hook=lambda _: None)
    with suppress(TypeError, ValueError, RecursionError):
        return bool(copy(builtin_types=_KEPT) != copy(builtin_types=(*_KEPT, bytes, bytearray)))
    return any(isinstance(each, bytes | bytearray) for each in objects_in(value))


def lacks_bytes(value: Any) -> bool:
    """Return True only if no field, key or item of the value is bytes.

    For many records, this is faster than `holds_bytes`, whose search often takes a number for the start of bytes.
    """
    with suppress(Exception):  # reading a field may run the program's own code
        return all(map(_hides_no_bytes, classes_in(value, with_keys=True)))
    return False


@functools.lru_cache(maxsize=1024)
def _hides_no_bytes(kind: Any) -> bool:
    """Return whether an instance is no bytes, and `classes_in` may read all its parts."""
    if kind in _WITHOUT_BYTES:
        return True
    if issubclass(kind, bytes | bytearray | Mapping | list | tuple | deque):
        return False

    if (names := field_names(kind)) is None:
        return issubclass(kind, Enum)
    has_private_field = any(name.startswith("_") for name in names)
    return not (has_private_field or hasattr(kind, "model_fields") or is_row_class(kind))


def has_bytes_as_text(declared: Any, sent: Any, received: Any) -> bool:
    """Return whether bytes at any depth have arrived as base64, in a place that declares `str`."""
    return any(isinstance(path, _Base64Path) for path in _differences(declared, sent, received, "$", in_record=False))


def declares_attrs(declared: Any) -> bool:
    return has_part(declared, lambda part: hasattr(typing.get_origin(part) or part, "__attrs_attrs__"))


def reset_attrs_field(sent: Any, received: Any) -> str | None:
    """Describe the first field of an attrs class that has lost its value, because its name begins with an underscore.

    A field outside of `__init__` or `==` is private state, which may be lost.
    """
    if (path := next(_reset_paths(sent, received, "$"), None)) is None:
        return None
    return (
        f"`{path}` would be reset, since JSON leaves out an attrs field that begins with an underscore: rename it, or "
        "give it `eq=False` if it need not arrive"
    )


def _reset_paths(sent: Any, received: Any, path: str) -> Iterator[str]:
    if _is_plain_and_equal(sent, received):
        return

    fields = getattr(type(sent), "__attrs_attrs__", ())
    left_out = {f"{path}.{field.name}": field for field in fields if field.name.startswith("_")}
    for before, after, place in paired_parts(sent, received, path) or ():
        if (field := left_out.get(place)) is not None:
            if field.init and field.eq and not _is_equal(before, after):
                yield place
        elif not place.rpartition(".")[2].startswith("_"):
            yield from _reset_paths(before, after, place)


def first_difference(declared: Any, sent: Any, received: Any) -> str | None:
    """Return the path of the first value that differs, such as `$.users[0].password`, or None.

    The path contains no values, since they may be secrets.
    """
    return next(_differences(declared, sent, received, "$", in_record=False), None)


def _differences(declared: Any, sent: Any, received: Any, path: str, *, in_record: bool) -> Iterator[str]:
    """Yield the paths at which `received` differs from `sent`.

    If `list[User]` is declared and `password` is excluded, `[User(password="a")]` and `[User()]` yield `$[0].password`.

    in_record: the value is a field of a dataclass, Struct or pydantic model. Its validators have then already run on
    the sending side, so any difference is a loss. Elsewhere, the receiver's validators may legitimately change the
    value.
    """
    if _is_plain_and_equal(sent, received) or _is_plain_form(declared, sent, received):
        return
    options = _matching(declared, sent)
    if not options:
        if _is_base64_of(declared, sent, received):
            yield _Base64Path(path)
        if isinstance(sent, DICTS) and (fields := _fields(received.__class__)):
            for name in [name for name in fields if name in sent and hasattr(received, name)]:
                after = getattr(received, name)
                yield from _differences(fields[name], sent[name], after, f"{path}.{name}", in_record=False)
        yield from _base64_in_converted(declared, sent, received, path)
        return
    option = type(sent) if type(sent) in options else options[0]
    if (fields := _fields(_class_of(option))) is not None:
        if not _is_instance(received, option):
            yield path
            return
        # With `use_enum_values`, pydantic replaces enum members with their values, but not in a field's default. So
        # `sent` may hold a member where `received` holds its value, and the values are compared.
        uses_values = hasattr(type(sent), "model_fields") and sent.model_config.get("use_enum_values")
        unloaded = unloaded_attributes(sent)  # reading one would start a query, or raise
        for name, kind in fields.items():
            if name in unloaded:
                continue
            before = getattr(sent, name, msgspec.UNSET)
            after = getattr(received, name, msgspec.UNSET)
            if uses_values and isinstance(before, Enum):
                before = before.value
            if not _is_plain_and_equal(before, after):
                yield from _differences(kind, before, after, f"{path}.{name}", in_record=True)
                if _masks_secret(before, after):
                    yield f"{path}.{name}"
    elif isinstance(sent, Mapping) and isinstance(received, Mapping):
        yield from _in_mapping(options, sent, received, path, in_record=in_record)
        if sent.keys() != received.keys():
            yield from _base64_in_converted(declared, sent, received, path)
    elif isinstance(sent, _SEQUENCES) and isinstance(received, _SEQUENCES):
        if len(sent) == len(received):
            for index, (before, after) in enumerate(zip(sent, received, strict=True)):
                if not _is_plain_and_equal(before, after):
                    kind = tuple(_item_type(candidate, index) for candidate in options)
                    yield from _differences(kind, before, after, f"{path}[{index}]", in_record=in_record)
        elif in_record:
            yield path
    elif isinstance(sent, set | frozenset) and isinstance(received, set | frozenset):
        kinds = list(union_members(_item_type(option, 0)))
        if in_record and any(_is_instance(item, kind) for item in sent - received for kind in kinds):
            yield path
        yield from _base64_in_converted(declared, sent, received, path)
    elif (in_record or not _is_instance(received, option)) and not _is_equal(sent, received):
        yield path


def _base64_in_converted(declared: Any, sent: Any, received: Any, path: str) -> Iterator[str]:
    """Search a container whose class, keys or members were converted. That is no loss, unless bytes became text."""
    is_container = isinstance(sent, (Mapping, *_COLLECTIONS))
    if not is_container or _is_any(declared) or not holds_bytes(sent):
        return

    for kind, before, after in _converted_parts(_matching(declared, received), sent, received):
        paths = _differences(kind, before, after, f"{path}[...]", in_record=False)
        yield from (each for each in paths if isinstance(each, _Base64Path))


def _converted_parts(options: list[Any], sent: Any, received: Any) -> Iterator[tuple[Any, Any, Any]]:
    """Yield the declared type and both forms of each converted part. options: the declared types of `received`."""
    if isinstance(sent, Mapping) and isinstance(received, Mapping) and len(sent) == len(received):
        key_kinds = tuple(map(_key_type, options))
        old_keys = [key for key in sent if key not in received]
        new_keys = [key for key in received if key not in sent]
        for before, after in zip(old_keys, new_keys, strict=True):  # converted keys keep their order
            yield key_kinds, before, after
            value_kinds = tuple(kind for option in options for kind in _value_types(option, after))
            yield value_kinds, sent[before], received[after]
    elif isinstance(sent, _COLLECTIONS) and isinstance(received, _COLLECTIONS):
        for index, (before, after) in enumerate(_paired_items(sent, received)):
            yield tuple(_item_type(option, index) for option in options), before, after


def _paired_items(sent: Any, received: Any) -> Iterable[tuple[Any, Any]]:
    """A set has no order, but bytes and their base64 text have the same JSON."""
    if isinstance(received, _SEQUENCES):
        return zip(sent, received, strict=True) if len(sent) == len(received) else ()

    with suppress(TypeError, ValueError):  # a validator may have returned any object
        twins = {to_json(item): item for item in received}
        return [(item, twins[text]) for item in sent if (text := to_json(item)) in twins]
    return ()


def loses_zone(sent: Any, received: Any) -> bool:
    """`==` does not show this loss, since it takes such a time for a naive one."""
    count = _count_named_zones(sent)
    return count > 0 and count > _count_named_zones(received)


def _count_named_zones(value: Any) -> int:
    from raftq.client.values.time_subclasses import has_named_zone  # few programs need it

    objects = list(objects_in(value))
    keys = [key for each in objects if isinstance(each, Mapping) for key in each]
    return sum(map(has_named_zone, objects + keys))


def is_secret(value: Any) -> bool:
    return hasattr(type(value), "get_secret_value")


def _masks_secret(sent: Any, received: Any) -> bool:
    """In an untyped field, text is the usual form of a UUID. Asterisks are no form of a secret."""
    with suppress(OverflowError, TypeError, ValueError, RecursionError):
        if MASK.encode() not in _encode_known_types(received):  # much faster than the traversal
            return False
    return sum(map(is_secret, objects_in(sent))) > sum(map(is_secret, objects_in(received)))


def _is_base64_of(declared: Any, sent: Any, received: Any) -> bool:
    """Under `Any`, base64 is the usual form of bytes. A binary body is decoded as UTF-8 instead."""
    if not (isinstance(sent, bytes | bytearray) and isinstance(received, str)) or sent == received.encode():
        return False

    return str in union_members(declared) and not _is_any(declared)


def _is_any(declared: Any) -> bool:
    members = list(union_members(declared))
    return all(each in members for each in JSON_TYPES)


def _is_plain_and_equal(sent: Any, received: Any) -> bool:
    """Use `==` only on built-in types, since a record's `__eq__` may skip fields, or raise for another class."""
    try:
        marshal.dumps((sent, received))  # the fastest test for values that consist only of built-in types
    except ValueError:
        return False
    return bool(sent == received)


def _is_plain_form(declared: Any, sent: Any, received: Any) -> bool:
    """Fast path: return whether an untyped container differs only by standard conversions, such as dates to strings.

    This is much faster than comparing each item. Bytes need that comparison, since their place may declare `str`.
    """
    if not isinstance(sent, dict | list):
        return False
    try:
        return _is_untyped(declared) and bool(to_json_value(sent) == received) and not holds_bytes(sent)
    except TypeError:  # an unhashable annotation, or a value that only pydantic can convert
        return False


@functools.lru_cache(maxsize=1024)
def _is_untyped(declared: Any, depth: int = 8) -> bool:
    """Return whether the declared type consists only of plain JSON types.

    `depth` limits the search in a recursive type.
    """
    return depth > 0 and all(
        option in JSON_TYPES or (_class_of(option) in (dict, list) and _is_untyped(typing.get_args(option), depth - 1))
        for option in union_members(declared)
    )


def _matching(declared: Any, value: Any) -> list[Any]:
    """Return the members of the declared union type that the value is an instance of."""
    try:
        members = _members(declared)
    except TypeError:  # the metadata of an `Annotated` type may be unhashable, so bypass the cache
        members = _members.__wrapped__(declared)
    return [option for option, classes in members if isinstance(value, classes)]


@functools.lru_cache(maxsize=1024)
def _members(declared: Any) -> list[tuple[Any, tuple[type, ...]]]:
    return [(option, _classes(option)) for option in union_members(declared)]


def _in_mapping(
    options: list[Any], sent: Mapping[Any, Any], received: Mapping[Any, Any], path: str, *, in_record: bool
) -> Iterator[str]:
    for key, value in sent.items():
        if key in received and _is_plain_and_equal(value, received[key]):
            continue
        kinds = tuple(kind for option in options for kind in _value_types(option, key))
        if key in received:
            yield from _differences(kinds, value, received[key], f"{path}[...]", in_record=in_record)
        elif kinds and in_record:
            yield path


def _key_type(mapping: Any) -> Any:
    return (*typing.get_args(mapping), Any)[0]


def _value_types(mapping: Any, key: Any) -> list[Any]:
    """Return the declared type of the key's value as a one-item list, or an empty list if the mapping type has no such
    key.
    """
    if _is_typed_dict(_class_of(mapping)):
        hints = _hints(_class_of(mapping))
        return [hints[key]] if key in hints else []
    keys, values = (*typing.get_args(mapping), Any, Any)[:2]
    key_type = str if keys is Any else keys
    return [values] if _matching(key_type, key) else []


def _item_type(sequence: Any, index: int) -> Any:
    kinds = typing.get_args(sequence)
    if hasattr(sequence, "_fields"):  # a NamedTuple
        kinds = tuple(_hints(sequence).values())
    elif _class_of(sequence) is not tuple or ... in kinds:
        index = 0
    return kinds[index] if index < len(kinds) else Any


def _class_of(option: Any) -> Any:
    return typing.get_origin(option) or option


def _is_typed_dict(kind: Any) -> bool:
    """Like `typing.is_typeddict`, which does not recognize the TypedDict of typing_extensions."""
    return hasattr(kind, "__required_keys__")


def _is_instance(value: Any, option: Any) -> bool:
    return isinstance(value, _classes(option))


def _classes(option: Any) -> tuple[type, ...]:
    """Return the classes with which `isinstance` can check a value against this type."""
    kind = _class_of(option)
    if kind is float:
        return int, float
    if not isinstance(kind, type):
        return ()
    if kind is dict or _is_typed_dict(kind):
        return DICTS
    return (kind,)


@functools.lru_cache(maxsize=1024)
def _fields(kind: Any) -> dict[str, Any] | None:
    """Return the names and types of the compared fields of a pydantic model, dataclass or Struct.

    Return None for any other class.
    """
    if hasattr(kind, "model_fields"):
        extra = {"model_extra": dict[str, Any] | None}
        return {name: field.annotation for name, field in kind.model_fields.items()} | extra
    if dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind) if field.compare]
    elif issubclass(kind, msgspec.Struct):
        names = list(kind.__struct_fields__)
    else:
        return None
    return {name: _hints(kind).get(name, Any) for name in names}


@functools.lru_cache(maxsize=1024)
def _hints(kind: Any) -> dict[str, Any]:
    try:
        return typing.get_type_hints(kind)
    except NameError:  # pydantic can resolve local names that `typing` cannot
        return {}


def _is_equal(sent: Any, received: Any) -> bool:
    if isinstance(sent, datetime) and isinstance(received, datetime) and sent.tzinfo and received.tzinfo:
        # Compare in UTC. During the hour that repeats at the end of daylight saving time, Python treats datetimes of
        # different zones as unequal even if they are the same instant.
        return sent.astimezone(UTC) == received.astimezone(UTC)
    compare: object = type(sent).__eq__
    if type(sent) is type(received) and compare is object.__eq__ and not isinstance(sent, Enum):
        return True  # the class defines no `__eq__`, so assume that the instances are equal
    return bool(sent == received or (sent != sent and received != received))  # treat NaN as equal to NaN
