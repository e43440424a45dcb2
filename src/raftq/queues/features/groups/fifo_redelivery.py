"""Redelivers a message of a FIFO group that was requeued while later messages of its group are still leased.

A `LeaseGroups` command can lease several messages of a group. From machine version 7 on, another `LeaseGroups` can take
the messages that return first, as on AWS: every message that is ahead of all leased messages of its group. So the order
within a group is preserved. Other leases wait until the whole group has returned, to respect `max_leased_per_group`.

Owns the tables GROUP_LEASE and RETURNED_HEAD. The first such message of a group, its returned head, is in RETURNED_HEAD
if the group's limit is 1 and all its leased messages are listed in GROUP_LEASE. Without that list, it is not known
which message of the group is the first leased one.
"""

from collections.abc import Iterator

from raftq.queues import keys, leases, records, versions
from raftq.queues.command_base import handles
from raftq.queues.features.groups import tables
from raftq.queues.features.groups.rate_limits import RateLimits
from raftq.queues.features.groups.stops import Places
from raftq.queues.features.groups.tables import (
    GROUP_LEASE,
    MEMBER,
    RETURNED_HEAD,
    GroupLeaseRecord,
    GroupRecord,
    decode_group_lease,
)
from raftq.queues.hooks import Feature
from raftq.queues.leases import Lease
from raftq.queues.records import MessageRange, QueueRecord
from raftq.queues.state import State
from raftq.queues.timer_index import FirstKeyCaches


class LeaseGroups(Lease, tag=30):
    """A lease that, after taking the first message of a group, also takes the following messages of that group.

    `max_leased_per_group` only limits which groups the lease can start, and does not apply to messages that were
    requeued ahead of the leased messages of their group.
    """

    since = versions.SQS
    whole_groups = True


class LeaseGroupsBy(LeaseGroups, tag=36):
    """A `LeaseGroups` that also records the name of its worker, see `LeaseBy`."""

    since = versions.WORKER_NAMES
    retry_of = LeaseGroups
    worker: str = ""


handles(LeaseGroups, LeaseGroupsBy, weight=leases.weight)(leases.lease)


