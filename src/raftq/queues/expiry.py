"""The `Expire` command, which processes due timers in bounded steps, and the retention of ready messages.

If the previous step left due timers behind, their queues first take turns (see `timer_turns`). Then a step works in
this order:

1. Expired leases.
2. Wall-time timers, the earliest first: delays, dedup ids, cached replies, retention, and the handlers that features
   have added to `QUEUE_TIMER_HANDLERS` and `GLOBAL_TIMER_HANDLERS`.
3. Cleanup timers, of records that only have to be deleted, and of the next sweep.
4. Leftover records of deleted queues.
5. Expired bitmaps of acked leases, and the compaction of sparse and swept blocks.

Each message and each removed record uses 1 unit of the step's budget; long records and compacted blocks use more. The
bytes of the messages that a step moves or may read are limited too. So a step takes a bounded time, however much is
due. The next step does the rest, and depends only on the tables.

Retention counts from the end of a message's initial delay (see `message_age`), and is checked only while the message is
ready: a leased or nacked message is checked when it is ready again. Each queue with retention has one timer in
WALL_TIMER, at which a step searches for old messages. The timer moves earlier when an older message becomes ready. Only
the search moves it later, so a lease does not touch it. Invariant: the timer is due no later than the time at which the
first ready message passes retention, or 1 ms after that message became ready, whichever is later.
"""

import sys
from collections.abc import Callable, Iterator

from raftq.queues import dedup, keys, leases, records, reply_cache, retries, versions
from raftq.queues.command_base import Effect, QueueCommand, Reply, handles, ready_effects
from raftq.queues.lease_selection import LeaseSelection
from raftq.queues.records import LeaseRecord, MessageRange, QueueRecord
from raftq.queues.state import State
from raftq.queues.timer_index import TimerIndex
from raftq.replication.state_machine import Meta

#: One `Expire` command has a limited work budget. Reading this many bytes costs 1 unit of it: the first value applies
#: to records in general, the second to the records of expired leases.
READ_BYTES_PER_UNIT = 2048
LEASE_BYTES_PER_UNIT = 1024
#: From `versions.STEP_SIZES` on, a step ends once the messages whose timers it has handled reach this size. Features
#: may read each of them, for example for its group key. The last lease or range may exceed the limit.
READ_BYTES_MAX = 16 * 1024 * 1024
#: Dead-letter reason of messages past retention. Finding their age requires reading them, so they count against the
#: byte budget even if there is no dead-letter queue to copy them to.
RETENTION = "retention"
#: Cost, in units of an `Expire` command's work budget, of a message whose TTL ran out while it was delayed. It is high
#: because such messages are dead-lettered one at a time.
OVERDUE_COST = 16

#: Table: queue -> lease id. If a lease of the queue with this or a lower id expires, that counts as a release.
#: The record stays until the queue is purged or deleted, so that acks need not look for it.
EXCUSED_LEASES = keys.table(b"\xbf", cleanup_order=191)


class Expire(QueueCommand, tag=7):
    """Process the timers that are due, up to a limit. The work of one such command is called a step.

    The leader proposes this command when `Machine.next_due` reports due work.
    """

    #: Maximum number of messages and records that the step changes.
    limit: int = 1000


class ExpireTimers(Expire, tag=207):
    """An `Expire` that rewrites no blocks, because a disk has no room for that now."""

    since = versions.PAUSED_SWEEPS


class Expired(Reply, tag=4):
    """The reply to `Expire`: what the command did. `more` is true if due work is left for the next `Expire`."""

    #: Number of messages whose lease expired. They are ready again, or dead-lettered.
    leases: int
    #: Number of messages whose delay ended.
    delays: int
    #: Number of removed records: dedup ids, cached replies, tokens, and leftovers of deleted queues.
    records_removed: int
    more: bool
    #: Number of messages that were dead-lettered or discarded.
    dead: int = 0


