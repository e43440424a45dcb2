"""Signals: a delayed message that waits for a name becomes ready as soon as someone sends a signal with that name.

The name is the `wait_for` of the message's `Extension`, and its delay is the timeout. When the wait ends, the message
is rewritten once, with the signal's value or with `TIMED_OUT`. So every attempt and every copy has the same outcome,
and no attribute can forge one. A waiting message has a block of its own.

A queue stores each signal for `keep_ms`, so a signal may arrive before its message. The first signal of a name wins.
A namespace whose store is full forgets the oldest signals that have reached a message.

A signal wakes only the messages of its own queue. A message that was moved takes the signal of a former queue when its
delay ends, so a sender that still uses the old name causes no timeout.

Owns the tables that are declared below. Invariants: each record in WAITER belongs to a waiting message
in its initial delay. If a signal has reached that message, it is in WAKING, and any end of the delay applies it. That
signal is the first in WAKING with the name and with an end above the message's sequence number.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, Literal, NamedTuple, override

import msgspec

from raftq.queues import enqueue, keys, leases, message_format, records, versions
from raftq.queues.command_base import (
    Effect,
    QueueCommand,
    Refused,
    Reply,
    RequestKey,
    handles,
    too_many_queues,
)
from raftq.queues.expiry import CLEANUP_HANDLERS, GLOBAL_TIMER_HANDLERS, QUEUE_TIMER_HANDLERS, TIMER_LOOKUPS, ExpiryStep
from raftq.queues.features.message_history import MessageHistory, Move
from raftq.queues.features.message_options import OPTION_WEIGHTS, MessageOption
from raftq.queues.features.partitions import Partitions
from raftq.queues.features.results import queues_in
from raftq.queues.hooks import Feature
from raftq.queues.keys import table
from raftq.queues.message_format import TIMED_OUT
from raftq.queues.reads import Reads
from raftq.queues.records import MessagePosition, MessageRange, QueueKey, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta
from raftq.requests import ID_BYTES_MAX

#: Table: (original number of the queue or of its first partition, name) -> SignalRecord, with a timer for its expiry.
SIGNAL = table(b"\xe0", cleanup_order=224, survives_purge=True)
#: Table: (queue, length of the name, name, priority, sequence number) -> empty, for each message that waits. For a
#: restored message, the value is the key of the queue that it was restored from.
WAITER = table(b"\xe1", cleanup_order=225)
#: Table: (queue, length of the name, name, end) -> SignalRecord of a signal that has more messages to wake, with a
#: timer that is due. The end is the queue's next sequence number when the signal arrived.
WAKING = table(b"\xe2", cleanup_order=226)
#: Table: namespace -> (number, bytes) of its records in SIGNAL.
SIGNAL_TOTALS = table(b"\xe3")
#: Table: (namespace, 0, time of sending, key in SIGNAL) -> empty, for each stored signal that has reached a message.
DELIVERED = table(b"\xe4")
#: Table: namespace -> (number, bytes) of the signals in DELIVERED.
DELIVERED_TOTALS = table(b"\xe5")
#: Table: (queue as in SIGNAL, target likewise) -> the name of the last stored signal that a move has passed.
COPY_CURSOR = table(b"\xe6", cleanup_order=230, survives_purge=True)
#: Table: (key as in COPY_CURSOR, name) -> empty, for each stored signal that has arrived behind that cursor.
UNCOPIED = table(b"\xe7", cleanup_order=231, survives_purge=True)

#: Limits of the stored signals of one namespace. Names and values count.
STORED_MAX: Final = 1_000_000
STORED_BYTES_MAX: Final = 256 << 20
#: A signal itself wakes at most this many messages, and no further message after this many bytes. `Expire` continues.
WOKEN_MAX = 20
WOKEN_BYTES_MAX = 1 << 20
#: Cost of waking one message or of recording its timeout, in units of an `Expire` command's work budget.
WAKE_COST: Final = 25

_POSITION_BYTES: Final = keys.POSITION_KEY_BYTES - keys.QUEUE_PREFIX_BYTES
_END_BYTES: Final = 8
_MEASURED_SIGNALS: Final = 1_000


class SignalRecord(msgspec.Struct, array_like=True, gc=False):
    #: JSON text.
    value: bytes
    namespace: str
    due_ms: int


class TrackedSignal(SignalRecord, array_like=True, gc=False):
    """Replaces `SignalRecord` in SIGNAL from `versions.DELIVERED_SIGNALS` on. It also decodes the older records."""

    #: 0 if the time is unknown.
    sent_ms: int = 0
    #: Whether the signal is known to have reached a message.
    is_delivered: bool = False


class SignalCopy(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A stored signal on its way to another queue. See `TrackedSignal` and `signal_copies`."""

    name: str
    value: bytes
    due_ms: int
    sent_ms: int
    is_delivered: bool


