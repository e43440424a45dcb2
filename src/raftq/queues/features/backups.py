"""Records when backups were completed, and whether nightly backups are expected.

The record is replicated, so it survives restarts and leader changes. It is also part of each backup, so a restored
cluster still expects nightly backups.
"""

import msgspec

from raftq.queues import records, versions
from raftq.queues.command_base import TOO_EARLY, Effect, QueueCommand, Refused, Reply, handles
from raftq.queues.keys import table
from raftq.queues.reads import Reads
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Table with a single BackupRecord.
BACKUPS = table(b"\xda")


class RecordBackup(QueueCommand, tag=170):
    """Record that a client has verified a backup, and has stored it durably."""

    since = versions.BACKUP_RECORDS
    #: For a nightly backup, the node on whose machine the file is. Nightly backups are expected from then on.
    nightly_node: str | None = None


class ExpectNightlyBackups(QueueCommand, tag=171):
    """Set the nodes whose machines have a nightly backup. An empty list turns the expectation off."""

    since = versions.BACKUP_RECORDS
    nodes: list[str]


class BackupsUpdated(Reply, tag=170):
    pass


class NightlyBackup(msgspec.Struct, array_like=True, gc=False):
    #: Wall time since which the next backup is awaited: of the last backup, or of the set-up if that was later.
    awaited_since_ms: int
    #: The cluster's incarnation at that time. The first set-up after a restore or a recovery restarts the wait.
    incarnation: int
    completed_ms: int | None = None


class BackupRecord(msgspec.Struct, array_like=True):
    #: Wall time of the last backup, whether nightly or not.
    completed_ms: int | None = None
    #: Wall time since which nightly backups are expected. None if they are not.
    nightly_since_ms: int | None = None
    #: By node id.
    nightly: dict[str, NightlyBackup] = {}


decode_backups = msgspec.msgpack.Decoder(BackupRecord).decode


def _read(state: State) -> BackupRecord:
    value = state.txn.get(BACKUPS)
    return BackupRecord() if value is None else decode_backups(value)


@handles(RecordBackup)
def record_backup(state: State, meta: Meta, command: RecordBackup) -> tuple[BackupsUpdated | Refused, list[Effect]]:
    if state.cluster.version < command.since:
        return Refused("conflict", TOO_EARLY), []
    record = _read(state)
    record.completed_ms = meta.wall_ms
    if command.nightly_node is not None:
        record.nightly[command.nightly_node] = NightlyBackup(meta.wall_ms, state.cluster.incarnation, meta.wall_ms)
        if record.nightly_since_ms is None:
            record.nightly_since_ms = meta.wall_ms
    state.txn.put(BACKUPS, records.encode(record))
    return BackupsUpdated(), []


@handles(ExpectNightlyBackups)
def expect(state: State, meta: Meta, command: ExpectNightlyBackups) -> tuple[BackupsUpdated | Refused, list[Effect]]:
    """Repeating the command restarts no wait, so that frequent deployments cannot hide a missed backup."""
    if state.cluster.version < command.since:
        return Refused("conflict", TOO_EARLY), []
    record = _read(state)
    incarnation = state.cluster.incarnation
    known = {node: item for node, item in record.nightly.items() if item.incarnation == incarnation}
    record.nightly = {node: known.get(node, NightlyBackup(meta.wall_ms, incarnation)) for node in command.nodes}
    if not command.nodes:
        record.nightly_since_ms = None
    elif record.nightly_since_ms is None:
        record.nightly_since_ms = meta.wall_ms
    state.txn.put(BACKUPS, records.encode(record))
    return BackupsUpdated(), []


class BackupReads(Reads):
    """The method of `View` that reads the record of backups."""

    __slots__ = ()

    def backups(self) -> BackupRecord:
        return _read(self._state)
