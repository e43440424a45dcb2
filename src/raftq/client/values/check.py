"""Decides whether a result may be stored. Its job has already run, so a refusal destroys it.

A result is refused if it would arrive as another declared class, or if reading it would change a field. What its own
JSON loses, as by a serializer that rounds, is refused only if a next step or a checkpoint depends on it.
"""

import functools
from collections.abc import Callable, Iterator
from typing import Any, Literal

import msgspec

from raftq.client.values import advice, columns, type_facts
from raftq.client.values.changes import has_other_class
from raftq.client.values.guards import OnlyRefusals, ValueWouldChange
from raftq.client.values.hand_over import HandedOver
from raftq.client.values.losses import (
    BASE64,
    LOSSES,
    first_difference,
    has_bytes_as_text,
    holds_bytes,
    lacks_bytes,
    reset_attrs_field,
)
from raftq.client.values.next_steps import refuse_changes, without_unset_fields
from raftq.client.values.reading import reader
from raftq.client.values.records import DICTS, objects_in, records_in
from raftq.client.values.value_type import NextSteps, ValueType, own_type
from raftq.client.values.writing import to_json, to_plain

#: Who reads a result. A batch reads plain JSON, which is right even if the annotation would read it as another class.
Receiver = Literal["caller", "next step", "batch"]

_CONTAINERS: tuple[type[Any], ...] = (*DICTS, list, tuple)
#: From this length of their JSON, `lacks_bytes` is the faster search in records.
_MANY_RECORDS_BYTES = 2048
_CURE = (
    "Give similar classes a tag field, such as `kind: Literal[...]`, and let no validator change a value that it has "
    "already converted"
)


def check_result(name: str, result: HandedOver, declared: ValueType | None, receiver: Receiver, bytes_max: int) -> None:
    """Raises ValueWouldChange, and nothing else. The settlement reports a result that is too large or no JSON.

    declared: the return annotation of a task, or None for a handler.
    bytes_max: a larger result cannot be stored, so it is not read back.
    """
    if result.may_have_models and receiver != "batch":  # a batch keeps results by default, even if nothing reads them
        with OnlyRefusals():
            columns.refuse_expired(columns.rows_in(result.value))

    is_intact = False
    if declared is not None and declared.kind is not Any:
        with OnlyRefusals():
            is_intact = len(result.text) <= bytes_max and _read_back(
                name, result.value, result.text, declared, receiver
            )
    elif declared is not None and receiver != "caller":
        _check_as_own_classes(name, result.value, receiver, bytes_max)

    if receiver == "caller":
        return

    if receiver == "next step":
        if not is_intact:
            _refuse_losses(result.value)
        if declared is None:
            advice.warn_of_loss(name, result.value)
    elif result.may_have_models:
        advice.warn_of_unloaded_columns(name, result.value)


def for_next_steps(
    name: str, result: HandedOver, declared: ValueType | None, steps: NextSteps | None, bytes_max: int
) -> HandedOver:
    """Return a checked result as its next steps get it. Raises ValueWouldChange, and nothing else.

    steps: None unless the worker declares them all.
    """
    if result.may_have_models and (steps is None or steps.is_kept):
        advice.warn_of_unloaded_columns(name, result.value)

    if steps is not None and len(result.text) <= bytes_max:
        for parameter in steps.parameters:
            if not parameter.takes_text_for_bytes(result.value):  # a job may pass on base64 that it has received
                refuse_base64(result.value, result.text, parameter, "next step")

        refuse_changes(result, declared, steps)
        if (sparse := without_unset_fields(result, steps)) is not None:
            return sparse

    advice.warn_of_unset_fields(name, result.value)
    return result


def _check_as_own_classes(name: str, result: Any, receiver: Receiver, bytes_max: int) -> None:
    """Check each record of a result without an annotation, as if its receiver declared the record's class."""
    with OnlyRefusals():
        for record in records_in(result, nested=False):
            with OnlyRefusals():
                own = own_type(record.__class__)
                if own is not None and len(text := to_json(record)) <= bytes_max:
                    _read_back(name, record, text, own, receiver)


def _refuse_losses(result: Any) -> None:
    """Raises ValueWouldChange, and nothing else, if a next step would lose a value."""
    with OnlyRefusals():
        objects = list(_items_of(result))  # so that the plain data is walked only once
        check_intact(objects, to_plain)
        _refuse_reset_fields(objects)


def _refuse_reset_fields(result: Any) -> None:
    """Raises ValueWouldChange, and nothing else, if a next step that declares an attrs class would lose a field."""
    with OnlyRefusals():
        for record in records_in(result, nested=False):
            own = own_type(record.__class__)
            if own is None or not own.has_attrs:
                continue

            with OnlyRefusals():
                if why := reset_attrs_field(record, own.read(to_plain(record))):
                    raise ValueWouldChange(f"{type(record).__name__}: {why}")


