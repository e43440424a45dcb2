"""The follower's side of a snapshot transfer: downloads a snapshot from the leader, and loads it next to the current
tables.

A download resumes after any interruption. This module neither steps Raft nor changes the tables: `cycle` installs the
snapshot when it is ready.
"""

import asyncio
import re
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import structlog

from raftq.replication.disk_space import kept_free_bytes, min_free_bytes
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
)
from raftq.replication.peer_messages import ChunkRequest, SnapshotChunk, SnapshotOffer, SnapshotSize
from raftq.replication.replica import CopyProblem
from raftq.replication.snapshots.load_failures import CopySize, LoadFailures
from raftq.storage import hole_punching, snapshot
from raftq.storage.environment import Environment, discard
from raftq.storage.errors import StorageError
from raftq.storage.fsync import sync_data
from raftq.storage.snapshot import PART, SnapshotDamaged, SnapshotError, SnapshotHead

#: Bounds of the timeout after which a missing chunk is requested again. The timeout grows with the time that chunks
#: take.
RETRY_SECONDS_MIN: Final = 0.2
RETRY_SECONDS_MAX: Final = 1.0
#: A download that receives nothing for this long is abandoned.
GIVE_UP_SECONDS: Final = 60.0
#: The partial file of an abandoned download is kept this long, in case the same snapshot is offered again.
PART_SECONDS: Final = 600.0
#: A download is synced in steps of this size. The kernel would write gigabytes at once, and hold up other writes.
_SYNC_BYTES: Final = 8 * 1024 * 1024

_ID = re.compile(r"[0-9a-f]{32}")

_log = structlog.get_logger(__name__)


class _Offer(NamedTuple):
    log_position: tuple[int, int]
    size: CopySize


class _Download:
    """The state of one snapshot download."""

    def __init__(self, node: str, message: SnapshotOffer, now: float, chunk_bytes: int) -> None:
        self._chunk_bytes = chunk_bytes
        self.node: str = node
        self.term = message["term"]
        self.id = message["id"]
        #: (index, term) of the last log entry that the snapshot includes.
        self.log_position = (message["index"], message["snapshot_term"])
        self.bytes = message["bytes"]
        self.size = CopySize(self.bytes, max(self.bytes, message["tables_bytes"], 1))
        #: Bytes written to the file so far. None until the file has been checked for an earlier partial download.
        self.written_bytes: int | None = None
        #: Bytes of the complete file that are loaded into the new tables. The loading thread updates this.
        self.loaded_bytes = 0
        #: Byte offset of a chunk in the snapshot file -> when that chunk was first requested.
        self.requested_at: dict[int, float] = {}
        #: Byte offset in the snapshot file -> a chunk that has arrived and is not written yet.
        self.arrived: dict[int, bytes] = {}
        self.last_arrival = self.last_request = now
        self.retry_seconds = RETRY_SECONDS_MIN
        #: Set when a chunk arrives, or when the download is dropped.
        self.changed = asyncio.Event()
        self.dropped = False

    def drop(self) -> None:
        self.dropped = True
        self.changed.set()

    def window(self) -> list[int]:
        """Return the offsets of the chunks that may be in flight now."""
        have = self.bytes if self.written_bytes is None else self.written_bytes
        return list(range(have, min(self.bytes, have + WINDOW * self._chunk_bytes), self._chunk_bytes))

    def pop_contiguous(self) -> bytes:
        """Remove and return the received chunks that directly follow the end of the file."""
        parts = []
        at = self.written_bytes or 0
        while (part := self.arrived.pop(at, None)) is not None:
            parts.append(part)
            at += len(part)
        return b"".join(parts)

    def advance(self, count: int) -> None:
        self.written_bytes = (self.written_bytes or 0) + count
        window = self.window()
        self.requested_at = {offset: self.requested_at[offset] for offset in window if offset in self.requested_at}
        self.arrived = {offset: self.arrived[offset] for offset in window if offset in self.arrived}


