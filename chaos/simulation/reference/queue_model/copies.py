"""Reference model of enqueueing copies. The state machine implements this in `queues/features/copies.py`."""

from __future__ import annotations

from dataclasses import dataclass

from raftq.chaos.simulation.reference.queue_model import enqueue
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.refusals import UNKNOWN_QUEUE
from raftq.chaos.simulation.reference.queue_state import Queue, ReceivedCopy, split_into_singles
from raftq.queues import message_format
from raftq.queues.commands import EnqueueCopies, EnqueuePart, Origin
from raftq.queues.features import copy_records
from raftq.queues.features.copies import DUPLICATE, REPEATED, REPLACED, WITHOUT_ID, WITHOUT_KEY
from raftq.queues.features.unique_jobs import HELD_PREFIX
from raftq.queues.replies import CopiesEnqueued, Reply
from raftq.replication.state_machine import Meta


@dataclass
class _Copy:
    index: int
    queue: Queue
    part: EnqueuePart
    origin: Origin
    #: (clock, time) of the first enqueue.
    first: tuple[int | str, int]
    #: (priority, sequence number) in the reply.
    position: tuple[int, int]
    outcome: int = 0
    is_known: bool = False

    @property
    def is_needed(self) -> bool:
        return self.outcome not in (REPEATED, REPLACED, DUPLICATE)


def enqueue_copies(model: ModelState, meta: Meta, command: EnqueueCopies) -> Reply:
    whole = model.partitioned.get(command.queue)
    if whole is None and command.queue not in model.queues:
        return UNKNOWN_QUEUE
    shares = {command.queue: split_into_singles(command.parts)}
    uses_turn = False
    if whole is not None:
        shares, uses_turn = whole.split(command.parts, whole.next_enqueue_partition)
    copies: list[_Copy] = []
    for key, singles in shares.items():
        queue = model.queues[key]
        for index, part in singles:
            origin = command.origins[index]
            is_impossible = origin.first.clock == model.incarnation and origin.first.at_ms > meta.wall_ms
            first = "" if is_impossible else origin.first.clock, origin.first.at_ms
            copy = _Copy(index, queue, part, origin, first, (part.priority, 0))
            copy.outcome = _decide(model, copy, copies)
            copies.append(copy)
        needed = [copy.part for copy in copies if copy.queue is queue and copy.is_needed]
        if refusal := enqueue.check_limits(model, needed, queue):
            return refusal
    for copy in copies:
        _apply(model, meta, copy)
    copies.sort(key=lambda copy: copy.index)
    reply = CopiesEnqueued(copies[0].queue.number, None, [(*copy.position, not copy.is_needed) for copy in copies])
    reply.outcomes = bytes(copy.outcome for copy in copies)
    if whole is not None:
        whole.next_enqueue_partition = (whole.next_enqueue_partition + uses_turn) % len(whole.keys)
        reply.queue_number = whole.number
        reply.queue_numbers = [copy.queue.number for copy in copies]
    return enqueue.attach_options_of_reply(model, command, reply)


def _received(queue: Queue) -> list[ReceivedCopy]:
    return [item for item in queue.copies if queue.now_ms < item.at_ms + copy_records.KEEP_MS]


def _decide(model: ModelState, copy: _Copy, earlier: list[_Copy]) -> int:
    """Return the outcome, and take away the key and the id that the copy cannot keep."""
    queue = copy.queue
    part = copy.part
    known = [(item.identity, item.outcome) for each in queue.partitions or [queue] for item in _received(each)]
    known += [(other.origin.identity, other.outcome) for other in earlier]
    for identity, outcome in known:
        if identity == copy.origin.identity and any(identity):
            copy.is_known = True
            return outcome if outcome in (REPLACED, DUPLICATE) else REPEATED

    before = [other for other in earlier if other.queue is queue and other.is_needed]
    [replace_key] = part.replace_keys or [None]
    rivals = []
    if replace_key is not None:
        holders = [one for one in queue.messages if one.replace_key == replace_key and not one.superseded]
        rivals = [holder.first_enqueue(model.incarnation) for holder in holders]
        rivals += [other.first for other in before if other.part.replace_keys == [replace_key]]
    clock, first_ms = copy.first
    lead_ms = first_ms - rivals[-1][1] if rivals and clock != "" and clock == rivals[-1][0] else 0
    if lead_ms < 0 or copy.origin.has_successor:
        return REPLACED

    outcome = 0
    [dedup_id] = part.dedup_ids or [None]
    if dedup_id is not None and enqueue.dedup_applies(queue, dedup_id):
        holder = enqueue.find_duplicate(model, queue, dedup_id)
        [data] = message_format.unpack(part.blob)
        always_stays = dedup_id.startswith(HELD_PREFIX) or message_format.has_signal(data)
        if holder is not None and not always_stays and _is_repetition(queue, dedup_id, first_ms):
            copy.position = holder[:2]
            return DUPLICATE
        if holder is not None or any(other.part.dedup_ids == [dedup_id] for other in before):
            part.dedup_ids = None
            outcome += WITHOUT_ID
    if rivals and lead_ms == 0:
        part.replace_keys = None
        outcome += WITHOUT_KEY
    return outcome


def _is_repetition(queue: Queue, dedup_id: str, first_ms: int) -> bool:
    expires_ms, _, number, queue_number = queue.dedup[dedup_id]
    times = [item.first_ms for item in _received(queue) if item.number == number]
    times += [message.enqueued_at_ms for message in queue.messages if message.number == number]
    distance_ms = abs(next(iter(times), queue.now_ms) - first_ms)
    return queue_number == queue.number and first_ms < expires_ms and distance_ms < queue.settings.dedup_window_ms


def _apply(model: ModelState, meta: Meta, copy: _Copy) -> None:
    queue = copy.queue
    if copy.is_known:
        return
    number = queue.next_number if copy.is_needed else None
    queue.copies.append(ReceivedCopy(copy.origin.identity, copy.first[1], meta.wall_ms, copy.outcome, number))
    queue.counts["duplicates"] += copy.outcome == DUPLICATE
    if number is not None:
        enqueue.store_messages(model, meta, [copy.part], queue)
        queue.messages[-1].first = copy.first
        copy.position = copy.part.priority, number
