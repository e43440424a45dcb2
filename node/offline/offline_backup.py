"""Makes a backup from the data folders of stopped nodes, without changing them.

The tables come from the folder that has applied the most entries, since one node may have passed an entry at which the
others stopped. The later entries come from the most up-to-date log, by Raft's election rule. They are replayed to the
end of that log, because the stored commit index lags behind what clients were told.

Invariants: with the intact folders of a majority, the backup has every acknowledged change that the state machine can
apply. It has no command that a `Void` in the replayed log has cancelled.
"""

import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final, NamedTuple

import lmdb
from xxhash import xxh3_64_hexdigest

from raftq.node import data_folders, identity
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local.cluster_file import ClusterFile
from raftq.node.offline import recovery
from raftq.node.offline.offline_replay import Entry, FailedEntry, Replay
from raftq.node.offline.recovery import FolderSummary
from raftq.node.reseed import member_file
from raftq.replication import entries
from raftq.replication.commands import UnknownCommand
from raftq.replication.halts import promises
from raftq.replication.members import backup_identity
from raftq.replication.raft.journal import REGULAR
from raftq.replication.raft.membership import Memberships
from raftq.replication.raft.metadata_keys import MEMBERSHIP
from raftq.replication.replica import MEMORY_ERROR
from raftq.storage import checkpoint, digest, snapshot
from raftq.storage.checkpoint import Checkpoint
from raftq.storage.data_folder_reader import FolderReader, TablesReader
from raftq.storage.database import Database, from_u64, u64
from raftq.storage.environment import discard
from raftq.storage.errors import EnvironmentDamaged, StorageError, commit_failure
from raftq.storage.snapshot import SnapshotHead

#: Maximum total size and number of log entries that are read at once.
_READ_BYTES = 1 << 22
_READ_ENTRIES = 1 << 12
#: The tables are copied in transactions of about this size.
_COPY_BYTES: Final = 8 * 1024 * 1024


class OfflineBackup(NamedTuple):
    """What a backup from data folders contains, and what it lacks."""

    head: SnapshotHead
    #: The folders from which the tables and the later log entries were taken.
    tables_from: Path
    log_from: Path
    #: The last index of the most up-to-date log, even if that log could not be read to its end.
    last_index: int
    #: The entries whose commands the cluster had voided.
    voided: list[range]
    failed: FailedEntry | None
    #: Number of commands in the entries after `failed`.
    later_commands: int
    #: Reasons why acknowledged changes may be missing, and damage that was found.
    warnings: list[str]
    #: False if the log of `log_from` is unusable.
    has_log: bool
    #: False if that log is unusable, or if damage hides its end, or if a later log could not be replayed.
    is_log_complete: bool
    #: Whether the intact folders are a majority of the voters, and so have every committed entry.
    has_majority: bool

    @property
    def may_lack_acknowledged(self) -> bool:
        """Whether the cluster may have acknowledged a change that the backup lacks."""
        if not self.is_log_complete or not self.has_majority:
            return True
        # A node with more memory may have applied an entry that raises MemoryError here.
        return self.failed is not None and (self.failed.maybe_acknowledged > 0 or self.failed.error == MEMORY_ERROR)


class _Folder(NamedTuple):
    summary: FolderSummary
    reader: FolderReader


class _Tail(NamedTuple):
    """The readable part of a log that follows the entries which some tables include."""

    folder: _Folder
    #: (term, index) of the last readable entry.
    end: tuple[int, int]
    voided: list[range]

    def read(self, first: int) -> Iterator[Entry]:
        return _entries(self.folder.reader, first, self.end[1])


def node_folders(folders: Sequence[Path]) -> list[Path]:
    """Return the data folders without repetitions. The folder of a `raftq up` cluster stands for those of its nodes."""
    found: dict[Path, Path] = {}
    for folder in folders:
        may_be_cluster = folder.is_dir() and not data_folders.has_node_data(folder)
        state = ClusterFile(folder).read() if may_be_cluster else None
        of_nodes = [] if state is None else [folder / Path(node.data).name for node in state.nodes]
        for path in [path for path in of_nodes if data_folders.has_node_data(path)] or [folder]:
            found.setdefault(path.resolve(), path)
    return list(found.values())


