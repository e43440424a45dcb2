"""Observes the state machine, and hands the messages that leave a queue to the node's archive.

A purge takes constant time, so its messages cannot be recorded at once. The recorder notes the queue's definition, and
then each leftover record just before an `Expire` command removes it.

Invariants: the recorder only reads the tables, and no command depends on it. Records are handed over only after their
log entry is complete. A bug here makes a gap in the archive, and does not stop the node.
"""

from collections.abc import Collection, Iterable, Sequence
from itertools import islice
from typing import Final, Protocol, override

import structlog
from msgspec.structs import astuple, replace

from raftq.queues import keys, message_format, records, versions
from raftq.queues.archive import withheld
from raftq.queues.archive.open_purges import OpenPurges
from raftq.queues.archive.records import (
    EVENTS,
    FINISHED,
    LOGS,
    PURGED,
    REMAINS,
    TAKEN,
    TRACEBACKS,
    Cleared,
    KeyedCopy,
    KeyedMessage,
    Leftover,
    Logged,
    Messages,
    PurgeKind,
    QueueDefinition,
    Record,
    Series,
)
from raftq.queues.blocks import OUTLINE, Block, encode_block
from raftq.queues.expiry import RETENTION
from raftq.queues.features.archive_options import ArchiveOptions
from raftq.queues.features.batches.batches import BATCH, PARTS, BatchRecord, decode_batch, decode_parts
from raftq.queues.features.batches.purged_steps import PURGED_STEPS
from raftq.queues.features.batches.sent_steps import SENT
from raftq.queues.features.external_ids import NAMED_JOB
from raftq.queues.features.groups.fair_schedule import FAIR_SCHEDULE
from raftq.queues.features.groups.group_pauses import paused_groups
from raftq.queues.features.groups.stops import STOP, STOPPED_GROUP
from raftq.queues.features.groups.tables import GROUP_PAUSE, RATE_WINDOW
from raftq.queues.features.message_history import FINISHED_HISTORY, HISTORY, MOVED, MessageHistory
from raftq.queues.features.metadata import QueueMetadata
from raftq.queues.features.partitions import Partitions
from raftq.queues.features.pauses import Pauses
from raftq.queues.features.queue_export import CopyReads
from raftq.queues.features.queue_options import QueueOptions
from raftq.queues.features.replace_keys import REPLACE_KEY, decode_key
from raftq.queues.features.results import OUTCOME
from raftq.queues.features.signals import COPY_CURSOR, SIGNAL, UNCOPIED, WAITER, SignalReads
from raftq.queues.hooks import Feature
from raftq.queues.invariants import OBSERVER_BUGS, InvariantBroken
from raftq.queues.records import MessageRange, QueueRecord, SentLog
from raftq.queues.state import State
from raftq.replication.entries import Clocks
from raftq.replication.state_machine import Meta
from raftq.requests import ArchiveMode, ArchiveOutcome

_log = structlog.get_logger("raftq.archive")

#: Leftover records that an undo does not need.
_UNNEEDED: Final = frozenset(
    (
        keys.REQUEST,
        keys.REMOVED,
        OUTLINE,
        RATE_WINDOW,
        OUTCOME,
        NAMED_JOB,
        HISTORY,
        MOVED,
        FINISHED_HISTORY,
        SENT,
        PURGED_STEPS,
        COPY_CURSOR,
        UNCOPIED,
        WAITER,
    )
)
#: These records outlive a purge, so they are leftovers only after a deletion.
_SURVIVE_PURGE: Final = (keys.DEDUP, keys.DEDUP_FLOOR, GROUP_PAUSE, STOP, STOPPED_GROUP, SIGNAL)
_REMOVALS: Final[dict[str, ArchiveOutcome]] = {
    "cancelled": "cancelled",
    "deleted": "deleted",
    "replaced": "replaced",
    RETENTION: "expired",
}
#: The recorder reads blocks that an ack does not read. A missing block must not stop only the nodes with an archive.
_BUGS: Final = (*OBSERVER_BUGS, InvariantBroken)
#: A log entry that finishes more bytes than this makes a gap, because reading them would stall the node.
_ENTRY_BYTES_MAX: Final = 64 << 20
#: How far timers may fall behind while the cleanup of a purge is slowed down.
_TIMER_DELAY_MS: Final = 100
_CACHED_MAX: Final = 10_000
#: A purge reads at most this many pauses of groups, in all partitions together.
PAUSES_MAX = 5_000
#: About what the record of a signal adds to its name and value.
_SIGNAL_OVERHEAD_BYTES: Final = 64


