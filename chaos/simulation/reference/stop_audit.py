"""Checks the tables of `strict_order`: the stops of groups, and the places of returned messages."""

from collections.abc import Mapping

from raftq.queues import keys, records
from raftq.queues.features.groups import stops
from raftq.queues.features.groups.stops import PLACE, STOP, STOPPED_GROUP
from raftq.queues.invariants import raise_invariant_broken
from raftq.queues.records import QueueRecord
from raftq.replication.state_machine import Tables


def check_stops(txn: Tables, queue: QueueRecord) -> None:
    """Check that STOPPED_GROUP lists and counts exactly the groups that have stops."""
    expected = {}
    for key, value in _records(txn, STOP, queue.ids_number).items():
        group, number = stops.parse_message_key(key)
        stop = stops.decode_stop(value)
        if not group or not 0 < stop.place <= stop.position[2] == number < queue.next_number:
            raise_invariant_broken(f"{stop} is stored as message {number} of group {group!r} in {queue.key}")
        expected[stops.group_prefix(STOPPED_GROUP, queue.ids_number, group)] = records.EMPTY

    if expected:
        expected[keys.queue_prefix(STOPPED_GROUP, queue.ids_number)] = records.encode(len(expected))
    if (found := _records(txn, STOPPED_GROUP, queue.ids_number)) != expected:
        raise_invariant_broken(f"stopped groups of {queue.key}: found {found}, expected {expected}")


def checked_places(txn: Tables, queue: QueueRecord, groups: Mapping[int, bytes]) -> dict[int, int]:
    """Return the places by sequence number. `groups` has the group key of each live message that has one."""
    places = {}
    for key, value in _records(txn, PLACE, queue.number).items():
        group, number = stops.parse_message_key(key)
        places[number] = records.decode_int(value)
        if groups.get(number) != group or not 0 < places[number] < number:
            raise_invariant_broken(f"message {number} of group {group!r} in {queue.key} cannot have {places[number]}")
    return places


def _records(txn: Tables, table: bytes, number: int) -> dict[bytes, bytes]:
    return dict(txn.scan(keys.queue_prefix(table, number), keys.queue_prefix(table, number + 1)))
