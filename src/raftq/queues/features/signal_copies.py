"""Copies stored signals into a queue, in bounded steps, for a move, a restore or an undo.

A copy keeps its expiry time. The first signal of a name wins, so copying again changes nothing.
Invariant: a copy wakes only messages that came from its source. A name may mean something else to the target's own.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import override

import msgspec

from raftq.queues import keys, versions
from raftq.queues.command_base import TOO_EARLY, Effect, QueueCommand, Refused, Reply, handles, unknown_queue
from raftq.queues.features import signals
from raftq.queues.features.message_history import HISTORY, Move, decode_history
from raftq.queues.features.message_options import MessageOption
from raftq.queues.features.signals import COPY_CURSOR, SIGNAL, UNCOPIED, SignalCopy, Signals, TrackedSignal
from raftq.queues.records import MessagePosition, QueueKey, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Maximum number of signals in one step, and the size of their values at which it takes no further signal.
STEP_SIGNALS_MAX = 100
STEP_BYTES_MAX = 32 * 1024
#: A signal with more waiters is refused, because checking where each came from would stall the node.
CHECKED_WAITERS_MAX = 2_000


class CopySignals(QueueCommand, tag=192):
    """Store the first of these signals, as many as fit into a step. A partition stands for its whole queue."""

    since = versions.SIGNAL_COPIES
    queue: QueueKey
    signals: list[SignalCopy]
    #: The messages that were enqueued before this wall time are also messages of the source, and get the signals.
    shared_until_ms: int = 0
    #: Whether to leave out a signal that cannot be copied, instead of refusing the command.
    skips_refused: bool = False
    #: The queue that stored the signals, or "". The messages that were moved or restored from it get the signals.
    source: str = ""

    @override
    def needs_disk_space(self) -> bool:
        return True


class SignalsCopied(Reply, tag=192):
    #: Number of signals that the step has handled.
    taken: int = 0
    #: The numbers of taken signals that were new, that the queue stores with another value, and that were skipped.
    copied: int = 0
    different: int = 0
    refused: int = 0


class RestoredWait(MessageOption, tag=21):
    """The waiting message is restored from the queue `source`, so a later copy of that queue's signals may wake it."""

    since = versions.SIGNAL_COPIES
    source: QueueKey

    @override
    def validate(self, state: State) -> Refused | None:
        return Refused("conflict", TOO_EARLY) if state.cluster.version < self.since else None

    @override
    def on_store(self, state: State, meta: Meta, positions: Sequence[MessagePosition]) -> None:
        for position in positions:
            state.component(Signals).add_waiter(position, self.source)


class _Step:
    """Checks signals with `add`, which changes nothing, and then stores them. The target need not exist before that."""

    def __init__(self, state: State, target: str, source: str, shared_until_ms: int = 0) -> None:
        self._state = state
        self._signals = state.component(Signals)
        self._target = state.whole_queue_key(target)
        self._namespace = target.partition("/")[0]
        #: The source, and its holding queue during a quarantine.
        self._origins = [state.whole_queue_key(source), state.receiver_key(source)] if source else []
        self._shared_until_ms = shared_until_ms
        self.find_target()
        self.reply = SignalsCopied()
        self._accepted: dict[str, TrackedSignal] = {}
        #: The size of each accepted signal that cannot be forgotten.
        self._undelivered_sizes: list[int] = []
        self._waiters = 0
        self._bytes = 0

    def find_target(self) -> None:
        self.queues = signals.queues_of(self._state, self._target)

    @property
    def is_full(self) -> bool:
        return (
            self.reply.taken >= STEP_SIGNALS_MAX or self._bytes >= STEP_BYTES_MAX or self._waiters > signals.WOKEN_MAX
        )

    def _is_from_source(self, name: str, position: MessagePosition) -> bool:
        state = self._state
        origins = []
        if restored_from := state.txn.get(signals.waiter_key(name, position)):
            origins.append(restored_from.decode())
        if history := state.txn.get(keys.position_key(HISTORY, *position)):
            origins += [entry.origin.queue for entry in decode_history(history).entries if isinstance(entry, Move)]
        if any(state.whole_queue_key(origin) in self._origins for origin in origins):
            return True
        block = state.blocks.find_live(*position)
        assert block is not None, position
        return state.blocks.block_of(position[0], block).enqueued_at_ms < self._shared_until_ms

    def add(self, copy: SignalCopy) -> Refused | None:
        self.reply.taken += 1
        self._bytes += len(copy.value)
        if copy.due_ms <= self._state.cluster.wall_ms:
            return None
        existing = self._accepted.get(copy.name)
        if existing is None and self.queues:
            existing = self._signals.stored(self.queues[0], copy.name)
        if existing is not None:
            self.reply.different += existing.value != copy.value
            return None
        found = (position for queue in self.queues for position in self._signals.unreached_waiters(queue, copy.name))
        waiters = list(islice(found, CHECKED_WAITERS_MAX + 1))
        self._waiters += len(waiters)
        if len(waiters) > CHECKED_WAITERS_MAX or not all(self._is_from_source(copy.name, item) for item in waiters):
            return Refused("signal_awaited", copy.name, self._target)
        is_delivered = copy.is_delivered or bool(waiters)
        if not is_delivered:
            sizes = [*self._undelivered_sizes, len(copy.name.encode()) + len(copy.value)]
            if not self._signals.has_room(self._namespace, len(sizes), sum(sizes)):
                return signals.store_full()
            self._undelivered_sizes = sizes
        self._accepted[copy.name] = TrackedSignal(copy.value, self._namespace, copy.due_ms, copy.sent_ms, is_delivered)
        self.reply.copied += 1
        return None

    def store(self) -> list[str]:
        """Store the accepted signals. Return the names that have woken a message."""
        delivered = []
        for name, record in self._accepted.items():
            self._signals.store(self._signals.stored_key(self.queues[0], name), record)
            if self._signals.deliver(self.queues, name, record):
                delivered.append(name)
        if self._state.hooks.pending_flush:  # a moved message may join the group of a woken message
            self._state.hooks.flush()
        return delivered


