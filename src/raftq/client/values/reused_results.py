"""Gives each message of a bulk call its own value if the handler reuses one object for their results.

The object may also be a row whose id is filled in afterwards. So each result gets a snapshot when it is given, but
a snapshot is sent only if the result, or a part of it, was given repeatedly, with differing values.

A snapshot is a pickle that never leaves the program. Unlike an encoding, it runs no serializer and no query.
"""

import functools
import io
import operator
import pickle
from collections import Counter, deque
from collections.abc import Hashable, Iterable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Any, NamedTuple

from raftq.client.log import Log
from raftq.client.values import numpy_values
from raftq.client.values.hand_over import IMMUTABLE, PLAIN_BYTES_MAX
from raftq.client.values.records import field_names
from raftq.client.values.rows import is_row_class

_log = Log("raftq.worker")


class Snapshot(NamedTuple):
    data: bytes
    #: The objects that were not copied, to which the pickle refers by their index.
    shared: list[Any]
    #: The id of each object in the pickle -> its index in the pickle's memo, and the object.
    memo: dict[int, tuple[int, Any]]
    #: The id of each copied array -> its address and strides. Each view of a buffer is a new object.
    arrays: dict[int, Hashable]

    def equals(self, other: Snapshot) -> bool:
        return self.data == other.data and all(map(operator.is_, self.shared, other.shared, strict=False))


class NamedResult(NamedTuple):
    message: object
    result: Any
    #: None if the result needs no snapshot, or if none can be taken.
    snapshot: Snapshot | None = None


def with_snapshot(message: object, result: Any, previous: NamedResult | None) -> NamedResult:
    """previous: the last result. Many messages may share a large object, which then needs only one snapshot."""
    if issubclass(type(result), (*IMMUTABLE, BaseException)):
        return NamedResult(message, result)

    snapshot = None
    with suppress(Exception):  # from the program's own `__getstate__`
        snapshot = _snapshot_of(result)

    if snapshot and previous and previous.snapshot and previous.snapshot.equals(snapshot):
        snapshot = previous.snapshot if result is previous.result else snapshot._replace(data=previous.snapshot.data)
    return NamedResult(message, result, snapshot)


def _snapshot_of(value: Any) -> Snapshot:
    file = io.BytesIO()
    pickler = _Pickler(file)
    pickler.dump(value)
    return Snapshot(file.getvalue(), pickler.shared, pickler.memo.copy(), pickler.arrays)


def results_to_send(named: list[NamedResult]) -> list[tuple[object, Any]]:
    """Return each message with its result, or with a copy of it as it was when it was given."""
    first_snapshots: dict[int, Snapshot] = {}
    reused = set[int]()
    for _, result, snapshot in named:
        if snapshot is not None and not first_snapshots.setdefault(id(result), snapshot).equals(snapshot):
            reused.add(id(result))

    last_uses = {id(each.result): each for each in named if id(each.result) in reused}
    if owners := set(_owners_of_reused_parts([each.snapshot for each in named if each.snapshot])):
        for each in named:
            for owner in owners.intersection(_owners_in(each.snapshot) if each.snapshot else ()):
                reused.add(id(each.result))
                last_uses[owner] = each

    for last in last_uses.values():
        _warn_of_late_change(last)
    return [
        (message, _restored(snapshot) if snapshot is not None and id(result) in reused else result)
        for message, result, snapshot in named
    ]


def _owners_of_reused_parts(given: list[Snapshot]) -> Iterator[int]:
    """Yield the `_owner` of each container, record or array that was given repeatedly, with differing values."""
    snapshots = {id(snapshot): snapshot for snapshot in given}.values()
    objects: dict[int, tuple[int, Any]] = {}
    for snapshot in snapshots:
        objects |= snapshot.memo

    uses = Counter(chain.from_iterable(snapshot.memo for snapshot in snapshots))
    repeated = {key for key, count in uses.items() if count > 1 and _is_mutable(objects[key][1])}
    array_uses = Counter(chain.from_iterable(snapshot.arrays.values() for snapshot in snapshots))
    repeated_arrays = {place for place, count in array_uses.items() if count > 1}
    if not repeated and not repeated_arrays:
        return

    first_values: dict[Hashable, Snapshot] = {}
    for snapshot in snapshots:
        parts: dict[Hashable, tuple[int, Any]] = {key: snapshot.memo[key] for key in repeated & snapshot.memo.keys()}
        parts |= {place: snapshot.memo[key] for key, place in snapshot.arrays.items() if place in repeated_arrays}
        if parts:
            with suppress(Exception):  # from the program's own `__setstate__`
                yield from map(_owner, _changed_parts(snapshot, parts, first_values))


