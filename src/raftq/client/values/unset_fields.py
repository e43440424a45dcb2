"""Keeps the unset fields of pydantic models unset in the job that gets them.

Otherwise `model_dump(exclude_unset=True)` would turn a partial update into one that erases all other fields.

An argument or a body lacks them. A result has every value, since a default may differ in the process of its next step.
There a model's object has a note: `{"name": "Ada", "plan": "free", "raftq_unset": ["plan"]}`. A worker that does not
know this key leaves the step waiting, as for any field that it would drop.
"""

import functools
import inspect
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, get_origin

import msgspec

from raftq.client.values.type_facts import literal_values

_CONTAINERS = (dict, list, tuple)
_NOTE_KEY = "raftq_unset"


def without_unset(value: Any, plain: Any, *, only_null: bool = False) -> Any:
    """Return `plain`, the JSON form of `value`, without the fields that the worker's defaults restore.

    For `Patch(user=User(name="a"))`, `{"user": {"name": "a", "email": null}, "note": null}` becomes
    `{"user": {"name": "a"}}`.

    only_null: keep the other defaults, for readers of the plain JSON, such as middlewares.
    """
    if not isinstance(plain, _CONTAINERS):
        return plain

    inner = _without_unset_null if only_null else without_unset
    kind: Any = type(value)
    is_root_model, fields, names = _facts_of(kind)
    if is_root_model:
        return inner(value.root, plain)
    if not isinstance(plain, dict):
        return list(map(inner, value, plain, strict=False)) if isinstance(value, list | tuple) else plain
    if issubclass(kind, Mapping):
        return dict(zip(plain, map(inner, value.values(), plain.values(), strict=False), strict=True))

    kept = {}
    for key, item in plain.items():
        name = names.get(key) or key
        may_leave_out = (item is None or not only_null) and name in fields and name not in value.model_fields_set
        if not (may_leave_out and _is_restored(getattr(value, name, None), item, fields[name])):
            kept[key] = inner(getattr(value, name, None), item) if isinstance(item, _CONTAINERS) else item
    return kept


_without_unset_null = functools.partial(without_unset, only_null=True)


@functools.lru_cache(maxsize=1024)
def _facts_of(kind: type) -> tuple[bool, dict[str, Any], dict[str, str]]:
    """Return whether the class is a root model, its fields, and their names by their aliases."""
    fields = getattr(kind, "model_fields", {})
    names = {field.serialization_alias: name for name, field in fields.items()}
    return getattr(kind, "__pydantic_root_model__", False), fields, names


def _is_restored(value: Any, plain: Any, field: Any) -> bool:
    """A tag chooses the member of a union, and a factory such as `date.today` would give the worker another value."""
    if len(literal_values(field.annotation)) == 1:
        return False
    if value is None and field.default is None and plain is None:
        return True

    sparse = without_unset(value, plain)
    if (factory := field.default_factory) is not None:
        if _returns_a_literal(factory):
            return bool(value == factory())
        is_class = isinstance(get_origin(factory) or factory, type)
        return is_class and not sparse

    # Equal models can differ in which of their fields are set.
    return bool(value == field.default and sparse == without_unset(field.default, plain))


def _returns_a_literal(factory: Any) -> bool:
    """A function that reads no name, such as `lambda: ["user"]`, returns the same on every machine."""
    if not inspect.isfunction(factory):
        return False

    code = factory.__code__
    has_inner_code = any(map(inspect.iscode, code.co_consts))
    return not (code.co_names or code.co_varnames or code.co_freevars or has_inner_code)


def with_notes(plain: Any, sparse: Any) -> Any:
    """Return the JSON form `plain`, with a note in each object that has more keys than in `sparse`."""
    if isinstance(plain, list):
        return list(map(with_notes, plain, sparse, strict=True))
    if not isinstance(plain, dict):
        return plain

    noted = {key: with_notes(item, sparse[key]) if key in sparse else item for key, item in plain.items()}
    if unset := [key for key in plain if key not in sparse]:
        noted[_NOTE_KEY] = unset
    return noted


def has_notes(plain: Any) -> bool:
    """A search of the text is much faster than a traversal."""
    return isinstance(plain, dict | list) and _NOTE_KEY.encode() in msgspec.json.encode(plain, enc_hook=str)


def without_notes(plain: Any) -> Any:
    if isinstance(plain, dict):
        return {key: without_notes(item) for key, item in plain.items() if key != _NOTE_KEY}
    return list(map(without_notes, plain)) if isinstance(plain, list) else plain


def apply_notes(value: Any, noted: Any) -> None:
    """Mark the noted fields as unset in `value`, which was read from `noted` without its notes. No value changes."""
    kind: Any = type(value)
    is_root_model, fields, names = _facts_of(kind)
    if is_root_model:
        apply_notes(value.root, noted)
    elif isinstance(noted, list) and isinstance(value, list | tuple):
        _apply_to_items(value, noted)
    elif isinstance(noted, dict) and isinstance(value, Mapping):
        keys = [key for key in noted if key != _NOTE_KEY]
        has_same_keys = all(key in value for key in keys)  # converted keys keep their order
        _apply_to_items([value[key] for key in keys] if has_same_keys else value.values(), [noted[key] for key in keys])
    elif isinstance(noted, dict):
        for key, item in noted.items():
            apply_notes(getattr(value, names.get(key) or key, None), item)
        for key in noted.get(_NOTE_KEY, ()):
            name = names.get(key) or key
            is_optional = name in fields and not fields[name].is_required()  # the step may declare another class
            if is_optional and _still_has(value, name, noted.get(key)):
                value.model_fields_set.discard(name)


def _still_has(model: Any, name: str, plain: Any) -> bool:
    """A validator may have filled the field, or sorted the models. No value that was set may count as unset."""
    with suppress(Exception):  # a serializer is the program's own code
        return plain in model.model_dump(mode="json", include={name}).values()
    return False


def _apply_to_items(values: Any, noted: list[Any]) -> None:
    if len(values) == len(noted):  # a validator may have removed some
        for value, item in zip(values, noted, strict=True):
            apply_notes(value, item)
