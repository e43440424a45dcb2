"""Finds out whether any code uses a key of a body, by converting edited copies of that body.

The probes run the program's validators again, so use them only for a key that no field takes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

from raftq.client.values.changes import has_other_class
from raftq.client.values.records import records_in
from raftq.client.values.writing import to_json_value

#: An object in a JSON value.
Holder = dict[str, Any]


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


class KeyProbe:
    """read: converts the body.
    holders: the objects in the body from which the key is taken away, or in which it is watched.
    """

    def __init__(self, read: Callable[[Any], Any], body: Any, holders: Sequence[Holder], key: str) -> None:
        self._read = read
        self._body = body
        self._holder_ids = set(map(id, holders))
        self._key = key

    def is_looked_up(self) -> bool:
        """Return whether any code asks for the key, although its value may equal the fallback.

        A second, invented key exposes a validator that looks up any key, as in `data[key.lower()]`.
        """
        watched = _WatchedKey(self._key)
        invented = _WatchedKey(f"{self._key}_")
        watched.was_looked_up = invented.was_looked_up = False

        def watch(holder: Holder) -> Holder:
            probe = {watched if name == self._key else name: item for name, item in holder.items()}
            return {**probe, invented: holder.get(self._key)}

        with suppress(Exception):
            self._read_edited(watch)
        return watched.was_looked_up and not invented.was_looked_up

    def has_effect(self) -> bool:
        """Return whether the converted value depends on the key.

        A part that differs in each run, like a timestamp, does not count. Neither does the choice of another member of
        a union, since the chosen member still drops the key.
        """
        try:
            value = self._read_edited(dict)
        except Exception:  # the body is a part that an outer validator edits first
            return False

        try:
            without_key = self._read_edited(
                lambda holder: {name: it for name, it in holder.items() if name != self._key}
            )
        except Exception:
            return True

        with suppress(Exception):  # from the `==` of the program's classes
            if has_other_class(value, without_key):
                return False

        first = _state_of(value)
        other = _state_of(without_key)
        last = _state_of(self._read_edited(dict))
        return any(first.get(part) == last.get(part) != other.get(part) for part in first.keys() | other.keys())

    def _read_edited(self, edit: Callable[[Holder], Holder]) -> Any:
        def copy_of(part: Any) -> Any:
            if isinstance(part, list):
                return list(map(copy_of, part))
            if not isinstance(part, dict):
                return part

            copy = {name: copy_of(item) for name, item in part.items()}
            return edit(copy) if id(part) in self._holder_ids else copy

        return self._read(copy_of(self._body))


def unarrived_keys(part: Any, value: Any) -> dict[str, list[Holder]]:
    """Return the keys in a part of a body whose items the converted value does not show, each with its holders.

    For `{"name": "a", "new": 1}` and `Order(user=User(name="a"))`, the one such key is `new`.
    """
    written = {_named(path, leaf) for path, leaf in _leaves_of(_json_of(value))}
    missing = {_named(path, leaf) for path, leaf in _leaves_of(part)} - written
    names = sorted({name for name, _ in missing if name is not None})
    return {name: [holder for holder in holders_in(part) if name in holder] for name in names}


def _named(path: tuple[str | int, ...], leaf: Any) -> tuple[str | None, str]:
    """Return the innermost key of a leaf, and its value as text."""
    return next((step for step in reversed(path) if isinstance(step, str)), None), repr(leaf)


def _state_of(value: Any) -> dict[object, str]:
    """Return each leaf of the value's JSON, and which fields of its models are set.

    For `Order(user=User(email="a"))`: `{0: "['user']", 1: "['email']", ("user", "email"): "'a'"}`.
    """
    state: dict[object, str] = {}
    for number, record in enumerate(records_in(value)):
        state[number] = repr(sorted(getattr(record, "model_fields_set", ())))
    return state | {path: repr(leaf) for path, leaf in _leaves_of(_json_of(value))}


def _json_of(value: Any) -> Any:
    """Return None if the value has no JSON form."""
    with suppress(TypeError, ValueError):
        return to_json_value(value)
    return None


def _leaves_of(body: Any, path: tuple[str | int, ...] = ()) -> Iterator[tuple[tuple[str | int, ...], Any]]:
    """Yield each scalar and each empty container of a JSON value, with the keys and indexes that lead to it."""
    if not (body and isinstance(body, dict | list | tuple)):
        yield path, body
        return

    for step, item in body.items() if isinstance(body, dict) else enumerate(body):
        yield from _leaves_of(item, (*path, step))


def holders_in(body: Any) -> Iterator[Holder]:
    """Yield the objects of a JSON value, at any depth."""
    pending = [body]
    for item in pending:
        if isinstance(item, dict):
            yield item
            pending += item.values()
        elif isinstance(item, list):
            pending += item
