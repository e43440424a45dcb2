"""Strict order: a group stops when one of its messages is dead-lettered or discarded.

Each such message leaves a *stop* in its queue, and a group with a stop is paused (see `RateLimits.allowed`). Only two
things remove a stop: the return of the dead letter to this queue and group, and `SkipFailed`. Nothing that happens in
the dead-letter queue does, and neither does switching the option off. A returned message has a new sequence number,
but gets its old *place* in the group.

`stops` has the records, and `order_checks` refuses what would change the order without a failure.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from typing import override

from raftq.queues import message_format, retries, versions
from raftq.queues.command_base import Effect, QueueCommand, Refused, Reply, handles, ready_effects, unknown_queue
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.features.groups import group_pauses, order_checks
from raftq.queues.features.groups.group_limits import GroupLimits
from raftq.queues.features.groups.stops import Places, StopRecord, Stops
from raftq.queues.features.queue_options import QueueOptions
from raftq.queues.hooks import Feature, MoveCallback
from raftq.queues.message_format import DeadLetter
from raftq.queues.reads import Reads
from raftq.queues.records import MessagePosition, MessageRange, QueueKey, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta
from raftq.requests import ID_BYTES_MAX

#: Maximum number of stops that one command removes. A group has many if its messages have expired behind the first.
SKIPPED_MAX = 1_000


class SkipFailed(QueueCommand, tag=135):
    """Let a stopped group of an unpartitioned queue, or of one partition, continue without its failed messages."""

    since = versions.STRICT_ORDER
    feature_name = "Queues with strict_order"
    queue: QueueKey
    group: str
    #: Remove only the stop of this message, if it has one. None: all stops of the group.
    failed: MessagePosition | None = None


class FailedSkipped(Reply, tag=135):
    #: True if the command must be repeated to remove all stops.
    has_more: bool
    #: Number of stops that were removed.
    count: int


class StrictOrder(Feature):
    def __init__(self, state: State) -> None:
        self._state = state
        self._groups = state.component(GroupLimits)
        self._stops = state.component(Stops)
        self._places = state.component(Places)
        self._strict_queues = state.component(QueueOptions).by_name["strict_order"]

    @override
    def applies_to(self, queue: QueueRecord) -> bool:
        return queue.key in self._strict_queues or queue.number in self._places.queues

    @override
    def validate_order(self, queue: QueueRecord, parts: Sequence[EnqueuePart]) -> tuple[str, str] | None:
        refusal = order_checks.check_parts(self._state, queue.key, parts)
        return None if refusal is None else (refusal.reason, refusal.detail)

    @override
    def on_drop(
        self, meta: Meta, queue: QueueRecord, message_range: MessageRange, reason: str, is_dead_letter: bool
    ) -> None:
        if is_dead_letter:
            self._stop(meta, queue, message_range)

    @override
    def on_discard(self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], reason: str) -> None:
        for message_range in ranges:
            self._stop(meta, queue, message_range)

    def _stop(self, meta: Meta, queue: QueueRecord, message_range: MessageRange) -> None:
        if queue.key not in self._strict_queues:
            return

        for group, number in self._members(queue, message_range):
            self._before_change(queue, group)
            place = self._places.find(queue, group, number) or number
            position = queue.number, message_range.priority, number
            self._stops.add(queue, group, StopRecord(position, place, meta.wall_ms))

    def on_return(self, group: bytes, dead: DeadLetter, position: MessagePosition, _is_redriven: bool) -> None:
        """Called when a dead letter was redriven or edited, and is now ready at `position` in `group`."""
        queue = self._state.queues.by_number(position[0])
        assert queue is not None, position
        stop = self._stops.find(queue, group, dead.number)
        if stop is None or stop.position[0] != dead.queue_number:
            return

        self._before_change(queue, group)
        if queue.settings.max_leased_per_group is not None:
            self._groups.put_back(queue, group, position, stop.place)
        self._stops.remove(queue, group, [dead.number])

    def skip(self, queue: QueueRecord, group: bytes, failed: MessagePosition | None) -> FailedSkipped:
        """Remove the stop of the message `failed`, or else the first stops of the group."""
        if failed is None:
            numbers = self._stops.numbers(queue, group, SKIPPED_MAX)
        else:
            stop = self._stops.find(queue, group, failed[2]) if failed[2] >= 0 else None
            numbers = [failed[2]] if stop is not None and stop.position == failed else []

        self._before_change(queue, group)
        self._stops.remove(queue, group, numbers)
        return FailedSkipped(has_more=failed is None and self._stops.is_stopped(queue, group), count=len(numbers))

    @override
    def on_free(self, queue: QueueRecord, message_range: MessageRange) -> None:
        if queue.number not in self._places.queues:
            return

        for group, number in self._members(queue, message_range):
            if self._places.find(queue, group, number) is not None:
                self._before_change(queue, group)
                self._places.remove(queue, group, number)

    @override
    def after_cleanup(self, queue_number: int) -> None:
        self._places.queues.discard(queue_number)

    def _before_change(self, queue: QueueRecord, group: bytes) -> None:
        """Let `GroupLimits` see the group's capacity before the change. Its `on_flush` then moves the messages."""
        self._state.queues.mark_changed(queue)
        if queue.settings.max_leased_per_group is not None:
            self._groups.get_for_update(queue, group)

    def _members(self, queue: QueueRecord, message_range: MessageRange) -> Iterator[tuple[bytes, int]]:
        """Yield the group key and the sequence number of each of these messages, if they have groups."""
        if queue.settings.max_leased_per_group is not None:
            block = self._state.blocks.block_of(queue.number, message_range)
            for number in range(message_range.first, message_range.first + message_range.count):
                if group := block.group(number - message_range.block):
                    yield group, number


