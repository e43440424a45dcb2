"""Finds the fields of a body that the handler's type drops, such as the old name of a renamed optional field.

It compares the body with the converted value, so it need not choose among the members of a union.
"""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import msgspec

from raftq.client.worker.arguments import pydantic_types
from raftq.client.worker.arguments.error_texts import join, unknown_name


def ignored_fields(body: Any, value: Any, declared: Collection[str], path: str = "") -> Iterator[str]:
    """Yield the paths of the fields that `value` has not taken from `body`. declared: see `declared_names`."""
    if value is body or not isinstance(body, dict | list):
        return
    if getattr(type(value), "__pydantic_root_model__", False):
        yield from ignored_fields(body, value.root, declared, path)
    elif isinstance(body, list):
        yield from _in_array(body, value, declared, f"{path}[]")
    elif isinstance(value, Mapping):
        for (key, sent), converted_key in zip(body.items(), [*value, *body], strict=False):
            if key in value or len(value) == len(body):  # the keys of a dict may be converted, but keep their order
                item = value[key if key in value else converted_key]
                yield from ignored_fields(sent, item, declared, join(path, key if key in declared else "*"))
            elif key not in declared:  # only a TypedDict drops keys
                yield join(path, unknown_name(key))
    elif (attributes := _attributes(value.__class__)) is not None:
        for key, sent in body.items():
            if key not in attributes:
                if key not in (getattr(value, "__pydantic_extra__", None) or ()):
                    yield join(path, unknown_name(key))
            elif isinstance(sent, dict | list) and (name := attributes[key]) is not None:
                yield from ignored_fields(sent, getattr(value, name, None), declared, join(path, key))


def _in_array(body: list[Any], value: Any, declared: Collection[str], path: str) -> Iterator[str]:
    if isinstance(value, msgspec.Struct):
        tag = value.__struct_config__.tag
        value = ([] if tag is None else [tag]) + list(msgspec.structs.astuple(value))
        if len(body) > len(value):
            yield path

    if isinstance(value, list | tuple | deque):
        for sent, item in zip(body, value, strict=False):
            yield from ignored_fields(sent, item, declared, path)
    elif isinstance(value, set | frozenset) and value:
        # A set has lost the order, so each item is compared with the class that suits it best.
        samples = {type(item): item for item in value}.values()
        for sent in body:
            yield from min((list(ignored_fields(sent, item, declared, path)) for item in samples), key=len)


def declared_names(kind: Any) -> frozenset[str]:
    """Return the names and aliases of the fields of a type and of all its nested types."""
    names = set[str]()
    pending = [kind]
    seen = set[type]()
    for nested in pending:
        for part in pydantic_types.parts(nested):
            if isinstance(part, type) and part not in seen:
                seen.add(part)
                names.update(_attributes(part) or (), getattr(part, "__annotations__", ()))
                pending += [field.annotation for field in _pydantic_fields(part).values()]
    return frozenset(names)


@functools.lru_cache(maxsize=1024)
def _attributes(kind: type) -> dict[str, str | None] | None:
    """Map each key that a class reads to the attribute that gets its value, or to None if none gets it unchanged.

    Return None if the keys are unknown: the class has no fields, or a validator of it receives the whole body.
    """
    if issubclass(kind, msgspec.Struct):
        tag = kind.__struct_config__.tag_field
        names = zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True)
        return {**dict.fromkeys([tag] if tag else []), **dict(names)}
    if (decorators := getattr(kind, "__pydantic_decorators__", None)) is not None:
        if any(validator.info.mode != "after" for validator in decorators.model_validators.values()):
            return None
        keys: dict[str, str | None] = {}
        for name, computed in decorators.computed_fields.items():
            keys |= dict.fromkeys([name, computed.info.alias or name])
        for name, field in _pydantic_fields(kind).items():
            for alias in name, field.alias, *getattr(field.validation_alias, "choices", [field.validation_alias]):
                if alias is not None:
                    keys |= {alias: name} if isinstance(alias, str) else {alias.path[0]: None}
        return keys
    if hasattr(kind, "__attrs_attrs__"):
        return {field.name: field.name for field in kind.__attrs_attrs__}
    return {name: name for name in kind.__dataclass_fields__} if hasattr(kind, "__dataclass_fields__") else None


def _pydantic_fields(kind: type) -> dict[str, Any]:
    if not hasattr(kind, "__pydantic_decorators__"):
        return {}
    return getattr(kind, "__pydantic_fields__", None) or getattr(kind, "model_fields", {})  # the latter before 2.10
