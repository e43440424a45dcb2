"""The check in receipts, which ties a receipt to the messages that its worker received.

A damaged replica may deliver other messages than the healthy replicas lease under the same lease id. Without a check,
the worker's ack would remove messages from the healthy replicas that nobody has processed. With it, they reply GONE,
and deliver the messages when the lease expires.

Nothing is stored. The check depends only on the sequence numbers of the lease's messages, which are unique within a
queue, and which the lease record lists until its last message is settled.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final
from zlib import crc32

from raftq.queues import records
from raftq.queues.delivery import LeasedRange
from raftq.queues.records import LeaseRecord, MessageRange

#: Number of different checks. They run from 1, so they have at most seven digits (23 bits).
_CHECKS: Final = 9_999_999


@dataclass(slots=True)
class CheckedSlots:
    """Names messages of one lease by their slots, like `leases.Slots`, and says which messages the worker received.

    It is a dataclass because a command's list of leases may then contain both types: `Slots` is encoded as an array,
    as released versions expect, and a dataclass as a map.
    """

    lease_id: int
    slots: list[int]
    #: `check_of` the whole lease, or the sequence number of the message in each of `slots`. SQS needs the second form,
    #: because a lease that is extended after its expiry no longer lists all of its original messages.
    check: int | list[int]

    def matches(self, lease: LeaseRecord) -> bool:
        """Return whether the lease holds the messages that the worker received. True if it holds none any more."""
        if isinstance(self.check, int):
            return not lease.ranges or self.check == check_of(lease.ranges)
        if lease.count == 1 and lease.ranges and not lease.settled and self.slots == [0]:
            return self.check[:1] == [lease.ranges[0].first]
        return self._has_numbers(lease, self.check)

    def _has_numbers(self, lease: LeaseRecord, numbers: list[int]) -> bool:
        received = dict(zip(self.slots, numbers, strict=False))
        named = sum([1 << slot for slot in set(self.slots) if 0 <= slot < lease.count])
        return all(received.get(slot) == number for slot, _, number in records.unsettled_slots(lease, named))


def check_of(ranges: Iterable[MessageRange | LeasedRange]) -> int:
    """Return a hash of the sequence numbers of a lease's messages, in the order of their slots.

    It does not depend on how consecutive numbers are split into ranges, so a lease's record and its reply agree.
    """
    bounds = []
    end = 0
    for message_range in ranges:
        first = message_range.first
        if first != end:
            bounds.append(end)
            bounds.append(first)
        end = first + message_range.count
    bounds.append(end)
    return crc32(records.encode(bounds)) % _CHECKS + 1
