"""Keeps a job from starting again after its worker has said that it must run at most once.

The worker says so in an extension whose `expiry_reason` is `STARTED_ONCE`. If that lease ends without an ack, nobody
knows how much of the job is done. So the message becomes a dead letter, unless it was cancelled or replaced. The same
holds for its copy in a move, an undo or a restore.

A worker may send that extension before the job's turn. If it then does not start the job, it withdraws the record with
`NOT_STARTED`, and the lease is like any other again.

Owns the table STARTED. Invariant: a message with a record there is leased, and never becomes ready or delayed.
"""

from collections.abc import Iterator
from itertools import groupby
from typing import Final, override

from raftq.queues import keys, retries, versions
from raftq.queues.command_base import ready_effects
from raftq.queues.features import results
from raftq.queues.hooks import AttemptOutcome, Feature
from raftq.queues.records import MessagePosition, MessageRange, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta
from raftq.requests import STARTED_ONCE

#: Table: position of a leased message -> `_MARK`.
STARTED: Final = keys.table(b"\xd4", cleanup_order=212)
_MARK: Final = b"\x01"
#: The reason of the dead letters.
REASON: Final = "rejected: its worker died or lost its lease, and it may have run fully, partly, or not at all"
#: Their reason before `versions.WITHDRAWN_STARTS`.
_OLD_REASON: Final = f"rejected: {STARTED_ONCE}"


def has_started(state: State, position: MessagePosition) -> bool:
    return state.txn.get(keys.position_key(STARTED, *position)) is not None


class SingleStarts(Feature):
    def __init__(self, state: State) -> None:
        self._state = state
        self._txn = state.txn
        #: Numbers of the queues that may have records.
        self._queues = set(results.queues_in(state.txn, STARTED))
        #: Queue number -> (queue, its leasable count before), for the dead-letter queues of the current command.
        self._targets: dict[int, tuple[QueueRecord, int]] = {}

    @override
    def applies_to(self, queue: QueueRecord) -> bool:
        return queue.number in self._queues

    def mark(self, queue: QueueRecord, priority: int, number: int) -> None:
        self._txn.put(keys.position_key(STARTED, queue.number, priority, number), _MARK)
        if queue.number not in self._queues:
            self._queues.add(queue.number)
            self._state.hooks.by_queue.pop(queue.number, None)

    def unmark(self, queue: QueueRecord, priority: int, number: int) -> None:
        key = keys.position_key(STARTED, queue.number, priority, number)
        if self._txn.get(key) is not None:
            self._delete(queue, [key])

    @override
    def find_started(self, queue: QueueRecord, ranges: list[MessageRange]) -> list[MessageRange]:
        return self._split(queue, ranges)[0]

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
        if outcome == "rejected" and queue.number in self._queues:  # the dead letter gets the worker's own reason
            for message_range in ranges:
                self.on_free(queue, message_range)

    @override
    def before_requeue(
        self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], failure: str | None
    ) -> list[MessageRange]:
        started, others = self._split(queue, ranges)
        if failure is not None:
            for message_range in started:
                message_range.failures += 1
                self._state.waiting.reasons.on_failure(queue.number, message_range, failure)

        if started:
            self._dead_letter(meta, queue, started)
        return others

    def dead_letter_copy(self, meta: Meta, queue: QueueRecord, priority: int, number: int) -> None:
        """Dead-letter the new copy of a started message, unless a later copy has replaced it."""
        self._state.blocks.close(queue.number)
        if self._state.hooks.pending_flush:
            self._state.hooks.flush()

        if (message_range := self._state.waiting.remove(queue, priority, number)) is not None:
            self._dead_letter(meta, queue, [message_range])

    def _dead_letter(self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange]) -> None:
        state = self._state
        target = retries.dead_letter_queue(state, meta, queue)
        assert target is not None, queue.key

        if not self._targets:
            state.hooks.pending_after_command.append(self)
        self._targets.setdefault(target.number, (target, target.leasable))

        reason = REASON if state.cluster.version >= versions.WITHDRAWN_STARTS else _OLD_REASON
        retries.dead_letter(state, meta, queue, ranges, reason, target)

    @override
    def after_command(self, meta: Meta) -> Iterator[QueueRecord]:
        targets = self._targets
        self._targets = {}
        return (target for target, before in targets.values() if ready_effects(self._state, target, before))

    @override
    def on_free(self, queue: QueueRecord, message_range: MessageRange) -> None:
        self._delete(queue, self._keys(queue, message_range))

    def _delete(self, queue: QueueRecord, found: list[bytes]) -> None:
        for key in found:
            self._txn.delete(key)

        if found and not self._has_records(queue):  # a queue without records returns to the fast paths
            self._queues.discard(queue.number)
            self._state.hooks.by_queue.pop(queue.number, None)

    def _has_records(self, queue: QueueRecord) -> bool:
        low = keys.queue_prefix(STARTED, queue.number)
        return any(self._txn.keys(low, keys.queue_prefix(STARTED, queue.number + 1)))

    def _keys(self, queue: QueueRecord, message_range: MessageRange) -> list[bytes]:
        prefix = STARTED, queue.number, message_range.priority
        low = keys.position_key(*prefix, message_range.first)
        high = keys.position_key(*prefix, message_range.first + message_range.count)
        return list(self._txn.keys(low, high))

    def _split(self, queue: QueueRecord, ranges: list[MessageRange]) -> tuple[list[MessageRange], list[MessageRange]]:
        """Return the messages that have started, and the others."""
        started: list[MessageRange] = []
        others: list[MessageRange] = []
        for whole in ranges:
            offsets = {keys.position_of(key)[1] - whole.first for key in self._keys(queue, whole)}
            if not offsets:
                others.append(whole)
                continue

            for is_started, group in groupby(range(whole.count), offsets.__contains__):
                run = list(group)
                part = self._state.blocks.subrange(queue.number, whole, run[0], len(run))
                (started if is_started else others).append(part)
        return started, others
