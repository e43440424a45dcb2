"""Reference model of replacing a message by an edited copy.

The state machine implements this in `queues/features/message_edits.py`.
"""

from raftq.chaos.simulation.reference.queue_model import strict_order
from raftq.chaos.simulation.reference.queue_model.enqueue import add_successor
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.refusals import TOO_EARLY
from raftq.chaos.simulation.reference.queue_model.signals import wake_if_signalled
from raftq.chaos.simulation.reference.queue_state import Message, Queue, size_of
from raftq.queues import message_format, versions
from raftq.queues.commands import EditMessage, EnqueuePart
from raftq.queues.features import redrives
from raftq.queues.replies import MessageEdited, Refused, Reply
from raftq.replication.state_machine import Meta


def edit_message(model: ModelState, meta: Meta, command: EditMessage, queue: Queue) -> Reply:
    if model.version < command.since:
        return TOO_EARLY
    message_id = command.queue_number, command.priority, command.number
    older = next((message for message in queue.messages if queue.id_of(message) == message_id), None)
    if older is None or not command.content:
        return Refused("unknown_message")
    if older.state == "leased":
        return Refused("leased")
    data = message_format.with_content(older.data, command.content)
    extension = message_format.extension_of(data)
    is_dead = extension.dead is not None
    if is_dead:
        data = message_format.for_move(data, None, extension.redriven + 1, older.nack_reason)
    replace_key = None if is_dead else older.replace_key
    key = command.target
    if key in model.partitioned:
        part = EnqueuePart(command.new_priority, 0, message_format.pack([data]), replace_keys=[replace_key])
        [key], _ = model.partitioned[key].split([part], 0)
    if (target := model.queues.get(key)) is None:
        return Refused("unknown_queue", queue=command.target)
    message = Message(command.new_priority, target.next_number, data, meta.wall_ms)
    expires_ms = None if is_dead else model.message_options.expires_ms(older, meta.wall_ms)
    due_ms = max(older.due_ms or 0, meta.wall_ms) if older.state == "delayed" and not is_dead else meta.wall_ms
    due_ms = max(due_ms, meta.wall_ms + 1) if expires_ms == meta.wall_ms else due_ms
    due_ms = max(due_ms, meta.wall_ms + 1) if message.awaited_name is not None else due_ms

    if not is_dead and strict_order.is_strict_member(queue, older):
        return Refused("conflict")
    part = EnqueuePart(message.priority, due_ms - meta.wall_ms, message_format.pack([data]), replace_keys=[replace_key])
    if refusal := strict_order.check_order(model, target.key, [part]):
        return refusal
    if _is_too_full(target, [*(other for other in target.messages if other is not older), message]):
        return Refused("full", queue=target.key)

    if due_ms > meta.wall_ms:
        message.state = "delayed"
        message.due_ms = due_ms
        message.failures = older.failures
        message.deliveries = older.deliveries
    queue.messages.remove(older)
    queue.counts["redriven"] += 1
    queue.update_round_robin()
    if not any(other.replace_key == replace_key and not other.superseded for other in target.messages):
        message.replace_key = replace_key
    if model.version >= versions.COPY_ORIGINS:
        message.first = older.first_enqueue(model.incarnation)
    older.progress = b"" if command.drops_progress else older.progress
    counts = older.failures, older.deliveries, older.enqueued_at_ms, meta.wall_ms
    origin = message_format.DeadLetter(queue.key, *message_id, redrives.EDITED, *counts)
    add_successor(model, meta, target, message, (queue, older), origin, is_redrive=True)
    if target is queue:
        model.message_options.follow_edit(queue, older, message)
    if expires_ms is not None:
        model.message_options.expire_at(message, expires_ms)
    wake_if_signalled(model, target, message)
    target.update_round_robin()
    return MessageEdited(target.key, *target.id_of(message))


def _is_too_full(queue: Queue, after: list[Message]) -> bool:
    """Return whether the queue would grow, and then be above one of its limits."""
    limits = queue.settings.max_messages, queue.settings.max_bytes
    sizes = zip(limits, (len(queue.messages), size_of(queue.messages)), (len(after), size_of(after)), strict=True)
    return any(limit is not None and then > max(now, limit) for limit, now, then in sizes)
