"""The leader's side of a snapshot transfer: creates snapshots and serves their chunks. It also writes backups, on any
node.

This module neither steps Raft nor changes the tables. At most one snapshot exists at a time: as a file in `snapshots/`
of the data folder, or as a `LiveSnapshot` if the disk has no room for the file.
"""

import asyncio
import errno
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from raftq.common.shielding import shield
from raftq.replication.network.snapshot_transfer import (
    CHUNK_BYTES,
    PAUSE_SECONDS,
    WINDOW,
    Interrupted,
    Send,
    ThreadTasks,
    check_room,
    checksum,
    delete_in_steps,
    has_room,
)
from raftq.replication.peer_messages import ChunkRequest, SnapshotChunk, SnapshotOffer, SnapshotRefusal, SourceFields
from raftq.replication.replica import CopyProblem, CopyStage
from raftq.replication.snapshots.backup_stream import STOPPING, BackupStream
from raftq.replication.snapshots.snapshot_receiver import PART_SECONDS
from raftq.storage import snapshot
from raftq.storage.environment import Environment
from raftq.storage.live_snapshot import LiveSnapshot
from raftq.storage.snapshot import PART, SnapshotError, SnapshotHead

#: Interval at which the offer is repeated to a follower that does not request chunks.
OFFER_SECONDS: Final = 0.5
#: A snapshot that no follower has requested for this long is deleted, and the log after it may be compacted again.
RETENTION_SECONDS: Final = 30.0
#: A large snapshot is expensive to repeat. So an unfinished download may pause one second for each of these many bytes,
#: up to the time for which the follower keeps its partial file.
_RETENTION_BYTES_PER_SECOND: Final = 20_000_000
#: The shorter retention of an unused snapshot while the disk is almost full.
RETENTION_SECONDS_MIN: Final = 5.0
#: Time that a follower may take to load a snapshot after its last request.
LOAD_SECONDS: Final = 600.0
#: A follower repeats its refusal each second. A refusal that is not repeated for this long has ended.
_REFUSAL_SECONDS: Final = 5.0

_log = structlog.get_logger(__name__)


class CopyProgress(NamedTuple):
    """See the fields `copy_*` of `replica.PeerStatus`."""

    stage: CopyStage | None = None
    done_bytes: int | None = None
    total_bytes: int | None = None


class _Snapshot(NamedTuple):
    #: Takes (offset, count), and returns those bytes of the snapshot. Raises OSError.
    read: Callable[[int, int], bytes]
    #: Releases the snapshot's disk space.
    close: Callable[[], None]
    head: SnapshotHead
    id: str
    bytes: int
    tables_bytes: int


class _Refusal(NamedTuple):
    received_at: float
    problem: CopyProblem
    #: Whether the follower would refuse another offer.
    waits: bool