class SnapshotReceiver:
    """Downloads and loads snapshots.

    Pass it each `snapshot_offer` of the current leader and each `snapshot_chunk`, and call `tick` regularly from the
    replication loop. It owns `incoming.*.part` and `environment.incoming` in the data folder, and deletes nothing else.
    """

    def __init__(
        self,
        environment: Environment,
        cluster_id: str,
        send: Send,
        *,
        term: Callable[[], int],
        is_obsolete: Callable[[int, int], bool],
        on_ready: Callable[[], None],
        on_failure: Callable[[BaseException], None],
        leader: Callable[[], str | None] = lambda: None,
        reserve_bytes: int = 0,
        chunk_bytes: int = CHUNK_BYTES,
    ) -> None:
        """`is_obsolete(index, term)` returns whether this node already has everything in such a snapshot.

        `on_ready` is called when a snapshot is loaded; `ready` then returns it until `done` is called.
        """
        self._environment = environment
        self._cluster_id = cluster_id
        self._send = send
        self._term = term
        self._is_obsolete = is_obsolete
        self._on_ready = on_ready
        self._reserve_bytes = reserve_bytes
        self._chunk_bytes = chunk_bytes
        self._threads = ThreadTasks(on_failure)
        self.request_stop = self._threads.request_stop
        #: The most recently queued disk task. Disk tasks run one after another.
        self._last: asyncio.Task[None] | None = None
        self._now = float("-inf")
        self._download: _Download | None = None
        self._ready: SnapshotHead | None = None
        self._paused_until = float("-inf")
        #: The last offer that was refused or failed, until a snapshot is loaded or no longer needed.
        self._refused: _Offer | None = None
        self._failures = LoadFailures()
        self._leader = leader
        self._report_at = float("-inf")
        #: Why this node cannot load the snapshot that it needs, as last reported to the leader.
        self.problem: CopyProblem | None = None
        #: Since when the partial files of earlier downloads have been unused. None if there are no such files.
        self._unused_since: float | None = float("inf")

    def on_offer(self, node: str, message: SnapshotOffer) -> bool:
        """Handle the leader's offer of a snapshot. Return False if this node already has everything in it."""
        log_position = (message["index"], message["snapshot_term"])
        if self._is_obsolete(*log_position):
            return False
        download = self._download
        if download is not None and download.id == message["id"]:
            download.term = max(download.term, message["term"])
            download.node = node
        elif self._ready is None and (download is None or self._is_newer(message, download)):
            self._begin(node, message)
        return True

    def on_chunk(self, _node: str, message: SnapshotChunk) -> None:
        download = self._download
        offset = message["offset"]
        data = message["data"]
        if download is None or message["id"] != download.id or offset not in download.requested_at:
            return
        if not data or message["checksum"] != checksum(offset, data):
            return
        download.retry_seconds = _clamp_retry_seconds(2 * (self._now - download.requested_at[offset]))
        download.last_arrival = self._now
        download.arrived[offset] = data
        download.changed.set()

    def tick(self, now: float) -> None:
        self._now = now
        if self._refused is not None and now >= self._report_at:
            self._report_refusal(self._refused)
        download = self._download
        if download is None:
            self._delete_unused(now)
        elif self._is_obsolete(*download.log_position):
            self.done()
        elif self._ready is None and now - download.last_arrival > GIVE_UP_SECONDS and download.window():
            self._drop(download)
        elif now - max(download.last_arrival, download.last_request) >= download.retry_seconds:
            download.retry_seconds = _clamp_retry_seconds(2 * download.retry_seconds)
            self._request_chunks(download, again=True)

    def disconnected(self, node: str) -> None:
        """Handle a lost connection to `node`. Chunks in flight are lost, so the next tick requests them again."""
        if self._download is not None and self._download.node == node:
            self._download.last_arrival = self._download.last_request = self._now - self._download.retry_seconds

    def ready(self) -> tuple[SnapshotHead, Path] | None:
        """Return the loaded snapshot that should be installed now, and its directory.

        Return None if there is none, or if it has become obsolete.
        """
        if self._ready is not None and self._is_obsolete(self._ready.index, self._ready.term):
            self.done()
        return None if self._ready is None else (self._ready, self._environment.incoming)

    def done(self) -> None:
        """Delete the snapshot's files, after it was installed or became obsolete."""
        self._ready = None
        if self._download is not None:
            self._drop(self._download)
        self._run_in_order(self._clean)

    def progress(self) -> tuple[int, int] | None:
        """Return (bytes received, total bytes) of the running download, or None."""
        return None if self._download is None else (self._download.written_bytes or 0, self._download.bytes)

    def is_needed(self) -> bool:
        """Return whether this node is loading a snapshot, or has had to refuse one that it still needs."""
        offer = self._download or self._refused
        return offer is not None and not self._is_obsolete(*offer.log_position)

    def refused_bytes(self) -> int | None:
        """Return the size of the tables that this node needs and has no room for, or None."""
        refused = self._refused
        if refused is None or self._download is not None or self._is_obsolete(*refused.log_position):
            return None
        return None if self._has_room(refused.size) else refused.size.tables_bytes

    def on_size(self, _node: str, message: SnapshotSize) -> None:
        """Handle the leader's response to a refusal. The data may have shrunk or grown since the offer."""
        if (refused := self._refused) is not None:
            tables_bytes = max(message["tables_bytes"], 1)
            if tables_bytes != refused.size.tables_bytes:
                file_bytes = -(-refused.size.file_bytes * tables_bytes // refused.size.tables_bytes)
                self._refused = refused._replace(size=CopySize(file_bytes, tables_bytes))

    def _report_refusal(self, refused: _Offer) -> None:
        """Tell the leader why the snapshot is not loaded, and whether another offer would be refused."""
        if self._is_obsolete(*refused.log_position):
            self._forget_refusal()
            return
        self._report_at = self._now + PAUSE_SECONDS
        missing = 0 if self.refused_bytes() is None else max(self._missing_bytes(refused.size), 1)
        error = self._failures.error
        waits = bool(missing) or self._now < self._failures.retry_at
        self.problem = CopyProblem(missing, error) if missing or error else None
        if (leader := self._leader()) is not None:
            self._send([leader], {"type": "snapshot_refused", "missing_bytes": missing, "error": error, "waits": waits})

    def _forget_refusal(self) -> None:
        self._refused = None
        self.problem = None
        self._failures = LoadFailures()

    async def interrupt(self) -> None:
        """Stop, and wait until no thread writes.

        Received chunks stay on disk, so that a later offer can resume, even after a restart.
        """
        if self._download is not None:
            self._drop(self._download)
        await self._threads.interrupt()

    @staticmethod
    def _is_newer(message: SnapshotOffer, download: _Download) -> bool:
        """Return whether to switch from `download` to the offered snapshot.

        A download that is already complete is kept.
        """
        return bool(download.window()) and (message["term"], message["index"]) > (
            download.term,
            download.log_position[0],
        )

    def _begin(self, node: str, message: SnapshotOffer) -> None:
        if self._now < max(self._paused_until, self._failures.retry_at) or not _ID.fullmatch(message["id"]):
            return
        download = _Download(node, message, self._now, self._chunk_bytes)
        if not self._has_room(size := download.size):
            reason = f"the disk of {self._environment.folder} is too full for a copy of {size.tables_bytes:,} bytes"
            _log.warning("snapshot refused", reason=f"{reason}: see raftq why")
            self._paused_until = self._now + PAUSE_SECONDS
            self._refused = _Offer(download.log_position, size)
            return
        if self._download is not None:
            self._drop(self._download)
        self._download = download
        self._run_in_order(partial(self._fetch, download))

    def _has_room(self, size: CopySize) -> bool:
        return self._missing_bytes(size) <= 0

    def _missing_bytes(self, size: CopySize) -> int:
        """Return how much room the disk lacks for a snapshot's file and for the tables loaded from it.

        The file does not count if the file system can punch holes, because it is then freed while it is being loaded.
        """
        room = self._room_bytes()
        needed = size.file_bytes + size.tables_bytes
        if room < needed and hole_punching.can_punch(self._environment.folder):
            needed = size.tables_bytes
        return max(needed, self._failures.room_bytes_min(size, self._now)) - room

    def _room_bytes(self) -> int:
        return self._environment.free_bytes() + self._parts_bytes() - min_free_bytes(self._reserve_bytes)

    def _parts_bytes(self) -> int:
        """Return the size of the partial files of earlier downloads, which `_prepare` resumes or deletes."""
        total = 0
        for part in self._parts():
            with suppress(FileNotFoundError):  # a thread has deleted the file meanwhile
                stat = part.stat()
                total += min(stat.st_size, stat.st_blocks * 512)  # an interrupted load leaves holes
        return total

    def _drop(self, download: _Download) -> None:
        download.drop()
        self._download = None
        self._unused_since = self._now

    def _delete_unused(self, now: float) -> None:
        if self._unused_since is not None:
            self._unused_since = min(self._unused_since, now)
            if now - self._unused_since > PART_SECONDS:
                self._unused_since = None
                self._run_in_order(self._clean)

    def _run_in_order(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._last = self._threads.start(self._after(self._last, work))

    @staticmethod
    async def _after(last: asyncio.Task[None] | None, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if last is not None:
            await asyncio.wait([last])
        await work()

    async def _fetch(self, download: _Download) -> None:
        """Download all chunks, resuming from what the file already has, and load the snapshot."""
        run = asyncio.get_running_loop().run_in_executor
        part = self._part(download)
        try:
            download.written_bytes = await run(None, self._prepare, download)
            download.last_arrival = self._now
            while download.written_bytes < download.bytes and not download.dropped:
                self._request_chunks(download)
                await download.changed.wait()
                download.changed.clear()
                if data := download.pop_contiguous():
                    await run(None, self._append, part, data)
                    download.advance(len(data))
            if download.dropped:
                return
            self._request_chunks(download)
            head = await run(None, self._load, download)
        except Interrupted:
            return
        except (SnapshotError, OSError, StorageError) as exc:  # the next download starts from the beginning
            _log.warning("snapshot not loaded", reason=str(exc))
            with suppress(OSError):
                await self._clean()
            self._failures.record(exc, self._now, self._room_bytes() / download.size.tables_bytes)
            self._refused = _Offer(download.log_position, download.size)
        else:
            self._forget_refusal()
            if not download.dropped:
                self._ready = head
                self._on_ready()
            return
        if self._download is download:
            self._drop(download)

    def _request_chunks(self, download: _Download, *, again: bool = False) -> None:
        """Request the chunks in the window that were not requested yet or, with `again`, all that have not arrived.

        If the download is complete, tell the leader, which then retains its log until the snapshot is loaded.
        """
        missing = [offset for offset in download.window() if offset not in download.arrived]
        for offset in missing:
            if again or offset not in download.requested_at:
                download.requested_at.setdefault(offset, self._now)
                self._send([download.node], self._chunk_request(download, offset))
        if download.written_bytes == download.bytes:
            report = self._chunk_request(download, download.bytes)
            report["loaded"] = download.loaded_bytes
            self._send([download.node], report)
        download.last_request = self._now

    def _chunk_request(self, download: _Download, offset: int) -> ChunkRequest:
        return {"type": "snapshot_ask", "term": self._term(), "id": download.id, "offset": offset}

    def _parts(self) -> Iterator[Path]:
        return self._environment.folder.glob(f"incoming.*{PART}")

    def _part(self, download: _Download) -> Path:
        return self._environment.folder / f"incoming.{download.id}{PART}"

    # The following methods do their work in threads.

    def _prepare(self, download: _Download) -> int:
        """Delete the files of other snapshots. Return how many bytes of this snapshot an earlier download has left."""
        part = self._part(download)
        self._delete_parts(keep=part)
        discard(self._environment.incoming)
        return part.stat().st_size if part.exists() else 0

    def _append(self, part: Path, data: bytes) -> None:
        check_room(self._environment, self._reserve_bytes)
        part.touch(0o600)
        with part.open("ab") as file:
            file.write(data)
            if file.tell() % _SYNC_BYTES < len(data):
                file.flush()
                sync_data(file.fileno())

    def _load(self, download: _Download) -> SnapshotHead:
        def on_chunk() -> None:
            self._threads.check()
            if download.dropped:
                raise Interrupted
            check_room(self._environment, self._reserve_bytes)

        def on_progress(size: int) -> None:
            download.loaded_bytes = size

        incoming = self._environment.incoming
        part = self._part(download)
        spare = self._environment.free_bytes() - kept_free_bytes(self._reserve_bytes)
        consume = spare < download.size.tables_bytes
        try:
            head = snapshot.load(part, incoming, on_chunk=on_chunk, on_progress=on_progress, consume=consume)
        finally:
            if consume:
                part.unlink()
        check_room(self._environment, self._reserve_bytes)
        if (head.id, head.cluster_id, (head.index, head.term)) != (
            download.id,
            self._cluster_id,
            download.log_position,
        ):
            discard(incoming)
            raise SnapshotDamaged(f"{part} is not the snapshot that was offered")
        return head

    async def _clean(self) -> None:
        def clean() -> None:
            self._delete_parts()
            discard(self._environment.incoming)

        await asyncio.get_running_loop().run_in_executor(None, clean)

    def _delete_parts(self, keep: Path | None = None) -> None:
        for part in self._parts():
            if part != keep:
                delete_in_steps(part)


def _clamp_retry_seconds(seconds: float) -> float:
    return min(max(seconds, RETRY_SECONDS_MIN), RETRY_SECONDS_MAX)
