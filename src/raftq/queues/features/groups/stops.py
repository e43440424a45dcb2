"""The records of `strict_order`: the stops of groups, and the places of failed messages that have returned.

Owns the tables STOP, STOPPED_GROUP and PLACE. Invariants: a group is in STOPPED_GROUP exactly while it has a record in
STOP, and each record in PLACE belongs to a live message. Whether a group has stopped takes one lookup, so the other
groups of its queue never scan.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final

import msgspec

from raftq.queues import keys, records
from raftq.queues.features.groups import tables
from raftq.queues.features.groups.tables import GROUP_END
from raftq.queues.features.results import queues_in
from raftq.queues.keys import table
from raftq.queues.records import MessagePosition, QueueRecord
from raftq.queues.state import State

#: Table: (queue, key length, group key) -> empty. The queue's prefix alone -> the number of its stopped groups.
STOPPED_GROUP = table(b"\xc4", cleanup_order=196, survives_purge=True)
#: Table: (queue, key length, group key, sequence number) -> StopRecord.
STOP = table(b"\xc5", cleanup_order=197, survives_purge=True)
#: Table: (queue, key length, group key, sequence number) -> the place of a returned message: the sequence number by
#: which its group sorts it.
PLACE = table(b"\xc6", cleanup_order=198)

#: Maximum number of groups whose lookup is cached. Each job of a queue with stops needs it eight times.
LOOKUPS_CACHED_MAX: Final = 4_096
_NUMBER_BYTES: Final = 8


class StopRecord(msgspec.Struct, array_like=True, gc=False):
    """A message that has left its group as a dead letter, or was discarded."""

    position: MessagePosition
    #: The sequence number by which its group has sorted it.
    place: int
    since_ms: int


decode_stop = msgspec.msgpack.Decoder(StopRecord).decode


def group_prefix(prefix: bytes, queue: int, group: bytes) -> bytes:
    return b"%b%c%b" % (keys.queue_prefix(prefix, queue), len(group), group)


def message_key(prefix: bytes, queue: int, group: bytes, number: int) -> bytes:
    """Return a key of STOP or PLACE."""
    return group_prefix(prefix, queue, group) + number.to_bytes(_NUMBER_BYTES, "big")


def parse_message_key(key: bytes) -> tuple[bytes, int]:
    """Return the group key and the sequence number in a key of STOP or PLACE."""
    return tables.group_of(key)[:-_NUMBER_BYTES], int.from_bytes(key[-_NUMBER_BYTES:], "big")


def _group_bounds(prefix: bytes, queue: int, group: bytes) -> tuple[bytes, bytes]:
    low = group_prefix(prefix, queue, group)
    return low, low + GROUP_END * (_NUMBER_BYTES + 1)


class Stops:
    """The stops are stored under their queue's original number, so they survive a purge."""

    def __init__(self, state: State) -> None:
        self._txn = state.txn
        #: Original numbers of the queues that may have stops.
        self.queues = set(queues_in(state.txn, STOPPED_GROUP))
        #: (original number of a queue, group) -> whether it has stopped. Only `add` and `remove` change that while the
        #: queue exists, and no later queue gets its number.
        self._lookups: dict[tuple[int, bytes], bool] = {}

    def is_stopped(self, queue: QueueRecord, group: bytes) -> bool:
        number = queue.ids_number
        if number not in self.queues:
            return False

        is_stopped = self._lookups.get((number, group))
        if is_stopped is None:
            if len(self._lookups) >= LOOKUPS_CACHED_MAX:
                self._lookups.clear()
            is_stopped = self._txn.get(group_prefix(STOPPED_GROUP, number, group)) is not None
            self._lookups[number, group] = is_stopped
        return is_stopped

    def count(self, queue: QueueRecord) -> int:
        """Return the number of stopped groups."""
        if queue.ids_number not in self.queues:
            return 0

        value = self._txn.get(keys.queue_prefix(STOPPED_GROUP, queue.ids_number))
        return 0 if value is None else records.decode_int(value)

    def groups(self, queue: QueueRecord, after: bytes = b"") -> Iterator[bytes]:
        """Yield the stopped groups after the group `after`, short keys first."""
        low = group_prefix(STOPPED_GROUP, queue.ids_number, after) + b"\0"
        return map(tables.group_of, self._txn.keys(low, keys.queue_prefix(STOPPED_GROUP, queue.ids_number + 1)))

    def first(self, queue: QueueRecord, group: bytes) -> StopRecord:
        """Return the stop with the lowest sequence number. The group must have stopped."""
        _, value = next(iter(self._txn.scan(*_group_bounds(STOP, queue.ids_number, group))))
        return decode_stop(value)

    def find(self, queue: QueueRecord, group: bytes, number: int) -> StopRecord | None:
        value = self._txn.get(message_key(STOP, queue.ids_number, group, number))
        return None if value is None else decode_stop(value)

    def numbers(self, queue: QueueRecord, group: bytes, limit: int) -> list[int]:
        """Return the sequence numbers of the group's first stops."""
        found = islice(self._txn.keys(*_group_bounds(STOP, queue.ids_number, group)), limit)
        return [parse_message_key(key)[1] for key in found]

    def add(self, queue: QueueRecord, group: bytes, stop: StopRecord) -> None:
        self._txn.put(message_key(STOP, queue.ids_number, group, stop.position[2]), records.encode(stop))
        if not self.is_stopped(queue, group):
            self._txn.put(group_prefix(STOPPED_GROUP, queue.ids_number, group), records.EMPTY)
            self._lookups.pop((queue.ids_number, group), None)
            self._set_count(queue, self.count(queue) + 1)

    def remove(self, queue: QueueRecord, group: bytes, numbers: list[int]) -> None:
        """Remove the stops with these sequence numbers, which must exist."""
        for number in numbers:
            self._txn.delete(message_key(STOP, queue.ids_number, group, number))

        if numbers and not self.numbers(queue, group, 1):
            self._txn.delete(group_prefix(STOPPED_GROUP, queue.ids_number, group))
            self._lookups.pop((queue.ids_number, group), None)
            self._set_count(queue, self.count(queue) - 1)

    def _set_count(self, queue: QueueRecord, count: int) -> None:
        key = keys.queue_prefix(STOPPED_GROUP, queue.ids_number)
        if count:
            self._txn.put(key, records.encode(count))
            self.queues.add(queue.ids_number)
        else:
            self._txn.delete(key)
            self.queues.discard(queue.ids_number)


