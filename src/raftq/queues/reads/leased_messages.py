"""Read-only queries about leases, the workers that hold them, and their messages."""

from collections.abc import Iterator
from heapq import merge
from typing import NamedTuple

from raftq.queues import keys, message_format, records
from raftq.queues.active_leases import ActiveLease, LeasedMessageInfo
from raftq.queues.reads import peeked_message
from raftq.queues.reads.base import PAGE_BYTES_MAX, BaseReads
from raftq.queues.reads.deliveries import read_delivery
from raftq.queues.reads.peeked_message import PeekedMessage
from raftq.queues.records import LeaseRecord, MessageRange, QueueRecord, WorkerLeaseRecord

#: Maximum number of lease records that one call scans, and their maximum total size. Most of these leases may already
#: be settled.
LEASES_SCANNED_MAX = 500
LEASES_BYTES_MAX = 128 * 1024


class LeasedMessage(NamedTuple):
    """A leased message, with the id of its lease and its index (slot) among that lease's messages."""

    lease_id: int
    slot: int
    message: PeekedMessage


class LeasedRun(NamedTuple):
    """Messages with consecutive sequence numbers that one lease has delivered. They may have been settled since."""

    lease_id: int
    priority: int
    numbers: range


class LeaseReads(BaseReads):
    """Queries about active leases and leased messages."""

    __slots__ = ()

    @property
    def last_lease(self) -> int:
        """The id of the newest lease of the cluster."""
        return self._state.cluster.last_lease

    def active_leases(self, key: str, limit: int, after: int = 0) -> list[ActiveLease]:
        """Return a page of the queue's active leases (leases that name a worker and hold messages), the oldest first.

        A page is shorter if it had to read large messages. For the next page, pass the last lease id as `after`. An
        empty page is the end.
        """
        found: list[ActiveLease] = []
        size = 0
        per_queue = [self._state.active_leases.leases_of_queue(queue, after) for queue in self._queue_records(key)]
        for active_lease, read_bytes in merge(*per_queue, key=lambda item: item[0].lease_id):
            found.append(active_lease)
            size += read_bytes
            if len(found) >= limit or size >= PAGE_BYTES_MAX:
                break
        return found

    def all_active_leases(self, limit: int, after: tuple[int, int] = (0, 0)) -> list[tuple[str, ActiveLease]]:
        """Return a page of the active leases of all queues in all namespaces, each with the key of its queue.

        They are sorted by (queue number, lease id). For the next page, pass that pair of the last lease as `after`.
        """
        found: list[tuple[str, ActiveLease]] = []
        size = 0
        number, lease_id = after
        while True:
            if number and (queue := self._state.queues.peek_number(number)) is not None:
                for active_lease, read_bytes in self._state.active_leases.leases_of_queue(queue, lease_id):
                    found.append((queue.key, active_lease))
                    size += read_bytes
                    if len(found) >= limit or size >= PAGE_BYTES_MAX:
                        return found
            following = self._state.active_leases.next_queue(number)
            if following is None:
                return found
            number = following
            lease_id = 0

    def leased_message_infos(self, key: str, limit: int, after: tuple[int, int] = (0, -1)) -> list[LeasedMessageInfo]:
        """Return a page of the messages that the queue's active leases hold, the oldest lease first.

        For the next page, pass (lease id, slot) of the last message as `after`. An empty page is the end.
        """
        found: list[LeasedMessageInfo] = []
        queue = self._state.queues.peek(key)
        size = 0
        if queue is not None:
            for message, read_bytes in self._state.active_leases.messages(queue, after[0], after[1] + 1):
                found.append(message)
                size += read_bytes
                if len(found) >= limit or size >= PAGE_BYTES_MAX:
                    break
        return found

    def leased_runs(self, queue_number: int, below: int) -> tuple[list[LeasedRun], int | None]:
        """Return the runs of a limited number of leases with ids below `below`, the newest lease first.

        Also return the value of `below` with which to continue the scan, or None if it is complete.
        """
        runs: list[LeasedRun] = []
        for lease_id, lease, ends_step in self._newest_leases(queue_number, below, 0):
            runs += [LeasedRun(lease_id, run.priority, range(run.first, run.first + run.count)) for run in lease.ranges]
            if ends_step:
                return runs, lease_id
        return runs, None

    def _newest_leases(self, queue_number: int, below: int, above: int) -> Iterator[tuple[int, LeaseRecord, bool]]:
        """Yield (id, record, whether the caller has now read enough for one call) for the leases between two ids."""
        low = keys.lease(queue_number, above + 1)
        high = keys.lease(queue_number, below)
        size = 0
        for seen, (key, value) in enumerate(self._state.txn.scan(low, high, reverse=True), 1):
            size += len(value)
            yield keys.lease_of(key), records.decode_lease(value), seen >= LEASES_SCANNED_MAX or size > LEASES_BYTES_MAX

    def _leased_page(
        self, queue: QueueRecord, limit: int, bytes_max: int, first_lease: int, first_slot: int
    ) -> tuple[list[LeasedMessage], str | None]:
        found: list[LeasedMessage] = []
        low = keys.lease(queue.number, first_lease)
        high = keys.queue_prefix(keys.LEASE, queue.number + 1)
        seen = size = found_bytes = 0
        for key, value in self._state.txn.scan(low, high):
            lease_id = keys.lease_of(key)
            if seen >= LEASES_SCANNED_MAX or size > LEASES_BYTES_MAX:
                return found, f"{lease_id}-0"
            seen += 1
            size += len(value)
            lease = records.decode_lease(value)
            for slot, message_range, number in records.unsettled_slots(lease):
                if lease_id == first_lease and slot < first_slot:
                    continue
                if len(found) >= limit or found_bytes >= bytes_max:
                    return found, f"{lease_id}-{slot}"
                found.append(LeasedMessage(lease_id, slot, self._leased(queue, lease, slot, message_range, number)))
                found_bytes += message_format.plain_size(found[-1].message.data)
        return found, None

    def _leased_message(
        self, queue: QueueRecord, priority: int, number: int, below: int, above: int
    ) -> tuple[PeekedMessage | None, int | None]:
        """Find a message that is neither ready nor delayed, and so must be leased or gone.

        Only a limited number of leases with ids between `above` and `below` are scanned. Return (message or None, value
        of `below` with which to continue the scan or None if it is complete).
        """
        message_range = self._state.blocks.find_live(queue.number, priority, number)
        if message_range is None:
            return None, None
        unknown = self._leased_without_lease(queue, message_range, number)
        # Scan the newest lease first, because a recent lease probably holds the message.
        for lease_id, lease, ends_step in self._newest_leases(queue.number, below, above):
            found = _find_slot(lease, priority, number)
            if found is not None:
                return self._leased(queue, lease, *found, number), None
            if ends_step:
                return unknown, lease_id
        return unknown, None

    def _leased(
        self, queue: QueueRecord, lease: LeaseRecord, slot: int, message_range: MessageRange, number: int
    ) -> PeekedMessage:
        expires_ms = next(ms for ms, bits in records.deadlines(lease) if bits >> slot & 1)
        deadline_ms = self._state.cluster.wall_ms + expires_ms - self._state.cluster.lease_ms
        found = peeked_message.from_delivery(
            read_delivery(self._state, queue.number, message_range, number), "leased"
        )._replace(deadline_ms=deadline_ms)
        if isinstance(lease, WorkerLeaseRecord):
            found = found._replace(worker=lease.worker, leased_at_ms=lease.since_ms)
        return found

    def _leased_without_lease(self, queue: QueueRecord, message_range: MessageRange, number: int) -> PeekedMessage:
        """Return a leased message without looking up its lease.

        Its delivery and failure counts are then unknown, because only the lease stores them.
        """
        found = peeked_message.from_delivery(read_delivery(self._state, queue.number, message_range, number), "leased")
        reason = self._state.waiting.reasons.find(queue.number, message_range.priority, number)
        return found if reason is None else found._replace(nack_reason=reason)


def _find_slot(lease: LeaseRecord, priority: int, number: int) -> tuple[int, MessageRange] | None:
    """Return (index of the message in the lease, `MessageRange` that contains it), or None if the lease lacks it."""
    first = 0
    for message_range in lease.ranges:
        if (
            message_range.first <= number < message_range.first + message_range.count
            and message_range.priority == priority
        ):
            slot = first + number - message_range.first
            if not records.decode_bits(lease.settled) >> slot & 1:  # a late extension may have used another slot
                return slot, message_range
        first += message_range.count
    return None
