"""Leaves the unset fields of pydantic models out of an argument or a body, so that they are unset in the job too.

Otherwise `model_dump(exclude_unset=True)` would turn a partial update into one that erases all other fields.
"""

import functools
import inspect
from collections.abc import Mapping
from typing import Any, get_origin

from raftq.client.values.type_facts import literal_values

_CONTAINERS = (dict, list, tuple)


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

    unset = fields.keys() - value.model_fields_set if fields else ()
    kept = {}
    for key, item in plain.items():
        name = names.get(key) or key
        may_leave_out = (item is None or not only_null) and name in unset
        if not (may_leave_out and _is_restored(getattr(value, name, None), item, fields[name])):
            kept[key] = inner(getattr(value, name, None), item) if isinstance(item, _CONTAINERS) else item
    return kept


_without_unset_null = functools.partial(without_unset, only_null=True)


@functools.lru_cache(maxsize=1024)
def _facts_of(kind: type) -> tuple[bool, dict[str, Any], dict[str, str]]:
    """Return whether the class is a root model, its fields that may be left out, and all names by their aliases."""
    fields = getattr(kind, "model_fields", {})
    names = {field.serialization_alias: name for name, field in fields.items()}
    # A tag chooses the member of a union.
    without_tags = {name: field for name, field in fields.items() if len(literal_values(field.annotation)) != 1}
    return getattr(kind, "__pydantic_root_model__", False), without_tags, names


def _is_restored(value: Any, plain: Any, field: Any) -> bool:
    """A factory such as `date.today` would give the worker another value."""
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
