"""The schedule of a fair queue: the groups that are served next, with their next messages, in one record per priority.

So a lease changes only one record, however many groups its messages belong to.

Groups are served in the order of the schedule, and then in the order of the rotation (`fair_rotation`), which is empty
unless there are many groups. The next messages of a group are listed in the schedule, and its later messages are in its
subqueue (`fair_subqueues`).

Owns the table FAIR_SCHEDULE. Invariant: each group with messages in a subqueue or in the schedule is either in the
schedule or in the rotation. Queues that limit groups have no schedule: all their groups are in the rotation.
"""

import sys
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import chain, islice

import msgspec

from raftq.queues import keys, records
from raftq.queues.blocks import Block
from raftq.queues.features.groups.fair_rotation import Rotation
from raftq.queues.features.groups.fair_subqueues import Subqueues, bits_of, subrange
from raftq.queues.features.groups.tables import ELIGIBLE
from raftq.queues.hooks import Feature
from raftq.queues.keys import table
from raftq.queues.lease_selection import LeaseSelection
from raftq.queues.records import MessageRange, QueueRecord
from raftq.queues.state import State

#: Table: (queue, priority, 0) -> FairSchedule.
FAIR_SCHEDULE = table(b"7", cleanup_order=46)

#: Maximum number of groups in a schedule record. Further groups wait in the table ROTATION.
GROUPS_MAX = 64
#: Maximum number of messages listed in a schedule record. Further new messages go to their groups' subqueues.
NUMBERS_MAX = 2_000
#: Number of a group's waiting messages that are moved at a time from the group's own list (its subqueue) into the
#: `FairSchedule` record, from which leases are served.
PREFETCH_COUNT = 16

_CACHE_MAX = 10_000


class ScheduledGroup(msgspec.Struct, array_like=True, gc=False):
    """A group in the schedule, with the sequence numbers of its next messages."""

    numbers: list[int]
    #: Number of further messages in the group's subqueue, which come after `numbers`.
    in_subqueue: int = 0