class ExpiryStep:
    """The progress and the remaining budget of one `Expire` command."""

    def __init__(self, state: State, meta: Meta, limit: int) -> None:
        self.state = state
        self.meta = meta
        self.budget = limit
        #: Remaining budget in bytes for messages that are dead-lettered or past retention.
        self.bytes_budget = retries.MOVED_BYTES_MAX
        #: Remaining budget in bytes for messages that stay in their queue. It counts their sizes and not the actual
        #: reads, which depend on each node's caches.
        self.read_budget = READ_BYTES_MAX if state.cluster.version >= versions.STEP_SIZES else sys.maxsize
        self.result = Expired(0, 0, 0, more=False)
        #: Queue number -> (queue, its number of leasable messages before this `Expire` command), for each queue that
        #: the command has changed, in order. Long polls are woken if the number has grown.
        self._leasable_before: dict[int, tuple[QueueRecord, int]] = {}

    @property
    def is_exhausted(self) -> bool:
        """Return whether the step's budget is used up."""
        return self.budget <= 0 or self.bytes_budget <= 0 or self.read_budget <= 0

    def before_change(self, queue: QueueRecord) -> None:
        """Mark the queue as changed, and remember its leasable count. Call this before each change of a queue."""
        self.state.queues.mark_changed(queue)
        self._leasable_before.setdefault(queue.number, (queue, queue.leasable))

    def always_notify(self, queue: QueueRecord) -> None:
        """Wake the queue's long polls when this `Expire` command ends, even if no more messages are
        ready than before.
        """
        self._leasable_before[queue.number] = queue, 0

    def effects(self) -> list[Effect]:
        return [
            effect
            for queue, ready in self._leasable_before.values()
            for effect in ready_effects(self.state, queue, ready)
        ]

    def dead_letter(self, queue: QueueRecord, dead: list[MessageRange], reason: str) -> None:
        """Dead-letter messages that the caller has already taken out of the leased, ready or delayed state."""
        is_discarded = reason == RETENTION and queue.settings.dead_letter_queue is None
        target = None if is_discarded else retries.dead_letter_queue(self.state, self.meta, queue)
        if target is not None:
            self.before_change(target)
        if target is not None or reason == RETENTION:
            self.bytes_budget -= sum(message_range.bytes for message_range in dead)
        retries.dead_letter(self.state, self.meta, queue, dead, reason, target)
        self.result.dead += sum(message_range.count for message_range in dead)

    def remove(self, timers: TimerIndex, ms: int, key: bytes) -> None:
        """Delete a record and its timer."""
        timers.remove(ms, key)
        self.state.txn.delete(key)
        self.budget -= 1
        self.result.records_removed += 1


#: Handles the due timer of a record that belongs to a queue. Receives the queue and the record's key.
QueueTimerHandler = Callable[[ExpiryStep, QueueRecord, bytes], None]
#: Handles the due timer of a record whose key contains no queue number.
GlobalTimerHandler = Callable[[ExpiryStep, bytes], None]
#: A function that finds the timer of a record from the record's value. It returns (due time, or None if the record has
#: no timer; the `TimerIndex` that contains the timer).
TimerLookup = Callable[[State, bytes], tuple[int | None, TimerIndex]]

#: Table -> handler for its due timers. A due record of a table without a handler is simply deleted.
QUEUE_TIMER_HANDLERS: dict[bytes, QueueTimerHandler] = {}
GLOBAL_TIMER_HANDLERS: dict[bytes, GlobalTimerHandler] = {}
#: Table -> callback for each leftover record of a purged or deleted queue. Receives the key and value after the record
#: was deleted.
CLEANUP_HANDLERS: dict[bytes, Callable[[ExpiryStep, bytes, bytes], None]] = {}
#: Table -> how to find the timer of a record, so that the cleanup of a deleted queue removes the timer too. Records of
#: other tables have no timers.
TIMER_LOOKUPS: dict[bytes, TimerLookup] = {
    keys.LEASE: lambda state, value: (records.decode_lease(value).deadlines[0][0], state.deadlines),
    keys.DELAYED: lambda state, value: (records.decode_delayed(value).due_ms, state.wall_timers),
    keys.DEDUP: lambda state, value: (dedup.decode_dedup(value).expires_ms, state.wall_timers),
    keys.REQUEST: lambda state, value: (reply_cache.decode_cached_reply(value).expires_ms, state.wall_timers),
}


