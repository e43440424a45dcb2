"""Checks the results of a task: before a worker stores one, and after a reader or the next step has converted it.

A result is refused only if it would arrive as another declared class, or if reading it would change a field. Any other
difference is logged once, such as that of a serializer which rounds, since the program may rely on it. A conversion to
or from JSON that an annotation, or its absence, asks for is not logged.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgspec

from raftq.client.log import Log
from raftq.client.values import type_facts
from raftq.client.values.changes import Change, first_change
from raftq.client.values.dropped_fields import declared_names
from raftq.client.values.error_texts import describe
from raftq.client.values.losses import first_difference
from raftq.client.values.records import objects_in, records_in
from raftq.client.values.value_type import ValueType
from raftq.client.values.writing import to_json, to_plain
from raftq.requests import RESULT_BYTES_MAX

_ADVICE = (
    "Give similar classes a tag field, such as `kind: Literal[...]`, and let no validator change a value that it has "
    "already converted"
)

_log = Log("raftq.worker")


def checked_result(name: str, value_type: ValueType, result: Any, *, may_refuse: bool) -> Any:
    """Return the result in the form in which the client sends it. Raises ValueError if it would arrive wrong.

    The settlement reports a result that is too large or no JSON.
    """
    if result is None or value_type.kind is Any or not value_type.may_change(result):
        return result

    try:
        text = to_json(result)
    except Exception:  # the program's serializers may raise anything
        return result
    if len(text) > RESULT_BYTES_MAX:
        return result

    try:
        plain = msgspec.json.decode(text)
        received = value_type.read(plain)
        is_equal = value_type.is_unchanged(result, received)
    except Exception as error:  # so may its validators and comparisons
        why = describe(error, declared_names(value_type.kind))
        _log.warning_once(f"the result of {name} does not fit its annotation, so result() may raise: {why}", key=name)
        return result

    if is_equal:
        return plain if value_type.has_paths else result  # the client cannot encode paths

    path = None
    is_misread = False
    with suppress(Exception):
        path = first_difference(value_type.kind, result, received)
        is_misread = path is not None and _is_misread(result, plain, received)
    if is_misread and may_refuse:
        raise ValueError(f"`{path}` would arrive as another class, or with another value. {_ADVICE}")

    with suppress(Exception):
        change = first_change(result, received, "result", _is_comparable if path else _is_unexpected)
        if change is not None:
            _log.warning_once(f"the result of {name} does not arrive as it was returned: {change}")
    return result


def _is_misread(result: Any, plain: Any, received: Any) -> bool:
    """Return whether a record has got another class, or the value would no longer write the JSON that it came from."""
    has_other_class = first_change(result, received, "", lambda change: change.is_of_class) is not None
    return has_other_class or not _writes(received, plain)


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


def check_untyped_result(name: str, result: Any, *, may_refuse: bool) -> None:
    """Check each record of a result without an annotation, as if the next step declared its class."""
    for record in records_in(result, nested=False):
        with suppress(_Untyped):
            checked_result(name, _own_type(record.__class__), record, may_refuse=may_refuse)


class _Untyped(Exception):
    """JSON cannot be converted into a class. As an exception, this is not cached."""


@functools.lru_cache(maxsize=256)
def _own_type(kind: type) -> ValueType:
    try:
        value_type = ValueType(kind)
    except Exception as error:  # an annotation is arbitrary code
        raise _Untyped from error
    if value_type.why_untyped:
        raise _Untyped
    return value_type


def _is_comparable(change: Change) -> bool:
    return not isinstance(change.received, Iterator)


def _is_unexpected(change: Change) -> bool:
    is_private = change.path.rpartition(".")[2].startswith("_")
    has_wrong_type = change.path == "result" and not isinstance(change.sent, dict | list)  # as bytes for `-> str`
    return _is_comparable(change) and (is_private or has_wrong_type or not change.is_conversion)


def warn_of_doubts(what: str, value_type: ValueType, plain: Any, value: Any) -> None:
    """Warn if `value`, which was read from a result, may differ from what its job has returned."""
    if value_type.why_untyped and isinstance(plain, str | list | dict):
        _log.warning_once(f"{what} stays plain JSON, since its annotation cannot be used: {value_type.why_untyped}")

    if (classes := value_type.similar_classes.first_doubt(value)) is not None:
        chosen, other = (each.__name__ for each in classes)
        _log.warning_once(
            f"{what} is read as {chosen}, but {other} has the same JSON, so the job may have returned that: give the "
            "classes a tag field, such as `kind: Literal[...]`"
        )
