"""A table of moments. Each names the record that is due then.

There are five such tables: deadlines of leases, in lease time; everything that is due by wall time, such as delays; how
messages ended, in wall time; sparse batches, in lease time; and ticks of schedules, in wall time. Invariant, except for
sparse batches: every record that can become due has exactly one moment, which follows from the record itself. Only
deleted queues may leave moments without a record.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftq.queues import keys
from raftq.queues.records import EMPTY
from raftq.replication.state_machine import Tables


class TimerIndex:
    __slots__ = ("_first", "_table", "_txn")

    def __init__(self, txn: Tables, table: bytes) -> None:
        self._txn = txn
        self._table = table
        self._first = FirstKeyCache(txn, table, keys.timer_key(table, keys.MS_MAX + 1))

    def add(self, ms: int, record: bytes) -> None:
        key = keys.timer_key(self._table, ms, record)
        self._txn.put(key, EMPTY)
        self._first.on_add(key)

    def remove(self, ms: int, record: bytes) -> None:
        key = keys.timer_key(self._table, ms, record)
        self._txn.delete(key)
        self._first.on_remove(key)

    def earliest(self) -> int | None:
        key = self._first.get()
        return None if key is None else keys.parse_timer_key(key)[0]

    def due(self, now_ms: int) -> Iterator[tuple[int, bytes]]:
        """Yield (ms, record key) of all moments up to now, the earliest first.

        Remove each before asking for the next.
        """
        end = keys.timer_key(self._table, min(now_ms, keys.MS_MAX) + 1)
        while (key := self._first.get()) is not None and key < end:
            yield keys.parse_timer_key(key)


_CACHES_MAX = 10_000


class FirstKeyCache:
    __slots__ = ("_exact", "_high", "_txn", "low")

    def __init__(self, txn: Tables, low: bytes, high: bytes) -> None:
        self._txn = txn
        self.low = low
        self._high = high
        #: Whether `low` is an existing key, or the end of an empty range.
        self._exact = False

    def on_add(self, key: bytes) -> None:
        if key <= self.low:
            self.low = key
            self._exact = True

    def on_remove(self, key: bytes) -> None:
        if key == self.low:
            self.low = key + b"\0"
            self._exact = False

    def get(self) -> bytes | None:
        if not self._exact:
            self.low = next((key for key, _ in self._txn.scan(self.low, self._high)), self._high)
            self._exact = True
        return None if self.low == self._high else self.low


class FirstKeyCaches:
    """The first keys of a table whose keys are places, by queue and priority."""

    __slots__ = ("_caches", "_table", "_txn")

    def __init__(self, txn: Tables, table: bytes) -> None:
        self._txn = txn
        self._table = table
        self._caches: dict[tuple[int, int], FirstKeyCache] = {}

    def of(self, queue: int, priority: int) -> FirstKeyCache:
        first = self._caches.get((queue, priority))
        if first is None:
            if len(self._caches) > _CACHES_MAX:
                self._caches.clear()
            first = FirstKeyCache(self._txn, *keys.priority_bounds(self._table, queue, priority))
            self._caches[queue, priority] = first
        return first
