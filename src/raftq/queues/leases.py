"""The commands that lease messages, and that settle or extend leases: ack, nack, release, reject and extend.

Owns the tables LEASE and DEADLINE. A receipt is (queue number, lease id, slot), where the slot is the index of a
message in its lease. Only the lease that holds a message can settle it: a late worker gets GONE. A lease's record stays
until its deadline even when all its slots are settled, so that a repeated ack returns DONE. For an acked lease of one
message, a bit does that instead (see `acked_leases`). A lease expires through a command in the log (see `expiry`), not
by a clock: until that command is applied, its worker can still settle it.
A receipt also carries a check of the lease's messages: see `receipt_checks`.
"""

from collections.abc import Callable, Sequence
from typing import ClassVar, override

import msgspec

from raftq.queues import keys, records, retries, versions
from raftq.queues.blocks import Block
from raftq.queues.command_base import (
    Effect,
    QueueCommand,
    Refused,
    Reply,
    RequestKey,
    handles,
    ready_effects,
    unknown_queue,
)
from raftq.queues.delivery import LeasedRange
from raftq.queues.hooks import AttemptOutcome
from raftq.queues.lease_selection import LeaseSelection
from raftq.queues.receipt_checks import CheckedSlots
from raftq.queues.records import (
    LeaseRecord,
    MessageRange,
    QueueKey,
    QueueRecord,
    WorkerLeaseRecord,
    decode_bits,
    encode_bits,
)
from raftq.queues.skip_budget import SkipBudget
from raftq.queues.state import LastLease, State
from raftq.replication.state_machine import Meta

#: Maximum size of the name of a worker, in UTF-8.
WORKER_BYTES_MAX = 512
#: Maximum size of the reason of a nack or a rejection.
REASON_BYTES_MAX = 1024
#: Refusal text for a lease that selects `groups` in a queue that does not limit groups.
WITHOUT_GROUPS = "the queue has no max_leased_per_group: set it first"

#: Result codes in `Settled.results`. GONE means that the lease has expired, or the message was settled in another way.
DONE = 0
GONE = 1

_DONE = bytes((DONE,))
_GONE = bytes((GONE,))
_SLOTS = list(range(1024))


class Lease(QueueCommand, tag=2):
    #: Whether the command, after taking the first message of a group, also takes the group's following messages.
    whole_groups: ClassVar[bool] = False

    queue: QueueKey
    #: Maximum number of messages, 1 to 1,000.
    max: int
    #: Duration of the lease. None: use the queue's default.
    lease_ms: int | None = None
    request: RequestKey | None = None
    #: Maximum size of the bodies. The first message is leased even if it is larger.
    max_bytes: int = 8 * 1024 * 1024
    #: Auto-ack: ack the messages as they are leased, so that they are delivered at most once.
    settle: bool = False
    #: Lease only messages with one of these group keys. Refused (`invalid`) if the queue has no `max_leased_per_group`.
    groups: list[str] | None = None
    #: If true, lease nothing new: only return the cached reply to an earlier attempt of this request, if there is one.
    replay_only: bool = False


class LeaseBy(Lease, tag=35):
    """A lease that records the name of its worker and its start time, for as long as it holds messages."""

    since = versions.WORKER_NAMES
    retry_of = Lease
    #: Name of the worker, at most `WORKER_BYTES_MAX` bytes.
    worker: str = ""