class ReturnedHeads:
    def __init__(self, state: State, owner: Feature) -> None:
        """`owner` is the feature that is notified after each command that changed the table RETURNED_HEAD.

        Its `after_command` hook must call `queues_with_new_heads`.
        """
        self._state = state
        self._txn = state.txn
        self._owner = owner
        self._rates = state.component(RateLimits)
        self._places = state.component(Places)
        self._cluster = state.cluster
        self._first_keys = FirstKeyCaches(state.txn, RETURNED_HEAD)
        #: Keys in RETURNED_HEAD that the current command changed -> whether the key existed before the command.
        self._changed: dict[bytes, bool] = {}

    def first(self, queue: int, priority: int) -> bytes | None:
        """Return the key of the first requeued message of this priority that is ahead of all leased messages of its
        group (table RETURNED_HEAD), or None.
        """
        return self._first_keys.of(queue, priority).get()

    def first_keys(self, queue: QueueRecord) -> list[bytes]:
        """Return, for each priority, the key of the first requeued message that is ahead of all leased messages of its
        group (table RETURNED_HEAD).
        """
        found = [self.first(queue.number, head.priority) for head in queue.heads]
        return [key for key in found if key is not None]

    def on_lease(self, group: bytes, ranges: list[MessageRange]) -> None:
        """Record the messages that a `LeaseGroups` took from a group.

        In this and the following methods, `group` is the key of the group's record in the table GROUP.
        """
        if self._cluster.version < versions.AWS:
            return
        group_lease = self._read(group) or GroupLeaseRecord([])
        group_lease.positions = sorted([*group_lease.positions, *map(_position_of, ranges)])
        self._write(group, group_lease)

    def on_lease_end(self, group: bytes, message_range: MessageRange) -> None:
        """Remove a message whose lease ended from the group's list of leased messages."""
        group_lease = self._read(group)
        if group_lease is None or _position_of(message_range) not in group_lease.positions:
            return
        group_lease.positions.remove(_position_of(message_range))
        if not group_lease.positions:
            self._set_head(group, group_lease, b"")
        self._write(group, group_lease)

    def take(self, group: bytes) -> bytes:
        """Remove the group's first requeued message from the table RETURNED_HEAD, because it is being leased again.

        Return the position of the first message that the group has on lease already. The new lease must stop before it.
        """
        group_lease = self._read(group)
        assert group_lease is not None, group
        self._set_head(group, group_lease, b"")
        self._write(group, group_lease)
        return group_lease.positions[0]

    def update(self, queue: QueueRecord, group: bytes, record: GroupRecord) -> None:
        """Recompute which requeued message of the group, if any, may be leased while later messages are still leased,
        and store it in RETURNED_HEAD. Call this after any change of the group.
        """
        group_lease = self._read(group) if record.leased else None
        if group_lease is None:
            return
        returned_head = b""
        known = len(group_lease.positions) == record.leased and not record.held_back
        known = known and self._rates.allowed(queue, 1, tables.group_of(group)) > 0
        known = known and not self._places.has_any(queue, tables.group_of(group))  # a place is no position
        if known and queue.settings.max_leased_per_group == 1 and not record.eligible:
            for found, _ in self._txn.scan(group + record.frontier, group + group_lease.positions[0]):
                returned_head = found[len(group) :]
                break
        if returned_head != group_lease.returned_head:
            self._set_head(group, group_lease, returned_head)
            self._write(group, group_lease)

    def _read(self, group: bytes) -> GroupLeaseRecord | None:
        value = None if self._cluster.version < versions.AWS else self._txn.get(GROUP_LEASE + group[1:])
        return None if value is None else decode_group_lease(value)

    def _write(self, group: bytes, group_lease: GroupLeaseRecord) -> None:
        if group_lease.positions:
            self._txn.put(GROUP_LEASE + group[1:], records.encode(group_lease))
        else:
            self._txn.delete(GROUP_LEASE + group[1:])

    def _set_head(self, group: bytes, group_lease: GroupLeaseRecord, returned_head: bytes) -> None:
        prefix = keys.queue_prefix(RETURNED_HEAD, keys.queue_of(group))
        if group_lease.returned_head:
            key = prefix + group_lease.returned_head
            self._txn.delete(key)
            self._first_keys.of(*keys.queue_and_priority_of(key)).on_remove(key)
            self._record_change(key, existed=True)
        if returned_head:
            key = prefix + returned_head
            self._txn.put(key, tables.group_of(group))
            self._first_keys.of(*keys.queue_and_priority_of(key)).on_add(key)
            self._record_change(key, existed=False)
        group_lease.returned_head = returned_head

    def _record_change(self, key: bytes, *, existed: bool) -> None:
        if not self._changed:
            self._state.hooks.pending_after_command.append(self._owner)
        self._changed.setdefault(key, existed)

    def notify_again(self, queue: QueueRecord) -> None:
        """Wake long polls again for the queue's requeued messages in RETURNED_HEAD, as if they had just been requeued.

        This is needed, for example, after a paused queue was resumed.
        """
        for key in self.first_keys(queue):
            self._record_change(key, existed=False)
            self._changed[key] = False

    def queues_with_new_heads(self) -> Iterator[QueueRecord]:
        """Yield the queues in which, since the last call, a requeued message became leasable ahead of the leased
        messages of its group.
        """
        found = [keys.queue_of(key) for key, before in self._changed.items() if not before and self._txn.get(key)]
        self._changed.clear()
        for number in dict.fromkeys(found):
            queue = self._state.queues.by_number(number)
            if queue is not None:
                yield queue


def _position_of(message_range: MessageRange) -> bytes:
    return tables.position_in_group(keys.position_key(MEMBER, 0, message_range.priority, message_range.first))
