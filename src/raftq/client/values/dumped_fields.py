"""Lets a pydantic model read its own JSON, which contains its computed fields, and the parsed value of a `Json` field.

The JSON stays as it is, since consumers in other languages may depend on it. This module does not import pydantic.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgspec


def accepting_dumped_fields(read: Callable[[Any], Any], adapter: Any) -> Callable[[Any], Any]:
    """Wrap the converter `read`, which uses the `TypeAdapter`. The result drops the computed fields that `read`
    refuses, and turns the values of `Json` fields back into text.
    """

    def read_dumped(body: Any) -> Any:
        try:
            return read(body)
        except ValueError as error:
            errors: list[Any] = getattr(error, "errors", list)()
            extra = [detail["loc"] for detail in errors if detail["type"] == "extra_forbidden"]
            names = _computed_names(adapter.core_schema) if extra else set()
            changes = [(path[:-1], partial(_without, path[-1])) for path in extra if path[-1] in names]
            parsed = [detail for detail in errors if detail["type"] == "json_type"]
            changes += [(detail["loc"], partial(_as_json_text, detail["input"])) for detail in parsed]
            if not changes:
                raise
        for path, change in changes:
            body = _changed(body, path, change)
        return read(body)

    return read_dumped


def _computed_names(schema: Any) -> set[str]:
    """Return the names and aliases of the computed fields at any depth of a core schema.

    `{"schema": {"computed_fields": [{"type": "computed-field", "property_name": "total"}]}}` gives `{"total"}`.
    """
    names = set[str]()
    pending = [schema]
    seen = set[int]()
    for part in pending:
        if isinstance(part, dict | list | tuple) and id(part) not in seen:
            seen.add(id(part))
            pending += part.values() if isinstance(part, dict) else part
            if isinstance(part, dict) and part.get("type") == "computed-field":
                names.update(filter(None, [part["property_name"], part.get("alias")]))
    return names


def _without(name: str, value: Any) -> Any:
    return {key: item for key, item in value.items() if key != name} if isinstance(value, dict) else value


def _as_json_text(refused: Any, value: Any) -> Any:
    return msgspec.json.encode(value).decode() if value == refused else value


def _changed(value: Any, path: Sequence[Any], change: Callable[[Any], Any]) -> Any:
    """Return a copy of the JSON value, in which `change` was applied at the path of a validation error.

    Such a path also names the members of unions. With `("lines", 0, "Refund")` and a change that removes `total`,
    `{"lines": [{"id": 1, "total": 2}]}` becomes `{"lines": [{"id": 1}]}`.
    """
    if not path:
        return change(value)
    step, *rest = path
    if isinstance(value, dict) and step in value and (item := _changed(value[step], rest, change)) != value[step]:
        return {**value, step: item}
    if isinstance(value, list) and isinstance(step, int):
        return [_changed(item, rest, change) if index == step else item for index, item in enumerate(value)]
    if isinstance(value, dict) and isinstance(value.get(step), dict | list):
        return value
    return _changed(value, rest, change)  # the step names a member of a union