def _read_back(name: str, value: Any, text: bytes, declared: ValueType, receiver: Receiver) -> bool:
    """Take the receiver's steps with the value's JSON. Return whether the value is known to arrive equal."""
    if not declared.may_change(value):
        refuse_base64(value, text, declared, receiver)
        return False

    plain = msgspec.json.decode(text)
    try:
        received = declared.read(plain)
        if declared.is_unchanged(value, received):
            return True
    except Exception as error:  # the program's validators and comparisons may raise anything
        advice.warn_of_misfit(name, value, declared, error)
        return False

    path = None
    with OnlyRefusals():
        if receiver != "batch":
            check_conversion(declared.kind, value, columns.unload_missing(received) if declared.has_rows else received)

        path = first_difference(declared.kind, value, received)
        may_refuse = path is not None and receiver != "batch"
        if may_refuse and (has_other_class(value, received) or not _writes(received, plain)):
            raise ValueWouldChange(f"`{path}` would arrive as another class, or with another value. {_CURE}")

    advice.warn_of_change(name, value, received, has_loss=path is not None)
    return False


def check_conversion(declared: Any, sent: Any, received: Any) -> None:
    """Raises ValueWouldChange for the two conversions that no annotation can mean, however loose it is."""
    if why := columns.defaulted_column(sent, received):
        raise ValueWouldChange(why)
    _check_text(declared, sent, received)


def refuse_base64(value: Any, text: bytes, declared: ValueType, receiver: Receiver) -> None:
    """The check of a result that is not read back otherwise. Raises ValueWouldChange, and nothing else."""
    if receiver == "batch":
        return

    with OnlyRefusals():
        if declared.takes_text_for_bytes(value) or (declared.declares_text and _has_bytes(value, text, declared)):
            _check_text(declared.kind, value, declared.read(msgspec.json.decode(text)))


def _has_bytes(value: Any, text: bytes, declared: ValueType) -> bool:
    has_many_records = len(text) >= _MANY_RECORDS_BYTES and declared.has_classes_of_program
    if has_many_records and lacks_bytes(value):
        return False
    return holds_bytes(value)


def refuse_defaults(result: HandedOver, declared: ValueType, receiver: Receiver) -> None:
    """Raises ValueWouldChange, and nothing else, if a handler's annotation would give an unloaded column a default."""
    if receiver == "batch" or not result.may_have_models:
        return

    with OnlyRefusals():
        if columns.has_unloaded(result.value):
            received = declared.read(msgspec.json.decode(result.text))
            check_conversion(declared.kind, result.value, columns.unload_missing(received))


def _check_text(declared: Any, sent: Any, received: Any) -> None:
    is_decoded_text = isinstance(sent, str) and isinstance(received, bytes) and sent.encode() != received
    if is_decoded_text or has_bytes_as_text(declared, sent, received):
        raise ValueWouldChange(BASE64)


def _writes(value: Any, stored: Any) -> bool:
    """Return whether a value writes this JSON, apart from what is not read: computed fields, and the order of a set."""
    objects = list(objects_in(value))
    set_sizes = {len(each) for each in objects if isinstance(each, set | frozenset)}
    computed = {key for kind in set(map(type, objects)) for key in type_facts.computed_keys(kind)}

    def normalized(part: Any) -> Any:
        if isinstance(part, dict):
            return {key: normalized(item) for key, item in part.items() if key not in computed}
        if not isinstance(part, list):
            return part

        items = list(map(normalized, part))
        may_be_set = len(items) in set_sizes
        return sorted(items, key=to_json) if may_be_set else items

    return bool(normalized(to_plain(value)) == normalized(stored))


def check_intact(result: Any, write: Callable[[Any], Any]) -> None:
    """Raises ValueWouldChange, and nothing else, if the JSON of an object in the result loses a value.

    write: returns an object's JSON form.
    """
    with OnlyRefusals():
        for value in _items_of(result):
            with OnlyRefusals():
                _check_object(value, write)


def _check_object(value: Any, write: Callable[[Any], Any]) -> None:
    if (read := _reader_of(value.__class__)) is None:
        return

    received = read(write(value))
    if received == value:  # much cheaper than the full comparison, and a class's own `==` may allow a loss
        return
    if path := first_difference(value.__class__, value, received):
        raise ValueWouldChange(f"{type(value).__name__}: `{path}` would arrive with another value. {LOSSES}")


def _items_of(result: Any) -> Iterator[Any]:
    """Yield what lies in the result's dicts, lists and tuples, and is no JSON itself."""
    pending = [result]
    seen = set[int]()
    for value in pending:
        if isinstance(value, _CONTAINERS):
            if id(value) not in seen:  # a list may contain itself
                seen.add(id(value))
                pending += value.values() if isinstance(value, DICTS) else value
        elif not isinstance(value, str | int | float | bytes | None):
            yield value


@functools.lru_cache(maxsize=256)
def _reader_of(kind: type) -> Callable[[Any], Any] | None:
    try:
        return reader(kind)
    except TypeError, NameError:
        return None
