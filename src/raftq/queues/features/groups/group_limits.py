"""Message groups: limits the number of leased messages for each group key, and delivers each group in order.

Owns the tables MEMBER, ELIGIBLE and GROUP, only for queues with `max_leased_per_group`. A message with a group key is
stored in the table SIDE_BLOCK, which the core does not lease from. While it is ready, it has a record in MEMBER, and a
record in GROUP that is sorted within its group. The first messages of each group are also in ELIGIBLE: as many as can
be leased now. A lease reads only ELIGIBLE, and `LeaseGroups` also reads RETURNED_HEAD (see `fifo_redelivery`). With a
limit of 1, a message that was requeued with a delay counts as leased, so that no later message overtakes it.

Invariant, after `on_flush`: the first (limit - leased) ready messages of each group are eligible, and no others. They
are the messages before the `frontier` of the group's record. So the cost of a lease, an ack or a requeue does not
depend on how many messages are waiting.

A change of the limit affects every group, so `Expire` steps apply it group by group ("regrouping"). Until then a group
is stale: it may have too many or too few eligible messages. A command that touches a stale group moves only as many
messages as it takes, adds or settles itself. A lease respects the new limit at once: it skips stale groups that have
reached it, and corrects up to `SKIPS_MAX` of their messages.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from heapq import merge
from typing import override

from raftq.queues import keys, records, versions
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.expiry import GLOBAL_TIMER_HANDLERS, QUEUE_TIMER_HANDLERS, ExpiryStep
from raftq.queues.features.groups import adoption, tables
from raftq.queues.features.groups.fair_rotation import Rotation
from raftq.queues.features.groups.fifo_redelivery import ReturnedHeads
from raftq.queues.features.groups.rate_limits import RateLimits
from raftq.queues.features.groups.stops import Places, Stops
from raftq.queues.features.groups.tables import (
    ELIGIBLE,
    GROUP,
    GROUP_END,
    MEMBER,
    POSITION_BYTES,
    RATE_WINDOW,
    RETURNED_HEAD,
    GroupRecord,
    decode_group,
)
from raftq.queues.features.queue_options import QueueOptions
from raftq.queues.hooks import Feature, SettingsCommand
from raftq.queues.lease_selection import LeaseSelection
from raftq.queues.message_format import group_of, unpack
from raftq.queues.records import MessagePosition, MessageRange, QueueRecord, QueueSettings
from raftq.queues.state import State
from raftq.queues.timer_index import FirstKeyCaches
from raftq.replication.state_machine import Meta

#: Maximum value of a queue's `max_leased_per_group`.
LEASED_PER_GROUP_MAX = 1_000
#: When `max_leased_per_group` changes, the command itself updates at most this many groups and messages. Later `Expire`
#: commands update the rest.
REGROUPED_MAX = 1_000
#: In an `Expire`, each of these groups and messages uses this much of the budget.
_UNIT_COST = 10
#: Refusal text for removing `max_leased_per_group` while the queue has messages.
NOT_EMPTY = (
    "the queue has messages: remove max_leased_per_group when its consumers have emptied it, or purge it first, "
    "which deletes them"
)
#: Refusal text for adding it before the version `ADOPTED_GROUPS`.
NO_ADOPTION = "the queue has messages: to add max_leased_per_group now, every node must run this version"
#: Refusal text for adding `max_leased_per_group` while messages are leased.
LEASED = "jobs of the queue are running: pause it, and add max_leased_per_group when they have ended"


class GroupLimits(Feature):
    def __init__(self, state: State) -> None:
        self._state = state
        self._txn = state.txn
        self._rates = state.component(RateLimits)
        self._blocks = state.blocks
        self._wall_timers = state.wall_timers
        self._first_keys = FirstKeyCaches(state.txn, ELIGIBLE)
        self.returned_heads = ReturnedHeads(state, self)
        self._rotation = state.component(Rotation)
        self._places = state.component(Places)
        self._queues_with_stops = state.component(Stops).queues
        self._strict_queues = state.component(QueueOptions).by_name["strict_order"]
        #: True while a message is being leased for the group whose round-robin turn it is.
        self._is_serving_turn = False
        #: Groups changed since the last `on_flush`: key in GROUP -> (queue, record, number of eligible messages before
        #: the change, free capacity before the change).
        self._changed: dict[bytes, tuple[QueueRecord, GroupRecord, int, int]] = {}

    weight_per_message = 1.0

    @override
    def applies_to(self, queue: QueueRecord) -> bool:
        return queue.settings.max_leased_per_group is not None

    # Hooks for queue settings

    @override
    def validate_settings(
        self, queue: QueueRecord | None, settings: QueueSettings, command: SettingsCommand
    ) -> tuple[str, str] | None:
        limit = settings.max_leased_per_group
        if limit is not None and not 1 <= limit <= LEASED_PER_GROUP_MAX:
            return "invalid", f"max_leased_per_group: must be a number from 1 to {LEASED_PER_GROUP_MAX:,}"
        if queue is None or not queue.ready + queue.leased + queue.delayed:
            return None
        if (limit is None) == (queue.settings.max_leased_per_group is None):
            return None

        if limit is None:
            return "not_empty", NOT_EMPTY
        if self._state.cluster.version < versions.ADOPTED_GROUPS:
            return "not_empty", NO_ADOPTION
        return ("leased", LEASED) if queue.leased else None

    @override
    def on_define(self, meta: Meta, queue: QueueRecord, before: QueueSettings, queue_count: int) -> bool:
        limits = before.max_leased_per_group, queue.settings.max_leased_per_group
        # If an earlier change of the limit has not reached all groups yet, wake long polls for all ready messages. A
        # lease skips only a limited number of groups that are not updated yet, so it may have returned empty although
        # messages were leasable.
        notify_all = None not in limits and limits[0] != limits[1] and queue.regroup_due_ms is not None
        if None not in limits and limits[0] != limits[1]:
            self._begin_regrouping(queue, meta.wall_ms, queue_count)
        elif limits[0] is None and limits[1] is not None and queue.ready + queue.delayed:
            for feature in self._state.hooks.features:
                feature.before_adoption(queue)
            self._begin_regrouping(queue, meta.wall_ms, queue_count, adoption.first_cursor(queue))
        if before.paused and not queue.settings.paused:
            self.returned_heads.notify_again(queue)
        return notify_all

    @override
    def on_limits_change(self, meta: Meta, queue: QueueRecord, queue_count: int) -> None:
        """Apply changed rate limits to the first groups now, and to the other groups in later `Expire` commands."""
        if queue.settings.max_leased_per_group is not None:
            self._begin_regrouping(queue, meta.wall_ms, queue_count)
        self.returned_heads.notify_again(queue)

    @override
    def before_clear(self, queue: QueueRecord) -> None:
        """Cancel the background work that applies a changed `max_leased_per_group` group by group, if it is running."""
        if queue.regroup_due_ms is not None:
            self._wall_timers.remove(queue.regroup_due_ms, keys.queue_prefix(GROUP, queue.number))
        queue.regroup_due_ms = None
        queue.regroup_cursor = b""

    @override
    def after_command(self, meta: Meta) -> Iterator[QueueRecord]:
        return self.returned_heads.queues_with_new_heads()

    # Hooks for messages that are stored, become ready, and are leased

    @override
    def mark_new_messages(self, queue: QueueRecord, part: EnqueuePart) -> list[bool | None] | None:
        """Return True for each new message with a group key, and None for the others.

        Messages with different values are stored in separate blocks, so a block never mixes the two kinds.
        """
        if queue.settings.max_leased_per_group is None:
            return None
        return [True if group_of(message) else None for message in unpack(part.blob)]

    @override
    def on_ready(self, queue: QueueRecord, message_range: MessageRange) -> bool:
        may_be_mixed = message_range.count > 1 and self._state.cluster.version >= versions.ADOPTED_GROUPS
        if may_be_mixed and adoption.is_mixed(self._state, queue, message_range):
            for run in adoption.runs(self._state, queue, message_range):
                self._state.waiting.ready.place(queue, run)
            return True

        if not self.group_key_of(queue, message_range):
            return False
        for offset in range(message_range.count):
            single = self._blocks.subrange(queue.number, message_range, offset, 1)
            self._add(queue, single, self.group_key_of(queue, single))
        return True

    @override
    def ready_ranges(self, queue: QueueRecord, priority: int, number: int) -> Iterator[MessageRange]:
        low, high = keys.priority_bounds(MEMBER, queue.number, priority)
        for _, value in self._txn.scan(low[:-8] + number.to_bytes(8, "big"), high):
            yield records.decode_range(value)

    @override
    def find_ready_range(self, queue: QueueRecord, priority: int, number: int) -> MessageRange | None:
        value = self._txn.get(keys.position_key(MEMBER, queue.number, priority, number))
        return None if value is None else records.decode_range(value)

    @override
    def leasable_count(self, queue: QueueRecord, count: int, whole_groups: bool = False) -> int:
        """Return `count`, plus extra messages that only a lease of whole groups (`LeaseGroups`) can take.

        These are requeued messages that are ahead of all leased messages of their group. They count as 1 for each
        priority that has any.
        """
        if adoption.is_running(queue):
            return 0
        return count + len(self.returned_heads.first_keys(queue)) if whole_groups else count

    @override
    def next_ready_key(self, queue: QueueRecord, priority: int, selection: LeaseSelection) -> bytes | None:
        """Return the table key of the next message to take from this priority, or None.

        For a lease, the key is in ELIGIBLE or RETURNED_HEAD. Retention ignores group limits, so it gets a key in
        MEMBER, which lists all ready messages of groups.
        """
        if selection.enqueued_ms_max is not None:
            return next((key for key, _ in self._txn.scan(*keys.priority_bounds(MEMBER, queue.number, priority))), None)
        is_round_robin = self._rotation.is_active(queue)
        if is_round_robin and self._rotation.first(queue.number, priority) is not None:
            # Serve the round robin first. Requeued messages in RETURNED_HEAD are not part of it, and come last.
            return None
        first = None if is_round_robin else self._first_keys.of(queue.number, priority).get()
        return (
            keys.earlier(first, self.returned_heads.first(queue.number, priority)) if selection.whole_groups else first
        )

    @override
    def take_ready(self, queue: QueueRecord, key: bytes, selection: LeaseSelection) -> None:
        """Move the message at `key` into the selection.

        For a `LeaseGroups`, also take the following messages of its group.
        """
        fitting = self._state.waiting.ready.count_fitting
        if key[:1] == MEMBER:
            member = records.decode_range(self._txn.get(key) or b"")
            if fitting(queue, member, selection):
                self.remove_ready(queue, member.priority, member.first)
                selection.add(member, 1)
            return
        message_range = self._lookup(queue, key, selection.skips_left)
        if isinstance(message_range, int):
            selection.record_skips(message_range)
            return
        if not fitting(queue, message_range, selection):
            return
        group, end = self._lease(queue, key)
        selection.add(message_range, 1)
        leased_together = [message_range]
        takes_whole_group = selection.whole_groups and self._may_lease_together(queue, group)
        while takes_whole_group and not selection.full:
            blocked = self._next_blocked(queue, group, end)
            if blocked is None or not fitting(queue, blocked, selection):
                break
            self._lease_blocked(queue, group, blocked)
            selection.add(blocked, 1)
            leased_together.append(blocked)
        if key[:1] == RETURNED_HEAD or (len(leased_together) > 1 and queue.settings.max_leased_per_group == 1):
            self.returned_heads.on_lease(tables.group_record_key(queue.number, group), leased_together)

    def _may_lease_together(self, queue: QueueRecord, group: bytes) -> bool:
        """In a strict order, no later message may be on its way when the first fails."""
        return queue.key not in self._strict_queues and not self._places.has_any(queue, group)

    def take_turn(self, queue: QueueRecord, turn: bytes, group: bytes, selection: LeaseSelection) -> None:
        """Lease the first message of the group whose round-robin turn it is.

        `turn` is the group's key in the table ROTATION.
        """
        key, record = self._key_and_record(queue, group)
        low = key + turn[keys.QUEUE_PREFIX_BYTES : keys.QUEUE_PREFIX_BYTES + 1]
        found = next(iter(self._txn.scan(low, key + record.frontier)), None)
        if found is None or (not found[0].startswith(low) and self._state.cluster.version >= versions.EXACT_TURNS):
            # The round robin's counts were too high: this group has no leasable message of this priority.
            self._rotation.drop(queue.number, keys.position_of(turn)[0], group)
            selection.record_skips(1)
            return
        self._is_serving_turn = True
        self.take_ready(queue, keys.queue_prefix(ELIGIBLE, queue.number) + found[0][-POSITION_BYTES:], selection)
        self._is_serving_turn = False

    @override
    def take_from_groups(self, queue: QueueRecord, groups: list[str], selection: LeaseSelection) -> None:
        for key in self._eligible_keys(queue, groups):
            if selection.full:
                break
            self.take_ready(queue, key, selection)

    def group_key_of(self, queue: QueueRecord, message_range: MessageRange) -> bytes:
        """Return the group key of the first message in `message_range`, or b"" if it has none or the queue does not
        limit groups.

        Either all messages of a leased `MessageRange` have group keys, or none has. See `adoption` for other ranges.
        """
        if queue.settings.max_leased_per_group is None:
            return b""
        if not message_range.in_side_table and self._state.cluster.version < versions.ADOPTED_GROUPS:
            return b""
        return self._blocks.block_of(queue.number, message_range).group(message_range.first - message_range.block)

    def _eligible_keys(self, queue: QueueRecord, groups: Iterable[str]) -> Iterator[bytes]:
        """Yield the ELIGIBLE keys of all leasable messages of these groups, in delivery order.

        The caller may lease the messages while it iterates.
        """
        prefix = keys.queue_prefix(ELIGIBLE, queue.number)
        for position in merge(*[self._before_frontier(queue, group.encode()) for group in dict.fromkeys(groups)]):
            yield prefix + position

    def _before_frontier(self, queue: QueueRecord, group: bytes) -> Iterator[bytes]:
        key = tables.group_record_key(queue.number, group)
        record = self._read(key)
        if record is not None and record.eligible:
            positions = (member[-POSITION_BYTES:] for member, _ in self._txn.scan(key + b"\0", key + record.frontier))
            yield from sorted(positions) if self._places.has_any(queue, group) else positions

    def next_of_group(self, queue: QueueRecord, group: bytes, priority: int) -> MessageRange | None:
        """Return the group's first ready message of this priority."""
        key = tables.group_record_key(queue.number, group)
        member = keys.position_key(MEMBER, queue.number, priority, 0)
        low = tables.position_in_group(member)
        for found, _ in self._txn.scan(key + low, key + low[:1] + GROUP_END * 9):
            return records.decode_range(self._txn.get(_member_key(queue, found)) or b"")
        return None

    def count_leasable(self, queue: QueueRecord, groups: Iterable[str]) -> int:
        """Return how many messages of these groups can be leased."""
        found = [tables.group_record_key(queue.number, group.encode()) for group in dict.fromkeys(groups)]
        known = [(key, record) for key in found if (record := self._read(key)) is not None]
        return sum(min(record.eligible, self._capacity(queue, key, record)) for key, record in known)

    def count_ready(self, queue: QueueRecord, group: str) -> int:
        """Return how many messages of this group are ready, whether or not they can be leased."""
        record = self._read(tables.group_record_key(queue.number, group.encode()))
        return 0 if record is None else record.eligible + record.blocked

    def next_group(self, queue: QueueRecord, group: str | None) -> tuple[str, GroupRecord] | None:
        """Return the key and record of the group after `group`, or of the first group if `group` is None.

        Short keys come first.
        """
        low = keys.queue_prefix(GROUP, queue.number)
        if group is not None:
            low = tables.group_record_key(queue.number, group.encode()) + GROUP_END
        found = next(iter(self._txn.scan(low, keys.queue_prefix(GROUP, queue.number + 1))), None)
        return None if found is None else (tables.group_of(found[0]).decode(), decode_group(found[1]))

    def _read(self, key: bytes) -> GroupRecord | None:
        value = self._txn.get(key)
        return None if value is None else decode_group(value)

    def get_for_update(self, queue: QueueRecord, group: bytes) -> GroupRecord:
        """Return the group's record for changes. `on_flush` writes it."""
        return self._key_and_record(queue, group)[1]

    def _key_and_record(self, queue: QueueRecord, group: bytes) -> tuple[bytes, GroupRecord]:
        key = tables.group_record_key(queue.number, group)
        known = self._changed.get(key)
        if known is not None:
            return key, known[1]
        record = self._read(key) or GroupRecord()
        if not self._changed:
            self._state.hooks.pending_flush.append(self)
        self._changed[key] = queue, record, record.eligible, self._capacity(queue, key, record)
        return key, record

    def _add(self, queue: QueueRecord, message_range: MessageRange, group: bytes) -> None:
        """Add one ready message to its group: as eligible if the group's limit allows it to be leased now, else as
        blocked.
        """
        member = keys.position_key(MEMBER, queue.number, message_range.priority, message_range.first)
        self._txn.put(member, records.encode(message_range))
        key, record = self._key_and_record(queue, group)
        position = self._position_in_group(queue, key, member)
        self._txn.put(key + position, records.EMPTY)
        if position < record.frontier:
            self._mark_eligible(queue, record, member, group)
        elif not record.blocked and record.eligible < self._capacity(queue, key, record):
            self._mark_eligible(queue, record, member, group)
            record.frontier = position + b"\0"
        else:
            record.blocked += 1
            queue.blocked += 1

    def put_back(self, queue: QueueRecord, group: bytes, position: MessagePosition, place: int) -> None:
        """Sort a ready message within its group as if it had the sequence number `place`."""
        _, priority, number = position
        message_range = self.remove_ready(queue, priority, number)
        assert message_range is not None, position

        self._places.add(queue, group, number, place)
        self._add(queue, message_range, group)

    def _position_in_group(self, queue: QueueRecord, key: bytes, member: bytes) -> bytes:
        """Return what follows the group's `key` in GROUP, for the message with the key `member` in MEMBER."""
        position = tables.position_in_group(member)
        if queue.number not in self._places.queues:
            return position

        priority, number = keys.position_of(member)
        place = self._places.find(queue, tables.group_of(key), number)
        if place is None:
            return position
        return tables.position_in_group(keys.position_key(MEMBER, queue.number, priority, place)) + position

    def _mark_eligible(self, queue: QueueRecord, record: GroupRecord, member: bytes, group: bytes) -> None:
        if queue.key in self._rotation.fair_queues and not _is_stale(
            queue, tables.group_record_key(queue.number, group)
        ):
            self._rotation.add(queue.number, keys.position_of(member)[0], group, 1)
        eligible = ELIGIBLE + member[1:]
        self._txn.put(eligible, group)
        self._first_keys.of(*keys.queue_and_priority_of(eligible)).on_add(eligible)
        record.eligible += 1

    def _unmark_eligible(self, queue: QueueRecord, record: GroupRecord, member: bytes, group: bytes) -> None:
        if queue.key in self._rotation.fair_queues and not _is_stale(
            queue, tables.group_record_key(queue.number, group)
        ):
            self._rotation.remove(queue.number, keys.position_of(member)[0], group, 1, served=self._is_serving_turn)
        eligible = ELIGIBLE + member[1:]
        self._txn.delete(eligible)
        self._first_keys.of(*keys.queue_and_priority_of(eligible)).on_remove(eligible)
        record.eligible -= 1

    def _lookup(self, queue: QueueRecord, eligible: bytes, skips_max: int) -> MessageRange | int:
        """Return the message at this key of ELIGIBLE or RETURNED_HEAD if it may be leased.

        If the group's limit was lowered and is already reached, move the group's excess messages out of that table
        instead, and return their number: at least 1 and at most `skips_max`.
        """
        group = self._txn.get(eligible)
        if group is None:
            return 1
        key, record = self._key_and_record(queue, group)
        is_returned_head = eligible[:1] == RETURNED_HEAD
        if self._rates.allowed(queue, 1, group) if is_returned_head else self._capacity(queue, key, record):
            return records.decode_range(self._txn.get(MEMBER + eligible[1:]) or b"")
        if is_returned_head:
            self.returned_heads.update(queue, key, record)
            return 1
        return max(self._rebalance(queue, key, record, 0, skips_max), 1)

    def _lease(self, queue: QueueRecord, eligible: bytes) -> tuple[bytes, bytes]:
        """Lease the message at this key of ELIGIBLE or RETURNED_HEAD. Return its group key, and the position in the
        group before which the same lease may take more messages.

        `on_lease_end` updates the group when the lease ends.
        """
        group = self._txn.get(eligible)
        assert group is not None, eligible
        key, record = self._key_and_record(queue, group)
        record.leased += 1
        if queue.key in self._rates.limits:
            self._rates.on_lease(queue, 1, group)
        if eligible[:1] == RETURNED_HEAD:
            self._remove_blocked(queue, key, record, MEMBER + eligible[1:])
            return group, self.returned_heads.take(key)
        self._remove(queue, key, record, MEMBER + eligible[1:])
        return group, GROUP_END

    def _next_blocked(self, queue: QueueRecord, group: bytes, end: bytes) -> MessageRange | None:
        """Return the group's first message before the position `end` that only the per-group limit keeps from being
        leased.

        Return None if there is none, if the group still has a message within its limit, or if its rate limit is
        reached.
        """
        key, record = self._key_and_record(queue, group)
        if record.eligible or not record.blocked or not self._rates.allowed(queue, 1, group):
            return None
        for found, _ in self._txn.scan(key + record.frontier, key + end):
            return records.decode_range(self._txn.get(_member_key(queue, found)) or b"")
        return None

    def _lease_blocked(self, queue: QueueRecord, group: bytes, message_range: MessageRange) -> None:
        """Lease a message beyond its group's limit, as `LeaseGroups` may. The message comes from `_next_blocked`."""
        key, record = self._key_and_record(queue, group)
        self._remove_blocked(
            queue, key, record, keys.position_key(MEMBER, queue.number, message_range.priority, message_range.first)
        )
        record.leased += 1
        if queue.key in self._rates.limits:
            self._rates.on_lease(queue, 1, group)

    def _remove_blocked(self, queue: QueueRecord, key: bytes, record: GroupRecord, member: bytes) -> None:
        self._txn.delete(member)
        self._txn.delete(key + self._position_in_group(queue, key, member))
        record.blocked -= 1
        queue.blocked -= 1

    def _remove(self, queue: QueueRecord, key: bytes, record: GroupRecord, member: bytes) -> None:
        """Remove an eligible message from its group."""
        self._txn.delete(member)
        self._txn.delete(key + self._position_in_group(queue, key, member))
        self._unmark_eligible(queue, record, member, tables.group_of(key))

    @override
    def remove_ready(self, queue: QueueRecord, priority: int, number: int) -> MessageRange | None:
        """Remove a ready message from its group and return it, or return None if the message is in no group."""
        member = keys.position_key(MEMBER, queue.number, priority, number)
        value = None if queue.settings.max_leased_per_group is None else self._txn.get(member)
        if value is None:
            return None
        message_range = records.decode_range(value)
        key, record = self._key_and_record(queue, self.group_key_of(queue, message_range))
        if self._position_in_group(queue, key, member) < record.frontier:
            if record.blocked and queue.key in self._rotation.fair_queues:
                # Make the next message eligible before removing this one. Otherwise the group could have no eligible
                # message for a moment, and lose its place in the round robin.
                self._promote(queue, key, record)
            self._remove(queue, key, record, member)
            return message_range
        self._remove_blocked(queue, key, record, member)
        return message_range

    @override
    def on_lease_end(self, queue: QueueRecord, ranges: list[MessageRange]) -> None:
        for message_range in ranges:
            if group := self.group_key_of(queue, message_range):
                key, record = self._key_and_record(queue, group)
                record.leased -= 1
                self.returned_heads.on_lease_end(key, message_range)

    @override
    def on_delay_change(self, queue: QueueRecord, message_range: MessageRange, change: int) -> None:
        """Adjust the group's count of messages that are delayed for a retry, which can block the later messages of the
        group. Messages in their initial delay do not count.
        """
        is_counted = message_range.deliveries and not adoption.awaits_delayed(queue, message_range)
        if is_counted and (group := self.group_key_of(queue, message_range)):
            self.get_for_update(queue, group).held_back += change

    @override
    def on_flush(self) -> None:
        """Write the changed groups, after making exactly as many messages eligible as each group's limit allows.

        This runs at the end of each command, and before anything counts the leasable messages.
        """
        for key, (queue, record, eligible, capacity_before) in self._changed.items():
            capacity = self._capacity(queue, key, record)
            if _is_stale(queue, key):
                minimum = min(eligible + max(capacity - capacity_before, 0), capacity)
                capacity = min(max(record.eligible, minimum), max(capacity, eligible))
            self._rebalance(queue, key, record, capacity)
            self._write(queue, key, record)
        self._changed.clear()

    def _rebalance(
        self, queue: QueueRecord, key: bytes, record: GroupRecord, capacity: int, count_max: int | None = None
    ) -> int:
        """Move messages between eligible (leasable now) and blocked, until `capacity` messages of the group are
        eligible.

        Move at most `count_max` messages, and return how many were moved.
        """
        promoted = min(capacity - record.eligible, record.blocked)
        moved = abs(promoted) if count_max is None else min(abs(promoted), count_max)
        for _ in range(moved):
            if promoted > 0:
                self._promote(queue, key, record)
            else:
                self._demote(queue, key, record)
        return moved

    def _write(self, queue: QueueRecord, key: bytes, record: GroupRecord) -> None:
        self.returned_heads.update(queue, key, record)
        if record.leased or record.held_back or record.eligible or record.blocked:
            self._txn.put(key, records.encode(record))
            return
        self._txn.delete(key)
        if queue.regroup_due_ms is not None and self._state.cluster.version >= versions.EXACT_TURNS:
            # Remove the empty group from the round robin now. While a changed limit is being applied, the round robin
            # is not updated for groups that `regroup` has not reached, and `regroup` will never reach this group,
            # because its record is deleted.
            self._rotation.clear(queue.number, tables.group_of(key))

    def _promote(self, queue: QueueRecord, key: bytes, record: GroupRecord) -> None:
        """Make the group's first message that the per-group limit has blocked available for leasing."""
        found, _ = next(iter(self._txn.scan(key + record.frontier, key + GROUP_END)))
        position = found[len(key) :]
        self._mark_eligible(queue, record, _member_key(queue, found), tables.group_of(key))
        record.frontier = position + b"\0"
        record.blocked -= 1
        queue.blocked -= 1

    def _demote(self, queue: QueueRecord, key: bytes, record: GroupRecord) -> None:
        """Block the group's last leasable message, so that the group stays within its limit."""
        found, _ = next(iter(self._txn.scan(key + b"\0", key + record.frontier, reverse=True)))
        position = found[len(key) :]
        self._unmark_eligible(queue, record, _member_key(queue, found), tables.group_of(key))
        record.frontier = position
        record.blocked += 1
        queue.blocked += 1

    def _capacity(self, queue: QueueRecord, key: bytes, record: GroupRecord) -> int:
        """Return how many more messages of the group may be leased. `key` is the key of the group's record in GROUP."""
        limit = queue.settings.max_leased_per_group
        assert limit is not None, queue
        capacity = max(limit - record.leased - (record.held_back if limit == 1 else 0), 0)
        number = queue.ids_number
        is_limited = (
            queue.key in self._rates.limits or number in self._rates.with_pauses or number in self._queues_with_stops
        )
        return self._rates.allowed(queue, capacity, tables.group_of(key)) if is_limited else capacity

    def _begin_regrouping(self, queue: QueueRecord, now_ms: int, queue_count: int, cursor: bytes = b"\0") -> None:
        """Apply a new per-group limit to the first groups now, and to the other groups in later `Expire` commands.

        `queue_count` is the number of queues whose limit this command changes. The work that is done now
        (`REGROUPED_MAX`) is divided among them.
        """
        if adoption.is_running(queue):
            return  # all groups are still to come

        self.before_clear(queue)
        queue.regroup_cursor = cursor
        queue.regroup_due_ms = now_ms
        self._wall_timers.add(now_ms, keys.queue_prefix(GROUP, queue.number))
        self.regroup(queue, max(REGROUPED_MAX // queue_count, 1))

    def regroup(self, queue: QueueRecord, count_max: int) -> int:
        """Apply the new limit to the next groups.

        Return the work done: the number of groups and moved messages, at most `count_max`.
        """
        budget = count_max - adoption.step(self._state, queue, count_max)
        self.on_flush()
        prefix = keys.queue_prefix(GROUP, queue.number)
        end = keys.queue_prefix(GROUP, queue.number + 1)
        while budget > 0:
            found = next(iter(self._txn.scan(prefix + queue.regroup_cursor, end)), None)
            if found is None:
                self.before_clear(queue)
                break
            key = found[0]
            record = decode_group(found[1])
            capacity = self._capacity(queue, key, record)
            budget -= 1 + self._rebalance(queue, key, record, capacity, budget)
            self._write(queue, key, record)
            queue.regroup_cursor = key[len(prefix) :]
            if record.eligible == capacity or (record.eligible < capacity and not record.blocked):
                budget -= self._rebuild_turns(queue, key, record)
                queue.regroup_cursor += GROUP_END
        return count_max - max(budget, 0)

    def _rebuild_turns(self, queue: QueueRecord, key: bytes, record: GroupRecord) -> int:
        """Add a group to the round-robin rotation, or remove it, after the queue became fair or stopped being fair.

        Return the number of messages visited.
        """
        group = tables.group_of(key)
        self._rotation.clear(queue.number, group)
        if queue.key not in self._rotation.fair_queues:
            return 0
        for found, _ in self._txn.scan(key + b"\0", key + record.frontier):
            priority, _ = keys.position_of(_member_key(queue, found))
            self._rotation.add(queue.number, priority, group, 1)
        return record.eligible


def _member_key(queue: QueueRecord, key_in_group: bytes) -> bytes:
    """Convert the key of a ready message in GROUP to its key in MEMBER."""
    return keys.queue_prefix(MEMBER, queue.number) + key_in_group[-POSITION_BYTES:]


def _is_stale(queue: QueueRecord, key: bytes) -> bool:
    """Return whether a changed limit has not been applied to this group yet.

    `key` is the key of the group's record in GROUP.
    """
    return queue.regroup_due_ms is not None and key[keys.QUEUE_PREFIX_BYTES :] >= queue.regroup_cursor


def spend_budget(step: ExpiryStep, work: Callable[[int], int]) -> None:
    """Let `work` do up to a number of units of a regrouping, and charge the number that it returns.

    The steps of a regrouping follow each other without a gap, and the commands of other queues wait for each.
    """
    cost = _UNIT_COST if step.state.cluster.version >= versions.SHORT_REGROUPING_STEPS else 1
    done = work(max(step.budget // cost, 1))
    step.budget -= min(cost * max(done, 1), max(step.budget, 1))


def _regroup(step: ExpiryStep, queue: QueueRecord, _key: bytes) -> None:
    """Apply a changed per-group limit to more groups, within the budget of one `Expire` command.

    After the last group, wake long polls for all ready messages. A lease skips only a limited number of groups that are
    not updated yet, so it may have returned empty although messages were leasable.
    """
    step.before_change(queue)
    spend_budget(step, partial(step.state.component(GroupLimits).regroup, queue))
    if queue.regroup_due_ms is None:
        step.always_notify(queue)


def _slide_rate_window(step: ExpiryStep, key: bytes) -> None:
    """Handle the timer of a rate limit: older leases have left the sliding window, so more messages can be leased."""
    step.budget -= 1
    groups = step.state.component(GroupLimits)
    rates = step.state.component(RateLimits)
    queue = step.state.queues.get(rates.queue_of(key))
    group = tables.group_of(key)
    if queue is None or queue.ids_number != keys.queue_of(key):
        rates.slide_window(key)
        return
    step.before_change(queue)
    if group and queue.settings.max_leased_per_group is not None:
        groups.get_for_update(queue, group)
    moved = rates.slide_window(key)
    if group:
        step.budget -= moved  # Up to this many messages of the group become leasable, and each of them costs work.
    else:
        groups.returned_heads.notify_again(queue)
        step.always_notify(queue)


QUEUE_TIMER_HANDLERS[GROUP] = _regroup
GLOBAL_TIMER_HANDLERS[RATE_WINDOW] = _slide_rate_window
