"""Writes checkpoints: flushes the state machine's applied changes from memory to LMDB, in a background thread.

Applied changes are buffered in the overlay until a checkpoint flushes them. A crash loses none of them, because the log
has every applied entry: the node replays the entries after the last checkpoint.

Invariants: a checkpoint stores the tables as of one log index, together with that index, and starts only when the log
on disk has reached that index. Only one checkpoint runs at a time.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path

from raftq.replication.clock_and_io_providers import Dependencies
from raftq.replication.replica_config import ReplicaConfig
from raftq.storage.checkpoint import Checkpoint
from raftq.storage.database import u64
from raftq.storage.environment import Environment
from raftq.storage.snapshot import SnapshotError
from raftq.storage.write_overlay import Overlay

_CLOSED = "the node stops, or installs a snapshot: try again"
#: A checkpoint writes dozens of pages, however little has changed. So a node waits longer while a restart would replay
#: fewer entries and bytes than this, which takes a fraction of a second.
QUIET_ENTRIES = 1000
QUIET_BYTES = 2 * 1024 * 1024


class Checkpoints:
    def __init__(
        self,
        config: ReplicaConfig,
        environment: Environment,
        overlay: Overlay,
        dependencies: Dependencies,
        *,
        on_written: Callable[[float], None],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        """`on_written` is called after each checkpoint, with its duration in seconds."""
        self._config = config
        self._environment = environment
        self._overlay = overlay
        self._monotonic = dependencies.monotonic
        self._writer = dependencies.table_writer(environment)
        self._on_written = on_written
        self._on_failure = on_failure
        #: `index` is the last log entry whose changes are in LMDB. `_running_index` is the last entry in the checkpoint
        #: that is being written, or None if there is none.
        self.index = environment.applied()
        self._running_index: int | None = None
        self._started_at = float("-inf")
        self._has_space_until = float("-inf")
        #: Compacted log segments, which the next checkpoint deletes.
        self._segments: list[Path] = []
        #: (log index, future) for each `wait_for` call that waits until a checkpoint includes the index.
        self._waiters: list[tuple[int, asyncio.Future[None]]] = []
        self._closed = False

    def delete_segments_later(self, segments: list[Path]) -> None:
        """Delete these log segments as part of the next checkpoint."""
        self._segments += segments

    def is_due(self, applied: int, *, immediately: bool = False) -> bool:
        """Return whether the next checkpoint should start now. `applied` is the applied index."""
        if self._running_index is not None:
            return False
        if applied == self.index and not self._segments:
            idle = self._monotonic() - self._started_at >= self._config.checkpoint_pause
            return idle and self._environment.bytes_to_reclaim(self._config.disk_reserve_bytes) > 0
        if immediately or self._waiters or self._overlay.pending_bytes > self._config.checkpoint_bytes:
            return True
        elapsed = self._monotonic() - self._started_at
        pause = self._config.checkpoint_pause
        if elapsed < pause:
            return False
        is_overdue = elapsed >= self._config.checkpoint_quiet_factor * pause
        return is_overdue or not self._can_wait(applied)

    def _can_wait(self, applied: int) -> bool:
        """Return whether little has changed, and the disk does not need the space that a checkpoint frees."""
        return (
            applied - self.index < QUIET_ENTRIES
            and self._overlay.pending_bytes < QUIET_BYTES
            and not self._segments
            and self._has_space()
        )

    def _has_space(self) -> bool:
        """Each cycle asks, so a disk with enough space is measured only once in each interval between checkpoints."""
        now = self._monotonic()
        if now >= self._has_space_until:
            if self._environment.missing_bytes(self._config.disk_reserve_bytes):
                return False
            self._has_space_until = now + self._config.checkpoint_pause
        return True

    @property
    def last_begun(self) -> int:
        """The last log entry whose changes are in LMDB, or in the checkpoint that is being written."""
        return self.index if self._running_index is None else self._running_index

    @property
    def is_backlogged(self) -> bool:
        """Whether applying must pause until the running checkpoint finishes, because too many changes are buffered
        (backpressure).
        """
        return self._running_index is not None and self._overlay.pending_bytes > 2 * self._config.checkpoint_bytes

    def begin(self, applied: int, values: dict[str, bytes]) -> None:
        """Start writing all changes up to the index `applied`, together with the metadata `values`."""
        loop = asyncio.get_running_loop()

        def written(error: BaseException | None) -> None:
            if not loop.is_closed():
                loop.call_soon_threadsafe(self._on_write_done, error)

        self._running_index = applied
        self._started_at = self._monotonic()
        segments = self._segments
        self._segments = []
        values = {"applied": u64(applied), **values}
        checkpoint = Checkpoint(values, self._overlay.begin_flush(), segments, self._config.disk_reserve_bytes)
        self._writer.submit(checkpoint, written)

    def _on_write_done(self, error: BaseException | None) -> None:
        if self._closed:
            return
        if error is not None:
            self._on_failure(error)
            return
        assert self._running_index is not None
        self._overlay.end_flush()
        self.index = self._running_index
        self._running_index = None
        for index, future in self._waiters:
            if index <= self.index and not future.done():
                future.set_result(None)
        self._waiters = [waiter for waiter in self._waiters if waiter[0] > self.index]
        self._on_written(self._writer.last_seconds)

    async def wait_for(self, index: int) -> None:
        """Wait until a checkpoint includes the entry at `index`.

        Raises SnapshotError if the tables are closed first.
        """
        if self._closed:
            raise SnapshotError(_CLOSED)
        if index > self.index:
            future = asyncio.get_running_loop().create_future()
            self._waiters.append((index, future))
            await future

    def close(self) -> None:
        """Block until the running checkpoint is on disk. Call `cancel` first. This method may run in any thread."""
        self._writer.close()

    def cancel(self) -> None:
        """Stop checkpointing, and fail all pending `wait_for` calls."""
        self._closed = True
        for _index, future in self._waiters:
            if not future.done():
                future.set_exception(SnapshotError(_CLOSED))
        self._waiters = []
