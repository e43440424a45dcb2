"""Rate limits: how many messages of a queue, and of each of its groups, may be leased in a sliding window of time.

Owns the table RATE_WINDOW. A record counts the leases of the current window in at most `BUCKETS` time buckets, on the
monotonic clock that also times leases. Each bucket has the time of its latest lease, so a message counts for up to 1%
longer than the window, and never shorter. Invariant: a record has exactly one timer in DEADLINE, at which its first
bucket leaves the window. The bucket counts until an `Expire` command removes it. So the tables alone determine what can
be leased.

A purge gives a queue a new number, but keeps these records, because they are stored under the queue's original number.
A change of the window's length starts a new window.
"""

from typing import Final, override

from raftq.queues import records
from raftq.queues.expiry import TIMER_LOOKUPS
from raftq.queues.features.groups import tables
from raftq.queues.features.groups.stops import Stops
from raftq.queues.features.groups.tables import RATE_WINDOW, RateWindowRecord, decode_rate_window
from raftq.queues.features.queue_options import QueueOptions, RateLimit
from raftq.queues.features.results import queues_in
from raftq.queues.hooks import Feature
from raftq.queues.records import QueueRecord
from raftq.queues.state import State

#: Number of buckets into which the sliding window is divided.
BUCKETS: Final = 100


class RateLimits(Feature):
    """Enforces rate limits. In each method, `group` is a group key, or b"" for the whole queue."""

    def __init__(self, state: State) -> None:
        self._txn = state.txn
        self._cluster = state.cluster
        self._deadlines = state.deadlines
        #: The rate limits by queue key. Queues without an entry skip this feature.
        self.limits = state.component(QueueOptions).rate_limits
        #: Original numbers of the queues that may have paused groups, see `group_pauses`.
        self.with_pauses = set(queues_in(state.txn, tables.GROUP_PAUSE))
        self._stops = state.component(Stops)

    @override
    def applies_to(self, queue: QueueRecord) -> bool:
        return queue.key in self.limits

    @override
    def leasable_count(self, queue: QueueRecord, count: int, whole_groups: bool = False) -> int:
        return self.allowed(queue, count)

    def allowed(self, queue: QueueRecord, count: int, group: bytes = b"") -> int:
        """Return how many of `count` messages the rate limit allows to be leased now.

        A paused or stopped group gets 0.
        """
        if group and self._stops.is_stopped(queue, group):
            return 0
        if queue.ids_number in self.with_pauses and self._txn.get(tables.group_pause_key(queue.ids_number, group)):
            return 0
        limits = self.limits.get(queue.key)
        if limits is None or (rate := limits.per_group if group else limits.per_queue) is None:
            return count
        window = self._read(queue, limits, group)
        used = 0 if window is None else sum([taken for _, taken in window.buckets])
        return max(min(count, rate - used), 0)

    @override
    def on_lease(self, queue: QueueRecord, count: int, group: bytes = b"") -> None:
        """Count newly leased messages against the rate limit."""
        limits = self.limits.get(queue.key)
        if limits is None or (limits.per_group if group else limits.per_queue) is None:
            return
        now_ms = self._cluster.lease_ms
        window_ms = limits.window_ms
        window = self._read(queue, limits, group) or RateWindowRecord(queue.key, window_ms, [])
        if window.buckets and window.buckets[-1][0] * BUCKETS // window_ms == now_ms * BUCKETS // window_ms:
            count += window.buckets.pop()[1]
        window.buckets.append((now_ms, count))
        self._replace(tables.rate_window_key(queue.ids_number, group), window)

    def _read(self, queue: QueueRecord, limits: RateLimit, group: bytes) -> RateWindowRecord | None:
        value = self._txn.get(tables.rate_window_key(queue.ids_number, group))
        window = None if value is None else decode_rate_window(value)
        return window if window is not None and window.window_ms == limits.window_ms else None

    def queue_of(self, key: bytes) -> str:
        """Return the key of the queue that the record at `key` belongs to. The queue may have been deleted."""
        return decode_rate_window(self._txn.get(key) or b"").queue

    def slide_window(self, key: bytes) -> int:
        """Remove the buckets that have left the window from the record at `key`.

        Return how many messages they counted.
        """
        window = decode_rate_window(self._txn.get(key) or b"")
        begins_ms = self._cluster.lease_ms - window.window_ms
        freed = sum([taken for ms, taken in window.buckets if ms <= begins_ms])
        window.buckets = [bucket for bucket in window.buckets if bucket[0] > begins_ms]
        self._replace(key, window)
        return freed

    def _replace(self, key: bytes, window: RateWindowRecord) -> None:
        value = self._txn.get(key)
        if value is not None:
            self._deadlines.remove(decode_rate_window(value).slides_ms, key)
        if window.buckets:
            self._txn.put(key, records.encode(window))
            self._deadlines.add(window.slides_ms, key)
        else:
            self._txn.delete(key)


TIMER_LOOKUPS[RATE_WINDOW] = lambda state, value: (decode_rate_window(value).slides_ms, state.deadlines)
