"""The snapshot transfer protocol: messages, limits and thread helpers that the sender and the receiver share.

The follower pulls the chunks, so it alone sets the pace: at most `WINDOW` chunks are in flight. Messages may be lost,
duplicated, delayed or reordered. So each message names its snapshot, each chunk has a checksum, the whole file has a
digest, and the follower requests missing chunks again.

    snapshot_offer   {term, id, index, snapshot_term, bytes, tables_bytes}  leader to follower
    snapshot_ask     {term, id, offset, loaded}           follower to leader; offset = bytes: it is loading
    snapshot_chunk   {term, id, offset, data, checksum}   leader to follower, on the bulk connection
    snapshot_refused {missing_bytes, error, waits}        follower to leader, each second after a refusal or failure
    snapshot_size    {tables_bytes}                       leader to a follower that lacks room
"""

import asyncio
import errno
import os
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Protocol

from xxhash import xxh3_64_intdigest

from raftq.replication.disk_space import min_free_bytes
from raftq.replication.network.wire import Lane
from raftq.replication.peer_messages import PeerMessage
from raftq.storage.environment import Environment

CHUNK_BYTES: Final = 256 * 1024
#: Maximum number of snapshot chunks that a follower has requested and not yet received.
WINDOW: Final = 4
#: Backoff after a failure that would repeat immediately: a full disk, or a snapshot that no follower requested.
PAUSE_SECONDS: Final = 1.0
#: Size of one step of `delete_in_steps`.
_DELETE_BYTES: Final = 16 * 1024 * 1024


class Send(Protocol):
    """The signature of `Peers.send`."""

    def __call__(self, nodes: list[str], message: PeerMessage, *, lane: Lane = "main") -> object: ...


class Interrupted(Exception):
    """Raised in a worker thread to cancel it, because its result is no longer needed."""


class ThreadTasks:
    """Tracks asyncio tasks that wait for worker threads, and can stop them all cooperatively."""

    def __init__(self, on_failure: Callable[[BaseException], None]) -> None:
        """`on_failure` receives the exceptions of the tasks that were created with `start`."""
        self._on_failure = on_failure
        #: The running tasks, in the order in which they started.
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._interrupted = False

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self.track(work)
        task.add_done_callback(self._report_failure)
        return task

    def track[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run `work` as a tracked task. Unlike with `start`, the caller handles its exceptions."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def check(self) -> None:
        """Raise Interrupted if a stop was requested. Worker threads call this periodically."""
        if self._interrupted:
            raise Interrupted

    def request_stop(self) -> None:
        """Ask the worker threads to stop, without waiting for them."""
        self._interrupted = True

    async def interrupt(self) -> None:
        """Ask the worker threads to stop, and wait until all have."""
        self.request_stop()
        while self._tasks:
            await asyncio.gather(*self._tasks, return_exceptions=True)
            if self._tasks:  # `gather` of finished tasks does not let their callbacks run
                await asyncio.sleep(0)
        self._interrupted = False

    def _report_failure(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (failure := task.exception()) is not None:
            self._on_failure(failure)


def has_room(environment: Environment, reserve_bytes: int) -> bool:
    """Return whether enough disk space is free to continue writing a snapshot."""
    return environment.free_bytes() >= min_free_bytes(reserve_bytes) // 2


def check_room(environment: Environment, reserve_bytes: int) -> None:
    """Raise OSError (ENOSPC) if too little disk space is free to continue writing a snapshot."""
    if not has_room(environment, reserve_bytes):
        raise OSError(errno.ENOSPC, f"the disk of {environment.folder} is too full")


def delete_in_steps(path: Path) -> None:
    """Delete a file, if it exists. Freeing gigabytes at once would hold up the log's writes. Raises OSError."""
    with suppress(OSError), path.open("r+b") as file:
        for size in reversed(range(_DELETE_BYTES, path.stat().st_size, _DELETE_BYTES)):
            os.ftruncate(file.fileno(), size)
    path.unlink(missing_ok=True)


def checksum(offset: int, data: bytes) -> int:
    return xxh3_64_intdigest(data, offset)