def _changed_parts(
    snapshot: Snapshot, parts: dict[Hashable, tuple[int, Any]], first_values: dict[Hashable, Snapshot]
) -> Iterator[Any]:
    """Yield the parts whose copies in this snapshot differ from their `first_values`, and record the new ones there."""

    def is_unchanged(key: Hashable, copy: Any) -> bool:
        value = _snapshot_of(copy)
        return first_values.setdefault(key, value).equals(value)

    unpickler = _Unpickler(snapshot)
    unpickler.load()
    copies = unpickler.memo.copy()

    # Most results share the same constants, for which one comparison is enough.
    is_known = tuple(parts) in first_values
    if is_unchanged(tuple(parts), [copies[index] for index, _ in parts.values()]) and is_known:
        return
    yield from (part for key, (index, part) in parts.items() if not is_unchanged(key, copies[index]))


def _owners_in(snapshot: Snapshot) -> Iterable[int]:
    return chain(snapshot.memo, (_owner(snapshot.memo[key][1]) for key in snapshot.arrays))


def _owner(part: Any) -> int:
    """If one row of a buffer is reused, so are its other rows, even if a short last chunk did not give them again."""
    is_view = _is_small_array(part) and part.base is not None
    return id(part.base if is_view else part)


def _warn_of_late_change(last: NamedResult) -> None:
    """Such a change may complete a shared object, or clear a buffer. Nothing tells the two apart."""
    now = with_snapshot(None, last.result, None).snapshot
    if now is not None and last.snapshot is not None and not now.equals(last.snapshot):
        _log.warning_once(
            f"a {type(last.result).__name__} was the result of several messages, and has changed after its last "
            "succeed(). Each message gets the value at its own call, without that change: complete the object "
            "before the first call, or give each message a new one"
        )


def _restored(snapshot: Snapshot) -> Any:
    try:
        return _Unpickler(snapshot).load()
    except Exception:  # from the program's own `__setstate__`
        return UnreadableValue()


class UnreadableValue:
    """Stands for a snapshot that cannot be restored. It has no encoding, so its message gets no wrong result."""


@functools.lru_cache(maxsize=1024)
def _is_copied(kind: Any) -> bool:
    """A row of SQLAlchemy stands for one row of a database however often it is given, and a flush fills in its id."""
    is_data = issubclass(kind, dict | list | tuple | set | deque) or field_names(kind) is not None
    is_class = issubclass(kind, type)  # the metaclass of a Struct has `__struct_fields__` too
    return is_data and not is_class and not is_row_class(kind)


def _is_mutable(part: Any) -> bool:
    kind: Any = type(part)
    return _is_copied(kind) and not issubclass(kind, tuple)


def _is_small_array(value: Any) -> bool:
    """A handler may reuse an array as a buffer. One that is too large for any result is not worth a copy."""
    return numpy_values.is_numeric(value) and value.size * numpy_values.NUMBER_BYTES_MIN <= PLAIN_BYTES_MAX


def _shared_object(_index: int) -> None:
    """A name in the pickle, which `_Unpickler` replaces."""


class _Pickler(pickle.Pickler):
    """Copies containers and records, and shares all else, such as classes, dates and generators."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.shared: list[Any] = []
        self.arrays: dict[int, Hashable] = {}

    def reducer_override(self, value: Any) -> Any:
        """Not called for the built-in containers and scalars."""
        kind: Any = type(value)
        if value is _shared_object or _is_copied(kind):
            return NotImplemented
        if _is_small_array(value):
            if hasattr(kind, "ctypes"):  # a scalar of NumPy is immutable
                self.arrays[id(value)] = value.ctypes.data, value.strides
            return NotImplemented

        self.shared.append(value)
        return _shared_object, (len(self.shared) - 1,)


class _Unpickler(pickle.Unpickler):
    def __init__(self, snapshot: Snapshot) -> None:
        super().__init__(io.BytesIO(snapshot.data))
        self._shared = snapshot.shared

    def find_class(self, module: str, name: str, /) -> Any:
        """Every global but `_shared_object` is shared."""
        if (module, name) != (__name__, _shared_object.__name__):
            raise pickle.UnpicklingError(f"{name} is not shared")
        return self._shared.__getitem__
