"""Message history: the recorded attempts, moves and cancellation of each message.

A message that is acked at its first attempt has no history, and costs nothing here. Each attempt that ends in another
way adds an entry, and so does each move to another queue, as a dead letter or by a redrive. The history moves with the
message, and the message's earlier positions point to its current one. All times are the wall times of the commands.

If a queue retains the outcomes of its messages (see `results`), their history is retained equally long. The name of the
sender is stored in the message itself (`message_format.Extension`).

Owns the tables HISTORY, MOVED and FINISHED_HISTORY. Invariants: each record in HISTORY belongs to a live message. Each
record in MOVED points to a live message whose history contains that position. Each record in FINISHED_HISTORY belongs
to messages whose outcome is retained.
"""

from itertools import groupby
from typing import Final, override

import msgspec

from raftq.queues import keys, message_format, records, versions
from raftq.queues.command_base import Effect, Refused, handles
from raftq.queues.expiry import CLEANUP_HANDLERS
from raftq.queues.features import results
from raftq.queues.features.redrives import EDITED, REDRIVEN
from raftq.queues.features.results import Cancelled, CancelMessage, Results, queues_in
from raftq.queues.hooks import AttemptOutcome, Feature, MoveCallback
from raftq.queues.keys import table
from raftq.queues.message_format import DeadLetter
from raftq.queues.reads import Reads
from raftq.queues.reads.peeked_message import PeekedMessage
from raftq.queues.records import MessagePosition, MessageRange, QueueRecord, WorkerLeaseRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Table: (queue, priority, sequence number) -> HistoryRecord of a live message that had an unsuccessful attempt, was
#: moved, or was cancelled.
HISTORY = table(b"S", cleanup_order=47)
#: Table that finds a message after it was dead-lettered or redriven: its earlier (queue, priority, sequence number) ->
#: its current key in HISTORY, without the leading byte that identifies the table.
MOVED = table(b"X", cleanup_order=48)
#: Table: (queue, priority, first sequence number) -> FinishedHistoryRecord, the history of finished messages.
FINISHED_HISTORY = table(b"9", cleanup_order=49)

#: Maximum number of attempts and of moves in a history. It keeps the latest attempts, and the first and the latest
#: moves.
ATTEMPTS_MAX: Final = 10
MOVES_MAX: Final = 10
#: Maximum number of characters of an error text in a history. The message itself keeps its latest error in full.
ERROR_MAX: Final = 300


class DeliveryAttempt(msgspec.Struct, array_like=True, gc=False, frozen=True, tag=1):
    """A history entry for one lease of the message that has ended."""

    #: An `AttemptOutcome`, or "acked".
    outcome: str
    ended_ms: int
    #: Name of the worker, or None if the lease did not name one.
    worker: str | None = None
    began_ms: int | None = None
    #: The reason that the worker gave for the failure or rejection, or "".
    error: str = ""


class Move(msgspec.Struct, array_like=True, gc=False, frozen=True, tag=2):
    """A history entry for a move to another queue. For a redrive, the reason in `origin` is `REDRIVEN`, and
    for an edit `EDITED`.
    """

    origin: DeadLetter


class Cancel(msgspec.Struct, array_like=True, gc=False, frozen=True, tag=3):
    at_ms: int
    #: Name of the token that cancelled the message, or "" if the node required no token.
    by: str


Entry = DeliveryAttempt | Move | Cancel


class HistoryRecord(msgspec.Struct, array_like=True, gc=False):
    #: The recorded attempts, moves and cancellation, the oldest first.
    entries: list[Entry] = []
    #: Number of older attempts that were dropped from `entries`.
    dropped_attempts: int = 0