class Slots(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """Names messages of one lease by their slots.

    A slot is the index of a message in the lease, and appears only once.
    """

    lease_id: int
    slots: list[int]


#: The receipts of one lease in a command, without or with their check.
LeaseSlots = Slots | CheckedSlots


class Settle(QueueCommand):
    """Base class of the commands that settle leased messages or extend their lease."""

    queue: QueueKey
    queue_number: int
    leases: Sequence[LeaseSlots]

    @override
    def request_subject(self, reply: Settled) -> object:
        return subject_of(self.queue_number, self.leases, b"".join(reply.results))


def subject_of(queue_number: int, leases: Sequence[LeaseSlots], results: bytes) -> object:
    """A retry may have its receipts in another order, as long as each gets its own result."""
    if len(leases) == 1 and len(slots := leases[0].slots) == len(results):  # fast paths
        if len(slots) == 1:
            return queue_number, leases[0].lease_id, slots[0]
        if slots and results == results[:1] * len(slots):
            return queue_number, leases[0].lease_id, sorted(slots)
    elif len(leases) > 1 and len({lease.lease_id for lease in leases}) == 1:
        merged = Slots(leases[0].lease_id, [slot for lease in leases for slot in lease.slots])
        return subject_of(queue_number, [merged], results)
    receipts = [(lease.lease_id, slot) for lease in leases for slot in lease.slots]
    return queue_number, len(receipts), sorted(zip(receipts, results, strict=False))


class Ack(Settle, tag=3):
    request: RequestKey | None = None


class Nack(Settle, tag=4):
    """Count a failure, and make the messages ready after `delay_ms`."""

    #: Delay before the retry. None: use the queue's backoff, or 0 if it has none.
    delay_ms: int | None = None
    request: RequestKey | None = None


class NackWithReason(Nack, tag=37):
    """A nack that says why the job failed. The messages keep this reason until they fail again."""

    since = versions.NACK_REASONS
    retry_of = Nack
    #: Why the job failed: not empty, and at most `REASON_BYTES_MAX` bytes.
    reason: str = ""


class NackWithTraceback(NackWithReason, tag=112):
    """A nack that also says where the job failed. The archive and the dead letters keep the traceback."""

    since = versions.FAILURE_DETAILS
    traceback: str = ""


class Release(Settle, tag=5):
    """Make the messages ready at once, without counting a failure."""

    request: RequestKey | None = None


class ReleaseLater(Release, tag=43):
    """Make the messages ready after `delay_ms`, without counting a failure."""

    since = versions.DELAYED_RELEASES
    delay_ms: int = 0


class ReleaseWithReason(ReleaseLater, tag=111):
    """A release after a failed job, which uses no retry. The queue's totals count it as a nack."""

    since = versions.FAILURE_DETAILS
    retry_of = ReleaseLater
    #: Why the job failed: not empty, and at most `REASON_BYTES_MAX` bytes.
    reason: str = ""


class Reject(Settle, tag=13):
    """Dead-letter the messages at once, without counting a failure."""

    #: Why the messages are rejected, stored in their dead letters. May be empty; at most `REASON_BYTES_MAX` bytes.
    reason: str = ""
    request: RequestKey | None = None


class RejectWithTraceback(Reject, tag=115):
    """A rejection that also says where the job failed. The dead letters keep the traceback."""

    since = versions.FAILURE_DETAILS
    retry_of = Reject
    traceback: str = ""


class Extend(Settle, tag=6):
    """Move the messages' deadline to `lease_ms` from now."""

    lease_ms: int | None = None
    request: RequestKey | None = None


class Leased(Reply, tag=2):
    """The reply to a lease: the leased messages in delivery order. Slot i is the i-th message across all ranges.

    `ranges` is empty if no message was ready.
    """

    queue_number: int
    lease_id: int
    ranges: list[LeasedRange]
    #: Estimated wall time at which the lease expires. The actual deadline is measured on a monotonic clock.
    deadline_ms: int
    repeated: bool = False

    def has_effect(self) -> bool:
        return bool(self.ranges)


class Settled(Reply, tag=3):
    """The reply to ack, nack, release, reject and extend.

    `results` has one item for each lease in the command, with one byte for each message named: DONE, or GONE if the
    lease no longer held the message.
    """

    results: list[bytes]
    #: The new deadline after an extend, in wall time.
    deadline_ms: int = 0


# Lease


def weight(state: State, command: Lease) -> int:
    if command.max == 1:  # fast path: one message is cheap in every kind of queue
        return 1
    name = state.partitioned.get(command.queue)
    queues = [state.queues.peek(key) for key in ([command.queue] if name is None else name.queues)]
    count = command.max
    if count >= 4:
        ready = sum([leasable(state, queue) for queue in queues if queue is not None])
        count = min(count, ready)
    return 1 + count // 4 + int(count * _weight_per_message(state, command.queue))


def _weight_per_message(state: State, key: str) -> float:
    """Return the extra cost per message that the queue's features cause.

    With group limits, for example, each message may change which others can be leased.
    """
    queue = state.queues.get(state.first_queue_key(key))
    return 0.0 if queue is None else state.hooks.weight_per_message(queue)


def leasable(state: State, queue: QueueRecord, whole_groups: bool = False) -> int:
    """Return how many messages of the queue can be leased now, given its pause and the limits of its features.

    `whole_groups` is true for a lease that, after the first message of a group, also takes the group's other messages.
    """
    if queue.settings.paused:
        return 0
    count = queue.ready - queue.blocked
    for feature in state.hooks.by_queue[queue.number]:
        count = feature.leasable_count(queue, count, whole_groups)
    return count


@handles(Lease, LeaseBy, weight=weight)
def lease(state: State, meta: Meta, command: Lease) -> tuple[Leased | Refused, list[Effect]]:
    """Lease the next ready messages, or ack them at once if `command.settle` is set.

    The reply has positions, and no bodies. If nothing can be leased, it has no ranges, and its lease id is 0.
    """
    queue = state.queues.get_flushed(command.queue)
    if queue is None:
        return unknown_queue(command.queue), []
    if command.groups is not None and queue.settings.max_leased_per_group is None:
        return Refused("invalid", f"groups: {WITHOUT_GROUPS}"), []
    selection, count = select(state, meta, queue, command)
    if selection is None:
        return Leased(queue.number, 0, [], 0), []
    state.cluster.last_lease += 1
    lease_ms = queue.settings.lease_ms if command.lease_ms is None else command.lease_ms
    if command.settle:
        _auto_ack(state, meta, queue, selection, count)
    else:
        _store_lease(state, meta, queue, selection, count, lease_ms, getattr(command, "worker", None))
    # The client gets a wall time. The lease expires by the stored deadline, which is on the lease clock.
    deadline_ms = keys.after(meta.wall_ms, lease_ms)
    return Leased(queue.number, state.cluster.last_lease, merge_ranges(selection.ranges), deadline_ms), []


def select(state: State, meta: Meta, queue: QueueRecord, command: Lease) -> tuple[LeaseSelection | None, int]:
    """Take the next ready messages, and return them with their number, or (None, 0). The caller must lease them."""
    maximum = command.max
    features = state.hooks.by_queue[queue.number]
    whole_groups = command.whole_groups
    if not leasable(state, queue, whole_groups) or maximum <= 0 or command.replay_only:
        return None, 0
    for feature in features:
        maximum = feature.leasable_count(queue, maximum)
    while True:
        selection = LeaseSelection(maximum, command.max_bytes, whole_groups)
        if command.groups is None:
            state.waiting.ready.take(queue, selection)
        else:
            state.waiting.ready.take_from_groups(queue, command.groups, selection)
        if not features or not _skip_selected(state, meta, queue, selection):
            break
    state.queues.mark_changed(queue)
    ranges = selection.ranges
    count = 0
    if not ranges:
        return None, 0
    for message_range in ranges:
        message_range.deliveries += 1
        count += message_range.count
    for feature in features:
        feature.on_lease(queue, count)
    queue.ready -= count
    queue.delivered += count
    return selection, count


def _skip_selected(state: State, meta: Meta, queue: QueueRecord, selection: LeaseSelection) -> bool:
    """Let the features remove selected messages. Return whether none is left, and the lease may select again."""
    for feature in state.hooks.by_queue[queue.number]:
        if skipped := feature.skip_selected(meta, queue, selection):
            budget = state.component(SkipBudget)
            budget.charge(meta, sum([run.count for run in skipped]), sum([run.bytes for run in skipped]))
            if not selection.ranges:
                state.hooks.flush()
                return not budget.has_stopped(meta)
    return False


def _store_lease(
    state: State,
    meta: Meta,
    queue: QueueRecord,
    selection: LeaseSelection,
    count: int,
    lease_ms: int,
    worker: str | None,
) -> None:
    lease_id = state.cluster.last_lease
    deadline_ms = keys.after(meta.lease_ms, lease_ms)  # the lease clock's current time, plus the duration
    key = keys.lease(queue.number, lease_id)
    if worker is None:
        lease = LeaseRecord(count, selection.ranges, [(deadline_ms, b"")])
    else:
        now_ms = meta.wall_ms
        lease = WorkerLeaseRecord(count, selection.ranges, [(deadline_ms, b"")], b"", b"", worker, now_ms, now_ms)
        state.active_leases.begun.append((queue.number, lease_id))
    state.txn.put(key, records.encode(lease))
    state.deadlines.add(deadline_ms, key)
    queue.leased += count
    state.last_lease = LastLease(lease_id, selection.ranges, selection.blocks)


def _auto_ack(state: State, meta: Meta, queue: QueueRecord, selection: LeaseSelection, count: int) -> None:
    """Ack the selected messages at once, without storing a lease.

    The ack deletes the messages and their nack reasons from the tables before they are sent to the worker. So they are
    kept in `state.last_lease` until `Machine.deliveries` has read them.
    """
    ranges = selection.ranges
    blocks: list[Block | None] = [
        state.blocks.block_of(queue.number, message_range).loaded() for message_range in ranges
    ]
    reasons = [
        state.waiting.reasons.find_all(queue.number, message_range) if message_range.failures else {}
        for message_range in ranges
    ]
    state.last_lease = LastLease(state.cluster.last_lease, ranges, blocks, reasons)
    for observer in state.hooks.observers:
        observer.on_auto_ack(meta, queue, ranges)
    for feature in state.hooks.by_queue[queue.number]:
        feature.on_lease_end(queue, ranges)
        feature.on_ack(meta, queue, ranges, state.cluster.last_lease, (1 << count) - 1)
    state.waiting.free(queue, *ranges)
    queue.acked += count


def merge_ranges(ranges: list[MessageRange]) -> list[LeasedRange]:
    """Convert `MessageRange`s to the `LeasedRange`s of a reply.

    Consecutive messages with equal priority and counts are merged, even if they are stored in different records.
    """
    merged: list[LeasedRange] = []
    for message_range in ranges:
        last = merged[-1] if merged else None
        if (
            last is not None
            and last.first + last.count == message_range.first
            and last.priority == message_range.priority
            and last.deliveries == message_range.deliveries
            and last.failures == message_range.failures
        ):
            last.count += message_range.count
        else:
            merged.append(
                LeasedRange(
                    message_range.priority,
                    message_range.first,
                    message_range.count,
                    message_range.deliveries,
                    message_range.failures,
                )
            )
    return merged


# Ack, nack, release and reject

#: A callback that does what is specific to nack, release or reject. Called with (queue, messages whose lease
#: ended, lease id, bitmap of these messages' indexes in the lease).
SettleAction = Callable[[QueueRecord, list[MessageRange], int, int], None]


def settle_weight(state: State, command: Settle) -> int:
    # fast path: one receipt is cheap in every kind of queue
    if len(command.leases) == 1 and len(command.leases[0].slots) == 1:
        return 2
    slots = _count_slots(command.leases)
    slot_weight = slots
    if isinstance(command, Ack):
        slot_weight = slots // 4
    elif isinstance(command, Release):
        slot_weight = slots // 2
    return 1 + len(command.leases) + slot_weight + int(slots * _weight_per_message(state, command.queue))


def _count_slots(leases: Sequence[LeaseSlots]) -> int:
    return sum([len(receipts.slots) for receipts in leases])


@handles(Ack, weight=settle_weight)
def ack(state: State, meta: Meta, command: Ack) -> tuple[Settled | Refused, list[Effect]]:
    """Remove the messages that the receipts still hold. The reply has DONE or GONE for each receipt."""
    queue = state.queues.get_flushed(command.queue)
    if queue is None:
        return unknown_queue(command.queue), []
    # Only through a feature can an ack make other messages leasable.
    leasable_before = None
    if state.hooks.by_queue[queue.number] or state.hooks.pending_flush:
        leasable_before = queue.leasable
    results = []
    for receipts in command.leases:
        lease = find(state, queue, command.queue_number, receipts)
        if lease is None:
            results.append(_results_without_record(state, queue, command.queue_number, receipts))
        else:
            results.append(_ack_slots(state, meta, queue, receipts, lease))
    state.queues.mark_changed(queue)
    if leasable_before is None:
        return Settled(results), []
    return Settled(results), ready_effects(state, queue, leasable_before)


def _results_without_record(state: State, queue: QueueRecord, queue_number: int, receipts: LeaseSlots) -> bytes:
    """Return the results of an ack whose lease was not found: GONE, unless it repeats the ack of a single message."""
    lease_id = receipts.lease_id
    is_acked = (
        queue_number == queue.number
        and 0 < lease_id <= state.cluster.last_lease
        and state.acked_leases.contains(queue_number, lease_id)
        and state.txn.get(keys.lease(queue_number, lease_id)) is None  # otherwise the receipts have failed the check
    )
    return bytes([DONE if is_acked and slot == 0 else GONE for slot in receipts.slots])


def _ack_slots(state: State, meta: Meta, queue: QueueRecord, receipts: LeaseSlots, lease: LeaseRecord) -> bytes:
    """Ack the messages that `receipts` names in one lease, and return one byte for each: DONE or GONE.

    A message that this lease has acked before gets DONE again. In the bitmaps, bit i is the lease's i-th message:
    `slots` are named by the receipts, `held` are named and still leased, and `done` are acked now or were before.
    """
    lease_id = receipts.lease_id
    hooks = state.hooks
    is_whole = not (lease.settled or lease.acked) and receipts.slots == _SLOTS[: lease.count]
    if is_whole:
        held = done = slots = (1 << lease.count) - 1
    else:
        slots = bits_of(receipts.slots, lease.count)
        held = slots & ~decode_bits(lease.settled)
        done = held | decode_bits(lease.acked)
    if held:
        worker = None
        since_ms = None
        if type(lease) is WorkerLeaseRecord:
            worker = lease.worker
            since_ms = lease.since_ms
        lease.acked = encode_bits(done)
        ranges = end_slots(state, queue, lease_id, lease, held)
        for observer in hooks.observers:
            observer.on_worker_ack(meta, queue, ranges, worker, since_ms)
        for feature in hooks.by_queue[queue.number]:
            feature.on_ack(meta, queue, ranges, lease_id, held)
        state.waiting.free(queue, *ranges)
        queue.acked += held.bit_count()
        if not state.open_leases:  # a transaction stores its leases itself, after its last operation
            store_settled(state, queue.number, lease_id, lease)
    if is_whole:
        return _DONE * len(receipts.slots)
    return _results(receipts.slots, lease.count, slots, done)


def store_settled(state: State, queue_number: int, lease_id: int, lease: LeaseRecord) -> None:
    """Store a lease after a command has settled some of its messages."""
    key = keys.lease(queue_number, lease_id)
    if lease.count == 1 and lease.acked and state.cluster.version >= versions.ACKED_LEASE_BITS:
        state.acked_leases.replace(queue_number, lease_id, key, lease.deadlines[0][0])
    else:
        state.txn.put(key, records.encode(lease))


@handles(Nack, NackWithReason, NackWithTraceback, weight=settle_weight)
def nack(state: State, meta: Meta, command: Nack) -> tuple[Settled | Refused, list[Effect]]:
    dead: list[MessageRange] = []
    reason = command.reason if isinstance(command, NackWithReason) else ""

    def action(queue: QueueRecord, ranges: list[MessageRange], lease_id: int, slots: int) -> None:
        is_last_failure = retries.last_failure_test(queue)
        _observe_traceback(state, meta, queue, ranges, command)
        for message_range in run_requeue_hooks(state, meta, queue, ranges, lease_id, "failed", reason):
            last = is_last_failure is not None and is_last_failure(message_range)
            message_range.failures += 1
            state.waiting.reasons.on_failure(queue.number, message_range, reason)
            if last:
                dead.append(message_range)
                continue
            _requeue(
                state, meta, queue, message_range, retries.delay_ms(queue, command.delay_ms, message_range.failures)
            )
        queue.nacked += slots.bit_count()

    refusal = refuse_if_too_large(state, state.queues.get_flushed(command.queue), command)
    if refusal is not None:
        return refusal, []
    return _settle_failed(state, meta, command, action, dead, "max_failures")


@handles(Reject, RejectWithTraceback, weight=settle_weight)
def reject(state: State, meta: Meta, command: Reject) -> tuple[Settled | Refused, list[Effect]]:
    dead: list[MessageRange] = []

    def action(queue: QueueRecord, ranges: list[MessageRange], lease_id: int, slots: int) -> None:
        _observe_traceback(state, meta, queue, ranges, command)
        dead.extend(run_requeue_hooks(state, meta, queue, ranges, lease_id, "rejected", command.reason))
        queue.rejected += slots.bit_count()

    if len(command.reason.encode()) > REASON_BYTES_MAX:
        return Refused("invalid", f"reason: give at most {REASON_BYTES_MAX:,} bytes"), []
    refusal = refuse_if_too_large(state, state.queues.get_flushed(command.queue), command)
    if refusal is not None:
        return refusal, []
    reason = f"rejected: {command.reason}" if command.reason else "rejected"
    return _settle_failed(state, meta, command, action, dead, reason)


@handles(Release, ReleaseLater, ReleaseWithReason, weight=settle_weight)
def release(state: State, meta: Meta, command: Release) -> tuple[Settled | Refused, list[Effect]]:
    delay_ms = command.delay_ms if isinstance(command, ReleaseLater) else 0
    reason = command.reason if isinstance(command, ReleaseWithReason) else ""

    def action(queue: QueueRecord, ranges: list[MessageRange], lease_id: int, slots: int) -> None:
        for message_range in run_requeue_hooks(state, meta, queue, ranges, lease_id, "released", reason):
            _requeue(state, meta, queue, message_range, delay_ms)
        if reason:
            queue.nacked += slots.bit_count()
        else:
            queue.released += slots.bit_count()

    refusal = refuse_if_too_large(state, state.queues.get_flushed(command.queue), command)
    if refusal is not None:
        return refusal, []
    return _settle(state, command, action)


def _observe_traceback(
    state: State, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], command: Settle
) -> None:
    if isinstance(command, NackWithTraceback | RejectWithTraceback) and command.traceback:
        for observer in state.hooks.observers:
            observer.on_traceback(meta, queue, ranges, command.traceback)


