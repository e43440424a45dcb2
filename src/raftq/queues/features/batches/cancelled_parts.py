"""The parts that a cancelled batch still has: leases skip them, and their dedup ids are free again.

A lease removes the parts that it meets, and the leader removes the others (see `part_canceller`).

A part that had finished keeps its dedup id, so that its work is not repeated. A dedup record points to a position, but
no record points back. So the positions of removed parts are stored for as long as a dedup record may point to them.

Owns the table REMOVED_PARTS, whose records survive a purge, as dedup ids do. Invariant: each record has one timer in
CLEANUP_TIMER.
"""

from collections.abc import Iterator
from typing import override

import msgspec

from raftq.queues import dedup, keys, leases, records, retries, versions
from raftq.queues.command_base import Effect, Refused, handles, ready_effects, unknown_queue
from raftq.queues.expiry import GLOBAL_TIMER_HANDLERS, ExpiryStep
from raftq.queues.features import message_history
from raftq.queues.features.batches.batches import BATCH_RETENTION_MS, Batches
from raftq.queues.features.message_history import Cancel, CancelMessageBy, HistoryReads, MessageHistory, Move
from raftq.queues.features.results import Cancelled
from raftq.queues.hooks import Feature
from raftq.queues.lease_selection import LeaseSelection
from raftq.queues.ready_messages import floor_key
from raftq.queues.records import MessagePosition, MessageRange, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Table: (queue, priority, first sequence number) at which parts were enqueued -> RemovedPartsRecord.
REMOVED_PARTS = keys.table(b"\xce")


class RemovedPartsRecord(msgspec.Struct, array_like=True, gc=False):
    count: int
    expires_ms: int


decode_removed_parts = msgspec.msgpack.Decoder(RemovedPartsRecord).decode


class CancelMessages(CancelMessageBy, tag=150):
    """Cancel the messages that are still live among `count` consecutive sequence numbers.

    Only the leader proposes this command, and it limits the number and the size of the messages.
    """

    since = versions.CANCELLED_PARTS
    count: int = 1


