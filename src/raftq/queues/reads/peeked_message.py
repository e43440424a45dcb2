"""A message as it is shown to readers that inspect a queue without leasing from it."""

from typing import Literal, NamedTuple

from msgspec.structs import astuple

from raftq.queues import message_format
from raftq.queues.delivery import Delivery

MessageState = Literal["ready", "delayed", "leased"]


class PeekedMessage(NamedTuple):
    priority: int
    number: int
    #: Number of deliveries so far. It is 0 for a leased message whose lease was not found.
    deliveries: int
    failures: int
    enqueued_at_ms: int
    data: bytes
    state: MessageState
    #: Wall time at which a delayed message becomes ready.
    due_ms: int | None = None
    #: Estimated wall time at which the lease expires.
    deadline_ms: int | None = None
    #: The reason given with the message's last nack, in this queue or in the queue that it came from.
    nack_reason: str | None = None
    #: The worker that leased the message, and the wall time of that lease. None if unknown.
    worker: str | None = None
    leased_at_ms: int | None = None


def from_delivery(delivery: Delivery, state: MessageState, due_ms: int | None = None) -> PeekedMessage:
    """Convert a stored message for readers. The fields that describe its lease are left empty."""
    *fields, reason, _progress, _batch, _drops_result, _part_passes_result, _expires_at_ms = astuple(delivery)
    reason = message_format.extension_of(delivery.data).last_reason(delivery.failures, reason)
    return PeekedMessage._make((*fields, state, due_ms, None, reason, None, None))
