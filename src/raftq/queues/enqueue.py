"""The enqueue command, and the validation and storage that every command uses to add messages.

Each `EnqueuePart` contains a blob of messages that the API packed. The blob is stored unchanged, and unpacked only if
single messages need attention, for example duplicates. A command is validated completely before it changes anything.
"""

from collections.abc import Callable
from typing import ClassVar, Final

from raftq.queues import dead_letter_limit, dedup, keys, message_format
from raftq.queues.command_base import (
    Effect,
    QueueCommand,
    Refused,
    Reply,
    RequestKey,
    handles,
    ready_effects,
    too_many_queues,
    unknown_queue,
)
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.named_messages import RARE_BYTE, count_marked
from raftq.queues.records import MessageRange, QueueKey, QueueRecord, QueueSettings
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Where a new message was stored: (priority, sequence number, whether it is a duplicate).
StoredPosition = tuple[int, int, bool]

DEFAULTS = QueueSettings()

#: Called with the arguments and the reply of `store`, if one of the new messages may have an external id.
NAME_LISTENERS: Final[list[Callable[[State, QueueRecord, list[EnqueuePart], Enqueued], None]]] = []
#: An external id is looked up in each partition. The lookups in this many partitions weigh as much as its record.
_PARTITIONS_PER_NAME_WEIGHT: Final = 8


class Enqueue(QueueCommand, tag=1):
    #: False for the variants in `features/accepted_work.py`.
    is_from_producer: ClassVar[bool] = True

    queue: QueueKey
    parts: list[EnqueuePart]
    request: RequestKey | None = None
    #: If false, refuse the command (`unknown_queue`) instead of creating a missing queue.
    auto_create: bool = True

    def needs_disk_space(self) -> bool:
        return True


class Enqueued(Reply, tag=1):
    queue_number: int
    #: (priority, first sequence number, count) of each run of consecutive new messages, none of them a duplicate. None
    #: if `positions` lists the messages one by one instead.
    spans: list[tuple[int, int, int]] | None
    #: (priority, sequence number, is duplicate) of each message, in request order. Used instead of `spans` if the
    #: request has a dedup id, or was split into several `EnqueuePart`s.
    positions: list[StoredPosition] | None = None
    #: True if the request is a retry: nothing was enqueued, and this is the cached reply to the first attempt.
    repeated: bool = False
    #: The queue number of each message in `positions`, or None if all are `queue_number`. The numbers differ across
    #: partitions, and for a duplicate of a message from before a purge, because a purge renumbers the queue.
    queue_numbers: list[int] | None = None

    @property
    def count(self) -> int:
        """Number of messages in the request, including duplicates."""
        if self.positions is not None:
            return len(self.positions)
        spans = self.spans or ()
        return spans[0][2] if len(spans) == 1 else sum([span[2] for span in spans])

    def messages(self) -> list[tuple[int, int, int, bool]]:
        """Return (queue number, priority, sequence number, is duplicate) of each message, in request order."""
        if self.positions is None:
            return [
                (self.queue_number, priority, number, False)
                for priority, first, count in self.spans or ()
                for number in range(first, first + count)
            ]
        if self.queue_numbers is None:
            return [(self.queue_number, *position) for position in self.positions]
        return [
            (queue_number, *position) for queue_number, position in zip(self.queue_numbers, self.positions, strict=True)
        ]


def weight(state: State, command: Enqueue) -> int:
    parts = command.parts
    if len(parts) == 1 and count_packed(parts[0]) == 1 and command.queue not in state.partitioned:
        return 1
    return weight_of_parts(state, command.queue, parts)


def weight_of_parts(state: State, key: str, parts: list[EnqueuePart]) -> int:
    """Return the estimated cost of adding these messages to a queue.

    Messages are cheap when stored as one blob, and cost more if a feature of the queue has to process each message.
    """
    queue = state.queues.get(state.first_queue_key(key))
    minimum = 1
    weight_per_name = 1
    weight_per_message = max(0.0 if queue is None else state.hooks.weight_per_message(queue), 0.02)
    if key in state.partitioned:
        minimum = 2
        weight_per_message += 0.25
        weight_per_name += len(state.partitioned[key].queues) // _PARTITIONS_PER_NAME_WEIGHT
    found = 0
    for part in parts:
        found += (
            minimum
            + int(weight_per_message * count_packed(part))
            + len(part.dedup_ids or ()) // 2
            + len(part.replace_keys or ())
        )
        if RARE_BYTE in part.blob:
            found += weight_per_name * count_marked(part.blob)
    return found


