"""Reference model of timers: which are due, and how the command `Expire` processes them in bounded steps.

The state machine implements this in `queues/expiry.py`.
"""

import sys
from dataclasses import dataclass
from typing import Any

from raftq.chaos.simulation.reference.batch_model import Batch
from raftq.chaos.simulation.reference.message_options import ExpiringMessages, HeldDedupId
from raftq.chaos.simulation.reference.queue_model.group_pauses import GroupPauseTimer
from raftq.chaos.simulation.reference.queue_model.leases import (
    dead_letter,
    dead_letter_started,
    is_last_failure,
    record_attempt,
    requeue,
    requeue_delay_ms,
)
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.pauses import end_pause, name_and_queues
from raftq.chaos.simulation.reference.queue_model.redrives import step_redrive
from raftq.chaos.simulation.reference.queue_model.signals import end_delay
from raftq.chaos.simulation.reference.queue_state import Message, Queue, RedriveState, Slot, size_of
from raftq.queues import replies, retries, versions
from raftq.queues.expiry import OVERDUE_COST, READ_BYTES_MAX
from raftq.queues.features import tokens
from raftq.queues.features.batches.follow_up_backlog import FOLLOW_UP_COST
from raftq.queues.features.message_ttl import RECORD_COST
from raftq.queues.features.pauses import RESUME_COST, Pause
from raftq.queues.features.signals import WAKE_COST
from raftq.queues.replies import Reply
from raftq.queues.timer_turns import TURNS_MAX
from raftq.replication.state_machine import Meta
from raftq.requests import DIED_ALONE


@dataclass
class _Step:
    budget: int
    bytes_left: int
    #: The state machine checks this limit after each range and not after each message. Both agree for large messages.
    reads_left: int
    done: replies.Expired

    @property
    def is_exhausted(self) -> bool:
        return min(self.budget, self.bytes_left, self.reads_left) <= 0


def expire(model: ModelState, meta: Meta, limit: int) -> Reply:
    reads_max = READ_BYTES_MAX if model.version >= versions.STEP_SIZES else sys.maxsize
    step = _Step(limit, retries.MOVED_BYTES_MAX, reads_max, replies.Expired(0, 0, 0, more=False))
    if model.next_timer_turn is not None:
        _take_turns(model, meta, step, model.next_timer_turn)
    _run_timers(model, meta, step, None)
    has_backlog = model.version >= versions.TIMER_TURNS and _all_due(model, meta)
    model.next_timer_turn = (model.next_timer_turn or 0) if has_backlog else None
    model.batches.expire()
    step.done.more = bool(_all_due(model, meta))
    return step.done


def _all_due(model: ModelState, meta: Meta) -> list[tuple[Any, Any, Any]]:
    return [*due_by_lease_time(model, meta), *due_by_wall_time(model, meta)]


def _turn_of(model: ModelState, timer: tuple[Any, Any, Any]) -> int | None:
    """Return the queue number in whose turn a timer runs, or None for dedup ids and cached replies."""
    order, owner, record = timer
    if any(owner is queue.signals for queue in model.queues.values()):
        return int(order[2])
    if isinstance(owner, dict) and owner is not model.tokens:
        return None
    return int(order[2]) if isinstance(owner, Queue) and not isinstance(record, Pause) else 0