class FinishedHistoryRecord(msgspec.Struct, array_like=True, gc=False):
    """The history of finished messages that have consecutive sequence numbers and identical histories."""

    count: int
    #: Wall time at which the messages were enqueued in the queue where they finished.
    enqueued_at_ms: int
    sender: str | None
    history: HistoryRecord
    #: Queue key and position at which the message finished. Set only if the message had moved there (as a dead letter
    #: or by a redrive), and this record is stored under its original position.
    final_position: tuple[str, MessagePosition] | None = None

    def last_run(self) -> tuple[int, int]:
        """Return the deliveries and the enqueue time since the last redrive, without a stay as a dead letter."""
        entries = self.history.entries
        moves = [(offset, entry.origin) for offset, entry in enumerate(entries) if isinstance(entry, Move)]
        if moves and (origin := moves[-1][1]).reason not in (REDRIVEN, EDITED):
            return origin.deliveries, origin.enqueued_at_ms

        start = moves[-1][0] if moves else 0
        listed = [offset for offset, entry in enumerate(entries) if isinstance(entry, DeliveryAttempt)]
        if listed and listed[0] < start:  # attempts are dropped from the front, so the last run is complete
            return sum(offset > start for offset in listed), self.enqueued_at_ms
        earlier = sum(move.deliveries for _, move in moves)
        return len(listed) + max(self.history.dropped_attempts - earlier, 0), self.enqueued_at_ms

    def last_failures(self) -> int:
        """Return the failures of the run that `last_run` describes. Those of dropped attempts are unknown."""
        failures = 0
        for entry in self.history.entries:
            if isinstance(entry, Move):
                failures = 0
            elif isinstance(entry, DeliveryAttempt) and entry.outcome in ("failed", "expired"):
                failures += 1

        origins = [entry.origin for entry in self.history.entries if isinstance(entry, Move)]
        is_dead_letter = bool(origins) and origins[-1].reason not in (REDRIVEN, EDITED)
        return origins[-1].failures if is_dead_letter else failures


class CancelMessageBy(CancelMessage, tag=50):
    """A cancellation that records in the message's history who cancelled it."""

    since = versions.MESSAGE_HISTORY
    by: str = ""


decode_history = msgspec.msgpack.Decoder(HistoryRecord).decode
decode_finished_history = msgspec.msgpack.Decoder(FinishedHistoryRecord).decode