def _on_redrive(state: State, data: bytes, dead: DeadLetter) -> MoveCallback | None:
    group = message_format.group_of(data)
    if not group or not state.component(Stops).queues:
        return None
    return partial(state.component(StrictOrder).on_return, group, dead)


retries.REDRIVE_LISTENERS.append(_on_redrive)


@handles(SkipFailed, weight=SKIPPED_MAX)
def skip_failed(state: State, _meta: Meta, command: SkipFailed) -> tuple[FailedSkipped | Refused, list[Effect]]:
    queue = state.queues.get_flushed(command.queue)
    group = command.group.encode()
    if queue is None:
        return unknown_queue(command.queue), []
    if not 0 < len(group) <= ID_BYTES_MAX:
        return Refused("invalid", f"group: give 1 to {ID_BYTES_MAX} bytes"), []

    leasable_before = queue.leasable
    reply = state.component(StrictOrder).skip(queue, group, command.failed)
    return reply, ready_effects(state, queue, leasable_before)


def awaits_failed_job(state: State, queue: QueueRecord, group: bytes) -> bool:
    """Return whether the group has stopped, or has a returned message. In another queue, it would lose its order.

    A repair turns a stop into an untimed pause, so in a strict queue each such pause counts too.
    """
    if not group or queue.settings.max_leased_per_group is None:
        return False
    if state.component(Stops).is_stopped(queue, group) or state.component(Places).has_any(queue, group):
        return True

    pause = group_pauses.stop_or_pause(state, queue, group) if order_checks.is_strict(state, queue.key) else None
    return pause is not None and pause.until_ms is None


def groups_awaiting_failed_jobs(state: State, queue: QueueRecord) -> Iterator[str]:
    """Yield each group for which `awaits_failed_job` holds, at least once."""
    if queue.settings.max_leased_per_group is not None:
        for group in chain(state.component(Stops).groups(queue), state.component(Places).groups(queue)):
            yield group.decode()
    yield from _groups_paused_like_stops(state, queue)


def _groups_paused_like_stops(state: State, queue: QueueRecord) -> Iterator[str]:
    if order_checks.is_strict(state, queue.key):
        yield from (group for group, pause in group_pauses.paused_groups(state, queue) if pause.until_ms is None)


def forbids_redrive(state: State, queue: QueueRecord, data: bytes) -> bool:
    """Return whether this message must stay in its queue.

    A redrive takes only ready messages, which could then run before an earlier job that is leased or delayed.
    """
    group = message_format.group_of(data)
    is_strict_member = bool(group) and order_checks.is_strict(state, queue.key)
    is_job = is_strict_member and message_format.extension_of(data).dead is None
    return is_job or awaits_failed_job(state, queue, group)


class StopReads(Reads):
    """Queries about the stopped groups of a queue, in all its partitions."""

    __slots__ = ()

    def has_stops(self, key: str) -> bool:
        stops = self._state.component(Stops)
        return bool(stops.queues) and any(map(stops.count, self._queue_records(key)))

    def stopped_groups(self, key: str) -> list[str]:
        """Return the groups with a stop, or with a pause that counts as one. This reads a key for each."""
        return [group for queue in self._queue_records(key) for group in self._stopped_groups(queue)]

    def stopped_groups_with_messages(self, key: str) -> list[str]:
        """Return those of the `stopped_groups` that have ready messages."""
        limits = self._state.component(GroupLimits)
        queues = self._queue_records(key)
        return [group for queue in queues for group in self._stopped_groups(queue) if limits.count_ready(queue, group)]

    def _stopped_groups(self, queue: QueueRecord) -> Iterator[str]:
        yield from map(bytes.decode, self._state.component(Stops).groups(queue))
        yield from _groups_paused_like_stops(self._state, queue)
