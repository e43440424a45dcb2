"""Tells a slow request from a silent one, by sampling how many bytes its connection has moved.

Most requests end before their first sample, and so cost one timer and no system call.

The kernel takes megabytes of a request at once, so only the kernel knows how an upload progresses. On other systems
than Linux, only the bytes of an HTTP response count.
"""

import asyncio
import math
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from types import TracebackType
from typing import NamedTuple, Protocol

_SAMPLE_SECONDS = 0.25
_SAMPLE_SECONDS_MIN = 0.01
#: For a long poll that is still waiting. A web server may have thousands of them.
_IDLE_SAMPLE_SECONDS = 2.0
#: `tcpi_retransmits`, `tcpi_bytes_acked`, `tcpi_bytes_received` and `tcpi_notsent_bytes` of Linux's `struct tcp_info`.
_TCP_INFO = struct.Struct("=2xB117xQQ8xI")

LEASE_BYTES_HEADER = "Rq-Lease-Bytes"
#: A response should arrive within this fraction of its lease.
TRANSFER_FRACTION = 0.4
#: The first value of a `LeaseBudget`.
_FIRST_BYTES = 64 * 1024
#: Nodes have a lower limit of their own.
_UNLIMITED_BYTES = 16 * 1024 * 1024


class SlowTransfer(TimeoutError):
    """The operation's time has run out while bytes were moving. They had been moving for `seconds`."""

    def __init__(self, seconds: float) -> None:
        super().__init__(seconds)
        self.seconds = seconds

    def __str__(self) -> str:
        return "the network is too slow: data was still being transferred"


class Reader(Protocol):
    @property
    def total_bytes(self) -> int:
        """The number of bytes that have arrived so far."""
        ...


class _KernelCounts(NamedTuple):
    #: How often the oldest unacknowledged packet has timed out.
    retransmits: int
    acked_bytes: int
    received_bytes: int
    unsent_bytes: int

    def has_moved_since(self, earlier: _KernelCounts) -> bool:
        # The kernel of a frozen node acknowledges bytes too. So they count only if the network has held them up.
        is_uploading = earlier.unsent_bytes > 0 and self.acked_bytes > earlier.acked_bytes
        return is_uploading or self.received_bytes > earlier.received_bytes


def _kernel_counts(connected: socket.socket | None) -> _KernelCounts | None:
    if sys.platform == "linux" and connected is not None:
        with suppress(OSError, ValueError, struct.error):  # the socket is closed, or the kernel lacks these fields
            info = connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            return _KernelCounts(*_TCP_INFO.unpack(info))
    return None


class Traffic:
    """The progress of one attempt, or of one WebSocket. All times are event loop times.

    Bytes that move postpone the attempt's timeout to `silence_seconds` later, but never beyond `deadline`.
    """

    def __init__(self, silence_seconds: float = math.inf, deadline: float = -math.inf) -> None:
        self.silence_seconds = silence_seconds
        self.deadline = deadline
        self.sample_seconds = min(_SAMPLE_SECONDS, max(silence_seconds / 4, _SAMPLE_SECONDS_MIN))
        #: Whether the connection has served an earlier request.
        self.is_reused = False
        self.first_moved_at = math.inf
        self.moved_at = -math.inf
        self._socket: socket.socket | None = None
        self._counts: _KernelCounts | None = None
        self._reader: Reader | None = None
        self._read_bytes = 0

    def watch_socket(self, connected: socket.socket | None, *, is_reused: bool) -> None:
        self.is_reused = is_reused
        self._socket = connected
        self._counts = None

    def watch_reader(self, reader: Reader) -> None:
        self._reader = reader
        self._read_bytes = reader.total_bytes

    def stop_watching(self) -> None:
        self._socket = None
        self._reader = None

    @property
    def is_retransmitting(self) -> bool:
        return self._counts is not None and self._counts.retransmits > 0

    @property
    def is_idle(self) -> bool:
        """Whether the request has left, and no transfer has been seen."""
        has_unsent_bytes = self._counts is not None and self._counts.unsent_bytes > 0
        return self.moved_at == -math.inf and not has_unsent_bytes

    def has_moved_within(self, seconds: float) -> bool:
        return asyncio.get_running_loop().time() - self.moved_at < seconds

    def sample_while_open(self) -> None:
        """For a WebSocket, which has no `SilenceTimeout` that takes the samples."""
        loop = asyncio.get_running_loop()
        self.sample(loop.time(), self.sample_seconds)
        if self._counts is not None:
            loop.call_later(self.sample_seconds, self.sample_while_open)

    def sample(self, now: float, interval_seconds: float) -> None:
        earlier = self._counts
        counts = self._counts = _kernel_counts(self._socket)
        has_moved = counts is not None and earlier is not None and counts.has_moved_since(earlier)

        if self._reader is not None and self._reader.total_bytes > self._read_bytes:
            self._read_bytes = self._reader.total_bytes
            has_moved = True

        if has_moved:
            self.moved_at = now - interval_seconds  # the earlier end, so that sampling delays no failover
            self.first_moved_at = min(self.first_moved_at, now)


