"""Reference model of storing new messages: queue limits, deduplication, message options and follow-up messages.

The state machine implements this in `queues/enqueue.py` and `queues/dedup.py`, and in `message_options.py` and
`batches/` of `queues/features/`.
"""

from collections.abc import Iterator
from typing import Any

from raftq.chaos.simulation.reference import queue_state
from raftq.chaos.simulation.reference.queue_model import external_ids, strict_order
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.queue_lifecycle import create_queue
from raftq.chaos.simulation.reference.queue_model.refusals import TOO_EARLY
from raftq.chaos.simulation.reference.queue_model.signals import wake_if_signalled
from raftq.chaos.simulation.reference.queue_state import Message, MessageId, Queue, size_of
from raftq.common import queue_names
from raftq.queues import commands, message_format, versions
from raftq.queues.commands import Enqueue, EnqueuePart, InBatch, QueueSettings, Waits
from raftq.queues.features import message_options, redrives
from raftq.queues.features.message_history import Move
from raftq.queues.features.unique_jobs import HELD_PREFIX
from raftq.queues.replies import Enqueued, Refused
from raftq.replication.state_machine import Meta


def check_new_messages(
    model: ModelState, parts: list[EnqueuePart], queue: Queue, *, is_from_producer: bool = True
) -> Refused | None:
    if refusal := strict_order.check_order(model, queue.key, parts) or check_limits(model, parts, queue):
        return refusal
    is_held_back = is_from_producer and _has_full_dead_letters(model, queue)
    return Refused("full") if is_held_back and _new_sizes(model, parts, queue) else None


def _has_full_dead_letters(model: ModelState, queue: Queue) -> bool:
    own_key = queue_names.implicit_key(model.whole_key(queue.key))
    has_used_own = queue.counts["dead_lettered"] and model.dead_letters_to(queue) == own_key
    if model.version < versions.FULL_DEAD_LETTERS or not has_used_own:
        return False

    partitioned = model.partitioned.get(own_key)
    dead = model.queues.get(own_key if partitioned is None else partitioned.keys[0])
    if dead is None:
        return False
    limits = [limit for limit in (dead.settings.max_bytes, queue.settings.max_bytes) if limit]
    return bool(limits) and size_of(dead.messages) >= limits[0]


def _new_sizes(model: ModelState, parts: list[EnqueuePart], queue: Queue) -> list[int]:
    """Return the size of each message that is no duplicate."""
    sizes = list[int]()
    known = set[str]()
    for _, part in queue_state.split_into_singles(parts):
        dedup_id = part.dedup_ids[0] if part.dedup_ids else None
        if dedup_id is None or (dedup_id not in known and find_duplicate(model, queue, dedup_id) is None):
            sizes.append(message_format.plain_size(message_format.unpack(part.blob)[0]))
        known |= {dedup_id} if dedup_id is not None and dedup_applies(queue, dedup_id) else set()
    return sizes


def check_limits(model: ModelState, parts: list[EnqueuePart], queue: Queue) -> Refused | None:
    """Return a refusal if the new messages, without duplicates, would exceed the queue's `max_messages` or
    `max_bytes`.
    """
    settings = queue.settings
    sizes = _new_sizes(model, parts, queue)
    most = settings.max_messages, settings.max_bytes
    has = len(queue.messages), size_of(queue.messages)
    for limit, before, new in zip(most, has, (len(sizes), sum(sizes)), strict=True):
        if new and limit is not None and before + new > limit:
            return Refused("full")
    return None


def store_messages(model: ModelState, meta: Meta, parts: list[EnqueuePart], queue: Queue) -> Enqueued:
    reply = store_unnamed(model, meta, parts, queue)
    singles = queue_state.split_into_singles(parts)
    if any(part.request_indexes for part in parts):
        singles.sort(key=lambda single: single[0])
    for (_, part), message in zip(singles, reply.messages(), strict=True):
        external_ids.on_store(model, queue, message_format.unpack(part.blob)[0], message[:3], is_duplicate=message[3])
    return reply


