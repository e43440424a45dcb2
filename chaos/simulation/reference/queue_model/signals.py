"""Reference model of signals. The state machine implements them in `queues/features/signals.py`.

The model wakes all messages at once, so it holds only while a signal has no more waiters than it wakes itself.
It also copies all signals at once, and its store has no limit.
"""

from collections.abc import Callable

from raftq.chaos.simulation.reference.message_history_audit import visible_history
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_state import Message, Queue
from raftq.queues import message_format, versions
from raftq.queues.commands import CopySignals, DeleteSignal, SendSignal
from raftq.queues.features.message_history import Move
from raftq.queues.replies import Refused, SignalDeleted, SignalsCopied, SignalSent
from raftq.replication.state_machine import Meta

#: Name -> (expiry time, value).
Signals = dict[str, tuple[int, bytes]]


def _stored(queue: Queue, name: str) -> bytes | None:
    expires_ms, value = (queue.partitions or [queue])[0].signals.get(name, (0, b""))
    return value if expires_ms > queue.now_ms else None


def send_signal(model: ModelState, meta: Meta, command: SendSignal, queue: Queue) -> SignalSent:
    """`queue` is the queue, or its first partition."""
    if _stored(queue, command.name) is not None:
        return SignalSent("duplicate")
    found = _waiters(queue, command.name)
    store_signals(model, queue, {command.name: (meta.wall_ms + command.keep_ms, command.value)})
    return SignalSent("delivered" if found else "stored")


def _waiters(queue: Queue, name: str) -> list[tuple[Queue, Message]]:
    return [
        (owner, message)
        for owner in queue.partitions or [queue]
        for message in sorted(owner.in_state("delayed"), key=lambda message: message.sort_key)
        if message.awaited_name == name
    ]


def store_signals(model: ModelState, queue: Queue, signals: Signals) -> None:
    (queue.partitions or [queue])[0].signals.update(signals)
    for name in signals:
        for passed in (queue.partitions or [queue])[0].moved_signals.values():
            passed.discard(name)
        for owner, message in _waiters(queue, name):
            wake_if_signalled(model, owner, message)


def signal_awaited(model: ModelState, target: str) -> Refused:
    return Refused("signal_awaited", queue=model.owner_of_queue(target).removeprefix("queue "))


def came_from(model: ModelState, message: Message, source: str) -> bool:
    owners = model.owner_of_queue(source), model.owner_of_queue(model.receiver(source))
    origins = [message.restored_from, *[entry.origin.queue for entry in message.history if isinstance(entry, Move)]]
    return any(model.owner_of_queue(origin) in owners for origin in origins if origin)


def check_copies(
    meta: Meta, signals: Signals, target: Queue | None, is_from_source: Callable[[Message], bool]
) -> tuple[Signals, SignalsCopied]:
    """Return the signals that the target accepts, and the counts."""
    accepted = {}
    reply = SignalsCopied(len(signals))
    for name, (expires_ms, value) in signals.items():
        if expires_ms <= meta.wall_ms:
            continue
        if target is not None and (existing := _stored(target, name)) is not None:
            reply.different += existing != value
        elif target is not None and not all(is_from_source(message) for _, message in _waiters(target, name)):
            reply.refused += 1
        else:
            accepted[name] = expires_ms, value
            reply.copied += 1
    return accepted, reply


def copy_signals(model: ModelState, meta: Meta, command: CopySignals, queue: Queue) -> SignalsCopied | Refused:
    def is_from_source(message: Message) -> bool:
        return message.enqueued_at_ms < command.shared_until_ms or came_from(model, message, command.source)

    signals = {copy.name: (copy.due_ms, copy.value) for copy in command.signals}
    accepted, reply = check_copies(meta, signals, queue, is_from_source)
    if reply.refused and not command.skips_refused:
        return signal_awaited(model, command.queue)
    store_signals(model, queue, accepted)
    return reply


def delete_signal(command: DeleteSignal, queue: Queue) -> SignalDeleted:
    if existed := _stored(queue, command.name) is not None:
        del queue.signals[command.name]
    return SignalDeleted(existed)


def wake_if_signalled(model: ModelState, queue: Queue, message: Message) -> None:
    name = message.awaited_name
    if message.state != "delayed" or name is None or (value := _stored(queue, name)) is None:
        return
    message.data = message_format.with_signal(message.data, value)
    queue.announce_all = True
    if model.message_options.is_overdue(queue, message, model.version):
        message.due_ms = queue.now_ms + 1
    else:
        queue.end_delay(message, queue.now_ms, model.version)


def end_delay(model: ModelState, queue: Queue, message: Message, ended_ms: int | None) -> None:
    """End a delay in any way other than by a signal. A waiting message takes the signal of a former queue."""
    name = message.awaited_name
    if name is not None and model.version >= versions.SIGNALS_OF_MOVED_JOBS:
        moves = [entry.origin.queue for entry in visible_history(message.history).entries if isinstance(entry, Move)]
        values = (_stored(model.queues[key], name) for key in moves if key in model.queues)
        if (value := next(filter(None, values), None)) is not None:
            message.data = message_format.with_signal(message.data, value)

    queue.end_delay(message, ended_ms, model.version)
