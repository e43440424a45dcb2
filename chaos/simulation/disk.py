"""Simulates a machine's disk: real data folders in memory, whose writes take simulated time and can fail or be torn.

The writer threads run between the steps of the event loop, and in the middle of them.

- An LMDB transaction is filled first and committed a little later. After a crash in between, LMDB has written some or
  all of its pages, and some or none of the obsolete log segments are deleted.
- A log record is written first and synced a little later. After a crash in between, the record may or may not exist.
  After a power cut, any of its sectors may be missing, even at a later power cut if nothing has synced the record
  since.
- A power cut may also undo the rename that installs a snapshot, and then the deletion of the old log.
- A crash after the commit or the sync leaves the data durable although no response was sent.
- A failed write makes the node exit. The data is either lost or written after all, as with a real I/O error.
"""

import os
import re
import shutil
import tempfile
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, cast

import msgspec

from raftq.replication.peer_messages import PeerMessage
from raftq.storage import log_format
from raftq.storage.checkpoint import Checkpoint, fill
from raftq.storage.database import DATA
from raftq.storage.environment import Environment
from raftq.storage.errors import StorageError, StorageFailed
from raftq.storage.log import Log
from raftq.storage.log_format import SECTOR, Record
from raftq.storage.writer_thread import Done

if TYPE_CHECKING:
    from raftq.storage.tables_reader import Transaction

MAP_BYTES: Final = 1 << 30
FREE_BYTES: Final = 1 << 40
_PREFIX: Final = "raftq-simulation-"
_NAME: Final = re.compile(_PREFIX.encode() + rb"\d{8}-.{8}", re.DOTALL)

#: Points at which a crash can be injected: before a write, after it, and once it is durable; before a message is sent;
#: and between the steps of installing a snapshot.
CrashPoint = Literal[
    "log begin", "log written", "log durable", "tables begin", "tables written", "tables durable", "send", "install"
]


