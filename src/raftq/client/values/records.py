"""Inspects *records*: instances of dataclasses, NamedTuples, Structs, attrs classes and pydantic models."""

import builtins
import dataclasses
import functools
import inspect
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import chain, compress, repeat
from operator import is_, methodcaller
from typing import Any

from raftq.client.values.rows import is_row_class, unloaded_attributes

#: The classes that JSON writes as an object of their items. Python 3.14 has no `frozendict`.
DICTS: tuple[type[dict[Any, Any]], ...] = (dict, getattr(builtins, "frozendict", dict))


def _field_names(kind: type) -> Sequence[str] | None:
    """Return the attributes that make up an instance, or None if the class is no record."""
    if hasattr(kind, "model_fields"):
        return [*kind.model_fields, "model_extra", *getattr(kind, "__private_attributes__", ())]
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    if hasattr(kind, "__attrs_attrs__"):
        return [field.name for field in kind.__attrs_attrs__]
    return getattr(kind, "_fields" if issubclass(kind, tuple) else "__struct_fields__", None)


field_names: Callable[[type], Sequence[str] | None] = functools.lru_cache(maxsize=4096)(_field_names)


def has_complete_eq(kind: type) -> bool:
    """Return whether a record's `==` is known to compare its class and all its fields."""
    if dataclasses.is_dataclass(kind) and not all(field.compare for field in dataclasses.fields(kind)):
        return False

    compare: Any = kind.__eq__
    if not inspect.isfunction(compare):
        return hasattr(kind, "__struct_fields__")
    return compare.__module__ == "pydantic.main" or compare.__code__.co_filename == "<string>"  # `dataclass` wrote it


def records_in(value: Any, *, nested: bool = True) -> Iterator[Any]:
    """Yield the records in a value and in its containers. nested: also those in the fields of other records."""
    return (item for item in objects_in(value, nested=nested) if field_names(type(item)) is not None)


def objects_in(value: Any, *, nested: bool = True) -> Iterator[Any]:
    """Like `records_in`, with the containers and all other objects that are no JSON scalars."""
    pending = [value]
    seen = set[int]()
    for item in pending:
        if item is None or isinstance(item, str | int | float) or id(item) in seen:
            continue
        seen.add(id(item))
        yield item

        kind: Any = type(item)
        if (names := field_names(kind)) is not None:
            if is_row_class(kind):  # reading an unloaded column would start a query
                unloaded = unloaded_attributes(item)
                names = [name for name in names if name not in unloaded]
            if nested:
                pending += [getattr(item, name, None) for name in names if not name.startswith("_")]
        elif isinstance(item, Mapping):
            pending += item.values()
        elif isinstance(item, list | tuple | set | frozenset | deque):
            pending += item


def holds_row(value: Any) -> bool:
    """Return whether `objects_in` would yield a row.

    This is many times as fast, since Python runs once for each class on a level of the value, and not for each item.
    """
    seen: dict[int, Any] = {}  # the values keep their ids from being reused
    level = [value]
    while level:
        kinds = list(map(type, level))
        distinct = set(kinds)
        if any(map(is_row_class, distinct)):
            return True

        next_level: list[Any] = []
        for kind in filter(_is_holder_class, distinct):
            holders = list(compress(level, map(is_, kinds, repeat(kind))))
            unseen = dict(zip(map(id, holders), holders, strict=True))
            for number in unseen.keys() & seen.keys():
                del unseen[number]
            seen |= unseen
            next_level += _items_of(kind, unseen.values())
        level = next_level
    return False


def _items_of(kind: type, holders: Collection[Any]) -> Iterator[Any]:
    """Return the fields or the items of these instances of one class."""
    if (names := field_names(kind)) is not None:
        public_names = (name for name in names if not name.startswith("_"))
        return chain.from_iterable(map(getattr, holders, repeat(name), repeat(None)) for name in public_names)
    if issubclass(kind, Mapping):
        return chain.from_iterable(map(methodcaller("values"), holders))
    return chain.from_iterable(holders)


@functools.lru_cache(maxsize=4096)
def _is_holder_class(kind: type) -> bool:
    return issubclass(kind, Mapping | list | tuple | set | frozenset | deque) or field_names(kind) is not None
