"""Reference model of redrives, which move dead letters to other queues in bounded steps.

The state machine implements this in `queues/features/redrives.py`.
"""

from raftq.chaos.simulation.reference.queue_model.enqueue import add_moved
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.refusals import INVALID
from raftq.chaos.simulation.reference.queue_model.topics import filter_needs_newer_version
from raftq.chaos.simulation.reference.queue_state import Message, Queue, RedriveState
from raftq.queues import message_format, versions
from raftq.queues.commands import Redrive
from raftq.queues.features import redrives
from raftq.queues.features.topics import filters
from raftq.queues.replies import Refused, Reply
from raftq.replication.state_machine import Meta
from raftq.requests import EXTERNAL_ID


def is_invalid_target(model: ModelState, target: str | None, queue: Queue) -> bool:
    return target == queue.key or (target is not None and target not in model.queues)


def start_redrive(model: ModelState, meta: Meta, command: Redrive, queue: Queue) -> Reply:
    if queue.redrive is not None and queue.redrive.due_ms is not None:
        return Refused("redrive_runs")
    if filter_needs_newer_version(model, command.filter) or is_invalid_target(model, command.target, queue):
        return INVALID
    ready = len(queue.in_state("ready"))
    if queue.redrive is not None and model.version >= versions.REDRIVE_HISTORY:
        queue.redrives = [queue.redrive.info(), *queue.redrives][: redrives.HISTORY_MAX]
    queue.redrive = RedriveState(command, meta.wall_ms, queue.next_number, ready, meta.wall_ms)
    return queue.redrive.info()


def step_redrive(model: ModelState, meta: Meta, queue: Queue, redrive: RedriveState, cost_max: int) -> tuple[int, int]:
    """Scan and move the redrive's next messages, until they cost `cost_max`.

    Return the cost of the scanned messages, and their size in bytes.
    """
    command = redrive.command
    if model.version >= 7 and command.target is not None and command.target not in model.queues:
        redrive.end("failed", meta.wall_ms)
        return 0, 0
    moves_max = redrives.SCANNED_MAX if command.per_second is None else max(command.per_second // 10, 1)
    scanned = cost = size = moved = 0
    more = False
    for message in [
        m for m in queue.in_state("ready") if m.sort_key >= redrive.cursor and m.number < redrive.number_max
    ]:
        more = cost >= min(cost_max, redrives.SCANNED_MAX) or moved >= moves_max
        more = more or (scanned > 0 and size + message_format.plain_size(message.data) > redrives.SCANNED_BYTES_MAX)
        if more:
            break
        scanned += 1
        size += message_format.plain_size(message.data)
        redrive.cursor = (message.sort_key[0], message.sort_key[1] + 1)
        is_moved = redrive_one(model, meta, queue, command, message)
        is_named = EXTERNAL_ID.encode() in message_format.unpack_message(message.data).attributes
        moved += is_moved
        cost += 1 + redrives.NAME_COST * (is_moved and is_named and model.version >= versions.EXTERNAL_IDS)
        if command.limit is not None and redrive.moved + moved >= command.limit:
            break
    redrive.moved += moved
    redrive.skipped += scanned - moved
    if not more:
        redrive.end("done", meta.wall_ms)
    else:
        due_ms = redrive.due_ms or 0
        per_second = command.per_second
        throttled_ms = max(due_ms + moved * 1000 // per_second, meta.wall_ms - 1_000) if per_second and moved else 0
        redrive.due_ms = throttled_ms or meta.wall_ms + 1
    return cost, size


def redrive_one(model: ModelState, meta: Meta, queue: Queue, command: Redrive, message: Message) -> bool:
    unpacked = message_format.unpack_message(message.data)
    extension = unpacked.extension
    key = command.target or (extension.dead.queue if extension.dead else None)
    target = model.queues.get(key or "")
    matches = filters.parse(command.filter).matches(unpacked.attributes, unpacked.body)
    exhausted = command.redrives_max is not None and extension.redriven >= command.redrives_max
    if target is None or target is queue or model.receiver(target.key) != target.key or exhausted or not matches:
        return False
    is_strict_job = "strict_order" in queue.options and bool(message.group) and extension.dead is None
    if is_strict_job or queue.awaits_failed_job(message.group):
        return False
    queue.messages.remove(message)
    queue.counts["redriven"] += 1
    data = message_format.for_move(message.data, None, extension.redriven + 1, message.nack_reason)
    counted = message.failures, message.deliveries, message.enqueued_at_ms, meta.wall_ms
    move = message_format.DeadLetter(queue.key, *queue.id_of(message), redrives.REDRIVEN, *counted)
    add_moved(model, meta, target, data, (queue, message), move)
    return True
