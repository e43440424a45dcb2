"""Reference model of enqueueing copies. The state machine implements this in `queues/features/copies.py`."""

from dataclasses import dataclass

from raftq.chaos.simulation.reference.queue_model import enqueue, external_ids
from raftq.chaos.simulation.reference.queue_model.leases import dead_letter_started
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.refusals import UNKNOWN_QUEUE
from raftq.chaos.simulation.reference.queue_state import Message, Queue, ReceivedCopy, split_into_singles
from raftq.queues import message_format
from raftq.queues.commands import EnqueueCopies, EnqueuePart, EnqueueRepair, EnqueueStartedRepair, Origin, Original
from raftq.queues.features import copy_records
from raftq.queues.features.copies import DUPLICATE, PRESENT, REPEATED, REPLACED, TAKES_KEY, WITHOUT_ID, WITHOUT_KEY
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
    #: True if the older message with the copy's replace key stays, and loses that key.
    takes_key: bool = False
    #: These three are set only for an `EnqueueRepair`.
    original: Original | None = None
    source: str | None = None
    is_restore: bool = False

    @property
    def is_needed(self) -> bool:
        return self.outcome not in (REPEATED, REPLACED, DUPLICATE, PRESENT)

    @property
    def is_recorded(self) -> bool:
        return not self.is_known and not (self.is_restore and self.outcome in (DUPLICATE, PRESENT))

    def id_expires_ms(self, dedup_id: str) -> int | None:
        """Return when the id must expire, or None if the usual rules apply."""
        if self.original is None or dedup_id.startswith(HELD_PREFIX):
            return None
        return min(self.original.dedup_expires_ms, self.first[1] + self.queue.settings.dedup_window_ms)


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
            if isinstance(command, EnqueueRepair):
                copy.original = command.originals[index]
                copy.source = command.source
                copy.is_restore = command.is_restore
            copy.outcome = _decide(model, copy, copies, command.queue)
            copies.append(copy)
        needed = [copy.part for copy in copies if copy.queue is queue and copy.is_needed]
        if refusal := enqueue.check_limits(model, needed, queue):
            return refusal
    for key in shares:
        own = [copy for copy in copies if copy.queue.key == key]
        for copy in own:
            _apply(model, meta, copy)
        for copy in own:
            _record_name(model, copy)
    copies.sort(key=lambda copy: copy.index)
    reply = CopiesEnqueued(copies[0].queue.number, None, [(*copy.position, not copy.is_needed) for copy in copies])
    reply.outcomes = bytes(copy.outcome + TAKES_KEY * copy.takes_key for copy in copies)
    if whole is not None:
        whole.next_enqueue_partition = (whole.next_enqueue_partition + uses_turn) % len(whole.keys)
        reply.queue_number = whole.number
        reply.queue_numbers = [copy.queue.number for copy in copies]
    enqueue.attach_options_of_reply(model, command, reply)

    for index in command.started if isinstance(command, EnqueueStartedRepair) else ():
        copy = copies[index]
        stored = [one for one in copy.queue.messages if copy.is_needed and one.number == copy.position[1]]
        dead_letter_started(model, meta, copy.queue, stored)
    return reply


def _received(queue: Queue) -> list[ReceivedCopy]:
    return [item for item in queue.copies if queue.now_ms < item.at_ms + copy_records.KEEP_MS]


