"""Notes: texts that clients keep with a queue. SQS keeps attributes and tags there.

Owns the table NOTES. Topics have notes, too (`topics`), and the table of options works in the same way (`options`).
Their values are stored under the name, so that a purge of the queue keeps them, and a partitioned name can have some.
"""

from __future__ import annotations

from types import MappingProxyType
from typing import Final, Generic, TypeVar

import msgspec
from msgspec.structs import replace

from raftq.queues import records
from raftq.queues.command_base import Effect, Refused, Reply, handles
from raftq.queues.definitions import DefineQueue, weight
from raftq.queues.features import partitions
from raftq.queues.hooks import Feature
from raftq.queues.keys import table
from raftq.queues.reads import Reads
from raftq.queues.records import QueueSettings
from raftq.queues.state import State
from raftq.replication.state_machine import Meta, Tables

#: queue key -> notes: texts that clients keep with a queue
METADATA = table(b"N")

T = TypeVar("T", str, int)
Metadata = MappingProxyType[str, str]

#: Maximum size of the notes of one queue or topic, as stored.
METADATA_BYTES_MAX = 64 * 1024
#: Maximum number of queues, and of topics, whose values are kept decoded.
_CACHE_MAX: Final = 10_000


class DefineQueueWithMetadata(DefineQueue, tag=31):
    """Create the queue, or change its settings and its notes in one step.

    Only `PublishStripped` looks at notes.
    """

    since = 6
    feature_name = "Attributes and tags of SQS"
    #: Notes to change. None removes a note.
    metadata: dict[str, str | None] = {}
    #: True: leave a queue that exists as it is.
    only_new: bool = False


class QueueDefinedWithMetadata(Reply, tag=22):
    """The queue after the command."""

    queue_number: int
    created: bool
    settings: QueueSettings
    metadata: dict[str, str]


class NamedValueTable(Generic[T]):
    """A table of named values for each queue or topic."""

    def __init__(self, txn: Tables, table: bytes, kind: type[T]) -> None:
        self._txn, self._table = txn, table
        self._decode = msgspec.msgpack.Decoder(dict[str, kind]).decode  # type: ignore[valid-type]
        #: Values read so far. Each SQS request for a message reads the notes.
        self._cache: dict[str, MappingProxyType[str, T]] = {}

    def get(self, key: str) -> MappingProxyType[str, T]:
        """Return the values of a queue or topic, sorted by name. Empty if it has none."""
        found = self._cache.get(key)
        if found is None:
            value = self._txn.get(self._table + key.encode())
            found = MappingProxyType({} if value is None else self._decode(value))
            self._add_to_cache(key, found)
        return found

    def put(self, key: str, values: dict[str, T]) -> None:
        stored = self._table + key.encode()
        if values:
            self._txn.put(stored, records.encode(values))
        elif self._txn.get(stored) is not None:
            self._txn.delete(stored)
        self._add_to_cache(key, MappingProxyType(values))

    def _add_to_cache(self, key: str, values: MappingProxyType[str, T]) -> None:
        if len(self._cache) >= _CACHE_MAX:
            self._cache.clear()
        self._cache[key] = values


class QueueMetadata(NamedValueTable[str], Feature):
    def __init__(self, state: State) -> None:
        super().__init__(state.txn, METADATA, str)

    def on_queue_delete(self, key: str) -> None:
        self.put(key, {})


@handles(DefineQueueWithMetadata, weight=weight, accepts_partitioned=True)
def define_with_metadata(
    state: State, meta: Meta, command: DefineQueueWithMetadata
) -> tuple[QueueDefinedWithMetadata | Refused, list[Effect]]:
    key, table = command.queue, state.component(QueueMetadata)
    metadata = dict(table.get(key))
    if command.only_new and exists(state, key):
        command = replace(command, only=[])
    else:
        metadata = apply_changes(metadata, command.metadata)
        if len(records.encode(metadata)) > METADATA_BYTES_MAX:
            return Refused("too_large", f"The notes of a queue have at most {METADATA_BYTES_MAX:,} bytes"), []
    reply, effects = partitions.define(state, meta, command)
    if isinstance(reply, Refused):
        return reply, []
    assert reply.settings is not None, reply
    table.put(key, metadata)
    return QueueDefinedWithMetadata(reply.queue_number, reply.created, reply.settings, metadata), effects


def exists(state: State, key: str) -> bool:
    return key in state.partitioned or state.queues.get_flushed(key) is not None


def apply_changes(values: dict[str, T], changes: dict[str, T | None]) -> dict[str, T]:
    """Return the notes or options after the changes, sorted by name."""
    return {name: value for name, value in sorted((values | changes).items()) if value is not None}


class MetadataReads(Reads):
    """Reads of notes."""

    __slots__ = ()

    def metadata(self, key: str) -> Metadata:
        """Return the texts that clients keep with the queue."""
        return self._state.component(QueueMetadata).get(key)
