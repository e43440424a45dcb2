"""The `EditMessage` command: replaces a ready or delayed message by a copy with other content, in one step.

The copy of a dead letter keeps what a redrive keeps, and any other copy what a move keeps. A copy in the same queue
also keeps the id of a unique job. Unlike a move, an edit brings new bytes into a queue, so the limits of the target
apply. Invariant: exactly one of original and copy exists.
"""

from typing import override

from msgspec.structs import replace

from raftq.queues import keys, message_format, retries, versions
from raftq.queues.command_base import (
    Effect,
    QueueCommand,
    Refused,
    Reply,
    RequestKey,
    handles,
    ready_effects,
    unknown_queue,
)
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.features import partition_routing, queue_moves
from raftq.queues.features.groups import order_checks
from raftq.queues.features.partitions import Partitions
from raftq.queues.features.queue_export import CopyReads, MessageCopy
from raftq.queues.features.redrives import EDITED
from raftq.queues.features.results import Results
from raftq.queues.features.unique_jobs import UniqueJobs
from raftq.queues.message_format import DeadLetter
from raftq.queues.reads import PeekedMessage
from raftq.queues.records import QueueKey, QueueRecord
from raftq.queues.retries import MovedMessage
from raftq.queues.state import State
from raftq.replication.state_machine import Meta


class EditMessage(QueueCommand, tag=183):
    """Remove a ready or delayed message, and add a copy with new content to the end of `target`."""

    since = versions.MESSAGE_EDITS
    queue: QueueKey
    queue_number: int
    priority: int
    number: int
    #: The queue that receives the copy. It may be `queue`. If it has partitions, the copy's keys choose one.
    target: QueueKey
    #: A packed message with the copy's body, attributes and group key. If it is empty, the command only gets the cached
    #: reply of an earlier attempt, and is refused if there is none.
    content: bytes
    new_priority: int
    #: Whether the copy starts without the progress, and so without the checkpoints, of the original.
    drops_progress: bool = False
    request: RequestKey | None = None

    @override
    def request_subject(self, reply: MessageEdited) -> object:
        return self.queue_number, self.priority, self.number

    @override
    def needs_disk_space(self) -> bool:
        return True


class MessageEdited(Reply, tag=183):
    """The queue and the position of the copy."""

    queue: str
    queue_number: int
    priority: int
    number: int


@handles(EditMessage)
def edit(state: State, meta: Meta, command: EditMessage) -> tuple[MessageEdited | Refused, list[Effect]]:
    queue = state.queues.get_flushed(command.queue)
    if queue is None:
        return unknown_queue(command.queue), []
    original = _find(state, queue, command)
    if isinstance(original, Refused):
        return original, []
    copy = _edited_copy(CopyReads(state).copy_of_waiting(queue, original, meta.wall_ms), command)
    part = queue_moves.part_of(meta, copy)
    target = _target(state, command.target, part)
    if target is None:
        return Refused("unknown_queue", f"there is no queue {command.target}", command.target), []
    if (
        refusal := _check_order(state, queue, original) or order_checks.check_parts(state, target.key, [part])
    ) is not None:
        return refusal, []
    if (
        refusal := _check_limits(
            target, message_format.plain_size(copy.message.data), original if target is queue else None
        )
    ) is not None:
        return refusal, []
    leasable = {changed.key: (changed, changed.leasable) for changed in (queue, target)}
    moved = _take(state, meta, queue, original, copy.message.data, drops_progress=command.drops_progress)
    reply = MessageEdited(target.key, target.number, part.priority, target.next_number)
    queue_moves.store_copy(state, meta, target, part, copy, moved)
    if target is queue:
        positions = (original.priority, original.number), (reply.priority, reply.number)
        state.component(UniqueJobs).follow_edit(meta, queue, *positions)
    return reply, [effect for changed, before in leasable.values() for effect in ready_effects(state, changed, before)]


