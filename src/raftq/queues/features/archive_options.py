"""The replicated part of the archive: what it keeps of each queue, and the command that erases what it has kept.

The archived messages are in files of each node, see `queues.archive`. These two commands go through the log, so that
they also reach a node that is down. The mode is no queue option, because a definition of the queue resets those.

Owns the tables ARCHIVE_MODE, DELETED_MODE and FORGOTTEN. Invariant: each record in ARCHIVE_MODE belongs to an existing
queue.
"""

from collections.abc import Mapping
from typing import Final, override

import msgspec

from raftq.queues import message_format, records, retries, versions
from raftq.queues.command_base import Effect, QueueCommand, Refused, Reply, handles, unknown_queue
from raftq.queues.features.metadata import exists
from raftq.queues.features.partitions import Partitions
from raftq.queues.hooks import Feature
from raftq.queues.keys import table
from raftq.queues.message_format import DeadLetter
from raftq.queues.reads import Reads
from raftq.queues.records import QueueKey
from raftq.queues.state import State
from raftq.replication.state_machine import Meta
from raftq.requests import ArchiveMode

#: Table: queue key -> ModeRecord. A partitioned queue has one record for all its partitions.
ARCHIVE_MODE = table(b"\xbc")
#: Table: queue key -> Forgotten. The record outlives its queue, since a node may learn of it only from a snapshot.
FORGOTTEN = table(b"\xbd")
#: Table: queue key -> DeletedMode, unless the mode was "on". The dead letters of a queue outlive it.
DELETED_MODE = table(b"\xd5")

#: Maximum number of records in FORGOTTEN. Above it, the oldest is removed.
FORGOTTEN_MAX: Final = 10_000
#: Maximum number of records in DELETED_MODE. Above it, the oldest is removed.
DELETED_MODES_MAX: Final = 1_000
#: Number of a queue's oldest messages in which `may_withhold_dead_letters` looks for a dead letter.
_SAMPLED_MESSAGES: Final = 100


class ModeRecord(msgspec.Struct, array_like=True, gc=False, frozen=True):
    mode: ArchiveMode = "on"
    #: Wall times at which the mode first became "off", and at which it last stopped being "off". 0: never.
    off_from_ms: int = 0
    off_until_ms: int = 0