def count_packed(part: EnqueuePart) -> int:
    """Return the number of messages packed in `part.blob`, whose first four bytes store that count."""
    return int.from_bytes(part.blob[:4], "little")


@handles(Enqueue, weight=weight)
def enqueue(state: State, meta: Meta, command: Enqueue) -> tuple[Enqueued | Refused, list[Effect]]:
    """Store all messages of the command, or refuse them all. The effects wake the long polls of the queue."""
    counts = count_per_part(command.parts)
    if 0 in counts:
        return malformed(counts), []
    queue = state.queues.get(command.queue)
    if queue is None:
        if not command.auto_create:
            return unknown_queue(command.queue), []
        queue = state.queues.create(command.queue, DEFAULTS, meta.index)
        if queue is None:
            return too_many_queues(state), []
    refusal = check_new_messages(state, meta, queue, command.parts, counts, command.is_from_producer)
    if refusal is not None:
        return refusal, []
    leasable_before = queue.leasable
    reply = store(state, meta, queue, command.parts, counts)
    return reply, ready_effects(state, queue, leasable_before)


def count_per_part(parts: list[EnqueuePart]) -> list[int]:
    """Return the number of messages in each `EnqueuePart`, or 0 for one that is malformed."""
    return list(map(_count, parts))


def _count(part: EnqueuePart) -> int:
    count = message_format.count_valid(part.blob)
    if not 0 <= part.priority <= keys.PRIORITY_MAX:
        return 0
    if part.dedup_ids is not None and len(part.dedup_ids) != count:
        return 0
    if part.replace_keys is not None and len(part.replace_keys) != count:
        return 0
    return count


def malformed(counts: list[int]) -> Refused:
    return Refused("invalid", f"part {counts.index(0)} is not a blob of messages with a priority from 0 to 9")


def check_new_messages(
    state: State, meta: Meta, queue: QueueRecord, parts: list[EnqueuePart], counts: list[int], is_from_producer: bool
) -> Refused | None:
    """Return a refusal if the messages would break the queue's order, or exceed its limits.

    The messages of a producer are also refused while the queue's dead letters are full, unless all are duplicates.
    """
    for part in parts:
        if part.priority or part.delay_ms or part.replace_keys:
            for feature in state.hooks.by_queue[queue.number]:
                if (refusal := feature.validate_order(queue, parts)) is not None:
                    return Refused(*refusal)
            break

    refusal_for_size = check_limits(state, meta, queue, parts, counts)
    if refusal_for_size is not None or not is_from_producer:
        return refusal_for_size

    dead_letters = dead_letter_limit.find_full(state, queue, state.queues.get)
    if dead_letters is None:
        return None
    new_count, _ = _new_amounts(state, meta, queue, parts, counts)
    return Refused("full", dead_letters.describe()) if new_count else None


def check_limits(
    state: State, meta: Meta, queue: QueueRecord, parts: list[EnqueuePart], counts: list[int]
) -> Refused | None:
    """Return a refusal if the new messages would exceed the queue's limits.

    Duplicates do not count towards the limits.
    """
    settings = queue.settings
    if settings.max_messages is None and settings.max_bytes is None:
        return None

    count = queue.ready + queue.leased + queue.delayed
    new_count, new_bytes = _new_amounts(state, meta, queue, parts, counts)
    for name, current, new, maximum in (
        ("max_messages", count, new_count, settings.max_messages),
        ("max_bytes", queue.bytes, new_bytes, settings.max_bytes),
    ):
        if new and maximum is not None and current + new > maximum:
            return Refused("full", f"{name} is {maximum}, the queue has {current}, and {new} more would come")
    return None