def write(folders: Sequence[Path], file: Path, *, stop_at_memory_error: bool = False) -> OfflineBackup:
    """Write the backup to `file`. A working copy of the tables is kept next to it meanwhile. Raises Fatal, OSError.

    An entry that raises MemoryError may pass on another machine, so only `stop_at_memory_error` leaves it out.
    """
    with ExitStack() as stack:
        warnings: list[str] = []
        opened = _open_folders(folders, stack, warnings)
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftq-backup-", dir=file.parent)))
        # Prefer the tables of an intact member. A folder that was excluded may have applied entries that were voided.
        for source in sorted(opened, key=_preference):
            try:
                with data_folders.errors_as_fatal(work):
                    backup = _write_from(source, opened, work / "tables", work / "backup", warnings)
            except _Unusable as error:
                warnings.append(f"the tables of {source.summary.folder} were not used: {error}")
                discard(work / "tables")
            except lmdb.Error as error:
                raise Fatal(Exit.FILE_REFUSED, str(commit_failure(work, error))) from error
            except UnknownCommand as error:
                line = f"{source.summary.folder} has data of a newer raftq: make the backup with that release"
                raise Fatal(Exit.DAMAGED, line) from error
            else:
                if backup.failed is not None and backup.failed.error == MEMORY_ERROR and not stop_at_memory_error:
                    raise _memory_error(backup.failed, backup.later_commands)
                with suppress(FileNotFoundError, PermissionError):
                    shutil.copymode(file, work / "backup")
                (work / "backup").replace(file)
                return backup
    raise Fatal(Exit.DAMAGED, f"{'; '.join(warnings)}. Add the folder of another node, or restore an earlier backup")


def _memory_error(failed: FailedEntry, later_commands: int) -> Fatal:
    return Fatal(
        Exit.NO_MEMORY,
        f"entry {failed.index:,} raises MemoryError, so no backup was saved: make it on a machine with more memory. If "
        "the entry fails there too, add --stop-at-memory-error. That leaves out this entry and all later ones, with "
        f"{failed.commands - failed.kept + later_commands:,} commands, which a node with more memory may have "
        "acknowledged",
    )


class _Unusable(Exception):
    """The tables of a folder cannot be the start of the backup."""


def _open_folders(folders: Sequence[Path], stack: ExitStack, warnings: list[str]) -> list[_Folder]:
    """Open and lock the readable folders. Raises Fatal if one is in use, or if they belong to different clusters."""
    opened = []
    without_log: dict[Path, str] = {}
    for folder in folders:
        try:
            summary = recovery.inspect_folder(folder)
            opened.append(_Folder(summary, stack.enter_context(data_folders.open_read_only(folder))))
        except Fatal as error:
            if error.code is Exit.FOLDER_IN_USE:
                line = f"{folder} is in use: stop its node, or leave out --data to back up the running cluster"
                raise Fatal(error.code, line) from error
            if error.code is not Exit.DAMAGED:
                raise
            without_log[folder] = str(error)
        else:
            if summary.damage:
                warnings.append(f"{folder} is damaged: {summary.damage}")
    for folder, damage in without_log.items():
        if (tables := _open_tables(folder, stack, damage, needs_owner=bool(opened))) is None:
            warnings.append(f"{folder} was not used: {damage}")
            continue
        opened.append(tables)
        warnings.append(
            f"the log of {folder} was not used: {damage}. Its tables end with entry {tables.summary.last_index:,}. "
            "Unless another folder has the later entries, messages from then on are missing, and jobs that finished "
            "then run again. After a crash, that is normally at most the last 10 seconds"
        )
    if first_cluster := [folder for folder in opened if not folder.summary.is_second_cluster]:
        others = [folder.summary.folder for folder in opened if folder.summary.is_second_cluster]
        warnings += [f"{folder} was not used: it is a second cluster, so back it up alone" for folder in others]
        opened = first_cluster
    clusters = {folder.summary.identity.cluster_id: folder.summary.folder for folder in opened}
    if len(clusters) > 1:
        listed = ", ".join(f"{folder} to {cluster}" for cluster, folder in clusters.items())
        raise Fatal(Exit.USAGE, f"these folders belong to different clusters ({listed}): name only those of one")
    backups = {backup_identity.stored_in(folder.reader.log.named): folder.summary.folder for folder in opened}
    if len(backups.keys() - {""}) > 1:
        listed = ", ".join(f"{folder} from {backup}" for backup, folder in backups.items() if backup)
        raise Fatal(
            Exit.USAGE, f"these folders were restored from different backups ({listed}): name only those of one"
        )
    return opened


def _open_tables(folder: Path, stack: ExitStack, damage: str, *, needs_owner: bool) -> _Folder | None:
    """Open a folder without its log. Return None if its tables are unreadable too.

    The log names the folder's cluster. Tables of an unknown cluster must not be combined with another folder's log.
    """
    with suppress(StorageError):
        stack.enter_context(data_folders.keep_owner(folder))
        member = member_file.salvage(folder, "")
        reader = stack.enter_context(closing(TablesReader(folder)))
        if reader.value("applied_term") is None or (member is None and needs_owner):
            return None
        unknown = identity.new(f"unknown-{xxh3_64_hexdigest(reader.value(MEMBERSHIP) or b'')[:8]}", folder.name)
        owner = unknown if member is None else member.identity
        return _Folder(recovery.summarize_tables(reader, owner, damage), reader)
    return None


def _preference(folder: _Folder) -> tuple[bool, bool, int]:
    applied = 0
    with suppress(EnvironmentDamaged):
        applied = folder.reader.applied()
    return bool(folder.summary.exclusion), bool(folder.summary.damage), -applied


