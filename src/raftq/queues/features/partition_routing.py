"""Routes the messages of an enqueue or a transaction to the partitions of a partitioned queue.

Each message goes to a partition by the CRC-32 of its group key, or else of its replace key or dedup id, so that all
messages with the same key are in one partition. The messages of one enqueue that have no key all go to one partition,
chosen round robin.
"""

from collections.abc import Sequence
from typing import NamedTuple
from zlib import crc32

from msgspec.structs import replace

from raftq.queues import message_format
from raftq.queues.command_base import Effect, Refused
from raftq.queues.enqueue import Enqueue, Enqueued, count_per_part, in_request_order, subset
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.features import message_options, transactions
from raftq.queues.features.accepted_work import EnqueueAccepted, EnqueuePlainAccepted
from raftq.queues.features.message_options import EnqueueWithOptions
from raftq.queues.features.partitions import PARTITIONED_HANDLERS, PartitionedRecord, Partitions
from raftq.queues.features.transactions import Operation, OperationFailure, Transact, Transacted
from raftq.queues.state import State
from raftq.replication.state_machine import Meta


class PartitionSlice(NamedTuple):
    """The messages of one request that go to one partition."""

    #: Index of the partition.
    partition: int
    parts: list[EnqueuePart]
    #: Indexes of these messages in the command, counted across all its `EnqueuePart`s.
    request_indexes: list[int]


def split_by_partition(
    record: PartitionedRecord, parts: list[EnqueuePart], turn: int
) -> tuple[list[PartitionSlice], bool]:
    """Split the messages by partition, according to their group key, replace key or dedup id.

    Messages without any of these go to the partition with the index `turn`. Return the messages of each partition, and
    whether `turn` was used.
    """
    found: dict[int, PartitionSlice] = {}
    before = 0
    used_round_robin = False
    for part in parts:
        indexes_by_partition: dict[int, list[int]] = {}
        stored = message_format.unpack(part.blob)
        for offset, message in enumerate(stored):
            key = _partition_key(part, offset, message)
            used_round_robin = used_round_robin or key is None
            partition = turn % record.count if key is None else partition_of(key, record.count)
            indexes_by_partition.setdefault(partition, []).append(offset)
        for partition, indexes in indexes_by_partition.items():
            partition_slice = found.setdefault(partition, PartitionSlice(partition, [], []))
            partition_slice.parts.append(replace(subset(part, indexes, len(stored)), request_indexes=None))
            partition_slice.request_indexes.extend(before + offset for offset in indexes)
        before += len(stored)
    return [found[partition] for partition in sorted(found)], used_round_robin


def partition_of(key: bytes, count: int) -> int:
    """Return the index of the partition for a group key, replace key or dedup id."""
    return crc32(key) % count


def _partition_key(part: EnqueuePart, offset: int, message: bytes) -> bytes | None:
    """Return the key that decides the message's partition, or None if any partition will do."""
    if message[1]:
        return message[4 : 4 + message[1]]
    for ids in (part.replace_keys, part.dedup_ids):
        key = ids[offset] if ids else None
        if key is not None:
            return key.encode()
    return None


def enqueue(state: State, meta: Meta, command: Enqueue) -> tuple[Enqueued | Refused, list[Effect]]:
    """Enqueue into a partitioned queue atomically: all messages or none, across all partitions."""
    refusal = message_options.validate_command(state, command)
    if refusal is not None:
        return refusal, []
    namespace = command.queue.partition("/")[0]
    reply, effects = transact(state, meta, Transact(namespace, [command]))
    if isinstance(reply, Refused):
        return reply, []
    if reply.failures:
        return Refused(reply.failures[0].reason, reply.failures[0].detail), []
    return reply.enqueued[0], effects


def transact(state: State, meta: Meta, command: Transact) -> tuple[Transacted | Refused, list[Effect]]:
    """Apply a transaction, after translating its operations on partitioned queues into operations on
    their partitions.
    """
    turns: dict[str, int] = {}
    translations = [_translate(state, operation, turns) for operation in command.operations]
    operations = [operation for translation in translations for operation in translation.operations]
    for offset, (operation, translation) in enumerate(zip(command.operations, translations, strict=True)):
        refusal = None
        if translation.slices and isinstance(operation, Enqueue):
            refusal = message_options.validate_command(state, operation)
        if refusal is not None:
            return Transacted([], [OperationFailure(offset, refusal.reason, refusal.detail)]), []
    reply, effects = transactions.transact(state, meta, replace(command, operations=operations))
    if isinstance(reply, Refused):
        return reply, effects
    if reply.failures:
        return Transacted([], _first_failure_per_operation(reply.failures, translations)), effects
    for key, turn in turns.items():
        record = state.component(Partitions).require(key)
        record.next_enqueue_partition = turn
        state.component(Partitions).put(record)
    return Transacted(_merge_replies(state, meta, command.operations, translations, reply.enqueued)), effects


