"""Reference model of moving all messages of a queue to another queue, in bounded steps.

The state machine implements this in `queues/features/queue_moves.py`.
"""

from raftq.chaos.simulation.reference.queue_model.enqueue import add_successor, route
from raftq.chaos.simulation.reference.queue_model.leases import dead_letter_started
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.queue_lifecycle import purge_queue
from raftq.chaos.simulation.reference.queue_model.refusals import INVALID, TOO_EARLY, UNKNOWN_QUEUE
from raftq.chaos.simulation.reference.queue_model.signals import (
    Signals,
    came_from,
    check_copies,
    signal_awaited,
    store_signals,
    wake_if_signalled,
)
from raftq.chaos.simulation.reference.queue_state import Message, Queue
from raftq.queues import commands, message_format, versions
from raftq.queues.commands import EnqueuePart, MoveMessages
from raftq.queues.features import queue_moves, redrives
from raftq.queues.features.pauses import Pause
from raftq.queues.replies import MessagesMoved, MovedWithSignals, Refused, Reply, SignalsCopied
from raftq.replication.state_machine import Meta


def move_messages(model: ModelState, meta: Meta, command: MoveMessages) -> Reply:
    queues = _queues(model, command.queue)
    targets = _queues(model, command.target)
    if model.version < command.since:
        return TOO_EARLY if command.queue in model.queues else UNKNOWN_QUEUE
    if (refusal := _refusal(model, command, queues)) is not None:
        return refusal
    is_partitioned = command.queue in model.partitioned
    reply = MessagesMoved(0, 0, True, not targets)
    source = _first_partition(queues[0])
    signals, counts = _check_signals(model, meta, source, targets)
    if counts.refused and not isinstance(command, commands.MoveSkippingSignals):
        return signal_awaited(model, command.target)
    if (lost := counts.different + counts.refused) or counts.copied:
        reply = MovedWithSignals(0, 0, True, not targets, signals=counts.copied, lost_signals=lost)
    if not targets:
        partitions = len(queues) if is_partitioned else None
        define = commands.DefineQueueWithOptions(
            command.target, queues[0].settings, partitions=partitions, options=dict(queues[0].options)
        )
        if isinstance(defined := model.dispatch(meta, define), Refused):
            return defined
        model.metadata[command.target] = dict(model.metadata.get(command.queue, {}))
        if mode := model.archive_modes.get(model.owner_of_queue(command.queue).removeprefix("queue ")):
            model.archive_modes[command.target] = mode
        targets = _queues(model, command.target)
    store_signals(model, targets[0], signals)
    for index, queue in enumerate(queues):
        if queue.messages:
            is_alike = is_partitioned and command.target in model.partitioned and len(targets) == len(queues)
            reply.moved = _step(model, meta, queue, command.target, targets[index].key if is_alike else command.target)
            break
    reply.left = sum(message.moved_to is None for queue in queues for message in queue.messages)
    reply.done = not reply.left
    if model.version >= versions.SIGNAL_COPIES:
        passed = set() if reply.done else set(source.signals)
        source.moved_signals[_first_partition(targets[0]).first_queue_number] = passed
    return reply


def _first_partition(queue: Queue) -> Queue:
    return (queue.partitions or [queue])[0]


def _check_signals(model: ModelState, meta: Meta, source: Queue, targets: list[Queue]) -> tuple[Signals, SignalsCopied]:
    if model.version < versions.SIGNAL_COPIES:
        return {}, SignalsCopied()
    target = _first_partition(targets[0]) if targets else None
    passed = () if target is None else source.moved_signals.get(target.first_queue_number, ())
    signals = {name: signal for name, signal in sorted(source.signals.items()) if name not in passed}
    return check_copies(meta, signals, target, lambda message: came_from(model, message, source.key))


def _queues(model: ModelState, key: str) -> list[Queue]:
    keys = model.partitioned[key].keys if key in model.partitioned else [key]
    return [model.queues[name] for name in keys if name in model.queues]


