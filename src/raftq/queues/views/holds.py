"""Says what holds a waiting message back. The history of a message, the parts of a batch and `raftq why` all use it.

Invariant: a lease never delivers a message that has a hold. A large enough lease delivers every other waiting message,
unless that lease itself uses up a limit of the queue. Only a lease of whole groups (SQS FIFO) may pass a "group-limit".
While such a lease holds part of a group, the group's first message is judged for another lease of that kind.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final, Literal, NamedTuple

from raftq.queues import keys, message_format
from raftq.queues.features.groups import tables
from raftq.queues.features.groups.fair_rotation import Rotation
from raftq.queues.features.groups.group_limits import GroupLimits
from raftq.queues.features.groups.group_pauses import stop_or_pause
from raftq.queues.features.groups.group_reads import GroupReads
from raftq.queues.features.groups.rate_limits import RateLimits
from raftq.queues.features.lease_limits import LeaseLimits
from raftq.queues.features.pauses import Pause, Pauses
from raftq.queues.features.quarantine.quarantines import Quarantines
from raftq.queues.reads import PeekedMessage
from raftq.queues.records import QueueRecord
from raftq.queues.state import State

#: `largest_group` reports nothing for a queue with more groups than this.
_GROUPS_MAX: Final = 500

HoldType = Literal[
    "quarantine",
    "paused",
    "paused-group",
    "delay",
    "signal",
    "group-rate-limit",
    "group-limit",
    "rate-limit",
    "lease-limit",
]


class Hold(NamedTuple):
    """A reason why a lease would not deliver a message now."""

    type: HoldType
    #: Wall time at which a delay or a timed pause ends.
    until_ms: int | None = None
    pause: Pause | None = None
    #: The value of the limit that is reached, and the window of a rate limit.
    limit: int = 0
    window_ms: int = 0


class LargestGroup(NamedTuple):
    """The group that has more than half of a queue's ready messages."""

    group: str
    ready: int
    #: Number of other groups that have ready messages and are not paused.
    others: int
    has_paused_others: bool


def find_holds(
    state: State, queue: QueueRecord, group: str = "", message: PeekedMessage | None = None
) -> dict[HoldType, Hold]:
    """Return what holds back a waiting message of `group`, starting with the holds that may need a person.

    Without `message`, answer for the group's first ready message. Without `group` too, return the holds of the whole
    queue. This writes nothing, and reads a few records and at most `max_leased_per_group` keys.
    """
    holds = list[Hold]()
    rates = state.component(RateLimits)
    leases = state.component(LeaseLimits)
    is_grouped = bool(group) and queue.settings.max_leased_per_group is not None
    if state.diverted and state.component(Quarantines).of_queue(queue.key):
        holds.append(Hold("quarantine"))
    if queue.settings.paused:
        pause = state.component(Pauses).find(queue.key)
        holds.append(Hold("paused", None if pause is None else pause.until_ms, pause))
    group_pause = stop_or_pause(state, queue, group.encode()) if is_grouped else None
    if group_pause is not None:
        holds.append(Hold("paused-group", group_pause.until_ms, group_pause))
    if message is not None and message.state == "delayed":
        waits = message_format.extension_of(message.data).awaited_name is not None
        holds.append(Hold("signal" if waits else "delay", message.due_ms))  # the limits may be free again by then
    else:
        if is_grouped and group_pause is None:
            holds += _group_limits(state, queue, group, message)
        if not rates.allowed(queue, 1):
            rate = rates.limits[queue.key]
            holds.append(Hold("rate-limit", limit=rate.per_queue or 0, window_ms=rate.window_ms))
        if not leases.allowed(queue.key, 1):
            holds.append(Hold("lease-limit", limit=leases.limits[queue.key]))
    return {hold.type: hold for hold in holds}


def _group_limits(state: State, queue: QueueRecord, group: str, message: PeekedMessage | None) -> Iterator[Hold]:
    """Yield the limit that excludes the message from the leasable messages of its group, if any."""
    leasable = state.component(GroupLimits).count_leasable(queue, [group])
    if leasable and (message is None or _is_among_first(state, queue, group, message, leasable)):
        return
    rates = state.component(RateLimits)
    if rates.allowed(queue, leasable + 1, group.encode()) <= leasable:
        rate = rates.limits[queue.key]
        yield Hold("group-rate-limit", limit=rate.per_group or 0, window_ms=rate.window_ms)
    elif message is None or not _is_returned_head(state, queue, message):
        yield Hold("group-limit", limit=queue.settings.max_leased_per_group or 0)


def _is_returned_head(state: State, queue: QueueRecord, message: PeekedMessage) -> bool:
    key = keys.position_key(tables.RETURNED_HEAD, queue.number, message.priority, message.number)
    return state.txn.get(key) is not None


def _is_among_first(state: State, queue: QueueRecord, group: str, message: PeekedMessage, count: int) -> bool:
    # The table ELIGIBLE cannot answer this: it lags behind while a lowered limit is applied group by group.
    key = tables.group_record_key(queue.number, group.encode())
    member = keys.position_key(tables.MEMBER, queue.number, message.priority, message.number)
    first_keys = islice(state.txn.keys(key + b"\0", key + tables.GROUP_END), count)
    return any(found.endswith(tables.position_in_group(member)) for found in first_keys)


class HoldReads(GroupReads):
    __slots__ = ()

    def holds(self, key: str, message: PeekedMessage) -> list[Hold]:
        """Return what holds back a message of this queue or partition. Empty if it is leased or leasable."""
        queue = self._state.queues.peek(key)
        if queue is None or message.state == "leased":
            return []
        return list(find_holds(self._state, queue, message_format.group_of(message.data).decode(), message).values())

    def largest_group(self, key: str) -> LargestGroup | None:
        """Return the group that has more than half of the ready messages of a fair queue, provided that it takes turns
        with other groups.
        """
        queue = self._state.queues.peek(key)
        if queue is None or not self._state.component(Rotation).is_active(queue):
            return None
        groups = self.groups(key, _GROUPS_MAX + 1)
        waiting = [(ready, group) for group, record in groups if (ready := record.eligible + record.blocked)]
        count, largest = max(waiting, default=(0, ""))
        if not largest or count * 2 <= queue.ready or len(groups) > _GROUPS_MAX:
            return None
        served = [group for _, group in waiting if "paused-group" not in find_holds(self._state, queue, group)]
        if largest not in served or len(served) == 1:
            return None
        return LargestGroup(largest, count, len(served) - 1, len(served) < len(waiting))
