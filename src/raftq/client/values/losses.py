"""Judges a change. A *loss* is a change that is no conversion into the reader's declared type, and is refused.

1. A part whose type the reader declares arrives equal, with that type.
2. Any other part is converted from its JSON form. But bytes and text never turn into each other through base64, a
   secret never into asterisks, and a field that the JSON lacks never into a default.
"""

import dataclasses
import math
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from typing import Any, get_origin

from raftq.client.values import numpy_values, type_facts
from raftq.client.values.changes import BINARY, UNLOADED, Change, Step, changes
from raftq.client.values.records import class_of, is_record, keys_of
from raftq.client.values.time_subclasses import has_named_zone
from raftq.client.values.writing import to_plain


def first_loss(kind: Any, sent: Any, received: Any) -> Change | None:
    """Return the first change that is no conversion into the declared type `kind`."""
    return next((change for change in changes(sent, received) if _is_loss(kind, change)), None)


def _is_loss(kind: Any, change: Change) -> bool:
    steps, sent, received = change
    if not _is_comparable(change) or is_of_private_state(change):
        return False
    is_nan = isinstance(sent, float) and not math.isfinite(sent) and received is None
    if is_nan or is_secret(sent) or is_left_out(change) or change.merges_keys:
        return True

    declared = type_facts.declared_at(kind, [(step.received, step.keys[1]) for step in steps])
    if change.is_of_bytes:
        is_json_form = declared is None and isinstance(received, str)
        is_decoded_on_purpose = isinstance(sent, str) and type_facts.has_part(kind, type_facts.is_decoder)
        return not (is_json_form or is_decoded_on_purpose or _as_bytes(sent) == _as_bytes(received))

    # Only in its own class has a value already passed the reader's validators. Any others may change it.
    is_validated = _is_in_own_class(steps)
    if type(sent) is type(received):
        return is_validated or has_named_zone(sent)

    is_cleared = received is None and not is_validated
    is_enum_value = isinstance(sent, Enum) and received == sent.value  # as with pydantic's `use_enum_values`
    return not (is_cleared or is_enum_value) and _loses_declared_type(change, declared or [])


def _loses_declared_type(change: Change, declared: list[Any]) -> bool:
    """A part must not become another member of its union. A subclass may become the class that is declared for it."""
    classes = [get_origin(member) or member for member in declared]
    own = [kind for kind in classes if _is_instance(change.sent, kind)]
    return bool(own) and (type(change.sent) in own or type(change.received) not in own)


def is_chosen(change: Change) -> bool:
    """Return whether the class may have asked for this loss, by excluding, masking or rounding a field."""
    is_of_json = change.is_of_class or change.is_of_bytes or change.merges_keys or has_named_zone(change.sent)
    return not is_of_json and change.sent is not UNLOADED


def is_promised(change: Change) -> bool:
    """Return whether a change is what an annotation, or its absence, asks for: a conversion to or from a JSON form."""
    if is_of_private_state(change):
        return False
    if not _is_comparable(change):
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


def _is_in_own_class(steps: tuple[Step, ...]) -> bool:
    """Return whether the innermost record around a part arrives with its class."""
    step = next((step for step in reversed(steps) if is_record(step.sent)), None)
    return step is not None and class_of(step.sent) is class_of(step.received)


def is_of_private_state(change: Change) -> bool:
    """Return whether the part is within a private attribute of a model, or within a field that `==` ignores."""
    return any(_is_private(type(step.sent), step.keys[0]) for step in change.steps)


def _is_private(kind: Any, name: Any) -> bool:
    if dataclasses.is_dataclass(kind):
        return any(field.name == name and not field.compare for field in dataclasses.fields(kind))
    if hasattr(kind, "__attrs_attrs__"):
        return any(field.name == name and not (field.eq and field.init) for field in kind.__attrs_attrs__)
    return name in getattr(kind, "__private_attributes__", ())


def is_left_out(change: Change) -> bool:
    """Return whether the reader has a default for a field that the JSON lacks, such as an excluded field."""
    return any(_lacks_in_json(step.sent, step.keys[0]) for step in change.steps)


def _lacks_in_json(record: Any, name: Any) -> bool:
    kind = type(record)
    may_leave_out = type_facts.fields_of(kind) or hasattr(kind, "__attrs_attrs__")
    if not may_leave_out:
        return False

    keys = [key for key, attribute in keys_of(kind).items() if attribute == name]
    with suppress(TypeError, ValueError):
        written = to_plain(record)
        return bool(keys) and isinstance(written, dict) and written.keys().isdisjoint(keys)
    return False


def is_secret(value: Any) -> bool:
    return hasattr(type(value), "get_secret_value")


def _is_instance(value: Any, kind: Any) -> bool:
    """`isinstance` raises for a TypedDict."""
    return isinstance(kind, type) and not hasattr(kind, "__required_keys__") and isinstance(value, kind)


def _as_bytes(value: Any) -> Any:
    if isinstance(value, str):
        return value.encode()
    return bytes(value) if isinstance(value, BINARY) else value
