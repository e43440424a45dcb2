"""Fair queues: within a priority, message groups are served round robin, and each group keeps its own order.

New messages stay in the queue's main list (the table BLOCK, in enqueue order), as in other queues, until the next
lease. Then they are sorted into their groups: `fair_schedule` has the groups and messages that are served next,
`fair_subqueues` the other messages, and `fair_rotation` the groups that are served later. In queues with
`max_leased_per_group`, `GroupLimits` owns the messages that have a group key.

A queue that becomes fair migrates its messages into the subqueues in steps. Until the migration is complete, and after
the queue stops being fair, messages are leased in their plain order.

A message that is nacked with `NackToTail` moves to the tail of its subqueue. It keeps its sequence number.

Owns the table MIGRATION. Invariant: a fair queue has at most `MAIN_LIST_MAX` messages that are not sorted into groups
yet, or a record in MIGRATION with one timer in WALL_TIMER.
"""

import sys
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from heapq import merge
from itertools import chain, islice
from typing import override

from raftq.queues import keys, message_format, records, versions
from raftq.queues.command_base import Effect, Refused, handles
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.expiry import QUEUE_TIMER_HANDLERS, TIMER_LOOKUPS, ExpiryStep
from raftq.queues.features.groups import adoption
from raftq.queues.features.groups.fair_rotation import Rotation
from raftq.queues.features.groups.fair_schedule import FAIR_SCHEDULE, FairSchedules, schedule_key
from raftq.queues.features.groups.fair_subqueues import SUBQUEUE_ENTRY, Subqueues, bits_of, subrange
from raftq.queues.features.groups.group_limits import GroupLimits, spend_budget
from raftq.queues.features.results import queues_in
from raftq.queues.hooks import Feature
from raftq.queues.keys import table
from raftq.queues.lease_selection import LeaseSelection
from raftq.queues.leases import Nack, Settled, nack, settle_weight
from raftq.queues.records import Head, MessageRange, QueueRecord, QueueSettings
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Table: queue -> wall time of its timer, for a queue that became fair and still has messages to move into subqueues.
MIGRATION = table(b"5", cleanup_order=44)

#: Maximum number of messages of a fair queue that are not yet sorted into their groups after a command.
MAIN_LIST_MAX = 2_000
#: From `versions.STEP_SIZES` on, an enqueue also sorts these messages if they would exceed this size, assuming that all
#: are as large as the new ones. This needs no stored total. The n-th message then has at most 1/n of this size, so even
#: messages that get smaller and smaller add up to less than nine times this size.
MAIN_LIST_BYTES = 4 * 1024 * 1024


class NackToTail(Nack, tag=48):
    """A nack that requeues the messages at the tail of their group, if the queue is fair."""

    since = versions.FAIR_QUEUES
    retry_of = Nack