def _write_from(source: _Folder, folders: list[_Folder], work: Path, file: Path, warnings: list[str]) -> OfflineBackup:
    with closing(Database(work)) as database:
        try:
            applied = source.reader.applied()
            term = _applied_term(source.reader, applied)
            tails = [_tail(folder, applied, term) for folder in (source, *folders)]
            tail = max(tails, key=lambda found: found.end)
            _check_not_voided(source, applied, tail)
            _copy_tables(source, database, applied, term)
        except EnvironmentDamaged as error:
            raise _Unusable(str(error)) from error
        failed = Replay(database, tail.read, tail.voided).run()
        head = snapshot.write(database, file, source.summary.identity.cluster_id)
    newest = max((folder.summary for folder in folders), key=lambda summary: summary.last_log_position)
    if newest.last_log_position > tail.end:
        warnings.append(
            f"the log of {newest.folder} goes on to entry {newest.last_index:,}, but could not be replayed beyond "
            f"entry {tail.end[1]:,}: acknowledged changes may be missing"
        )
    later = () if failed is None else tail.read(failed.index + 1)
    has_log = not isinstance(tail.folder.reader, TablesReader)
    minority_warnings = _missing_majority(newest, folders)
    return OfflineBackup(
        head,
        source.summary.folder,
        tail.folder.summary.folder,
        newest.last_index,
        tail.voided,
        failed,
        sum(len(entries.decode(content, 1)[1]) for content, _, _ in later if content[:1] == REGULAR),
        warnings + minority_warnings,
        has_log=has_log,
        is_log_complete=has_log and tail.folder.reader.log.damage is None and newest.last_log_position <= tail.end,
        has_majority=not minority_warnings,
    )


def _applied_term(reader: FolderReader, applied: int) -> int:
    """Return the term of the last applied entry. Format 1 stores it only in the log."""
    if (stored := reader.value("applied_term")) is not None:
        return from_u64(stored)
    return reader.log.entries(applied, 0, 1)[0][2] if reader.log.first <= applied <= reader.log.last else 0


def _tail(folder: _Folder, applied: int, term: int) -> _Tail:
    """Return what the folder's log adds to tables that end with the entry (`term`, `applied`).

    It adds nothing if it has another entry at that index, or has been compacted beyond it.
    """
    log = folder.reader.log
    end = (term, applied)
    voided = list[range]()
    if log.first <= applied + 1:
        with suppress(EnvironmentDamaged):
            for content, index, entry_term in _entries(folder.reader, max(applied, log.first), log.last):
                if index == applied and entry_term != term:
                    break
                voided += promises.voided_ranges([(index, content)])
                end = entry_term, index
    return _Tail(folder, end, voided)


def _check_not_voided(source: _Folder, applied: int, tail: _Tail) -> None:
    """Raise _Unusable if the node has applied an entry that the others voided, which a person can force."""
    promised = {promise.index for promise in promises.stored(source.reader.log.named)}
    for skipped in tail.voided:
        if applied in skipped and skipped.start not in promised:
            raise _Unusable(f"they include entry {skipped.start:,}, which the cluster has voided")


def _entries(reader: FolderReader, first: int, last: int) -> Iterator[Entry]:
    while first <= last:
        chunk = reader.log.entries(first, _READ_BYTES, min(_READ_ENTRIES, last + 1 - first))
        yield from chunk
        first += len(chunk)


def _copy_tables(source: _Folder, database: Database, applied: int, term: int) -> None:
    """Copy the tables, and verify each checksum. Raises EnvironmentDamaged."""
    reader = source.reader
    configuration = source.summary.configuration
    with reader.begin_read() as txn:
        for _, chunk in digest.pack_chunks(reader.records, txn, chunk_bytes=_COPY_BYTES):
            with database.begin_write() as writing:
                database.records.add(writing, digest.unpack_chunk(chunk), append=True)
    values = {"applied": u64(applied), "applied_term": u64(term), "clocks": reader.value("clocks")}
    # The members' folders tell whether a later backup continues this one.
    values[MEMBERSHIP] = None if configuration is None else Memberships((applied, configuration)).encode()
    checkpoint.write(database, Checkpoint({name: value for name, value in values.items() if value}))


def _missing_majority(newest: FolderSummary, folders: list[_Folder]) -> list[str]:
    """Return a warning unless the intact folders are a majority of the voters, and so have every committed entry."""
    if newest.configuration is None:
        return []
    voters = set(newest.configuration.voters)
    intact = {folder.summary.identity.node_id for folder in folders if not folder.summary.unusable_reason}
    missing = voters - intact
    if 2 * len(missing) < len(voters):
        return []
    warning = "without intact folders of a majority, acknowledged changes may be missing"
    absent = sorted(voters - {folder.summary.identity.node_id for folder in folders})
    return [f"{warning}: add the data folders of {', '.join(absent)}" if absent else warning]