def _requeue(state: State, meta: Meta, queue: QueueRecord, message_range: MessageRange, delay_ms: int) -> None:
    """Requeue messages whose lease has ended: make them ready now, or delay them by `delay_ms`."""
    due_ms = keys.after(meta.wall_ms, delay_ms)
    if due_ms > meta.wall_ms:
        state.waiting.delay(queue, message_range, due_ms)
    else:
        state.waiting.requeue(queue, message_range)


def run_requeue_hooks(
    state: State,
    meta: Meta,
    queue: QueueRecord,
    ranges: list[MessageRange],
    lease_id: int,
    outcome: AttemptOutcome,
    reason: str = "",
) -> list[MessageRange]:
    """Run the hooks for messages whose lease ended without an ack. Return the messages that remain: features may have
    removed the others.

    `reason` is why the job failed or was rejected, or "".
    """
    for feature in state.hooks.features:
        feature.on_attempt_end(meta, queue, ranges, lease_id, outcome, reason)
    failure = reason if outcome in ("failed", "expired") else None
    for feature in state.hooks.by_queue[queue.number]:
        ranges = feature.before_requeue(meta, queue, ranges, failure)
    return ranges


def _settle_failed(
    state: State, meta: Meta, command: Settle, action: SettleAction, dead: list[MessageRange], reason: str
) -> tuple[Settled | Refused, list[Effect]]:
    """Settle the messages, and dead-letter those that `action` appends to `dead`."""
    queue = state.queues.get_flushed(command.queue)
    if queue is None:
        return unknown_queue(command.queue), []

    leasable_before = queue.leasable
    reply, effects = _settle(state, command, action)
    if not dead:
        return reply, effects

    dead_effects = _dead_letter(state, meta, command, queue, dead, reason)
    if effects and state.cluster.version >= versions.STRICT_ORDER:  # a dead letter may have stopped its group
        effects = ready_effects(state, queue, leasable_before)
    return reply, effects + dead_effects