def _new_amounts(
    state: State, meta: Meta, queue: QueueRecord, parts: list[EnqueuePart], counts: list[int]
) -> tuple[int, int]:
    """Return the number and the bytes of the messages that are no duplicates."""
    new_count = new_bytes = 0
    seen: set[str] = set()
    for part, parts_count in zip(parts, counts, strict=True):
        dedup_ids = dedup.effective_ids(state, queue, part.dedup_ids)
        if dedup_ids is None:
            new_count += parts_count
            new_bytes += message_format.plain_blob_size(part.blob) - 4 - 4 * parts_count
            continue
        for dedup_id, message in zip(dedup_ids, message_format.unpack(part.blob), strict=True):
            if dedup_id is not None:
                if dedup_id in seen or dedup.find_original(state, meta, queue, dedup_id) is not None:
                    continue
                seen.add(dedup_id)
            new_count += 1
            new_bytes += message_format.plain_size(message)
    return new_count, new_bytes


def store(
    state: State, meta: Meta, queue: QueueRecord, parts: list[EnqueuePart], counts: list[int], are_copies: bool = False
) -> Enqueued:
    """Store new messages in a queue, or copies of earlier ones. The caller must have validated them."""
    state.queues.mark_changed(queue)
    if len(counts) == 1 and parts[0].dedup_ids is None:
        first = _put_all(state, meta, queue, parts[0], counts[0])
        stored = Enqueued(queue.number, [(parts[0].priority, first, counts[0])])
    else:
        positions, queue_numbers = _put_parts(state, meta, queue, parts, counts)
        stored = Enqueued(queue.number, None, positions, queue_numbers=queue_numbers)
    for part in parts:
        if RARE_BYTE in part.blob and not are_copies and count_marked(part.blob):
            for listener in NAME_LISTENERS:
                listener(state, queue, parts, stored)
            break
    if state.hooks.pending_flush:
        # Let the features write their buffered changes now, and not only at the end of the command, which may call
        # `store` several times. The timing matters: while a changed group limit is being applied, a later flush would
        # produce different tables.
        state.hooks.flush()
    return stored


def _put_all(state: State, meta: Meta, queue: QueueRecord, part: EnqueuePart, count: int) -> int:
    """Store all messages of an `EnqueuePart`, without deduplication, and return the sequence number of the first."""
    hooks = state.hooks
    first = queue.next_number
    features = hooks.by_queue[queue.number] if part.replace_keys is None else hooks.features
    # A feature marks the messages that it has to track, for example by their group. It gives one mark or None for each.
    marks_by_feature = {}
    for feature in features:
        marks = feature.mark_new_messages(queue, part)
        if marks is not None:
            marks_by_feature[feature] = marks
    if not marks_by_feature:
        return _put(state, meta, queue, part, part.blob, count)

    # Each run of consecutive messages with equal marks becomes one block.
    messages = message_format.unpack(part.blob) if count > 1 else []
    marked = list(zip(*marks_by_feature.values(), strict=True))
    start = 0
    while start < count:
        end = start + 1
        while end < count and marked[end] == marked[start]:
            end += 1
        feature_marks = [
            (feature, mark) for feature, mark in zip(marks_by_feature, marked[start], strict=True) if mark is not None
        ]
        for feature, mark in feature_marks:
            feature.before_store(meta, queue, mark)
        blob = part.blob if end - start == count else message_format.pack(messages[start:end])
        number = _put(state, meta, queue, part, blob, end - start, in_side_table=bool(feature_marks))
        for feature, mark in feature_marks:
            feature.after_store(queue, mark, part.priority, number)
        start = end
    return first