@handles(Expire, ExpireTimers, weight=300)
def expire(state: State, meta: Meta, command: Expire) -> tuple[Expired, list[Effect]]:
    step = ExpiryStep(state, meta, command.limit)
    _take_turns(step)
    _expire_leases(step, state.deadlines.due(meta.lease_ms))
    _expire_wall_time(step, state.wall_timers.due(meta.wall_ms))
    state.timer_turns.end_step()
    for ms, key in state.cleanup_timers.due(meta.wall_ms):
        if step.budget <= 0:
            break
        if key[:1] == keys.REQUEST:
            step.remove(state.cleanup_timers, ms, key)
        elif key == keys.REMOVED:
            state.cleanup_timers.remove(ms, key)
            state.blocks.begin_sweep()
        else:
            GLOBAL_TIMER_HANDLERS[key[:1]](step, key)
    _clean_up_deleted_queues(step)
    state.acked_leases.remove_expired(max(step.budget, 0) // 4)
    state.reply_cache.on_records_removed()
    if not isinstance(command, ExpireTimers):
        state.blocks.compact_sparse(meta.lease_ms, step.budget)
    lease_ms, wall_ms = next_due(state)
    step.result.more = (lease_ms is not None and lease_ms <= meta.lease_ms) or (
        wall_ms is not None and wall_ms <= meta.wall_ms
    )
    return step.result, step.effects()


def next_due(state: State, cleanup_interval_ms: int = 1) -> tuple[int | None, int | None]:
    """Return when the next timers are due: (time on the monotonic lease clock, wall time).

    0 means now, and None means that no timer is set on that clock. A cleanup timer counts as due at the next multiple
    of `cleanup_interval_ms`.
    """
    lease_ms = state.deadlines.earliest()
    compaction_ms = state.compaction_timers.earliest()
    if compaction_ms is not None and (lease_ms is None or compaction_ms < lease_ms):
        lease_ms = compaction_ms
    if state.queues.pending_cleanup.get() is not None or state.timer_turns.is_upgrading:
        return lease_ms, 0
    wall_ms = state.wall_timers.earliest()
    cleanup_ms = state.cleanup_timers.earliest()
    if cleanup_ms is not None:
        cleanup_ms += -cleanup_ms % cleanup_interval_ms
    return lease_ms, wall_ms if cleanup_ms is None or (wall_ms is not None and wall_ms < cleanup_ms) else cleanup_ms


def excuse_open_leases(state: State, queue: QueueRecord) -> None:
    """Count no failure if one of the queue's current leases expires, because its worker could not ack or extend it.

    This includes leases whose deadline is still ahead: their workers may not try again in time.
    """
    if queue.leased:
        state.txn.put(keys.queue_prefix(EXCUSED_LEASES, queue.number), records.encode(state.cluster.last_lease))


def _is_excused(state: State, queue: QueueRecord, lease_id: int) -> bool:
    value = state.txn.get(keys.queue_prefix(EXCUSED_LEASES, queue.number))
    return value is not None and lease_id <= records.decode_int(value)


def _take_turns(step: ExpiryStep) -> None:
    """During a backlog, divide half of the budget equally among the queues whose turn it is.

    What a queue does not use goes to the others.
    """
    state = step.state
    turns = step.state.timer_turns
    reserved = step.budget // 2
    queues = turns.next_queues()
    is_first_round = True
    while queues:
        for served, number in enumerate(queues):
            if step.budget <= reserved or step.is_exhausted:
                if is_first_round:
                    turns.next_queue = number
                return
            share = max((step.budget - reserved) // (len(queues) - served), 1)
            withheld = step.budget - share
            step.budget = share
            _expire_leases(step, turns.due(state.deadlines, number))
            _expire_wall_time(step, turns.due(state.wall_timers, number))
            step.budget += withheld
        queues = list(filter(turns.has_due, queues))
        is_first_round = False


def _expire_leases(step: ExpiryStep, due: Iterator[tuple[int, bytes]]) -> None:
    state = step.state
    for ms, key in due:
        if step.is_exhausted:
            return
        if key[:1] != keys.LEASE:
            GLOBAL_TIMER_HANDLERS[key[:1]](step, key)
            continue
        queue = state.queues.by_number(keys.queue_of(key))
        value = state.txn.get(key)
        assert value is not None, key
        if queue is None:
            _before_leftover_delete(state, key)
            step.remove(state.deadlines, ms, key)
        else:
            _expire_lease(step, queue, key, records.decode_lease(value))
            step.budget -= len(value) // LEASE_BYTES_PER_UNIT


def _expire_lease(step: ExpiryStep, queue: QueueRecord, key: bytes, lease: LeaseRecord) -> None:
    """Requeue the messages of a lease whose deadline has passed, and count a failure for each unless it is excused.

    They are processed in their order in the lease, until the work budget of the `Expire` command is used up.
    """
    state = step.state
    meta = step.meta
    if not lease.ranges and lease.deadlines[-1][0] <= meta.lease_ms:  # nearly all leases are settled in time
        step.budget -= 1
        state.deadlines.remove(lease.deadlines[0][0], key)
        state.txn.delete(key)
        return
    groups = records.deadlines(lease)
    expired_slots = 0
    for ms, bits in groups:
        if ms <= meta.lease_ms:
            expired_slots |= bits
    slots = _lowest_bits(expired_slots & ~records.decode_bits(lease.settled), step.budget)
    count = slots.bit_count()
    step.budget -= max(count, 1)
    if slots:
        lease_id = keys.lease_of(key)
        step.before_change(queue)
        ranges = leases.end_slots(state, queue, lease_id, lease, slots)
        step.read_budget -= sum([message_range.bytes for message_range in ranges])
        step.bytes_budget -= leases.started_bytes(state, queue, ranges)

        is_excused = _is_excused(state, queue, lease_id)
        dead_before = queue.dead_lettered
        ranges = leases.run_requeue_hooks(state, meta, queue, ranges, lease_id, "released" if is_excused else "expired")
        step.result.dead += queue.dead_lettered - dead_before

        if is_excused:
            _requeue_released(step, queue, ranges)
            queue.released += count
        else:
            _requeue_expired(step, queue, ranges)
            queue.expired += count
        step.result.leases += count
    if expired_slots & ~records.decode_bits(lease.settled):
        state.txn.put(key, records.encode(lease))
        return
    future_deadlines = [(ms, bits) for ms, bits in groups if ms > meta.lease_ms]
    if future_deadlines:
        # The stored lease must list each of its messages (slots) under exactly one deadline, even those that it no
        # longer holds. The passed deadlines are dropped, so list their slots under the next deadline.
        future_deadlines[0] = (future_deadlines[0][0], future_deadlines[0][1] | expired_slots)
        leases.put_deadlines(state, key, lease, future_deadlines)
    else:
        state.deadlines.remove(lease.deadlines[0][0], key)
        state.txn.delete(key)


def _requeue_released(step: ExpiryStep, queue: QueueRecord, ranges: list[MessageRange]) -> None:
    for message_range in ranges:
        step.state.waiting.requeue(queue, message_range)


def _requeue_expired(step: ExpiryStep, queue: QueueRecord, ranges: list[MessageRange]) -> None:
    """Add a failure to each message, then make it ready or dead-letter it."""
    is_last_failure = retries.last_failure_test(queue)
    dead: list[MessageRange] = []
    for message_range in ranges:
        last = is_last_failure is not None and is_last_failure(message_range)
        message_range.failures += 1
        if step.state.cluster.version >= versions.KEPT_LONE_ATTEMPTS:
            step.state.waiting.reasons.on_expiry(queue.number, message_range)
        else:
            step.state.waiting.reasons.on_failure(queue.number, message_range)
        for feature in step.state.hooks.by_queue[queue.number]:
            feature.after_lease_expiry(queue, message_range)
        if last:
            dead.append(message_range)
        else:
            step.state.waiting.requeue(queue, message_range)
    if dead:
        step.dead_letter(queue, dead, "max_failures")


def _lowest_bits(bits: int, count: int) -> int:
    """Return a bitmap with only the lowest `count` set bits of `bits`."""
    if bits.bit_count() <= count:
        return bits
    result = 0
    for _ in range(count):
        low = bits & -bits
        result |= low
        bits ^= low
    return result


def _expire_wall_time(step: ExpiryStep, due: Iterator[tuple[int, bytes]]) -> None:
    for ms, key in due:
        if step.is_exhausted:
            return
        on_due = QUEUE_TIMER_HANDLERS.get(key[:1])
        queue = None if on_due is None else step.state.queues.by_number(keys.queue_of(key))
        if on_due is not None and queue is not None:
            on_due(step, queue, key)
        elif key[:1] in GLOBAL_TIMER_HANDLERS:
            GLOBAL_TIMER_HANDLERS[key[:1]](step, key)
        else:
            _before_leftover_delete(step.state, key)
            step.remove(step.state.wall_timers, ms, key)


def _end_delay(step: ExpiryStep, queue: QueueRecord, key: bytes) -> None:
    value = step.state.txn.get(key)
    assert value is not None, key
    step.before_change(queue)
    waiting = step.state.waiting
    due = records.decode_delayed(value)
    overdue = waiting.find_expired(queue, due.message_range)
    if overdue is not None and overdue.start == due.message_range.first:
        step.state.blocks.close(queue.number)
        expired = waiting.remove_delayed(queue, due.message_range.priority, overdue.start, 1)
        assert expired is not None, key
        step.dead_letter(queue, [expired], RETENTION)
        step.budget -= OVERDUE_COST
        return
    count_max = step.budget if overdue is None else min(step.budget, overdue.start - due.message_range.first)
    for feature in step.state.hooks.by_queue[queue.number]:
        step.budget -= feature.delay_end_cost(queue, due.message_range)
    count = waiting.end_delay(queue, key, due, count_max)
    step.budget -= count
    step.read_budget -= due.message_range.bytes * count // due.message_range.count
    step.result.delays += count


def discard_old(step: ExpiryStep, queue: QueueRecord, _key: bytes) -> int | None:
    """Dead-letter or discard the queue's messages that are past retention.

    Return the wall time from which the age of the first such message counts, or None if there is none.

    The search may find nothing, because the message that set the timer may be leased or removed by now. It then still
    uses 1 unit of the work budget.
    """
    state = step.state
    retention_ms = state.retentions.of(queue)
    assert retention_ms is not None, queue
    step.before_change(queue)
    state.blocks.close(queue.number)
    selection = LeaseSelection(step.budget, step.bytes_budget, enqueued_ms_max=step.meta.wall_ms - retention_ms)
    state.waiting.ready.take(queue, selection)
    count = sum(message_range.count for message_range in selection.ranges)
    queue.ready -= count
    start_ms = state.waiting.ages.start_ms(queue.number, selection.ranges[0]) if count else None
    if count:
        step.dead_letter(queue, selection.ranges, RETENTION)
    step.budget -= max(count, 1)
    state.waiting.reschedule_retention(queue)
    return start_ms


QUEUE_TIMER_HANDLERS[keys.DELAYED] = _end_delay


def _clean_up_deleted_queues(step: ExpiryStep) -> None:
    """Delete the leftover records of deleted queues, and then each queue's marker in the table DELETED."""
    state = step.state
    # Write the buffered index of active leases first. Written at the end of the log entry, it could recreate records of
    # a deleted queue that the cleanup below has just removed.
    state.active_leases.flush()
    while step.budget > 0 and (deleted := state.queues.pending_cleanup.get()) is not None:
        for key, value in _leftover_records(state, deleted):
            _before_leftover_delete(state, key)
            timer_lookup = TIMER_LOOKUPS.get(key[:1])
            if timer_lookup is None:
                timer_ms = None
                timers = state.wall_timers
            else:
                timer_ms, timers = timer_lookup(state, value)
            if timer_ms is None:
                state.txn.delete(key)
                step.budget -= 1
                step.result.records_removed += 1
            else:
                step.remove(timers, timer_ms, key)
            step.budget -= len(value) // READ_BYTES_PER_UNIT
            if key[:1] in CLEANUP_HANDLERS:
                CLEANUP_HANDLERS[key[:1]](step, key, value)
            if step.budget <= 0:
                return
        _before_leftover_delete(state, deleted)
        state.txn.delete(deleted)
        state.queues.pending_cleanup.on_remove(deleted)
        for feature in state.hooks.features:
            feature.after_cleanup(keys.queue_of(deleted))


def _before_leftover_delete(state: State, key: bytes) -> None:
    for observer in state.hooks.observers:
        observer.before_leftover_delete(key)


def _leftover_records(state: State, deleted: bytes) -> Iterator[tuple[bytes, bytes]]:
    queue = keys.queue_of(deleted)
    keeps_ids = state.txn.get(deleted) == records.KEEP_IDS
    for table in keys.per_queue_tables(with_ids=not keeps_ids):
        yield from state.txn.scan(keys.queue_prefix(table, queue), keys.queue_prefix(table, queue + 1))
