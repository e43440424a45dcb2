"""The disk of a simulated machine: real data folders in memory, whose writes take simulated time and can fail.

The threads of the writers go on between the steps of the event loop, and in the middle of them. A transaction is filled
first and committed a moment later. After a crash in between, LMDB has written some pages or all of them, and some
segments of the log are deleted or none. A record of the log is written first and synced a moment later. After a crash
in between it is there or not. After a power cut any of its sectors may be missing, also later, if nothing has synced it
since. A power cut may also undo the rename that puts a snapshot in place, and then the deletion of the old log. A crash
after the commit or the sync leaves the data durable although no answer was sent. A failed write ends the node; the data
is lost, or written after all, as with a real I/O error.
"""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, NamedTuple, cast

import msgspec

from raftq.storage import log_format
from raftq.storage.checkpoint import Checkpoint, fill
from raftq.storage.database import DATA
from raftq.storage.environment import Environment
from raftq.storage.errors import StorageError, StorageFailed
from raftq.storage.log import Log
from raftq.storage.log_format import SECTOR, Record
from raftq.storage.writer_thread import Done, Item

if TYPE_CHECKING:
    from raftq.storage.tables_reader import Transaction

MAP_BYTES: Final = 1 << 30
FREE_BYTES: Final = 1 << 40
_PREFIX: Final = "raftq-simulation-"
_NAME: Final = re.compile(_PREFIX.encode() + rb"\d{8}-.{8}", re.DOTALL)

#: Moments at which a process can crash: before a write, after it and when it is on disk, before a message leaves, and
#: between the steps of a snapshot's installation.
CrashPoint = Literal[
    "log begin", "log written", "log durable", "tables begin", "tables written", "tables durable", "send", "install"
]


