"""Reference model of leasing, settling and extending messages, and of retries and dead letters.

The state machine implements this in `queues/leases.py` and `queues/retries.py`.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from raftq.chaos.simulation.reference import message_history_audit, queue_state
from raftq.chaos.simulation.reference.queue_model import strict_order
from raftq.chaos.simulation.reference.queue_model.enqueue import add_moved
from raftq.chaos.simulation.reference.queue_model.implicit_dead_letters import update_inheritances
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.pauses import pause_by_worker
from raftq.chaos.simulation.reference.queue_model.queue_lifecycle import create_queue
from raftq.chaos.simulation.reference.queue_model.refusals import INVALID, TOO_EARLY
from raftq.chaos.simulation.reference.queue_state import Message, Queue, Slot, size_of
from raftq.queues import acked_leases, commands, message_format, receipt_checks, replies, retries, versions
from raftq.queues.commands import Ack, Extend, Lease, Nack, QueueSettings, Reject
from raftq.queues.features.message_history import Cancel
from raftq.queues.replies import DONE, GONE, Leased, Refused, Reply, Settled
from raftq.replication.state_machine import Meta
from raftq.requests import NOT_STARTED, STARTED_ONCE

#: Settling command -> the outcome that it records in the message history.
_OUTCOMES: Final = {Ack: "acked", Nack: "failed", commands.Release: "released", Reject: "rejected"}


def lease_messages(model: ModelState, meta: Meta, command: Lease, queue: Queue) -> Reply:
    if model.version < command.since:
        return TOO_EARLY
    if command.groups is not None and queue.settings.max_leased_per_group is None:
        return INVALID
    if isinstance(command, commands.LeaseUnfit):
        _end_offered_delays(model, meta, command, queue)
        fields = msgspec.structs.astuple(command)[:-1]
        return lease_messages(model, meta, commands.LeaseBy(*fields), queue)
    candidates = [m for m in queue.leasable() if command.groups is None or (m.group in command.groups and m.group)]
    uses_round_robin = queue.is_fair and command.groups is None
    candidates = queue.round_robin.order(candidates) if uses_round_robin else candidates
    before_leased = {}
    if isinstance(command, commands.LeaseGroups):
        before_leased = queue.before_leased() if command.groups is None else {}
        candidates = queue.with_groups(candidates, before_leased)
    taken: list[Message] = []
    for message in candidates[: min(command.max, queue.allowance())]:
        if taken and size_of([*taken, message]) > command.max_bytes:
            break
        taken.append(message)
    if not taken or queue.settings.paused or command.replay_only:
        return Leased(queue.number, 0, [], 0)
    skipped = {m: by for m in taken if (by := model.batches.cancelled_by(m.part)) is not None}
    lease_ms = queue.settings.lease_ms if command.lease_ms is None else command.lease_ms
    groups = Counter(message.group for message in taken)
    several = {group for group, count in groups.items() if count > 1}
    whole = isinstance(command, commands.LeaseGroups) and model.version >= 7
    for message in taken:
        message.state = "leased"
        message.position = None
        message.deliveries += 1
        message.leased_with_group = whole and queue.settings.max_leased_per_group == 1
        message.leased_with_group = message.leased_with_group and message.group in several | before_leased.keys()
    del groups[""]
    for group, count in groups.items():
        queue.count_leased(group, meta.lease_ms, count)
    queue.round_robin.mark_served(taken if uses_round_robin else [])
    queue.update_round_robin()
    for message, by in skipped.items():
        taken.remove(message)
        message.history.append(Cancel(meta.wall_ms, by))
        queue.remove(message, "cancelled")
    if skipped:
        queue.announce_all = True
        model.batches.skip_budget.charge(meta, len(skipped), size_of(list(skipped)))
    if not taken:
        has_stopped = model.batches.skip_budget.has_stopped(meta)
        return Leased(queue.number, 0, [], 0) if has_stopped else lease_messages(model, meta, command, queue)
    model.last_leased = taken
    queue.counts["delivered"] += len(taken)
    queue.count_leased("", meta.lease_ms, len(taken))
    if isinstance(command, commands.LeaseSingles):
        singles = [
            _store_lease(model, meta, queue, [message], lease_ms, worker)
            for message, worker in zip(taken, command.workers, strict=False)
        ]
        ranges = queue_state.ranges(taken)
        return replies.SinglesLeased(queue.number, model.last_lease, ranges, meta.wall_ms + lease_ms, replies=singles)
    if command.settle:
        model.last_lease += 1
        for message in taken:
            record_attempt(model, meta, queue, message, 0, "acked")
            queue.end(message, "acked")
            # With auto-ack, the state machine has already deleted the message's progress and batch membership when the
            # response is built. So the delivered message shows neither.
            message.progress = b""
            message.part = None
        queue.counts["acked"] += len(taken)
        return Leased(queue.number, model.last_lease, queue_state.ranges(taken), meta.wall_ms + lease_ms)
    return _store_lease(model, meta, queue, taken, lease_ms, getattr(command, "worker", None))


def _end_offered_delays(model: ModelState, meta: Meta, command: commands.LeaseUnfit, queue: Queue) -> None:
    if queue.settings.paused or command.replay_only:
        return
    offers = [offer for offer in command.offers if offer.position[0] == queue.number]
    for offer in offers[: min(command.max, queue.allowance())]:
        for message in queue.in_state("delayed"):
            actual = commands.Offer(queue.id_of(message), message.deliveries, message.due_ms or 0)
            if message.deliveries and offer == actual:
                queue.end_delay(message, meta.wall_ms, model.version)
    queue.update_round_robin()


def _store_lease(
    model: ModelState, meta: Meta, queue: Queue, taken: list[Message], lease_ms: int, worker: str | None
) -> Leased:
    model.last_lease += 1
    queue.leases[model.last_lease] = [Slot(message, meta.lease_ms + lease_ms) for message in taken]
    if worker is not None:
        queue.workers[model.last_lease] = queue_state.Worker(worker, meta.wall_ms, meta.wall_ms)
    return Leased(queue.number, model.last_lease, queue_state.ranges(taken), meta.wall_ms + lease_ms)


def settle_messages(
    model: ModelState, meta: Meta, command: Ack | Nack | commands.Release | Reject, queue: Queue
) -> Reply:
    if model.version < command.since:
        return TOO_EARLY
    named = list(named_slots(command, queue))
    dead_letters = dead_letters_of(
        model, command, queue, {slot for slots in named for slot in slots if slot and slot.state == "held"}
    )
    if size_of(dead_letters) > retries.MOVED_BYTES_MAX:
        return Refused("too_large")
    if isinstance(command, commands.ReleaseAndPause) and command.pause_ms > 0:
        for receipts, slots in zip(command.leases, named, strict=True):
            if any(slot and slot.state == "held" for slot in slots):
                pause_by_worker(model, meta, queue, receipts.lease_id, command.pause_ms)
                break
    results: list[bytes] = []
    dead: list[Message] = []
    texts = command.results if isinstance(command, commands.AckWithResults) else []
    for at, slots in enumerate(named):
        good = ("held", "acked") if isinstance(command, Ack) else ("held",)
        lease_id = command.leases[at].lease_id
        results.append(bytes(DONE if slot is not None and slot.state in good else GONE for slot in slots))
        if isinstance(command, Ack) and command.queue_number == queue.number and lease_id not in queue.leases:
            is_acked = lease_id in _acked_leases(model, meta, queue, lease_id)[1]
            results[-1] = bytes(DONE if is_acked and slot == 0 else GONE for slot in command.leases[at].slots)
        started: list[Message] = []
        for slot in queue.leases.get(lease_id, []):
            if slot in slots and slot.state == "held":
                slot.state = "acked" if isinstance(command, Ack) else "gone"
                result = texts[at][slots.index(slot)] if texts else b""
                outcome = next(name for kind, name in _OUTCOMES.items() if isinstance(command, kind))
                error = getattr(command, "reason", "")
                record_attempt(model, meta, queue, slot.message, lease_id, outcome, error)
                if slot.has_started and isinstance(command, Nack | commands.Release):
                    started += _settle_started(command, queue, slot.message)
                elif _settle_one(model, meta, command, queue, slot.message, result):
                    dead.append(slot.message)
                if slot.state == "acked" and len(queue.leases[lease_id]) == 1:
                    _forget_acked_lease(model, meta, queue, lease_id)
        dead_letter_started(model, meta, queue, started)
    reason = "max_failures" if isinstance(command, Nack) else "rejected"
    text = command.reason if isinstance(command, Reject) else ""
    dead_letter(model, meta, queue, dead, f"{reason}: {text}" if text else reason, getattr(command, "traceback", None))
    return Settled(results)


def _acked_leases(model: ModelState, meta: Meta, queue: Queue, lease_id: int) -> tuple[int, set[int]]:
    """Return until when the acked leases near `lease_id` are remembered, and their ids."""
    until_ms, ids = model.acked_leases.get((queue.number, lease_id // 256), (0, set()))
    return (until_ms, ids) if until_ms > meta.lease_ms else (0, set())


def _forget_acked_lease(model: ModelState, meta: Meta, queue: Queue, lease_id: int) -> None:
    """Remember only that the lease was acked."""
    if model.version >= versions.ACKED_LEASE_BITS:
        [slot] = queue.leases.pop(lease_id)
        until_ms, ids = _acked_leases(model, meta, queue, lease_id)
        needed_ms = (max(slot.deadline_ms, meta.lease_ms) // acked_leases.INTERVAL_MS + 1) * acked_leases.INTERVAL_MS
        model.acked_leases[queue.number, lease_id // 256] = max(until_ms, needed_ms), ids | {lease_id}


def record_attempt(
    model: ModelState, meta: Meta, queue: Queue, message: Message, lease_id: int, outcome: str, error: str = ""
) -> None:
    if model.version >= 10:
        message.history.append(
            message_history_audit.make_attempt(outcome, meta.wall_ms, queue.workers.get(lease_id), error)
        )


def _settle_started(command: Nack | commands.Release, queue: Queue, message: Message) -> list[Message]:
    """Nack or release a message that must not start again. Return it if the caller must dead-letter it."""
    reason = getattr(command, "reason", "")
    queue.counts["nacked" if reason or isinstance(command, Nack) else "released"] += 1
    if isinstance(command, Nack):
        message.failures += 1
        message.reason = reason
    return [] if queue.drop(message) else [message]


def dead_letter_started(model: ModelState, meta: Meta, queue: Queue, started: list[Message]) -> None:
    reason = STARTED_ONCE
    if model.version >= versions.WITHDRAWN_STARTS:
        reason = "its worker died or lost its lease, and it may have run fully, partly, or not at all"
    dead_letter(model, meta, queue, started, f"rejected: {reason}")


def _settle_one(model: ModelState, meta: Meta, command: Any, queue: Queue, message: Message, result: bytes) -> bool:
    """Settle one message. Return whether the caller must dead-letter it."""
    match command:
        case Ack():
            is_dropped = isinstance(command, commands.AckDroppedResults)
            queue.end(message, "acked", result=commands.DROPPED if is_dropped else result)
            queue.counts["acked"] += 1
            return False
        case Reject():
            queue.counts["rejected"] += 1
            return not queue.drop(message)
        case commands.Release():
            queue.counts["nacked" if getattr(command, "reason", "") else "released"] += 1
            requeue(meta, queue, message, requeue_delay_ms(model, queue, message, getattr(command, "delay_ms", 0)))
            return False
    queue.counts["nacked"] += 1
    last = is_last_failure(queue, message)
    message.failures += 1
    message.reason = getattr(command, "reason", "")
    delay_ms = command.delay_ms
    backoff = queue.settings.backoff
    if delay_ms is None and backoff is not None:
        delay_ms = backoff.initial_ms
        for _ in range(message.failures - 1):
            delay_ms = min(delay_ms * backoff.factor_milli // 1000, backoff.max_ms)
        delay_ms = min(delay_ms, backoff.max_ms)
    if queue.drop(message):
        return False
    delay_ms = requeue_delay_ms(model, queue, message, delay_ms)
    if isinstance(command, commands.NackToTail) and not last and not delay_ms:
        queue.put_behind(message)
    if not last:
        requeue(meta, queue, message, delay_ms)
    return last


def extend_leases(model: ModelState, meta: Meta, command: Extend, queue: Queue) -> Reply:
    if model.version < command.since:
        return TOO_EARLY
    lease_ms = queue.settings.lease_ms if command.lease_ms is None else command.lease_ms
    results = []
    cancelled = []
    if isinstance(command, commands.ExtendLate) and command.queue_number == queue.number:
        _resume_expired_leases(model, meta, command, queue)
    for named, slots in zip(command.leases, named_slots(command, queue), strict=True):
        held = [slot for slot in slots if slot is not None and slot.state == "held"]
        results.append(bytes(DONE if slot in held else GONE for slot in slots))
        cancelled.append(bytes(slot is not None and slot in held and slot.message.cancelled for slot in slots))
        for slot in held:
            slot.message.progress = getattr(command, "progress", b"") or slot.message.progress
            reason = getattr(command, "reason", "")
            if reason == STARTED_ONCE and model.version >= versions.SINGLE_STARTS:
                slot.has_started = True
            elif reason == NOT_STARTED and model.version >= versions.WITHDRAWN_STARTS:
                slot.has_started = False
            else:
                slot.expiry_reason = reason or slot.expiry_reason
        # A lease also remembers its messages that were already settled, for example to answer a repeated ack. Each
        # extension moves their deadline too, which is when they are forgotten.
        for slot in queue.leases[named.lease_id] if held else []:
            if slot in held or slot.state != "held":
                slot.deadline_ms = meta.lease_ms + lease_ms
        if held and named.lease_id in queue.workers:
            queue.workers[named.lease_id].seen_ms = meta.wall_ms
    if isinstance(command, commands.ExtendAndReport):
        return replies.Extended(results, meta.wall_ms + lease_ms, cancelled if any(map(any, cancelled)) else [])
    return Settled(results, meta.wall_ms + lease_ms)


def _resume_expired_leases(model: ModelState, meta: Meta, command: commands.ExtendLate, queue: Queue) -> None:
    """For a late extension, give ready messages back to the expired lease that delivered them last."""
    if queue.settings.max_leased_per_group is not None:
        return
    for named, delivered in zip(command.leases, command.messages, strict=False):
        for at, identity in zip(named.slots, delivered, strict=False):
            ready = [m for m in queue.messages if m.state == "ready" and m.deliveries]
            message = next((m for m in ready if (m.priority, m.number, m.deliveries) == identity), None)
            if message is not None and at >= 0 and 0 < named.lease_id <= model.last_lease and queue.lease_allowance():
                _resume_lease(meta, command.worker, queue, named.lease_id, at, message)


def _resume_lease(meta: Meta, worker: str, queue: Queue, lease_id: int, at: int, message: Message) -> None:
    lease = queue.leases.get(lease_id)
    unknown = Message(0, 0, b"", 0)
    if lease is None:
        lease = []
        queue.workers[lease_id] = queue_state.Worker(worker, meta.wall_ms, meta.wall_ms)
    if all(slot.state != "held" for slot in lease):
        lease = [Slot(unknown, slot.deadline_ms, slot.state) for slot in lease]
        if lease_id in queue.workers:
            queue.workers[lease_id].name = worker
    lease += [Slot(unknown, meta.lease_ms, "gone") for _ in range(at + 1 - len(lease))]
    if lease[at].message.number not in (0, message.number):
        return
    # The slot's deadline remains if the extension then fails, because the receipt has a wrong check.
    lease[at] = Slot(message, lease[at].deadline_ms)
    queue.leases[lease_id] = lease
    queue.leases = dict(sorted(queue.leases.items()))
    message.state = "leased"
    message.position = None
    message.failures = max(message.failures - 1, 0)
    message.reason = ""


def dead_letter(
    model: ModelState, meta: Meta, queue: Queue, dead: list[Message], reason: str, traceback: str | None = None
) -> None:
    """Move the messages to the dead-letter queue in this order, or discard them if there is none.

    They must not be leased.
    """
    key = queue.settings.dead_letter_queue if reason == "retention" else model.dead_letters_to(queue)
    for m in dead:
        strict_order.on_failure(queue, m)
        queue.end(m, "dead", reason, is_dead_letter=key is not None)
        if m.part is not None:
            m.part.on_failure()
        if key is None:
            queue.counts["discarded"] += 1
            continue
        queue.counts["dead_lettered"] += 1
        key = model.partitioned[key].keys[0] if key in model.partitioned else key
        key = model.receiver(key)
        target = _dead_letter_queue(model, meta, queue, key)
        counted = m.failures, m.deliveries, m.enqueued_at_ms, meta.wall_ms
        origin = message_format.DeadLetter(queue.key, queue.number, m.priority, m.number, reason, *counted)
        redriven = message_format.extension_of(m.data).redriven
        data = message_format.for_move(m.data, origin, redriven, m.nack_reason, traceback)
        add_moved(model, meta, target, data, (queue, m), origin)


def _dead_letter_queue(model: ModelState, meta: Meta, queue: Queue, key: str) -> Queue:
    if key not in model.queues:
        created = create_queue(model, meta, key, QueueSettings())
        if queue.settings.dead_letter_queue is None and key == model.dead_letters_to(queue):
            created.source = model.whole_key(queue.key)
            created.inherited_retention_ms = queue.retention_ms
    update_inheritances(model, queue)
    return model.queues[key]


def requeue_delay_ms(model: ModelState, queue: Queue, message: Message, requested_ms: int | None) -> int:
    """Return the delay in milliseconds before a message whose lease has ended is ready again.

    A message past its TTL gets a delay of 1 ms instead of none, so that it cannot be leased before an `Expire` command
    discards it.
    """
    return requested_ms or int(model.message_options.is_overdue(queue, message, model.version))


def named_slots(command: Ack | Nack | commands.Release | Reject | Extend, queue: Queue) -> Iterator[list[Slot | None]]:
    """For each lease in the command, yield the lease's entries (one `Slot` per message) that the receipts refer to.

    An entry is None if the lease does not exist, fails the receipts' check, or has no message at that index.
    """
    for named in command.leases:
        lease = queue.leases.get(named.lease_id, []) if command.queue_number == queue.number else []
        if isinstance(named, commands.CheckedSlots) and not _passes_check(named, lease):
            lease = []
        yield [lease[at] if 0 <= at < len(lease) else None for at in named.slots]


def _passes_check(named: commands.CheckedSlots, lease: list[Slot]) -> bool:
    held = {at: slot.message.number for at, slot in enumerate(lease) if slot.state == "held"}
    if isinstance(named.check, list):
        return all(held.get(at, number) == number for at, number in zip(named.slots, named.check, strict=True))
    singles = [replies.LeasedRange(0, slot.message.number, 1, 0, 0) for slot in lease]
    return not held or named.check == receipt_checks.check_of(singles)


def requeue(meta: Meta, queue: Queue, message: Message, delay_ms: int | None) -> None:
    """Make a message ready or delayed after its lease, or remove it if it was cancelled or replaced."""
    if not delay_ms:
        queue.make_ready(message)
    elif not queue.drop(message):
        message.state = "delayed"
        message.due_ms = meta.wall_ms + delay_ms


def is_last_failure(queue: Queue, message: Message) -> bool:
    settings = queue.settings
    most = settings.max_failures or (20 if settings.dead_letter_queue else None)
    return most is not None and message.failures + 1 >= most


def dead_letters_of(model: ModelState, command: Any, queue: Queue, held: set[Slot]) -> list[Message]:
    """Return those of the leased messages in `held` that the command would move to the dead-letter queue."""
    if model.dead_letters_to(queue) is None or isinstance(command, Ack):
        return []

    def dies(slot: Slot) -> bool:
        is_last = isinstance(command, Nack) and is_last_failure(queue, slot.message)
        return isinstance(command, Reject) or is_last or slot.has_started

    return [slot.message for slot in held if dies(slot)]