def _take_turns(model: ModelState, meta: Meta, step: _Step, first: int) -> None:
    def waiting() -> set[int]:
        return {number for timer in _all_due(model, meta) if (number := _turn_of(model, timer)) is not None}

    line = sorted(waiting(), key=lambda number: (number < first, number))
    reserved = step.budget // 2
    unserved = line
    line = line[:TURNS_MAX]
    this_round = list(line)
    while this_round and step.budget > reserved and not step.is_exhausted:
        others = step.budget - max((step.budget - reserved) // len(this_round), 1)
        turn = this_round.pop(0)
        step.budget -= others
        _run_timers(model, meta, step, turn)
        step.budget += others
        unserved = [number for number in unserved if number != turn]
        if not this_round:
            line = [number for number in line if number in waiting()]
            this_round = list(line)
    model.next_timer_turn = unserved[0] if unserved else first


def _run_timers(model: ModelState, meta: Meta, step: _Step, turn: int | None) -> None:
    """Run the due timers of the queue number `turn`, or all due timers, until the budget is used up."""

    def is_chosen(timer: tuple[Any, Any, Any]) -> bool:
        return turn is None or _turn_of(model, timer) == turn

    done = step.done
    for _, queue, which in filter(is_chosen, due_by_lease_time(model, meta)):
        if step.is_exhausted:
            break
        if isinstance(which, str):
            moved = queue.windows[which].slide(meta.lease_ms)
            if not queue.windows[which].leased:
                del queue.windows[which]
            queue.announce_all = queue.announce_all or not which
            step.budget -= 1 + (moved if which else 0)
            continue
        dead: list[Message] = []
        started: list[Message] = []
        slots = _expire_lease(model, meta, queue, which, step.budget, dead, started)
        returned = [slot.message for slot in slots]
        step.budget -= max(len(returned), 1)
        step.reads_left -= size_of(returned)
        done.leases += len(returned)
        done.dead += len(dead) + len(started)
        step.bytes_left -= size_of(dead) if model.dead_letters_to(queue) else 0
        step.bytes_left -= size_of([slot.message for slot in slots if slot.has_started])
        dead_letter_started(model, meta, queue, started)
        dead_letter(model, meta, queue, dead, "max_failures")
    while not step.is_exhausted and (found := list(filter(is_chosen, due_by_wall_time(model, meta)))):
        _, owner, record = min(found, key=lambda due: due[0])
        step.budget -= 1
        if record is model.batches.backlog:
            announced = {queue for queue in model.queues.values() if queue.announce_all}
            step.budget -= FOLLOW_UP_COST * model.batches.send_next(meta) - 1
            for queue in model.queues.values():  # these follow-ups wake polls only if the whole step adds messages
                queue.announce_all = queue in announced
        elif isinstance(record, Batch):
            done.records_removed += owner.on_due(meta, record)
        elif isinstance(record, Pause):
            step.budget -= RESUME_COST * end_pause(model, owner.key) - 1
        elif isinstance(record, GroupPauseTimer):
            del owner.group_pauses[record.group]
            step.budget -= RESUME_COST + 2 * (owner.settings.max_leased_per_group or 0) - 1
        elif isinstance(record, RedriveState):
            scanned, size = step_redrive(model, meta, owner, record, step.budget + 1)
            step.budget -= max(scanned - 1, 0)
            step.bytes_left -= size
        elif isinstance(record, Message) and model.message_options.is_overdue(owner, record, model.version):
            step.budget -= OVERDUE_COST - 1
            done.dead += 1
            step.bytes_left -= size_of([record])
            dead_letter(model, meta, owner, [record], "retention")
        elif isinstance(record, Message):
            step.budget -= 0 if record.awaited_name is None else WAKE_COST
            end_delay(model, owner, record, record.due_ms)
            done.delays += 1
            step.reads_left -= size_of([record])
        elif isinstance(record, HeldDedupId):
            step.reads_left -= size_of([record.message]) if record.message in owner.messages else 0
            done.records_removed += model.message_options.check_held_id(owner, record)
        elif isinstance(record, Queue) and record.restarted_retention_end_ms > meta.wall_ms:
            record.retention_check_ms = record.restarted_retention_end_ms
        elif isinstance(record, Queue | ExpiringMessages):
            dead = _select_expired(owner, record, step.budget + 1, step.bytes_left)
            step.budget -= max(len(dead) - 1, 0)
            if isinstance(record, ExpiringMessages) and model.version >= versions.TTL_RECORD_COST:
                step.budget -= RECORD_COST
            done.dead += len(dead)
            step.bytes_left -= size_of(dead)
            dead_letter(model, meta, owner, dead, "retention")
            if isinstance(record, Queue):
                record.reschedule_retention_check()
        else:
            del owner[record]
            done.records_removed += 1


def _select_expired(queue: Queue, which: Queue | ExpiringMessages, count: int, bytes_max: int) -> list[Message]:
    """Return the ready messages that are past the queue's retention or past their TTL, up to `count` and
    `bytes_max`.
    """
    if isinstance(which, ExpiringMessages):
        found = [message for message in queue.in_state("ready") if message in which.messages]
    else:
        found = queue.past_retention()
    taken: list[Message] = []
    for message in found[:count]:
        if taken and size_of([*taken, message]) > bytes_max:
            break
        taken.append(message)
    if isinstance(which, ExpiringMessages) and len(taken) == len(found):
        which.check_ms = None
    return taken


def due_by_lease_time(model: ModelState, meta: Meta) -> list[tuple[Any, Queue, int | str]]:
    """Return the due lease deadlines and rate-limit timers. Both use the monotonic lease clock, and not wall time.

    Each item is (sort key, queue, lease id or group key). The sort key begins with the due time.
    """
    found: list[tuple[Any, Queue, int | str]] = []
    for queue in model.running_queues():
        for group, window in queue.windows.items():
            name = group.encode()
            found.append(((window.slides_ms, 0, queue.first_queue_number, len(name), name), queue, group))
        for lease_id, lease in queue.leases.items():
            ms = min(slot.deadline_ms for slot in lease)
            found.append(((ms, 1, queue.number, lease_id), queue, lease_id))
    return sorted((item for item in found if item[0][0] <= meta.lease_ms), key=lambda item: item[0])


def _expire_lease(
    model: ModelState, meta: Meta, queue: Queue, lease_id: int, limit: int, dead: list[Message], started: list[Message]
) -> list[Slot]:
    """Return the slots that have expired. The caller must dead-letter what this adds to `started` and `dead`."""
    lease = queue.leases[lease_id]
    passed = [slot for slot in lease if slot.deadline_ms <= meta.lease_ms]
    held = [slot for slot in passed if slot.state == "held"]
    for slot in held[:limit]:
        slot.state = "gone"
        if lease_id in queue.excused_leases:
            record_attempt(model, meta, queue, slot.message, lease_id, "released")
            queue.counts["released"] += 1
            if not slot.has_started:
                requeue(meta, queue, slot.message, requeue_delay_ms(model, queue, slot.message, 0))
            elif not queue.drop(slot.message):
                started.append(slot.message)
            continue
        record_attempt(model, meta, queue, slot.message, lease_id, "expired")
        last = is_last_failure(queue, slot.message)
        slot.message.failures += 1
        is_kept = model.version >= versions.KEPT_LONE_ATTEMPTS and DIED_ALONE in slot.message.reason
        kept_reason = slot.message.reason if is_kept else ""
        slot.message.reason = ""
        queue.counts["expired"] += 1
        if queue.drop(slot.message):
            continue
        if slot.has_started:
            started.append(slot.message)
            continue
        slot.message.reason = slot.expiry_reason or kept_reason
        if last:
            dead.append(slot.message)
        else:
            requeue(meta, queue, slot.message, requeue_delay_ms(model, queue, slot.message, 0))
    later = [slot.deadline_ms for slot in lease if slot.deadline_ms > meta.lease_ms]
    if len(held) > limit:
        return held[:limit]
    if not later:
        del queue.leases[lease_id]
    for slot in passed if later else []:
        slot.deadline_ms = min(later)
    return held


def due_by_wall_time(model: ModelState, meta: Meta) -> list[tuple[Any, Any, Any]]:
    """Return the timers that are due by wall time, as (sort key, owner, record). The sort key begins with the due
    time.

    The record is a batch, a redrive, a pause, a delayed message, a queue with messages past retention, a record of
    `message_options`, or a key to delete from its owner, which is then a dict.
    """
    until = meta.wall_ms
    batches = [(ms, batch) for ms, batch in model.batches.due() if ms <= until]
    found: list[tuple[Any, Any, Any]] = [((ms, -3, batch.number), model.batches, batch) for ms, batch in batches]
    found += [((ms, 4), model.batches, model.batches.backlog) for ms, _ in model.batches.backlog[:1] if ms <= until]
    for queue in model.queues.values():
        for dedup_id, (ms, *_) in queue.dedup.items():
            if ms <= until:
                found.append(((ms, 0, queue.first_queue_number, dedup_id.encode()), queue.dedup, dedup_id))
        for name, (ms, _) in queue.signals.items():
            if ms <= until:
                found.append(((ms, 7, queue.first_queue_number, name.encode()), queue.signals, name))
    for queue in model.running_queues():
        if queue.redrive is not None and queue.redrive.due_ms is not None and queue.redrive.due_ms <= until:
            target = queue.redrive.command.target
            if target is None or model.receiver(target) == target:
                found.append(((queue.redrive.due_ms, -1, queue.number), queue, queue.redrive))
        if queue.retention_check_ms is not None and queue.retention_check_ms <= until:
            found.append(((queue.retention_check_ms, 1, queue.number), queue, queue))
        found += [(order, queue, option) for order, option in model.message_options.due(queue) if order[0] <= until]
        if queue.pause is not None and queue.pause.until_ms is not None and queue.pause.until_ms <= until:
            name, _ = name_and_queues(model, queue.key)
            found.append(((queue.pause.until_ms, 5, name.encode()), queue, queue.pause))
        for group, pause in queue.group_pauses.items():
            if pause.until_ms is not None and pause.until_ms <= until:
                key = group.encode()
                found.append(
                    ((pause.until_ms, 6, queue.first_queue_number, len(key), key), queue, GroupPauseTimer(group))
                )
        delayed = [(m.due_ms, m) for m in queue.messages if m.state == "delayed" and m.due_ms is not None]
        found += [((ms, 2, queue.number, m.sort_key), queue, m) for ms, m in delayed if ms <= until]
    caches = [(0, model.requests), *((queue.first_queue_number, queue.requests) for queue in model.queues.values())]
    caches += [(topic.number, topic.requests) for topic in model.topics.values()]
    caches += [(name.number, name.requests) for name in model.partitioned.values()]
    for number, requests in caches:
        for (kind, request_id), (ms, _, shares, _) in requests.items():
            if ms <= until and not shares:
                order = ms, 3, number, kind.__struct_config__.tag, request_id.encode()  # type: ignore[attr-defined]
                found.append((order, requests, (kind, request_id)))
    for token, _, _ in model.tokens.values():
        if token.expires_ms is not None and (ms := token.expires_ms + tokens.EXPIRED_KEPT_MS) <= until:
            found.append(((ms, -2, token.id), model.tokens, token.id))
    return found
