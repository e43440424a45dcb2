"""`Environment` opens a node's data folder: it takes the lock, and opens the tables in LMDB and the Raft log next to
them.

A new log takes effect when it is durable and LMDB refers to it (see `log_location`). So a crash leaves either the old
state or the new one.

Invariant: the log has the entry at the applied index and all later entries. Nothing is deleted that may be the only
copy.
"""

import fcntl
import os
import shutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import lmdb

from raftq.storage import checkpoint, format1_migration, log_location, open_files
from raftq.storage.checkpoint import Checkpoint
from raftq.storage.database import DATA, FORMAT_VERSION, LOCK, Database, from_u64, u64
from raftq.storage.errors import EnvironmentBusy, commit_failure, open_failure
from raftq.storage.format1_migration import Format1Log
from raftq.storage.fsync import create_folder, sync_folder
from raftq.storage.log import Log
from raftq.storage.log_format import Record

#: Content of the placeholder entry that begins the log after a snapshot was installed, and stands for all entries that
#: the snapshot replaced. It is a no-op, encoded as the Raft library pysyncobj does.
BOUNDARY = b"\x01"


#: Callback that validates the metadata stored in the log (name -> value, such as term, vote and node identity) when a
#: data folder is opened.
Accept = Callable[[dict[str, bytes]], object]


