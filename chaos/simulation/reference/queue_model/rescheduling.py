"""Reference model of giving a delayed message another due time.

The state machine implements this in `queues/features/rescheduling.py`.
"""

from raftq.chaos.simulation.reference.queue_model import strict_order
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.refusals import INVALID, TOO_EARLY
from raftq.chaos.simulation.reference.queue_model.signals import end_delay
from raftq.chaos.simulation.reference.queue_state import Message, Queue
from raftq.queues.commands import RescheduleMessage
from raftq.queues.replies import MessageRescheduled, Refused, Reply
from raftq.replication.state_machine import Meta


def reschedule_message(model: ModelState, meta: Meta, command: RescheduleMessage) -> Reply:
    if model.version < command.since:
        return TOO_EARLY
    queue = model.queues.get(command.target)
    if queue is None:
        return Refused("unknown_message")
    message = next((message for message in queue.messages if queue.id_of(message) == command.target_position), None)
    if message is None:
        return Refused("unknown_message")
    if message.state != "delayed":
        return Refused(message.state)
    if message.awaited_name is not None:
        return Refused("waits_for_signal")
    if command.delay_ms and not message.deliveries and strict_order.is_strict_member(queue, message):
        return INVALID

    due_ms = meta.wall_ms + command.delay_ms
    expires_ms = model.message_options.expires_ms(message, meta.wall_ms)
    is_past_ttl = expires_ms is not None and expires_ms <= due_ms
    if is_past_ttl or _is_past_retention(queue, message, due_ms):
        return Refused("expires_first")

    message.due_ms = due_ms
    if not command.delay_ms:
        end_delay(model, queue, message, meta.wall_ms)
    return MessageRescheduled(due_ms)


def _is_past_retention(queue: Queue, message: Message, at_ms: int) -> bool:
    retention_ms = queue.retention_ms
    if retention_ms is None or not message.deliveries:
        return False
    return at_ms >= max(message.age_start_ms + retention_ms, queue.restarted_retention_end_ms)