class FairQueues(Feature):
    weight_per_message = 0.3

    def __init__(self, state: State) -> None:
        self._state = state
        self._txn = state.txn
        self._blocks = state.blocks
        self._groups = state.component(GroupLimits)
        self._rotation = state.component(Rotation)
        self._subqueues = state.component(Subqueues)
        self._schedules = FairSchedules(state, self)
        self._rotation.migrating.update(queues_in(state.txn, MIGRATION))
        #: (queue, limit) of the queues that may have too many messages that are not sorted into groups. `on_flush`
        #: checks them.
        self._overfull_queues: list[tuple[QueueRecord, int]] = []

    @override
    def applies_to(self, queue: QueueRecord) -> bool:
        return queue.key in self._rotation.fair_queues or queue.number in self._subqueues.queues

    @override
    def after_cleanup(self, queue_number: int) -> None:
        self._subqueues.queues.discard(queue_number)

    # Hooks for queues

    @override
    def on_define(self, meta: Meta, queue: QueueRecord, before: QueueSettings, queue_count: int) -> bool:
        """When the queue has no per-group limit, empty the round-robin rotation of each priority whose groups have no
        waiting messages.

        Machine version 10 could leave groups without messages in the rotation. `FairSchedules` serves queues without
        that limit, and relies on exact counts.
        """
        if queue.settings.max_leased_per_group is None and self._state.cluster.version >= versions.EXACT_TURNS:
            for head in queue.heads:
                if self._subqueues.first(queue, head.priority) is None:
                    self._rotation.drop_all(queue.number, head.priority)
        return False

    @override
    def before_adoption(self, queue: QueueRecord) -> None:
        self._schedules.dissolve(queue)

    @override
    def on_order_change(self, meta: Meta, queue: QueueRecord) -> None:
        """Called when a queue becomes fair or stops being fair.

        In the first case, start sorting its existing messages into their groups. In the second, stop serving the groups
        round robin.
        """
        is_fair = queue.key in self._rotation.fair_queues
        if is_fair and queue.number not in self._rotation.migrating and _ungrouped_count(queue):
            key = keys.queue_prefix(MIGRATION, queue.number)
            self._txn.put(key, records.encode(meta.wall_ms))
            self._state.wall_timers.add(meta.wall_ms, key)
            self._rotation.migrating.add(queue.number)
        elif not is_fair:
            self._schedules.spill_to_subqueues(queue)
            self.before_clear(queue)

    @override
    def before_clear(self, queue: QueueRecord) -> None:
        if queue.number in self._rotation.migrating:
            self._rotation.migrating.remove(queue.number)
            key = keys.queue_prefix(MIGRATION, queue.number)
            self._state.wall_timers.remove(records.decode_int(self._txn.get(key) or b""), key)
            self._txn.delete(key)

    def migrate_step(self, step: ExpiryStep, queue: QueueRecord, _key: bytes) -> None:
        """Sort more messages of a queue that became fair into their groups, as many as the budget of this `Expire`
        command allows.
        """
        step.before_change(queue)
        if adoption.is_running(queue):  # it must see all messages first
            spend_budget(step, partial(adoption.step, self._state, queue))
            return

        selection = LeaseSelection(step.budget, min(step.bytes_budget, step.read_budget))
        step.budget -= self._move_to_groups(queue, selection) + 1
        step.read_budget -= sum([message_range.bytes for message_range in selection.ranges])
        if not _ungrouped_count(queue):
            self.before_clear(queue)

    # Hooks for messages

    @override
    def mark_new_messages(self, queue: QueueRecord, part: EnqueuePart) -> list[bool] | None:
        """Return True for each new message if it must be sorted into its group at once, or None to leave that to the
        next lease.

        Messages are sorted at once if the queue has `max_leased_per_group`, or has just become fair and is still
        sorting its older messages.
        """
        if queue.key not in self._rotation.fair_queues:
            return None
        count = message_format.count(part.blob)
        if queue.settings.max_leased_per_group is not None or queue.number in self._rotation.migrating:
            return [True] * count
        limit = MAIN_LIST_MAX
        if self._state.cluster.version >= versions.STEP_SIZES:
            limit = min(limit, MAIN_LIST_BYTES * count // message_format.plain_blob_size(part.blob))
        if queue.ready + count > limit and _ungrouped_count(queue) + count > limit:
            self._overfull_queues.append((queue, limit))
            self._state.hooks.pending_flush.append(self)
        return None

    @override
    def on_flush(self) -> None:
        overfull = self._overfull_queues
        self._overfull_queues = []
        for queue, limit in overfull:
            if _ungrouped_count(queue) > limit:
                self._move_to_groups(queue, _select_all(queue))
        self._schedules.flush()

    @override
    def before_take(self, queue: QueueRecord, selection: LeaseSelection | None = None) -> None:
        if self._rotation.is_active(queue) and _ungrouped_count(queue):
            self._move_to_groups(queue, _select_all(queue))
        if selection is not None and selection.enqueued_ms_max is not None:
            self._schedules.spill_to_subqueues(queue)

    def _move_to_groups(self, queue: QueueRecord, selection: LeaseSelection) -> int:
        """Move ready messages from the queue's plain enqueue order into their groups. Return how many were moved."""
        # The move changes the queue's record, even if the command then finds no message to take.
        self._state.queues.mark_changed(queue)
        self._blocks.close(queue.number)
        self._state.waiting.ready.take(queue, selection, core_only=True)
        for message_range in selection.ranges:
            self._add_to_groups(queue, message_range, is_new=self._rotation.is_active(queue))
        return sum([message_range.count for message_range in selection.ranges])

    @override
    def on_ready(self, queue: QueueRecord, message_range: MessageRange) -> bool:
        if queue.key not in self._rotation.fair_queues:
            return False
        self.before_take(queue)
        self._add_to_groups(queue, message_range, is_new=False)
        return True

    def _add_to_groups(self, queue: QueueRecord, message_range: MessageRange, *, is_new: bool) -> None:
        """Add messages to their groups. `is_new` says that they come after all other messages of their priority."""
        offset = message_range.first - message_range.block
        groups = self._blocks.block_of(queue.number, message_range).groups()[offset : offset + message_range.count]
        for group, numbers in _by_group(groups, message_range.first, separately=self._subqueues.requeue_at_tail):
            if queue.settings.max_leased_per_group is None:
                self._schedules.add(queue, group, message_range, numbers, is_new=is_new)
            else:
                self._subqueues.put(queue, group, message_range, numbers[0], bits_of(numbers))
                self._rotation.add(queue.number, message_range.priority, group, len(numbers))

    @override
    def ready_ranges(self, queue: QueueRecord, priority: int, number: int) -> Iterator[MessageRange]:
        found = self._subqueues.ranges(queue, priority, number)
        return merge(
            found, self._schedules.ready_ranges(queue, priority, number), key=lambda message_range: message_range.first
        )

    @override
    def find_ready_range(self, queue: QueueRecord, priority: int, number: int) -> MessageRange | None:
        block_range = self._blocks.find_live(queue.number, priority, number)
        if block_range is None:
            return None
        block = self._blocks.block_of(queue.number, block_range)
        group = block.group(number - block_range.first)
        schedule = self._schedules.get(queue, priority)
        if schedule is not None and group in schedule.groups and number in schedule.groups[group].numbers:
            return subrange(block_range, number, 1, block)
        entry = self._subqueues.find(queue, group, priority, number)
        return None if entry is None else subrange(entry, number, 1, block)

    @override
    def next_ready_key(self, queue: QueueRecord, priority: int, selection: LeaseSelection) -> bytes | None:
        """Return the table key from which the next messages of this priority are taken, or None if there are none.

        With round robin, the key is in FAIR_SCHEDULE or ROTATION and leads to the next group. While round robin is not
        in effect, it leads to the oldest messages, in FAIR_SCHEDULE or SUBQUEUE_ENTRY.
        """
        schedule = self._schedules.get(queue, priority)
        entry = self._subqueues.first(queue, priority)
        if selection.enqueued_ms_max is None and self._rotation.is_active(queue):
            return self._rotation.first(queue.number, priority) if schedule is None else schedule_key(queue, priority)
        if (
            schedule is not None
            and schedule.count
            and (entry is None or min(schedule.count_by_block) <= keys.position_of(entry)[1])
        ):
            return schedule_key(queue, priority)
        return entry

    @override
    def take_ready(self, queue: QueueRecord, key: bytes, selection: LeaseSelection) -> None:
        priority, _ = keys.position_of(key)
        if key[:1] == FAIR_SCHEDULE:
            self._schedules.take(queue, priority, selection)
        elif key[:1] == SUBQUEUE_ENTRY:
            group, entry = self._subqueues.entry_at(queue, key)
            if taken := self._subqueues.take(queue, group, entry, selection, selection.count_left):
                self._on_removed_out_of_turn(queue, group, priority, taken)
        else:
            group = self._rotation.group_at(key)
            found = next(self._subqueues.entries_of_group(queue, group, priority), None)
            if found is None and queue.settings.max_leased_per_group is None:
                self._schedules.rebuild(queue, priority)
            elif found is None:
                self._groups.take_turn(queue, key, group, selection)
            elif self._subqueues.take(queue, group, found, selection, 1):
                self._rotation.remove(queue.number, priority, group, 1, served=True)

    @override
    def remove_ready(self, queue: QueueRecord, priority: int, number: int) -> MessageRange | None:
        block_range = self._blocks.find_live(queue.number, priority, number)
        if block_range is None:
            return None
        group = self._blocks.block_of(queue.number, block_range).group(number - block_range.first)
        self._schedules.spill_to_subqueues(queue, group)
        message_range = self._subqueues.remove_message(queue, group, priority, number)
        if message_range is not None:
            self._on_removed_out_of_turn(queue, group, priority, 1)
        return message_range

    def _on_removed_out_of_turn(self, queue: QueueRecord, group: bytes, priority: int, count: int) -> None:
        """Update a group's count of leasable messages after `count` of them were removed other than by a round-robin
        lease, for example by a deletion.
        """
        if queue.settings.max_leased_per_group is None:
            self._schedules.on_removed_out_of_turn(queue, group, priority, count)
        else:
            self._rotation.remove(queue.number, priority, group, count)

    # Read-only queries

    def groups_in_turn_order(self, queue: QueueRecord, head: Head) -> Iterator[bytes]:
        """Yield the groups of a priority in the order in which they will be served."""
        return self._groups_in_turn_order(queue, head, self._groups_in_main_list(queue, head))

    def _groups_in_turn_order(self, queue: QueueRecord, head: Head, in_main_list: Iterable[bytes]) -> Iterator[bytes]:
        schedule = self._schedules.get(queue, head.priority)
        seen = set[bytes]()
        joined = () if schedule is None else schedule.groups
        for group in chain(joined, self._rotation.groups_in_turn_order(queue.number, head.priority), in_main_list):
            if group not in seen:
                seen.add(group)
                yield group

    def _groups_in_main_list(self, queue: QueueRecord, head: Head) -> Iterator[bytes]:
        """Yield the group key of each message that is not yet sorted into its group, if round robin is in effect."""
        for block, offset in (
            self._blocks.blocks_from_head(queue.number, head) if self._rotation.is_active(queue) else ()
        ):
            yield from block.groups()[offset:]

    def counts_outside_rotation(self, queue: QueueRecord, head: Head) -> Counter[bytes]:
        """Return group key -> number of leasable messages, for the messages that the table TURNS does not count.

        These are the messages not yet sorted into groups, and the messages of the groups in the `FairSchedule`.
        """
        schedule = self._schedules.get(queue, head.priority)
        found = Counter(self._groups_in_main_list(queue, head))
        for group, scheduled in () if schedule is None else schedule.groups.items():
            found[group] += len(scheduled.numbers) + scheduled.in_subqueue
        return found

    def next_of_group(self, queue: QueueRecord, group: bytes, priority: int) -> MessageRange | None:
        """Return the group's next messages, among those that were already sorted into groups."""
        schedule = self._schedules.get(queue, priority)
        if schedule is not None and group in schedule.groups and schedule.groups[group].numbers:
            return next(self._schedules.ranges(queue, schedule, schedule.groups[group].numbers))[0]
        return next(self._subqueues.entries_of_group(queue, group, priority), None)

    def sizes(self, queue: QueueRecord, head: Head) -> Iterator[int]:
        """Yield the size of each message of a priority, in round-robin delivery order."""
        in_main_list: dict[bytes, list[int]] = {}
        for block, start in self._blocks.blocks_from_head(queue.number, head):
            for offset, group in enumerate(block.groups()[start:], start):
                in_main_list.setdefault(group, []).append(block.size(offset, 1))
        waiting = deque[Iterator[int]]()
        scheduled_sizes = self._schedules.sizes(queue, head.priority)
        for group in self._groups_in_turn_order(queue, head, in_main_list):
            last = in_main_list.get(group, ())
            waiting.append(
                chain(scheduled_sizes.get(group, ()), self._subqueues.sizes(queue, group, head.priority), last)
            )
            # Yields nothing for a group that is still in the round robin although it has no messages.
            yield from islice(waiting[-1], 1)
        while waiting:
            sizes = waiting.popleft()
            if (size := next(sizes, None)) is not None:
                yield size
                waiting.append(sizes)


def _by_group(groups: list[bytes], first: int, *, separately: bool) -> Iterable[tuple[bytes, Sequence[int]]]:
    """Return (group key, sequence numbers of its messages) for each group.

    With `separately`, return one pair for each message.
    """
    if separately:
        return [(group, [number]) for number, group in enumerate(groups, first)]
    if groups.count(groups[0]) == len(groups):
        return [(groups[0], range(first, first + len(groups)))]
    found: dict[bytes, list[int]] = {group: [] for group in groups}
    for number, group in enumerate(groups, first):
        found[group].append(number)
    return found.items()


@handles(NackToTail, weight=settle_weight)
def nack_to_tail(state: State, meta: Meta, command: NackToTail) -> tuple[Settled | Refused, list[Effect]]:
    subqueues = state.component(Subqueues)
    subqueues.requeue_at_tail = True
    result = nack(state, meta, command)
    subqueues.requeue_at_tail = False
    return result


def _ungrouped_count(queue: QueueRecord) -> int:
    """Return how many ready messages are not yet sorted into their groups."""
    return sum([head.unread + head.returned for head in queue.heads])


def _select_all(queue: QueueRecord) -> LeaseSelection:
    return LeaseSelection(queue.ready, sys.maxsize)


QUEUE_TIMER_HANDLERS[MIGRATION] = lambda step, queue, key: step.state.component(FairQueues).migrate_step(
    step, queue, key
)
TIMER_LOOKUPS[MIGRATION] = lambda state, value: (records.decode_int(value), state.wall_timers)
