"""Brings what was applied to LMDB, in the background.

Applied changes wait in the overlay until a checkpoint takes them. A crash loses none of them, because the log has every
applied entry: the node applies again what the last checkpoint lacks.

Invariants: a checkpoint holds the tables at one index, with that index, and begins only when the log on disk has
reached it. One runs at a time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from raftq.replication.dependencies import Dependencies
from raftq.replication.replica_config import ReplicaConfig
from raftq.storage.checkpoint import Checkpoint
from raftq.storage.database import u64
from raftq.storage.environment import Environment
from raftq.storage.snapshot import SnapshotError
from raftq.storage.write_overlay import Overlay

_CLOSED = "the node stops, or installs a snapshot: try again"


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
        """`on_landed` is called after each checkpoint with its duration in seconds."""
        self._config, self._environment, self._overlay = config, environment, overlay
        self._monotonic = dependencies.monotonic
        self._writer = dependencies.table_writer(environment)
        self._on_written, self._on_failure = on_written, on_failure
        #: Index of the last entry whose effects are on disk, and of the last one in the running checkpoint.
        self.index = environment.applied()
        self._running_index: int | None = None
        self._started_at = float("-inf")
        #: Segments of the log to delete.
        self._segments: list[Path] = []
        #: (index, future) of those who wait until an index is reached.
        self._waiters: list[tuple[int, asyncio.Future[None]]] = []
        self._closed = False

    def delete_segments_later(self, segments: list[Path]) -> None:
        """Delete segments of the log with the next checkpoint."""
        self._segments += segments

    def is_due(self, applied: int, *, immediately: bool = False) -> bool:
        """Return whether the next checkpoint should begin, if `applied` is the applied index."""
        if self._running_index is not None:
            return False
        if applied == self.index and not self._segments:
            idle = self._monotonic() - self._started_at >= self._config.checkpoint_pause
            return idle and self._environment.bytes_to_reclaim(self._config.disk_reserve_bytes) > 0
        if immediately or self._waiters or self._overlay.pending_bytes > self._config.checkpoint_bytes:
            return True
        return self._monotonic() - self._started_at >= self._config.checkpoint_pause

    @property
    def is_backlogged(self) -> bool:
        """Whether to apply nothing more until the running checkpoint ends, because too much waits in memory."""
        return self._running_index is not None and self._overlay.pending_bytes > 2 * self._config.checkpoint_bytes

    def begin(self, applied: int, values: dict[str, bytes]) -> None:
        """Write everything up to the index `applied`, with `values`."""
        loop = asyncio.get_running_loop()

        def written(error: BaseException | None) -> None:
            if not loop.is_closed():
                loop.call_soon_threadsafe(self._on_write_done, error)

        self._running_index, self._started_at = applied, self._monotonic()
        segments, self._segments = self._segments, []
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
        self.index, self._running_index = self._running_index, None
        for index, future in self._waiters:
            if index <= self.index and not future.done():
                future.set_result(None)
        self._waiters = [waiter for waiter in self._waiters if waiter[0] > self.index]
        self._on_written(self._writer.last_seconds)

    async def wait_for(self, index: int) -> None:
        """Return when everything up to `index` is on disk. Raises SnapshotError if the tables are closed before."""
        if self._closed:
            raise SnapshotError(_CLOSED)
        if index > self.index:
            future = asyncio.get_running_loop().create_future()
            self._waiters.append((index, future))
            await future

    def close(self) -> None:
        """Wait until the running checkpoint is on disk. It may run in any thread; call `give_up` first."""
        self._writer.close()

    def cancel(self) -> None:
        """No checkpoint follows any more. End all calls of `reach`."""
        self._closed = True
        for _index, future in self._waiters:
            if not future.done():
                future.set_exception(SnapshotError(_CLOSED))
        self._waiters = []