class DeletedMode(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """The mode that a queue had when it was deleted."""

    mode: ArchiveMode
    deleted_ms: int
    #: Distinguishes the dead letters of that queue from those of a later queue with the same name.
    last_queue_number: int


class Forgotten(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """The log entry of a queue's latest `ForgetArchive`. Nothing that left the queue up to this entry is kept."""

    index: int
    wall_ms: int


class SetArchiveMode(QueueCommand, tag=125):
    since = versions.ARCHIVE
    passes_quarantine = True
    queue: QueueKey
    mode: ArchiveMode


class ForgetArchive(QueueCommand, tag=126):
    """Make every node erase what it has archived of the queue. The queue need not exist any more."""

    since = versions.ARCHIVE
    passes_quarantine = True
    queue: QueueKey


class ArchiveChanged(Reply, tag=125):
    """The reply to `SetArchiveMode` and `ForgetArchive`."""


decode_mode = msgspec.msgpack.Decoder(ModeRecord).decode
decode_deleted_mode = msgspec.msgpack.Decoder(DeletedMode).decode
decode_forgotten = msgspec.msgpack.Decoder(Forgotten).decode


class ArchiveOptions(Feature):
    def __init__(self, state: State) -> None:
        self._state = state
        self._txn = txn = state.txn
        self.modes = {
            key[1:].decode(): decode_mode(value) for key, value in txn.scan(ARCHIVE_MODE, ARCHIVE_MODE + b"\xff")
        }
        self.deleted_modes = {
            key[1:].decode(): decode_deleted_mode(value)
            for key, value in txn.scan(DELETED_MODE, DELETED_MODE + b"\xff")
        }
        #: This mapping is replaced and never modified, so that other threads can read it.
        self.forgotten: Mapping[str, Forgotten] = {
            key[1:].decode(): decode_forgotten(value) for key, value in txn.scan(FORGOTTEN, FORGOTTEN + b"\xff")
        }

    def set_mode(self, key: str, mode: ArchiveMode, now_ms: int) -> None:
        before = self.modes.get(key, ModeRecord())
        off_from_ms = before.off_from_ms or (now_ms if mode == "off" else 0)
        record = ModeRecord(mode, off_from_ms, now_ms if before.mode == "off" != mode else before.off_until_ms)
        if record == ModeRecord():
            self._reset_mode(key)
        else:
            self.modes[key] = record
            self._txn.put(ARCHIVE_MODE + key.encode(), records.encode(record))

    def forget(self, key: str, meta: Meta) -> None:
        forgotten = {**self.forgotten, key: Forgotten(meta.index, meta.wall_ms)}
        self._txn.put(FORGOTTEN + key.encode(), records.encode(forgotten[key]))
        if len(forgotten) > FORGOTTEN_MAX:
            _, oldest = min((record.index, name) for name, record in forgotten.items())
            del forgotten[oldest]
            self._txn.delete(FORGOTTEN + oldest.encode())
        self.forgotten = forgotten

    def mode_of_origin(self, origin: DeadLetter) -> ArchiveMode:
        """Return the mode of the queue that a dead letter came from."""
        name, _, suffix = origin.queue.rpartition(".")
        for key in (origin.queue, name) if suffix.isdecimal() else (origin.queue,):
            deleted = self.deleted_modes.get(key)
            if deleted is not None and origin.queue_number <= deleted.last_queue_number:
                return deleted.mode
        parent = self._state.component(Partitions).parent_of(origin.queue)
        return self.modes.get(origin.queue if parent is None else parent.key, ModeRecord()).mode

    @override
    def on_queue_delete(self, key: str) -> None:
        cluster = self._state.cluster
        mode = self.modes.get(key, ModeRecord()).mode
        if mode != "on" and cluster.version >= versions.DEAD_LETTER_ARCHIVE_MODE:
            deleted = self.deleted_modes[key] = DeletedMode(mode, cluster.wall_ms, cluster.last_queue)
            self._txn.put(DELETED_MODE + key.encode(), records.encode(deleted))
            if len(self.deleted_modes) > DELETED_MODES_MAX:
                _, oldest = min((record.deleted_ms, name) for name, record in self.deleted_modes.items())
                del self.deleted_modes[oldest]
                self._txn.delete(DELETED_MODE + oldest.encode())
        self._reset_mode(key)

    def _reset_mode(self, key: str) -> None:
        if self.modes.pop(key, None) is not None:
            self._txn.delete(ARCHIVE_MODE + key.encode())


def _refuse_partition(state: State, key: str) -> Refused | None:
    parent = state.component(Partitions).parent_of(key)
    if parent is None:
        return None
    return Refused("partition", f"the queue is a partition: name {parent.key.partition('/')[2]}, which has them all")


@handles(SetArchiveMode, accepts_partitioned=True)
def set_mode(state: State, meta: Meta, command: SetArchiveMode) -> tuple[ArchiveChanged | Refused, list[Effect]]:
    if not exists(state, command.queue):
        return unknown_queue(command.queue), []
    if (refusal := _refuse_partition(state, command.queue)) is not None:
        return refusal, []
    state.component(ArchiveOptions).set_mode(command.queue, command.mode, meta.wall_ms)
    return ArchiveChanged(), []


@handles(ForgetArchive, weight=50, accepts_partitioned=True)
def forget(state: State, meta: Meta, command: ForgetArchive) -> tuple[ArchiveChanged | Refused, list[Effect]]:
    if (refusal := _refuse_partition(state, command.queue)) is not None:
        return refusal, []
    state.component(ArchiveOptions).forget(command.queue, meta)
    if state.cluster.version >= versions.SWEEPS:
        state.blocks.begin_sweep()
    return ArchiveChanged(), []


class ArchiveReads(Reads):
    """Queries about the archive settings of queues."""

    __slots__ = ()

    def archive_mode(self, key: str) -> ModeRecord:
        return self._state.component(ArchiveOptions).modes.get(key, ModeRecord())

    def may_withhold_dead_letters(self, key: str) -> bool:
        """Return whether the queue may have dead letters whose original queue archives no bodies.

        A sample finds those whose queue has been deleted since, or has chosen another dead-letter queue.
        """
        options = self._state.component(ArchiveOptions)
        withholding = [name for name, record in options.modes.items() if record.mode != "on"]
        if not withholding and not options.deleted_modes:
            return False

        sources = [(name, settings) for name in withholding if (settings := self.settings(name)) is not None]
        targets = {retries.dead_letter_key(self._state, name, settings) for name, settings in sources}
        if not targets.isdisjoint(self.names(key)):
            return True

        queues = self._queue_records(key)
        limit = _SAMPLED_MESSAGES // max(len(queues), 1) + 1
        sample = (message for queue in queues for message in self.peek(queue.key, "any", limit)[0])
        origins = (message_format.extension_of(message.data).dead for message in sample)
        return any(options.mode_of_origin(origin) != "on" for origin in origins if origin is not None)

    def is_erasing(self) -> bool:
        """Return whether `Expire` steps are erasing removed messages, in a sweep or after a purge or deletion."""
        return self.is_sweeping() or self._state.queues.pending_cleanup.get() is not None

    def is_sweeping(self) -> bool:
        return self._state.blocks.is_sweeping()

    def forgotten(self, key: str) -> Forgotten:
        """Return the log entry up to which the queue's archive is erased. Its index is 0 if there is none."""
        return self._state.component(ArchiveOptions).forgotten.get(key, Forgotten(0, 0))
