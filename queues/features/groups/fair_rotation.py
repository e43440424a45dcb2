"""The order in which the groups of a fair queue are served: each priority has a ring of those that can be leased.
`rounds` takes out those that are served next.

A group joins at the end when its first message can be leased, moves to the end with each lease, and leaves when none is
left. So the cost does not depend on the number of groups. Messages without a group key are one group, with the key b"".

Owns the tables RING and TURNS. Invariant: a group has one record in RING for each priority in its record in TURNS,
which counts its messages that can be leased.

Before `EXACT_TURNS_VERSION`, a group that was emptied while a changed limit was being applied kept its turn. So tables
that version 10 has written may count messages that do not exist, also after the switch. They never count too few. A
lease that reaches such a surplus turn corrects it, in every version: 0.4.0 raised there, so no released result changes.
"""

from __future__ import annotations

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

#: queue priority turn -> group key
ROTATION = table(b"1", cleanup_order=40)
#: queue length group key -> list[Turn]
TURNS = table(b"2", cleanup_order=41)

#: From this machine version on, a group without messages always loses its turns.
EXACT_TURNS_VERSION = 11

#: The turns of one entry of the log.
_TURNS_PER_ENTRY = 1 << 24


class Turn(msgspec.Struct, array_like=True, gc=False):
    """A group in the ring of one priority."""

    priority: int
    #: A group with a lower turn is served earlier. No two turns are equal.
    turn: int
    #: Messages that can be leased.
    count: int


decode_turns = msgspec.msgpack.Decoder(list[Turn]).decode


class Rotation:
    def __init__(self, state: State) -> None:
        self._txn, self._cluster = state.txn, state.cluster
        #: Keys of the fair queues.
        self.fair_queues = state.component(QueueOptions).fair_queues
        #: Numbers of the queues that became fair, and do not have all of their messages in groups yet.
        self.migrating: set[int] = set()
        self._first_keys = FirstKeyCaches(state.txn, ROTATION)
        #: The last turn.
        self._last_turn = 0

    def is_active(self, queue: QueueRecord) -> bool:
        """Return whether groups take turns now. In a queue that becomes fair, the order changes when all of its
        messages are in their groups."""
        return queue.key in self.fair_queues and queue.regroup_due_ms is None and queue.number not in self.migrating

    def first(self, queue: int, priority: int) -> bytes | None:
        """Return the key in RING of the group whose turn it is."""
        return self._first_keys.of(queue, priority).get()

    def group_at(self, key: bytes) -> bytes:
        group = self._txn.get(key)
        assert group is not None, key
        return group

    def groups_in_turn_order(self, queue: int, priority: int) -> Iterator[bytes]:
        """Yield the groups in the order of their turns."""
        if (first := self.first(queue, priority)) is not None:
            yield self.group_at(first)
            for _, group in self._txn.scan(first + b"\0", keys.priority_bounds(ROTATION, queue, priority)[1]):
                yield group

    def take(self, queue: int, priority: int, count: int) -> list[tuple[bytes, int]]:
        """Take out the next groups. Return how many messages of each can be leased."""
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
        """`count` more messages of the group can be leased. Return whether it joins."""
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
        """`count` messages of the group cannot be leased any more. served: they were leased, and it was the group's
        turn. Return whether it leaves."""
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
        """Take the group out of all rings."""
        for group_turn in self._read(turns_key(queue, group)):
            self.remove(queue, group_turn.priority, group, group_turn.count)

    def drop(self, queue: int, priority: int, group: bytes) -> None:
        """Take the group out of the ring of one priority."""
        for group_turn in self._read(turns_key(queue, group)):
            if group_turn.priority == priority:
                self.remove(queue, priority, group, group_turn.count)

    def drop_all(self, queue: int, priority: int) -> None:
        """Empty the ring of one priority."""
        for group in list(self.groups_in_turn_order(queue, priority)):
            self.drop(queue, priority, group)

    def groups(self, queue: int, limit: int, after: str | None) -> list[tuple[str, GroupRecord]]:
        """Return how many messages of each group can be leased, from the group after that one on."""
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
        """Put the group at the end, and return its turn. Turns follow from the log, so they are equal on all nodes."""
        turn = self._last_turn = max(self._last_turn + 1, self._cluster.index * _TURNS_PER_ENTRY)
        rotation_key = keys.position_key(ROTATION, queue, priority, turn)
        self._txn.put(rotation_key, group)
        self._first_keys.of(queue, priority).on_add(rotation_key)
        return turn


def turns_key(queue: int, group: bytes) -> bytes:
    return b"%b%c%b" % (keys.queue_prefix(TURNS, queue), len(group), group)
