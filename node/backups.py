"""Creates backups of a running node, for `GET /v1/cluster/snapshot`.

This module owns the temporary file that a backup is written to and streamed from. Invariant: there is at most one such
file, and none is left on the disk. The file is unlinked before it is streamed, and the next start deletes any leftover
of a crash.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import BinaryIO

from raftq.api.interfaces import BackupRefused
from raftq.storage.errors import StorageError
from raftq.storage.snapshot import PART, SnapshotError, SnapshotHead

_CHUNK_BYTES = 256 * 1024


class FileBackup:
    """A backup that is streamed from an open snapshot file. Implements `api.interfaces.Backup`."""

    def __init__(self, file: BinaryIO, head: SnapshotHead) -> None:
        self._file = file
        self.index, self.cluster_id = head.index, head.cluster_id
        self.size_bytes = file.seek(0, 2)
        file.seek(0)

    async def read(self) -> bytes:
        return await asyncio.to_thread(self._file.read, _CHUNK_BYTES)


class Backups:
    """Creates one backup at a time.

    `write` writes a snapshot to a path (`RaftReplica.backup`). `spare_bytes` returns the disk space that would be left
    after a backup: the free space, minus the size of the data, minus the setting `disk_reserve_bytes`.
    """

    def __init__(
        self, folder: Path, write: Callable[[Path], Awaitable[SnapshotHead]], spare_bytes: Callable[[], int]
    ) -> None:
        self._path = folder / "snapshots" / "backup.snapshot"
        self._write, self._spare_bytes = write, spare_bytes
        self._busy = False
        for leftover in (self._path, self._path.with_name(self._path.name + PART)):
            leftover.unlink(missing_ok=True)

    @asynccontextmanager
    async def backup(self) -> AsyncIterator[FileBackup]:
        """Create a backup and yield it for streaming. Raises BackupRefused."""
        if self._busy:
            raise BackupRefused("this node is already making a backup: wait, or ask another node")
        self._busy = True
        try:
            head, file = await self._create_snapshot()
            with file:
                yield FileBackup(file, head)
        finally:
            self._busy = False

    async def _create_snapshot(self) -> tuple[SnapshotHead, BinaryIO]:
        try:
            if self._spare_bytes() < 0:
                folder = self._path.parent.parent
                raise BackupRefused(
                    f"the disk of {folder} has not enough space for a backup: free some, or ask another node"
                )
            self._path.parent.mkdir(mode=0o700, exist_ok=True)
            head = await self._write(self._path)
            file = self._path.open("rb")
            self._path.unlink()
        except (OSError, StorageError, SnapshotError) as error:
            raise BackupRefused(f"this node cannot make a backup ({error}): ask another node") from error
        return head, file
