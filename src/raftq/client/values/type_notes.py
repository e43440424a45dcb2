"""Lets UUIDs, decimals, dates, times and bytes travel in a task's arguments where no annotation names their type.

Such a value is written as text, as with an annotation. A *note* has the shape of the argument, and names the type of
each such text: `{"ids": [7, UUID(...)]}` has the note `{"ids": {"1": "uuid"}}`. The note of a dict whose keys are
no texts is a pair of their type and the notes of its values: `{7: UUID(...)}` has `["int", {"7": "uuid"}]`.

Stored jobs and producers in other languages depend on this format, so it never changes. A release may only add names
and forms that older ones refuse.
"""

from collections import Counter
from collections.abc import Iterable
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec

from raftq.client.values.records import DICTS, field_names, objects_in
from raftq.client.values.time_subclasses import base_class, has_named_zone
from raftq.client.values.value_type import ValueType
from raftq.client.values.writing import encode_hook

#: A datetime is also a date, so it comes first. freezegun may have replaced the classes before this import.
_CLASSES: dict[str, type] = {
    "uuid": UUID,
    "decimal": Decimal,
    "datetime": base_class(datetime),
    "date": base_class(date),
    "time": base_class(time),
    "bytes": bytes,
}
_KEY_CLASSES: dict[str, type] = {"int": int} | {name: kind for name, kind in _CLASSES.items() if kind is not bytes}


def note_for(sent: Any, plain: Any, with_keys: bool) -> Any:
    """Return the note for a value and its JSON form, or None. The fields of records are not searched."""
    if isinstance(plain, str):
        name = next((name for name, kind in _CLASSES.items() if isinstance(sent, kind)), None)
        return None if name == "time" and has_named_zone(sent) else name

    key_type = None
    parts: Iterable[tuple[Any, Any, Any]] = ()
    if isinstance(sent, DICTS) and isinstance(plain, dict):
        key_type = _type_of_keys(sent) if with_keys else None
        parts = zip(plain, sent.values(), plain.values(), strict=False)
    elif isinstance(sent, list | tuple) and isinstance(plain, list) and field_names(type(sent)) is None:
        parts = zip(range(len(plain)), sent, plain, strict=False)

    notes = {str(step): note for step, before, after in parts if (note := note_for(before, after, with_keys))}
    return [key_type, notes] if key_type else notes or None


def _type_of_keys(keys: Iterable[Any]) -> str | None:
    """Return the name of the type that all keys have, or None."""
    names = set(map(_type_of_key, keys))
    return names.pop() if len(names) == 1 else None


def _type_of_key(key: Any) -> str | None:
    if isinstance(key, str | bool) or has_named_zone(key):
        return None
    return next((name for name, kind in _KEY_CLASSES.items() if isinstance(key, kind)), None)


def restore_arguments(texts: dict[str, Any], notes: Any) -> dict[str, Any]:
    """Like `restore`, for a body, whose own keys are the names of parameters."""
    if not isinstance(notes, dict):
        raise ValueError("the notes must be an object")
    arguments: dict[str, Any] = restore(texts, notes)
    return arguments


def restore(plain: Any, note: Any) -> Any:
    """Return the value with its noted texts converted, and leave `plain` unchanged. Raises ValueError."""
    if isinstance(plain, str) and isinstance(note, str) and note in _CLASSES:
        return msgspec.convert(plain, _CLASSES[note])
    if not (isinstance(plain, dict | list) and isinstance(note, dict)):
        return _restore_keys(plain, note)

    places = {str(place): place for place in (plain if isinstance(plain, dict) else range(len(plain)))}
    if not note.keys() <= places.keys():
        raise ValueError("the note names a part that the value lacks")

    restored = plain.copy()
    for step, inner in note.items():
        restored[places[step]] = restore(plain[places[step]], inner)
    return restored


def _restore_keys(plain: Any, note: Any) -> dict[Any, Any]:
    match plain, note:
        case dict(), [str(name), dict(inner)] if name in _KEY_CLASSES:
            values = restore(plain, inner)
        case _:
            raise ValueError("the note names no type of this value")

    try:
        restored = {_read_key(text, _KEY_CLASSES[name]): value for text, value in values.items()}
    except TypeError, ValueError:  # a signalling NaN has no hash
        raise ValueError(f"a key is no valid {name}") from None
    if len(restored) < len(values):
        raise ValueError(f"two keys are the same {name}")
    return restored


def _read_key(text: str, kind: type) -> Any:
    return msgspec.json.decode(text, type=int) if kind is int else msgspec.convert(text, kind)


def read_restored(value_type: ValueType, restored: Any) -> Any:
    """Like `ValueType.read`. The annotation must keep each restored value, and not make text or a float of it."""
    copy = msgspec.to_builtins(restored, builtin_types=tuple(_CLASSES.values()), enc_hook=encode_hook)
    if value_type.kind is Any:
        return copy

    value = value_type.convert(copy)
    if not _count_typed(restored) <= _count_typed(value):
        raise msgspec.ValidationError("Expected `the types that the caller has sent`")  # the form that `describe` shows
    return value


def _count_typed(value: Any) -> Counter[tuple[object, Any]]:
    """Count by text, since `==` ignores an offset and trailing zeros, and raises for a signalling NaN."""
    found: list[tuple[object, Any]] = []
    for each in objects_in(value):
        if type(each) in _CLASSES.values():
            found.append((type(each), msgspec.to_builtins(each)))
        elif isinstance(each, DICTS) and not isinstance(next(iter(each), ""), str):
            found += [(_type_of_key(key), msgspec.to_builtins(key, enc_hook=encode_hook)) for key in each]
    return Counter(found)