class StoreUsage(NamedTuple):
    """How full the signal store of a namespace is, from 0 to 1, by the nearer of its two limits."""

    stored: float
    #: Counts only the signals that cannot be forgotten. At 1, a signal for which no message waits is refused.
    undelivered: float


decode = msgspec.msgpack.Decoder(TrackedSignal).decode
decode_totals = msgspec.msgpack.Decoder(tuple[int, int]).decode


class SendSignal(QueueCommand, tag=190):
    """Wake the messages of a queue that wait for `name`, now and for `keep_ms`. A missing queue is created.

    A partition stands for its whole queue.
    """

    since = versions.SIGNALS
    queue: QueueKey
    name: str
    #: JSON text other than null.
    value: bytes
    keep_ms: int
    request: RequestKey | None = None

    @override
    def request_subject(self, reply: SignalSent) -> object:
        return self.name

    @override
    def needs_disk_space(self) -> bool:
        return True


class DeleteSignal(QueueCommand, tag=191):
    """Delete a stored signal. The messages that it has reached keep its value."""

    since = versions.SIGNALS
    queue: QueueKey
    name: str


class SignalSent(Reply, tag=190):
    outcome: Literal["delivered", "stored", "duplicate"]


class SignalDeleted(Reply, tag=191):
    existed: bool


class Waits(MessageOption, tag=20):
    """The message has `wait_for` in its extension, and is alone in a delayed part."""

    since = versions.SIGNALS

    @override
    def on_store(self, state: State, meta: Meta, positions: Sequence[MessagePosition]) -> None:
        for position in positions:
            state.component(Signals).add_waiter(position)


def _name_prefix(prefix: bytes, queue: int, name: str) -> bytes:
    return keys.queue_prefix(prefix, queue) + bytes([len(name.encode())]) + name.encode()


def _waking_key(queue: int, name: str, end: int) -> bytes:
    return _name_prefix(WAKING, queue, name) + end.to_bytes(_END_BYTES, "big")


def _end_of(waking_key: bytes) -> int:
    return int.from_bytes(waking_key[-_END_BYTES:], "big")


def waiter_key(name: str, position: MessagePosition) -> bytes:
    return _name_prefix(WAITER, position[0], name) + keys.position_key(WAITER, *position)[-_POSITION_BYTES:]


def size_of(key: bytes, record: SignalRecord) -> int:
    return len(key) - keys.QUEUE_PREFIX_BYTES + len(record.value)


def copy_of(key: bytes, value: bytes) -> SignalCopy:
    record = decode(value)
    name = key[keys.QUEUE_PREFIX_BYTES :].decode()
    return SignalCopy(name, record.value, record.due_ms, record.sent_ms, record.is_delivered)


def is_valid(name: str, value: bytes) -> bool:
    return 0 < len(name.encode()) <= ID_BYTES_MAX and value not in (b"", TIMED_OUT)


def _delivered_prefix(namespace: str) -> bytes:
    return DELIVERED + namespace.encode() + b"\0"


def delivered_key(key: bytes, record: TrackedSignal) -> bytes:
    return _delivered_prefix(record.namespace) + record.sent_ms.to_bytes(8, "big") + key


