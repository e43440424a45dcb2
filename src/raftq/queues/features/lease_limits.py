"""The queue setting `max_leased`: at most so many messages of a queue are leased at once, over all workers.

Owns no table: the limit is a queue option, and each queue's record counts its leased messages. The partitions of a
partitioned queue share one limit.

Lowering the limit below the current count ends no lease: new leases wait until the count is below the limit. An
auto-ack lease takes at most as many messages as the limit allows, and does not count afterwards.
"""

from collections.abc import Iterator
from itertools import islice
from typing import override

from raftq.queues.features.queue_options import QueueOptions
from raftq.queues.hooks import Feature
from raftq.queues.leases import leasable
from raftq.queues.records import MessageRange, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta


class LeaseLimits(Feature):
    """Enforces `max_leased`.

    The partitions of a partitioned queue share one limit, so their *owner* is the name of the partitioned queue. Any
    other queue is its own owner.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        #: Key of a queue, a partitioned queue or a partition -> its `max_leased`, if it has one.
        self.limits = state.component(QueueOptions).by_name["max_leased"]
        #: Cache: partitioned name -> partition -> its leased messages. Without it, each lease and ack would read every
        #: partition. A partition's entry is dropped before each change of its count.
        self._counts: dict[str, dict[str, int]] = {}
        #: Key of a queue (for a partition, of its partitioned queue) -> its number of leased messages before the
        #: current command. Has only the queues in which the command ended a lease.
        self._leased_before: dict[str, int] = {}

    @override
    def applies_to(self, queue: QueueRecord) -> bool:
        return queue.key in self.limits

    @override
    def leasable_count(self, queue: QueueRecord, count: int, whole_groups: bool = False) -> int:
        return self.allowed(queue.key, count)

    def allowed(self, key: str, count: int) -> int:
        """Return how many of `count` messages `max_leased` allows to be leased now from this queue or partition."""
        limit = self.limits.get(key)
        return count if limit is None or not count else max(min(count, limit - self.leased(key)), 0)

    def leased(self, key: str) -> int:
        """Return the number of leased messages that count against the limit of this queue, which must have a limit."""
        owner = self._owner(key)
        partitioned = self._state.partitioned.get(owner)
        if partitioned is None:
            return self._leased_in(owner)
        counts = self._counts.setdefault(owner, {})
        if len(counts) < len(partitioned.queues):
            counts.update({key: self._leased_in(key) for key in partitioned.queues if key not in counts})
        return sum(counts.values())

    def _leased_in(self, key: str) -> int:
        queue = self._state.queues.peek(key)
        return 0 if queue is None else queue.leased

    def _owner(self, key: str) -> str:
        name = key.rpartition(".")[0]
        partitioned = self._state.partitioned.get(name)
        return name if partitioned is not None and key in partitioned.queues else key

    def _queues(self, owner: str) -> Iterator[QueueRecord]:
        """Return the queues that share one limit: all partitions if `owner` is a partitioned queue, or else that queue
        alone. Deleted queues are left out.
        """
        partitioned = self._state.partitioned.get(owner)
        found = map(self._state.queues.peek, [owner] if partitioned is None else partitioned.queues)
        return filter(None, found)

    def _drop_count(self, key: str) -> None:
        if self._counts:
            self._counts.get(self._owner(key), {}).pop(key, None)

    @override
    def on_lease(self, queue: QueueRecord, count: int) -> None:
        self._drop_count(queue.key)

    @override
    def on_limits_change(self, meta: Meta, queue: QueueRecord, queue_count: int) -> None:
        self._drop_count(queue.key)

    @override
    def on_queue_delete(self, key: str) -> None:
        self._counts.pop(key, None)

    @override
    def on_lease_end(self, queue: QueueRecord, ranges: list[MessageRange]) -> None:
        self._before_decrease(queue)

    @override
    def before_clear(self, queue: QueueRecord) -> None:
        """A purge of one partition ends its leases, which lets the other partitions lease messages."""
        self._before_decrease(queue)

    def _before_decrease(self, queue: QueueRecord) -> None:
        """Remember the leased count before it drops, and schedule `after_command` to wake long polls.

        An ack frees capacity under `max_leased`, but makes no message ready. The core wakes long polls only for newly
        ready messages, so it would wake none.
        """
        if queue.key not in self.limits:
            return
        if not self._leased_before:
            self._state.hooks.pending_after_command.append(self)
        owner = self._owner(queue.key)
        if owner not in self._leased_before:
            self._leased_before[owner] = self.leased(owner)
        self._drop_count(queue.key)

    @override
    def after_command(self, meta: Meta) -> Iterator[QueueRecord]:
        """Yield the queues whose messages can be leased, now that fewer messages count against their limit.

        Of a partitioned queue, only the first such partition is yielded, because 64 effects would make each ack slow.
        The API wakes the long polls of the other partitions too.
        """
        leased_before = self._leased_before
        self._leased_before = {}
        for owner, before in leased_before.items():
            if owner in self.limits and self.leased(owner) < min(before, self.limits[owner]):
                waiting = (queue for queue in self._queues(owner) if queue.ready)
                yield from islice((queue for queue in waiting if leasable(self._state, queue, whole_groups=True)), 1)