def store_unnamed(model: ModelState, meta: Meta, parts: list[EnqueuePart], queue: Queue) -> Enqueued:
    """Store messages, and ignore their external ids."""
    stored = [
        (position, *_store_one(model, meta, queue, part)) for position, part in queue_state.split_into_singles(parts)
    ]
    if len(parts) == 1 and parts[0].dedup_ids is None:
        priority, number, _ = stored[0][1]
        return Enqueued(queue.number, [(priority, number, len(stored))])
    if any(part.request_indexes for part in parts):
        stored.sort()
    positions = [position_in_queue for _, position_in_queue, _ in stored]
    numbers = [number for *_, number in stored]
    return Enqueued(queue.number, None, positions, queue_numbers=None if set(numbers) == {queue.number} else numbers)


def _store_one(model: ModelState, meta: Meta, queue: Queue, part: EnqueuePart) -> tuple[tuple[int, int, bool], int]:
    """Store one message, unless it is a duplicate.

    Return ((priority, sequence number, is duplicate), queue number). For a duplicate, the numbers identify the earlier
    message with the same dedup id.
    """
    [data] = message_format.unpack(part.blob)
    settings = queue.settings
    dedup_id = part.dedup_ids[0] if part.dedup_ids else None
    replace_key = part.replace_keys[0] if part.replace_keys else None
    if dedup_id is not None and dedup_applies(queue, dedup_id):
        if (first := find_duplicate(model, queue, dedup_id)) is not None:
            queue.counts["duplicates"] += 1
            return (first[0], first[1], True), first[2]
        if not dedup_id.startswith(HELD_PREFIX):
            expires_ms = meta.wall_ms + settings.dedup_window_ms
            queue.dedup[dedup_id] = (expires_ms, part.priority, queue.next_number, queue.number)
    if replace_key is not None:
        queue.replace(replace_key)
    message = Message(part.priority, queue.next_number, data, meta.wall_ms, replace_key=replace_key)
    delay_ms = settings.delay_ms if part.delay_ms is None else part.delay_ms
    if delay_ms > 0:
        message.state = "delayed"
        message.due_ms = meta.wall_ms + delay_ms
    queue.add(message)
    model.message_options.hold(queue, dedup_id, message, model.version)
    return (message.priority, message.number, False), queue.number


def dedup_applies(queue: Queue, dedup_id: str) -> bool:
    return queue.settings.dedup_window_ms > 0 or dedup_id.startswith(HELD_PREFIX)


def find_duplicate(model: ModelState, queue: Queue, dedup_id: str) -> tuple[int, int, int] | None:
    """Return (priority, sequence number, queue number) of the earlier message with this dedup id, or None."""
    if not dedup_id.startswith(HELD_PREFIX):
        found = queue.find_duplicate(dedup_id) if dedup_applies(queue, dedup_id) else None
        return None if found is None or _is_cancelled_part(model, queue, (found[2], *found[:2])) else found
    message = model.message_options.holder(queue, dedup_id, model.version)
    return None if message is None else (message.priority, message.number, queue.number)


def _is_cancelled_part(model: ModelState, source: Queue, first_id: tuple[int, int, int]) -> bool:
    return first_id in model.batches.removed_parts or any(
        queue.first_id_of(message) == first_id
        for queue in (model.queues.values() if first_id[0] == source.number else ())
        for message in queue.messages
        if model.batches.cancelled_by(message.part) is not None
    )


def add_moved(
    model: ModelState,
    meta: Meta,
    queue: Queue,
    data: bytes,
    origin: tuple[Queue, Message],
    move: message_format.DeadLetter,
) -> None:
    """Add a dead letter or a redriven message to `queue`. `move` records its previous position, and why it left."""
    message = Message(origin[1].priority, queue.next_number, data, meta.wall_ms)
    add_successor(model, meta, queue, message, origin, move, is_redrive=move.reason == redrives.REDRIVEN)


