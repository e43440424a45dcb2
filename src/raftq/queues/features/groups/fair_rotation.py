"""The round-robin order of a fair queue: each priority has a rotation of the groups that have leasable messages.

A group joins at the end when its first message becomes leasable, moves to the end with each lease, and leaves when it
has no leasable message left. So the cost does not depend on the number of groups. Messages without a group key form one
group, with the key b"". `fair_schedule` takes the groups that are served next out of the rotation.

Owns the tables ROTATION and TURNS. Invariant: a group has one record in ROTATION for each priority listed in its record
in TURNS, which counts its leasable messages.

Surplus turns: before `versions.EXACT_TURNS`, a group that was emptied while a changed limit was being applied kept its
turn. So tables that version 10 wrote may count messages that do not exist, even after the switch to version 11. They
never count too few. A lease that reaches such a surplus turn corrects it, in every version: release 0.4.0 raised an
exception there, so no released result changes.
"""

from collections.abc import Iterator
from itertools import islice

import msgspec

from raftq.queues import keys, records
from raftq.queues.features.groups.tables import GroupRecord
from raftq.queues.features.queue_options import QueueOptions
from raftq.queues.keys import table
from raftq.queues.records import QueueRecord
from raftq.queues.state import State
from raftq.queues.timer_index import FirstKeyCaches

#: Table: (queue, priority, turn number) -> group key. The group with the lowest turn number is served next.
ROTATION = table(b"1", cleanup_order=40)
#: Table: (queue, key length, group key) -> list[Turn]: the group's place in the round robin and its message count, for
#: each priority.
TURNS = table(b"2", cleanup_order=41)


#: Turn numbers order the groups in the round robin. Each log entry assigns them upwards from its index times this
#: value, so this is how many one entry can use.
_TURNS_PER_ENTRY = 1 << 24


class Turn(msgspec.Struct, array_like=True, gc=False):
    """A group's entry in the round-robin rotation of one priority."""

    priority: int
    #: Sort key: a group with a lower turn number is served earlier. No two turn numbers are equal.
    turn: int
    #: Number of the group's leasable messages of this priority.
    count: int


decode_turns = msgspec.msgpack.Decoder(list[Turn]).decode