def _put(
    state: State,
    meta: Meta,
    queue: QueueRecord,
    part: EnqueuePart,
    blob: bytes,
    count: int,
    *,
    in_side_table: bool = False,
) -> int:
    """Store new messages as one block, and return the sequence number of the first.

    They are appended to the table BLOCK, which leases read in order. If they are delayed or `in_side_table` is set,
    they go to SIDE_BLOCK, which that scan skips.
    """
    first = queue.next_number
    blob_size = message_format.plain_blob_size(blob)
    size = blob_size - 4 - 4 * count  # without the blob's header: its count, and four bytes for each message
    queue.next_number = first + count
    queue.enqueued += count
    queue.bytes += size
    delay_ms = queue.settings.delay_ms if part.delay_ms is None else part.delay_ms
    if delay_ms <= 0 and not in_side_table:
        state.blocks.append(queue.number, part.priority, first, count, blob, blob_size, meta.wall_ms)
        state.waiting.ready.add_new(queue, part.priority, first, count)
        if state.retentions.of(queue) is not None:
            state.waiting.bring_retention_forward(queue, meta.wall_ms)
    else:
        state.blocks.store(keys.SIDE_BLOCK, queue.number, part.priority, first, blob, blob_size, meta.wall_ms)
        message_range = MessageRange(part.priority, first, True, count, first, count, size, 0, 0)
        if delay_ms > 0:
            state.waiting.delay(queue, message_range, keys.after(meta.wall_ms, delay_ms))
        else:
            state.waiting.make_ready(queue, message_range)
    return first


def _put_parts(
    state: State, meta: Meta, queue: QueueRecord, parts: list[EnqueuePart], counts: list[int]
) -> tuple[list[StoredPosition], list[int] | None]:
    """Store the messages of all `EnqueuePart`s, and return (position of each message, queue number of each message).

    Both lists are in request order. The second is None if all numbers are the queue's current number. A purge renumbers
    the queue, so a duplicate of a message from before a purge has another number.
    """
    positions: list[StoredPosition] = []
    queue_numbers: list[int] = []
    for part, count in zip(parts, counts, strict=True):
        dedup_ids = dedup.effective_ids(state, queue, part.dedup_ids)
        if dedup_ids is not None:
            _put_deduplicated(state, meta, queue, part, dedup_ids, positions, queue_numbers)
        else:
            first = _put_all(state, meta, queue, part, count)
            positions += [(part.priority, number, False) for number in range(first, first + count)]
            queue_numbers += [queue.number] * count
    positions = in_request_order(parts, positions)
    if all(number == queue.number for number in queue_numbers):
        return positions, None
    return positions, in_request_order(parts, queue_numbers)


def in_request_order[Item](parts: list[EnqueuePart], items: list[Item]) -> list[Item]:
    """Reorder `items`, one for each message, into the order in which the client sent the messages.

    The request was split into `parts` by priority and delay, and `items` is in the order of these parts.
    """
    positions = [position for part in parts for position in part.request_indexes or ()]
    if len(positions) != len(items):
        return items
    return [items[offset] for offset in sorted(range(len(items)), key=positions.__getitem__)]


def _put_deduplicated(
    state: State,
    meta: Meta,
    queue: QueueRecord,
    part: EnqueuePart,
    dedup_ids: list[str | None],
    positions: list[StoredPosition],
    queue_numbers: list[int],
) -> None:
    """Store the messages whose dedup ids are new. For each duplicate, report the position of the original message."""
    new: list[int] = []
    for offset, dedup_id in enumerate(dedup_ids):
        number = queue.next_number + len(new)
        original = None if dedup_id is None else dedup.claim(state, meta, queue, dedup_id, part.priority, number)
        if original is not None:
            positions.append((original.priority, original.number, True))
            queue_numbers.append(original.queue_number or queue.number)
            continue
        positions.append((part.priority, number, False))
        queue_numbers.append(queue.number)
        new.append(offset)
    queue.duplicates += len(dedup_ids) - len(new)
    if new:
        _put_all(state, meta, queue, subset(part, new, len(dedup_ids)), len(new))


def subset(part: EnqueuePart, indexes: list[int], count: int) -> EnqueuePart:
    """Return an `EnqueuePart` with only the messages at `indexes`. `count` is the number of messages in `part`."""
    if len(indexes) == count:
        return part
    messages = message_format.unpack(part.blob)
    blob = message_format.pack([messages[offset] for offset in indexes])
    dedup_ids = part.dedup_ids
    if dedup_ids:
        dedup_ids = [dedup_ids[offset] for offset in indexes]
    replace_keys = part.replace_keys
    if replace_keys:
        replace_keys = [replace_keys[offset] for offset in indexes]
    return EnqueuePart(part.priority, part.delay_ms, blob, None, dedup_ids, replace_keys)
