"""Cluster-wide sums of the queue counters, and their recent growth, maintained without scanning the queues.

Owns the sums in the cluster record. In memory only, it keeps a history of the totals of the queues that changed in the
last minute. No command depends on any of this. Invariant: each sum equals the sum over the queues' records. From
machine version 2 on, the sums of cumulative totals also include deleted queues, so that they never decrease.
"""

from collections import deque
from itertools import compress, count, takewhile
from operator import add, attrgetter, ne, sub
from struct import Struct

from raftq.queues import keys, records, versions
from raftq.queues.records import Cluster, QueueRecord
from raftq.replication.state_machine import Tables

#: Counter fields of a `QueueRecord`: COUNTS are gauges of what the queue holds now, and TOTALS are cumulative since its
#: creation. The cluster record stores their sums in this order, so a new counter needs a new machine version.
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
#: The history of totals covers `HISTORY_MS` of wall time, in buckets of `BUCKET_MS`.
BUCKET_MS = 5_000
HISTORY_MS = 60_000
#: Maximum number of per-queue entries across all buckets of the history, about 200 bytes each. Beyond this, the oldest
#: buckets are dropped early.
_HISTORY_ENTRIES_MAX = 100_000

#: Returns the values of COUNTS and TOTALS of a `QueueRecord`, as a tuple.
counter_values = attrgetter(*COUNTS, *TOTALS)
_packed = Struct(f"<{len(TOTALS)}Q")
_TOTALS_OFFSET = len(COUNTS)
#: The key in the history that stands for the sum over all queues.
_ALL = ""


class Counters:
    def __init__(self, txn: Tables, cluster: Cluster) -> None:
        self._cluster = cluster
        if cluster.queues and not cluster.sums:
            cluster.sums = _compute_sums(txn)
        cluster.sums += [0] * (_TOTALS_OFFSET + len(TOTALS) - len(cluster.sums))
        #: Queue key -> the queue's counter values as they were last added to the cluster-wide sums. The next update
        #: adds only the difference.
        self._in_sums: dict[str, tuple[int, ...]] = {}
        #: The history, the oldest bucket first: (bucket number, queue key -> the queue's totals before its first change
        #: in that bucket).
        self._buckets: deque[tuple[int, dict[str, bytes]]] = deque()
        self._history_entries = 0
        #: Wall time since which the history is complete.
        self._since_ms = cluster.wall_ms

    def on_load(self, queue: QueueRecord) -> None:
        """Remember the counter values of a queue record that was just loaded or created, and has not changed since."""
        self._in_sums.setdefault(queue.key, counter_values(queue))

    def on_cache_clear(self) -> None:
        """Drop the remembered values of all queues, because the cache of queue records was cleared."""
        self._in_sums.clear()

    def on_change(self, queue: QueueRecord) -> None:
        """Update the cluster-wide sums after a log entry changed the queue."""
        before = self._in_sums[queue.key]
        now = counter_values(queue)
        if before == now:
            return
        self._record_history(queue.key, before)
        self._in_sums[queue.key] = now
        sums = self._cluster.sums = self._cluster.sums.copy()
        for at in compress(
            count(), map(ne, now, before, strict=False)
        ):  # most entries change only a few of the counters
            sums[at] += now[at] - before[at]

    def on_delete(self, queue: QueueRecord) -> None:
        self.on_change(queue)
        gone = self._in_sums.pop(queue.key)
        stays = _TOTALS_OFFSET if self._cluster.version >= versions.COMPACTION else None
        removed = [*gone[:stays], *[0] * (0 if stays is None else len(TOTALS))]
        self._cluster.sums = list(map(sub, self._cluster.sums, removed, strict=False))
        for _, totals in self._buckets:
            self._history_entries -= totals.pop(queue.key, None) is not None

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
        """Return the growth of each of the TOTALS in about the last `window_ms`, and the exact period covered, in ms.

        A `queue` of None means all queues, and `now_ms` is wall time. The period differs from `window_ms` by up to
        `BUCKET_MS`. It is at least one second, and shorter than the window if the history is shorter.
        """
        key = _ALL if queue is None else queue.key
        begun = max(now_ms - window_ms, 0) // BUCKET_MS
        before = next((t[key] for number, t in self._buckets if number >= begun and key in t), None)
        elapsed_ms = max(now_ms - max(begun * BUCKET_MS, self._since_ms), 1_000)
        if before is None:
            return [0] * len(TOTALS), elapsed_ms
        now = self._cluster.sums if queue is None else counter_values(queue)
        return [
            max(total, 0) for total in map(sub, now[_TOTALS_OFFSET:], _packed.unpack(before), strict=False)
        ], elapsed_ms


def _compute_sums(txn: Tables) -> list[int]:
    """Compute the sums by scanning all queues, for old tables that do not store them.

    Takes about 5 µs per queue, once.
    """
    sums = [0] * (_TOTALS_OFFSET + len(TOTALS))
    for _, value in txn.scan(keys.QUEUE, keys.QUEUE + b"\xff"):
        sums = list(map(add, sums, counter_values(records.decode_queue(value)), strict=False))
    return sums


#: Maximum number of queues that `ChangeTracker` remembers, about 100 bytes each.
_CHANGED_MAX = 10_000


#: Generates the numbers with which `ChangeTracker` orders the changes of queues. The counter is global, so a number
#: that a reader got before the state machine was recreated is never mistaken for a newer one.
_numbers = count(1)


class ChangeTracker:
    def __init__(self) -> None:
        #: Queue key -> the number of its latest change, the oldest first.
        self._last: dict[str, int] = {}
        #: Changes up to this number may have been evicted from `_last`.
        self._evicted_up_to = next(_numbers)

    def record(self, key: str) -> None:
        """Record a change of the queue. Call this after each change, and after the queue's deletion."""
        self._last.pop(key, None)
        self._last[key] = next(_numbers)
        if len(self._last) > _CHANGED_MAX:
            self._evicted_up_to = self._last.pop(next(iter(self._last)))

    def since(self, number: int) -> tuple[int, list[str] | None]:
        """Return (latest change number, keys of the queues that changed after the change `number`).

        The list of keys is None if `number` is so old that some of the later changes may have been forgotten.
        """
        newest = next(reversed(self._last.values()), self._evicted_up_to)
        if number < self._evicted_up_to:
            return newest, None
        return newest, [key for key, _ in takewhile(lambda item: item[1] > number, reversed(self._last.items()))]
