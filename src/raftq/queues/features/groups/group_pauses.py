"""Pauses of single message groups. The other groups of the queue continue.

A paused group has a rate limit of 0 (see `RateLimits.allowed`). So it needs `max_leased_per_group`, and its messages
keep their order. One command changes one group of one partition, and so moves at most `LEASED_PER_GROUP_MAX` messages.

Owns the table GROUP_PAUSE. Invariant: a record with an end has one timer in WALL_TIMER. The records are stored under
the queue's original number, so they survive a purge.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final, Literal

import msgspec

from raftq.queues import keys, records, versions
from raftq.queues.command_base import Effect, QueueCommand, Refused, Reply, handles, ready_effects, unknown_queue
from raftq.queues.expiry import GLOBAL_TIMER_HANDLERS, TIMER_LOOKUPS, ExpiryStep
from raftq.queues.features.groups import tables
from raftq.queues.features.groups.group_limits import LEASED_PER_GROUP_MAX, GroupLimits
from raftq.queues.features.groups.group_reads import sort_key
from raftq.queues.features.groups.rate_limits import RateLimits
from raftq.queues.features.groups.stops import Stops
from raftq.queues.features.groups.tables import GROUP_PAUSE
from raftq.queues.features.pauses import RESUME_COST, WORKER_PAUSE_MS_MAX, Pause, lease_holder
from raftq.queues.leases import LeaseSlots
from raftq.queues.reads import Reads
from raftq.queues.records import MessagePosition, QueueKey, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta
from raftq.requests import ID_BYTES_MAX

#: Refusal text for a queue without `max_leased_per_group`.
PAUSE_NEEDS_LIMIT: Final = "group: only a queue with max_leased_per_group can pause one group: add that setting first"


class GroupPauseRecord(msgspec.Struct, array_like=True, gc=False):
    #: Key of the queue.
    queue: str
    pause: Pause


decode_group_pause = msgspec.msgpack.Decoder(GroupPauseRecord).decode


class Stop(Pause, kw_only=True, frozen=True):
    """A stopped group (see `strict_order`), as queries describe it. This struct is not stored."""

    #: The first of the messages that have failed.
    failed: MessagePosition


class PauseGroup(QueueCommand, tag=130):
    """Pause or resume one group of an unpartitioned queue, or of one partition."""

    since = versions.GROUP_PAUSES
    queue: QueueKey
    group: str
    #: An operator's "pause" replaces the current pause. A worker's "extend" only starts a pause, or makes it longer.
    action: Literal["pause", "extend", "resume"]
    #: None: until the group is resumed. With "extend", it is cut to `WORKER_PAUSE_MS_MAX`.
    duration_ms: int | None = None
    #: Name of the operator.
    by: str = ""
    #: The worker's receipts. "extend" has no effect unless one of them still holds its message.
    queue_number: int = 0
    leases: list[LeaseSlots] = []


class GroupPaused(Reply, tag=130):
    """The reply to `PauseGroup`."""


@handles(PauseGroup, weight=LEASED_PER_GROUP_MAX)
def pause_group(state: State, meta: Meta, command: PauseGroup) -> tuple[GroupPaused | Refused, list[Effect]]:
    queue = state.queues.get_flushed(command.queue)
    group = command.group.encode()
    if queue is None:
        return unknown_queue(command.queue), []
    if not 0 < len(group) <= ID_BYTES_MAX:
        return Refused("invalid", f"group: give 1 to {ID_BYTES_MAX} bytes"), []
    if command.action != "resume" and queue.settings.max_leased_per_group is None:
        return Refused("invalid", PAUSE_NEEDS_LIMIT), []
    key = tables.group_pause_key(queue.ids_number, group)
    pause = None
    if command.action == "pause":
        until_ms = None if command.duration_ms is None else keys.after(meta.wall_ms, command.duration_ms)
        pause = Pause(command.by, since_ms=meta.wall_ms, until_ms=until_ms)
    elif command.action == "extend" and (pause := _extended(state, meta, queue, key, command)) is None:
        return GroupPaused(), []
    leasable = queue.leasable
    _replace(state, queue, key, pause)
    return GroupPaused(), ready_effects(state, queue, leasable)


def pause_until_resumed(state: State, meta: Meta, queue: QueueRecord, group: bytes) -> None:
    _replace(state, queue, tables.group_pause_key(queue.ids_number, group), Pause(since_ms=meta.wall_ms))


def _extended(state: State, meta: Meta, queue: QueueRecord, key: bytes, command: PauseGroup) -> Pause | None:
    """Return the pause that a worker asks for, or None if the group stays as it is."""
    worker = lease_holder(state, queue, command.queue_number, command.leases)
    if worker is None or (duration_ms := min(command.duration_ms or 0, WORKER_PAUSE_MS_MAX)) <= 0:
        return None
    until_ms = keys.after(meta.wall_ms, duration_ms)
    current = _read(state, key)
    if current is not None and (current.until_ms is None or current.until_ms >= until_ms):
        return None
    since_ms = meta.wall_ms if current is None else current.since_ms
    return Pause(worker, is_by_worker=True, since_ms=since_ms, until_ms=until_ms)


def _read(state: State, key: bytes) -> Pause | None:
    value = state.txn.get(key)
    return None if value is None else decode_group_pause(value).pause


def _replace(state: State, queue: QueueRecord, key: bytes, pause: Pause | None) -> None:
    if queue.settings.max_leased_per_group is not None:
        # `GroupLimits` must see the group's capacity before the change. Its `on_flush` then moves the messages.
        state.component(GroupLimits).get_for_update(queue, tables.group_of(key))
        state.queues.mark_changed(queue)
    _remove(state, key)
    if pause is not None:
        state.component(RateLimits).with_pauses.add(queue.ids_number)
        state.txn.put(key, records.encode(GroupPauseRecord(queue.key, pause)))
        if pause.until_ms is not None:
            state.wall_timers.add(pause.until_ms, key)


def _remove(state: State, key: bytes) -> None:
    if (pause := _read(state, key)) is not None:
        state.txn.delete(key)
        if pause.until_ms is not None:
            state.wall_timers.remove(pause.until_ms, key)


def _end_pause(step: ExpiryStep, key: bytes) -> None:
    queue = step.state.queues.get(decode_group_pause(step.state.txn.get(key) or b"").queue)
    step.budget -= RESUME_COST
    if queue is None or queue.ids_number != keys.queue_of(key):
        _remove(step.state, key)
        return
    step.before_change(queue)
    _replace(step.state, queue, key, None)
    # So many messages can become leasable. They count twice, since the last group of a step may exceed its budget.
    step.budget -= 2 * (queue.settings.max_leased_per_group or 0)


GLOBAL_TIMER_HANDLERS[GROUP_PAUSE] = _end_pause
TIMER_LOOKUPS[GROUP_PAUSE] = lambda state, value: (decode_group_pause(value).pause.until_ms, state.wall_timers)


def paused_groups(state: State, queue: QueueRecord, after: str | None = None) -> Iterator[tuple[str, Pause]]:
    """Yield the paused groups after the group `after`, short keys first. Without the limit, a pause has no effect."""
    if queue.settings.max_leased_per_group is not None:
        low = tables.group_pause_key(queue.ids_number, (after or "").encode()) + b"\0"
        for key, value in state.txn.scan(low, keys.queue_prefix(GROUP_PAUSE, queue.ids_number + 1)):
            yield tables.group_of(key).decode(), decode_group_pause(value).pause


def is_held(state: State, queue: QueueRecord, group: bytes) -> bool:
    """Return whether the group has a pause without an end. Such a pause goes with its messages into another queue."""
    if not group or queue.settings.max_leased_per_group is None:
        return False

    pause = _read(state, tables.group_pause_key(queue.ids_number, group))
    return pause is not None and pause.until_ms is None


def stopped_groups(state: State, queue: QueueRecord, after: str | None = None) -> Iterator[tuple[str, Stop]]:
    """Like `paused_groups`, for the groups that have stopped at a failure."""
    if queue.settings.max_leased_per_group is not None:
        for group in state.component(Stops).groups(queue, (after or "").encode()):
            yield group.decode(), _stop_of(state, queue, group)


def _stop_of(state: State, queue: QueueRecord, group: bytes) -> Stop:
    stop = state.component(Stops).first(queue, group)
    return Stop(is_by_worker=True, since_ms=stop.since_ms, failed=stop.position)


def stop_or_pause(state: State, queue: QueueRecord, group: bytes) -> Pause | None:
    if state.component(Stops).is_stopped(queue, group):
        return _stop_of(state, queue, group)
    return _read(state, tables.group_pause_key(queue.ids_number, group))


class GroupPauseReads(Reads):
    """Queries about paused groups."""

    __slots__ = ()

    def paused_groups(self, key: str, limit: int, after: str | None = None) -> dict[str, Pause]:
        """Return the pauses of up to `limit` groups after the group `after`, short keys first.

        `key` is an unpartitioned queue, or one partition. A stopped group has a `Stop`, even if it is also paused.
        """
        queue = self._state.queues.peek(key)
        if queue is None:
            return {}

        pauses = dict(islice(paused_groups(self._state, queue, after), limit))
        pauses.update(islice(stopped_groups(self._state, queue, after), limit))
        return {group: pauses[group] for group in sorted(pauses, key=sort_key)[:limit]}

    def held_groups(self, key: str) -> set[str]:
        """Return the groups that are paused without an end, in any partition. This reads each pause."""
        pauses = (item for queue in self._queue_records(key) for item in paused_groups(self._state, queue))
        return {group for group, pause in pauses if pause.until_ms is None}

    def held_group_with_ready(self, key: str, pauses_max: int) -> str | None:
        """Return one of the `held_groups` that has ready messages, if the first `pauses_max` pauses include one."""
        limits = self._state.component(GroupLimits)
        pauses = ((queue, *item) for queue in self._queue_records(key) for item in paused_groups(self._state, queue))

        for queue, group, pause in islice(pauses, pauses_max):
            if pause.until_ms is None and limits.count_ready(queue, group):
                return group
        return None