def _decide(model: ModelState, copy: _Copy, earlier: list[_Copy], target: str) -> int:
    """Return the outcome, and take away the key and the id that the copy cannot keep."""
    queue = copy.queue
    part = copy.part
    received = [item for each in queue.partitions or [queue] for item in _received(each)]
    known = {item.identity: item.outcome for item in received if not item.is_overwritten}
    known |= {other.origin.identity: other.outcome for other in earlier if other.is_recorded}
    recorded = known.get(copy.origin.identity) if any(copy.origin.identity) else None
    if recorded is not None and not (copy.is_restore and recorded == DUPLICATE):
        copy.is_known = True
        return recorded if recorded in (REPLACED, DUPLICATE) else REPEATED
    if copy.is_restore and _has_original(model, copy, target):
        return PRESENT

    before = [other for other in earlier if other.queue is queue and other.is_needed]
    [replace_key] = part.replace_keys or [None]
    rivals = []
    rival_sources: list[str | None] = []
    if replace_key is not None:
        candidates = _pending(model, queue) if copy.is_restore else queue.messages
        holders = [one for one in candidates if one.replace_key == replace_key and not one.superseded]
        rivals = [holder.first_enqueue(model.incarnation) for holder in holders]
        sources = {item.number: item.source for item in _received(queue)}
        rival_sources = [sources.get(holder.number) for holder in holders]
        for other in before:
            if other.part.replace_keys == [replace_key]:
                rivals.append(other.first)
                rival_sources.append(other.source)
    clock, first_ms = copy.first
    lead_ms = first_ms - rivals[-1][1] if rivals and clock != "" and clock == rivals[-1][0] else 0
    if lead_ms < 0 or copy.origin.has_successor:
        return REPLACED

    outcome = 0
    [dedup_id] = part.dedup_ids or [None]
    if dedup_id is not None and enqueue.dedup_applies(queue, dedup_id):
        holder = enqueue.find_duplicate(model, queue, dedup_id)
        [data] = message_format.unpack(part.blob)
        is_holder_lost = (
            holder is not None and copy.is_restore and all(one.number != holder[1] for one in _pending(model, queue))
        )
        always_stays = dedup_id.startswith(HELD_PREFIX) or message_format.has_signal(data) or is_holder_lost
        if holder is not None and not always_stays and _is_repetition(queue, dedup_id, first_ms):
            copy.position = holder[:2]
            return DUPLICATE
        expires_ms = copy.id_expires_ms(dedup_id)
        has_expired = expires_ms is not None and expires_ms <= queue.now_ms
        if holder is not None or has_expired or any(other.part.dedup_ids == [dedup_id] for other in before):
            part.dedup_ids = None
            outcome += WITHOUT_ID
    if rivals and lead_ms == 0:
        part.replace_keys = None
        outcome += WITHOUT_KEY
    elif rivals:
        copy.takes_key = copy.source not in (None, rival_sources[-1])
    return outcome


def _pending(model: ModelState, queue: Queue) -> list[Message]:
    """Return the messages that were neither cancelled nor replaced."""
    unmarked = [one for one in queue.messages if not one.cancelled and not one.superseded]
    return [one for one in unmarked if model.batches.cancelled_by(one.part) is None]


def _has_original(model: ModelState, copy: _Copy, target: str) -> bool:
    assert copy.original is not None
    whole = model.partitioned.get(target)
    queues = [copy.queue] if whole is None else [model.queues[key] for key in whole.keys]
    stored = [
        ((queue.number, one.priority, one.number), one.enqueued_at_ms)
        for queue in queues
        for one in _pending(model, queue)
    ]
    return (copy.original.position, copy.original.stored_ms) in stored


def _is_repetition(queue: Queue, dedup_id: str, first_ms: int) -> bool:
    expires_ms, _, number, queue_number = queue.dedup[dedup_id]
    times = [item.first_ms for item in _received(queue) if item.number == number]
    times += [message.enqueued_at_ms for message in queue.messages if message.number == number]
    distance_ms = abs(next(iter(times), queue.now_ms) - first_ms)
    return queue_number == queue.number and first_ms < expires_ms and distance_ms < queue.settings.dedup_window_ms


def _apply(model: ModelState, meta: Meta, copy: _Copy) -> None:
    queue = copy.queue
    if not copy.is_recorded:
        return
    for partition in queue.partitions or [queue]:
        for item in partition.copies:
            item.is_overwritten |= item.identity == copy.origin.identity
    number = queue.next_number if copy.is_needed else None
    received = ReceivedCopy(copy.origin.identity, copy.first[1], meta.wall_ms, copy.outcome, number, copy.source)
    queue.copies.append(received)
    queue.counts["duplicates"] += copy.outcome == DUPLICATE
    for message in queue.messages if copy.takes_key else ():
        if [message.replace_key] == copy.part.replace_keys and not message.superseded:
            message.replace_key = None
    if number is not None:
        enqueue.store_unnamed(model, meta, [copy.part], queue)
        queue.messages[-1].first = copy.first
        copy.position = copy.part.priority, number
        _shorten_window(copy)


def _record_name(model: ModelState, copy: _Copy) -> None:
    [data] = message_format.unpack(copy.part.blob)
    job = copy.queue.number, *copy.position
    if copy.is_needed:
        external_ids.on_repair(model, copy.queue, data, job)
    elif copy.outcome == DUPLICATE:
        external_ids.on_store(model, copy.queue, data, job, is_duplicate=True)


def _shorten_window(copy: _Copy) -> None:
    queue = copy.queue
    [dedup_id] = copy.part.dedup_ids or [None]
    if dedup_id is None or not enqueue.dedup_applies(queue, dedup_id):
        return
    if (expires_ms := copy.id_expires_ms(dedup_id)) is not None:
        held = queue.dedup[dedup_id]
        queue.dedup[dedup_id] = min(held[0], expires_ms), *held[1:]
