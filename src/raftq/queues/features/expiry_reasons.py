"""Lets a worker state in advance why a job has failed if its lease expires, since a dead worker cannot send a nack.

Owns the table EXPIRY_REASON. Only leased messages have a record there, which lasts until their lease ends.
"""

from typing import override

from raftq.queues import keys, leases, records, versions
from raftq.queues.command_base import Effect, Refused, handles
from raftq.queues.features import results
from raftq.queues.features.single_starts import SingleStarts
from raftq.queues.hooks import AttemptOutcome, Feature
from raftq.queues.records import MessageRange, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta
from raftq.requests import NOT_STARTED, STARTED_ONCE

#: Position of a leased message -> the reason, in UTF-8.
EXPIRY_REASON = keys.table(b"\xd3", cleanup_order=211)


class ExtendWithReason(results.ExtendAndReport, tag=158):
    """An extension that also sets the nack reason that the messages get if this lease expires."""

    since = versions.EXPIRY_REASONS
    #: At most `REASON_BYTES_MAX` bytes. If empty, the stored reason stays unchanged. For `STARTED_ONCE` and
    #: `NOT_STARTED`, see `single_starts`.
    reason: str = ""


class ExpiryReasons(Feature):
    def __init__(self, state: State) -> None:
        self._state = state
        self._txn = state.txn
        #: Numbers of the queues that may have records.
        self._queues = set(results.queues_in(state.txn, EXPIRY_REASON))

    @override
    def applies_to(self, queue: QueueRecord) -> bool:
        return queue.number in self._queues

    def put(self, queue: QueueRecord, priority: int, number: int, reason: str) -> None:
        self._txn.put(keys.position_key(EXPIRY_REASON, queue.number, priority, number), reason.encode())
        self._queues.add(queue.number)
        self._state.hooks.by_queue.pop(queue.number, None)

    @override
    def on_attempt_end(
        self,
        meta: Meta,
        queue: QueueRecord,
        ranges: list[MessageRange],
        lease_id: int,
        outcome: AttemptOutcome,
        reason: str,
    ) -> None:
        if outcome != "expired" and queue.number in self._queues:
            for message_range in ranges:
                self._take(queue, message_range)

    @override
    def after_lease_expiry(self, queue: QueueRecord, message_range: MessageRange) -> None:
        for key, reason in self._take(queue, message_range):
            self._state.waiting.reasons.put(queue.number, *keys.position_of(key), reason)

    @override
    def on_free(self, queue: QueueRecord, message_range: MessageRange) -> None:
        self._take(queue, message_range)

    def _take(self, queue: QueueRecord, message_range: MessageRange) -> list[tuple[bytes, bytes]]:
        """Remove and return the records of these messages."""
        prefix = (EXPIRY_REASON, queue.number, message_range.priority)
        first = message_range.first
        low = keys.position_key(*prefix, first)
        high = keys.position_key(*prefix, first + message_range.count)
        found = list(self._txn.scan(low, high))
        for key, _ in found:
            self._txn.delete(key)
        if found:  # a queue without records returns to the fast paths
            low, high = (keys.queue_prefix(EXPIRY_REASON, queue.number + offset) for offset in (0, 1))
            if next(iter(self._txn.scan(low, high)), None) is None:
                self._queues.discard(queue.number)
                self._state.hooks.by_queue.pop(queue.number, None)
        return found


def _weight(state: State, command: ExtendWithReason) -> int:
    return leases.extend_weight(state, command, 4)


@handles(ExtendWithReason, weight=_weight)
def extend(state: State, meta: Meta, command: ExtendWithReason) -> tuple[leases.Settled | Refused, list[Effect]]:
    reply, effects = results.extend(state, meta, command)
    if isinstance(reply, Refused) or not command.reason:
        return reply, effects
    queue = state.queues.get(command.queue)
    reasons = state.component(ExpiryReasons)
    assert queue is not None, command

    is_single_start = command.reason == STARTED_ONCE and state.cluster.version >= versions.SINGLE_STARTS
    is_withdrawal = command.reason == NOT_STARTED and state.cluster.version >= versions.WITHDRAWN_STARTS
    for receipts in command.leases:
        if (lease := leases.find(state, queue, command.queue_number, receipts)) is not None:
            for _, message_range, number in records.unsettled_slots(lease, leases.bits_of(receipts.slots, lease.count)):
                if is_single_start:
                    state.component(SingleStarts).mark(queue, message_range.priority, number)
                elif is_withdrawal:
                    state.component(SingleStarts).unmark(queue, message_range.priority, number)
                else:
                    reasons.put(queue, message_range.priority, number, command.reason)
    return reply, effects
