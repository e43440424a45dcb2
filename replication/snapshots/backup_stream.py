"""A backup that is generated from the tables while it is read, and so needs no file.

Invariant: the read transaction is closed once, and never while a thread uses it. The node can close it at any time,
without the help of the backup's reader.
"""

import asyncio
from collections.abc import Callable, Iterator
from typing import Final

from raftq.common.shielding import shield
from raftq.replication.long_read import LongRead
from raftq.replication.network.snapshot_transfer import Interrupted, ThreadTasks
from raftq.storage.environment import Environment
from raftq.storage.errors import EnvironmentDamaged
from raftq.storage.snapshot import SnapshotContent, SnapshotError

STOPPING: Final = "the node stops, or installs a snapshot"
#: A reader is stalled while it is more than `_PAUSE_SECONDS_MAX` behind this rate.
_BYTES_PER_SECOND_MIN: Final = 1 << 20
_PAUSE_SECONDS_MAX: Final = 5.0


class BackupStream:
    """Implements `api.interfaces.Backup`. Call `tick` regularly, and `close` at the end."""

    def __init__(
        self,
        environment: Environment,
        cluster_id: str,
        reserve_bytes: int,
        threads: ThreadTasks,
        on_damage: Callable[[BaseException], None],
    ) -> None:
        """Raises EnvironmentDamaged."""
        self._threads = threads
        self._on_damage = on_damage
        self._long_read = LongRead(environment, reserve_bytes)
        self._txn = environment.begin_read()
        try:
            content = SnapshotContent(environment, self._txn, cluster_id)
        except BaseException:
            self._txn.abort()
            raise
        self.index = content.head.index
        self.cluster_id = cluster_id
        #: None unless `measure` was called.
        self.size_bytes: int | None = None
        self._environment = environment
        self._parts = content.parts()
        self._is_reading = False
        self._close_reason: str | None = None
        #: The reader is stalled when this reaches 0. Time uses it up, and reading refills it.
        self._credit_seconds = _PAUSE_SECONDS_MAX
        self._ticked_at: float | None = None

    @property
    def is_closed(self) -> bool:
        return self._close_reason is not None

    async def measure(self) -> None:
        """Set `size_bytes`, by generating the whole backup once. Call it before `read`. Raises SnapshotError."""
        size_bytes = 0
        while part := await self.read():
            size_bytes += len(part)
        self.size_bytes = size_bytes
        self._parts = self._parts_again()

    def _parts_again(self) -> Iterator[tuple[bytes | None, bytes]]:
        """As a generator, this uses the transaction only within `read`, which keeps it open."""
        yield from SnapshotContent(self._environment, self._txn, self.cluster_id).parts()

    async def read(self) -> bytes:
        """Return the next part of the snapshot file, or empty bytes at its end. Raises SnapshotError."""
        if self._close_reason is not None:
            raise SnapshotError(self._close_reason)
        assert not self._is_reading
        self._is_reading = True
        part = await shield(self._threads.track(self._read_in_thread()))
        self._credit_seconds = min(self._credit_seconds + len(part) / _BYTES_PER_SECOND_MIN, _PAUSE_SECONDS_MAX)
        return part

    async def _read_in_thread(self) -> bytes:
        try:
            self._threads.check()
            return (await asyncio.to_thread(next, self._parts, (None, b"")))[1]
        except Interrupted:
            raise SnapshotError(STOPPING) from None
        except EnvironmentDamaged as error:
            self._on_damage(error)
            raise SnapshotError("its data is damaged") from error
        finally:
            self._is_reading = False
            if self.is_closed:
                self._txn.abort()

    def tick(self, now: float) -> None:
        """Stop the backup if the disk needs the pages that it keeps."""
        if self._ticked_at is not None:
            self._credit_seconds = max(self._credit_seconds - (now - self._ticked_at), 0)
        self._ticked_at = now
        if self._long_read.exhausts_disk():
            self.close("the freed pages that it keeps would fill the disk")
        elif not self._credit_seconds and self._long_read.should_yield():
            self.close("it is read too slowly, and the disk needs the freed pages that it keeps")

    def close(self, reason: str = "the backup is closed") -> None:
        if not self.is_closed:
            self._close_reason = reason
            if not self._is_reading:
                self._txn.abort()
