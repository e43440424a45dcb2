"""Queue metadata: named strings that clients store with a queue. The SQS API keeps attributes and tags here.

Owns the table METADATA. The metadata of topics (`topics`) and the options of queues (`queue_options`) use the same kind
of table. Values are stored under the queue's name and not its number, so they survive a purge, and a partitioned queue
can have them too.
"""

from types import MappingProxyType
from typing import Final, override

import msgspec
from msgspec.structs import replace

from raftq.queues import records, versions
from raftq.queues.command_base import Effect, Refused, Reply, handles
from raftq.queues.features import partitions
from raftq.queues.hooks import Feature
from raftq.queues.keys import table
from raftq.queues.queue_lifecycle import DefineQueue, weight
from raftq.queues.reads import Reads
from raftq.queues.records import QueueSettings
from raftq.queues.state import State
from raftq.replication.state_machine import Meta, Tables

#: Table: queue key -> the named strings that clients store with the queue.
METADATA = table(b"N")

Metadata = MappingProxyType[str, str]

#: Maximum encoded size of the metadata of one queue or topic.
METADATA_BYTES_MAX = 64 * 1024
#: Maximum number of queues, and of topics, whose decoded values are cached.
_CACHE_MAX: Final = 10_000


class DefineQueueWithMetadata(DefineQueue, tag=31):
    """Create the queue, or change its settings and its metadata atomically.

    Within the state machine, only the publish command for SNS (see `topics.publishing`) reads metadata.
    """

    since = versions.SQS
    #: Metadata entries to change. A value of None removes the entry.
    metadata: dict[str, str | None] = {}
    #: If true, leave an existing queue unchanged.
    only_new: bool = False


class QueueDefinedWithMetadata(Reply, tag=22):
    """The reply to `DefineQueueWithMetadata`: the queue's settings and metadata after the command."""

    queue_number: int
    created: bool
    settings: QueueSettings
    metadata: dict[str, str]


class NamedValueTable[T: (str, int)]:
    """A table that stores a dictionary of named values for each queue or topic, with a cache."""

    def __init__(self, txn: Tables, table: bytes, kind: type[T]) -> None:
        self._txn = txn
        self._table = table
        self._decode = msgspec.msgpack.Decoder(dict[str, kind]).decode  # type: ignore[valid-type]
        #: Cache of decoded values by queue or topic key. Every SQS request for a message reads the metadata.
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

    @override
    def on_queue_delete(self, key: str) -> None:
        self.put(key, {})


@handles(DefineQueueWithMetadata, weight=weight, accepts_partitioned=True)
def define_with_metadata(
    state: State, meta: Meta, command: DefineQueueWithMetadata
) -> tuple[QueueDefinedWithMetadata | Refused, list[Effect]]:
    key = command.queue
    table = state.component(QueueMetadata)
    if command.only_new and exists(state, key):
        command = replace(command, only=[], metadata={})
    elif len(records.encode(apply_changes(dict(table.get(key)), command.metadata))) > METADATA_BYTES_MAX:
        return Refused("too_large", f"The notes of a queue have at most {METADATA_BYTES_MAX:,} bytes"), []

    reply, effects = partitions.define(state, meta, command)
    if isinstance(reply, Refused):
        return reply, []
    assert reply.settings is not None, reply

    metadata = apply_changes(dict(table.get(key)), command.metadata)  # the definition may have removed a worker's note
    table.put(key, metadata)
    return QueueDefinedWithMetadata(reply.queue_number, reply.created, reply.settings, metadata), effects


def exists(state: State, key: str) -> bool:
    return key in state.partitioned or state.queues.get_flushed(key) is not None


def apply_changes[T: (str, int)](values: dict[str, T], changes: dict[str, T | None]) -> dict[str, T]:
    """Return the metadata or options with `changes` applied, sorted by name. A change to None removes the entry."""
    return {name: value for name, value in sorted((values | changes).items()) if value is not None}


class MetadataReads(Reads):
    """Queries about queue metadata."""

    __slots__ = ()

    def metadata(self, key: str) -> Metadata:
        """Return the named strings that clients have stored with the queue."""
        return self._state.component(QueueMetadata).get(key)
