"""Dumps a pydantic model without using up its iterators, such as a generator or a field of the type `Iterable`.

pydantic writes an iterator as a list, once. But raftq serializes a value several times, to check and to measure it, and
would then send an empty list. So an iterator that a dump has advanced is replaced, in the model, by one that yields the
same items again.
"""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Iterable, Iterator
from types import NoneType
from typing import Any

from raftq.client.log import Log

_SCALARS = frozenset({str, int, float, bool, NoneType})

#: A dict or a list, or None for an immutable container, with the keys and the items that a dump reads.
_Container = tuple[Any, Iterable[tuple[Any, Any]]]

_log = Log("raftq.client")


class _Replay:
    """An iterator that keeps the items and the error of its source, so that it can go back."""

    def __init__(self, source: Iterator[Any]) -> None:
        self.source = source
        self.items: list[Any] = []
        self.error: BaseException | None = None
        self.position = 0
        self.position_before_dump = 0

    def __iter__(self) -> _Replay:
        return self

    def __next__(self) -> Any:
        if self.position == len(self.items):
            self._read_item()

        self.position += 1
        return self.items[self.position - 1]

    def __getattr__(self, name: str) -> Any:
        """The model's own serializer may use other attributes, such as the name of a file."""
        return getattr(object.__getattribute__(self, "source"), name)

    def _read_item(self) -> None:
        if self.error is not None:
            raise self.error

        try:
            added = [next(self.source)]
        except StopIteration:
            raise
        except BaseException as error:  # a generator that has raised would look complete the next time
            self.error = error
            raise

        _prepare(added)
        self.items += added


def dump(model: Any, **options: Any) -> Any:
    """Call `model_dump` in JSON mode."""
    has_iterators = _prepare(model)
    try:
        return model.model_dump(mode="json", **options)
    finally:
        if has_iterators:
            _rewind(model)


def _prepare(value: Any) -> bool:
    """Make each iterator in the value a `_Replay`, and return whether there is one."""
    places = _places(value)
    for holder, key in places:
        if not isinstance(holder[key], _Replay):
            holder[key] = _Replay(holder[key])
        holder[key].position_before_dump = holder[key].position
    return bool(places)


def _rewind(value: Any) -> None:
    for holder, key in _places(value):
        replay = holder[key]
        if not isinstance(replay, _Replay):
            continue

        replay.position = replay.position_before_dump
        is_unused = not replay.items and replay.error is None
        if is_unused:
            holder[key] = replay.source


def _places(value: Any) -> list[tuple[Any, Any]]:
    """Return the container and the key of each iterator in the value."""
    places = []
    pending = [value]
    seen = set[int]()
    for part in pending:
        if id(part) in seen:
            continue
        seen.add(id(part))

        for holder, entries in _contents(part):
            for key, item in entries:
                if type(item) in _SCALARS:
                    continue

                pending.append(item)
                if not hasattr(type(item), "__next__"):
                    continue

                if holder is not None:
                    places.append((holder, key))
                else:
                    _log.warning_once(
                        f"a {type(part).__name__} in a pydantic model holds an iterator, which can be read only once, "
                        "so it may be sent without its items: use a list instead"
                    )
    return places


def _contents(value: Any) -> list[_Container]:
    kind: type = type(value)
    names = _dumped_fields(kind)
    if names is not None:
        return _fields(value, names)

    if issubclass(kind, dict):
        return [(value, value.items())]
    if issubclass(kind, (list, deque)):
        return [(value, enumerate(value))]
    if issubclass(kind, (tuple, set, frozenset)):
        return [(None, enumerate(value))]
    if kind is _Replay:
        return [(value.items, enumerate(value.items))]
    return []


def _fields(record: Any, names: list[str]) -> list[_Container]:
    fields = getattr(record, "__dict__", None)
    if fields is None:  # a dataclass with slots
        return [(None, [(name, getattr(record, name, None)) for name in names])]

    extras = getattr(record, "__pydantic_extra__", None) or {}
    is_flat = not extras and _SCALARS.issuperset(map(type, fields.values()))
    if is_flat:  # only for speed
        return []
    return [(fields, zip(names, map(fields.get, names), strict=True)), (extras, extras.items())]


@functools.lru_cache(maxsize=1024)
def _dumped_fields(kind: type) -> list[str] | None:
    """Return None unless the class is a model or a dataclass. An excluded field may lead to a large graph."""
    fields = getattr(kind, "model_fields", None) or getattr(kind, "__dataclass_fields__", None)
    if isinstance(fields, dict):
        return [name for name, field in fields.items() if not getattr(field, "exclude", False)]
    return [] if hasattr(kind, "model_dump") else None
