"""Creates backups of a running node, for `GET /v1/cluster/snapshot`.

A backup is streamed from the tables, or written to a temporary file first if the client needs to know its size. A node
that has lost its data folder reads the tables twice instead, because the system's temporary folder may be in memory.

Invariant: there is at most one such file, and none is left on the disk. The file is unlinked before it is sent, and the
next start deletes any leftover of a crash.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from pathlib import Path
from typing import BinaryIO

from raftq.api.interfaces import Backup, BackupRefused
from raftq.replication.snapshots.backup_stream import BackupStream
from raftq.storage.errors import StorageError
from raftq.storage.snapshot import PART, SnapshotError, SnapshotHead

_CHUNK_BYTES = 256 * 1024


class FileBackup:
    """A backup that is streamed from an open snapshot file. Implements `api.interfaces.Backup`."""

    def __init__(self, file: BinaryIO, head: SnapshotHead) -> None:
        self._file = file
        self.index = head.index
        self.cluster_id = head.cluster_id
        self.size_bytes = file.seek(0, 2)
        file.seek(0)

    async def read(self) -> bytes:
        return await asyncio.to_thread(self._file.read, _CHUNK_BYTES)


class Backups:
    """Creates one backup at a time.

    `write` writes a snapshot to a path (`RaftReplica.backup`), and `stream` begins one without a file. `spare_bytes`
    returns the disk space that would be left after writing the file: the free space, minus the size of the data, minus
    the setting `disk_reserve_bytes`.
    """

    def __init__(
        self,
        folder: Path,
        write: Callable[[Path], Awaitable[SnapshotHead]],
        stream: Callable[[], Awaitable[BackupStream]],
        spare_bytes: Callable[[], int],
    ) -> None:
        self._path = folder / "snapshots" / "backup.snapshot"
        self._write = write
        self._stream = stream
        self._spare_bytes = spare_bytes
        self._busy = False
        for leftover in (self._path, self._path.with_name(self._path.name + PART)):
            leftover.unlink(missing_ok=True)

    @asynccontextmanager
    async def backup(self, *, streamed: bool = False, has_folder: bool = True) -> AsyncIterator[Backup]:
        """Create a backup and yield it for reading. Raises BackupRefused.

        has_folder: False if the data folder may have been deleted.
        """
        if self._busy:
            raise BackupRefused("this node is already making a backup: wait, or ask another node")
        self._busy = True
        try:
            if streamed or not has_folder:
                with _errors_as_refusal():
                    stream = await self._stream()
                with closing(stream):
                    if not streamed:
                        with _errors_as_refusal():
                            await stream.measure()
                    yield stream
            else:
                head, file = await self._create_snapshot()
                with file:
                    yield FileBackup(file, head)
        finally:
            self._busy = False

    async def _create_snapshot(self) -> tuple[SnapshotHead, BinaryIO]:
        with _errors_as_refusal():
            if self._spare_bytes() < 0:
                raise BackupRefused(
                    f"the disk of {self._path.parent.parent} has not enough space for a backup: free some, ask another "
                    "node, or use raftq backup of this release, which needs no space on the node"
                )
            self._path.parent.mkdir(mode=0o700, exist_ok=True)
            head = await self._write(self._path)
            file = self._path.open("rb")
            self._path.unlink()
        return head, file


@contextmanager
def _errors_as_refusal() -> Iterator[None]:
    try:
        yield
    except (OSError, StorageError, SnapshotError) as error:
        raise BackupRefused(f"this node cannot make a backup ({error}): ask another node") from error