def _fits(count: int, size: int) -> bool:
    return count <= STORED_MAX and size <= STORED_BYTES_MAX


def store_full() -> Refused:
    limits = f"at most {STORED_MAX:,} signals and {STORED_BYTES_MAX >> 20} MiB of them"
    return Refused("signals_full", f"A namespace stores {limits}: delete some, or use a shorter keep_seconds")


class Signals(Feature):
    def __init__(self, state: State) -> None:
        self._state = state
        self._txn = state.txn
        #: Numbers of the queues that may have records in WAITER. The hooks are skipped for other queues.
        self._queues = set(queues_in(state.txn, WAITER))
        #: Number -> queue, for the queues in which the current command has woken messages.
        self._woken: dict[int, QueueRecord] = {}
        #: The waiter whose delay has just ended, and its name. It is valid only until `on_delay_end`.
        self._forgotten: tuple[MessagePosition | None, str] = None, ""
        #: An observer, which gets (queue, sequence number, name, whether the wait has timed out).
        self.on_wait_end: Callable[[QueueRecord, int, str, bool], None] | None = None

    @override
    def applies_to(self, queue: QueueRecord) -> bool:
        return queue.number in self._queues

    @override
    def before_clear(self, queue: QueueRecord) -> None:
        self._queues.discard(queue.number)

    # Stored signals

    def stored_key(self, queue: QueueRecord, name: str) -> bytes:
        parent = self._state.component(Partitions).parent_of(queue.key)
        first = queue if parent is None else self._state.queues.peek(parent.partitions[0])
        return keys.queue_prefix(SIGNAL, (first or queue).ids_number) + name.encode()

    def stored(self, queue: QueueRecord, name: str) -> TrackedSignal | None:
        value = self._txn.get(self.stored_key(queue, name))
        return record if value is not None and (record := decode(value)).due_ms > self._state.cluster.wall_ms else None

    def totals(self, namespace: str, totals_table: bytes = SIGNAL_TOTALS) -> tuple[int, int]:
        value = self._txn.get(totals_table + namespace.encode())
        return (0, 0) if value is None else decode_totals(value)

    def undelivered_totals(self, namespace: str) -> tuple[int, int]:
        count, size = self.totals(namespace)
        delivered_count, delivered_size = self.totals(namespace, DELIVERED_TOTALS)
        return count - delivered_count, size - delivered_size

    def has_room(self, namespace: str, new_count: int, new_bytes: int) -> bool:
        """Return whether these signals fit, if the delivered signals are forgotten."""
        count, size = self.undelivered_totals(namespace)
        return _fits(count + new_count, size + new_bytes)

    def count(self, key: bytes, record: TrackedSignal, change: int) -> None:
        """Update the totals and the index for a record that was added (1) or removed (-1)."""
        self._add_to_totals(SIGNAL_TOTALS, key, record, change)
        if record.is_delivered:
            self._count_delivered(key, record, change)

    def _count_delivered(self, key: bytes, record: TrackedSignal, change: int) -> None:
        self._add_to_totals(DELIVERED_TOTALS, key, record, change)
        if change > 0:
            self._txn.put(delivered_key(key, record), b"")
        else:
            self._txn.delete(delivered_key(key, record))

    def _add_to_totals(self, totals_table: bytes, key: bytes, record: SignalRecord, change: int) -> None:
        count, size = self.totals(record.namespace, totals_table)
        totals_key = totals_table + record.namespace.encode()
        if count + change:
            self._txn.put(totals_key, records.encode((count + change, size + change * size_of(key, record))))
        else:
            self._txn.delete(totals_key)

    def store(self, key: bytes, record: TrackedSignal) -> None:
        """Store a signal that is delivered, or for which `has_room` is true."""
        self.delete(key)  # it has expired
        if self._state.cluster.version >= versions.DELIVERED_SIGNALS:
            self._txn.put(key, records.encode(record))
        else:
            self._txn.put(key, records.encode(SignalRecord(record.value, record.namespace, record.due_ms)))
        self._state.wall_timers.add(record.due_ms, key)
        self.count(key, record, 1)
        for cursor, _ in self._cursors_past(key):
            self._txn.put(UNCOPIED + cursor[1:] + key[keys.QUEUE_PREFIX_BYTES :], b"")
        prefix = _delivered_prefix(record.namespace)
        while not _fits(*self.totals(record.namespace)):
            oldest = next(iter(self._txn.keys(prefix, prefix + b"\xff")))
            self.delete(oldest[len(prefix) + 8 :])

    def mark_delivered(self, queue: QueueRecord, name: str) -> None:
        record = self.stored(queue, name)
        if record is None or record.is_delivered or self._state.cluster.version < versions.DELIVERED_SIGNALS:
            return
        key = self.stored_key(queue, name)
        record.is_delivered = True
        self._txn.put(key, records.encode(record))
        self._count_delivered(key, record, 1)

    def delete(self, key: bytes) -> None:
        if (value := self._txn.get(key)) is not None:
            self._txn.delete(key)
            self._state.wall_timers.remove((record := decode(value)).due_ms, key)
            self.count(key, record, -1)
            self._remove_from_moves(key)

    def _cursors_past(self, key: bytes) -> list[tuple[bytes, bytes]]:
        """Return the records in COPY_CURSOR of the unfinished moves that have passed the name of this signal."""
        queue = keys.queue_of(key)
        cursors = self._txn.scan(keys.queue_prefix(COPY_CURSOR, queue), keys.queue_prefix(COPY_CURSOR, queue + 1))
        return [(cursor, last_name) for cursor, last_name in cursors if key[keys.QUEUE_PREFIX_BYTES :] <= last_name]

    def _remove_from_moves(self, key: bytes) -> None:
        """Erase the name of a deleted signal. So an abandoned move leaves nothing behind once the signals expire."""
        name = key[keys.QUEUE_PREFIX_BYTES :]
        for cursor, last_name in self._cursors_past(key):
            if self._txn.get(uncopied := UNCOPIED + cursor[1:] + name) is not None:
                self._txn.delete(uncopied)
            if name != last_name:
                continue
            previous = next(iter(self._txn.keys(key[: keys.QUEUE_PREFIX_BYTES], key, reverse=True)), None)
            if previous is None:
                self._txn.delete(cursor)
            else:
                self._txn.put(cursor, previous[keys.QUEUE_PREFIX_BYTES :])

    # Waiting messages

    def add_waiter(self, position: MessagePosition, source: QueueKey = "") -> None:
        """Let a new message wait, or wake it with a stored signal. Do nothing for a message that cannot wait."""
        queue = self._state.queues.by_number(position[0])
        value = self._txn.get(keys.position_key(keys.DELAYED, *position))
        if queue is None or value is None:
            return
        if (name := self._awaited_name(queue, records.decode_delayed(value).message_range)) is None:
            return
        if (signal := self.stored(queue, name)) is not None:
            self._wake(queue, position, signal.value)
            self.mark_delivered(queue, name)
            return
        self._txn.put(waiter_key(name, position), source.encode())
        if queue.number not in self._queues:
            self._queues.add(queue.number)
            self._state.hooks.by_queue.pop(queue.number, None)

    def _awaited_name(self, queue: QueueRecord, message_range: MessageRange) -> str | None:
        if message_range.deliveries or message_range.block_count != 1 or not message_range.in_side_table:
            return None
        [header] = self._state.blocks.block_of(queue.number, message_range).headers(0, 1)
        return message_format.extension_of(header).awaited_name

    def any_awaited_name(self, queue: QueueRecord) -> str | None:
        """Return the name for which one of the queue's messages waits, or None if none waits."""
        found = self._txn.keys(keys.queue_prefix(WAITER, queue.number), keys.queue_prefix(WAITER, queue.number + 1))
        return next((key[keys.QUEUE_PREFIX_BYTES + 1 : -_POSITION_BYTES].decode() for key in found), None)

    def pending_value(self, queue: QueueRecord, name: str, number: int) -> bytes | None:
        """Return the value of a signal that has reached the waiting message `number`, and has yet to wake it."""
        bounds = _waking_key(queue.number, name, number + 1), _waking_key(queue.number, name, keys.NUMBER_MAX)
        return next((decode(value).value for _, value in self._txn.scan(*bounds)), None)

    def _first_unreached(self, queue: QueueRecord, name: str) -> int:
        """Return the sequence number from which no signal in WAKING has reached the waiters."""
        bounds = _waking_key(queue.number, name, 0), _waking_key(queue.number, name, keys.NUMBER_MAX)
        return next(map(_end_of, self._txn.keys(*bounds, reverse=True)), 0)

    def _waiters(self, queue: QueueRecord, name: str, first: int, end: int) -> Iterator[MessagePosition]:
        """Yield the messages that wait for `name`, and whose sequence number is at least `first` and below `end`."""
        low = _name_prefix(WAITER, queue.number, name)
        high = low + b"\xff"
        prefix = keys.queue_prefix(WAITER, queue.number)
        while (found := next(iter(self._txn.keys(low, high)), None)) is not None:
            priority, _ = keys.position_of(prefix + found[-_POSITION_BYTES:])
            start, stop, low = (waiter_key(name, (queue.number, priority, n)) for n in (first, end, keys.NUMBER_MAX))
            for key in self._txn.keys(start, stop):
                yield queue.number, *keys.position_of(prefix + key[-_POSITION_BYTES:])

    def unreached_waiters(self, queue: QueueRecord, name: str) -> Iterator[MessagePosition]:
        """Yield the messages that a new signal with this name would wake."""
        if queue.number in self._queues:
            yield from self._waiters(queue, name, self._first_unreached(queue, name), queue.next_number)

    @override
    def on_delay_change(self, queue: QueueRecord, message_range: MessageRange, change: int) -> None:
        """Forget a waiter whose delay ends in any way: by its signal, its timeout, or its removal."""
        position = queue.number, message_range.priority, message_range.first
        name = self._awaited_name(queue, message_range) if change < 0 else None
        self._forgotten = (None, "")
        if name is not None and self._txn.get(key := waiter_key(name, position)) is not None:
            self._txn.delete(key)
            self._forgotten = position, name

    @override
    def delay_end_cost(self, queue: QueueRecord, message_range: MessageRange) -> int:
        return 0 if self._awaited_name(queue, message_range) is None else WAKE_COST

    @override
    def on_delay_end(self, queue: QueueRecord, message_range: MessageRange) -> None:
        position, name = self._forgotten
        if position == (queue.number, message_range.priority, message_range.first):
            value = self.pending_value(queue, name, message_range.first) or self._value_left_behind(position, name)
            self._write_outcome(queue, message_range, value or TIMED_OUT)

    def _value_left_behind(self, position: MessagePosition, name: str) -> bytes | None:
        """Return the value that the earliest of the message's former queues stores for the name.

        That signal is not marked as delivered, since a full store must keep it for the other jobs that were moved.
        """
        state = self._state
        if state.cluster.version < versions.SIGNALS_OF_MOVED_JOBS:
            return None

        history = state.component(MessageHistory).find(position)
        for entry in () if history is None else history.entries:
            former = state.queues.peek(entry.origin.queue) if isinstance(entry, Move) else None
            with suppress(msgspec.DecodeError):  # a corrupt record of a quarantined queue must not stop this one too
                if former is not None and (signal := self.stored(former, name)) is not None:
                    return signal.value
        return None

    @override
    def on_drop(
        self, meta: Meta, queue: QueueRecord, message_range: MessageRange, reason: str, is_dead_letter: bool
    ) -> None:
        """Give a waiter that has expired the value of the signal that has reached it, for its dead letter."""
        name = self._awaited_name(queue, message_range) if is_dead_letter else None
        if name is not None and (value := self.pending_value(queue, name, message_range.first)) is not None:
            self._write_outcome(queue, message_range, value)

    def _write_outcome(self, queue: QueueRecord, message_range: MessageRange, value: bytes) -> None:
        blocks = self._state.blocks
        [data] = blocks.block_of(queue.number, message_range).messages(0, 1)
        queue.bytes += blocks.rewrite(queue.number, message_range, message_format.with_signal(data, value))
        if self.on_wait_end is not None:
            name = message_format.extension_of(data).wait_for or ""
            self.on_wait_end(queue, message_range.first, name, value == TIMED_OUT)

    def _wake(self, queue: QueueRecord, position: MessagePosition, value: bytes) -> int:
        """Make a waiting message ready with the value of its signal. Return its size."""
        state = self._state
        message_range = state.waiting.remove_delayed(queue, *position[1:], 1)
        assert message_range is not None, position
        self._write_outcome(queue, message_range, value)
        state.waiting.ages.on_delay_end(queue.number, message_range, state.cluster.wall_ms)
        state.waiting.requeue(queue, message_range)
        state.queues.mark_changed(queue)
        if not self._woken:
            state.hooks.pending_after_command.append(self)
        self._woken[queue.number] = queue
        return message_range.bytes

    @override
    def after_command(self, meta: Meta) -> Iterator[QueueRecord]:
        woken = self._woken
        self._woken = {}
        return (queue for queue in woken.values() if leases.leasable(self._state, queue, whole_groups=True))

    def deliver(self, queues: Sequence[QueueRecord], name: str, signal: SignalRecord) -> bool:
        """Wake the first messages that wait for the signal, and leave the others to `Expire`. Return if any waited."""
        count = 0
        size = 0
        now_ms = self._state.cluster.wall_ms
        for queue in queues:
            for position in self.unreached_waiters(queue, name):
                if count >= WOKEN_MAX or size >= WOKEN_BYTES_MAX:
                    key = _waking_key(queue.number, name, queue.next_number)
                    self._txn.put(key, records.encode(SignalRecord(signal.value, signal.namespace, now_ms)))
                    self._state.wall_timers.add(now_ms, key)
                    break
                count += 1
                size += self._wake(queue, position, signal.value)
        return count > 0

    def on_waking_due(self, step: ExpiryStep, queue: QueueRecord, key: bytes) -> None:
        record = decode(self._txn.get(key) or b"")
        name = key[keys.QUEUE_PREFIX_BYTES + 1 : -_END_BYTES].decode()
        step.before_change(queue)
        for position in self._waiters(queue, name, 0, _end_of(key)):
            if step.is_exhausted:
                return
            value = self.pending_value(queue, name, position[2])  # an earlier signal may have reached the message
            step.read_budget -= self._wake(queue, position, value or record.value)
            step.budget -= WAKE_COST
        step.remove(self._state.wall_timers, record.due_ms, key)