class Environment(Database):
    """An open, locked data folder.

    Raises StorageError (EnvironmentBusy, -Damaged, -Unusable, StorageFailed) if the folder cannot be opened.
    """

    def __init__(self, folder: Path, *, map_bytes: int | None = None, accept: Accept | None = None) -> None:
        """`accept` is called with the log's metadata values before anything in the folder changes.

        It may raise to refuse the folder.
        """
        self._accept = accept
        #: A descriptor of the data file that LMDB has open.
        self._data_file: int | None = None
        #: Directory for a snapshot's database that will replace this one. Leftovers of an interrupted installation are
        #: deleted.
        self.incoming = folder / "incoming"
        try:
            create_folder(folder)
            self._lock = lock_folder(folder)
        except OSError as exc:
            raise open_failure(folder, exc) from exc
        try:
            super().__init__(folder, map_bytes=map_bytes)
        except BaseException:
            os.close(self._lock)
            raise
        self._accept = None

    def _after_open(self) -> None:
        if self.format == 1:
            self._convert()
        elif log_location.find(self) is None:
            _log, names = self._prepare_log(1)
            checkpoint.write(self, Checkpoint(names))
        self._open_log()
        # Upgrading from format 2 or 3 only changes the version number. Existing data stays as it is, and only new log
        # segments and large values are written in the new format.
        if self.format in (2, 3):
            checkpoint.write(self, Checkpoint({"format": u64(FORMAT_VERSION)}))
        discard(self.incoming)
        sync_folder(self.folder)
        self._data_file = os.open(self.folder / DATA, os.O_RDONLY | os.O_CLOEXEC)

    def close(self) -> None:
        """Close the log and LMDB, and release the lock. The caller must first close all readers and writers."""
        self.log.close()
        super().close()
        self._close_data_file()
        os.close(self._lock)

    def _close_data_file(self) -> None:
        descriptor = self._data_file
        self._data_file = None
        if descriptor is not None:
            os.close(descriptor)

    # Deleted files. Measurements use descriptors, so that checkpoints and backups work without the folder.

    def lost_file(self) -> Path | None:
        """Return a path that no longer leads to its open file, or None. Raises OSError.

        Any thread may call this. One result can be wrong if another thread is just replacing that file.
        """
        descriptor = self._data_file
        if descriptor is None:
            return None
        if open_files.is_lost(self.folder / DATA, descriptor):
            return self.folder / DATA
        return self.log.lost_file()

    def _file_system(self) -> os.statvfs_result:
        return os.statvfs(self._lock)

    def _file(self) -> os.stat_result:
        descriptor = self._data_file
        return super()._file() if descriptor is None else os.fstat(descriptor)

    def reclaim(self, reserve_bytes: int) -> None:
        """Free pages are found through the file's path, so that path must not lead to another database."""
        with suppress(OSError):
            if self.lost_file() == self.folder / DATA:
                return
        with suppress(FileNotFoundError):
            super().reclaim(reserve_bytes)

    # The log

    def _new_log(self, folder: Path, seed: int) -> Log:
        return Log(folder, seed)

    def _open_log(self) -> None:
        location = log_location.find(self)
        assert location is not None
        path, seed = location
        if path.suffix == log_location.PART:  # a crash interrupted the installation of this log before the rename
            path = path.rename(path.with_suffix(""))
            sync_folder(self.folder)
        self.log = self._new_log(path, seed)
        if self._accept is not None:
            self._accept(self.log.named)
        log_location.check(self, self.log)
        self.log.recover()
        for leftover in self.folder.glob("log.*"):
            if leftover != path and log_location.number_of(leftover) is not None:
                shutil.rmtree(leftover)

    def _prepare_log(self, number: int) -> tuple[Log, dict[str, bytes]]:
        """Create an empty log in `log.<number>.part/`.

        Return the log, and the values (its number and checksum seed) to store in LMDB's `meta` table to make it the
        current log.
        """
        part = self.folder / f"log.{number}{log_location.PART}"
        shutil.rmtree(part, ignore_errors=True)
        part.mkdir(mode=0o700)
        sync_folder(self.folder)
        seed = int.from_bytes(os.urandom(8))
        return self._new_log(part, seed), {"log": u64(number), "seed": u64(seed)}

    def _convert(self) -> None:
        """Migrate a data folder of format 1 by moving its log out of LMDB."""
        log_location.find(self)
        old = Format1Log(self)
        if self._accept is not None:
            self._accept(old.named)
        log, names = self._prepare_log(1)
        format1_migration.copy_log(self, old, log)
        log.close()
        log_location.check(self, log)
        format1_migration.finish(self, names)

    def append(self, named: dict[str, bytes], entries: Sequence[tuple[int, bytes]] = ()) -> None:
        """Append metadata values and (term, command) entries to the log. For offline tools: no node may be running on
        the folder.

        Raises StorageError.
        """
        try:
            self.log.append(Record(self.log.last + 1, list(entries), named))
        except OSError as exc:
            raise commit_failure(self.folder, exc) from exc

    # Installing a snapshot

    def install(
        self,
        incoming: Path,
        values: dict[str, bytes],
        boundary: tuple[int, int],
        *,
        named: dict[str, bytes] | None = None,
        entries: Sequence[tuple[int, bytes]] = (),
    ) -> None:
        """Replace the tables with the snapshot's tables in the directory `incoming`, and the log with a new one.

        `values` are written to the new database's `meta` table. The new log starts with an entry at `boundary` (index,
        term), followed by `entries`. It inherits the old log's metadata, overridden by `named`.

        Close all readers and writers first. A crash at any point leaves either the complete old state or the complete
        new one. Raises StorageError, after which the process must exit.
        """
        index, term = boundary
        assert from_u64(values["applied"]) == index, "the tables and the boundary have different indexes"
        assert not self._has_open_reader(), "a read transaction is still open"
        carried_over = self.log.named | (named or {})
        try:
            names = self._install_log(Record(index, [(term, BOUNDARY), *entries], carried_over, index))
            self._install_complete(incoming, values | names | {"applied_term": u64(term)})
            self._install_close()
            self._install_rename(incoming)
            self._install_sync(incoming)
            self._install_open()
        except (OSError, lmdb.Error) as exc:
            raise commit_failure(self.folder, exc, "installing a snapshot") from exc

    # The steps of `install`. They are separate methods so that the simulator can crash a node between them.

    def _install_log(self, record: Record) -> dict[str, bytes]:
        log, names = self._prepare_log(int(self.log.folder.suffix[1:]) + 1)
        log.append(record)
        log.close()
        return names

    def _install_complete(self, incoming: Path, values: dict[str, bytes]) -> None:
        database = Database(incoming)
        try:
            checkpoint.write(database, Checkpoint(values))
        finally:
            database.close()

    def _install_close(self) -> None:
        """Close the log and LMDB. The data folder stays locked."""
        self.log.close()
        self._lmdb.close()
        self._close_data_file()

    def _install_rename(self, incoming: Path) -> None:
        """Move the new data file into place. This rename is the atomic switch to the new state.

        LMDB's lock file is deleted, because it has the transaction ids of the old database.
        """
        (self.folder / LOCK).unlink(missing_ok=True)
        (incoming / DATA).rename(self.folder / DATA)

    def _install_sync(self, incoming: Path) -> None:
        sync_folder(self.folder)
        sync_folder(incoming)

    def _install_open(self) -> None:
        self._open()

    def _has_open_reader(self) -> bool:
        """Return whether any thread of this process has an open read transaction."""
        readers = [line.split() for line in self._lmdb.readers().splitlines()[1:]]
        return any(pid == str(os.getpid()) and txn != "-" for pid, _thread, txn in readers)

    def used_bytes(self) -> int:
        return super().used_bytes() + self.log.disk_bytes()


def discard(folder: Path) -> None:
    """Delete the LMDB files and logs in a directory, and the directory itself if nothing else is in it."""
    if folder.is_dir():
        (folder / DATA).unlink(missing_ok=True)
        (folder / LOCK).unlink(missing_ok=True)
        for log in folder.glob("log.*"):
            if log_location.number_of(log) is not None:
                shutil.rmtree(log)
        with suppress(OSError):  # the directory has other files
            folder.rmdir()


def lock_folder(folder: Path, *, shared: bool = False) -> int:
    """Lock the data folder until the returned descriptor is closed. LMDB alone would let a second process write.

    Raises OSError and EnvironmentBusy.
    """
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError as exc:
        os.close(descriptor)
        raise EnvironmentBusy(f"{folder} is open in another process: stop that one first") from exc
    except OSError:
        os.close(descriptor)
        raise
    return descriptor