def _dead_letter(
    state: State, meta: Meta, command: Settle, queue: QueueRecord, dead: list[MessageRange], reason: str
) -> list[Effect]:
    """Dead-letter the messages `dead`, whose lease the command has ended."""
    target = retries.dead_letter_queue(state, meta, queue)
    ready = 0 if target is None else target.leasable
    retries.dead_letter(state, meta, queue, dead, reason, target, getattr(command, "traceback", None))
    return [] if target is None else ready_effects(state, target, ready)


def refuse_if_too_large(state: State, queue: QueueRecord | None, command: Nack | Release | Reject) -> Refused | None:
    """Return a refusal if the command would dead-letter more than `retries.MOVED_BYTES_MAX` bytes.

    If the whole queue is smaller than that limit, the command's leases need not be read.
    """
    if queue is None or queue.bytes <= retries.MOVED_BYTES_MAX:
        return None
    size = dead_bytes(state, queue, command)
    return retries.too_large(state, queue) if size > retries.MOVED_BYTES_MAX else None


def dead_bytes(state: State, queue: QueueRecord, command: Nack | Release | Reject) -> int:
    """Return the size of the messages that the command would dead-letter."""
    if retries.dead_letter_key(state, queue.key, queue.settings) is None:
        return 0
    is_last_failure = retries.last_failure_test(queue) if isinstance(command, Nack) else None
    may_dead_letter = isinstance(command, Reject) or is_last_failure is not None or state.hooks.by_queue[queue.number]
    if not may_dead_letter:
        return 0

    held: dict[int, tuple[LeaseRecord, int]] = {}
    for receipts in command.leases:
        lease = find(state, queue, command.queue_number, receipts)
        if lease is not None:
            bits = bits_of(receipts.slots, lease.count) & ~decode_bits(lease.settled)
            held[receipts.lease_id] = lease, bits | held.get(receipts.lease_id, (lease, 0))[1]
    size = 0
    for lease, bits in held.values():
        for message_range in ranges_of_slots(state, queue.number, lease, bits):
            is_dead = isinstance(command, Reject) or (is_last_failure is not None and is_last_failure(message_range))
            size += message_range.bytes if is_dead else started_bytes(state, queue, [message_range])
    return size