class UnsyncedRange(NamedTuple):
    """A part of a file that a power cut may undo."""

    path: Path
    inode: int
    offset: int
    end: int
    #: Previous content. Zeros follow.
    before: bytes = b""

    def undo(self, keep: Callable[[], bool]) -> None:
        """Let each sector be as it was, unless `keep` returns True."""
        if self.path.exists() and self.path.stat().st_ino == self.inode:
            with self.path.open("r+b") as file:
                edges = [self.offset, *range(-(-(self.offset + 1) // SECTOR) * SECTOR, self.end, SECTOR), self.end]
                for low, high in pairwise(edges):
                    if not keep():
                        file.seek(low)
                        file.write(self.before[low - self.offset : high - self.offset].ljust(high - low, b"\0"))


class UnsyncedRename(NamedTuple):
    """The tables that a snapshot's took the place of. A power cut may undo that until the folder is synced."""

    old: Path
    tables: Path
    incoming: Path

    def undo(self) -> None:
        self.tables.rename(self.incoming)
        self.old.rename(self.tables)


class UnsyncedDeletion(NamedTuple):
    """A folder that was deleted, and a copy. A power cut may bring back any of its files until its parent is synced."""

    copy: Path
    folder: Path

    def undo(self, keep: Callable[[], bool]) -> None:
        for file in sorted(self.copy.iterdir()):
            if keep():
                file.unlink()
        self.copy.rename(self.folder)


class Disk(msgspec.Struct):
    """State of a machine's disk. It outlives the machine's processes."""

    #: Shortest and, rarely, longest duration of a commit.
    seconds_min: float
    seconds_max: float
    slow: float = 1.0
    #: Free disk before the log takes its part.
    free_bytes: int = FREE_BYTES
    #: Size of the segments of the log.
    segment_bytes: int = 16_384
    #: Result of the next commit, if it fails.
    failure: Literal["lost", "written"] | None = None
    #: Additional seconds of the next commit.
    hang: float = 0.0
    unsynced: list[UnsyncedRange] = []
    replaced: UnsyncedRename | None = None
    deleted: UnsyncedDeletion | None = None
    #: The commit index in the last record of the log that was synced.
    synced_commit: int = 0

    def commit_seconds(self, rng: Random) -> float:
        spread = rng.random()
        seconds = self.seconds_min + (self.seconds_max - self.seconds_min) * spread**6
        hang, self.hang = self.hang, 0.0
        return seconds * self.slow + hang

    def sync(self, file: int) -> None:
        self.mark_synced(os.fstat(file).st_ino)

    def mark_synced(self, inode: int) -> None:
        """The file is on disk as it is."""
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
    """How the disk and the network inform their process. `reach` raises Crashed where the process is to crash."""

    def reach_crash_point(self, point: CrashPoint) -> None:
        raise NotImplementedError

    def sent(self, target: str, message: dict[str, Any]) -> None:
        """A message leaves."""
        raise NotImplementedError

    def defer_if_paused(self, retry: Callable[[], None]) -> bool:
        """Return whether the process is paused. If so, `again` is called when it continues."""
        raise NotImplementedError

    def run_in_thread(self, seconds: float, call: Callable[[], None]) -> None:
        """Let another thread than the event loop's `call` in about `seconds`."""
        raise NotImplementedError


class SimLog(Log):
    """The real log. The disk is told what was written and what was synced."""

    def __init__(self, folder: Path, seed: int, disk: Disk) -> None:
        self._disk = disk
        super().__init__(folder, seed, segment_bytes=disk.segment_bytes, sync=disk.sync)

    def write(self, record: Record) -> None:
        segment, offset = self._segments[-1:], self._end
        super().write(record)
        if self._segments[-1:] != segment:
            offset = 0
        assert self._file is not None
        self._disk.unsynced.append(
            UnsyncedRange(self._segments[-1].path, os.fstat(self._file).st_ino, offset, self._end)
        )

    def close_on_exit(self) -> None:
        """Close the file like the kernel when the process is gone."""
        if self._file is not None:
            os.close(self._file)
            self._file = None


class SimEnvironment(Environment):
    log: SimLog

    def __init__(self, folder: Path, disk: Disk, process: Process) -> None:
        self.disk, self.process = disk, process
        super().__init__(folder, map_bytes=MAP_BYTES)
        self.disk.replaced = self.disk.deleted = None  # opening syncs the folder

    def _new_log(self, folder: Path, seed: int) -> SimLog:
        return SimLog(folder, seed, self.disk)

    def meta_pages(self) -> UnsyncedRange:
        """Return the meta pages as they are."""
        data, end = self.folder / DATA, 2 * self._page_bytes
        with data.open("rb") as file:
            return UnsyncedRange(data, os.fstat(file.fileno()).st_ino, 0, end, file.read(end))

    def commit(self, txn: Transaction) -> None:
        """Commit as LMDB does: write and sync the pages, then write a meta page and sync that, unless it has flags that
        prevent it."""
        flags = self._lmdb.flags()
        metas = [] if flags["sync"] and flags["metasync"] else [self.meta_pages()]
        txn.commit()
        self.disk.mark_synced(os.stat(f"{self.folder}/{DATA}").st_ino)  # noqa: PTH116 - pathlib takes much longer
        self.disk.unsynced += metas

    def free_bytes(self) -> int:
        return max(self.disk.free_bytes - self.log.used_bytes, 0)

    @property
    def reusable_bytes(self) -> int:
        """The size of the real file must not decide what a run does."""
        return 0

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
        copy, log = self.folder.with_suffix(".deleted"), self.log.folder
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(log, copy, copy_function=os.link)
        super()._install_open()
        self.disk.deleted = UnsyncedDeletion(copy, log)
        self.process.reach_crash_point("install")
        self.disk.deleted = None


class _PendingWrite(NamedTuple):
    """A write that is not on disk yet."""

    finish: Callable[[], None]
    #: The write fails.
    undo: Callable[[], None]
    #: The process ends during the write.
    stop: Callable[[], None]


class SimWriter(Generic[Item]):
    """A writer whose thread goes on between the steps of the event loop, or in the middle of one.

    `begin` writes a batch, but not durably."""

    def __init__(
        self,
        environment: SimEnvironment,
        rng: Random,
        what: Literal["log", "tables"],
        begin: Callable[[Item], _PendingWrite],
    ) -> None:
        self._environment, self._what, self._begin = environment, what, begin
        self._disk, self._process = environment.disk, environment.process
        self._dice = rng
        #: The current batch, and what was begun of it.
        self._batch: tuple[Item, Done] | None = None
        self._pending: _PendingWrite | None = None
        self.failure: StorageError | None = None
        self.written = 0
        self.last_seconds = 0.0

    def commit(self, batch: Item, done: Done) -> None:
        assert self._batch is None, "the last batch is still being written"
        self._batch = (batch, done)
        self._process.run_in_thread(self._dice.random() * 1e-4, self._write)

    def close(self) -> None:
        """Finish the current batch."""
        self._write()
        self._finish_write()

    def abandon(self) -> None:
        """The process is gone, and what it had begun is undone or not."""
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
        pending, self._pending = self._pending, None
        failure, self._disk.failure = self._disk.failure, None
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
        (_, done), self._batch = self._batch, None
        self.failure = self.failure or error
        done(error)

    def _reach_crash_point(self, stage: Literal["begin", "written", "durable"]) -> None:
        self._process.reach_crash_point(cast("CrashPoint", f"{self._what} {stage}"))


def log_writer(environment: SimEnvironment, rng: Random) -> SimWriter[Record]:
    log, disk = environment.log, environment.disk

    def begin(record: Record) -> _PendingWrite:
        log.write(record)

        def undo() -> None:
            """The process ended before it wrote the record, or after: then that is in the kernel's memory."""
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
            """The process ended while it wrote the pages, the meta page, or while it deleted segments."""
            before, metas = data.read_bytes(), environment.meta_pages()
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
    """Return a folder for the data of one run. Delete folders that killed processes left behind."""
    memory = Path("/dev/shm")  # noqa: S108 - a folder of its own is made in it
    where = memory if memory.is_dir() and os.access(memory, os.W_OK) else Path(tempfile.gettempdir())
    for leftover in where.glob(f"{_PREFIX}*"):
        owner = leftover.name.removeprefix(_PREFIX).partition("-")[0]
        if owner.isdecimal() and not _is_alive(int(owner)):
            shutil.rmtree(leftover, ignore_errors=True)
    return tempfile.TemporaryDirectory(prefix=f"{_PREFIX}{os.getpid():08}-", dir=where)


def strip_folder_name(data: bytes) -> bytes:
    """Return the message without the name of the run's folder, which a warning about the disk contains."""
    return _NAME.sub(b"", data)


def _is_alive(process: int) -> bool:
    try:
        os.kill(process, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True
