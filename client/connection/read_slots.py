"""`ReadSlots`: limits the concurrent reads of single jobs, so that they leave file descriptors to the program.

Each read takes a connection, and a program may await thousands of results at once. A small fixed limit would let the
callers of a web server wait for each other's jobs, so the limit follows the process's limit of open files.
"""

from __future__ import annotations

import asyncio
import math

from raftq.client.connection import retry_state
from raftq.client.connection.api_request import ApiRequest
from raftq.client.errors import Unavailable
from raftq.client.log import Log

try:
    import resource
except ImportError:  # Windows has no such limit
    resource = None  # type: ignore[assignment]

#: The shares of the limit of open files, together three quarters. Reads that do not wait have their own slots, so that
#: they never queue behind long polls.
LONG_POLL_SHARE = 11 / 16
QUICK_READ_SHARE = 1 / 16
#: Stands in for the limit of a system that has none.
_FILES_MAX = 1 << 30

_log = Log("raftq.client")


class ReadSlots:
    """Belongs to one event loop."""

    def __init__(self, timeout_seconds: float, attempt_seconds: float) -> None:
        self._timeout_seconds = timeout_seconds
        self._attempt_seconds = attempt_seconds
        self._has_warned = False
        self._resize(_open_files_limit())

    def _resize(self, files: int) -> None:
        """Reads that have begun keep their slots in the former semaphores."""
        self._files = files
        self._long_polls = asyncio.Semaphore(math.ceil(files * LONG_POLL_SHARE))
        self._quick_reads = asyncio.Semaphore(math.ceil(files * QUICK_READ_SHARE))

    async def take(self, request: ApiRequest) -> tuple[asyncio.Semaphore, ApiRequest]:
        """Take a slot. Return the semaphore to release, and the request with the time that it has left.

        A long poll whose waiting time passes without a slot becomes a quick read. Raises Unavailable.
        """
        if (files := _open_files_limit()) != self._files:
            self._resize(files)

        slots = self._long_polls if request.is_long_poll else self._quick_reads
        if not slots.locked():
            await slots.acquire()
            return slots, request

        if request.is_long_poll:
            self._warn_once()
            if (seconds_left := await _acquire(slots, request.wait_seconds)) is not None:
                return slots, _with_wait(request, seconds_left)
            request = _with_wait(request, 0.0)
        return await self._take_quick_slot(request)

    async def _take_quick_slot(self, request: ApiRequest) -> tuple[asyncio.Semaphore, ApiRequest]:
        """The time in the queue counts towards the timeout. Otherwise an outage would fail the reads one by one."""
        slots = self._quick_reads
        seconds_left = await _acquire(slots, self._timeout_seconds or self._attempt_seconds)
        if seconds_left is None:
            raise Unavailable("the job was not read in time, since too many other reads of this client are in progress")

        timeout_seconds = min(max(seconds_left, self._attempt_seconds), self._timeout_seconds)
        return slots, request._replace(timeout_seconds=timeout_seconds)

    def _warn_once(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            _log.warning(
                "this client waits for more jobs than its share of %d open files allows, so some results may "
                "arrive late: raise `ulimit -n`",
                self._files,
            )


async def _acquire(slots: asyncio.Semaphore, seconds: float) -> float | None:
    """Take a slot, and return how many of the seconds are left. Return None if none became free."""
    deadline = retry_state.loop_time() + seconds
    try:
        async with asyncio.timeout(None if seconds == math.inf else seconds):
            await slots.acquire()
    except TimeoutError:
        return None
    return max(deadline - retry_state.loop_time(), 0.0)


def _with_wait(request: ApiRequest, wait_seconds: float) -> ApiRequest:
    assert request.for_retry is not None, request.path
    return request._replace(path=request.for_retry(wait_seconds).path, wait_seconds=wait_seconds)


def _open_files_limit() -> int:
    if resource is None:
        return _FILES_MAX
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return _FILES_MAX if files == resource.RLIM_INFINITY else files