class SnapshotSender:
    """Creates and serves snapshots.

    Call `tick` regularly from the replication loop, and `on_request` for each `snapshot_ask` message. Await `interrupt`
    before the environment is closed or replaced.
    """

    def __init__(
        self,
        environment: Environment,
        cluster_id: str,
        send: Send,
        *,
        term: Callable[[], int],
        on_failure: Callable[[BaseException], None],
        queued_bytes: Callable[[str], int] = lambda _node: 0,
        offer_fields: Callable[[], SourceFields] = SourceFields,
        reserve_bytes: int = 0,
        chunk_bytes: int = CHUNK_BYTES,
    ) -> None:
        """`on_failure` receives the errors from reading the tables.

        `queued_bytes` returns how many bytes are in the send buffer of a node's snapshot connection.
        """
        self._environment = environment
        self._cluster_id = cluster_id
        self._send = send
        self._term = term
        self._offer_fields = offer_fields
        self._queued_bytes = queued_bytes
        self._reserve_bytes = reserve_bytes
        self._chunk_bytes = chunk_bytes
        self._file = environment.folder / "snapshots" / "outgoing.snapshot"
        for leftover in (self._file, self._file.with_name(self._file.name + PART)):
            leftover.unlink(missing_ok=True)
        self._threads = ThreadTasks(on_failure)
        self._on_failure = on_failure
        self._streams: list[BackupStream] = []
        self.request_stop = self._threads.request_stop
        self._now = float("-inf")
        self._snapshot: _Snapshot | None = None
        #: The log must be retained from this index on, for the snapshot that exists or is being created.
        self.pinned_index: int | None = None
        #: True while a snapshot is being created, or the file of the previous one is being deleted.
        self._busy = False
        self._paused_until = float("-inf")
        #: True if the disk got full during the last snapshot. The next snapshot then takes no room for a file.
        self._ran_out_of_room = False
        #: When the snapshot was created or last requested, and whether any follower has requested it.
        self._used_at = 0.0
        self._was_requested = False
        #: Follower -> when it last requested a chunk or was sent an offer.
        self._contacted_at: dict[str, float] = {}
        #: Follower -> when it last requested a chunk.
        self._requested_at: dict[str, float] = {}
        #: Bytes of the snapshot that is being created, or None. Its thread updates this.
        self._prepared_bytes: int | None = None
        #: Follower -> how far it has got with the current snapshot.
        self._progress: dict[str, CopyProgress] = {}
        self._refusals: dict[str, _Refusal] = {}
        #: (follower, offset) of the chunks that are being read from disk.
        self._reading: set[tuple[str, int]] = set()
        #: Total snapshot bytes sent, including retransmitted chunks.
        self.sent_bytes = 0

    @property
    def active(self) -> bool:
        return self._busy or self._snapshot is not None

    def serves(self, node: str) -> bool:
        """Return whether a snapshot is being created, or `node` has recently requested a chunk."""
        if self._refuses(node):
            return False
        return self._busy or self._now - self._requested_at.get(node, float("-inf")) < LOAD_SECONDS

    def progress(self, node: str) -> CopyProgress:
        """Return how far the copy for `node`, which needs a snapshot, has got."""
        if self._refuses(node):
            return CopyProgress()
        if self._snapshot is not None:
            return self._progress.get(node, CopyProgress("sending", 0, self._snapshot.bytes))
        return CopyProgress() if self._prepared_bytes is None else CopyProgress("preparing", self._prepared_bytes)

    def tick(self, now: float, followers: Collection[str], log_first: int) -> None:
        """Create, offer or delete the snapshot as needed. `followers` are the connected followers that need one, and
        `log_first` is the first index of the log.

        A snapshot older than `log_first` is useless, because the log does not continue from it. That happens if this
        node was a follower in between and compacted its log.
        """
        self._now = now
        self._streams = [stream for stream in self._streams if not stream.is_closed]
        for stream in self._streams:
            stream.tick(now)
        if self._refusals:
            since = now - _REFUSAL_SECONDS
            self._refusals = {node: each for node, each in self._refusals.items() if each.received_at > since}
            followers = [node for node in followers if not self._refuses(node)]
        if self._busy:
            return
        if self._snapshot is None:
            if followers and now >= self._paused_until:
                self._start_creating()
        elif self._snapshot.head.index < log_first:
            self._discard()
        elif not has_room(self._environment, self._reserve_bytes):
            # Drop the snapshot to save disk space: the log cannot be compacted past it, and keeps growing.
            self._pause("the disk is almost full")
            self._ran_out_of_room = True
            self._discard()
        elif now - self._used_at > self._retention_seconds(self._snapshot):
            if not self._was_requested:
                self._paused_until = now + PAUSE_SECONDS
            self._discard()
        else:
            silent = [node for node in followers if now - self._contacted_at.get(node, float("-inf")) >= OFFER_SECONDS]
            self._offer(self._snapshot, silent)

    def abandon(self) -> None:
        """Delete the snapshot although a follower may still be downloading it, so that the log can be compacted."""
        if self._snapshot is not None and not self._busy:
            self._discard()

    def on_request(self, node: str, message: ChunkRequest) -> None:
        current = self._snapshot
        offset = message["offset"]
        if current is None or message["id"] != current.id:
            return
        self._used_at = self._contacted_at[node] = self._requested_at[node] = self._now
        self._was_requested = True
        if offset < current.bytes:
            self._progress[node] = CopyProgress("sending", offset, current.bytes)
        else:
            self._progress[node] = CopyProgress("loading", message.get("loaded"), current.bytes)
        chunk = (node, offset)
        if not 0 <= offset < current.bytes or chunk in self._reading:
            return
        if self._queued_bytes(node) <= WINDOW * self._chunk_bytes:
            self._reading.add(chunk)
            self._threads.start(self._send_chunk(current, *chunk))

    def on_refused(self, node: str, message: SnapshotRefusal) -> None:
        """Make no snapshot for a follower that would refuse it. Send only the size, so that it notices a change."""
        problem = CopyProblem(message["missing_bytes"], message["error"])
        self._refusals[node] = _Refusal(self._now, problem, message["waits"])
        if problem.missing_bytes:
            current = self._snapshot
            size = self._environment.tables_bytes() if current is None else current.tables_bytes
            self._send([node], {"type": "snapshot_size", "tables_bytes": size})

    def problems(self) -> dict[str, CopyProblem]:
        """Return follower -> why it cannot load a snapshot."""
        return {node: each.problem for node, each in self._refusals.items() if each.problem != CopyProblem()}

    def _refuses(self, node: str) -> bool:
        return node in self._refusals and self._refusals[node].waits

    def disconnected(self, node: str) -> None:
        self._contacted_at.pop(node, None)

    async def backup(self, path: Path) -> SnapshotHead:
        """Write a snapshot to `path` as a backup.

        Raises OSError, StorageError, or SnapshotError if this node installs a snapshot or stops meanwhile.
        """
        try:
            # Shield the task: if the caller is cancelled, the thread still runs, and `interrupt` must wait for it.
            return await shield(self._threads.track(asyncio.to_thread(self._write, path)))
        except Interrupted:
            raise SnapshotError(f"{path} was not written: {STOPPING}") from None

    def stream_backup(self) -> BackupStream:
        """Begin a backup that needs no file. The caller must close it. Raises EnvironmentDamaged."""
        stream = BackupStream(self._environment, self._cluster_id, self._reserve_bytes, self._threads, self._on_failure)
        self._streams.append(stream)
        return stream

    async def interrupt(self) -> None:
        """Stop all threads that read the tables, wait for them, and delete the current snapshot."""
        for stream in self._streams:
            stream.close(STOPPING)
        await self._threads.interrupt()
        if self._snapshot is not None:
            self._discard()
            await self._threads.interrupt()

    def _start_creating(self) -> None:
        environment = self._environment
        if not has_room(environment, self._reserve_bytes):
            self._pause(f"the disk of {environment.folder} is too full")
            return
        self._busy = True
        self._prepared_bytes = 0
        self.pinned_index = environment.applied()
        fits = environment.free_bytes() >= environment.tables_bytes() + self._reserve_bytes
        make = self._create_file if fits and not self._ran_out_of_room else self._create_live
        self._ran_out_of_room = False
        self._threads.start(self._create(make))

    async def _create(self, make: Callable[[], _Snapshot]) -> None:
        try:
            self._snapshot = await asyncio.get_running_loop().run_in_executor(None, make)
        except OSError as exc:
            self._pause(str(exc))
            self._ran_out_of_room = exc.errno == errno.ENOSPC
        except Interrupted:
            pass
        finally:
            self._busy = False
            self._prepared_bytes = None
            self._used_at = self._now
            self._was_requested = False
            self.pinned_index = None if self._snapshot is None else self._snapshot.head.index

    def _create_file(self) -> _Snapshot:
        self._file.parent.mkdir(mode=0o700, exist_ok=True)
        tables_bytes = self._environment.tables_bytes()
        head = self._write(self._file, self._on_prepared)
        size = self._file.stat().st_size
        return _Snapshot(self._read, lambda: delete_in_steps(self._file), head, head.id, size, max(size, tables_bytes))

    def _create_live(self) -> _Snapshot:
        tables_bytes = self._environment.tables_bytes()
        live = LiveSnapshot(
            self._environment, self._cluster_id, on_chunk=self._check_between_chunks, on_progress=self._on_prepared
        )
        return _Snapshot(live.read, live.close, live.head, live.head.id, live.bytes, max(live.bytes, tables_bytes))

    def _on_prepared(self, size: int) -> None:
        self._prepared_bytes = size

    def _write(self, path: Path, on_progress: Callable[[int], None] = lambda _bytes: None) -> SnapshotHead:
        return snapshot.write(
            self._environment, path, self._cluster_id, on_chunk=self._check_between_chunks, on_progress=on_progress
        )

    def _check_between_chunks(self) -> None:
        self._threads.check()
        check_room(self._environment, self._reserve_bytes)

    def _read(self, offset: int, count: int) -> bytes:
        with self._file.open("rb") as file:
            file.seek(offset)
            return file.read(count)

    def _retention_seconds(self, current: _Snapshot) -> float:
        if self._environment.free_bytes() < 4 * self._reserve_bytes:
            return RETENTION_SECONDS_MIN
        if self._progress and all(progress.stage == "loading" for progress in self._progress.values()):
            return RETENTION_SECONDS
        return max(RETENTION_SECONDS, min(current.bytes / _RETENTION_BYTES_PER_SECOND, PART_SECONDS))

    def _offer(self, current: _Snapshot, nodes: list[str]) -> None:
        if nodes:
            self._contacted_at |= dict.fromkeys(nodes, self._now)
            offer: SnapshotOffer = {
                "type": "snapshot_offer",
                "term": self._term(),
                "id": current.id,
                "bytes": current.bytes,
                "index": current.head.index,
                "snapshot_term": current.head.term,
                "tables_bytes": current.tables_bytes,
                **self._offer_fields(),
            }
            self._send(nodes, offer)

    async def _send_chunk(self, current: _Snapshot, node: str, offset: int) -> None:
        try:
            data = await asyncio.get_running_loop().run_in_executor(None, current.read, offset, self._chunk_bytes)
        except OSError as exc:
            _log.warning(
                "cannot read the snapshot: the follower waits, and requests it again", peer=node, error=str(exc)
            )
            return
        finally:
            self._reading.discard((node, offset))
        if self._snapshot is current:
            chunk: SnapshotChunk = {
                "type": "snapshot_chunk",
                "term": self._term(),
                "id": current.id,
                "offset": offset,
                "data": data,
                "checksum": checksum(offset, data),
            }
            if self._send([node], chunk, lane="bulk"):
                self.sent_bytes += len(data)

    def _pause(self, reason: str) -> None:
        self._paused_until = self._now + PAUSE_SECONDS
        _log.warning("no snapshot made", reason=reason)

    def _discard(self) -> None:
        assert self._snapshot is not None
        close = self._snapshot.close
        self._snapshot = self.pinned_index = None
        self._contacted_at.clear()
        self._progress.clear()
        self._busy = True
        self._threads.start(self._delete(close))

    async def _delete(self, close: Callable[[], None]) -> None:
        try:
            await asyncio.get_running_loop().run_in_executor(None, close)
        except OSError as exc:
            _log.warning("snapshot not deleted", error=str(exc))
        finally:
            self._busy = False