def started_bytes(state: State, queue: QueueRecord, ranges: list[MessageRange]) -> int:
    """Return the size of those leased messages that become dead letters in place of any requeue."""
    features = state.hooks.by_queue[queue.number]
    return sum([started.bytes for feature in features for started in feature.find_started(queue, ranges)])


def _settle(state: State, command: Settle, action: SettleAction) -> tuple[Settled | Refused, list[Effect]]:
    queue = state.queues.get_flushed(command.queue)
    if queue is None:
        return unknown_queue(command.queue), []
    ready = queue.leasable
    results = [_settle_slots(state, queue, command.queue_number, receipts, action) for receipts in command.leases]
    state.queues.mark_changed(queue)
    return Settled(results), ready_effects(state, queue, ready)


def _settle_slots(
    state: State, queue: QueueRecord, queue_number: int, receipts: LeaseSlots, action: SettleAction
) -> bytes:
    """Settle the messages that `receipts` names in one lease, and return one byte for each: DONE or GONE.

    A message that is named twice gets the same result twice.
    """
    lease = find(state, queue, queue_number, receipts)
    if lease is None:
        return _GONE * len(receipts.slots)
    slots = bits_of(receipts.slots, lease.count)
    held = slots & ~decode_bits(lease.settled)
    if held:
        action(queue, end_slots(state, queue, receipts.lease_id, lease, held), receipts.lease_id, held)
        if not state.open_leases:
            state.txn.put(keys.lease(queue.number, receipts.lease_id), records.encode(lease))
    return _results(receipts.slots, lease.count, slots, held)


