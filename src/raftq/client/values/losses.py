"""Judges a change. A *loss* is a change that is no conversion into the reader's declared type, and is refused.

1. A part whose type the reader declares arrives equal, with that type.
2. Any other part is converted from its JSON form. But bytes and text never turn into each other through base64, a
   secret never into asterisks, and a field that the JSON lacks never into a default.
"""

import dataclasses
import math
from base64 import b64decode
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from functools import partial
from numbers import Number
from types import NoneType
from typing import Any, get_origin

import msgspec

from raftq.client.values import numpy_values, type_facts
from raftq.client.values.changes import BINARY, UNLOADED, Change, Step, Steps, changes
from raftq.client.values.records import class_of, classes_in, is_record, keys_of
from raftq.client.values.rows import is_row_class
from raftq.client.values.time_subclasses import has_named_zone
from raftq.client.values.writing import MASK, has_nan, to_json_value, to_plain

_LARGE_ITEMS_MIN = 8

#: The id of a record -> the record, which keeps its id from being reused, and the attributes that its JSON lacks.
type _LeftOut = dict[int, tuple[Any, set[str]]]


def first_loss(kind: Any, sent: Any, received: Any) -> Change | None:
    """Return the first change that is no conversion into the declared type `kind`."""
    return next(_losses(kind, sent, received), None)


def _losses(kind: Any, sent: Any, received: Any) -> Iterator[Change]:
    left_out: _LeftOut = {}
    found = changes(sent, received, skips=partial(_is_large_json_form, kind))
    return (change for change in found if _is_loss(kind, change, left_out))


def _is_large_json_form(kind: Any, steps: Steps, sent: Any, received: Any) -> bool:
    """A shortcut for an untyped list or dict. Comparing it as a whole is many times as fast as judging each date."""
    if type(sent) not in (list, dict) or len(sent) < _LARGE_ITEMS_MIN:
        return False

    declared = _declared_at(kind, steps)
    if declared is not None and not all(each is NoneType or type_facts.is_untyped(each) for each in declared):
        return False

    with suppress(TypeError, ValueError):
        return not (may_have_bytes(sent) or may_lack_in_json(sent, received)) and to_json_value(sent) == received
    return False


def may_have_bytes(value: Any) -> bool:
    with suppress(Exception):  # reading a field may run the program's own code, or a database query
        return any(is_row_class(kind) or issubclass(kind, BINARY) for kind in classes_in(value, with_keys=True))
    return True


def may_lack_in_json(sent: Any, plain: Any) -> bool:
    """Return whether a value's JSON form may have asterisks for a secret, or None for NaN."""
    text = msgspec.json.encode(plain)
    return MASK.encode() in text or has_nan(sent, text)


def _declared_at(kind: Any, steps: Steps) -> list[Any] | None:
    return type_facts.declared_at(kind, [(step.received, step.keys[1]) for step in steps])


def _is_loss(kind: Any, change: Change, left_out: _LeftOut) -> bool:
    steps, sent, received = change
    if not _is_comparable(change) or is_of_private_state(change):
        return False

    is_nan = isinstance(sent, float) and not math.isfinite(sent) and received is None
    if is_nan or is_masked(change) or is_left_out(change, left_out) or change.merges_keys:
        return True

    declared = _declared_at(kind, steps)
    if change.is_of_bytes and not _is_own_encoding(change):
        is_json_form = declared is None and isinstance(received, str)
        is_decoded_on_purpose = isinstance(sent, str) and type_facts.has_part(kind, type_facts.is_decoder)
        return not (is_json_form or is_decoded_on_purpose or _as_bytes(sent) == _as_bytes(received))

    # Only in its own class has a value already passed the reader's validators. Any others may change it.
    is_validated = _is_in_own_class(steps)
    keeps_type = type(sent) is type(received) or (isinstance(sent, int) and isinstance(received, Number))
    if keeps_type:
        is_raw_text = isinstance(sent, str) and declared is not None and not _own_classes(sent, declared)  # `EmailStr`
        return (is_validated and not is_raw_text) or has_named_zone(sent)

    is_cleared = received is None and not is_validated
    is_enum_value = isinstance(sent, Enum) and received == sent.value  # as with pydantic's `use_enum_values`
    return not (is_cleared or is_enum_value) and _loses_declared_type(change, declared or [])


def _is_own_encoding(change: Change) -> bool:
    """Return whether bytes and text turn into each other by another encoding than JSON's, such as hex."""
    if isinstance(change.sent, str):
        _, text, binary = change
    elif any(type_facts.fields_of(type(step.sent)) for step in change.steps):  # only a model has a serializer
        _, binary, text = change
    else:
        return False

    if not (isinstance(text, str) and isinstance(binary, BINARY)) or text.encode() == binary:
        return False

    digits = text.rstrip("=").replace("-", "+").replace("_", "/")  # pydantic takes both alphabets, and no padding
    with suppress(ValueError):
        return b64decode(digits + "=" * (-len(digits) % 4)) != binary
    return True


def _loses_declared_type(change: Change, declared: list[Any]) -> bool:
    """A part must not become another member of its union. A subclass may become the class that is declared for it."""
    own = _own_classes(change.sent, declared)
    return bool(own) and (type(change.sent) in own or type(change.received) not in own)


def _own_classes(value: Any, declared: list[Any]) -> list[type]:
    classes = (get_origin(member) or member for member in declared)
    return [kind for kind in classes if _is_instance(value, kind)]