@handles(CopySignals, weight=1_000, accepts_partitioned=True)
def copy_signals(state: State, _meta: Meta, command: CopySignals) -> tuple[SignalsCopied | Refused, list[Effect]]:
    step = _Step(state, command.queue, command.source, command.shared_until_ms)
    if not step.queues:
        return unknown_queue(command.queue), []
    for copy in command.signals:
        if not signals.is_valid(copy.name, copy.value) or copy.sent_ms < 0 or copy.due_ms > keys.MS_MAX:
            return Refused("invalid", "a signal needs a name, a value and a lifetime"), []
        if (refusal := step.add(copy)) is not None:
            if not command.skips_refused:
                return refusal, []
            step.reply.refused += 1
        if step.is_full:
            break
    step.store()
    return step.reply, []


class MovedSignals:
    """The signals of one step of a move. Call `check`, create the target, and call `store`.

    A cursor walks through the source's signals. `Signals` notes those that arrive behind the cursor in UNCOPIED. So
    when a move is done, its target has had every signal that the source stores at that moment.
    """

    def __init__(self, state: State, queues: Sequence[QueueRecord], target: str) -> None:
        self._state = state
        self._source = queues[0]
        self._prefix = state.component(Signals).stored_key(self._source, "")
        self._step = _Step(state, target, self._source.key)
        self._names: list[bytes] = []
        self.reply = self._step.reply
        #: False if signals are left for another step. No message may move before them.
        self.is_complete = True

    def _key(self, table: bytes) -> bytes:
        return table + self._prefix[1:] + keys.queue_prefix(SIGNAL, self._step.queues[0].ids_number)[1:]

    def _uncopied_names(self) -> Iterator[bytes]:
        txn = self._state.txn
        cursor = txn.get(self._key(COPY_CURSOR)) if self._step.queues else None
        if cursor is not None:
            prefix = self._key(UNCOPIED)
            yield from (key[len(prefix) :] for key in txn.keys(prefix, prefix + b"\xff"))
        for key in txn.keys(self._prefix + (cursor or b"") + b"\0", self._prefix + b"\xff"):
            yield key[len(self._prefix) :]

    def check(self, *, skips_refused: bool) -> Refused | None:
        for name in self._uncopied_names():
            if self._step.is_full:
                self.is_complete = False
                break
            self._names.append(name)
            try:
                copy = signals.copy_of(self._prefix + name, self._state.txn.get(self._prefix + name) or b"")
            except msgspec.DecodeError, UnicodeDecodeError:  # it must not block the way out of a quarantine
                self.reply.taken += 1
                self.reply.refused += 1
                continue
            if (refusal := self._step.add(copy)) is not None:
                if not skips_refused:
                    return refusal
                self.reply.refused += 1
        return None

    def store(self) -> None:
        self._step.find_target()
        if self._names:  # first, because making room may delete some of these signals
            self._advance_cursor()
        for delivered in self._step.store():
            self._state.component(Signals).mark_delivered(self._source, delivered)

    def _advance_cursor(self) -> None:
        txn = self._state.txn
        for name in self._names:
            if txn.get(key := self._key(UNCOPIED) + name) is not None:
                txn.delete(key)
        txn.put(self._key(COPY_CURSOR), max(txn.get(self._key(COPY_CURSOR)) or b"", self._names[-1]))

    def finish(self) -> None:
        """Drop the cursor when the move is done."""
        if self._state.txn.get(self._key(COPY_CURSOR)) is not None:
            self._state.txn.delete(self._key(COPY_CURSOR))
