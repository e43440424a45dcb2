"""Finds out what the `before` and `wrap` validators of a pydantic model do with the keys of a body.

Such a validator may rename, read or discard a key that is no field. Only a key that it passes on unread is dropped
unnoticed. These functions run the validators again, so call them only for a body with an unknown key. This module does
not import pydantic.
"""

from __future__ import annotations

import functools
import sys
from contextlib import suppress
from copy import deepcopy
from typing import Annotated, Any, NoReturn

import msgspec

from raftq.client.encoding.body_encoding import to_json_value
from raftq.client.encoding.one_time_values import dump_uses_up, trial_dump
from raftq.client.worker.arguments.records import records_in
from raftq.client.worker.arguments.type_conversion import task_reader


class _Arrived(BaseException):
    """Carries the input of the fields past the `except Exception` of a `wrap` validator."""


class _WatchedKey(str):
    """A key that notes a lookup by its name, also in a copy of its dict. A loop over the keys compares none."""

    __slots__ = ("was_looked_up",)
    was_looked_up: bool

    def __eq__(self, other: object) -> bool:
        is_equal = str.__eq__(self, other) is True
        self.was_looked_up |= is_equal and other is not self
        return is_equal

    __hash__ = str.__hash__

    def __deepcopy__(self, _memo: object) -> _WatchedKey:
        return self


def validators_of(kind: type) -> list[Any]:
    """Return the validators of a class that receive its whole body, the innermost first."""
    decorators = getattr(kind, "__pydantic_decorators__", None)
    declared = () if decorators is None else decorators.model_validators.values()
    return [each for mode in ("before", "wrap") for each in declared if each.info.mode == mode]


def unused_input(body: dict[str, Any], value: Any, fields: frozenset[str]) -> dict[str, Any]:
    """Return what reaches the fields of `value`'s class, without the other keys that have served a purpose.

    fields: the keys that the class reads.
    """
    arrived = _input_of_fields(type(value), body)
    sent_keys = _keys_in(body)
    dumped = task_reader(type(value))(deepcopy(body)) if dump_uses_up(value) else value
    with trial_dump(dumped):
        written_keys = to_json_value(dumped)

    def is_unused(key: str) -> bool:
        is_foreign = key in sent_keys and key not in written_keys
        return is_foreign and not (_is_looked_up(type(value), body, key) or _has_effect(type(value), body, key))

    # If a validator has built a nested object itself, only the body still has that object's keys.
    return {
        key: body.get(key) if any(True for _ in records_in(item)) else item
        for key, item in arrived.items()
        if key in fields or is_unused(key)
    }


def _input_of_fields(kind: type, body: dict[str, Any]) -> dict[str, Any]:
    """Return the validators' output, or the body if they fail or produce no dict, as in django-ninja."""
    try:
        with suppress(Exception):
            _validators_alone(kind).validate_python(deepcopy(body))
    except _Arrived as arrived:
        if isinstance(arrived.args[0], dict):
            return arrived.args[0]
    return body


@functools.lru_cache(maxsize=1024)
def _validators_alone(kind: type) -> Any:
    pydantic: Any = sys.modules["pydantic"]
    wrappers = {"before": pydantic.BeforeValidator, "wrap": pydantic.WrapValidator}
    steps = [wrappers[each.info.mode](each.func) for each in validators_of(kind)]
    return pydantic.TypeAdapter(Annotated[Any, pydantic.BeforeValidator(_stop), *steps])


def _stop(data: Any) -> NoReturn:
    raise _Arrived(data)


def _is_looked_up(kind: type, body: dict[str, Any], key: str) -> bool:
    """Return whether a validator asks for this key, although its value may equal the fallback.

    A second, invented key exposes a validator that looks up any key, as in `data[key.lower()]`.
    """
    watched = _WatchedKey(key)
    invented = _WatchedKey(f"{key}_")
    watched.was_looked_up = invented.was_looked_up = False

    probe = {watched if name == key else name: item for name, item in deepcopy(body).items()}
    with suppress(Exception):
        task_reader(kind)({**probe, invented: deepcopy(body.get(key))})
    return watched.was_looked_up and not invented.was_looked_up


def _has_effect(kind: type, body: dict[str, Any], key: str) -> bool:
    """Return whether a field depends on the key. A field that differs in each run, like a timestamp, does not count."""
    read = task_reader(kind)
    without_key = {name: item for name, item in body.items() if name != key}

    first = _field_states(read(deepcopy(body)))
    try:
        other = _field_states(read(deepcopy(without_key)))
    except Exception:
        return True
    last = _field_states(read(deepcopy(body)))

    return any(state == last.get(name) != other.get(name) for name, state in first.items())


def _field_states(value: Any) -> dict[str, tuple[bytes, bool]]:
    """Return each field's JSON, and whether the field is set."""
    given = getattr(value, "model_fields_set", ())
    written = to_json_value(value)
    return {name: (msgspec.json.encode(item), name in given) for name, item in written.items()}


def _keys_in(body: Any) -> set[str]:
    """Return the keys at any depth, since a validator may move them."""
    keys = set[str]()
    pending = [body]
    for item in pending:
        if isinstance(item, dict):
            keys.update(item)
            pending += item.values()
        elif isinstance(item, list):
            pending += item
    return keys
