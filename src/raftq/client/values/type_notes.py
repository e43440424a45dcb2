"""Lets UUIDs, decimals, dates, times and bytes travel in a task's arguments where no annotation names their type.

Such a value is written as text, as with an annotation. A *note* has the shape of the argument, and names the type of
each such text: `{"ids": [7, UUID(...)]}` has the note `{"ids": {"1": "uuid"}}`. Stored jobs and producers in other
languages depend on this format, so it never changes. A release may only add names.
"""

from collections import Counter
from collections.abc import Iterable
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec

from raftq.client.values.records import DICTS, field_names, objects_in
from raftq.client.values.time_subclasses import base_class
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


def note_for(sent: Any, plain: Any) -> Any:
    """Return the note for a value and its JSON form, or None. The fields of records are not searched."""
    if isinstance(plain, str):
        return next((name for name, kind in _CLASSES.items() if isinstance(sent, kind)), None)

    parts: Iterable[tuple[Any, Any, Any]] = ()
    if isinstance(sent, DICTS) and isinstance(plain, dict):
        parts = zip(plain, sent.values(), plain.values(), strict=False)
    elif isinstance(sent, list | tuple) and isinstance(plain, list) and field_names(type(sent)) is None:
        parts = zip(range(len(plain)), sent, plain, strict=False)
    return {str(step): note for step, before, after in parts if (note := note_for(before, after))} or None


def restore(plain: Any, note: Any) -> Any:
    """Return the value with its noted texts converted, and leave `plain` unchanged. Raises ValueError."""
    if isinstance(plain, str) and isinstance(note, str) and note in _CLASSES:
        return msgspec.convert(plain, _CLASSES[note])
    if not (isinstance(plain, dict | list) and isinstance(note, dict)):
        raise ValueError("the note names no type of this value")

    places = {str(place): place for place in (plain if isinstance(plain, dict) else range(len(plain)))}
    if not note.keys() <= places.keys():
        raise ValueError("the note names a part that the value lacks")

    restored = plain.copy()
    for step, inner in note.items():
        restored[places[step]] = restore(plain[places[step]], inner)
    return restored


def read_restored(value_type: ValueType, restored: Any) -> Any:
    """Like `ValueType.read`. The annotation must keep each restored value, and not make text or a float of it."""
    copy = msgspec.to_builtins(restored, builtin_types=tuple(_CLASSES.values()), enc_hook=encode_hook)
    if value_type.kind is Any:
        return copy

    value = value_type.convert(copy)
    if not _count_typed(restored) <= _count_typed(value):
        raise msgspec.ValidationError("Expected `the types that the caller has sent`")  # the form that `describe` shows
    return value


def _count_typed(value: Any) -> Counter[tuple[type, str]]:
    """Count by text, since `==` ignores an offset and trailing zeros, and raises for a signalling NaN."""
    typed = (each for each in objects_in(value) if type(each) in _CLASSES.values())
    return Counter((type(each), msgspec.to_builtins(each)) for each in typed)
