"""Computes when a message expires: the earlier of its own TTL and its queue's retention.

The time is derived from the tables that the timers use, so it is neither stored nor part of any reply in the log.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from raftq.queues import keys, message_age
from raftq.queues.delivery import Delivery
from raftq.queues.features import message_ttl
from raftq.queues.features.late_retention import LateRetention
from raftq.queues.leases import Leased
from raftq.queues.reads import PeekedMessage
from raftq.queues.reads.base import BaseReads
from raftq.queues.ready_messages import floor_key
from raftq.queues.records import QueueRecord


class ExpiryReads(BaseReads):
    """Queries about the time at which messages expire."""

    __slots__ = ()

    def expires_at_ms(self, queue_number: int, message: PeekedMessage) -> int | None:
        """Return the wall time at which the message expires, or None if it never does."""
        if (queue := self._expiring_queue(queue_number)) is None:
            return None
        start_ms = message.enqueued_at_ms
        if message.due_ms is not None and not message.deliveries:  # retention starts after the initial delay
            start_ms = message.due_ms
        return self._expiry_times(queue, message.priority, message.number, [start_ms])[0]

    def add_expiry_times(self, leased: Leased, deliveries: list[Delivery | None]) -> None:
        """Set `expires_at_ms` in the deliveries of a lease, which are indexed by slot."""
        if (queue := self._expiring_queue(leased.queue_number)) is None:
            return
        first_slot = 0
        for leased_range in leased.ranges:
            found = deliveries[first_slot : first_slot + leased_range.count]
            starts_ms = [0 if delivery is None else delivery.enqueued_at_ms for delivery in found]
            times = self._expiry_times(queue, leased_range.priority, leased_range.first, starts_ms)
            for offset, delivery in enumerate(found):
                if delivery is not None and times[offset] is not None:
                    deliveries[first_slot + offset] = replace(delivery, expires_at_ms=times[offset])
            first_slot += leased_range.count

    def _expiring_queue(self, number: int) -> QueueRecord | None:
        """Return the queue with this number, unless none of its messages can expire."""
        queue = self._state.queues.peek_number(number)
        if queue is None or (self._state.retentions.of(queue) is None and not self._has_ttls(queue)):
            return None
        return queue

    def _has_ttls(self, queue: QueueRecord) -> bool:
        return self._state.component(message_ttl.MessageTtls).applies_to(queue)

    def _expiry_times(self, queue: QueueRecord, priority: int, first: int, starts_ms: list[int]) -> list[int | None]:
        """Return the expiry times of consecutive messages. They age from `starts_ms`, or from the end of a delay."""
        count = len(starts_ms)
        retention_ms = self._state.retentions.of(queue)
        times: list[int | None] = [None] * count
        if retention_ms is not None:
            times = [start_ms + retention_ms for start_ms in starts_ms]
            for begin, value in self._covering_records(message_age.DELAY_END, queue, priority, first, count):
                delay = message_age.decode_delay_end(value)
                for offset in range(max(begin, 0), min(begin + delay.count, count)):
                    times[offset] = delay.ended_ms + retention_ms
            if (restarted_ms := self._state.component(LateRetention).restarted_ms) is not None:
                times = [max(time_ms or 0, restarted_ms + retention_ms) for time_ms in times]
        if self._has_ttls(queue):
            for begin, value in self._covering_records(message_ttl.EXPIRATION, queue, priority, first, count):
                ttl = message_ttl.decode(value)
                # A record forgets its time once that has passed. The latest entry's time then stands for the past.
                due_ms = self._state.cluster.wall_ms if ttl.due_ms is None else ttl.due_ms
                for offset in range(max(begin, 0), min(begin + ttl.count, count)):
                    times[offset] = min(times[offset] or due_ms, due_ms)
        return times

    def _covering_records(
        self, table: bytes, queue: QueueRecord, priority: int, first: int, count: int
    ) -> Iterator[tuple[int, bytes]]:
        """Yield the records that may cover these messages, each with its first sequence number minus `first`."""
        txn = self._state.txn
        low = floor_key(txn, table, queue.number, priority, first)
        low = low or keys.position_key(table, queue.number, priority, first)
        for key, value in txn.scan(low, keys.position_key(table, queue.number, priority, first + count)):
            yield keys.position_of(key)[1] - first, value