def find(state: State, queue: QueueRecord, queue_number: int, receipts: LeaseSlots) -> LeaseRecord | None:
    """Return the lease that the receipts name, unless it fails their check.

    Receipts come from clients and may contain anything.
    """
    lease_id = receipts.lease_id
    if queue_number != queue.number or not 0 < lease_id <= state.cluster.last_lease:
        return None
    key = keys.lease(queue.number, lease_id)
    lease = state.open_leases.get(key) if state.open_leases else None
    if lease is None:
        value = state.txn.get(key)
        if value is None:
            return None
        lease = records.decode_lease(value)
    if isinstance(receipts, CheckedSlots) and not receipts.matches(lease):
        return None
    return lease


def bits_of(slots: list[int], count: int) -> int:
    """Convert a list of message indexes in a lease to a bitmap. Indexes outside `range(count)` are ignored."""
    if len(slots) > 1 and slots == _SLOTS[:count]:
        return (1 << count) - 1
    bits = 0
    for slot in slots:
        if 0 <= slot < count:
            bits |= 1 << slot
    return bits


def _results(slots: list[int], count: int, known: int, done: int) -> bytes:
    if done & known == known and known.bit_count() == len(slots):
        return _DONE * len(slots)
    return bytes([DONE if 0 <= slot < count and done >> slot & 1 else GONE for slot in slots])