#: The traffic of the request that the current task passes to aiohttp, which has no argument for it.
current_traffic: ContextVar[Traffic | None] = ContextVar("raftq_traffic", default=None)


class SilenceTimeout:
    """Like `asyncio.timeout_at(when)`, but moving bytes postpone the TimeoutError."""

    _timer: asyncio.TimerHandle

    def __init__(self, traffic: Traffic, when: float) -> None:
        self._traffic = traffic
        self._when = when
        self._loop = asyncio.get_running_loop()
        self._timeout = asyncio.Timeout(None)

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()
        self._schedule(self._loop.time(), self._traffic.sample_seconds)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        traffic = self._traffic
        traffic.stop_watching()
        self._timer.cancel()
        try:
            await self._timeout.__aexit__(kind, error, traceback)
        except TimeoutError:
            moving_seconds = traffic.moved_at - traffic.first_moved_at
            if moving_seconds > 0 and traffic.moved_at + traffic.silence_seconds > self._when:
                raise SlowTransfer(moving_seconds) from None
            raise

    def _schedule(self, now: float, interval_seconds: float) -> None:
        due = min(now + interval_seconds, self._when)
        self._timer = self._loop.call_at(due, self._on_timer, due, interval_seconds)

    def _on_timer(self, due: float, interval_seconds: float) -> None:
        traffic = self._traffic
        now = max(self._loop.time(), due)  # a timer may fire slightly early
        traffic.sample(now, interval_seconds)
        if traffic.moved_at > -math.inf:
            self._when = max(self._when, min(traffic.moved_at + traffic.silence_seconds, traffic.deadline))

        if now < self._when:
            is_timeout_far = now + _IDLE_SAMPLE_SECONDS + traffic.silence_seconds < self._when
            self._schedule(now, _IDLE_SAMPLE_SECONDS if is_timeout_far and traffic.is_idle else traffic.sample_seconds)
        else:
            # This takes effect in the next iteration, so a response that arrived while the loop was blocked counts.
            self._timeout.reschedule(0)


class LeaseBudget:
    """Limits a consumer's leases to the bytes that its link has been seen to carry, so that none expires in transit.

    It starts small, and only grows: a slow response may have been a long poll.
    """

    def __init__(self, lease_seconds: float) -> None:
        self._transfer_seconds = lease_seconds * TRANSFER_FRACTION
        self._bytes = _FIRST_BYTES

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Limit the block's lease requests, and learn from their responses."""
        token = current_budget.set(self)
        try:
            yield
        finally:
            current_budget.reset(token)

    def headers(self) -> dict[str, str]:
        return {LEASE_BYTES_HEADER: str(self._bytes)} if self._bytes < _UNLIMITED_BYTES else {}

    def record_response(self, size_bytes: int, seconds: float) -> None:
        fitting_bytes = size_bytes * self._transfer_seconds / max(seconds, 0.001)
        # Few distinct values let the nodes cache the request heads.
        while 2 * self._bytes <= fitting_bytes and self._bytes < _UNLIMITED_BYTES:
            self._bytes *= 2


current_budget: ContextVar[LeaseBudget | None] = ContextVar("current_budget", default=None)