class Places:
    def __init__(self, state: State) -> None:
        self._txn = state.txn
        self._hooks = state.hooks
        #: Numbers of the queues that may have places.
        self.queues = set(queues_in(state.txn, PLACE))

    def find(self, queue: QueueRecord, group: bytes, number: int) -> int | None:
        if queue.number not in self.queues:
            return None

        value = self._txn.get(message_key(PLACE, queue.number, group, number))
        return None if value is None else records.decode_int(value)

    def has_any(self, queue: QueueRecord, group: bytes) -> bool:
        return queue.number in self.queues and any(self._txn.keys(*_group_bounds(PLACE, queue.number, group)))

    def groups(self, queue: QueueRecord) -> Iterator[bytes]:
        """Yield the group of each message that has a place."""
        low = keys.queue_prefix(PLACE, queue.number)
        for key in self._txn.keys(low, keys.queue_prefix(PLACE, queue.number + 1)):
            yield parse_message_key(key)[0]

    def add(self, queue: QueueRecord, group: bytes, number: int, place: int) -> None:
        self._txn.put(message_key(PLACE, queue.number, group, number), records.encode(place))
        self.queues.add(queue.number)
        self._hooks.by_queue.pop(queue.number, None)

    def remove(self, queue: QueueRecord, group: bytes, number: int) -> None:
        self._txn.delete(message_key(PLACE, queue.number, group, number))
        if not any(self.groups(queue)):
            self.queues.discard(queue.number)