def queues_of(state: State, key: str) -> list[QueueRecord]:
    """Return the queue, or its partitions. The list is empty if there is no such queue."""
    partitioned = state.partitioned.get(key)
    found = map(state.queues.get_flushed, partitioned.queues if partitioned else [key])
    return [queue for queue in found if queue is not None]


@handles(SendSignal, weight=4 + WOKEN_MAX, accepts_partitioned=True)
def send(state: State, meta: Meta, command: SendSignal) -> tuple[SignalSent | Refused, list[Effect]]:
    name = command.name
    signals = state.component(Signals)
    queues = queues_of(state, command.queue)
    if not is_valid(name, command.value) or command.keep_ms < 1:
        return Refused("invalid", "a signal needs a name, a value and a lifetime"), []
    if (parent := state.component(Partitions).parent_of(command.queue)) is not None:
        queues = queues_of(state, parent.key)
    if queues and signals.stored(queues[0], name):
        return SignalSent("duplicate"), []
    namespace = command.queue.partition("/")[0]
    record = TrackedSignal(command.value, namespace, keys.after(meta.wall_ms, command.keep_ms), meta.wall_ms)
    if not signals.has_room(namespace, 1, len(name.encode()) + len(record.value)):
        if state.cluster.version >= versions.DELIVERED_SIGNALS and signals.deliver(queues, name, record):
            return SignalSent("delivered"), []
        return store_full(), []
    if not queues:
        if (created := state.queues.create(command.queue, enqueue.DEFAULTS, meta.index)) is None:
            return too_many_queues(state), []
        queues = [created]
    signals.store(signals.stored_key(queues[0], name), record)
    if not signals.deliver(queues, name, record):
        return SignalSent("stored"), []
    signals.mark_delivered(queues[0], name)
    return SignalSent("delivered"), []


