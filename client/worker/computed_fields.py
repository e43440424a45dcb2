"""Lets a pydantic model with `extra="forbid"` read its own JSON, which contains its computed fields.

These fields stay in the JSON, since consumers in other languages may need them. This module does not import pydantic.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any


def ignoring_computed_fields(read: Callable[[Any], Any], adapter: Any) -> Callable[[Any], Any]:
    """Wrap the converter `read`, which uses the `TypeAdapter`, so that it drops the computed fields that it refuses."""

    def read_without_them(body: Any) -> Any:
        try:
            return read(body)
        except ValueError as error:
            errors: list[Any] = getattr(error, "errors", list)()
            paths = [detail["loc"] for detail in errors if detail["type"] == "extra_forbidden"]
            names = _computed_names(adapter.core_schema) if paths else set()
            paths = [path for path in paths if path[-1] in names]
            if not paths:
                raise
        for path in paths:
            body = _without(body, path)
        return read(body)

    return read_without_them


def _computed_names(schema: Any) -> set[str]:
    names, pending, seen = set[str](), [schema], set[int]()
    for part in pending:
        if isinstance(part, dict | list | tuple) and id(part) not in seen:
            seen.add(id(part))
            pending += part.values() if isinstance(part, dict) else part
            if isinstance(part, dict) and part.get("type") == "computed-field":
                names.update(filter(None, [part["property_name"], part.get("alias")]))
    return names


def _without(value: Any, path: Sequence[Any]) -> Any:
    """Return a copy of the JSON value without the key at the end of the path of a validation error."""
    step, *rest = path
    if not rest:
        return {key: item for key, item in value.items() if key != step} if isinstance(value, dict) else value
    if isinstance(value, dict) and isinstance(value.get(step), dict | list):
        return {**value, step: _without(value[step], rest)}
    if isinstance(value, list) and isinstance(step, int):
        return [_without(item, rest) if index == step else item for index, item in enumerate(value)]
    return _without(value, rest)  # the step names a member of a union