class Sink(Protocol):
    """The archive of a node, as the recorder sees it. It outlives the state machines that a node creates."""

    #: Whether the node records messages at all.
    enabled: bool
    #: Whether the node also records logs and tracebacks.
    keeps_logs: bool
    #: The replicated settings of the node's current state machine.
    options: ArchiveOptions | None
    #: A queue with more bytes than this is not recorded when it is purged.
    purge_bytes_max: int
    purges: OpenPurges
    #: The machine version as of the latest log entry.
    machine_version: int

    def add(self, after: tuple[int, int], entry: tuple[int, int], found: list[tuple[Series, Record]]) -> None:
        """Take the records of a log entry. `entry` is its (index, wall time), and `after` is the entry before it."""

    def is_lagging(self) -> bool:
        """Return whether records arrive faster than they are written."""

    def lose(self, kind: int) -> None:
        """Note that the entry that was just added lacks records of this kind."""

    def purged_blocks(self, queues: Collection[str], since_index: int) -> Iterable[Messages]:
        """Read the blocks of these queues' purges from the files, at least from this log entry on. This blocks."""


class Recorder(Feature):
    """It is not listed in `machine.FEATURES`, because it exists only on nodes whose archive is on."""

    @classmethod
    def attach(cls, state: State, sink: Sink) -> Recorder | None:
        """Connect a new state machine to the node's archive. Return the recorder, or None if the archive is off."""
        sink.options = state.component(ArchiveOptions)
        if not sink.enabled:
            return None
        deleted = state.txn.keys(keys.DELETED, keys.queue_prefix(keys.DELETED, keys.QUEUE_MAX))
        sink.purges.resume(set(map(keys.queue_of, deleted)), state.cluster.index)
        recorder = cls(state, sink)
        try:
            recorder._recall_withheld_keys()
        except _BUGS as error:
            recorder._on_bug(PURGED, error)
        state.hooks.features += (recorder,)
        state.hooks.observers += (recorder,)
        return recorder

    def __init__(self, state: State, sink: Sink) -> None:
        self._state = state
        self._sink = sink
        self._options = state.component(ArchiveOptions)
        self._modes = self._options.modes
        self._queues_with_history = state.component(MessageHistory).queues
        #: Keys of the leftovers that belong to withheld dead letters, and that the cleanup has yet to reach.
        self._withheld_keys: set[bytes] = set()
        self._tables = {*keys.per_queue_tables(), keys.DELETED} - _UNNEEDED
        self._last_entry = state.cluster.index, state.cluster.wall_ms
        #: The records of the current entry, and the kinds of records that it lacks.
        self._found: list[tuple[Series, Record]] = []
        self._lost: list[int] = []
        self._finished_bytes = 0
        #: Cache: queue number -> (series of its finished messages, partition).
        self._series: dict[int, tuple[Series, int | None]] = {}
        #: The queue key and the event of the latest purge, which the next partition may continue.
        self._last_purge: tuple[str, Cleared] | None = None
        self._has_logged_bug = False

    def end_entry(self) -> None:
        cluster = self._state.cluster
        found = self._found
        after = self._last_entry
        if cluster.index == after[0]:
            return
        self._found = []
        self._finished_bytes = 0
        self._last_entry = (cluster.index, cluster.wall_ms)
        self._sink.machine_version = cluster.version
        try:
            self._sink.add(after, self._last_entry, found)
            while self._lost:
                self._sink.lose(self._lost.pop())
        except _BUGS as error:
            self._on_bug(FINISHED, error)
            self._lost.append(PURGED)

    def _on_bug(self, kind: int, error: Exception) -> None:
        self._lost.append(kind)
        if not self._has_logged_bug:
            self._has_logged_bug = True
            _log.error("the archive has a gap after an internal error: please report it", exc_info=error)

    def _series_of(self, queue: QueueRecord) -> tuple[Series, int | None]:
        if len(self._series) >= _CACHED_MAX:
            self._series.clear()
        parent = self._state.component(Partitions).parent_of(queue.key)
        partition = None if parent is None else int(queue.key.rpartition(".")[2])
        found = self._series[queue.number] = Series(FINISHED, queue.key if parent is None else parent.key), partition
        return found

    # Finished messages

    @override
    def on_worker_ack(
        self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], worker: str | None, since_ms: int | None
    ) -> None:
        try:
            for message_range in ranges:
                self._add(meta, queue, message_range, "acked", "", worker, since_ms)
        except _BUGS as error:
            self._on_bug(FINISHED, error)

    @override
    def on_auto_ack(self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange]) -> None:
        try:
            for message_range in ranges:
                self._add(meta, queue, message_range, "acked", TAKEN, None, meta.wall_ms)
        except _BUGS as error:
            self._on_bug(FINISHED, error)

    @override
    def on_drop(
        self, meta: Meta, queue: QueueRecord, message_range: MessageRange, reason: str, is_dead_letter: bool
    ) -> None:
        try:
            outcome = "dead" if is_dead_letter else _REMOVALS.get(reason, "dropped")
            self._add(meta, queue, message_range, outcome, "" if reason == outcome else reason, None, None)
        except _BUGS as error:
            self._on_bug(FINISHED, error)

    def _add(
        self,
        meta: Meta,
        queue: QueueRecord,
        messages: MessageRange,
        outcome: ArchiveOutcome,
        reason: str,
        worker: str | None,
        leased_at_ms: int | None,
    ) -> None:
        series, partition = self._series.get(queue.number) or self._series_of(queue)
        mode = self._modes[series.queue].mode if series.queue in self._modes else "on"
        if mode == "off":
            return
        self._finished_bytes += messages.bytes
        if self._finished_bytes > _ENTRY_BYTES_MAX:
            self._lost.append(FINISHED)
            return
        block = self._state.blocks.block_of(queue.number, messages)
        is_whole = messages.count == block.count
        value = block.value if is_whole else block.part(messages.first - messages.block, messages.count)
        record = Messages(
            meta.index,
            meta.wall_ms,
            outcome,
            reason,
            queue.number,
            partition,
            messages.priority,
            messages.first,
            messages.count,
            value if mode == "on" else _without_bodies(value),
            mode == "on",
            messages.deliveries,
            messages.failures,
            worker,
            leased_at_ms,
        )
        if messages.deliveries > (outcome == "acked"):
            record.histories = self._histories(queue, messages)
        elif queue.number in self._queues_with_history:  # only its history has a redriven message's earlier ids
            record.histories = self._histories(queue, messages) or None
        if queue.with_replace_key and messages.in_side_table:
            position = keys.position_key(REPLACE_KEY, queue.number, messages.priority, messages.first)
            if stored_key := self._state.txn.get(position):
                replace_key, first = decode_key(stored_key)
                record = KeyedMessage(*astuple(record))
                record.replace_key = replace_key
                if first is not None:
                    record = KeyedCopy(*astuple(record))
                    record.first_enqueue = first
        if not (self._modes or self._options.deleted_modes) or self._withhold_finished(record):
            self._found.append((series, record))

    def _histories(self, queue: QueueRecord, messages: MessageRange) -> dict[int, bytes]:
        low = keys.position_key(HISTORY, queue.number, messages.priority, messages.first)
        high = keys.position_key(HISTORY, queue.number, messages.priority, messages.first + messages.count)
        return {keys.position_of(key)[1]: value for key, value in self._state.txn.scan(low, high)}

    def _withhold_finished(self, record: Messages) -> bool:
        """Also withhold the histories of hidden dead letters. Return whether any message is left."""
        hidden = {number for number, strict in self._withhold(record).items() if strict == "off"}
        if hidden and record.histories:
            record.histories = {number: item for number, item in record.histories.items() if number not in hidden}
        return len(hidden) < record.count

    def _withhold(self, record: Messages) -> dict[int, ArchiveMode]:
        """Apply the modes of their original queues to the record's dead letters. Return sequence number -> mode."""
        if (
            self._state.cluster.version < versions.DEAD_LETTER_ARCHIVE_MODE
        ):  # an older node would enqueue the placeholders
            return {}
        return withheld.withhold(self._state, record)

    # Logs and tracebacks. They are as private as bodies.

    @override
    def on_logs(self, meta: Meta, key: str, logs: Sequence[SentLog]) -> None:
        try:
            parent = self._state.component(Partitions).parent_of(key)
            series = Series(LOGS, key if parent is None else parent.key)
            if not self._admits_logs(series.queue):
                return
            for log in logs:
                began_ms = max(meta.wall_ms - log.age_ms, 0)
                self._found.append((series, Logged(meta.index, began_ms, *log.position, 1, log.delivery, log.text)))
        except _BUGS as error:
            self._on_bug(LOGS, error)

    @override
    def on_traceback(self, meta: Meta, queue: QueueRecord, ranges: list[MessageRange], traceback: str) -> None:
        try:
            (_, key), _ = self._series.get(queue.number) or self._series_of(queue)
            if not self._admits_logs(key):
                return
            series = Series(TRACEBACKS, key)
            for messages in ranges:
                for first, count in self._runs_with_bodies(queue, messages):
                    place = queue.number, messages.priority, first, count
                    record = Logged(meta.index, meta.wall_ms, *place, messages.deliveries, traceback)
                    self._found.append((series, record))
        except _BUGS as error:
            self._on_bug(LOGS, error)

    def _admits_logs(self, key: str) -> bool:
        """Return whether to record logs of the queue now. A slow disk loses them before any finished message."""
        if not self._sink.keeps_logs or (key in self._modes and self._modes[key].mode != "on"):
            return False
        if self._sink.is_lagging():
            self._lost.append(LOGS)
            return False
        return True

    def _runs_with_bodies(self, queue: QueueRecord, messages: MessageRange) -> list[tuple[int, int]]:
        """Return (first, count) of the messages, without the dead letters whose origin archives no bodies."""
        if not (self._modes or self._options.deleted_modes):
            return [(messages.first, messages.count)]
        block = self._state.blocks.block_of(queue.number, messages)
        numbered = enumerate(block.headers(messages.first - messages.block, messages.count), messages.first)
        return [
            (number, 1)
            for number, data in numbered
            if withheld.mode_of_origins(self._state, data, (queue.number, messages.priority, number)) == "on"
        ]

    # Purges and deletions

    def needs_slower_cleanup(self, clocks: Clocks) -> bool:
        """Return whether the leader should remove leftovers slowly, because their records would outrun its disk.

        The timers of leases and delays share the `Expire` command, and come first.
        """
        state = self._state
        if not self._sink.is_lagging() or state.queues.pending_cleanup.get() is None:
            return False
        timers = (state.deadlines.earliest(), clocks.lease_ms), (state.wall_timers.earliest(), clocks.wall_ms)
        return all(due_ms is None or now_ms - due_ms < _TIMER_DELAY_MS for due_ms, now_ms in timers)

    @override
    def before_purge(self, queue: QueueRecord, *, deletes_queue: bool) -> None:
        try:
            self._begin_purge(queue, "queue-deleted" if deletes_queue else "purged")
        except _BUGS as error:
            self._on_bug(PURGED, error)

    def _begin_purge(self, queue: QueueRecord, kind: PurgeKind) -> None:
        (_, key), partition = self._series_of(queue)
        cluster = self._state.cluster
        numbers = (-queue.ids_number, queue.number) if kind == "queue-deleted" else (queue.number,)
        last = self._last_purge[1] if self._last_purge is not None and self._last_purge[0] == key else None
        if (
            last is not None
            and (last.index, last.kind) == (cluster.index, kind)
            and (last.partition or 0) < (partition or 0)
        ):
            event = replace(last, queue_number=queue.number, partition=partition)
            definition = None
        else:
            definition = self._definition(key)
            if definition.mode == "off":
                self._sink.purges.begin(numbers, None)
                return
            event = Cleared(cluster.index, cluster.wall_ms, queue.number, kind, queue.number, partition, "all")
            if self._purged_bytes(key) > self._sink.purge_bytes_max:
                event.keeps = "nothing"
            elif definition.mode == "no-bodies":
                event.keeps = "no-bodies"
            elif kind == "queue-deleted" and definition.has_signals:
                signal_bytes = SignalReads(self._state).signal_bytes_max(key, _SIGNAL_OVERHEAD_BYTES)
                if self._purged_bytes(key) + signal_bytes > self._sink.purge_bytes_max:
                    definition.omits_signals = True
                    event.definition = definition
        self._last_purge = key, event
        self._sink.purges.begin(numbers, (key, event))
        before = records.decode_queue(records.encode(queue))  # a copy, because the purge changes the record
        self._found.append((Series(EVENTS, key), replace(event, queue=before, definition=definition)))

    def _purged_bytes(self, key: str) -> int:
        whole = self._state.partitioned.get(key)
        queues = map(self._state.queues.peek, [key] if whole is None else whole.queues)
        return sum(queue.bytes for queue in queues if queue is not None)

    def _definition(self, key: str) -> QueueDefinition:
        state = self._state
        reads = CopyReads(self._state)
        return QueueDefinition(
            reads.partitions(key),
            dict(state.component(QueueOptions).get(key)),
            dict(state.component(QueueMetadata).get(key)),
            [item._replace(metadata=dict(item.metadata)) for item in reads.subscription_copies(key)],
            state.component(Pauses).find(key),
            self._modes[key].mode if key in self._modes else "on",
            records.encode(state.cluster),
            SignalReads(state).has_signals(key),
            inherited_retention_ms=state.retentions.inherited_ms(key),
            held_groups=self._held_groups(key),
        )

    def _held_groups(self, key: str) -> list[str] | None:
        """A purge leaves the pauses in the queue, where a later deletion would take them away from its undo."""
        whole = self._state.partitioned.get(key)
        queues = filter(None, map(self._state.queues.peek, [key] if whole is None else whole.queues))
        pauses = list(islice((item for queue in queues for item in paused_groups(self._state, queue)), PAUSES_MAX + 1))
        if len(pauses) > PAUSES_MAX:
            return None
        return sorted({group for group, pause in pauses if pause.until_ms is None})

    @override
    def before_clear(self, queue: QueueRecord) -> None:
        """Ignore the leftovers of a queue that is emptied without a purge, because its messages live on elsewhere."""
        purge = self._sink.purges.by_number.get(queue.number)
        if purge is None or purge[1].index != self._state.cluster.index:  # an earlier purge of this number was voided
            self._sink.purges.begin((queue.number,), None)

    @override
    def before_leftover_delete(self, key: bytes) -> None:
        try:
            if key[:1] in self._tables:
                self._add_leftover(key[:1], key)
            if key[:1] == keys.DELETED:
                self._sink.purges.end(keys.queue_of(key))
        except _BUGS as error:
            self._on_bug(PURGED, error)

    def _add_leftover(self, table: bytes, key: bytes) -> None:
        number = keys.queue_of(key)
        index = self._state.cluster.index
        purges = self._sink.purges.by_number
        purge = purges.get(-number if table in _SURVIVE_PURGE else number)
        if purge is None:
            # Topics and partitioned names also have a number, with a key in DELETED and nothing else to record.
            if number not in purges and table not in (*_SURVIVE_PURGE, keys.DELETED):
                self._lost.append(PURGED)  # this node did not see the purge, for example because it got a snapshot
            return
        name, event = purge
        if table == SIGNAL and event.omits_signals:
            return
        if table == keys.DELETED:
            if number == event.queue_number:
                self._found.append((Series(EVENTS, name), replace(event, index=index, definition=None)))
        elif table in (keys.BLOCK, keys.SIDE_BLOCK) and event.keeps != "nothing":
            record = self._purged_block(event, key)
            if self._modes or self._options.deleted_modes:
                self._withhold_details(record, self._withhold(record))
            self._found.append((Series(PURGED, name), record))
        elif key in self._withheld_keys:
            self._withheld_keys.remove(key)
        elif event.keeps == "all" and (value := self._value_to_keep(table, key)) is not None:
            for item in [(key, value), *(self._batches_of(value) if table == PARTS else ())]:
                self._found.append((Series(REMAINS, name), Leftover(index, event.at_ms, event.purge_id, *item)))

    def _value_to_keep(self, table: bytes, key: bytes) -> bytes | None:
        """Return the value of a leftover for the archive, or None if it is withheld."""
        value = self._state.txn.get(key) or b""
        if table == SIGNAL and self._state.cluster.version < versions.SIGNAL_COPIES:
            return None  # all nodes must produce the same records
        if self._state.cluster.version < versions.DEAD_LETTER_ARCHIVE_MODE:
            return value
        if table in withheld.DETAILS and (self._modes or self._options.deleted_modes):
            mode = withheld.mode_by_history(self._state, (keys.queue_of(key), *keys.position_of(key)))
            return None if withheld.is_excluded(table, value, mode) else value
        if table == FAIR_SCHEDULE:
            return withheld.without_group_keys(value)
        return None if table in withheld.TABLES else value

    def _recall_withheld_keys(self) -> None:
        """Find the withheld dead letters of interrupted purges. Their blocks are left only in the archive's files."""
        if not (self._modes or self._options.deleted_modes):
            return
        purges = {
            number: purge
            for number, purge in self._sink.purges.by_number.items()
            if number > 0 and purge is not None and withheld.has_details(self._state, number)
        }
        if not purges:
            return
        queues = {queue for queue, _ in purges.values()}
        since_index = min(event.index for _, event in purges.values())
        for record in self._sink.purged_blocks(queues, since_index):
            if record.queue_number in purges and record.index <= self._state.cluster.index:
                self._withhold_details(record, withheld.placeholders(record))

    def _withhold_details(self, record: Messages, modes: dict[int, ArchiveMode]) -> None:
        """Withhold the details of the dead letters with these sequence numbers, whose leftovers come later."""
        for number, mode in modes.items():
            for table in withheld.DETAILS:
                key = keys.position_key(table, record.queue_number, record.priority, number)
                if (value := self._state.txn.get(key)) and withheld.is_excluded(table, value, mode):
                    self._withheld_keys.add(key)

    def _purged_block(self, event: Cleared, key: bytes) -> Messages:
        txn = self._state.txn
        has_bodies = event.keeps == "all"
        value = txn.get(key) or b""
        return Messages(
            self._state.cluster.index,
            event.at_ms,
            event.kind,
            "",
            event.queue_number,
            event.partition,
            *keys.position_of(key),
            Block(value).count,
            value if has_bodies else _without_bodies(value),
            has_bodies,
            removed=txn.get(keys.REMOVED + key[1:]) or b"",
            table=key[:1],
        )

    def _batches_of(self, parts: bytes) -> list[tuple[bytes, bytes]]:
        """Return the table records with the `then` of these parts, and with the name of their batch."""
        found: list[tuple[bytes, bytes]] = []
        number: int | None = decode_parts(parts).batch
        while number is not None and (value := self._state.txn.get(key := BATCH + number.to_bytes(8, "big"))):
            batch = decode_batch(value)
            # The follow-ups of a named batch do not belong to this queue.
            found.append((key, records.encode(BatchRecord(batch.key, [])) if batch.key else value))
            number = None if batch.parent is None else batch.parent[0]
        return found


def _without_bodies(value: bytes) -> bytes:
    block = Block(value)
    stripped = [data and message_format.without_body(data) for data in block.messages(0, block.count)]
    return encode_block(block.enqueued_at_ms, message_format.pack(stripped))
