"""Partitioned queues: one name that stands for the queues `name.0`, `name.1`, ..., which have equal settings.

A command on the name is translated to commands on its partitions, and their replies are merged. Each message is routed
to a partition by its keys, see `partition_routing`. A lease takes from one partition: the next one, round robin, that
has ready messages. Everything else works as in other queues, separately for each partition.

Owns the table PARTITIONED and caches all of it in memory. Invariant: all partitions of a partitioned name exist, and no
queue has that name itself.
"""

from collections.abc import Collection
from functools import cache
from typing import Any

import msgspec
from msgspec.structs import replace

from raftq.queues import queue_lifecycle, records
from raftq.queues.command_base import (
    HANDLER_SPECS,
    HANDLERS,
    Effect,
    Handler,
    Refused,
    Reply,
    handles,
    no_queue_numbers,
    too_many_queues,
)
from raftq.queues.features.purges import Purged, PurgeQueue, PurgeQueueAndIds
from raftq.queues.hooks import Feature
from raftq.queues.keys import table
from raftq.queues.leases import Lease, Leased
from raftq.queues.queue_lifecycle import DefineQueue, DeleteQueue, QueueDefined, QueueDeleted
from raftq.queues.queue_store import PURGE_NUMBER_MAX
from raftq.queues.records import QueueRecord
from raftq.queues.skip_budget import SkipBudget
from raftq.queues.state import PartitionedName, State
from raftq.replication.state_machine import Meta

#: Table: key of a partitioned queue -> PartitionedRecord.
PARTITIONED = table(b"p")

#: Maximum number of partitions of one queue.
PARTITIONS_MAX = 64


class PartitionedRecord(msgspec.Struct, array_like=True, gc=False):
    key: str
    #: A number allocated like a queue number. Replies to requests on the partitioned queue as a whole are cached under
    #: it, to make retries idempotent.
    number: int
    #: Number of partitions.
    count: int
    created_index: int
    #: Round-robin cursors: the partition at which the next lease starts searching, and the partition for the next
    #: messages without keys.
    next_lease_partition: int = 0
    next_enqueue_partition: int = 0

    @property
    def partitions(self) -> list[str]:
        """Return the queue keys of all partitions."""
        return [f"{self.key}.{offset}" for offset in range(self.count)]

    def partition(self, queue: QueueRecord | None) -> str:
        """Return the queue's key if it is one of the partitions, else the key of the first partition."""
        return queue.key if queue is not None and queue.key in self.partitions else self.partitions[0]


decode_partitioned = msgspec.msgpack.Decoder(PartitionedRecord).decode


class Partitions(Feature):
    def __init__(self, state: State) -> None:
        self._txn = state.txn
        self._names = state.partitioned
        self._by_key: dict[str, PartitionedRecord] = {}
        for _, value in state.txn.scan(PARTITIONED, PARTITIONED + b"\xff"):
            self._cache(decode_partitioned(value))

    def _cache(self, record: PartitionedRecord) -> None:
        self._by_key[record.key] = record
        self._names[record.key] = PartitionedName(record.number, record.partitions, record.created_index)

    def get(self, key: str) -> PartitionedRecord | None:
        """Return the record of a partitioned queue, or None. Call `put` after changing the record."""
        return self._by_key.get(key)

    def require(self, key: str) -> PartitionedRecord:
        return self._by_key[key]

    def put(self, record: PartitionedRecord) -> None:
        self._cache(record)
        self._txn.put(PARTITIONED + record.key.encode(), records.encode(record))

    def delete(self, record: PartitionedRecord) -> None:
        del self._by_key[record.key], self._names[record.key]
        self._txn.delete(PARTITIONED + record.key.encode())

    def parent_of(self, key: str) -> PartitionedRecord | None:
        """Return the record of the partitioned queue that has `key` as one of its partitions, or None."""
        record = self._by_key.get(key.rpartition(".")[0])
        return record if record is not None and key in record.partitions else None


#: Command type -> its handler when the command addresses a partitioned queue as a whole. Most other commands on a
#: partitioned queue are forwarded to one partition, or refused.
PARTITIONED_HANDLERS: dict[type[Any], Handler] = {}