@handles(DeleteSignal, accepts_partitioned=True)
def delete(state: State, _meta: Meta, command: DeleteSignal) -> tuple[SignalDeleted, list[Effect]]:
    signals = state.component(Signals)
    queues = queues_of(state, command.queue)
    if not queues or len(command.name.encode()) > ID_BYTES_MAX or signals.stored(queues[0], command.name) is None:
        return SignalDeleted(existed=False), []
    signals.delete(signals.stored_key(queues[0], command.name))
    return SignalDeleted(existed=True), []


def _on_expired(step: ExpiryStep, key: bytes) -> None:
    step.state.component(Signals).delete(key)
    step.budget -= 1
    step.result.records_removed += 1


OPTION_WEIGHTS[records.encode(Waits())] = 2
GLOBAL_TIMER_HANDLERS[SIGNAL] = _on_expired
QUEUE_TIMER_HANDLERS[WAKING] = lambda step, queue, key: step.state.component(Signals).on_waking_due(step, queue, key)
TIMER_LOOKUPS[SIGNAL] = TIMER_LOOKUPS[WAKING] = lambda state, value: (decode(value).due_ms, state.wall_timers)
CLEANUP_HANDLERS[SIGNAL] = lambda step, key, value: step.state.component(Signals).count(key, decode(value), -1)


