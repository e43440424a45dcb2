"""Round robin among the queues that have due timers, so that a backlog in one queue does not delay the others.

Timers normally run in the order of their due times. After an `Expire` step that leaves due timers behind, the next step
first divides half of its budget among the queues with due timers. Each queue's timers still run in their order. The
timers that are not stored under a queue's number, such as a batch's timer, take their turn together as queue 0.

The table TIMER_BY_QUEUE finds the timers of a queue. It lists the timers whose keys are below
`TimerIndex.listed_below`, and a scan in bounded steps raises that bound:

- Wall-time timers are listed from `versions.TIMER_TURNS` on, once the scan has passed the timers of earlier versions.
- Lease deadlines are listed only during a backlog, and only once they are due. So a lease writes no additional record.

Owns the table TIMER_TURNS.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from raftq.queues import keys, records, versions
from raftq.queues.records import Cluster
from raftq.queues.timer_index import TIMER_BY_QUEUE, TimerIndex
from raftq.replication.state_machine import Tables

#: Table with a single record, TurnsRecord, which exists during a backlog and while older timers are being listed.
TIMER_TURNS = keys.table(b"\xcc")

#: Maximum number of queues that get a turn in one step.
TURNS_MAX = 100
#: Maximum number of timers that one step lists from each table, and that it passes in its search for due timers.
SCANNED_MAX = 2_000

_ALL_WALL_TIMERS: Final = keys.timer_key(keys.WALL_TIMER, keys.MS_MAX + 1)


class TurnsRecord(msgspec.Struct, array_like=True, gc=False):
    #: The queue number at which the round robin continues, or None if there is no backlog.
    next_queue: int | None = None
    #: `TimerIndex.listed_below` of both tables.
    deadlines_below: bytes = b""
    wall_timers_below: bytes = _ALL_WALL_TIMERS


_decode = msgspec.msgpack.Decoder(TurnsRecord).decode


class TimerTurns:
    def __init__(self, txn: Tables, cluster: Cluster, deadlines: TimerIndex, wall_timers: TimerIndex) -> None:
        self._txn = txn
        self._cluster = cluster
        self._deadlines = deadlines
        self._wall_timers = wall_timers
        value = txn.get(TIMER_TURNS)
        self._stored = record = TurnsRecord() if value is None else _decode(value)
        self.next_queue = record.next_queue
        if cluster.version >= versions.TIMER_TURNS:
            deadlines.listed_below = record.deadlines_below
            wall_timers.listed_below = record.wall_timers_below
        #: Number of timers that the current step may still pass or park.
        self._scans_left = 0

    @property
    def is_upgrading(self) -> bool:
        """Whether timers of an earlier machine version still have to be listed."""
        return self._stored.wall_timers_below != _ALL_WALL_TIMERS

    def upgrade(self) -> None:
        """List more of the wall-time timers that an earlier machine version has set."""
        self._wall_timers.list_by_queue(keys.MS_MAX, SCANNED_MAX)
        self._store()

    def next_queues(self) -> list[int]:
        """Return the queues whose turn it is in this step, and advance the round robin. Empty without a backlog."""
        found: list[int] = []
        if self.next_queue is None:
            return found
        self._deadlines.list_by_queue(self._cluster.lease_ms, SCANNED_MAX)
        self._scans_left = SCANNED_MAX
        for low, high in ((self.next_queue, keys.QUEUE_MAX), (0, self.next_queue)):
            for queue, timer in self._first_timers(low, high):
                if len(found) >= TURNS_MAX or self._scans_left <= 0:
                    self.next_queue = queue
                    return found
                if timer < self._due_below(self._wall_timers) and self.has_due(queue):
                    found.append(queue)
                self._scans_left -= 1
        return found

    def _first_timers(self, low: int, high: int) -> Iterator[tuple[int, bytes]]:
        """Yield (queue, key of its first listed timer) for low <= queue < high. Deadlines sort before other timers."""
        end = keys.queue_prefix(TIMER_BY_QUEUE, high)
        while key := next(self._txn.keys(keys.queue_prefix(TIMER_BY_QUEUE, low), end), None):
            yield keys.queue_of(key), key[keys.QUEUE_PREFIX_BYTES :]
            low = keys.queue_of(key) + 1

    def _due_below(self, timers: TimerIndex) -> bytes:
        now_ms = self._cluster.lease_ms if timers is self._deadlines else self._cluster.wall_ms
        return keys.timer_key(timers.table, min(now_ms, keys.MS_MAX) + 1)

    def has_due(self, queue: int) -> bool:
        return any(self.due(self._deadlines, queue)) or any(self.due(self._wall_timers, queue))

    def due(self, timers: TimerIndex, queue: int) -> Iterator[tuple[int, bytes]]:
        """Like `TimerIndex.due`, for the listed timers of one queue."""
        prefix = keys.queue_prefix(TIMER_BY_QUEUE, queue)
        low = prefix + timers.table
        high = prefix + self._due_below(timers)
        while key := next(self._txn.keys(low, high), None):
            ms, record = keys.parse_timer_key(key[keys.QUEUE_PREFIX_BYTES :])
            if timers.parking is None or (holder := timers.parking.holder_of(record)) is None:
                yield ms, record
            elif self._scans_left > 0:
                timers.park(ms, record, holder)
                self._scans_left -= 1
            else:
                return

    def end_step(self) -> None:
        """Begin the round robin if the step has left due timers behind, and end it if not."""
        if self._cluster.version < versions.TIMER_TURNS:
            return
        clocks = (self._deadlines, self._cluster.lease_ms), (self._wall_timers, self._cluster.wall_ms)
        if any((ms := timers.earliest()) is not None and ms <= now_ms for timers, now_ms in clocks):
            self.next_queue = self.next_queue or 0
        else:
            self.next_queue = None
            self._deadlines.listed_below = b""
        if self.is_upgrading:
            self.upgrade()
        self._store()

    def _store(self) -> None:
        record = TurnsRecord(self.next_queue, self._deadlines.listed_below, self._wall_timers.listed_below)
        if record == self._stored:
            return
        self._stored = record
        if record == TurnsRecord():
            self._txn.delete(TIMER_TURNS)
        else:
            self._txn.put(TIMER_TURNS, records.encode(record))