class MessageHistory(Feature):
    awaits_acks = False  # a client that waits for an outcome waits in `Results`

    def __init__(self, state: State) -> None:
        self._state = state
        self._txn = state.txn
        #: Numbers of the queues that may have records in HISTORY. Lookups for other queues are skipped.
        self.queues = set(queues_in(state.txn, HISTORY))
        #: The history entry of the `CancelMessageBy` command that is being applied, if any.
        self.cancel: Cancel | None = None
        #: Cache of the last lookup of a lease: ((log index, command index, queue number, lease id), worker, start time
        #: of the lease). One command may ask for the same lease 1,000 times, and must not decode it each time.
        self._worker: tuple[tuple[int, ...], str | None, int | None] = (), None, None
        state.component(Results).listeners.append(self)

    @override
    def applies_to(self, queue: QueueRecord) -> bool:
        return queue.number in self.queues

    @override
    def after_cleanup(self, queue_number: int) -> None:
        self.queues.discard(queue_number)

    # Live messages

    def find(self, position: MessagePosition) -> HistoryRecord | None:
        value = self._txn.get(keys.position_key(HISTORY, *position)) if position[0] in self.queues else None
        return None if value is None else decode_history(value)

    def _put(self, position: MessagePosition, value: bytes) -> None:
        self._txn.put(keys.position_key(HISTORY, *position), value)
        if position[0] not in self.queues:
            self.queues.add(position[0])
            self._state.hooks.by_queue.pop(position[0], None)

    @override
    def on_attempt_end(
        self,
        meta: Meta,
        queue: QueueRecord,
        ranges: list[MessageRange],
        lease_id: int,
        outcome: AttemptOutcome,
        reason: str,
    ) -> None:
        if self._state.cluster.version < versions.MESSAGE_HISTORY:
            return
        attempt = self._attempt(meta, queue, lease_id, outcome, reason)
        #: Cache: a message's encoded history (None if it has none) -> that history with this attempt added. Most
        #: messages of a lease have the same history, so each distinct history is encoded only once.
        updated: dict[bytes | None, bytes] = {}
        for message_range in ranges:
            before = self._records_of_range(queue.number, message_range)
            for number in range(message_range.first, message_range.first + message_range.count):
                value = before.get(number)
                if value not in updated:
                    record = HistoryRecord() if value is None else decode_history(value)
                    self._add(record, attempt)
                    updated[value] = records.encode(record)
                self._put((queue.number, message_range.priority, number), updated[value])

    def _attempt(
        self, meta: Meta, queue: QueueRecord, lease_id: int, outcome: str, reason: str = ""
    ) -> DeliveryAttempt:
        key = meta.index, meta.position, queue.number, lease_id
        if self._worker[0] != key:
            value = self._txn.get(keys.lease(queue.number, lease_id))
            lease = None if value is None else records.decode_lease(value)
            self._worker = key, None, None
            if isinstance(lease, WorkerLeaseRecord):
                self._worker = key, lease.worker, lease.since_ms
        return DeliveryAttempt(outcome, meta.wall_ms, self._worker[1], self._worker[2], reason[:ERROR_MAX])

    def _records_of_range(self, queue: int, message_range: MessageRange) -> dict[int, bytes]:
        """Return the encoded history records of the range's messages, by sequence number."""
        if queue not in self.queues:
            return {}
        low = keys.position_key(HISTORY, queue, message_range.priority, message_range.first)
        if message_range.count == 1:
            value = self._txn.get(low)
            return {} if value is None else {message_range.first: value}
        high = keys.position_key(HISTORY, queue, message_range.priority, message_range.first + message_range.count)
        return {keys.position_of(key)[1]: value for key, value in self._txn.scan(low, high)}

    def _add(self, record: HistoryRecord, entry: Entry) -> None:
        """Append an entry, and drop an old entry if the history exceeds `ATTEMPTS_MAX` or `MOVES_MAX`."""
        entries = record.entries = [*record.entries, entry]
        same = [offset for offset, other in enumerate(entries) if type(other) is type(entry)]
        if isinstance(entry, DeliveryAttempt) and len(same) > ATTEMPTS_MAX:
            del entries[same[0]]
            record.dropped_attempts += 1
        elif isinstance(entry, Move) and len(same) > MOVES_MAX:
            dropped = entries.pop(same[1])
            assert isinstance(dropped, Move)
            key = _key_of(MOVED, dropped)
            if self._txn.get(key) is not None:
                self._txn.delete(key)

    @override
    def on_free(self, queue: QueueRecord, message_range: MessageRange) -> None:
        found = self._records_of_range(queue.number, message_range)
        for number, value in found.items():
            key = keys.position_key(HISTORY, queue.number, message_range.priority, number)
            self._txn.delete(key)
            self.remove_forwarding(key, value)
        if found:
            low = keys.queue_prefix(HISTORY, queue.number)
            high = keys.queue_prefix(HISTORY, queue.number + 1)
            # no history is left in the queue, so it can skip this feature's hooks again
            if next(iter(self._txn.keys(low, high)), None) is None:
                self.queues.discard(queue.number)
                self._state.hooks.by_queue.pop(queue.number, None)

    def remove_forwarding(self, key: bytes, value: bytes) -> None:
        """Delete the records in MOVED that point to this history record, because its message is gone."""
        for entry in decode_history(value).entries:
            if isinstance(entry, Move) and self._txn.get(old := _key_of(MOVED, entry)) == key[1:]:
                self._txn.delete(old)

    @override
    def on_move(
        self, meta: Meta, queue: QueueRecord, position: MessagePosition, origin: DeadLetter
    ) -> MoveCallback | None:
        if self._state.cluster.version < versions.MESSAGE_HISTORY:
            return None
        record = self.find(position) or HistoryRecord()

        def follow(to: MessagePosition, _lives: bool) -> None:
            self._add(record, Move(origin))
            self._put(to, records.encode(record))
            for entry in record.entries:
                if isinstance(entry, Move) and self._state.queues.by_number(entry.origin.queue_number) is not None:
                    self._txn.put(_key_of(MOVED, entry), keys.position_key(HISTORY, *to)[1:])

        return follow

    def record_cancel(self, position: MessagePosition, cancel: Cancel) -> None:
        """Add the cancellation of a leased message to its history. Only the first cancellation is recorded."""
        record = self.find(position) or HistoryRecord()
        if not any(isinstance(entry, Cancel) for entry in record.entries):
            self._add(record, cancel)
            self._put(position, records.encode(record))

    # Finished messages

    def on_outcome_stored(
        self,
        meta: Meta,
        position: MessagePosition,
        queue: QueueRecord,
        message_range: MessageRange,
        first: int,
        count: int,
        lease_id: int | None,
    ) -> None:
        """Store the histories of these finished messages under `position`, next to their outcome."""
        if self._state.cluster.version < versions.MESSAGE_HISTORY:
            return
        last = self.cancel if lease_id is None else self._attempt(meta, queue, lease_id, "acked")
        block = self._state.blocks.block_of(queue.number, message_range)
        known = self._records_of_range(queue.number, message_range)
        stored = block.headers(first - message_range.block, count)
        finished = [
            (message_format.extension_of(data).sender, known.get(first + offset)) for offset, data in enumerate(stored)
        ]
        ended = queue.number, message_range.priority, first
        final_position = None if ended == position else (queue.key, ended)
        number = position[2]
        for (sender, value), same in groupby(finished):
            record = HistoryRecord() if value is None else decode_history(value)
            if last is not None:
                self._add(record, last)
            run = FinishedHistoryRecord(len(list(same)), block.enqueued_at_ms, sender, record, final_position)
            self._txn.put(keys.position_key(FINISHED_HISTORY, *position[:2], number), records.encode(run))
            number += run.count

    def on_outcome_expired(self, position: MessagePosition, count: int) -> int:
        """Delete the histories of messages whose outcome has expired. Return the number of removed records."""
        low = keys.position_key(FINISHED_HISTORY, *position)
        high = keys.position_key(FINISHED_HISTORY, *position[:2], position[2] + count)
        found = list(self._txn.keys(low, high))
        for key in found:
            self._txn.delete(key)
        return len(found)


