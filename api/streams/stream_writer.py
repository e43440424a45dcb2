"""The sending half of a stream: gathers encoded answers and pushes into frames, and knows which calls wait."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import nullcontext

import structlog
from aiohttp import hdrs
from aiohttp.web_ws import WebSocketResponse

from raftq.api.http import problems
from raftq.api.http.problems import Problem
from raftq.api.http.responses import SMALL_BYTES
from raftq.api.request.context import RequestContext
from raftq.api.state.loop_throttle import wake
from raftq.api.streams.frames import FrameFormat
from raftq.api.streams.websocket import WebSocket
from raftq.replication.replica import NotLeader, ReplicaError, Stopping

#: Maximum size of a frame of answers, unless a single answer is larger.
FRAME_BYTES_MAX = 1024 * 1024

_log = structlog.get_logger("raftq.api")


class StreamWriter(WebSocket):
    def __init__(self, ctx: RequestContext, socket: WebSocketResponse, frame_format: FrameFormat) -> None:
        """call: the request that opened the stream."""
        super().__init__(ctx, socket)
        self.handshake_ctx, self.node, self.format = ctx, ctx.node, frame_format
        #: The calls that wait for messages, by the function that ends the wait.
        self.waiting: dict[Callable[[], object], RequestContext] = {}
        #: Operations that were read and whose answers the socket has not taken.
        self.in_flight = 0
        #: Completed each time that the socket takes answers.
        self.drained: asyncio.Future[None] | None = None
        #: Encoded answers and pushes for the next frame, and how many of them are answers.
        self._buffer: list[bytes] = []
        self._buffered_responses = 0
        #: Completed when the socket has taken `_out`.
        self._flush_waiters: list[asyncio.Future[None]] = []
        #: Completed when there is something to send.
        self._data_ready: asyncio.Future[None] | None = None

    def end(self, code: int, reason: str) -> None:
        super().end(code, reason)
        wake(self._data_ready)

    def stop_waiting(self, ctx: RequestContext | None = None) -> None:
        """End the wait for messages of this call, or of all calls."""
        for abandon, waiting_ctx in list(self.waiting.items()):
            if ctx is None or waiting_ctx is ctx:
                abandon()

    def to_problem(self, error: BaseException) -> Problem:
        """Return the problem that answers an operation which raised `error`."""
        match error:
            case Problem():
                return error
            case NotLeader():
                detail = "This node does not lead any more, and did not do the operation: connect again, and repeat it."
                host = self.handshake_ctx.request.headers.get(hdrs.HOST)
                return Problem("not-leader", detail, leader=self.node.leader_url(host))
            case ReplicaError():
                return problems.from_replica_error(error)
            case ConnectionError():
                # The operation waited for messages when the stream began to end.
                return self.to_problem(Stopping() if self.node.stopping else NotLeader(None))
            case _:
                _log.error("an operation of a stream failed", **problems.log_fields(error))
                return problems.internal_error(error)

    def send(self, items: list[bytes], responses: int = 0) -> None:
        """Put the items into the next frame. `answers`: how many of them answer an operation."""
        self._buffer += items
        self._buffered_responses += responses
        wake(self._data_ready)

    async def deliver(self, item: bytes) -> None:
        """Send the item, and return when the socket has taken it. Raises ConnectionResetError."""
        if self.ending:
            raise ConnectionResetError("the stream ends")
        self.send([item])
        await self.flush(len(item))

    async def flush(self, size: int) -> None:
        """Return when the socket has taken everything sent so far, of which `size` bytes count against the client's
        memory budget until then. Raises ConnectionResetError."""
        with self._http.holding_bytes(size) if size > SMALL_BYTES else nullcontext():
            await self._wait_for_flush()

    async def _wait_for_flush(self) -> None:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._flush_waiters.append(future)
        await future

    async def write(self) -> None:
        """Write frames until the stream ends and every operation has its answer."""
        while True:
            while not self._buffer:
                if self.ending and not self.in_flight:
                    return
                self._data_ready = asyncio.get_running_loop().create_future()
                await self._data_ready
            await self._write_buffer()

    async def _write_buffer(self) -> None:
        out, self._buffer = self._buffer, []
        sent, self._flush_waiters = self._flush_waiters, []
        responses, self._buffered_responses = self._buffered_responses, 0
        try:
            for items in _split(out):
                await self.socket.send_frame(self.format.frame(items), self.format.frame_type)
        except BaseException:
            self._flush_waiters += sent
            raise
        for future in sent:
            wake(future)
        self.in_flight -= responses
        wake(self.drained)

    def discard_unsent(self) -> None:
        """The connection has ended. Calls of `deliver` and `all_sent` raise ConnectionResetError."""
        for future in self._flush_waiters:
            if not future.done():
                future.set_exception(ConnectionResetError("the stream has ended"))
        self._flush_waiters = []


def _split(items: list[bytes]) -> list[list[bytes]]:
    """Split into frames of at most FRAME_BYTES_MAX, or of one larger item."""
    if sum(map(len, items)) <= FRAME_BYTES_MAX:
        return [items]
    frames: list[list[bytes]] = [[]]
    size = 0
    for item in items:
        if frames[-1] and size + len(item) > FRAME_BYTES_MAX:
            frames.append([])
            size = 0
        frames[-1].append(item)
        size += len(item)
    return frames