def handler(state: State, command: Any) -> Handler | None:
    """Return the special handler for a command on a partitioned queue or on one of its partitions, or None if the
    normal handler applies.
    """
    key = getattr(command, "queue", None)
    if key is None or key in state.partitioned:
        return _handler_of(command.__class__)
    if isinstance(command, DefineQueue | DeleteQueue) and state.component(Partitions).parent_of(key) is not None:
        return _refuse_partition
    return None


@cache
def _handler_of(kind: Any) -> Handler | None:
    if kind in PARTITIONED_HANDLERS:
        return PARTITIONED_HANDLERS[kind]
    if "queue" not in kind.__struct_fields__ or HANDLER_SPECS[kind].accepts_partitioned:
        return None
    if issubclass(kind, Lease):
        return lease
    return _forward_to_partition if "queue_number" in kind.__struct_fields__ else refuse_name


def _refuse_partition(_state: State, _meta: Meta, command: DefineQueue | DeleteQueue) -> tuple[Refused, list[Effect]]:
    name = command.queue.rpartition(".")[0].partition("/")[2]
    return Refused("partition", f"the queue is a partition: change or delete {name}, which has all partitions"), []


def refuse_name(state: State, _meta: Meta, command: Any) -> tuple[Refused, list[Effect]]:
    queues = state.partitioned[command.queue].queues
    first, last = (key.partition("/")[2] for key in (queues[0], queues[-1]))
    return Refused("partitioned", f"the queue has partitions: use one of them, {first} to {last}"), []


def _forward_to_partition(state: State, meta: Meta, command: Any) -> tuple[Reply, list[Effect]]:
    """Forward the command to the partition that has the command's queue number."""
    key = state.component(Partitions).require(command.queue).partition(state.queues.by_number(command.queue_number))
    return HANDLERS[type(command)](state, meta, replace(command, queue=key))


@handles(DefineQueue, weight=queue_lifecycle.weight, accepts_partitioned=True)
def define(state: State, meta: Meta, command: DefineQueue) -> tuple[QueueDefined | Refused, list[Effect]]:
    """Create all partitions, or change the settings of all. Also handles queues without partitions."""
    record = state.component(Partitions).get(command.queue)
    count = command.partitions
    if record is None and count is None:
        return queue_lifecycle.define(state, meta, command)
    if record is None:
        assert count is not None
        if not command.create and state.queues.get_flushed(command.queue) is None:
            return Refused("unknown_queue", f"there is no queue {command.queue}"), []
        return _create(state, meta, command, count), []
    if count not in (None, record.count):
        detail = f"the queue has {record.count} partitions, which cannot change: delete the queue and create it again"
        return Refused("partitions_fixed", detail), []
    per_partition = [replace(command, queue=key, partitions=None) for key in record.partitions]
    refusal = _validate_partitions(state, per_partition)
    if refusal is not None:
        return refusal, []
    effects: list[Effect] = []
    new_settings = None
    for definition in per_partition:
        reply, more = queue_lifecycle.define(state, meta, definition, record.count)
        # A refusal here applies to all partitions alike. So it occurs at the first partition, before anything was
        # changed.
        if isinstance(reply, Refused):
            return reply, []
        new_settings = reply.settings
        effects += more
    return QueueDefined(record.number, created=False, settings=new_settings), effects


def _create(state: State, meta: Meta, command: DefineQueue, count: int) -> QueueDefined | Refused:
    if not 1 <= count <= PARTITIONS_MAX:
        return Refused("invalid", f"partitions: must be a number from 1 to {PARTITIONS_MAX}")
    cluster = state.cluster
    new_settings = command.settings
    record = PartitionedRecord(command.queue, cluster.last_queue + 1, count, meta.index)
    for key in (record.key, *record.partitions):
        if state.queues.get_flushed(key) is not None or (key != record.key and key in state.partitioned):
            return Refused("partitions_fixed", f"there is a queue {key} already: delete it, or choose another name")
    refusal = _refuse_own_dead_letter_queue(new_settings.dead_letter_queue, (record.key, *record.partitions))
    refusal = refusal or queue_lifecycle.validate(state, None, new_settings, command)
    if refusal is not None:
        return refusal
    if not state.queues.has_room(count):
        return too_many_queues(state)
    cluster.last_queue += 1
    state.component(Partitions).put(record)
    for key in record.partitions:
        state.queues.create(key, new_settings, meta.index, limited=False)
    return QueueDefined(record.number, created=True, settings=new_settings)


