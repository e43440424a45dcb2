"""Rebuilds a purged or deleted queue from its archived remains, as the `QueueCopy` that a restore takes.

The remains are table records. They are put into tables in memory, from which the code that exports a queue from a
backup reads them. This takes time and memory in proportion to the purge: do not call it in the event loop of a node.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from typing import override

from raftq.queues import keys, records
from raftq.queues.archive.records import Cleared, Leftover, Messages, QueueDefinition
from raftq.queues.features.partitions import PARTITIONED, PartitionedRecord
from raftq.queues.features.queue_export import QueueCopy
from raftq.queues.features.queue_options import OPTIONS_TABLE
from raftq.queues.machine import Machine
from raftq.queues.reads import PeekedMessage
from raftq.queues.records import QueueRecord
from raftq.queues.views.view import View


def rebuild(
    key: str,
    events: Sequence[Cleared],
    remains: Iterable[Messages | Leftover],
    now_ms: int,
    *,
    is_complete: bool = True,
) -> QueueCopy:
    """Return the queue `key` as it was before a purge. `events` are the events that began it, one for each partition.

    `now_ms` is the wall time that decides which messages have expired. Without `is_complete`, any record may be
    missing.
    """
    definition = events[0].definition
    assert definition is not None, events[0]
    queues = {event.queue.key: event.queue for event in events if event.queue is not None}
    tables = {keys.CLUSTER: definition.cluster}
    if definition.partitions is not None:
        model = next(iter(queues.values()))
        unused = records.decode_cluster(definition.cluster).last_queue + 1
        whole = PartitionedRecord(key, events[0].purge_id, definition.partitions, model.created_index)
        tables[PARTITIONED + key.encode()] = records.encode(whole)
        for number, name in enumerate(whole.partitions, unused):  # a purge skips the partitions that are empty
            queues.setdefault(name, QueueRecord(name, number, model.settings, model.created_index))
    for queue in queues.values():
        tables[keys.name(queue.key)] = records.encode(queue.number)
        tables[keys.queue_prefix(keys.QUEUE, queue.number)] = records.encode(queue)
    for name in (key, *queues):
        tables[OPTIONS_TABLE + name.encode()] = records.encode(definition.options)
    for record in remains:
        if isinstance(record, Leftover):
            tables[record.key] = record.value
            continue
        position = record.queue_number, record.priority, record.first
        tables[keys.position_key(record.table, *position)] = record.block
        if record.removed:
            tables[keys.position_key(keys.REMOVED, *position)] = record.removed
    view = Machine(_ReadOnlyTables(tables)).view()
    reads = view if is_complete else _UnindexedReads(view)
    copy = reads.copy(key, now_ms)
    assert copy is not None, key

    is_purge = events[0].kind == "purged"
    if is_purge or not is_complete:
        can_pause = copy.info.settings.max_leased_per_group is not None
        groups = reads.groups_with_messages(key) if can_pause else frozenset()
        copy = _with_missing_pauses(copy, definition, groups, is_complete=is_complete)

    return copy._replace(
        metadata=definition.metadata,
        subscriptions=definition.subscriptions,
        pause=definition.pause,
        archive_mode=definition.mode,
        inherited_retention_ms=definition.inherited_retention_ms,
    )


def _with_missing_pauses(
    copy: QueueCopy, definition: QueueDefinition, groups: frozenset[str], *, is_complete: bool
) -> QueueCopy:
    """Add what is known of the stops and pauses that the remains lack. `groups` are those with messages there."""
    held = groups if definition.held_groups is None else frozenset(definition.held_groups)
    may_have_stops = "strict_order" in copy.info.options and copy.info.dead_lettered + copy.info.discarded > 0
    stopped = groups if may_have_stops else frozenset()

    if is_complete:
        held_groups = dict.fromkeys(held & groups, 0)
        return copy._replace(held_groups=held_groups, possibly_stopped_groups=stopped, purged_groups=groups)

    # The gap may hide all messages of a group, which a later pass returns.
    held_groups = dict.fromkeys(held, 0) | dict(copy.held_groups)
    return copy._replace(held_groups=held_groups, stopped_groups=copy.stopped_groups | stopped)


class _UnindexedReads(View):
    """Finds the messages in their blocks, because the indexes may be missing, or may refer to missing blocks."""

    def __init__(self, view: View) -> None:
        super().__init__(view._state)

    @override
    def _oldest_ready_ms(self, _queue: QueueRecord) -> None:
        return None

    @override
    def _all_messages(self, queue: QueueRecord) -> Iterator[PeekedMessage]:
        return (copy.message for _, copy in self.stored_messages(queue, 0, 0) if copy is not None)


class _ReadOnlyTables:
    """Implements `state_machine.Tables` over a dictionary that never changes."""

    def __init__(self, values: dict[bytes, bytes]) -> None:
        self._values = values
        self._keys = sorted(values)

    def get(self, key: bytes) -> bytes | None:
        return self._values.get(key)

    def put(self, key: bytes, value: bytes) -> None:
        raise TypeError(f"cannot write {len(value)} bytes at {key.hex()}: these tables are read-only")

    def delete(self, key: bytes) -> None:
        raise TypeError(f"cannot delete {key.hex()}: these tables are read-only")

    def keys(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[bytes]:
        indexes = range(bisect_left(self._keys, low), bisect_left(self._keys, high))
        return (self._keys[index] for index in (reversed(indexes) if reverse else indexes))

    def scan(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return ((key, self._values[key]) for key in self.keys(low, high, reverse=reverse))