class Rotation:
    def __init__(self, state: State) -> None:
        self._txn = state.txn
        self._cluster = state.cluster
        #: Keys of the fair queues.
        self.fair_queues = state.component(QueueOptions).by_name["fair"]
        #: Numbers of the queues that became fair, and still have messages to migrate into their groups.
        self.migrating: set[int] = set()
        self._first_keys = FirstKeyCaches(state.txn, ROTATION)
        #: The highest turn number assigned so far.
        self._last_turn = 0

    def is_active(self, queue: QueueRecord) -> bool:
        """Return whether the queue serves its groups round robin now.

        In a queue that becomes fair, this starts once all its messages are sorted into their groups.
        """
        return queue.key in self.fair_queues and queue.regroup_due_ms is None and queue.number not in self.migrating

    def first(self, queue: int, priority: int) -> bytes | None:
        """Return the ROTATION key of the group that is served next."""
        return self._first_keys.of(queue, priority).get()

    def group_at(self, key: bytes) -> bytes:
        group = self._txn.get(key)
        assert group is not None, key
        return group

    def groups_in_turn_order(self, queue: int, priority: int) -> Iterator[bytes]:
        """Yield the groups in the order in which they will be served."""
        if (first := self.first(queue, priority)) is not None:
            yield self.group_at(first)
            for _, group in self._txn.scan(first + b"\0", keys.priority_bounds(ROTATION, queue, priority)[1]):
                yield group

    def take(self, queue: int, priority: int, count: int) -> list[tuple[bytes, int]]:
        """Remove the next `count` groups from the rotation. Return each group with its number of leasable messages."""
        found = []
        for group in list(islice(self.groups_in_turn_order(queue, priority), count)):
            remaining = sum(
                [
                    group_turn.count
                    for group_turn in self._read(turns_key(queue, group))
                    if group_turn.priority == priority
                ]
            )
            self.remove(queue, priority, group, remaining)
            found.append((group, remaining))
        return found

    def add(self, queue: int, priority: int, group: bytes, count: int) -> bool:
        """Record that `count` more messages of the group are leasable. Return whether the group joined the rotation."""
        key = turns_key(queue, group)
        turns = self._read(key)
        existing = next((group_turn for group_turn in turns if group_turn.priority == priority), None)
        if existing is None:
            turns.append(Turn(priority, self._append(queue, priority, group), count))
        else:
            existing.count += count
        self._txn.put(key, records.encode(turns))
        return existing is None

    def remove(self, queue: int, priority: int, group: bytes, count: int, *, served: bool = False) -> bool:
        """Record that `count` messages of the group are no longer leasable. Return whether the group left the rotation.

        `served` says that the messages were leased in the group's turn, so the group moves to the end.
        """
        key = turns_key(queue, group)
        turns = self._read(key)
        for group_turn in turns:
            if group_turn.priority != priority:
                continue
            group_turn.count -= count
            if served or not group_turn.count:
                rotation_key = keys.position_key(ROTATION, queue, priority, group_turn.turn)
                self._txn.delete(rotation_key)
                self._first_keys.of(queue, priority).on_remove(rotation_key)
            if group_turn.count and served:
                group_turn.turn = self._append(queue, priority, group)
        remaining = [group_turn for group_turn in turns if group_turn.count]
        if remaining:
            self._txn.put(key, records.encode(remaining))
        else:
            self._txn.delete(key)
        return len(remaining) < len(turns)

    def clear(self, queue: int, group: bytes) -> None:
        """Remove the group from the rotations of all priorities."""
        for group_turn in self._read(turns_key(queue, group)):
            self.remove(queue, group_turn.priority, group, group_turn.count)

    def drop(self, queue: int, priority: int, group: bytes) -> None:
        """Remove the group from the rotation of one priority."""
        for group_turn in self._read(turns_key(queue, group)):
            if group_turn.priority == priority:
                self.remove(queue, priority, group, group_turn.count)

    def drop_all(self, queue: int, priority: int) -> None:
        """Remove all groups from the rotation of one priority."""
        for group in list(self.groups_in_turn_order(queue, priority)):
            self.drop(queue, priority, group)

    def groups(self, queue: int, limit: int, after: str | None) -> list[tuple[str, GroupRecord]]:
        """Return (group key, record) for up to `limit` groups after the group `after`.

        Only `eligible` is set in each record: the group's number of leasable messages.
        """
        low = keys.queue_prefix(TURNS, queue) if after is None else turns_key(queue, after.encode()) + b"\0"
        found = islice(self._txn.scan(low, keys.queue_prefix(TURNS, queue + 1)), limit)
        return [
            (
                key[keys.QUEUE_PREFIX_BYTES + 1 :].decode(),
                GroupRecord(eligible=sum(group_turn.count for group_turn in decode_turns(value))),
            )
            for key, value in found
        ]

    def _read(self, key: bytes) -> list[Turn]:
        value = self._txn.get(key)
        return [] if value is None else decode_turns(value)

    def _append(self, queue: int, priority: int, group: bytes) -> int:
        """Append the group to the rotation, and return its turn number.

        Turn numbers derive from the log index, so they are equal on all nodes.
        """
        turn = self._last_turn = max(self._last_turn + 1, self._cluster.index * _TURNS_PER_ENTRY)
        rotation_key = keys.position_key(ROTATION, queue, priority, turn)
        self._txn.put(rotation_key, group)
        self._first_keys.of(queue, priority).on_add(rotation_key)
        return turn


def turns_key(queue: int, group: bytes) -> bytes:
    return b"%b%c%b" % (keys.queue_prefix(TURNS, queue), len(group), group)