class FairSchedule(MessageRange, array_like=True, gc=False):
    """The groups and messages of one priority that a fair queue serves next.

    `count` is the number of messages listed here. The record is a `MessageRange` so that it can be read like other
    records of ready messages: `block` and `first` identify the oldest storage block that contains a listed message.
    """

    #: For each storage block (a record of many messages), by its first sequence number: how many of its messages are
    #: listed here. These messages were never leased, and their blocks are in the table BLOCK.
    count_by_block: dict[int, int] = {}
    #: The scheduled groups by group key, in the order in which they are served.
    groups: dict[bytes, ScheduledGroup] = {}
    #: Number of further groups that wait in the table ROTATION.
    in_rotation: int = 0

    def next_numbers(self, maximum: int) -> list[int]:
        """Return up to `maximum` sequence numbers in round-robin order: the first message of each group, then the
        second of each, and so on. Stop at the first message that is still in a subqueue.
        """
        offset = self._whole_rounds(maximum)
        found = list(
            chain.from_iterable(
                islice(zip(*[scheduled.numbers for scheduled in self.groups.values()], strict=False), offset)
            )
        )
        while len(found) < maximum:
            before = len(found)
            for scheduled in self.groups.values():
                if offset < len(scheduled.numbers):
                    found.append(scheduled.numbers[offset])
                elif scheduled.in_subqueue:
                    return found[:maximum]
            if len(found) == before:
                break
            offset += 1
        return found[:maximum]

    def _whole_rounds(self, maximum: int) -> int:
        """Return how many complete round-robin rounds can be served from the listed messages, with at most `maximum`
        messages in total.
        """
        return min([maximum // len(self.groups), *[len(scheduled.numbers) for scheduled in self.groups.values()]])

    def serve(self, count: int) -> None:
        """Remove the first `count` messages in the order of `next_numbers`, because they were leased."""
        if rounds := self._whole_rounds(count):
            count -= rounds * len(self.groups)
            for group, scheduled in list(self.groups.items()):
                del scheduled.numbers[:rounds]
                if not (scheduled.numbers or scheduled.in_subqueue):
                    del self.groups[group]
        while count:
            for group in list(islice(self.groups, count)):
                del self.groups[group].numbers[0]
                self.rotate(group)
                count -= 1

    def rotate(self, group: bytes) -> None:
        """Move a group that was just served to the end of the schedule, or drop it if it has no more messages."""
        if (scheduled := self.groups.pop(group)).numbers or scheduled.in_subqueue:
            self.groups[group] = scheduled

    def adjust_count(self, message_range: MessageRange, count: int) -> None:
        """Record that `count` messages were added to the schedule, or removed if `count` is negative.

        `message_range` only identifies the storage block that contains them.
        """
        self.count += count
        self.count_by_block[message_range.block] = self.count_by_block.get(message_range.block, 0) + count
        if not self.count_by_block[message_range.block]:
            del self.count_by_block[message_range.block]


decode_schedule = msgspec.msgpack.Decoder(FairSchedule).decode


class FairSchedules:
    def __init__(self, state: State, owner: Feature) -> None:
        """`owner` is the feature whose `on_flush` hook calls `flush`."""
        self._txn = state.txn
        self._blocks = state.blocks
        self._hooks = state.hooks
        self._owner = owner
        self._subqueues = state.component(Subqueues)
        self._rotation = state.component(Rotation)
        #: Recently used schedules by key, and the schedules that the current command has changed.
        self._cache: dict[bytes, FairSchedule | None] = {}
        self._changed: dict[bytes, FairSchedule] = {}

    def get(self, queue: QueueRecord, priority: int) -> FairSchedule | None:
        key = schedule_key(queue, priority)
        if key not in self._cache:
            value = self._txn.get(key)
            self._cache[key] = None if value is None else decode_schedule(value)
        schedule = self._cache[key]
        return schedule if schedule is not None and (schedule.groups or schedule.in_rotation) else None

    def _get_for_update(self, queue: QueueRecord, priority: int) -> FairSchedule:
        """Return the schedule of a priority for changes, and create it if needed. `flush` writes it."""
        key = schedule_key(queue, priority)
        schedule = self.get(queue, priority) or FairSchedule(priority, 0, False, 0, 0, 0, 0, 0, 0)
        if not self._changed:
            self._hooks.pending_flush.append(self._owner)
        self._cache[key] = self._changed[key] = schedule
        return schedule

    def flush(self) -> None:
        """Write the schedules that the current command has changed."""
        for key, schedule in self._changed.items():
            if schedule.groups or schedule.in_rotation:
                schedule.block = schedule.first = min(schedule.count_by_block, default=0)
                self._txn.put(key, records.encode(schedule))
            else:
                self._txn.delete(key)
                self._cache[key] = None
        self._changed.clear()
        if len(self._cache) > _CACHE_MAX:
            self._cache.clear()

    # Adding and removing leasable messages

    def add(
        self, queue: QueueRecord, group: bytes, message_range: MessageRange, numbers: Sequence[int], *, is_new: bool
    ) -> None:
        """Add the messages with the sequence numbers `numbers`, which lie within `message_range`, to their group.

        `is_new` says that they come after all other messages of their priority.
        """
        count = len(numbers)
        schedule = self._get_for_update(queue, message_range.priority)
        scheduled = schedule.groups.get(group)
        if scheduled is None and (schedule.in_rotation or len(schedule.groups) >= GROUPS_MAX):
            self._subqueues.put(queue, group, message_range, numbers[0], bits_of(numbers))
            schedule.in_rotation += self._rotation.add(queue.number, message_range.priority, group, count)
            return
        if scheduled is None:
            scheduled = schedule.groups[group] = ScheduledGroup([])
        if is_new and not scheduled.in_subqueue and schedule.count + count <= NUMBERS_MAX:
            scheduled.numbers += numbers
            schedule.adjust_count(message_range, count)
            return
        if not is_new:
            self._spill_group(queue, schedule, group, scheduled)
        self._subqueues.put(queue, group, message_range, numbers[0], bits_of(numbers))
        scheduled.in_subqueue += count

    def on_removed_out_of_turn(self, queue: QueueRecord, group: bytes, priority: int, count: int) -> None:
        """Update a group's count of waiting messages after `count` of them were removed other than by a round-robin
        lease, for example by a deletion.
        """
        schedule = self._get_for_update(queue, priority)
        if group not in schedule.groups:
            schedule.in_rotation -= self._rotation.remove(queue.number, priority, group, count)
            return
        schedule.groups[group].in_subqueue -= count
        if not schedule.groups[group].in_subqueue:
            del schedule.groups[group]

    def spill_to_subqueues(self, queue: QueueRecord, group: bytes | None = None) -> None:
        """Move the messages that are listed to be served next back to their groups' own lists of waiting messages
        (subqueues). If `group` is None, do this for all groups.
        """
        for head in queue.heads:
            schedule = self.get(queue, head.priority)
            for name, scheduled in () if schedule is None else schedule.groups.items():
                if scheduled.numbers and group in (None, name):
                    self._spill_group(queue, self._get_for_update(queue, head.priority), name, scheduled)

    def _spill_group(self, queue: QueueRecord, schedule: FairSchedule, group: bytes, scheduled: ScheduledGroup) -> None:
        for message_range in [found for found, _ in self.ranges(queue, schedule, scheduled.numbers)]:
            self._subqueues.put(queue, group, message_range, message_range.first, (1 << message_range.count) - 1)
            schedule.adjust_count(message_range, -message_range.count)
        scheduled.in_subqueue += len(scheduled.numbers)
        scheduled.numbers = []

    def dissolve(self, queue: QueueRecord) -> None:
        """Return the scheduled groups to the rotation. A queue with `max_leased_per_group` has no schedules."""
        for head in queue.heads:
            if self.get(queue, head.priority) is None:
                continue
            schedule = self._get_for_update(queue, head.priority)
            for group, scheduled in schedule.groups.items():
                self._spill_group(queue, schedule, group, scheduled)
                self._rotation.add(queue.number, head.priority, group, scheduled.in_subqueue)
            schedule.groups = {}
            schedule.in_rotation = 0

    def rebuild(self, queue: QueueRecord, priority: int) -> None:
        """Recount the messages of each group and rebuild the round robin of a priority, after a lease found a group
        with fewer messages than counted.

        This reads the waiting messages of all groups. Machine version 10 could leave counts in the rotation that are
        too high (see `fair_rotation`). If `max_leased_per_group` was then removed, the counts in the schedule are wrong
        too, and only that case needs a rebuild.
        """
        schedule = self._get_for_update(queue, priority)
        for group, scheduled in schedule.groups.items():
            self._spill_group(queue, schedule, group, scheduled)
        self._rotation.drop_all(queue.number, priority)
        counts = self._subqueues.counts(queue, priority)
        if queue.key in self._rotation.fair_queues:
            counts.update(group for _, group in self._txn.scan(*keys.priority_bounds(ELIGIBLE, queue.number, priority)))
        for group, count in counts.items():
            self._rotation.add(queue.number, priority, group, count)
        schedule.groups = {}
        schedule.in_rotation = len(counts) if queue.settings.max_leased_per_group is None else 0

    # Leasing

    def take(self, queue: QueueRecord, priority: int, selection: LeaseSelection) -> None:
        """Choose messages for a lease round robin, and add them to `selection`: the first message of each group, then
        the second of each, and so on.
        """
        schedule = self._get_for_update(queue, priority)
        while not selection.full and (
            schedule.groups or self._refill_from_rotation(queue, schedule, selection.count_left)
        ):
            group, scheduled = next(iter(schedule.groups.items()))
            maximum = 1 if schedule.in_rotation else selection.count_left
            if not scheduled.numbers and not schedule.in_rotation and len(schedule.groups) > 1:
                self._prefetch(queue, schedule, group, scheduled, maximum)
            if scheduled.numbers:
                taken = self._take_scheduled(queue, schedule, selection, maximum)
            else:
                taken = self._take_from_subqueue(
                    queue, schedule, group, scheduled, selection, maximum if len(schedule.groups) == 1 else 1
                )
            if schedule.in_rotation and taken and group in schedule.groups:
                self._spill_group(queue, schedule, group, scheduled)
                schedule.in_rotation += self._rotation.add(queue.number, priority, group, scheduled.in_subqueue)
                del schedule.groups[group]

    def _refill_from_rotation(self, queue: QueueRecord, schedule: FairSchedule, maximum: int) -> bool:
        """Move the next groups from the table ROTATION, where groups wait that did not fit, into the schedule record.

        Move all of them if they fit, else at most `maximum`. Return whether there were any.
        """
        if schedule.in_rotation < 0:
            self.rebuild(queue, schedule.priority)
        count = schedule.in_rotation if schedule.in_rotation <= GROUPS_MAX else min(maximum, GROUPS_MAX)
        schedule.groups = {
            group: ScheduledGroup([], remaining)
            for group, remaining in self._rotation.take(queue.number, schedule.priority, count)
        }
        schedule.in_rotation -= count
        return bool(schedule.groups)

    def _prefetch(
        self, queue: QueueRecord, schedule: FairSchedule, group: bytes, scheduled: ScheduledGroup, maximum: int
    ) -> None:
        """Move a group's next messages from its subqueue into the schedule.

        Stop at the first message that was delivered before or is stored in SIDE_BLOCK, the table for blocks that are
        not leased in enqueue order.
        """
        wanted = PREFETCH_COUNT * max(maximum // len(schedule.groups), 1)
        for entry in self._subqueues.entries_of_group(queue, group, schedule.priority):
            if len(scheduled.numbers) >= wanted or entry.deliveries or entry.failures or entry.in_side_table:
                break
            remaining = entry.bitmap()
            before = len(scheduled.numbers)
            while remaining and len(scheduled.numbers) < wanted:
                scheduled.numbers.append(entry.first + (remaining & -remaining).bit_length() - 1)
                remaining &= remaining - 1
            self._subqueues.remove(queue, group, entry)
            self._subqueues.put(queue, group, entry, entry.first, remaining)
            schedule.adjust_count(entry, len(scheduled.numbers) - before)
        scheduled.in_subqueue -= len(scheduled.numbers)

    def _take_scheduled(
        self, queue: QueueRecord, schedule: FairSchedule, selection: LeaseSelection, maximum: int
    ) -> int:
        taken = 0
        for message_range, block in self.ranges(queue, schedule, schedule.next_numbers(maximum)):
            if count := selection.count_fitting(block, message_range.first - message_range.block, message_range.count):
                fitting = (
                    message_range
                    if count == message_range.count
                    else subrange(message_range, message_range.first, count, block)
                )
                selection.add(fitting, message_range.count, block)
                schedule.adjust_count(message_range, -count)
                taken += count
            if selection.full:
                break
        schedule.serve(taken)
        return taken

    def _take_from_subqueue(
        self,
        queue: QueueRecord,
        schedule: FairSchedule,
        group: bytes,
        scheduled: ScheduledGroup,
        selection: LeaseSelection,
        maximum: int,
    ) -> int:
        entry = next(self._subqueues.entries_of_group(queue, group, schedule.priority), None)
        if entry is None:
            self.rebuild(queue, schedule.priority)
            return 0
        if taken := self._subqueues.take(queue, group, entry, selection, maximum):
            scheduled.in_subqueue -= taken
            schedule.rotate(group)
        return taken

    # Read-only queries

    def ready_ranges(self, queue: QueueRecord, priority: int, number: int) -> Iterator[MessageRange]:
        """Yield the messages listed in the schedule, in order of sequence number from `number` on."""
        if (schedule := self.get(queue, priority)) is not None:
            numbers = sorted(
                [
                    candidate
                    for scheduled in schedule.groups.values()
                    for candidate in scheduled.numbers
                    if candidate >= number
                ]
            )
            yield from (message_range for message_range, _ in self.ranges(queue, schedule, numbers))

    def sizes(self, queue: QueueRecord, priority: int) -> dict[bytes, Iterator[int]]:
        """Return the sizes of the messages listed in the schedule, by group."""
        if (schedule := self.get(queue, priority)) is None:
            return {}
        firsts = sorted(schedule.count_by_block)

        def of(numbers: Sequence[int]) -> Iterator[int]:
            for number in numbers:
                first = firsts[bisect_right(firsts, number) - 1]
                yield self._blocks.get(keys.position_key(keys.BLOCK, queue.number, priority, first)).size(
                    number - first, 1
                )

        return {group: of(scheduled.numbers) for group, scheduled in schedule.groups.items()}

    def ranges(
        self, queue: QueueRecord, schedule: FairSchedule, numbers: Sequence[int]
    ) -> Iterator[tuple[MessageRange, Block]]:
        """Yield the messages with these sequence numbers in the given order, as runs of consecutive messages, each with
        the storage block that contains it.
        """
        firsts = [*sorted(schedule.count_by_block), sys.maxsize]
        begin = 0
        while begin < len(numbers):
            number = numbers[begin]
            end = begin + 1
            offset = bisect_right(firsts, number)
            first = firsts[offset - 1]
            border = firsts[offset]
            while end < len(numbers) and numbers[end] == number + end - begin < border:
                end += 1
            block = self._blocks.get(keys.position_key(keys.BLOCK, queue.number, schedule.priority, first))
            size = block.size(number - first, end - begin)
            yield MessageRange(schedule.priority, first, False, block.count, number, end - begin, size, 0, 0), block
            begin = end


def schedule_key(queue: QueueRecord, priority: int) -> bytes:
    return keys.position_key(FAIR_SCHEDULE, queue.number, priority, 0)
