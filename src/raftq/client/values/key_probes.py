"""Finds out whether any code uses a key of a body, by converting edited copies of that body.

The probes run the program's validators again, so use them only for a key that no field takes.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from typing import Any

from raftq.client.values.changes import changes
from raftq.client.values.records import records_in
from raftq.client.values.writing import to_json_value

#: An object in a JSON value.
Holder = dict[str, Any]
_Path = tuple[str | int, ...]

_UNKNOWN_NAME = "raftq_unknown"
#: A random choice between two values passes this many repetitions about once in a million times.
_CONFIRMATIONS = 9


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
    holders: the objects in the body in which the key is renamed or watched.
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
        """Return whether the converted value changes if the key gets an unknown name.

        Removing the key would prove less, since validators also react to an empty object. The choice of another member
        of a union does not count, since the chosen member still drops the key. Neither does a part that varies by
        itself, like a timestamp or a random default.
        """
        try:
            value = self._read_edited(dict)
        except Exception:  # the body is a part that an outer validator edits first
            return False

        try:
            other = self._read_edited(self._with_unknown_name)
        except Exception:
            return True

        with suppress(Exception):  # from the `==` of the program's classes
            if any(change.is_of_class for change in changes(value, other)):
                return False
        return _sets_other_fields(value, other) or self._differs_each_time(_leaves_by_path(value), other)

    def _differs_each_time(self, expected: dict[_Path, str], other: Any) -> bool:
        leaves = _leaves_by_path(other)
        paths = {path for path in expected.keys() | leaves.keys() if expected.get(path) != leaves.get(path)}

        for _ in range(_CONFIRMATIONS):
            if not paths:
                break
            with_key = _leaves_by_path(self._read_edited(dict))
            renamed = _leaves_by_path(self._read_edited(self._with_unknown_name))
            paths = {path for path in paths if expected.get(path) == with_key.get(path) != renamed.get(path)}
        return bool(paths)

    def _with_unknown_name(self, holder: Holder) -> Holder:
        return {_UNKNOWN_NAME if name == self._key else name: item for name, item in holder.items()}

    def _read_edited(self, edit: Callable[[Holder], Holder]) -> Any:
        def copy_of(part: Any) -> Any:
            if isinstance(part, list):
                return list(map(copy_of, part))
            if not isinstance(part, dict):
                return part

            copy = {name: copy_of(item) for name, item in part.items()}
            return edit(copy) if id(part) in self._holder_ids else copy

        return self._read(copy_of(self._body))


def unarrived_keys(part: Any, value: Any, declared: Collection[str]) -> list[str]:
    """Return the keys in a part of a body whose items the converted value does not show.

    For `{"name": "a", "new": 1}` and `Order(user=User(name="a"))`, the one such key is `new`.

    declared: the names of fields. Another key that the value shows is data, and its item may have been converted.
    """
    written = {_named(path, leaf) for path, leaf in _leaves_of(_json_of(value))}
    missing = {_named(path, leaf) for path, leaf in _leaves_of(part)} - written
    data_keys = {name for name, _ in written if name not in declared}
    return sorted({name for name, _ in missing if name is not None} - data_keys)


def _named(path: _Path, leaf: Any) -> tuple[str | None, str]:
    """Return the innermost key of a leaf, and its value as text."""
    return next((step for step in reversed(path) if isinstance(step, str)), None), repr(leaf)


def _sets_other_fields(first: Any, second: Any) -> bool:
    """Return whether two values with the same records differ in which of their fields are set."""
    fields = [getattr(record, "model_fields_set", None) for record in records_in(first)]
    other_fields = [getattr(record, "model_fields_set", None) for record in records_in(second)]
    return len(fields) == len(other_fields) and fields != other_fields


def _leaves_by_path(value: Any) -> dict[_Path, str]:
    """For `Order(user=User(email="a"))`, return `{("user", "email"): "'a'"}`."""
    return {path: repr(leaf) for path, leaf in _leaves_of(_json_of(value))}


def _json_of(value: Any) -> Any:
    """Return None if the value has no JSON form."""
    with suppress(TypeError, ValueError):
        return to_json_value(value)
    return None


def _leaves_of(body: Any, path: _Path = ()) -> Iterator[tuple[_Path, Any]]:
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