def _key_of(table: bytes, move: Move) -> bytes:
    return keys.position_key(table, move.origin.queue_number, move.origin.priority, move.origin.number)


CLEANUP_HANDLERS[HISTORY] = lambda step, key, value: step.state.component(MessageHistory).remove_forwarding(key, value)


@handles(CancelMessageBy)
def cancel(state: State, meta: Meta, command: CancelMessageBy) -> tuple[Cancelled | Refused, list[Effect]]:
    history = state.component(MessageHistory)
    history.cancel = cancel_entry = Cancel(meta.wall_ms, command.by)
    reply, effects = results.cancel(state, meta, command)
    history.cancel = None
    if isinstance(reply, Cancelled) and reply.leased:
        history.record_cancel((command.queue_number, command.priority, command.number), cancel_entry)
    return reply, effects


class HistoryReads(Reads):
    """Queries about message history."""

    __slots__ = ()

    def history(self, position: MessagePosition) -> HistoryRecord:
        """Return the history of a live message."""
        return self._state.component(MessageHistory).find(position) or HistoryRecord()

    def finished_history(self, position: MessagePosition) -> FinishedHistoryRecord | None:
        """Return the history of a finished message whose outcome is retained under this position."""
        low, _ = keys.priority_bounds(FINISHED_HISTORY, *position[:2])
        found = next(
            iter(self._state.txn.scan(low, keys.position_key(FINISHED_HISTORY, *position) + b"\0", reverse=True)), None
        )
        finished = None if found is None else decode_finished_history(found[1])
        return (
            None
            if found is None or finished is None or position[2] >= keys.position_of(found[0])[1] + finished.count
            else finished
        )

    def moved_to(self, position: MessagePosition) -> tuple[str, MessagePosition] | None:
        """Return the queue key and current position of the live message that was once at `position`."""
        value = self._state.txn.get(keys.position_key(MOVED, *position))
        if value is None:
            return None
        to = keys.queue_of(MOVED + value), *keys.position_of(MOVED + value)
        key = self.key_of(to[0])
        return None if key is None else (key, to)

    def is_released_after_failure(self, queue_number: int, message: PeekedMessage) -> bool:
        """Return whether a message with a nack reason owes its delay to a later release, and so awaits no retry."""
        if message.state != "delayed" or message.nack_reason is None or message.deliveries <= message.failures:
            return False
        history = self._state.component(MessageHistory).find((queue_number, message.priority, message.number))
        if history is None or not history.entries:
            return False
        last = history.entries[-1]
        return isinstance(last, DeliveryAttempt) and last.outcome == "released"