def _refuse_own_dead_letter_queue(dead_letter_queue: str | None, own_keys: Collection[str | None]) -> Refused | None:
    return Refused("invalid", "dead_letter_queue: must be another queue") if dead_letter_queue in own_keys else None


def _validate_partitions(state: State, per_partition: list[DefineQueue]) -> Refused | None:
    """Validate the new settings for every partition before any is changed, because only some partitions may refuse
    them.
    """
    own_keys = {key for definition in per_partition for key in (definition.queue, definition.queue.rpartition(".")[0])}
    for definition in per_partition:
        queue = state.queues.get_flushed(definition.queue)
        assert queue is not None, definition
        new_settings = queue_lifecycle.new_settings(state, queue, definition)
        refusal = _refuse_own_dead_letter_queue(new_settings.dead_letter_queue, own_keys) or queue_lifecycle.validate(
            state, queue, new_settings, definition
        )
        if refusal is not None:
            return refusal
    return None


def delete(state: State, meta: Meta, command: DeleteQueue) -> tuple[QueueDeleted, list[Effect]]:
    record = state.component(Partitions).require(command.queue)
    count = 0
    for key in record.partitions:
        reply, _ = queue_lifecycle.delete(state, meta, DeleteQueue(key))
        assert isinstance(reply, QueueDeleted), reply
        count += reply.messages
    for feature in state.hooks.features:
        feature.on_queue_delete(record.key)
    state.component(Partitions).delete(record)
    state.queues.schedule_cleanup(record.number, records.EMPTY)
    return QueueDeleted(count), []


def purge(state: State, meta: Meta, command: PurgeQueue) -> tuple[Purged | Refused, list[Effect]]:
    if not state.queues.has_numbers(PARTITIONS_MAX, PURGE_NUMBER_MAX):
        return no_queue_numbers(), []
    count = 0
    for key in state.partitioned[command.queue].queues:
        reply, _ = HANDLERS[type(command)](state, meta, replace(command, queue=key))
        # Only the check of the machine version can refuse a purge. It fails at the first partition, before anything was
        # changed.
        if isinstance(reply, Refused):
            return reply, []
        assert isinstance(reply, Purged), reply
        count += reply.messages
    return Purged(count), []


def lease(state: State, meta: Meta, command: Lease) -> tuple[Reply, list[Effect]]:
    """Lease from the next partition, round robin, that has ready messages."""
    table = state.component(Partitions)
    record = table.require(command.queue)
    apply = HANDLERS[type(command)]
    keys = record.partitions
    effects = list[Effect]()
    for offset in range(record.next_lease_partition, record.next_lease_partition + record.count):
        reply, partition_effects = apply(state, meta, replace(command, queue=keys[offset % record.count]))
        effects += partition_effects
        if not isinstance(reply, Leased):
            return reply, effects
        if reply.ranges or state.component(SkipBudget).has_stopped(meta):
            record.next_lease_partition = (offset + 1) % record.count
            table.put(record)
            return reply, effects
        if offset == record.next_lease_partition and _is_at_shared_limit(state, reply.queue_number):
            break
    return Leased(record.number, 0, [], 0), effects


def _is_at_shared_limit(state: State, queue_number: int) -> bool:
    """Return whether a feature, such as `max_leased`, allows no lease from this partition, and so from none."""
    features = state.hooks.by_queue[queue_number]
    queue = state.queues.by_number(queue_number) if features else None
    return queue is not None and not all(feature.leasable_count(queue, 1) for feature in features)


PARTITIONED_HANDLERS[DeleteQueue] = delete
PARTITIONED_HANDLERS[PurgeQueue] = PARTITIONED_HANDLERS[PurgeQueueAndIds] = purge
