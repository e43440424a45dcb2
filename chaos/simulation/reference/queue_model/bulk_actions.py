"""Reference model of the commands that delete, cancel, make ready or redrive messages by their ids.

The state machine implements this in `queues/features/bulk_actions.py`.
"""

from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.redrives import is_invalid_target, redrive_one
from raftq.chaos.simulation.reference.queue_model.refusals import INVALID, TOO_EARLY
from raftq.chaos.simulation.reference.queue_model.signals import end_delay
from raftq.chaos.simulation.reference.queue_state import Message, Queue, size_of
from raftq.queues import commands, replies, retries
from raftq.queues.commands import Redrive
from raftq.queues.features.message_history import Cancel
from raftq.queues.replies import DONE, GONE, Refused, Reply
from raftq.replication.state_machine import Meta


def remove_message(
    model: ModelState, meta: Meta, command: commands.DeleteMessage | commands.CancelMessage, queue: Queue
) -> Reply:
    if model.version < command.since:
        return TOO_EARLY
    if isinstance(command, commands.CancelMessages):
        numbers = range(command.number, command.number + command.count)
        fields = command.queue, command.queue_number, command.priority
        found = [remove_message(model, meta, commands.CancelMessageBy(*fields, n, command.by), queue) for n in numbers]
        return replies.Cancelled(leased=replies.Cancelled(leased=True) in found)
    message_id = command.queue_number, command.priority, command.number
    message = next((message for message in queue.messages if queue.id_of(message) == message_id), None)
    if message is None:
        return Refused("unknown_message")
    leased = message.state == "leased"
    if isinstance(command, commands.CancelMessageBy) and not any(
        isinstance(event, Cancel) for event in message.history
    ):
        message.history.append(Cancel(meta.wall_ms, command.by))
    if isinstance(command, commands.CancelMessage):
        message.cancelled = True
        if not leased:
            queue.drop(message)
        return replies.Cancelled(leased=leased)
    if leased:
        return Refused("leased")
    queue.remove(message, "deleted")
    return replies.MessageDeleted()


def manage_messages(model: ModelState, meta: Meta, command: commands.ManageMessages, queue: Queue) -> Reply:
    if model.version < command.since:
        return TOO_EARLY
    if is_invalid_target(model, command.target, queue):
        return INVALID
    named = {queue.id_of(message): message for message in queue.messages}
    found = [named.get(message_id) for message_id in command.messages]
    free = [message for message in found if message is not None and message.state != "leased"]
    if command.action == "redrive" and len(free) > 1 and size_of(free) > retries.MOVED_BYTES_MAX:
        return Refused("too_large")
    return replies.Managed(bytes(_manage_one(model, meta, command, queue, message) for message in found))


def _manage_one(
    model: ModelState, meta: Meta, command: commands.ManageMessages, queue: Queue, message: Message | None
) -> int:
    if message is None or message.state == "leased":
        return GONE if message is None else replies.LEASED
    if command.action == "make_ready":
        if message.state == "delayed":
            end_delay(model, queue, message, meta.wall_ms)
    elif command.action == "delete":
        queue.remove(message, "deleted")
    elif message.awaited_name is not None:
        return replies.WAITS
    elif not redrive_one(model, meta, queue, Redrive(queue.key, command.target), message):
        return replies.NO_TARGET
    return DONE
