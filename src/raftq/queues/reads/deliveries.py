"""Reads the messages of a lease, as they are delivered to its worker."""

from collections.abc import Mapping
from itertools import repeat

from raftq.queues import keys, records
from raftq.queues.blocks import Block
from raftq.queues.delivery import Delivery
from raftq.queues.leases import Leased
from raftq.queues.records import MessageRange
from raftq.queues.state import State


def deliveries_still_leased(state: State, leased: Leased) -> list[Delivery | None]:
    """Return the messages of an earlier lease in their original order, with None for each that it no longer holds."""
    found: list[Delivery | None] = [None] * sum(leased_range.count for leased_range in leased.ranges)
    value = state.txn.get(keys.lease(leased.queue_number, leased.lease_id))
    # Check the queue too: after a purge, the lease record may still exist until the cleanup removes it.
    if value is not None and state.queues.by_number(leased.queue_number) is not None:
        for slot, message_range, number in records.unsettled_slots(records.decode_lease(value)):
            found[slot] = read_delivery(state, leased.queue_number, message_range, number)
    return found


def deliveries_of_range(message_range: MessageRange, block: Block, reasons: Mapping[int, str]) -> list[Delivery]:
    """Return a `Delivery` for each message of a leased range.

    `reasons` maps the sequence number of a message to the reason of its last nack.
    """
    data = block.messages(message_range.first - message_range.block, message_range.count)
    if message_range.count == 1:
        priority = message_range.priority
        number = message_range.first
        deliveries = message_range.deliveries
        failures = message_range.failures
        return [Delivery(priority, number, deliveries, failures, block.enqueued_at_ms, data[0], reasons.get(number))]
    numbers = range(message_range.first, message_range.first + message_range.count)
    shared_fields = repeat(message_range.deliveries), repeat(message_range.failures), repeat(block.enqueued_at_ms)
    if not reasons:
        return list(map(Delivery, repeat(message_range.priority), numbers, *shared_fields, data))
    return list(map(Delivery, repeat(message_range.priority), numbers, *shared_fields, data, map(reasons.get, numbers)))


def read_delivery(
    state: State, queue: int, message_range: MessageRange, number: int, block: Block | None = None
) -> Delivery:
    """Read the message with sequence number `number`, one of those in `message_range`.

    `block` is the record that stores the message, if the caller has already loaded it.
    """
    block = block or state.blocks.block_of(queue, message_range)
    [data] = block.messages(number - message_range.block, 1)
    reason = state.waiting.reasons.find(queue, message_range.priority, number) if message_range.failures else None
    return Delivery(
        message_range.priority,
        number,
        message_range.deliveries,
        message_range.failures,
        block.enqueued_at_ms,
        data,
        reason,
    )
