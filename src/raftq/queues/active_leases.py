"""An index of active leases: leases that name their worker and still hold messages.

Owns the table ACTIVE_LEASE, with one bit for each lease. So a short read finds the active leases among all the settled
leases, whose records stay until their deadline. The worker's name is in the lease's own record. Command handlers append
to `begun` and `ended`. Invariant: at the end of each log entry, a lease's bit is set exactly if the lease has a worker
and holds messages.
"""

from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from raftq.queues import keys, records
from raftq.queues.blocks import BlockStore
from raftq.queues.records import Cluster, QueueRecord, WorkerLeaseRecord
from raftq.replication.state_machine import Tables


class ActiveLease(msgspec.Struct, gc=False, frozen=True, kw_only=True):
    """A lease that still holds messages, as reported to readers. Times are wall time."""

    #: Name of the worker, or of the client if the lease names no worker.
    worker: str
    since_ms: int
    #: When the worker last extended the lease, or `since_ms`.
    seen_ms: int
    #: Estimated time of the earliest deadline among the lease's messages.
    deadline_ms: int
    #: Number of messages that the lease still holds.
    messages: int
    queue_number: int
    lease_id: int
    #: Priority and sequence number of the first message that the lease holds.
    priority: int
    number: int
    #: Group key of the lease's first message, if the queue limits groups.
    group: str | None


class LeasedMessageInfo(NamedTuple):
    """A leased message with its worker and receipt. Times are wall times of its lease, as in `ActiveLease`."""

    #: The message's group key, or "".
    group: str
    worker: str
    since_ms: int
    deadline_ms: int
    queue_number: int
    priority: int
    number: int
    lease_id: int
    slot: int


_BITS = [1 << bit for bit in range(256)]


def _masks(leases: list[tuple[int, int]]) -> Iterator[tuple[tuple[int, int], int]]:
    """Yield (bitmap id, bits) for each run of leases that share a bitmap."""
    run_queue = first = mask = 0
    for queue, lease_id in leases:
        if queue != run_queue or not 0 <= lease_id - first < 256:
            if mask:
                yield (run_queue, first >> 8), mask
            run_queue = queue
            first = lease_id & ~255
            mask = 0
        mask |= _BITS[lease_id - first]
    if mask:
        yield (run_queue, first >> 8), mask


