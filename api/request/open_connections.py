"""The registry of a node's open client connections: their shared settings, and one timer for all their timeouts."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any, Protocol, cast

from aiohttp.web_request import BaseRequest
from aiohttp.web_server import Server

from raftq.api.http.fast_parser import Request
from raftq.api.http.responses import SMALL_BYTES, Response
from raftq.api.interfaces import ClientConnection, ClientProtocol
from raftq.api.request.shared_state import SharedState

#: Maximum interval between two sweeps for connections that have timed out.
_SWEEP_SECONDS = 1.0


#: The function that handles a request and returns its response: `Api.handle`.
RequestCallback = Callable[[ClientConnection, Request], Awaitable[Response]]


class OpenConnection(Protocol):
    address: str
    #: Event loop time at which `time_out` is called.
    deadline: float
    task: asyncio.Task[None] | None

    def time_out(self) -> None: ...
    def close(self) -> None: ...


class OpenConnections:
    def __init__(self, shared: SharedState, handle: RequestCallback) -> None:
        self.shared = shared
        self.handle = handle
        self.limits = limits = shared.node.limits
        self.loop = asyncio.get_running_loop()
        #: aiohttp's server object, which tracks and closes the connections that have fallen back to aiohttp.
        self.server = Server(cast("Any", self._handle_http))
        #: Options for aiohttp's protocol. Its limits are never reached, because `Connection` enforces stricter ones.
        self.options: dict[str, Any] = {
            "access_log": None,
            "auto_decompress": False,
            "keepalive_timeout": 2 * limits.keepalive_seconds + _SWEEP_SECONDS,
            # Do not round timers up to whole seconds, or all WebSockets opened within a second would be pinged at once.
            "timeout_ceil_threshold": inf,
            "lingering_time": limits.read_seconds,
            "max_line_size": limits.head_bytes,
            "max_field_size": limits.head_bytes,
            "max_headers": limits.head_bytes,
        }
        #: If request line and headers together are at most this large, they can exceed no limit except that on the
        #: number of headers.
        self.fast_path_head_bytes = min(limits.target_bytes, limits.field_bytes, limits.head_bytes)
        #: If request line and headers together are at most this large, they can exceed no limit at all. Each header
        #: takes at least 5 bytes, so there cannot be too many.
        self.small_head_bytes = min(self.fast_path_head_bytes, 5 * limits.fields)
        #: A request body up to this size is within the limits of all routes.
        self.small_body_bytes = min(SMALL_BYTES, limits.request_bytes, limits.batch_bytes, limits.body_bytes)
        #: If the headers do not end within this many bytes, the request exceeds `limits.head_bytes`. That limit
        #: excludes separators, so allow 4 bytes for each header (`: ` and CRLF), and 64 for the rest of the request
        #: line.
        self.head_bytes_max = limits.head_bytes + 4 * limits.fields + 64
        self.count_by_address: Counter[str] = Counter()
        self.all: set[OpenConnection] = set()
        self._sweep_seconds = min(_SWEEP_SECONDS, limits.head_seconds / 10, limits.keepalive_seconds / 10)
        self._timer: asyncio.TimerHandle | None = None

    def _handle_http(self, request: BaseRequest) -> Awaitable[Response]:
        return self.handle(cast("ClientProtocol", request.protocol).connection, request)

    def add(self, connection: OpenConnection) -> None:
        self.shared.counters.connections += 1
        self.count_by_address[connection.address] += 1
        self.all.add(connection)
        if self._timer is None:
            self._timer = self.loop.call_later(self._sweep_seconds, self.sweep_timeouts)

    def remove(self, connection: OpenConnection) -> None:
        """Unregister a connection that has closed."""
        self.shared.counters.connections -= 1
        self.count_by_address[connection.address] -= 1
        if not self.count_by_address[connection.address]:
            del self.count_by_address[connection.address]
        self.all.discard(connection)

    def sweep_timeouts(self) -> None:
        """Time out the connections whose deadline has passed, and schedule the next sweep."""
        now = self.loop.time()
        for connection in [candidate for candidate in self.all if candidate.deadline <= now]:
            connection.time_out()
        self._timer = self.loop.call_later(self._sweep_seconds, self.sweep_timeouts) if self.all else None

    async def close(self, seconds: float) -> None:
        """Close all connections. Requests that do not complete within `seconds` are aborted."""
        self.server.pre_shutdown()
        working = [candidate.task for candidate in self.all if candidate.task is not None and not candidate.task.done()]
        if working:
            await asyncio.wait(working, timeout=seconds)
        await self.server.shutdown(seconds)
        for connection in list(self.all):
            connection.close()
        if self._timer is not None:
            self._timer.cancel()