def add_successor(
    model: ModelState,
    meta: Meta,
    queue: Queue,
    message: Message,
    origin: tuple[Queue, Message],
    move: message_format.DeadLetter,
    *,
    is_redrive: bool,
) -> None:
    """Add a new message that takes over the outcome, batch, progress and history of the message in `origin`."""
    before, older = origin
    first = older.original_id or before.id_of(older)
    message_id = queue.id_of(message)
    message.original_id = model.outcomes.record_move(
        before.options.get("result_ms"), first, message_id, meta.wall_ms, is_redrive=is_redrive
    )
    message.part = older.part and older.part.on_move(model.version, is_redrive=is_redrive)
    message.progress = older.progress if model.version >= 10 else b""
    message.history = [*older.history, Move(move)] if model.version >= 10 else []
    strict_order.on_arrival(queue, message, older)
    queue.add(message)
    external_ids.on_move(model, queue, message, older)


def check_options(model: ModelState, command: Enqueue | commands.Publish) -> Refused | None:
    if not isinstance(command, commands.EnqueueWithOptions | commands.PublishWithOptions):
        return None
    if model.version < command.since:
        return TOO_EARLY
    refusals = (_check_option(model, command, option) for option, _ in options_of(command))
    return next((refused for refused in refusals if refused is not None), None)


def _check_option(model: ModelState, command: Enqueue | commands.Publish, option: Any) -> Refused | None:
    if not isinstance(option, InBatch):
        return model.message_options.refusal(option)

    new_steps = [] if isinstance(command, commands.EnqueueCopies) else option.then
    return model.batches.refusal(option) or strict_order.check_order_of_steps(model, new_steps)


def store_with_options(model: ModelState, meta: Meta, command: Enqueue, queue: Queue) -> Enqueued:
    return attach_options_of_reply(model, command, store_messages(model, meta, command.parts, queue))


def attach_options_of_reply(model: ModelState, command: Any, reply: Enqueued) -> Enqueued:
    attach_options(model, command, reply.messages())
    return reply


def attach_options(
    model: ModelState, command: Enqueue | commands.Publish, messages: list[tuple[int, int, int, bool]]
) -> None:
    """Apply the command's options to its new messages, except those that the same command has replaced.

    `messages` has (queue number, priority, sequence number, is duplicate) for each message of the request.
    """
    by_id = [(queue.id_of(message), message) for queue in model.queues.values() for message in queue.messages]
    live: dict[tuple[int, ...], Message] = dict(by_id)
    found = [None if duplicate else live.get((queue, *message_id)) for queue, *message_id, duplicate in messages]
    for option, positions in options_of(command):
        selected = found if positions is None else [found[position] for position in positions]
        new = [message for message in selected if message is not None]
        if isinstance(option, InBatch):
            model.batches.join(option, new)
        elif isinstance(option, Waits):
            for queue in model.queues.values():
                for message in [message for message in new if message in queue.messages]:
                    wake_if_signalled(model, queue, message)
        else:
            model.message_options.attach(
                option, {message_id: message for message_id, message in by_id if message in new}
            )


def send_follow_up(model: ModelState, meta: Meta, key: str, part: EnqueuePart) -> tuple[Message, MessageId]:
    """Enqueue a follow-up message of a batch or chain, and return it with its id.

    Queue limits do not apply, and a missing queue is created.
    """
    key = model.receiver(route(model, key, part))
    queue = model.queues.get(key) or create_queue(model, meta, key, QueueSettings())
    before = len(queue.leasable())
    store_messages(model, meta, [part], queue)
    queue.announce_all = queue.announce_all or len(queue.leasable()) > before
    return queue.messages[-1], queue.id_of(queue.messages[-1])


def route(model: ModelState, key: str, part: EnqueuePart) -> str:
    """Return the queue that receives the single message of `part`: `key` itself, or one of its partitions."""
    partitioned = model.partitioned.get(key)
    if partitioned is not None:
        shares, uses_round_robin = partitioned.split([part], partitioned.next_enqueue_partition)
        [key] = shares
        partitioned.next_enqueue_partition = (partitioned.next_enqueue_partition + uses_round_robin) % len(
            partitioned.keys
        )
    return key


def options_of(command: Any) -> Iterator[tuple[commands.MessageOption, list[int] | None]]:
    """Yield each message option of an enqueue or publish, with the request indexes of the messages that it applies to
    (None: all).
    """
    for chosen in (
        command.options if isinstance(command, commands.EnqueueWithOptions | commands.PublishWithOptions) else ()
    ):
        yield message_options.decode(chosen.option), chosen.request_indexes
