"""Names the slots of a lease in a command, with a check. `queues.receipt_checks` says what the check is for."""

from raftq.queues.commands import CheckedSlots, LeaseSlots
from raftq.queues.replies import Leased


def of_lease(leased: Leased, slots: list[int] | None = None) -> LeaseSlots:
    """Name slots of a lease that this node has just obtained, by default all of them."""
    numbers = [number for span in leased.ranges for number in range(span.first, span.first + span.count)]
    slots = list(range(len(numbers))) if slots is None else slots
    return CheckedSlots(leased.lease_id, slots, [numbers[slot] for slot in slots])