class ActiveLeases:
    __slots__ = ("_blocks", "_cluster", "_txn", "begun", "ended")

    def __init__(self, txn: Tables, cluster: Cluster, blocks: BlockStore) -> None:
        self._txn = txn
        self._cluster = cluster
        self._blocks = blocks
        #: (queue number, lease id) of the leases that began in the current log entry, and of the leases that lost their
        #: last message in it.
        self.begun: list[tuple[int, int]] = []
        self.ended: list[tuple[int, int]] = []

    def reactivate(self, queue: int, lease_id: int) -> None:
        """Mark a lease as active again, because it has regained a message after it had none left."""
        self.ended = [lease for lease in self.ended if lease != (queue, lease_id)]
        self.begun.append((queue, lease_id))

    def flush(self) -> None:
        """Write the leases in `begun` and `ended` to the index of active leases: set or clear the bit of each.

        One bitmap record covers 256 leases. Writing once per log entry avoids rewriting that record for each lease.
        """
        changed: dict[tuple[int, int], int] = {}
        for leases in filter(None, (self.begun, self.ended)):
            for bitmap_id, mask in _masks(leases):
                bits = changed[bitmap_id] if bitmap_id in changed else self._read(bitmap_id)
                changed[bitmap_id] = bits | mask if leases is self.begun else bits & ~mask
        for bitmap_id, bits in changed.items():
            if bits:
                self._txn.put(keys.active_lease(*bitmap_id), records.encode_bits(bits))
            else:
                self._txn.delete(keys.active_lease(*bitmap_id))
        self.begun = []
        self.ended = []

    def _read(self, bitmap_id: tuple[int, int]) -> int:
        return records.decode_bits(self._txn.get(keys.active_lease(*bitmap_id)) or b"")

    def next_queue(self, after: int) -> int | None:
        """Return the lowest queue number above `after` that has active leases. That queue may have been deleted."""
        found = next(
            iter(self._txn.scan(keys.queue_prefix(keys.ACTIVE_LEASE, after + 1), keys.ACTIVE_LEASE + b"\xff")), None
        )
        return None if found is None else keys.queue_of(found[0])

    def leases_of_queue(self, queue: QueueRecord, after: int = 0) -> Iterator[tuple[ActiveLease, int]]:
        """Yield the queue's active leases with ids above `after`, the oldest first, each with the number of bytes read
        to describe it.
        """
        for lease_id in self.ids(queue, after):
            yield self._describe(queue, lease_id)

    def messages(self, queue: QueueRecord, lease_id: int, slot: int) -> Iterator[tuple[LeasedMessageInfo, int]]:
        """Yield the messages that the queue's active leases hold, the oldest lease first, each with the bytes read for
        it.

        The iteration starts in the lease `lease_id`, at the message whose index in that lease is `slot`.
        """
        for found in self.ids(queue, lease_id - 1):
            lease = self._lease(queue, found)
            for offset, message_range, number in records.unsettled_slots(lease):
                if found == lease_id and offset < slot:
                    continue
                block = self._blocks.block_of(queue.number, message_range)
                deadline_ms = next(ms for ms, slots in records.deadlines(lease) if slots >> offset & 1)
                message = LeasedMessageInfo(
                    group=block.group(number - message_range.block).decode(),
                    worker=lease.worker,
                    since_ms=lease.since_ms,
                    deadline_ms=self._wall_ms(deadline_ms),
                    queue_number=queue.number,
                    priority=message_range.priority,
                    number=number,
                    lease_id=found,
                    slot=offset,
                )
                yield message, block.bytes

    def ids(self, queue: QueueRecord, after: int) -> Iterator[int]:
        """Yield the ids of the queue's active leases above `after`, the oldest first."""
        low = keys.active_lease(queue.number, (after + 1) >> 8)
        high = keys.queue_prefix(keys.ACTIVE_LEASE, queue.number + 1)
        for key, value in self._txn.scan(low, high):
            part = keys.lease_of(key) << 8
            for first, count in records.bit_runs(records.decode_bits(value)):
                yield from range(max(part + first, after + 1), part + first + count)

    def _lease(self, queue: QueueRecord, lease_id: int) -> WorkerLeaseRecord:
        stored = self._txn.get(keys.lease(queue.number, lease_id))
        assert stored is not None, lease_id
        lease = records.decode_lease(stored)
        assert isinstance(lease, WorkerLeaseRecord), lease_id
        return lease

    def _wall_ms(self, lease_ms: int) -> int:
        """Convert a time on the lease clock (the monotonic clock for lease deadlines) to an estimated wall time."""
        return self._cluster.wall_ms + lease_ms - self._cluster.lease_ms

    def _describe(self, queue: QueueRecord, lease_id: int) -> tuple[ActiveLease, int]:
        lease = self._lease(queue, lease_id)
        held = (1 << lease.count) - 1 & ~records.decode_bits(lease.settled)
        deadline_ms = next(ms for ms, slots in records.deadlines(lease) if slots & held)
        _, message_range, number = next(records.unsettled_slots(lease))
        group = None
        read_bytes = 0
        if queue.settings.max_leased_per_group is not None:
            block = self._blocks.block_of(queue.number, message_range)
            group = block.group(number - message_range.block).decode() or None
            read_bytes = block.bytes
        active_lease = ActiveLease(
            worker=lease.worker,
            since_ms=lease.since_ms,
            seen_ms=lease.seen_ms,
            deadline_ms=self._wall_ms(deadline_ms),
            messages=held.bit_count(),
            queue_number=queue.number,
            lease_id=lease_id,
            priority=message_range.priority,
            number=number,
            group=group,
        )
        return active_lease, read_bytes
