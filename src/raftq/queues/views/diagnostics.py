"""Collects the facts that explain why the messages of a queue are not being processed, with a bounded
number of reads.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftq.queues import keys, message_format, records, retries
from raftq.queues.features.groups import adoption
from raftq.queues.features.groups.fair_subqueues import SUBQUEUE_ENTRY
from raftq.queues.features.groups.group_limits import GroupLimits
from raftq.queues.features.groups.group_pauses import Stop, paused_groups, stopped_groups
from raftq.queues.features.groups.stops import Stops
from raftq.queues.features.groups.tables import MEMBER
from raftq.queues.features.lease_limits import LeaseLimits
from raftq.queues.features.pauses import Pause
from raftq.queues.features.queue_options import QueueOptions
from raftq.queues.features.signals import Signals
from raftq.queues.inherited_retention import Inheritance
from raftq.queues.records import DelayedRange, LeaseRecord, MessageRange, QueueRecord, QueueSettings
from raftq.queues.state import State
from raftq.queues.views.celery_queues import is_celery_queue
from raftq.queues.views.holds import Hold, find_holds

#: Maximum number of records that are read from each table. Each record may cover many messages.
_RECORDS_MAX: Final = 50
#: Number of paused groups of a queue whose ready messages are counted.
_PAUSES_EXAMINED = 100
#: A message that can block its group forever is reported from this many failures on, at the latest.
_BLOCKING_FAILURES_MIN: Final = 3


class FailingMessage(NamedTuple):
    """The message that has failed most often, among the messages that were sampled."""

    priority: int
    number: int
    failures: int
    #: Wall time of the message's next attempt, if it is delayed.
    due_ms: int | None
    #: The reason given with the message's last nack, if any.
    reason: str | None
    #: The ordered group that the message blocks until it succeeds, and the number of ready messages behind it.
    group: str = ""
    behind: int = 0


class PausedGroups(NamedTuple):
    """The paused groups of a queue that have ready messages."""

    #: The group with the most ready messages, its pause, and the number of these messages.
    group: str
    pause: Pause
    ready: int
    #: Number of the other groups, and of their ready messages.
    others: int
    others_ready: int
    #: False if the queue has more paused groups than were examined.
    is_complete: bool


class StoppedGroups(NamedTuple):
    """The groups of a queue that have stopped at a failure."""

    #: Of the examined groups, the one with the most ready messages, its stop, and the number of these messages.
    group: str
    stop: Stop
    ready: int
    #: Number of the other stopped groups.
    others: int
    #: Number of ready messages in all stopped groups. None if the queue has more groups than were examined.
    all_ready: int | None


class QueueDiagnostics(NamedTuple):
    key: str
    number: int
    settings: QueueSettings
    ready: int
    #: Number of ready messages that cannot be leased, because their group has reached its limit or is paused.
    blocked: int
    #: The rate limit that currently blocks the ready messages, if any.
    rate: Hold | None
    leased: int
    delayed: int
    bytes: int
    #: Wall time at which the oldest ready message was enqueued.
    oldest_ready_ms: int | None
    #: Wall time at which the next delayed message becomes ready. None if there is none, or there are too many to find
    #: it cheaply.
    next_due_ms: int | None
    failing: FailingMessage | None
    #: True if the first ready message is a dead letter, which suggests a dead-letter queue.
    holds_dead_letters: bool
    created_index: int
    #: The queue's `max_leased`, if it is reached. The leases of all partitions count.
    reached_max_leased: int | None = None
    #: Who paused the queue and until when, if that is recorded.
    pause: Pause | None = None
    #: Names of the queue's settings that limit how many messages are leased, whether or not they are reached.
    limits: tuple[str, ...] = ()
    paused_groups: PausedGroups | None = None
    #: The name of a signal for which a message waits, if no message is ready.
    awaited_name: str | None = None
    is_celery_queue: bool = False
    #: Key of the queue that gets the failed messages, or None if they are discarded.
    dead_letters_to: str | None = None
    #: What the queue inherits, if it is an implicit dead-letter queue.
    inheritance: Inheritance | None = None
    stopped_groups: StoppedGroups | None = None
    #: True while the queue sorts its messages into their groups, and delivers none.
    is_adopting: bool = False


def diagnose(
    state: State, queue: QueueRecord, first: bytes | None, oldest_ms: int | None, failures_min: int
) -> QueueDiagnostics:
    """Return the diagnostics of a queue.

    `first` is its first ready message, packed. `oldest_ms` is when its oldest ready message was enqueued. A message is
    reported as `failing` only if it has failed at least `failures_min` times, or can block its group forever.
    """
    holds = find_holds(state, queue)
    if _can_block_forever(queue):
        failures_min = min(failures_min, _BLOCKING_FAILURES_MIN)
    failed = queue.nacked + queue.expired >= failures_min
    return QueueDiagnostics(
        queue.key,
        queue.number,
        queue.settings,
        queue.ready,
        queue.blocked,
        (holds.get("rate-limit") or _group_rate_limit(state, queue)) if queue.ready else None,
        queue.leased,
        queue.delayed,
        queue.bytes,
        oldest_ms,
        _next_due_ms(state, queue) if queue.delayed and not queue.ready else None,
        _most_failed(state, queue, failures_min) if failed else None,
        first is not None and message_format.extension_of(first).dead is not None,
        queue.created_index,
        holds["lease-limit"].limit if "lease-limit" in holds else None,
        holds["paused"].pause if "paused" in holds else None,
        _limit_names(state, queue),
        _paused_groups(state, queue) if queue.blocked else None,
        state.component(Signals).any_awaited_name(queue) if queue.delayed and not queue.ready else None,
        is_celery_queue(state, queue, first),
        retries.dead_letter_key(state, queue.key, queue.settings),
        state.retentions.inherited.get(queue.key),
        _stopped_groups(state, queue),
        adoption.is_running(queue),
    )


def _can_block_forever(queue: QueueRecord) -> bool:
    return queue.settings.max_leased_per_group == 1 and queue.settings.failures_max() is None


def _paused_groups(state: State, queue: QueueRecord) -> PausedGroups | None:
    pauses = dict(islice(paused_groups(state, queue), _PAUSES_EXAMINED))
    groups = state.component(GroupLimits)
    counts = {group: count for group in pauses if (count := groups.count_ready(queue, group))}
    is_complete = len(pauses) < _PAUSES_EXAMINED
    if not counts and is_complete:
        return None
    group = max(counts or pauses, key=lambda key: counts.get(key, 0))
    ready = counts.pop(group, 0)
    return PausedGroups(group, pauses[group], ready, len(counts), sum(counts.values()), is_complete)


def _stopped_groups(state: State, queue: QueueRecord) -> StoppedGroups | None:
    count = state.component(Stops).count(queue)
    stops = dict(islice(stopped_groups(state, queue), _PAUSES_EXAMINED)) if count else {}
    if not stops:
        return None

    ready = {group: state.component(GroupLimits).count_ready(queue, group) for group in stops}
    group = max(ready, key=ready.__getitem__)
    all_ready = sum(ready.values()) if count == len(stops) else None
    return StoppedGroups(group, stops[group], ready[group], count - 1, all_ready)


def _limit_names(state: State, queue: QueueRecord) -> tuple[str, ...]:
    rates = state.component(QueueOptions).rate_limits.get(queue.key)
    limits = {
        "max_leased": state.component(LeaseLimits).limits.get(queue.key),
        "max_leased_per_group": queue.settings.max_leased_per_group,
        "rate_limit": rates and rates.per_queue,
        "group_rate_limit": rates and rates.per_group,
    }
    return tuple(name for name, limit in limits.items() if limit)


def _group_rate_limit(state: State, queue: QueueRecord) -> Hold | None:
    """If no ready message can be leased, return the rate limit that holds back the first message's group, or one of
    the first groups.
    """
    limits = state.component(QueueOptions).rate_limits.get(queue.key)
    groups = state.component(GroupLimits)
    if queue.leasable or limits is None or limits.per_group is None:
        return None
    first = records.decode_range(next(iter(state.txn.scan(*_queue_bounds(MEMBER, queue))))[1])
    if hold := find_holds(state, queue, groups.group_key_of(queue, first).decode()).get("group-rate-limit"):
        return hold
    group = None
    for _ in range(_RECORDS_MAX):
        if (found := groups.next_group(queue, group)) is None:
            break
        group, record = found
        if record.blocked and (hold := find_holds(state, queue, group).get("group-rate-limit")):
            return hold
    return None


def _next_due_ms(state: State, queue: QueueRecord) -> int | None:
    found = list(islice(_delayed(state, queue), _RECORDS_MAX + 1))
    if len(found) <= _RECORDS_MAX:
        return min((due.due_ms for due in found), default=None)
    low = keys.timer_key(keys.WALL_TIMER, 0)
    high = keys.timer_key(keys.WALL_TIMER, keys.MS_MAX)
    prefix = keys.queue_prefix(keys.DELAYED, queue.number)
    timers = (keys.parse_timer_key(key) for key, _ in islice(state.txn.scan(low, high), _RECORDS_MAX))
    return next((ms for ms, record in timers if record.startswith(prefix)), None)


def _delayed(state: State, queue: QueueRecord) -> Iterator[DelayedRange]:
    for _, value in state.txn.scan(*_queue_bounds(keys.DELAYED, queue)):
        yield records.decode_delayed(value)


def _most_failed(state: State, queue: QueueRecord, failures_min: int) -> FailingMessage | None:
    found: list[tuple[MessageRange, int | None]] = []
    if queue.ready:
        for table in (keys.RETURNED, MEMBER, SUBQUEUE_ENTRY):
            sample = islice(state.txn.scan(*_queue_bounds(table, queue)), _RECORDS_MAX)
            found += [(records.decode_range(value), None) for _, value in sample]
    ready = [message_range for message_range, _ in found]
    if queue.delayed:
        found += [(due.message_range, due.due_ms) for due in islice(_delayed(state, queue), _RECORDS_MAX)]
    if queue.leased:
        for _, value in islice(state.txn.scan(*_queue_bounds(keys.LEASE, queue), reverse=True), _RECORDS_MAX):
            found += [(message_range, None) for message_range in _held_ranges(records.decode_lease(value))]
    worst = max(found, key=lambda item: item[0].failures, default=None)
    if worst is None or worst[0].failures < failures_min:
        return None
    message_range, due_ms = worst
    reason = state.waiting.reasons.find(queue.number, message_range.priority, message_range.first)
    failing = FailingMessage(message_range.priority, message_range.first, message_range.failures, due_ms, reason)
    groups = state.component(GroupLimits)
    if _can_block_forever(queue) and (group := groups.group_key_of(queue, message_range).decode()):
        return failing._replace(group=group, behind=groups.count_ready(queue, group) - (message_range in ready))
    return failing


def _held_ranges(lease: LeaseRecord) -> list[MessageRange]:
    """Return a sample of the messages that a lease still holds. Its record also lists those that were settled."""
    if not lease.settled:
        return lease.ranges
    held = islice(records.unsettled_slots(lease), _RECORDS_MAX)
    return [replace(item, first=number, count=1) for _, item, number in held if item.failures]


def _queue_bounds(table: bytes, queue: QueueRecord) -> tuple[bytes, bytes]:
    """Return the key bounds of the queue's records in the table."""
    return keys.queue_prefix(table, queue.number), keys.queue_prefix(table, queue.number + 1)