def ranges_of_slots(state: State, queue_number: int, lease: LeaseRecord, slots: int) -> list[MessageRange]:
    """Return the messages that the bitmap `slots` selects, in which bit i stands for the i-th message of the lease.

    The lease must still hold these messages. Consecutive messages are returned as one `MessageRange`.
    """
    if lease.count > 1 and len(lease.ranges) == lease.count:  # fast path: `lease.ranges[i]` is exactly message i
        return [
            message_range
            for start, count in records.bit_runs(slots)
            for message_range in lease.ranges[start : start + count]
        ]
    ranges: list[MessageRange] = []
    before = 0
    for message_range in lease.ranges:
        found = slots >> before & ((1 << message_range.count) - 1)
        before += message_range.count
        if found:
            for start, count in records.bit_runs(found):
                ranges.append(state.blocks.subrange(queue_number, message_range, start, count))
            slots >>= before
            before = 0
            if not slots:
                break
    return ranges


def end_slots(state: State, queue: QueueRecord, lease_id: int, lease: LeaseRecord, slots: int) -> list[MessageRange]:
    """End the lease of the messages in the bitmap `slots` (bit i is the lease's i-th message), and return them.

    The caller must then free or requeue the messages.
    """
    all_slots = (1 << lease.count) - 1
    ranges = lease.ranges if slots == all_slots else ranges_of_slots(state, queue.number, lease, slots)
    for feature in state.hooks.by_queue[queue.number]:
        feature.on_lease_end(queue, ranges)
    queue.leased -= slots.bit_count()
    settled = slots
    if lease.settled:
        settled |= decode_bits(lease.settled)
    lease.settled = encode_bits(settled)
    if settled == all_slots:
        lease.ranges = []
        deactivate(state, queue.number, lease_id, lease)
    return ranges


