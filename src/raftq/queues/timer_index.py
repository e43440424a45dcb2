"""Persistent timers: a table sorted by due time, in which each key names the record that is due.

There are six timer tables: lease deadlines (lease time); everything that is due by wall time, such as delays; the
cleanup of outcomes and cached replies (wall time); the compaction of sparse blocks (lease time); the bitmaps of acked
leases (lease time); and the ticks of schedules (wall time).

Invariant, except for compaction: every record that can become due has exactly one timer, whose time can be derived from
the record itself. Only deleted queues may leave timers without a record. A timer may be parked, see `TimerParking`.
"""

from collections.abc import Iterator
from typing import Protocol

from raftq.queues import keys
from raftq.queues.records import EMPTY
from raftq.replication.state_machine import Tables

#: Table: (queue, key in DEADLINE or WALL_TIMER) -> empty. See `timer_turns`.
TIMER_BY_QUEUE = keys.table(b"\xcb")
#: Nobody waits for the timers of these tables: they only delete records that have already lost their effect.
_UNLISTED = (keys.DEDUP, keys.REQUEST)

#: Maximum number of timers that one call of `TimerIndex.due` parks.
PARKED_PER_STEP_MAX = 500


class TimerParking(Protocol):
    """A place for due timers that must not run yet. Its methods receive keys of the timer table, except `holder_of`."""

    def holder_of(self, record_key: bytes) -> str | None:
        """Return the name of what holds back the timer of this record, or None if the timer may run."""

    def park(self, key: bytes, owner: str) -> None: ...

    def discard(self, key: bytes) -> None:
        """Remove the timer, if it is parked."""


def key_by_queue(timer_key: bytes) -> bytes | None:
    """Return the key of a timer in TIMER_BY_QUEUE, or None if such timers are never listed there."""
    record = keys.timer_record(timer_key)
    if record[:1] in _UNLISTED:
        return None
    return keys.queue_prefix(TIMER_BY_QUEUE, keys.queue_of(record) if keys.has_queue(record) else 0) + timer_key


class TimerIndex:
    __slots__ = ("_first", "_txn", "listed_below", "parking", "table")

    def __init__(self, txn: Tables, table: bytes) -> None:
        self._txn = txn
        self.table = table
        #: The timers with lower keys are also listed in TIMER_BY_QUEUE.
        self.listed_below = b""
        #: None unless timers may be parked.
        self.parking: TimerParking | None = None
        self._first = FirstKeyCache(txn, table, keys.timer_key(table, keys.MS_MAX + 1))

    def add(self, ms: int, record: bytes) -> None:
        key = keys.timer_key(self.table, ms, record)
        self._txn.put(key, EMPTY)
        self._first.on_add(key)
        if key < self.listed_below and (listed := key_by_queue(key)):
            self._txn.put(listed, EMPTY)

    def remove(self, ms: int, record: bytes) -> None:
        key = keys.timer_key(self.table, ms, record)
        self._txn.delete(key)
        self._first.on_remove(key)
        if key < self.listed_below and (listed := key_by_queue(key)):
            self._txn.delete(listed)
        if self.parking is not None:
            self.parking.discard(key)

    def park(self, ms: int, record: bytes, holder: str) -> None:
        assert self.parking is not None, holder
        self.remove(ms, record)
        self.parking.park(keys.timer_key(self.table, ms, record), holder)

    def list_by_queue(self, until_ms: int, count_max: int) -> None:
        """Add up to `count_max` more of the timers that are due by `until_ms` to TIMER_BY_QUEUE."""
        end = keys.timer_key(self.table, min(until_ms, keys.MS_MAX) + 1)
        for count, key in enumerate(self._txn.keys(self.listed_below or self.table, end)):
            if count == count_max:
                self.listed_below = key
                return
            if listed := key_by_queue(key):
                self._txn.put(listed, EMPTY)
        self.listed_below = max(self.listed_below, end)

    def earliest(self) -> int | None:
        key = self._first.get()
        return None if key is None else keys.parse_timer_key(key)[0]

    def due(self, now_ms: int) -> Iterator[tuple[int, bytes]]:
        """Yield (due time, record key) of all timers that are due, the earliest first.

        The caller must remove each timer before it requests the next. Timers that `parking` holds back are parked
        instead, and too many of them end the iteration early.
        """
        end = keys.timer_key(self.table, min(now_ms, keys.MS_MAX) + 1)
        parked = 0
        while (key := self._first.get()) is not None and key < end and parked < PARKED_PER_STEP_MAX:
            ms, record = keys.parse_timer_key(key)
            if self.parking is not None and (holder := self.parking.holder_of(record)) is not None:
                self.park(ms, record, holder)
                parked += 1
            else:
                yield ms, record


_CACHES_MAX = 10_000


class FirstKeyCache:
    __slots__ = ("_exact", "_high", "_txn", "low")

    def __init__(self, txn: Tables, low: bytes, high: bytes) -> None:
        self._txn = txn
        self.low = low
        self._high = high
        #: True if `low` is exactly the first key in the table's key range or, if there is no key, equals `_high`. If
        #: false, `low` is only a lower bound, and `get` must scan from there.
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
            self.low = next(self._txn.keys(self.low, self._high), self._high)
            self._exact = True
        return None if self.low == self._high else self.low


class FirstKeyCaches:
    """Caches the first key of each (queue, priority) in a table whose keys are message positions."""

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