def _refusal(model: ModelState, command: MoveMessages, queues: list[Queue]) -> Refused | None:
    if not queues:
        return UNKNOWN_QUEUE
    if model.owner_of_queue(command.queue) == model.owner_of_queue(command.target):
        return INVALID
    if model.receiver(command.queue) == command.queue and any(queue.in_state("leased") for queue in queues):
        return Refused("leased")
    for queue in queues:
        earlier = next((message.moved_to for message in reversed(queue.messages) if message.moved_to), command.target)
        if earlier != command.target and _queues(model, earlier) and model.receiver(earlier) == earlier:
            return Refused("move_unfinished")

    groups = [(q, group) for q in queues for group in {*q.stops, *q.group_pauses, *(m.group for m in q.messages)}]
    can_pause = all(target.settings.max_leased_per_group for target in _queues(model, command.target))
    if any(queue.awaits_failed_job(group) for queue, group in groups):
        return None if can_pause and model.receiver(command.queue) != command.queue else Refused("conflict")

    source = next((queue for queue in queues if queue.messages), queues[0])
    is_held = any(_is_held(model, source, message.group) for message in _next_messages(model, source))
    return Refused("conflict") if is_held and not can_pause else None


def _is_held(model: ModelState, queue: Queue, group: str) -> bool:
    pause = queue.group_pauses.get(group) if queue.settings.max_leased_per_group else None
    return model.version >= versions.MOVED_GROUP_PAUSES and pause is not None and pause.until_ms is None


def _next_messages(model: ModelState, queue: Queue) -> list[Message]:
    found: list[Message] = []
    size = 0
    count_max = queue_moves.step_messages_max(model.version)
    for message in sorted(queue.messages, key=lambda message: message.number):
        if message.moved_to is None and len(found) < count_max and size < queue_moves.STEP_BYTES_MAX:
            found.append(message)
            size += message_format.plain_size(message.data)
    return found


def _step(model: ModelState, meta: Meta, queue: Queue, named_target: str, target: str) -> int:
    is_quarantined = model.receiver(queue.key) != queue.key
    messages = _next_messages(model, queue)
    for message in messages:
        _copy(model, meta, queue, message, target)
        message.moved_to = named_target
        message.part = None
        if not is_quarantined:
            queue.messages.remove(message)

    moved = len(messages)
    queue.counts["redriven"] += moved
    if queue.messages and all(message.moved_to for message in queue.messages):
        queue.counts["removed"] -= len(queue.messages)
        purge_queue(model, commands.PurgeQueue(queue.key), queue)
    return moved


def _copy(model: ModelState, meta: Meta, queue: Queue, older: Message, target_key: str) -> None:
    replace_key = None if older.superseded else older.replace_key
    part = EnqueuePart(older.priority, 0, message_format.pack([older.data]), replace_keys=[replace_key])
    target = model.queues[route(model, target_key, part)]
    if queue.awaits_failed_job(older.group) or _is_held(model, queue, older.group):
        target.group_pauses[older.group] = Pause(since_ms=meta.wall_ms)
    counts = (older.failures, older.deliveries) if older.state == "delayed" else (0, 0)
    origin = message_format.DeadLetter(
        queue.key, *queue.id_of(older), redrives.REDRIVEN, *counts, older.enqueued_at_ms, meta.wall_ms
    )
    message = Message(older.priority, target.next_number, older.data, meta.wall_ms)
    expires_ms = model.message_options.expires_ms(older, meta.wall_ms)
    is_finished = older.cancelled or older.superseded
    due_ms = max(older.due_ms or 0, meta.wall_ms) if older.state == "delayed" else meta.wall_ms
    due_ms = max(due_ms, meta.wall_ms + 1) if expires_ms == meta.wall_ms and not is_finished else due_ms
    due_ms = max(due_ms, meta.wall_ms + 1) if message.awaited_name is not None else due_ms
    if due_ms > meta.wall_ms:
        message.state = "delayed"
        message.due_ms = due_ms
        message.failures, message.deliveries = counts
    if not any(other.replace_key == replace_key and not other.superseded for other in target.messages):
        message.replace_key = replace_key
    if model.version >= versions.COPY_ORIGINS:
        message.first = older.first_enqueue(model.incarnation)
    is_redrive = message_format.extension_of(older.data).dead is None
    add_successor(model, meta, target, message, (queue, older), origin, is_redrive=is_redrive)
    if expires_ms is not None:
        model.message_options.expire_at(message, expires_ms)
    slots = [slot for lease in queue.leases.values() for slot in lease]
    if is_finished:
        target.remove(message, "cancelled" if older.cancelled else "replaced")
    elif any(slot.has_started and slot.state == "held" and slot.message is older for slot in slots):
        dead_letter_started(model, meta, target, [message])
    else:
        wake_if_signalled(model, target, message)
    target.update_round_robin()
