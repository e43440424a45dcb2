"""The WebSocket handshake, and `WebSocket`, the base class of the operation stream and the event stream.

A handler that accepts a WebSocket returns `UpgradedResponse` after it has closed, since the dispatcher has nothing left
to send.
"""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

import structlog
from aiohttp import WebSocketError, WSCloseCode, WSMessage, WSMsgType, hdrs
from aiohttp.web_request import BaseRequest
from aiohttp.web_ws import WebSocketResponse

from raftq.api.http import problems
from raftq.api.http.fast_parser import BufferedRequest, Request
from raftq.api.http.problems import Problem
from raftq.api.http.responses import NO_STORE, Response
from raftq.api.interfaces import ClientConnection
from raftq.api.reference_cycles import drop_tracebacks
from raftq.api.request.context import RequestContext
from raftq.api.streams.frames import FORMATS

#: A client that was silent for this long gets a ping, and has half this time to respond.
HEARTBEAT_SECONDS = 20.0
#: Timeout that applies twice when a WebSocket closes: first to the operations in flight, then to the wait for the
#: client's close frame.
CLOSE_TIMEOUT_SECONDS = 2.0
#: Maximum length of the reason in a close frame.
_REASON_BYTES_MAX = 120

_log = structlog.get_logger("raftq.api")


class UpgradedResponse(Response):
    """The placeholder response to a request that was upgraded to a WebSocket. It writes nothing."""

    status: int = 101
    close: bool = True

    async def write(self, connection: ClientConnection, request: Request) -> None:  # noqa: ARG002 - nothing is sent
        self.keep_alive = False


class _Socket(WebSocketResponse):
    async def close(self, *, code: int = WSCloseCode.OK, message: bytes = b"", drain: bool = True) -> bool:
        """After a frame that is too large, aiohttp would close at once. `WebSocket.close` does that later."""
        return code != WSCloseCode.MESSAGE_TOO_BIG and await super().close(code=code, message=message, drain=drain)


def negotiate_protocol(ctx: RequestContext) -> str:
    """Return the first offered subprotocol that raftq supports, or JSON if none is offered. Raises Problem 400."""
    offered = ctx.request.headers.get(hdrs.SEC_WEBSOCKET_PROTOCOL)
    if offered is None:
        return next(iter(FORMATS))
    for name in offered.split(","):
        if name.strip() in FORMATS:
            return name.strip()
    raise Problem(
        "malformed", f"Sec-WebSocket-Protocol is unknown: offer {' or '.join(FORMATS)}, or leave the header out."
    )


def check_upgrade(ctx: RequestContext) -> BaseRequest:
    """Return aiohttp's request. Raises Problem 400 unless it is a WebSocket handshake, and 429 at the
    WebSocket limit.
    """
    maximum = ctx.node.limits.streams
    if len(ctx.shared.websockets) >= maximum:
        raise ctx.limit_problem(
            "streams_max",
            f"The node has its maximum of {maximum:,} WebSockets. Try another node, or retry.",
            retry_after=1,
        )
    request = ctx.request
    if isinstance(request, BufferedRequest) or not WebSocketResponse(protocols=FORMATS).can_prepare(request):
        detail = "This path is a WebSocket (version 13): connect with a WebSocket client, such as websocat."
        raise Problem("malformed", detail, header=(hdrs.SEC_WEBSOCKET_VERSION, "13"))
    return request


async def accept(ctx: RequestContext, bytes_max: int) -> WebSocketResponse:
    """Complete the handshake. A frame larger than `bytes_max` will close the WebSocket with 1009.

    Raises Problem 400 or 429.
    """
    negotiate_protocol(ctx)
    request = check_upgrade(ctx)
    socket = _Socket(
        protocols=FORMATS,
        heartbeat=HEARTBEAT_SECONDS,
        timeout=CLOSE_TIMEOUT_SECONDS,
        compress=False,
        max_msg_size=bytes_max,
        decode_text=False,
    )
    socket.headers[hdrs.CACHE_CONTROL] = NO_STORE
    await socket.prepare(request)
    ctx.connection.upgrade()
    ctx.release_permit()
    return socket


class WebSocket:
    """Base class of an open WebSocket: receives frames, runs its tasks, and closes it with a code and a reason."""

    def __init__(self, ctx: RequestContext, socket: WebSocketResponse) -> None:
        self.socket = socket
        self.open_sockets = ctx.shared.websockets
        self._counters = ctx.shared.counters
        #: The token that the WebSocket was opened with. The WebSocket closes when it is revoked or expires. None if no
        #: token is required.
        self.token = ctx.token
        #: True once the WebSocket has begun to close. It then accepts no more operations.
        self.ending = False
        self._end: asyncio.Future[tuple[int, str]] = asyncio.get_running_loop().create_future()
        self._http = ctx.connection
        self._http.on_memory_limit = self._on_memory_limit

    async def receive(self) -> WSMessage:
        """Return the next frame. While a large frame arrives, its bytes count against the client's memory budget."""
        message = await self.socket.receive()
        self._http.release_frame_bytes()
        if isinstance(message.data, WebSocketError) and message.data.code == WSCloseCode.MESSAGE_TOO_BIG:
            self.end(WSCloseCode.MESSAGE_TOO_BIG, "the frame is too large: send less in one")
        return message

    def _on_memory_limit(self) -> None:
        self._counters.limit_hits["held_bytes_max"] += 1
        self.end(WSCloseCode.TRY_AGAIN_LATER, "the node holds too much for you: send smaller frames, and connect again")

    def end(self, code: int, reason: str) -> None:
        """Begin to close. The first call determines code and reason."""
        self.ending = True
        if not self._end.done():
            self._end.set_result((code, reason))

    def stop(self) -> None:
        self.end(WSCloseCode.GOING_AWAY, "the node is stopping: connect to another")

    def on_leader_change(self, leader: str | None) -> None:
        """Hook that is called when the leader or the term has changed."""

    def run(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task for this WebSocket. An exception in the task closes the WebSocket."""
        task = asyncio.ensure_future(work)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        match error:
            case None:
                pass
            case ConnectionError():
                self.end(WSCloseCode.OK, "")  # the client has disconnected
            case Problem():
                self.end(WSCloseCode.INVALID_TEXT, error.detail)
            case _:
                _log.error("a WebSocket failed", **problems.log_fields(error))
                self.end(WSCloseCode.INTERNAL_ERROR, problems.internal_error(error).detail)
        drop_tracebacks(error)

    async def wait_for_end(self) -> tuple[int, str]:
        """Wait until `end` is called, and return its close code and reason."""
        return await self._end

    async def close(self) -> None:
        """Send the close frame, with the code and reason that were passed to `end`."""
        code, reason = await self._end
        message = reason.encode()[:_REASON_BYTES_MAX]
        try:
            if code == WSCloseCode.MESSAGE_TOO_BIG:
                await self._close_while_receiving(code.to_bytes(2, "big") + message)
                await self.socket.close()
            else:
                await self.socket.close(code=code, message=message)
        finally:
            drop_tracebacks(self.socket.exception())

    async def _close_while_receiving(self, close_frame: bytes) -> None:
        """Let the client finish its frame, which aiohttp discards.

        Closing a socket with unread bytes resets the connection, and the client would never see the close code.
        """
        disconnected = asyncio.Event()
        with suppress(TimeoutError, ConnectionError), self._http.on_disconnect(disconnected.set):
            async with asyncio.timeout(CLOSE_TIMEOUT_SECONDS):
                await self.socket.send_frame(close_frame, WSMsgType.CLOSE)
                await disconnected.wait()
        if self._http.transport is not None:
            self._http.transport.close()