def queue_of(state: State, key: str, part: EnqueuePart) -> str:
    """Return the key of the queue that receives the single message in `part`: `key` itself, or one of its partitions.

    For a message without a routing key, this advances the round-robin cursor, as an enqueue does.
    """
    record = state.component(Partitions).get(key)
    if record is None:
        return key
    [partition_slice], used_round_robin = split_by_partition(record, [part], record.next_enqueue_partition)
    if used_round_robin:
        record.next_enqueue_partition = (record.next_enqueue_partition + 1) % record.count
        state.component(Partitions).put(record)
    return record.partitions[partition_slice.partition]


class _Translation(NamedTuple):
    """The per-partition operations that replace one operation of a transaction."""

    operations: list[Operation]
    #: For an enqueue into a partitioned queue: the messages that each item of `operations` enqueues.
    slices: Sequence[PartitionSlice] = ()


def _translate(state: State, operation: Operation, turns: dict[str, int]) -> _Translation:
    """Translate an operation on a partitioned queue into operations on its partitions. Other operations are returned
    unchanged.

    Messages without a routing key are assigned round robin. `turns` maps each partitioned queue to the partition that
    is next, and is updated.
    """
    record = state.component(Partitions).get(operation.queue)
    if record is None:
        return _Translation([operation])
    if not isinstance(operation, Enqueue):
        key = record.partition(state.queues.by_number(operation.queue_number))
        return _Translation([replace(operation, queue=key)])
    if 0 in count_per_part(operation.parts):
        # The enqueue is malformed. Pass it to any partition, so that the transaction's validation refuses it.
        return _Translation([replace(operation, queue=record.partitions[0])])
    turn = turns.get(record.key, record.next_enqueue_partition)
    found, used_round_robin = split_by_partition(record, operation.parts, turn)
    if used_round_robin:
        turns[record.key] = (turn + 1) % record.count
    keys = record.partitions
    kind = Enqueue if operation.is_from_producer else EnqueuePlainAccepted
    enqueues = [
        kind(keys[partition_slice.partition], partition_slice.parts, None, auto_create=False)
        for partition_slice in found
    ]
    return _Translation([*enqueues], found)


def _first_failure_per_operation(
    failures: list[OperationFailure], translations: list[_Translation]
) -> list[OperationFailure]:
    """Map the failures of the translated operations back to the original operations, and keep the first failure of
    each.
    """
    source_indexes = [offset for offset, translation in enumerate(translations) for _ in translation.operations]
    found: dict[int, OperationFailure] = {}
    for failure in failures:
        offset = source_indexes[failure.operation]
        found.setdefault(offset, replace(failure, operation=offset))
    return list(found.values())


def _merge_replies(
    state: State, meta: Meta, operations: list[Operation], translations: list[_Translation], replies: list[Enqueued]
) -> list[Enqueued]:
    """Build the replies to the original enqueues from the replies to the translated, per-partition enqueues."""
    joined: list[Enqueued] = []
    remainder = iter(replies)
    for operation, (translated, found) in zip(operations, translations, strict=True):
        if isinstance(operation, Enqueue):
            own = [next(remainder) for _ in translated]
            if found:
                own = [
                    message_options.apply_command_options(
                        state, meta, operation, _merge_enqueue_replies(state, operation, found, own)
                    )
                ]
            joined += own
    return joined


def _merge_enqueue_replies(
    state: State, enqueue: Enqueue, found: Sequence[PartitionSlice], replies: list[Enqueued]
) -> Enqueued:
    """Merge the replies of the partitions into one reply to the original enqueue into the partitioned queue."""
    messages: dict[int, tuple[int, int, int, bool]] = {}
    for partition_slice, reply in zip(found, replies, strict=True):
        messages.update(zip(partition_slice.request_indexes, reply.messages(), strict=True))
    ordered = in_request_order(enqueue.parts, [messages[offset] for offset in range(len(messages))])
    positions = [message[1:] for message in ordered]
    numbers = [message[0] for message in ordered]
    return Enqueued(state.partitioned[enqueue.queue].number, None, positions, queue_numbers=numbers)


PARTITIONED_HANDLERS[Enqueue] = PARTITIONED_HANDLERS[EnqueueWithOptions] = enqueue
PARTITIONED_HANDLERS[EnqueueAccepted] = PARTITIONED_HANDLERS[EnqueuePlainAccepted] = enqueue
PARTITIONED_HANDLERS[Transact] = transact