def _find(state: State, queue: QueueRecord, command: EditMessage) -> PeekedMessage | Refused:
    priority = command.priority
    number = command.number
    is_possible = 0 <= priority <= keys.PRIORITY_MAX and 0 < number < queue.next_number
    if not command.content or command.queue_number != queue.number or not is_possible:
        return Refused("unknown_message", "there is no such message")
    if (found := CopyReads(state).waiting(queue, priority, number)) is not None:
        return found.read()
    if state.blocks.find_live(queue.number, priority, number) is None:
        return Refused("unknown_message", "there is no such message")
    return Refused("leased", "the message is leased: end its lease, or wait until it is settled")


def _check_order(state: State, queue: QueueRecord, original: PeekedMessage) -> Refused | None:
    """Return a refusal if the message would lose its position in a strict group. A dead letter has lost it already."""
    is_member = message_format.group_of(original.data) and message_format.extension_of(original.data).dead is None
    if not is_member or not order_checks.is_strict(state, queue.key):
        return None

    detail = "The queue has strict_order, and the copy would run after the later messages of its group"
    return Refused("conflict", f"{detail}: cancel the message, or edit its dead letter when it has failed")


def _edited_copy(copy: MessageCopy, command: EditMessage) -> MessageCopy:
    data = message_format.with_content(copy.message.data, command.content)
    message = copy.message._replace(priority=command.new_priority)
    extension = message_format.extension_of(data)
    if extension.dead is None:
        return copy._replace(message=message._replace(data=data))
    data = message_format.for_move(data, None, extension.redriven + 1, message.nack_reason)
    return copy._replace(
        message=message._replace(data=data, due_ms=None), replace_key=None, expires_ms=None, obsolete=None
    )


def _target(state: State, key: str, part: EnqueuePart) -> QueueRecord | None:
    """Return the queue or partition for the copy. This changes nothing, so a copy without a key gets partition 0."""
    if (record := state.component(Partitions).get(key)) is not None:
        [partition_slice], _ = partition_routing.split_by_partition(record, [part], 0)
        key = record.partitions[partition_slice.partition]
    return state.queues.get(key)


def _check_limits(target: QueueRecord, size: int, replaced: PeekedMessage | None) -> Refused | None:
    """Return a refusal if the copy does not fit. `replaced` is the original, if it makes room in the same queue."""
    if replaced is None:
        new_count = 1
        new_bytes = size
    else:
        new_count = 0
        new_bytes = size - message_format.plain_size(replaced.data)
    for name, current, new, maximum in (
        ("max_messages", target.ready + target.leased + target.delayed, new_count, target.settings.max_messages),
        ("max_bytes", target.bytes, new_bytes, target.settings.max_bytes),
    ):
        if new > 0 and maximum is not None and current + new > maximum:
            detail = f"{name} is {maximum}, the queue has {current}, and {new} more would come"
            return Refused("full", detail, target.key)
    return None


def _take(
    state: State, meta: Meta, queue: QueueRecord, message: PeekedMessage, data: bytes, *, drops_progress: bool
) -> MovedMessage:
    """Run the `on_move` hooks, and remove the original. `data` is the packed copy."""
    results = state.component(Results)
    position = (queue.number, message.priority, message.number)
    if drops_progress and (job := results.find(position)) is not None:
        results.put(position, replace(job, progress=b""))
    counts = message.failures, message.deliveries, message.enqueued_at_ms, meta.wall_ms
    origin = DeadLetter(queue.key, *position, EDITED, *counts)
    moved = retries.prepare_move(state, meta, queue, data, origin, message_format.extension_of(message.data).dead)
    message_range = state.waiting.remove(queue, message.priority, message.number)
    assert message_range is not None, position
    state.waiting.free(queue, message_range)
    queue.redriven += 1
    state.queues.mark_changed(queue)
    if state.hooks.pending_flush:  # the copy may join the group that the original has just left
        state.hooks.flush()
    return moved