class CancelledParts(Feature):
    def __init__(self, state: State) -> None:
        self._state = state
        self._txn = state.txn
        self._batches = state.component(Batches)
        self._history = state.component(MessageHistory)
        #: False only if REMOVED_PARTS is empty.
        self._has_records = any(state.txn.keys(REMOVED_PARTS, REMOVED_PARTS + b"\xff" * keys.POSITION_KEY_BYTES))
        #: The queues in which the current command has skipped parts, by number.
        self._skipped_in: dict[int, QueueRecord] = {}

    @override
    def applies_to(self, queue: QueueRecord) -> bool:
        return bool(self._batches.cancelled) and self._batches.applies_to(queue)

    def _runs(self, queue: int, priority: int, first: int, count: int) -> list[tuple[range, str]]:
        if self._state.cluster.version < versions.CANCELLED_PARTS:
            return []
        return list(self._batches.cancelled_parts(queue, priority, first, count))

    def remove(self, meta: Meta, queue: QueueRecord, message_range: MessageRange, by: str) -> None:
        """Remove messages that the caller has taken out of the ready or delayed state."""
        self._history.cancel = Cancel(meta.wall_ms, by)
        retries.remove(self._state, meta, queue, message_range, "cancelled")
        self._history.cancel = None

    # Leases

    @override
    def skip_selected(self, meta: Meta, queue: QueueRecord, selection: LeaseSelection) -> list[MessageRange]:
        cut = self._state.blocks.subrange
        kept = list[MessageRange]()
        skipped = list[tuple[MessageRange, str]]()
        for selected in selection.ranges:
            start = 0
            for numbers, by in self._runs(queue.number, selected.priority, selected.first, selected.count):
                offset = numbers.start - selected.first
                if offset > start:
                    kept.append(cut(queue.number, selected, start, offset - start))
                skipped.append((cut(queue.number, selected, offset, len(numbers)), by))
                start = offset + len(numbers)
            if start < selected.count:
                kept.append(cut(queue.number, selected, start, selected.count - start))
        if not skipped:
            return []
        selection.ranges = kept
        selection.blocks = [None] * len(kept)
        ranges = [message_range for message_range, _ in skipped]
        for feature in self._state.hooks.by_queue[queue.number]:
            feature.on_lease_end(queue, ranges)  # a group counts a selected message as leased
        for message_range, by in skipped:
            queue.ready -= message_range.count
            self.remove(meta, queue, message_range, by)
        if not self._skipped_in:
            self._state.hooks.pending_after_command.append(self)
        self._skipped_in[queue.number] = queue
        return ranges

    @override
    def after_command(self, meta: Meta) -> Iterator[QueueRecord]:
        """Wake long polls, because a skipped part may have blocked the next message of its group."""
        queues = self._skipped_in.values()
        self._skipped_in = {}
        return (queue for queue in queues if leases.leasable(self._state, queue, whole_groups=True))

    # Dedup ids

    @override
    def on_drop(
        self, meta: Meta, queue: QueueRecord, message_range: MessageRange, reason: str, is_dead_letter: bool
    ) -> None:
        priority = message_range.priority
        runs = [] if is_dead_letter else self._runs(queue.number, priority, message_range.first, message_range.count)
        for numbers, _ in runs:
            self._record_removal(meta, queue, (queue.number, priority, numbers.start), len(numbers))
            for number in numbers if self._history.applies_to(queue) else ():
                history = self._history.find((queue.number, priority, number))
                moves = [entry.origin for entry in history.entries if isinstance(entry, Move)] if history else []
                if moves and (source := self._state.queues.peek(moves[0].queue)) is not None:
                    self._record_removal(meta, source, (moves[0].queue_number, moves[0].priority, moves[0].number), 1)

    def _record_removal(self, meta: Meta, queue: QueueRecord, position: MessagePosition, count: int) -> None:
        low, high = (keys.queue_prefix(keys.DEDUP, queue.ids_number + offset) for offset in (0, 1))
        if any(self._txn.keys(low, high)):
            key = keys.position_key(REMOVED_PARTS, *position)
            # The minimum covers ids that were stored before the window was shortened.
            expires_ms = keys.after(meta.wall_ms, max(queue.settings.dedup_window_ms, BATCH_RETENTION_MS))
            self._txn.put(key, records.encode(RemovedPartsRecord(count, expires_ms)))
            self._state.cleanup_timers.add(expires_ms, key)
            self._has_records = True

    def has_freed_id(self, position: MessagePosition) -> bool:
        """Return whether the message that was enqueued at this position was cancelled with its batch."""
        key = floor_key(self._txn, REMOVED_PARTS, *position) if self._has_records else None
        if key and position[2] < keys.position_of(key)[1] + decode_removed_parts(self._txn.get(key) or b"").count:
            return True
        if not self._batches.cancelled:
            return False
        _, current = HistoryReads(self._state).moved_to(position) or ("", position)
        if not self._runs(*current, 1) or self._state.queues.peek_number(current[0]) is None:
            return False
        self._state.blocks.close(current[0])
        return self._state.blocks.find_live(*current) is not None


def _forget_removal(step: ExpiryStep, key: bytes) -> None:
    step.remove(step.state.cleanup_timers, decode_removed_parts(step.state.txn.get(key) or b"").expires_ms, key)


GLOBAL_TIMER_HANDLERS[REMOVED_PARTS] = _forget_removal
dedup.FREED_ID_TESTS.append(lambda state, position: state.component(CancelledParts).has_freed_id(position))


@handles(CancelMessages, weight=lambda _state, command: 4 + command.count)
def cancel(state: State, meta: Meta, command: CancelMessages) -> tuple[Cancelled | Refused, list[Effect]]:
    queue = state.queues.get_flushed(command.queue)
    if queue is None:
        return unknown_queue(command.queue), []
    if command.queue_number != queue.number or not 0 <= command.priority <= keys.PRIORITY_MAX:
        return Cancelled(leased=False), []
    ready = queue.leasable
    has_leased = False
    number = max(command.number, 1)
    end = min(command.number + command.count, queue.next_number)
    state.queues.mark_changed(queue)
    while number < end:
        if (waiting := state.waiting.remove(queue, command.priority, number, end - number)) is not None:
            number += waiting.count
            state.component(CancelledParts).remove(meta, queue, waiting, command.by)
        else:
            single = CancelMessageBy(queue.key, queue.number, command.priority, number, command.by)
            has_leased |= isinstance(message_history.cancel(state, meta, single)[0], Cancelled)
            number += 1
    return Cancelled(leased=has_leased), ready_effects(state, queue, ready)