def deactivate(state: State, queue_number: int, lease_id: int, lease: LeaseRecord) -> None:
    """Clear the worker of a lease that holds no more messages, and remove the lease from the index of active leases."""
    if type(lease) is WorkerLeaseRecord:
        lease.worker = ""
        state.active_leases.ended.append((queue_number, lease_id))


# Extend


def extend_weight(_state: State, command: Extend, slots_per_unit: int = 50) -> int:
    return 1 + len(command.leases) + _count_slots(command.leases) // slots_per_unit


@handles(Extend, weight=extend_weight)
def extend(state: State, meta: Meta, command: Extend) -> tuple[Settled | Refused, list[Effect]]:
    queue = state.queues.get_flushed(command.queue)
    if queue is None:
        return unknown_queue(command.queue), []
    lease_ms = queue.settings.lease_ms if command.lease_ms is None else command.lease_ms
    deadline_ms = keys.after(meta.lease_ms, lease_ms)
    results = [
        _extend_slots(state, meta, queue, command.queue_number, receipts, deadline_ms) for receipts in command.leases
    ]
    return Settled(results, keys.after(meta.wall_ms, lease_ms)), []


def _extend_slots(
    state: State, meta: Meta, queue: QueueRecord, queue_number: int, receipts: LeaseSlots, deadline_ms: int
) -> bytes:
    lease = find(state, queue, queue_number, receipts)
    if lease is None:
        return _GONE * len(receipts.slots)
    slots = bits_of(receipts.slots, lease.count)
    settled = decode_bits(lease.settled)
    held = slots & ~settled
    if held:
        # The stored lease lists each of its messages (slots) under one deadline, even those already settled. Move the
        # settled ones to the new deadline too, so that no old deadline remains only for them.
        groups = [(ms, bits & ~(held | settled)) for ms, bits in records.deadlines(lease) if ms != deadline_ms]
        moved = (1 << lease.count) - 1
        for _, bits in groups:
            moved &= ~bits
        if type(lease) is WorkerLeaseRecord:
            lease.seen_ms = meta.wall_ms
        put_deadlines(state, keys.lease(queue.number, receipts.lease_id), lease, [*groups, (deadline_ms, moved)])
    return _results(receipts.slots, lease.count, slots, held)


def put_deadlines(state: State, key: bytes, lease: LeaseRecord, groups: list[tuple[int, int]]) -> None:
    """Store the lease with new deadlines, and move its timer to the earliest.

    Each item of `groups` is (deadline, bitmap of the lease's messages that expire then).
    """
    deadlines = sorted((ms, encode_bits(bits)) for ms, bits in groups if bits)
    if len(deadlines) == 1:
        deadlines = [(deadlines[0][0], b"")]
    if deadlines[0][0] != lease.deadlines[0][0]:
        state.deadlines.remove(lease.deadlines[0][0], key)
        state.deadlines.add(deadlines[0][0], key)
    lease.deadlines = deadlines
    state.txn.put(key, records.encode(lease))