class UnsyncedRange(NamedTuple):
    """A byte range of a file that was written but not synced, so a power cut may undo the write."""

    path: Path
    inode: int
    offset: int
    end: int
    #: Content of the range before the write. If it is shorter than the range, the rest was zeros.
    before: bytes = b""

    def undo(self, keep: Callable[[], bool]) -> None:
        """Restore the previous content of each sector, except where `keep` returns True."""
        if self.path.exists() and self.path.stat().st_ino == self.inode:
            with self.path.open("r+b") as file:
                edges = [self.offset, *range(-(-(self.offset + 1) // SECTOR) * SECTOR, self.end, SECTOR), self.end]
                for low, high in pairwise(edges):
                    if not keep():
                        file.seek(low)
                        file.write(self.before[low - self.offset : high - self.offset].ljust(high - low, b"\0"))


class UnsyncedRename(NamedTuple):
    """The rename that replaced the LMDB file with a snapshot's.

    A power cut may undo it until the data folder is synced.
    """

    old: Path
    tables: Path
    incoming: Path

    def undo(self) -> None:
        self.tables.rename(self.incoming)
        self.old.rename(self.tables)


class UnsyncedDeletion(NamedTuple):
    """A deleted folder, with a backup copy.

    A power cut may bring back any of its files until the parent folder is synced.
    """

    copy: Path
    folder: Path

    def undo(self, keep: Callable[[], bool]) -> None:
        for file in sorted(self.copy.iterdir()):
            if keep():
                file.unlink()
        self.copy.rename(self.folder)


class Disk(msgspec.Struct):
    """State of a simulated machine's disk, which survives restarts of the node's process."""

    #: Shortest and longest duration of a commit. Durations near the longest are rare.
    seconds_min: float
    seconds_max: float
    slow: float = 1.0
    #: Free disk space, before the size of the Raft log is subtracted.
    free_bytes: int = FREE_BYTES
    #: Size of each segment file of the Raft log.
    segment_bytes: int = 16_384
    #: Makes the next commit report an I/O error, with its data "lost" or "written" anyway. None: the commit succeeds.
    failure: Literal["lost", "written"] | None = None
    #: Extra seconds for which the next commit hangs.
    hang: float = 0.0
    unsynced: list[UnsyncedRange] = []
    replaced: UnsyncedRename | None = None
    deleted: UnsyncedDeletion | None = None
    #: The commit index in the last log record that was synced.
    synced_commit: int = 0

    def commit_seconds(self, rng: Random) -> float:
        spread = rng.random()
        seconds = self.seconds_min + (self.seconds_max - self.seconds_min) * spread**6
        hang = self.hang
        self.hang = 0.0
        return seconds * self.slow + hang

    def sync(self, file: int) -> None:
        self.mark_synced(os.fstat(file).st_ino)

    def mark_synced(self, inode: int) -> None:
        """Record that the file with this inode was synced, so a power cut no longer undoes its writes."""
        self.unsynced = [unsynced for unsynced in self.unsynced if unsynced.inode != inode]

    def cut_power(self, rng: Random) -> None:
        chance = rng.random()
        for unsynced in self.unsynced:
            unsynced.undo(lambda: rng.random() < chance)
        self.unsynced = []
        if self.replaced is not None and rng.random() >= chance:
            self.replaced.undo()
        self.replaced = None
        if self.deleted is not None:
            self.deleted.undo(lambda: rng.random() < chance)
        self.deleted = None


class Process:
    """Callbacks from the simulated disk and network to a node's process.

    `reach_crash_point` raises Crashed to inject a crash.
    """

    def reach_crash_point(self, point: CrashPoint) -> None:
        raise NotImplementedError

    def sent(self, target: str, message: PeerMessage) -> None:
        """Called just before the process sends a message to the peer `target`."""
        raise NotImplementedError

    def defer_if_paused(self, retry: Callable[[], None]) -> bool:
        """Return whether the process is paused. If it is, `retry` is called when the process resumes."""
        raise NotImplementedError

    def run_in_thread(self, seconds: float, call: Callable[[], None]) -> None:
        """Run `call` in about `seconds`, as if on a thread other than the event loop's."""
        raise NotImplementedError


class SimLog(Log):
    """The real log, which also reports written and synced byte ranges to the simulated `Disk`."""

    def __init__(self, folder: Path, seed: int, disk: Disk) -> None:
        self._disk = disk
        super().__init__(folder, seed, segment_bytes=disk.segment_bytes, sync=disk.sync)

    def write(self, record: Record) -> None:
        segment = self._segments[-1:]
        offset = self._end
        super().write(record)
        if self._segments[-1:] != segment:
            offset = 0
        assert self._file is not None
        self._disk.unsynced.append(
            UnsyncedRange(self._segments[-1].path, os.fstat(self._file).st_ino, offset, self._end)
        )

    def close_on_exit(self) -> None:
        """Close the log file without syncing it, as the kernel does when the process dies."""
        if self._file is not None:
            os.close(self._file)
            self._file = None


class SimEnvironment(Environment):
    log: SimLog

    def __init__(self, folder: Path, disk: Disk, process: Process) -> None:
        self.disk = disk
        self.process = process
        super().__init__(folder, map_bytes=MAP_BYTES)
        # Opening syncs the data folder, so earlier renames and deletions are durable now.
        self.disk.replaced = self.disk.deleted = None

    def _new_log(self, folder: Path, seed: int) -> SimLog:
        return SimLog(folder, seed, self.disk)

    def meta_pages(self) -> UnsyncedRange:
        """Return the current content of LMDB's two meta pages (the file's first pages, which record the latest
        commits), so that a simulated power cut can undo a later write to them.
        """
        data = self.folder / DATA
        end = 2 * self._page_bytes
        with data.open("rb") as file:
            return UnsyncedRange(data, os.fstat(file.fileno()).st_ino, 0, end, file.read(end))

    def commit(self, txn: Transaction) -> None:
        """Commit as LMDB does: write and sync the data pages, then write a meta page, and sync it unless LMDB's flags
        disable that.
        """
        flags = self._lmdb.flags()
        metas = [] if flags["sync"] and flags["metasync"] else [self.meta_pages()]
        txn.commit()
        self.disk.mark_synced(os.stat(f"{self.folder}/{DATA}").st_ino)  # noqa: PTH116 - pathlib takes much longer
        self.disk.unsynced += metas

    def free_bytes(self) -> int:
        return max(self.disk.free_bytes - self.log.used_bytes, 0)

    @property
    def reusable_bytes(self) -> int:
        """Always 0, so that the size of the real LMDB file cannot affect a deterministic run."""
        return 0

    @property
    def freed_bytes(self) -> int:
        """Always 0, for the same reason."""
        return 0

    def kept_bytes(self) -> int:
        """Always 0, for the same reason."""
        return 0

    def missing_bytes(self, reserve_bytes: int) -> int:
        """Ignore the size of the real LMDB file, for the same reason."""
        return max(4 * reserve_bytes - self.free_bytes(), 0)

    def _install_complete(self, incoming: Path, values: dict[str, bytes]) -> None:
        self.process.reach_crash_point("install")
        super()._install_complete(incoming, values)

    def _install_close(self) -> None:
        self.process.reach_crash_point("install")
        super()._install_close()

    def _install_rename(self, incoming: Path) -> None:
        self.process.reach_crash_point("install")
        old = self.folder.with_suffix(".replaced")
        old.unlink(missing_ok=True)
        old.hardlink_to(self.folder / DATA)
        super()._install_rename(incoming)
        self.disk.replaced = UnsyncedRename(old, self.folder / DATA, incoming / DATA)

    def _install_sync(self, incoming: Path) -> None:
        self.process.reach_crash_point("install")
        super()._install_sync(incoming)
        self.disk.replaced = None

    def _install_open(self) -> None:
        self.process.reach_crash_point("install")
        copy = self.folder.with_suffix(".deleted")
        log = self.log.folder
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(log, copy, copy_function=os.link)
        super()._install_open()
        self.disk.deleted = UnsyncedDeletion(copy, log)
        self.process.reach_crash_point("install")
        self.disk.deleted = None


class _PendingWrite(NamedTuple):
    """A write that has started but is not durable yet, with a callback for each way in which it can end."""

    finish: Callable[[], None]
    #: Called if the write fails with an I/O error and its data is lost.
    undo: Callable[[], None]
    #: Called if the process dies during the write.
    stop: Callable[[], None]


class SimWriter[Item]:
    """Simulates a storage writer thread, which runs between two callbacks of the event loop or in the middle of one.

    The function `begin` writes a log record or a checkpoint without making it durable.
    """

    def __init__(
        self,
        environment: SimEnvironment,
        rng: Random,
        what: Literal["log", "tables"],
        begin: Callable[[Item], _PendingWrite],
    ) -> None:
        self._environment = environment
        self._what = what
        self._begin = begin
        self._disk = environment.disk
        self._process = environment.process
        self._dice = rng
        #: `_batch`: (the log record or checkpoint being written, its completion callback), or None while idle.
        #: `_pending`: the write itself, once it has started.
        self._batch: tuple[Item, Done] | None = None
        self._pending: _PendingWrite | None = None
        self.failure: StorageError | None = None
        self.written = 0
        self.last_seconds = 0.0

    def submit(self, batch: Item, done: Done) -> None:
        assert self._batch is None, "the last batch is still being written"
        self._batch = (batch, done)
        self._process.run_in_thread(self._dice.random() * 1e-4, self._write)

    def close(self) -> None:
        """Finish writing the current batch, without a simulated delay."""
        self._write()
        self._finish_write()

    def abandon(self) -> None:
        """Called when the process has died. A write in progress may survive fully, in part, or not at all."""
        if self._pending is not None:
            self._pending.stop()
        self._batch = self._pending = None

    def _write(self) -> None:
        if self._batch is None or self._pending is not None or self._process.defer_if_paused(self._write):
            return
        self._reach_crash_point("begin")
        self.last_seconds = self._disk.commit_seconds(self._dice)
        try:
            if self.failure is not None:
                raise self.failure
            self._pending = self._begin(self._batch[0])
        except StorageError as error:
            self._complete(error)
            return
        self._reach_crash_point("written")
        self._process.run_in_thread(self.last_seconds, self._finish_write)

    def _finish_write(self) -> None:
        if self._pending is None or self._process.defer_if_paused(self._finish_write):
            return
        pending = self._pending
        self._pending = None
        failure = self._disk.failure
        self._disk.failure = None
        if failure == "lost":
            pending.undo()
        else:
            pending.finish()
            self.written += 1
        if failure is not None:
            self._complete(StorageFailed(f"{self._environment.folder}: commit failed: the disk is full, or broken"))
            return
        self._reach_crash_point("durable")
        self._complete(None)

    def _complete(self, error: StorageError | None) -> None:
        assert self._batch is not None
        _, done = self._batch
        self._batch = None
        self.failure = self.failure or error
        done(error)

    def _reach_crash_point(self, stage: Literal["begin", "written", "durable"]) -> None:
        self._process.reach_crash_point(cast("CrashPoint", f"{self._what} {stage}"))


def log_writer(environment: SimEnvironment, rng: Random) -> SimWriter[Record]:
    log = environment.log
    disk = environment.disk

    def begin(record: Record) -> _PendingWrite:
        log.write(record)

        def undo() -> None:
            """Lose the record in half of the cases, as if the process died before writing it.

            Otherwise it stays unsynced in the page cache.
            """
            if rng.random() < 0.5:
                disk.unsynced.pop().undo(lambda: False)

        def finish() -> None:
            log.sync()
            disk.synced_commit = log.committed

        return _PendingWrite(finish, undo, undo)

    return SimWriter(environment, rng, "log", begin)


def table_writer(environment: SimEnvironment, rng: Random) -> SimWriter[Checkpoint]:
    data = environment.folder / DATA

    def begin(checkpoint: Checkpoint) -> _PendingWrite:
        txn = fill(environment, checkpoint)

        def finish() -> None:
            environment.commit(txn)
            log_format.delete(checkpoint.segments)

        def stop() -> None:
            """Simulate a crash during the checkpoint: while writing the data pages or the meta page, or while deleting
            log segments.
            """
            before = data.read_bytes()
            metas = environment.meta_pages()
            environment.commit(txn)
            match rng.choice(("pages", "meta page", "segments")):
                case "pages":
                    metas.undo(lambda: False)
                    pages = UnsyncedRange(data, metas.inode, metas.end, data.stat().st_size, before[metas.end :])
                    pages.undo(lambda: rng.random() < 0.5)
                    os.truncate(data, rng.randint(len(before), pages.end))
                case "meta page":
                    environment.disk.unsynced.append(metas)
                case "segments":
                    log_format.delete(checkpoint.segments[: rng.randint(0, len(checkpoint.segments))])

        return _PendingWrite(finish, txn.abort, stop)

    return SimWriter(environment, rng, "tables", begin)


def folder_in_memory() -> tempfile.TemporaryDirectory[str]:
    """Return a temporary folder for one run's data, in memory if possible.

    Also delete the folders that killed simulators left behind.
    """
    memory = Path("/dev/shm")  # noqa: S108 - a folder of its own is made in it
    where = memory if memory.is_dir() and os.access(memory, os.W_OK) else Path(tempfile.gettempdir())
    for leftover in where.glob(f"{_PREFIX}*"):
        owner = leftover.name.removeprefix(_PREFIX).partition("-")[0]
        if owner.isdecimal() and not _is_alive(int(owner)):
            shutil.rmtree(leftover, ignore_errors=True)
    return tempfile.TemporaryDirectory(prefix=f"{_PREFIX}{os.getpid():08}-", dir=where)


def strip_folder_name(data: bytes) -> bytes:
    """Remove the random name of the run's temporary folder from a message.

    Warnings about the disk contain that name.
    """
    return _NAME.sub(b"", data)


def _is_alive(process: int) -> bool:
    try:
        os.kill(process, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True