class SignalReads(Reads):
    __slots__ = ()

    def signal_usage(self, namespace: str) -> StoreUsage:
        signals = self._state.component(Signals)
        totals = signals.totals(namespace), signals.undelivered_totals(namespace)
        return StoreUsage(*[max(count / STORED_MAX, size / STORED_BYTES_MAX) for count, size in totals])

    def signal_namespaces(self) -> Iterator[str]:
        """Yield the namespaces that store signals."""
        return (key[1:].decode() for key in self._state.txn.keys(SIGNAL_TOTALS, SIGNAL_TOTALS + b"\xff"))

    def has_signals(self, key: str) -> bool:
        if not (queues := self._queue_records(key)):
            return False
        prefix = self._state.component(Signals).stored_key(queues[0], "")
        return any(self._state.txn.keys(prefix, prefix + b"\xff"))

    def signal_bytes_max(self, key: str, overhead_bytes: int) -> int:
        """Return an upper bound on the size of a queue's signals. For many signals, it is the namespace's total."""
        if not (queues := self._queue_records(key)):
            return 0
        signals = self._state.component(Signals)
        prefix = signals.stored_key(queues[0], "")
        found = list(islice(self._state.txn.scan(prefix, prefix + b"\xff"), _MEASURED_SIGNALS))
        if len(found) < _MEASURED_SIGNALS:
            return sum(len(name) + len(value) + overhead_bytes for name, value in found)
        count, size = signals.totals(key.partition("/")[0])
        return size + count * overhead_bytes

    def signals(self, key: str, prefix: str, after: str, limit: int) -> list[SignalCopy]:
        """Return up to `limit` stored signals after the name `after`. Some may have just expired."""
        if not (queues := self._queue_records(key)):
            return []
        low = self._state.component(Signals).stored_key(queues[0], prefix)
        start = max(low, low[: keys.QUEUE_PREFIX_BYTES] + after.encode() + b"\0")
        found = islice(self._state.txn.scan(start, low + b"\xff"), limit)
        return [copy_of(item, value) for item, value in found]
