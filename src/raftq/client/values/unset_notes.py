"""Tells a next step which fields of a result's pydantic models are unset, without leaving their values out.

A default may differ in the step's process, by its environment, its time of import or its release. So the result has
every field, and a model's object lists the unset ones: `{"name": "Ada", "plan": "free", "raftq_unset": ["plan"]}`.
A worker that does not know this key leaves the step waiting, as for any field that it would drop.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import msgspec

from raftq.client.values.unset_fields import facts_of

_KEY = "raftq_unset"


def with_notes(plain: Any, sparse: Any) -> Any:
    """Return the JSON form `plain`, with a note in each object that has more keys than in `sparse`."""
    if isinstance(plain, list):
        return list(map(with_notes, plain, sparse, strict=True))
    if not isinstance(plain, dict):
        return plain

    noted = {key: with_notes(item, sparse[key]) if key in sparse else item for key, item in plain.items()}
    if unset := [key for key in plain if key not in sparse]:
        noted[_KEY] = unset
    return noted


def has_notes(plain: Any) -> bool:
    """A search of the text is much faster than a traversal."""
    return isinstance(plain, dict | list) and _KEY.encode() in msgspec.json.encode(plain, enc_hook=str)


def without_notes(plain: Any) -> Any:
    if isinstance(plain, dict):
        return {key: without_notes(item) for key, item in plain.items() if key != _KEY}
    return list(map(without_notes, plain)) if isinstance(plain, list) else plain


def apply_notes(value: Any, noted: Any) -> None:
    """Mark the noted fields as unset in `value`, which was read from `noted` without its notes. No value changes."""
    kind: Any = type(value)
    is_root_model, fields, names = facts_of(kind)
    if is_root_model:
        apply_notes(value.root, noted)
    elif isinstance(noted, list) and isinstance(value, list | tuple):
        _apply_to_items(value, noted)
    elif isinstance(noted, dict) and isinstance(value, Mapping):
        keys = [key for key in noted if key != _KEY]
        has_same_keys = all(key in value for key in keys)  # converted keys keep their order
        _apply_to_items([value[key] for key in keys] if has_same_keys else value.values(), [noted[key] for key in keys])
    elif isinstance(noted, dict):
        for key, item in noted.items():
            apply_notes(getattr(value, names.get(key, key), None), item)
        for key in noted.get(_KEY, ()):
            name = names.get(key, key)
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
