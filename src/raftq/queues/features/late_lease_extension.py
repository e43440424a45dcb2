"""Lets a worker extend a lease that has just expired, and keep its message.

SQS allows this in standard queues. The command names each message with its delivery count. If the message is ready and
was not leased since, the old lease continues under the same receipt, and the failure that its expiry counted is undone.

The record of an expired lease may already be deleted. Then a new record is created with the same lease id. In that
record, the slots before the message's slot are marked as settled, with the placeholder `_UNKNOWN` for their messages.

Invariant: at most one worker holds a message, and its receipt belongs to the message's latest lease.
"""

from typing import Final, NamedTuple

from raftq.queues import keys, records, versions
from raftq.queues.command_base import Effect, Refused, handles, unknown_queue
from raftq.queues.features.lease_limits import LeaseLimits
from raftq.queues.leases import Extend, LeaseSlots, Settled, Slots, extend, extend_weight, find
from raftq.queues.reads import Reads
from raftq.queues.records import LeaseRecord, MessageRange, QueueRecord, WorkerLeaseRecord, decode_bits, encode_bits
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Extending an expired lease recreates its record with only the message that is extended. This placeholder fills the
#: slots of the lease's remaining messages. It matches no real message: its sequence number, `NUMBER_MAX - 1`, is never
#: assigned, and its delivery count is 0, while a leased message has at least 1.
_UNKNOWN: Final = MessageRange(0, 0, False, 0, keys.NUMBER_MAX - 1, 1, 0, 0, 0)


class DeliveredMessage(NamedTuple):
    """Identifies one delivery of a message."""

    priority: int
    number: int
    #: The message's delivery count, including the delivery by this lease.
    deliveries: int


class ExtendLate(Extend, tag=58):
    """Extend leases, and also revive leases that have expired, in queues without `max_leased_per_group`."""

    since = versions.LATE_EXTENSIONS
    retry_of = Extend
    #: For each item of `leases`, the message that each of its receipts was issued for.
    messages: list[list[DeliveredMessage]] = []
    #: Name of the worker, as in `LeaseBy`.
    worker: str = ""


@handles(ExtendLate, weight=lambda state, command: extend_weight(state, command, slots_per_unit=2))
def extend_late(state: State, meta: Meta, command: ExtendLate) -> tuple[Settled | Refused, list[Effect]]:
    queue = state.queues.get_flushed(command.queue)
    if queue is None:
        return unknown_queue(command.queue), []
    if command.queue_number == queue.number and queue.settings.max_leased_per_group is None:
        for receipts, messages in zip(command.leases, command.messages, strict=False):
            _revive_lease(state, meta, queue, command.worker, receipts, messages)
    return extend(state, meta, command)


def _revive_lease(
    state: State, meta: Meta, queue: QueueRecord, worker: str, receipts: LeaseSlots, messages: list[DeliveredMessage]
) -> None:
    """Lease the messages of an expired lease again, under their old receipts, if they are still ready and the
    queue's `max_leased` allows it.
    """
    limits = state.component(LeaseLimits)
    if not 0 < receipts.lease_id <= state.cluster.last_lease:
        return
    for slot, message in zip(receipts.slots, messages, strict=False):
        if slot < 0 or not _is_ready(state, queue, message) or not limits.allowed(queue.key, 1):
            continue
        lease = find(state, queue, queue.number, Slots(receipts.lease_id, [slot]))
        is_new_record = lease is None
        if lease is None:
            # The deadline is a placeholder: the caller extends the lease next, which sets the real deadline.
            lease = WorkerLeaseRecord(0, [], [(meta.lease_ms, b"")], since_ms=meta.wall_ms, seen_ms=meta.wall_ms)
        ranges = _ranges_with_message(state, queue, lease, slot, message)
        if ranges is None:
            continue
        key = keys.lease(queue.number, receipts.lease_id)
        if is_new_record:
            state.deadlines.add(meta.lease_ms, key)
        if type(lease) is WorkerLeaseRecord and not lease.ranges:
            lease.worker = worker
            state.active_leases.reactivate(queue.number, receipts.lease_id)
        before = decode_bits(lease.settled) | (1 << max(lease.count, slot + 1)) - (1 << lease.count)
        lease.settled = encode_bits(before & ~(1 << slot))
        lease.count = max(lease.count, slot + 1)
        lease.ranges = ranges
        limits.on_lease(queue, 1)
        queue.leased += 1
        state.txn.put(key, records.encode(lease))
        state.queues.mark_changed(queue)


def _is_ready(state: State, queue: QueueRecord, message: DeliveredMessage) -> bool:
    """Return whether the message is ready, and was not leased again since this delivery."""
    if not 0 <= message.priority <= keys.PRIORITY_MAX or not 0 < message.number < queue.next_number:
        return False
    found = Reads(state).waiting(queue, message.priority, message.number)
    return (
        found is not None
        and found.source.state == "ready"
        and found.source.message_range.deliveries == message.deliveries > 0
    )


def _ranges_with_message(
    state: State, queue: QueueRecord, lease: LeaseRecord, slot: int, message: DeliveredMessage
) -> list[MessageRange] | None:
    """Take the message out of the queue's ready messages, and return the lease's list of messages with it inserted at
    index `slot`.

    Return None, and change nothing, if the lease has another message at that index.
    """
    before: list[MessageRange] = []
    after: list[MessageRange] = []
    first = 0
    for message_range in lease.ranges:
        offset = slot - first
        first += message_range.count
        if not 0 <= offset < message_range.count:
            (before if offset >= message_range.count else after).append(message_range)
            continue
        if message_range.deliveries and (message_range.priority, message_range.first + offset) != message[:2]:
            return None
        before += [state.blocks.subrange(queue.number, message_range, 0, offset)] if offset else []
        last = message_range.count - offset - 1
        after += [state.blocks.subrange(queue.number, message_range, offset + 1, last)] if last else []
    found = state.waiting.remove(queue, message.priority, message.number)
    assert found is not None, message
    found.failures = max(found.failures - 1, 0)
    state.waiting.reasons.free(queue.number, found)
    return [*before, *[_UNKNOWN] * (slot - first), found, *after]