def are_all_chosen(kind: Any, sent: Any, received: Any) -> bool:
    """Return whether the value's classes have asked for each loss, by excluding, masking or rounding a field."""
    fields: dict[tuple[int, Any], Step] = {}
    for loss in _losses(kind, sent, received):
        is_of_json = loss.is_of_class or loss.is_of_bytes or loss.merges_keys or has_named_zone(loss.sent)
        if is_of_json or loss.sent is UNLOADED:
            return False

        if (step := _innermost_record(loss.steps)) is not None:
            fields[id(step.sent), step.keys[0]] = step
        elif to_plain(loss.sent) != to_plain(loss.received):
            return False
    return all(map(_gets_what_was_written, fields.values()))


def _gets_what_was_written(field: Step) -> bool:
    """Return whether the reader's record writes a field as the sender's has, unless the sender's has left it out."""
    written = to_plain(field.sent)
    rewritten = to_plain(field.received)
    if not (isinstance(written, dict) and isinstance(rewritten, dict)):
        return bool(written == rewritten)

    keys = [key for key, name in keys_of(type(field.sent)).items() if name == field.keys[0] and key in written]
    if isinstance(getattr(field.sent, field.keys[0], None), set | frozenset):
        return all(sorted(written[key], key=repr) == sorted(rewritten.get(key, ()), key=repr) for key in keys)
    return all(written[key] == rewritten.get(key) for key in keys)


def is_promised(change: Change) -> bool:
    """Return whether a change is what an annotation, or its absence, asks for: a conversion to or from a JSON form."""
    if is_of_private_state(change):
        return False
    if change.sent is UNLOADED or not _is_comparable(change):  # the former for a row's key, which is always written
        return True
    if any(is_record(step.sent) != is_record(step.received) for step in change.steps):  # a field of such a conversion
        return True

    is_meant_for_conversion = isinstance(change.sent, dict | list) or numpy_values.is_numeric(change.sent)
    has_wrong_type = not change.steps and not is_meant_for_conversion  # as a UUID for `-> str`
    return (change.lacks_annotation or change.gains_type) and not has_wrong_type


def drops_state(change: Change) -> bool:
    """Return whether a record loses its subclass or its private state."""
    is_of_subclass = change.is_of_class and isinstance(change.sent, class_of(change.received))
    return is_of_subclass or is_of_private_state(change)


def _is_comparable(change: Change) -> bool:
    """No two iterators are equal, and neither are two objects of a class without `__eq__`."""
    kind = type(change.sent)
    compare: object = kind.__eq__
    has_no_eq = kind is type(change.received) and compare is object.__eq__ and not issubclass(kind, Enum)
    return not (has_no_eq or isinstance(change.received, Iterator))


def _is_in_own_class(steps: Steps) -> bool:
    """Return whether the innermost record around a part arrives with its class."""
    step = _innermost_record(steps)
    return step is not None and class_of(step.sent) is class_of(step.received)


def _innermost_record(steps: Steps) -> Step | None:
    return next((step for step in reversed(steps) if is_record(step.sent)), None)


def is_of_private_state(change: Change) -> bool:
    """Return whether the part is within a private attribute of a model, or within a field that `==` ignores."""
    return any(_is_private(type(step.sent), step.keys[0]) for step in change.steps)


def _is_private(kind: Any, name: Any) -> bool:
    if dataclasses.is_dataclass(kind):
        return any(field.name == name and not field.compare for field in dataclasses.fields(kind))
    if hasattr(kind, "__attrs_attrs__"):
        return any(field.name == name and not (field.eq and field.init) for field in kind.__attrs_attrs__)
    return name in getattr(kind, "__private_attributes__", ())


def is_left_out(change: Change, known: _LeftOut) -> bool:
    """Return whether the reader has a default for a value that the JSON lacks, such as an excluded field.

    known: shared by the changes of one value, so that each record is written only once.
    """
    if change.sent is None and not _is_in_own_class(change.steps):  # many serializers leave it out
        return False

    for step in change.steps:
        kind = type(step.sent)
        may_leave_out = type_facts.fields_of(kind) or hasattr(kind, "__attrs_attrs__")
        if may_leave_out and id(step.sent) not in known:
            known[id(step.sent)] = step.sent, _unwritten_attributes(step.sent)
        if may_leave_out and step.keys[0] in known[id(step.sent)][1]:
            return True
    return False


def _unwritten_attributes(record: Any) -> set[str]:
    keys = keys_of(type(record))
    with suppress(TypeError, ValueError):
        if isinstance(written := to_plain(record), dict):
            return set(keys.values()) - {keys[key] for key in written if key in keys}
    return set()


def is_masked(change: Change) -> bool:
    """Return whether a secret would arrive as its asterisks. A model's serializer may write the secret itself."""
    if not is_secret(change.sent):
        return False

    received = change.received.get_secret_value() if is_secret(change.received) else change.received
    masks = MASK.encode(), str(change.sent).encode()
    return _as_bytes(received) in masks and received != change.sent.get_secret_value()


def is_secret(value: Any) -> bool:
    return hasattr(type(value), "get_secret_value")


def _is_instance(value: Any, kind: Any) -> bool:
    """`isinstance` raises for a TypedDict."""
    return isinstance(kind, type) and not hasattr(kind, "__required_keys__") and isinstance(value, kind)


def _as_bytes(value: Any) -> Any:
    if isinstance(value, str):
        return value.encode()
    return bytes(value) if isinstance(value, BINARY) else value
