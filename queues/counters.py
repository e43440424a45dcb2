"""Sums over all queues, and how fast the totals grow, without reading each queue.

Owns the sums in the record of the cluster. In memory only, it remembers the totals of the queues that changed in the
last minute. No command depends on any of this. Invariant: each sum equals the sum over the queues' records. From
version 2 on, the sums of totals also keep those of deleted queues, so that they never decrease.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import count, takewhile
from operator import add, attrgetter, sub
from struct import Struct

from raftq.queues import keys, records
from raftq.queues.blocks import COMPACTION_VERSION
from raftq.queues.records import Cluster, QueueRecord
from raftq.replication.state_machine import Tables

#: Fields of a queue's record: what it holds now, and what was counted since it was created. The cluster's record has
#: their sums in this order, so a new one needs a new machine version.
COUNTS = ("ready", "leased", "delayed", "bytes")
TOTALS = (
    "enqueued",
    "delivered",
    "acked",
    "nacked",
    "released",
    "expired",
    "duplicates",
    "rejected",
    "dead_lettered",
    "discarded",
    "removed",
    "redriven",
)
#: The history covers `HISTORY_MS` of wall time, in pieces of `BUCKET_MS`.
BUCKET_MS = 5_000
HISTORY_MS = 60_000
#: Maximum number of queues remembered over all pieces, about 200 bytes each. With more, the history is shorter.
_HISTORY_ENTRIES_MAX = 100_000

#: COUNTS and TOTALS of a queue.
counter_values = attrgetter(*COUNTS, *TOTALS)
_packed = Struct(f"<{len(TOTALS)}Q")
_TOTALS_OFFSET = len(COUNTS)
#: Key for all queues together.
_ALL = ""


class Counters:
    def __init__(self, txn: Tables, cluster: Cluster) -> None:
        self._cluster = cluster
        if cluster.queues and not cluster.sums:
            cluster.sums = _compute_sums(txn)
        cluster.sums += [0] * (_TOTALS_OFFSET + len(TOTALS) - len(cluster.sums))
        #: For each queue whose record is in memory: the values that the sums include.
        self._in_sums: dict[str, tuple[int, ...]] = {}
        #: (number of the piece of time, queue key -> totals before its first change in that piece), the oldest first.
        self._buckets: deque[tuple[int, dict[str, bytes]]] = deque()
        self._history_entries = 0
        #: Wall time since when all changes are remembered.
        self._since_ms = cluster.wall_ms

    def on_load(self, queue: QueueRecord) -> None:
        """Note the values of a record that was read or created, and has not changed since."""
        self._in_sums.setdefault(queue.key, counter_values(queue))

    def on_cache_clear(self) -> None:
        """Forget all queues, because no record is in memory any more."""
        self._in_sums.clear()

    def on_change(self, queue: QueueRecord) -> None:
        """Update the sums after an entry changed the queue."""
        before, now = self._in_sums[queue.key], counter_values(queue)
        if before == now:
            return
        self._record_history(queue.key, before)
        self._in_sums[queue.key] = now
        self._add(map(sub, now, before))

    def on_delete(self, queue: QueueRecord) -> None:
        self.on_change(queue)
        gone = self._in_sums.pop(queue.key)
        stays = _TOTALS_OFFSET if self._cluster.version >= COMPACTION_VERSION else None
        self._add([-value for value in gone[:stays]] + [0] * (0 if stays is None else len(TOTALS)))
        for _, totals in self._buckets:
            self._history_entries -= totals.pop(queue.key, None) is not None

    def _add(self, more: Iterator[int] | list[int]) -> None:
        self._cluster.sums = list(map(add, self._cluster.sums, more))

    def _record_history(self, key: str, before: tuple[int, ...]) -> None:
        number = self._cluster.wall_ms // BUCKET_MS
        if not self._buckets or self._buckets[-1][0] != number:
            self._start_bucket(number)
        totals = self._buckets[-1][1]
        if key not in totals:
            totals[key] = _packed.pack(*before[_TOTALS_OFFSET:])
            self._history_entries += 1

    def _start_bucket(self, number: int) -> None:
        buckets = self._buckets
        while buckets and (
            buckets[0][0] < number - HISTORY_MS // BUCKET_MS or self._history_entries > _HISTORY_ENTRIES_MAX
        ):
            dropped, totals = buckets.popleft()
            self._history_entries -= len(totals)
            self._since_ms = max(self._since_ms, (dropped + 1) * BUCKET_MS)
        buckets.append((number, {_ALL: _packed.pack(*self._cluster.sums[_TOTALS_OFFSET:])}))
        self._history_entries += 1

    def growth(self, queue: QueueRecord | None, window_ms: int, now_ms: int) -> tuple[list[int], int]:
        """Return the growth of each of the TOTALS in about the last `window_ms`, and the exact time in ms that it
        covers.

        `queue` None stands for all queues; `now_ms` is wall time. The time covered differs from `window_ms` by up to
        `BUCKET_MS`. It is at least one second, and shorter than the window if less is remembered.
        """
        key = _ALL if queue is None else queue.key
        begun = max(now_ms - window_ms, 0) // BUCKET_MS
        before = next((t[key] for number, t in self._buckets if number >= begun and key in t), None)
        elapsed_ms = max(now_ms - max(begun * BUCKET_MS, self._since_ms), 1_000)
        if before is None:
            return [0] * len(TOTALS), elapsed_ms
        now = self._cluster.sums if queue is None else counter_values(queue)
        return [max(total, 0) for total in map(sub, now[_TOTALS_OFFSET:], _packed.unpack(before))], elapsed_ms


def _compute_sums(txn: Tables) -> list[int]:
    """Compute the sums for tables that were written before there were sums. Takes about 5 µs per queue, once."""
    sums = [0] * (_TOTALS_OFFSET + len(TOTALS))
    for _, value in txn.scan(keys.QUEUE, keys.QUEUE + b"\xff"):
        sums = list(map(add, sums, counter_values(records.decode_queue(value))))
    return sums


#: Maximum number of queues remembered, about 100 bytes each.
_CHANGED_MAX = 10_000


#: Numbers of changes, unique in the process: a number of an earlier State is not mistaken for one of a new State.
_numbers = count(1)


class ChangeTracker:
    def __init__(self) -> None:
        #: Key of a queue -> number of its last change, the oldest first.
        self._last: dict[str, int] = {}
        #: Changes up to this number may be forgotten.
        self._evicted_up_to = next(_numbers)

    def record(self, key: str) -> None:
        """Call it after each change of a queue, and after its deletion."""
        self._last.pop(key, None)
        self._last[key] = next(_numbers)
        if len(self._last) > _CHANGED_MAX:
            self._evicted_up_to = self._last.pop(next(iter(self._last)))

    def since(self, number: int) -> tuple[int, list[str] | None]:
        """Return the number of the last change, and the keys of the queues that changed after `number`. None instead of
        the keys: some may be forgotten."""
        newest = next(reversed(self._last.values()), self._evicted_up_to)
        if number < self._evicted_up_to:
            return newest, None
        return newest, [key for key, _ in takewhile(lambda item: item[1] > number, reversed(self._last.items()))]
