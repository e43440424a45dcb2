"""Common parts of the sender and the receiver of snapshots: messages, limits, and work in threads.

The follower pulls, so it alone sets the pace: at most `WINDOW` chunks are on their way to it. Messages may be lost,
repeated, late or out of order. So each names its snapshot, a chunk has its own checksum, the whole file has a digest,
and the follower asks again for what is missing.

    snapshot_offer {type, term, id, index, snapshot_term, bytes}     leader to follower
    snapshot_ask   {type, term, id, offset}                          follower to leader; offset = bytes: it is loading
    snapshot_chunk {type, term, id, offset, data, checksum}          leader to follower, on the bulk connection
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Coroutine
from typing import Any, Final, Protocol, TypeVar

from xxhash import xxh3_64_intdigest

from raftq.replication.disk_space import min_free_bytes
from raftq.replication.network.wire import Lane
from raftq.storage.environment import Environment

CHUNK_BYTES: Final = 256 * 1024
#: Maximum number of chunks that a follower has asked for and not received.
WINDOW: Final = 4
#: Pause after something that would fail again at once: a full disk, or a snapshot that no follower wanted.
PAUSE_SECONDS: Final = 1.0

PeerMessage = dict[str, Any]
_T = TypeVar("_T")


class Send(Protocol):
    """See `Peers.send`."""

    def __call__(self, nodes: list[str], message: PeerMessage, *, lane: Lane = "main") -> object: ...


class Interrupted(Exception):
    """The result of this thread is no longer wanted."""


class ThreadTasks:
    """Coroutines that wait for threads, and a way to end them all."""

    def __init__(self, on_failure: Callable[[BaseException], None]) -> None:
        """`on_failure` gets errors of tasks that `begin` started."""
        self._on_failure = on_failure
        #: In the order in which they began.
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._interrupted = False

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self.track(work)
        task.add_done_callback(self._report_failure)
        return task

    def track(self, work: Coroutine[Any, Any, _T]) -> asyncio.Task[_T]:
        """Start work whose errors the caller handles."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def check(self) -> None:
        """Raise Interrupted if this thread is to end. Call it in the thread, now and then."""
        if self._interrupted:
            raise Interrupted

    def request_stop(self) -> None:
        """Let the threads end soon, without waiting for them."""
        self._interrupted = True

    async def interrupt(self) -> None:
        """Return when no thread is running any more."""
        self.request_stop()
        while self._tasks:
            await asyncio.gather(*self._tasks, return_exceptions=True)
        self._interrupted = False

    def _report_failure(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (failure := task.exception()) is not None:
            self._on_failure(failure)


def has_room(environment: Environment, reserve_bytes: int) -> bool:
    """Return whether a snapshot may take more of the disk."""
    return environment.free_bytes() >= min_free_bytes(reserve_bytes) // 2


def check_room(environment: Environment, reserve_bytes: int) -> None:
    """Raise OSError unless `has_room`."""
    if not has_room(environment, reserve_bytes):
        raise OSError(errno.ENOSPC, f"the disk of {environment.folder} is too full")


def checksum(offset: int, data: bytes) -> int:
    return xxh3_64_intdigest(data, offset)
