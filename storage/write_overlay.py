"""An in-memory write buffer on top of the tables in LMDB. It implements `replication.state_machine.Tables`.

There are three layers: the current changes, the changes that the running checkpoint is flushing, and the tables
committed to LMDB. The overlay never writes to disk. Invariant: `get` and `scan` return the newest value in these
layers, so a reader sees all applied entries before LMDB has them.

Only keys with a value are kept sorted. A deleted key is a tombstone that hides the value in the layers below.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from typing import Any, Final

from raftq.storage.database import Database

KEY_BYTES_MAX: Final = 511

#: Sentinel for a key that a layer does not contain. None, in contrast, means that the layer deletes the key.
_UNKNOWN: Final[Any] = object()


class Layer:
    """One layer of changes: a dict of key to value (None: deleted), and the sorted keys that have a value."""

    __slots__ = ("_order", "changes", "unsorted")

    def __init__(self) -> None:
        self.changes: dict[bytes, bytes | None] = {}
        self._order: list[bytes] = []
        #: New keys that are not in `_order` yet. Many of them are deleted before a scan needs the sort order.
        self.unsorted: dict[bytes, None] = {}

    def delete(self, key: bytes) -> None:
        if self.changes.get(key) is not None:
            if key in self.unsorted:
                del self.unsorted[key]
            else:
                del self._order[bisect_left(self._order, key)]
        self.changes[key] = None

    def order(self) -> list[bytes]:
        """Return the sorted keys that have a value. New keys are sorted only when this is called."""
        order = self._order
        unsorted = self.unsorted
        if unsorted:
            # Sorting again takes time in proportion to all keys, while inserting takes time mostly in proportion to the
            # new keys. So sort only if many keys are new, and otherwise insert them one by one.
            if len(unsorted) > min(8 + len(order) // 32, 256):
                order += unsorted
                order.sort()
            else:
                for key in unsorted:
                    order.insert(bisect_left(order, key), key)
            self.unsorted = {}
        return order


class Gaps:
    """A set of key ranges ("gaps") in which a lower storage layer has only keys that newer changes have overwritten or
    deleted, so that a seek in that layer can skip a whole range at once.

    The ranges are sorted and do not touch. Each includes its start and excludes its end.
    """

    __slots__ = ("_ends", "_starts")

    def __init__(self) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []

    def after(self, key: bytes) -> bytes:
        """Return the end of the skippable key range that contains `key`, or `key` itself if no range contains it."""
        at = bisect_right(self._starts, key) - 1
        return self._ends[at] if at >= 0 and self._ends[at] > key else key

    def before(self, key: bytes) -> bytes:
        """Return the start of the skippable key range that extends up to `key`, or `key` itself if there is none."""
        at = bisect_left(self._starts, key) - 1
        return self._starts[at] if at >= 0 and self._ends[at] >= key else key

    def add(self, start: bytes, end: bytes) -> None:
        """Add the skippable key range from `start` to `end`, and merge it with the ranges that it touches."""
        first = bisect_left(self._ends, start)
        last = bisect_right(self._starts, end)
        if first < last:
            start = min(start, self._starts[first])
            end = max(end, self._ends[last - 1])
        self._starts[first:last] = [start]
        self._ends[first:last] = [end]

    def clear(self) -> None:
        self._starts.clear()
        self._ends.clear()


class Overlay:
    """The tables with their buffered changes.

    Use it from one thread. It can be read and modified between `begin_flush` and `end_flush`.
    """

    def __init__(self, database: Database, on_read: Callable[[], None] = lambda: None) -> None:
        """`on_read` is called after each access to LMDB."""
        self._committed = database.tables_reader()
        self._committed.on_read = on_read
        self._current = Layer()
        self._changes = self._current.changes
        self._flushing: Layer | None = None
        self._flushing_changes: dict[bytes, bytes | None] = {}
        #: Key ranges that seeks in LMDB can skip, because a change buffered in memory overrides every key in them. They
        #: stay valid until a checkpoint completes or `discard` is called: only those drop buffered changes.
        self._gaps = Gaps()
        #: Key ranges that seeks can skip among the changes that a checkpoint is writing to LMDB, because every key in
        #: them has been changed again since.
        self._flushing_gaps = Gaps()
        #: Bytes of the keys and values changed since the last `begin_flush`. A key that changed twice counts twice.
        self.pending_bytes = 0

    def close(self) -> None:
        self._committed.close()

    def get(self, key: bytes) -> bytes | None:
        value: bytes | None = self._changes.get(key, _UNKNOWN)
        if value is not _UNKNOWN:
            return value
        value = self._flushing_changes.get(key, _UNKNOWN)
        if value is not _UNKNOWN:
            return value
        return self._committed.get(key)

    def put(self, key: bytes, value: bytes) -> None:
        if self._changes.get(key) is None:
            assert 0 < len(key) <= KEY_BYTES_MAX
            self._current.unsorted[key] = None
        self._changes[key] = value
        self.pending_bytes += len(key) + len(value)

    def delete(self, key: bytes) -> None:
        self._current.delete(key)
        self.pending_bytes += len(key)

    def scan(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the (key, value) pairs with low <= key < high, in key order.

        Each is found by a new seek from the last key.
        """
        for key in self.keys(low, high, reverse=reverse):
            yield key, self.get(key)  # type: ignore[misc]

    def keys(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[bytes]:
        """Yield the keys with low <= key < high, in key order, without reading their values."""
        if reverse:
            while (key := self._last(low, high)) is not None:
                yield key
                high = key
        else:
            while (key := self._first(low, high)) is not None:
                yield key
                low = key + b"\0"

    def _first(self, low: bytes, high: bytes) -> bytes | None:
        """Return the first key with low <= key < high across all layers, or None."""
        order = self._current.order()
        at = bisect_left(order, low)
        above: bytes | None = None
        if at < len(order) and order[at] < high:
            above = high = order[at]
        if self._flushing is not None and (key := self._first_flushing(self._flushing.order(), low, high)) is not None:
            above = high = key
        return self._first_committed(low, high) or above

    def _first_flushing(self, order: list[bytes], low: bytes, high: bytes) -> bytes | None:
        """Return the first key with low <= key < high among the changes that a checkpoint is writing to LMDB, or None.

        `order` has the sorted keys of those changes. Keys that have been changed again since are skipped.
        """
        start = low
        while (at := bisect_left(order, start)) < len(order) and order[at] < high and order[at] in self._changes:
            start = self._flushing_gaps.after(order[at] + b"\0")
        if start != low:
            self._flushing_gaps.add(low, start)
        return order[at] if at < len(order) and order[at] < high else None

    def _first_committed(self, low: bytes, high: bytes) -> bytes | None:
        """Return the first key in LMDB with low <= key < high that no change buffered in memory overrides, or None."""
        start = self._gaps.after(low)
        skipped = False
        while (key := self._committed.first(start, high)) is not None:
            if key not in self._changes and key not in self._flushing_changes:
                break
            start = self._gaps.after(key + b"\0")
            skipped = True
        if skipped:
            self._gaps.add(low, start)
        return key

    def _last(self, low: bytes, high: bytes) -> bytes | None:
        """Return the last key with low <= key < high across all layers, or None."""
        order = self._current.order()
        at = bisect_left(order, high) - 1
        above: bytes | None = None
        start = low
        if at >= 0 and order[at] >= low:
            above = start = order[at]
        if self._flushing is not None and (key := self._last_flushing(self._flushing.order(), start, high)) is not None:
            above = start = key
        return self._last_committed(start, high) or above

    def _last_flushing(self, order: list[bytes], low: bytes, high: bytes) -> bytes | None:
        """Return the last key with low <= key < high among the changes that a checkpoint is writing to LMDB, or None.

        `order` has the sorted keys of those changes. Keys that have been changed again since are skipped.
        """
        end = high
        while (at := bisect_left(order, end) - 1) >= 0 and order[at] >= low and order[at] in self._changes:
            end = self._flushing_gaps.before(order[at])
        if end != high:
            self._flushing_gaps.add(end, high)
        return order[at] if at >= 0 and order[at] >= low else None

    def _last_committed(self, low: bytes, high: bytes) -> bytes | None:
        """Return the last key in LMDB with low <= key < high that no change buffered in memory overrides, or None."""
        end = self._gaps.before(high)
        skipped = False
        while (key := self._committed.last(low, end)) is not None:
            if key not in self._changes and key not in self._flushing_changes:
                break
            end = self._gaps.before(key)
            skipped = True
        if skipped:
            self._gaps.add(end, high)
        return key

    def begin_flush(self) -> dict[bytes, bytes | None]:
        """Freeze the current changes and return them for a checkpoint.

        They stay readable as a separate layer until `end_flush`.
        """
        assert self._flushing is None, "the last changes are still being committed"
        self._flushing = self._current
        self._flushing_changes = self._changes
        self._current = Layer()
        self._changes = self._current.changes
        self.pending_bytes = 0
        return self._flushing_changes

    def discard(self) -> None:
        """Drop the changes since the last `begin_flush`. Those that a checkpoint is writing stay."""
        self._current = Layer()
        self._changes = self._current.changes
        self.pending_bytes = 0
        self._gaps.clear()
        self._flushing_gaps.clear()

    def end_flush(self) -> None:
        """Drop the changes that the checkpoint has written, and read them from LMDB from now on."""
        assert self._flushing is not None
        self._flushing = None
        self._flushing_changes = {}
        self._gaps.clear()
        self._flushing_gaps.clear()
        self._committed.renew()
