"""The sending half of a stream: buffers encoded responses and pushes, writes them as frames, and tracks long polls."""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext

import structlog
from aiohttp import hdrs
from aiohttp.web_ws import WebSocketResponse

from raftq.api.http import problems
from raftq.api.http.problems import Problem
from raftq.api.http.responses import SMALL_BYTES
from raftq.api.reference_cycles import drop_tracebacks
from raftq.api.request.context import RequestContext
from raftq.api.state.loop_throttle import wake
from raftq.api.streams.frames import FrameFormat
from raftq.api.streams.websocket import WebSocket
from raftq.replication.replica import Halted, NotLeader, ReplicaError, Stopping
from raftq.storage.errors import EnvironmentDamaged

#: Maximum size of an outgoing frame, unless a single item is larger.
FRAME_BYTES_MAX = 1024 * 1024

_log = structlog.get_logger("raftq.api")


class StreamWriter(WebSocket):
    def __init__(self, ctx: RequestContext, socket: WebSocketResponse, frame_format: FrameFormat) -> None:
        """`ctx` is the HTTP request that opened the stream."""
        super().__init__(ctx, socket)
        self.handshake_ctx = ctx
        self.node = ctx.node
        self.format = frame_format
        #: The stream's waiting long polls: the callback that aborts the wait -> the operation's context.
        self.waiting: dict[Callable[[], object], RequestContext] = {}
        #: Number of operations that were read and whose responses have not been written to the socket yet.
        self.in_flight = 0
        #: Future that is completed whenever responses were written, so that the reading task, if backpressure has
        #: paused it, can continue.
        self.drained: asyncio.Future[None] | None = None
        #: Encoded responses and pushes for the next frame, and how many of them are responses.
        self._buffer: list[bytes] = []
        self._buffered_responses = 0
        #: Futures that are completed when `_buffer` has been written to the socket.
        self._flush_waiters: list[asyncio.Future[None]] = []
        #: Future that is completed when there is something to send, to wake the writer task.
        self._data_ready: asyncio.Future[None] | None = None

    def end(self, code: int, reason: str) -> None:
        super().end(code, reason)
        wake(self._data_ready)

    def stop_waiting(self, ctx: RequestContext | None = None) -> None:
        """Abort the long poll of this operation, or all long polls of the stream if `ctx` is None."""
        for abandon, waiting_ctx in list(self.waiting.items()):
            if ctx is None or waiting_ctx is ctx:
                abandon()

    def to_problem(self, error: BaseException) -> Problem:
        """Return the Problem to send for an operation that raised `error`, which counts as handled afterwards."""
        problem = self._problem_for(error)
        drop_tracebacks(error)
        return problem

    def _problem_for(self, error: BaseException) -> Problem:
        match error:
            case Problem():
                return error
            case Halted():
                return problems.from_replica_error(error)
            case NotLeader():
                detail = "This node does not lead any more, and did not do the operation: connect again, and repeat it."
                host = self.handshake_ctx.request.headers.get(hdrs.HOST)
                return Problem("not-leader", detail, leader=self.node.leader_url(host))
            case ReplicaError():
                return problems.from_replica_error(error)
            case ConnectionError():
                # The operation was a long poll, and was aborted because the stream is closing.
                return self._problem_for(Stopping() if self.node.stopping else NotLeader(None))
            case EnvironmentDamaged():
                self.node.fail(error)
                return problems.internal_error(error)
            case _:
                _log.error("an operation of a stream failed", **problems.log_fields(error))
                return problems.internal_error(error)

    def send(self, items: list[bytes], responses: int = 0) -> None:
        """Buffer the items for the next frame. `responses` is how many of them are responses to operations."""
        self._buffer += items
        self._buffered_responses += responses
        wake(self._data_ready)

    async def deliver(self, item: bytes) -> None:
        """Send the item, and wait until it has been written to the socket. Raises ConnectionResetError."""
        if self.ending:
            raise ConnectionResetError("the stream ends")
        self.send([item])
        await self.flush(len(item))

    async def flush(self, size: int) -> None:
        """Wait until everything buffered so far has been written to the socket. Raises ConnectionResetError.

        Until then, `size` bytes are charged to the client's memory budget.
        """
        with self._http.holding_bytes(size) if size > SMALL_BYTES else nullcontext():
            await self._wait_for_flush()

    async def _wait_for_flush(self) -> None:
        self._flush_waiters.append(asyncio.get_running_loop().create_future())
        await self._flush_waiters[-1]  # a variable would form a reference cycle with the future's exception

    async def write(self) -> None:
        """Write frames until the stream is closing and every operation has got its response."""
        while True:
            while not self._buffer:
                if self.ending and not self.in_flight:
                    return
                self._data_ready = asyncio.get_running_loop().create_future()
                await self._data_ready
            await self._write_buffer()

    async def _write_buffer(self) -> None:
        out = self._buffer
        self._buffer = []
        sent = self._flush_waiters
        self._flush_waiters = []
        responses = self._buffered_responses
        self._buffered_responses = 0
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
        """Make pending calls of `deliver` and `flush` raise ConnectionResetError, because the connection has closed."""
        for future in self._flush_waiters:
            if not future.done():
                future.set_exception(ConnectionResetError("the stream has ended"))
        self._flush_waiters = []


def _split(items: list[bytes]) -> list[list[bytes]]:
    """Split the items into frames of at most FRAME_BYTES_MAX. A larger item gets a frame of its own."""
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
