"""Predicts what the next leases of a queue will return: whether there are any messages, and their size."""

import sys
from bisect import bisect_right
from collections.abc import Iterator
from heapq import merge
from typing import Final

from raftq.queues import keys, records, repeated_requests
from raftq.queues.command_base import decode_reply
from raftq.queues.features.groups.fair_queues import FairQueues
from raftq.queues.features.groups.fair_rotation import Rotation
from raftq.queues.features.groups.group_limits import GroupLimits
from raftq.queues.features.groups.rate_limits import RateLimits
from raftq.queues.features.lease_limits import LeaseLimits
from raftq.queues.features.queue_options import QueueOptions
from raftq.queues.invariants import OBSERVER_BUGS
from raftq.queues.leases import Lease, Leased, leasable
from raftq.queues.records import Head, QueueRecord
from raftq.queues.state import State

#: In a queue of at most this total size, every message is assumed to have the average size, because inspecting each
#: would take longer.
_SMALL_BYTES: Final = 1 << 20
#: A run of messages: (first sequence number, number of messages, total bytes).
_RangeSize = tuple[int, int, int]


class Lookahead:
    """Estimates the ready messages of a queue in delivery order. Valid until the next log entry is applied.

    For a partitioned queue, it uses the sizes in the largest partition. Sizes include messages whose group has reached
    its limit, although leases skip them.
    """

    def __init__(self, state: State, key: str, queues: list[QueueRecord]) -> None:
        """`queues` is the queue's record, or the records of all its partitions.

        It is empty if the queue does not exist.
        """
        self._state = state
        self._queues = queues
        self._name = state.partitioned.get(key)
        #: Number of partitions, or None for an unpartitioned or unknown queue.
        self.partitions = None if self._name is None else len(self._name.queues)
        options = state.component(QueueOptions)
        self._key = key
        self.has_rate = key in options.rate_limits
        #: Number of messages that can be leased now, if the lease does not select `groups`.
        self.leasable = sum([leasable(state, queue) for queue in queues])
        #: The queue's `max_leased`, or None.
        self.max_leased = None
        if key in (limits := options.by_name["max_leased"]):
            self.max_leased = limits[key]
            self.leasable = state.component(LeaseLimits).allowed(key, self.leasable)  # partitions share the limit
        self._largest = max(queues, key=lambda queue: queue.bytes, default=None)
        self._bytes = self.average = 0
        if self._largest is not None:
            largest = self._largest
            self._bytes = largest.bytes
            self.average = largest.bytes // max(largest.ready + largest.leased + largest.delayed, 1)
        #: The ready messages that are not in the totals below. None until they are needed.
        self._range_sizes: Iterator[_RangeSize] | None = None
        #: Running totals of the ready messages read so far, in delivery order: the first `_counts[i]` messages have
        #: `_sizes[i]` bytes together.
        self._counts = [0]
        self._sizes = [0]

    def ready_for(self, lease: Lease) -> int:
        """Return how many messages are available to this lease command now, given the groups that it selects."""
        whole_groups = lease.whole_groups
        if lease.groups is None and not whole_groups:
            return self.leasable
        count = sum(
            [count_leasable(self._state, queue, lease.groups, whole_groups=whole_groups) for queue in self._queues]
        )
        return self._state.component(LeaseLimits).allowed(self._key, count)

    def size(self, skipped: int, count: int, bytes_max: int) -> int:
        """Estimate how many bytes a lease of `count` messages returns, after earlier leases have taken `skipped`
        messages.
        """
        if self._bytes <= _SMALL_BYTES:
            size = count * self.average
            return min(self._bytes, size)
        before = self._size_of_first(skipped)
        size = self._size_of_first(skipped + count, before + bytes_max) - before
        return size if size <= bytes_max else max(self._size_of_first(skipped + 1) - before, bytes_max)

    def count(self, skipped: int, size: int) -> int:
        """Estimate how many messages fit into `size` bytes, after earlier leases have taken `skipped` messages.

        The earlier leases may expect more messages than are left. The result is then 0.
        """
        if self._bytes <= _SMALL_BYTES:
            return size // (self.average or 1)
        counts = self._counts
        sizes = self._sizes
        end = self._size_of_first(skipped) + size
        offset = bisect_right(sizes, end) - 1
        if offset == len(sizes) - 1:
            return max(counts[offset] - skipped, 0)
        average = (sizes[offset + 1] - sizes[offset]) // (counts[offset + 1] - counts[offset])
        return max(counts[offset] + (end - sizes[offset]) // (average or 1) - skipped, 0)

    def replayed_size(self, lease: Lease) -> int:
        """Return the size of the messages that an earlier lease with the same request id holds."""
        if lease.request is None or not self._queues:
            return 0
        state = self._state
        scope = self._queues[0].ids_number if self._name is None else self._name.number
        cached = repeated_requests.find(state, keys.request(scope, lease.request_tag(), lease.request.id))
        if cached is None or not isinstance(reply := decode_reply(cached.reply), Leased):
            return 0
        value = state.txn.get(keys.lease(reply.queue_number, reply.lease_id))
        return 0 if value is None else sum(message_range.bytes for message_range in records.decode_lease(value).ranges)

    def _size_of_first(self, count: int, bytes_max: int = sys.maxsize) -> int:
        """Return the total size of the first `count` messages. Counting may stop early once it reaches `bytes_max`."""
        counts = self._counts
        sizes = self._sizes
        while counts[-1] < count and sizes[-1] < bytes_max:
            _, more, size = self._next_range()
            if not more:
                break
            counts.append(counts[-1] + more)
            sizes.append(sizes[-1] + size)
        offset = bisect_right(counts, count) - 1
        if offset == len(counts) - 1:
            return sizes[offset]
        average = (sizes[offset + 1] - sizes[offset]) // (counts[offset + 1] - counts[offset])
        return sizes[offset] + (count - counts[offset]) * average

    def _next_range(self) -> _RangeSize:
        """Return the next run of ready messages, which is empty at the end.

        A defect in reading them only ends the estimate early, because an estimate must not fail a request.
        """
        if self._range_sizes is None:
            self._range_sizes = iter(()) if self._largest is None else _ready_sizes(self._state, self._largest)
        try:
            return next(self._range_sizes, (0, 0, 0))
        except OBSERVER_BUGS:
            import structlog  # the commands of a client import this module, and have no structlog

            log = structlog.get_logger("raftq.queues")
            log.exception("the size of a lease could not be estimated: please report it", queue=self._key)
            return 0, 0, 0


def _ready_sizes(state: State, queue: QueueRecord) -> Iterator[_RangeSize]:
    """Yield the queue's ready messages in delivery order. As a method, this would form a reference cycle."""
    is_round_robin = queue.settings.max_leased_per_group is None and state.component(Rotation).is_active(queue)
    for head in queue.heads:
        if is_round_robin:
            yield from ((0, 1, size) for size in state.component(FairQueues).sizes(queue, head))
            continue
        found = [_returned_sizes(state, queue, head)] if head.returned else []
        if head.unread:
            found.append(state.blocks.sizes_from_head(queue.number, head))
        for feature in state.hooks.by_queue[queue.number]:
            owned = feature.ready_ranges(queue, head.priority, 0)
            found.append((message_range.first, message_range.count, message_range.bytes) for message_range in owned)
        yield from merge(*found)


def _returned_sizes(state: State, queue: QueueRecord, head: Head) -> Iterator[_RangeSize]:
    for _, value in state.txn.scan(*keys.priority_bounds(keys.RETURNED, queue.number, head.priority)):
        message_range = records.decode_range(value)
        yield message_range.first, message_range.count, message_range.bytes


def count_leasable(
    state: State, queue: QueueRecord, groups: list[str] | None = None, *, whole_groups: bool = False
) -> int:
    """Return how many messages of one queue or partition can be leased now. See `View.ready` for the arguments."""
    if groups is None or queue.settings.paused:
        return leasable(state, queue, whole_groups)
    count = state.component(RateLimits).allowed(queue, state.component(GroupLimits).count_leasable(queue, groups))
    return state.component(LeaseLimits).allowed(queue.key, count)
