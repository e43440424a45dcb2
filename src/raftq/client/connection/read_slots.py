"""`ReadSlots`: limits the concurrent reads of single jobs, so that they leave file descriptors to the program.

Each read takes a connection, and a program may await thousands of results at once. A small fixed limit would let the
callers of a web server wait for each other's jobs, so the limit follows the process's limit of open files.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from raftq.client.connection import retry_state
from raftq.client.connection.api_request import CLOSED, ApiRequest, AttemptFailure
from raftq.client.connection.decision import History, final_error
from raftq.client.connection.event_loop_binding import EventLoopBinding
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
#: A request with a timeout of 0 would get the client's whole timeout.
_TIMEOUT_SECONDS_MIN = 0.05

_log = Log("raftq.client")


class ReadSlots:
    """Belongs to one event loop. A deadline is in the time of that loop."""

    def __init__(
        self,
        loop: EventLoopBinding,
        timeout_seconds: float,
        attempt_seconds: float,
        describe_silence: Callable[[], str],
    ) -> None:
        self._loop = loop
        self._timeout_seconds = timeout_seconds
        self._attempt_seconds = attempt_seconds
        self._describe_silence = describe_silence
        #: Why the latest attempt of a read has failed. None after a success.
        self._failure_reason: str | None = None
        self._has_warned = False
        self._resize(_open_files_limit())

    def _resize(self, files: int) -> None:
        """Reads that have begun keep their slots in the former semaphores."""
        self._files = files
        self.long_polls = asyncio.Semaphore(math.ceil(files * LONG_POLL_SHARE))
        self.quick_reads = asyncio.Semaphore(math.ceil(files * QUICK_READ_SHARE))
        #: A waiting caller needs one of these before a quick slot, so that half of those stay free for other reads.
        self.turns_of_waiters = asyncio.Semaphore(math.ceil(files * QUICK_READ_SHARE / 2))

    def follow_limit(self) -> None:
        if (files := _open_files_limit()) != self._files:
            self._resize(files)

    def deadline(self, request: ApiRequest) -> float:
        """Return when a read that begins now fails. Time in a queue counts, or an outage would fail reads in turns."""
        return retry_state.loop_time() + request.wait_seconds + (self._timeout_seconds or self._attempt_seconds)

    @asynccontextmanager
    async def holding(self, slots: asyncio.Semaphore, deadline: float) -> AsyncIterator[None]:
        """Hold one of the slots. Raises Unavailable if none becomes free before the deadline."""
        try:
            async with asyncio.timeout_at(None if deadline == math.inf else deadline):
                await slots.acquire()
        except TimeoutError:
            reason = f"it has queued behind other reads: {self._failure_reason or self._describe_silence()}"
            raise final_error(AttemptFailure(reason, maybe_applied=False), History(), "") from None

        try:
            yield
        finally:
            slots.release()

    def prepare(self, request: ApiRequest, deadline: float) -> ApiRequest:
        """Return the request to send in a slot, with the time that it has left.

        Raises Unavailable if the client was closed meanwhile.
        """
        if self._loop.is_closed:
            raise final_error(CLOSED, History(), "")

        seconds_left = deadline - retry_state.loop_time() - request.wait_seconds
        timeout_seconds = max(seconds_left, _TIMEOUT_SECONDS_MIN) if self._timeout_seconds else None
        return request._replace(
            timeout_seconds=timeout_seconds, on_failure=self._on_failure, on_success=self._on_success
        )

    def _on_failure(self, failure: AttemptFailure) -> None:
        is_redirect = failure.leader is not None
        if not is_redirect:
            self._failure_reason = failure.reason

    def _on_success(self, _status: int) -> None:
        self._failure_reason = None

    def warn_once(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            _log.warning(
                "this client waits for more jobs than its share of %d open files allows, so it polls for the others, "
                "which is slower: raise `ulimit -n`",
                self._files,
            )


def _open_files_limit() -> int:
    if resource is None:
        return _FILES_MAX
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return _FILES_MAX if files == resource.RLIM_INFINITY else files
