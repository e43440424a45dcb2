"""Reference model of signals. The state machine implements them in `queues/features/signals.py`.

The model wakes all messages at once, so it holds only while a signal has no more waiters than it wakes itself.
"""

from __future__ import annotations

from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_state import Message, Queue
from raftq.queues import message_format
from raftq.queues.commands import DeleteSignal, SendSignal
from raftq.queues.replies import SignalDeleted, SignalSent
from raftq.replication.state_machine import Meta


def _stored(queue: Queue, name: str) -> bytes | None:
    expires_ms, value = (queue.partitions or [queue])[0].signals.get(name, (0, b""))
    return value if expires_ms > queue.now_ms else None


def send_signal(model: ModelState, meta: Meta, command: SendSignal, queue: Queue) -> SignalSent:
    """`queue` is the queue, or its first partition."""
    if _stored(queue, command.name) is not None:
        return SignalSent("duplicate")
    queue.signals[command.name] = meta.wall_ms + command.keep_ms, command.value
    found = [
        (owner, message)
        for owner in queue.partitions or [queue]
        for message in sorted(owner.in_state("delayed"), key=lambda message: message.sort_key)
        if message.awaited_name == command.name
    ]
    for owner, message in found:
        wake_if_signalled(model, owner, message)
    return SignalSent("delivered" if found else "stored")


def delete_signal(command: DeleteSignal, queue: Queue) -> SignalDeleted:
    if existed := _stored(queue, command.name) is not None:
        del queue.signals[command.name]
    return SignalDeleted(existed)


def wake_if_signalled(model: ModelState, queue: Queue, message: Message) -> None:
    name = message.awaited_name
    if message.state != "delayed" or name is None or (value := _stored(queue, name)) is None:
        return
    message.data, queue.announce_all = message_format.with_signal(message.data, value), True
    if model.message_options.is_overdue(queue, message, model.version):
        message.due_ms = queue.now_ms + 1
    else:
        queue.end_delay(message, queue.now_ms, model.version)
