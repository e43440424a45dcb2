"""Reference model of external ids. The state machine implements them in `queues/features/external_ids.py`.

The model never deletes a name. A name is visible while its job is.
"""

import json

from raftq.chaos.simulation.reference.queue_model.model_state import ModelState, Name
from raftq.chaos.simulation.reference.queue_state import Message, MessageId, Outcome, Queue
from raftq.queues import message_format, versions
from raftq.queues.features import copy_records
from raftq.queues.features.external_ids import DUPLICATE_KEEP_MS, Rank
from raftq.queues.features.message_history import Entry, Move
from raftq.requests import EXTERNAL_ID


def name_of(model: ModelState, data: bytes) -> tuple[str, str] | None:
    """Return the external id and the kind of a message that can have a name."""
    if model.version < versions.EXTERNAL_IDS or EXTERNAL_ID.encode() not in data:
        return None

    message = message_format.unpack_message(data)
    attributes = json.loads(message.attributes or b"{}")
    if EXTERNAL_ID not in attributes or message.extension.dead is not None:
        return None
    return attributes[EXTERNAL_ID], attributes.get("kind", "")


def on_store(model: ModelState, queue: Queue, data: bytes, job: MessageId, *, is_duplicate: bool) -> None:
    if not is_duplicate:
        _claim(model, queue, data, Name(job, "new", (queue.now_ms, job[2])))
    elif job[0] == queue.number and (rank := _rank_of(model, queue, job)) is not None:
        expires_ms = queue.now_ms + queue.options.get("result_ms", DUPLICATE_KEEP_MS)
        _claim(model, queue, data, Name(job, "duplicate", rank, expires_ms))


def on_repair(model: ModelState, queue: Queue, data: bytes, job: MessageId) -> None:
    _claim(model, queue, data, Name(job, "repaired", _first_rank(model, [], job, queue.now_ms)))


def on_move(model: ModelState, queue: Queue, message: Message, older: Message) -> None:
    rank = _first_rank(model, message.history, queue.id_of(message), queue.now_ms)
    if (dead := message_format.extension_of(older.data).dead) is not None:
        rank = min(rank, (dead.enqueued_at_ms, dead.number))

    numbers = [partition.number for partition in queue.partitions or [queue]]
    original = message.original_id
    job = original if original is not None and original[0] in numbers else queue.id_of(message)
    _claim(model, queue, message.data, Name(job, "moved", rank))


def named_job(model: ModelState, owner: str, name: tuple[str, str], now_ms: int) -> MessageId | None:
    """`owner` is the `ModelState.owner_of_queue` of the queue."""
    held = model.names.get((owner, *name))
    if held is None or (held.expires_ms is not None and held.expires_ms <= now_ms):
        return None
    return held.job if held.job in _live(model) or _outcome(model, held.job, now_ms) else None


def _claim(model: ModelState, queue: Queue, data: bytes, claim: Name) -> None:
    if (name := name_of(model, data)) is None:
        return

    owner = model.owner_of_queue(queue.key)
    is_free = named_job(model, owner, name, queue.now_ms) is None
    if is_free or claim.source == "new" or _may_take(model, claim, model.names[owner, *name], queue.now_ms):
        model.names[owner, *name] = claim


def _may_take(model: ModelState, claim: Name, held: Name, now_ms: int) -> bool:
    if claim.job == held.job:
        return held.source == "duplicate"
    if not _is_unfinished(model, held.job, now_ms):
        return claim.rank >= held.rank or (claim.source == "duplicate" and _is_unfinished(model, claim.job, now_ms))
    if claim.source == "duplicate" or (claim.source == "repaired" and held.source in ("new", "duplicate")):
        return False
    return claim.rank > held.rank


def _live(model: ModelState) -> dict[MessageId, Message]:
    return {queue.id_of(message): message for queue in model.queues.values() for message in queue.messages}


def _outcome(model: ModelState, job: MessageId, now_ms: int) -> Outcome | None:
    exists = any(queue.number == job[0] for queue in model.queues.values())
    return model.outcomes.visible(job, now_ms, _live(model)) if exists else None


def _is_unfinished(model: ModelState, job: MessageId, now_ms: int) -> bool:
    outcome = _outcome(model, job, now_ms)
    return job in _live(model) if outcome is None else outcome.state == "moved"


def _rank_of(model: ModelState, queue: Queue, job: MessageId) -> Rank | None:
    live = _live(model)
    if job in live:
        return _first_rank(model, live[job].history, job, live[job].enqueued_at_ms)
    if (outcome := _outcome(model, job, queue.now_ms)) is None:
        return None
    if outcome.moved_to in live:
        return _first_rank(model, live[outcome.moved_to].history, job, outcome.ended_ms)
    if outcome.history is not None:
        return _first_rank(model, outcome.history.history.entries, job, outcome.history.enqueued_at_ms)
    return outcome.ended_ms, job[2]


def _first_rank(model: ModelState, history: list[Entry], job: MessageId, stored_ms: int) -> Rank:
    if moves := [entry.origin for entry in history if isinstance(entry, Move)]:
        job = moves[0].queue_number, moves[0].priority, moves[0].number
        stored_ms = moves[0].enqueued_at_ms

    for queue in model.queues.values():
        for copy in queue.copies if queue.number == job[0] else ():
            if copy.number == job[2] and queue.now_ms < copy.at_ms + copy_records.KEEP_MS:
                return copy.first_ms or stored_ms, copy_records.original_number(copy.identity) or job[2]
    return stored_ms, job[2]
