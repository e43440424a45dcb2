"""One client connection: splits the byte stream into requests, and limits the size and arrival time of their heads.

Requests that the fast path can parse (`fast_parser.py`) are served here. The first other request hands the connection
over to aiohttp for good: aiohttp then writes directly to the socket, so responses keep the order of their requests.
Only public methods of aiohttp are used. Pipelined bytes, which arrive while a request is in flight, are buffered here
up to `_PIPELINE_BYTES_MAX`, so that a client cannot exhaust the memory by sending without reading responses.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import Any, cast
from weakref import WeakMethod

from aiohttp import StreamReader, hdrs
from aiohttp.web_protocol import RequestHandler
from aiohttp.web_request import BaseRequest
from aiohttp.web_response import StreamResponse

from raftq.api.http import fast_parser, framing_checks
from raftq.api.http.fast_parser import BufferedRequest
from raftq.api.http.problems import Problem
from raftq.api.http.responses import NO_STORE, SMALL_BYTES, Response
from raftq.api.reference_cycles import drop_tracebacks
from raftq.api.request.open_connections import OpenConnections

#: Maximum pipelined bytes that are buffered while a request is in flight. Beyond this, reading from the socket pauses.
_PIPELINE_BYTES_MAX = 64 * 1024


class Connection(asyncio.Protocol):
    """The asyncio protocol of one client connection. Implements `interfaces.ClientConnection`."""

    __slots__ = (
        "_body",
        "_closed",
        "_disconnect_callback",
        "_drained",
        "_frame_bytes",
        "_head",
        "_http",
        "_on_timeout",
        "_partial_request",
        "_pipelined",
        "_reading_paused",
        "_registry",
        "_request_in_flight",
        "_websocket",
        "address",
        "client",
        "deadline",
        "established",
        "on_memory_limit",
        "over_limit",
        "task",
        "transport",
        "writing_paused",
    )

    def __init__(self, connections: OpenConnections, address: str, *, spare: bool) -> None:
        self._registry = connections
        #: aiohttp's protocol object. None until a request arrives that `fast_parser` cannot parse.
        self._http: HttpProtocol | None = None
        #: IP address of the client, or its /64 network for IPv6.
        self.address = address
        #: The client whose limits on requests and memory this connection's requests count against: the id of a token,
        #: or an address.
        self.client = address
        #: True if the connection was accepted beyond the connection limit. It then serves only health checks.
        self.over_limit = spare
        #: True once `connection_made` was called, after which only a stop of the API omits `connection_lost`.
        self.established = False
        self.transport: asyncio.Transport | None = None
        #: True once the client has closed its side, or this node has closed the connection.
        self._closed = False
        #: Callback that runs when the client disconnects.
        self._disconnect_callback: Callable[[], object] | None = None
        #: Event loop time by which the client must send more data, and the method that is called if it does not.
        self.deadline = inf
        self._on_timeout: Callable[[Connection], None] = Connection._on_head_timeout
        #: True while a request is being handled.
        self._request_in_flight = False
        #: The task that serves the latest request that `fast_parser` has parsed.
        self.task: asyncio.Task[None] | None = None
        #: The bytes of a request for `fast_parser` whose headers are complete, but whose small body has arrived only in
        #: part.
        self._partial_request = b""
        #: Backpressure: whether the write buffer is full, and the future that `write` awaits until it has drained.
        self.writing_paused = False
        self._drained: asyncio.Future[None] | None = None
        #: The first bytes of the next request that aiohttp parses, up to the size limit for request line and headers.
        #: They are kept to enforce that limit.
        self._head = b""
        #: Body stream of the request that aiohttp parsed last, while it may still be arriving.
        self._body: StreamReader | None = None
        #: Bytes that arrived while a request was in flight. Beyond `_PIPELINE_BYTES_MAX`, reading pauses.
        self._pipelined = b""
        self._reading_paused = False
        self._websocket = False
        #: Bytes that have arrived since the last WebSocket frame was consumed.
        self._frame_bytes = 0
        #: Callback that runs once if incoming WebSocket frames exceed the client's memory budget.
        self.on_memory_limit: Callable[[], None] | None = None

    # Callbacks of the asyncio transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.established = True
        self.transport = cast("asyncio.Transport", transport)
        self._set_timeout(self._registry.limits.head_seconds, Connection._on_head_timeout)

    def connection_lost(self, exc: Exception | None) -> None:
        if isinstance(exc, TimeoutError):
            self._registry.shared.counters.limit_hits["write_seconds_max"] += 1
        self._closed = True
        self.release_frame_bytes()
        self._registry.remove(self)
        callback = self._disconnect_callback
        self._disconnect_callback = None
        if callback is not None:
            callback()
        if self._http is None:
            self.transport = None
            self.resume_writing()
        # Tell aiohttp only in the next loop iteration. If it received a request in this iteration, it fails when it
        # learns of the lost connection before it has started that request.
        else:
            self._registry.loop.call_soon(self._registry.shared.throttle.call, partial(self._detach_aiohttp, exc))

    def _detach_aiohttp(self, exc: Exception | None) -> None:
        """Tell aiohttp that the connection is lost, and drop the reference to its protocol object.

        This breaks the reference cycle between the two objects, so that they are freed at once. Otherwise, when
        thousands of clients disconnect at once, garbage collection would pause the node for longer than the election
        timeout.
        """
        cast("HttpProtocol", self._http).connection_lost(exc)
        self.transport = self._http = self._body = self.on_memory_limit = None

    def eof_received(self) -> None:
        self._closed = True
        if self._http is not None:
            self._http.eof_received()

    def pause_writing(self) -> None:
        self.writing_paused = True
        if self._http is not None:
            self._http.pause_writing()

    def resume_writing(self) -> None:
        self.writing_paused = False
        if self._http is not None:
            self._http.resume_writing()
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)
        self._process_pipelined()

    def data_received(self, data: bytes) -> None:
        if self._closed:
            return
        if self._websocket:
            self._count_frame_bytes(len(data))
        elif self._pipelined or ((self._request_in_flight or self.writing_paused) and not self._is_receiving_body()):
            self._pipelined += data
            if len(self._pipelined) > _PIPELINE_BYTES_MAX and not self._reading_paused:
                self._reading_paused = True
                cast("asyncio.Transport", self.transport).pause_reading()
            return
        elif self._http is None:
            self._try_fast_path(data)
            return
        elif not self._is_receiving_body():
            self._check_head(data)
        elif not self._request_in_flight:
            self._linger()
        cast("HttpProtocol", self._http).data_received(data)

    def _is_receiving_body(self) -> bool:
        """Return whether aiohttp is still waiting for body bytes of its current request."""
        if self._body is not None and self._body.is_eof():
            self._body = None
        return self._body is not None

    def _process_pipelined(self) -> None:
        """Process the buffered pipelined bytes, unless the previous request or its response is still in progress."""
        transport = self.transport
        if not self._pipelined or transport is None or transport.is_closing():
            return
        if (self._request_in_flight or self.writing_paused) and not self._is_receiving_body():
            return
        pipelined = self._pipelined
        self._pipelined = b""
        if self._reading_paused:
            self._reading_paused = False
            transport.resume_reading()
        self.data_received(pipelined)

    # Timeouts

    def _set_timeout(self, seconds: float, on_timeout: Callable[[Connection], None]) -> None:
        """Call `on_timeout`, a method of this class, unless the client sends more data within `seconds`."""
        self.deadline = self._registry.loop.time() + seconds
        self._on_timeout = on_timeout

    def time_out(self) -> None:
        """Run the timeout callback. Called when `deadline` has passed without the expected data from the client."""
        self.deadline = inf
        if not self._closed:
            self._on_timeout(self)

    def _on_partial_body_timeout(self) -> None:
        """The rest of a small body did not follow promptly: let aiohttp wait for it, under the body timeout."""
        part = self._partial_request
        self._partial_request = b""
        self._fall_back_to_aiohttp(part)

    def _on_head_timeout(self) -> None:
        detail = "The head of the request did not arrive in time: send it at once."
        problem = self._registry.shared.counters.limit_problem("head_seconds_max", detail, "timeout", close=True)
        self._refuse(problem if self._head else None)

    def _on_idle_timeout(self) -> None:
        if self.writing_paused:  # not idle: the client is still reading the last response
            self._set_timeout(self._registry.limits.keepalive_seconds, Connection._on_idle_timeout)
            return
        self._registry.shared.counters.limit_hits["idle_seconds_max"] += 1
        self.close()

    # The fast path

    def _try_fast_path(self, data: bytes) -> None:
        """Parse the request in `data` with `fast_parser`, and serve it, waiting for at most one more read for its body.

        If that is not possible, hand the connection over to aiohttp.
        """
        part = self._partial_request
        self._partial_request = b""
        data = part + data
        registry = self._registry
        request = fast_parser.parse(
            data, registry.fast_path_head_bytes, registry.limits.fields, registry.small_body_bytes, self
        )
        if request is None:
            if data.strip(b"\r\n"):  # some clients send a line break after a body
                self._fall_back_to_aiohttp(data)
        elif len(request.body) == request.content_length:
            self._request_in_flight = True
            self.deadline = inf
            self.task = self._registry.loop.create_task(self._serve(request, is_first=self.task is None))
        elif part:
            self._fall_back_to_aiohttp(data)
        else:
            self._partial_request = data
            self._set_timeout(0.0, Connection._on_partial_body_timeout)

    async def _serve(self, request: BufferedRequest, *, is_first: bool) -> None:
        is_last = True
        try:
            # Thousands of workers that connect at once must hold up neither the heartbeats nor a health check.
            if is_first and request.method == "POST":
                await self._registry.shared.throttle.wait_turn()
            response = await self._registry.handle(self, request)
            await response.write(self, request)
            is_last = not response.keep_alive
        except ConnectionError:
            pass  # the client has disconnected
        finally:
            if is_last:
                self.close()

    async def write(self, data: bytes) -> None:
        if self.transport is None or self.transport.is_closing():
            raise ConnectionResetError("the client closed the connection")
        self.transport.write(data)
        while self.writing_paused:
            self._drained = self._registry.loop.create_future()
            await self._drained
            if self.transport is None:
                raise ConnectionResetError("the client closed the connection")

    def close(self) -> None:
        self._closed = True
        if self.transport is not None:
            self.transport.close()

    # The fallback to aiohttp

    def _fall_back_to_aiohttp(self, data: bytes) -> None:
        """Hand the connection over to aiohttp, which then parses `data` and all later requests.

        If many clients connect at once, `LoopThrottle` may defer this to a later iteration of the event loop. Until
        then, incoming bytes are buffered as if a request were in flight.
        """
        self.deadline = inf
        self._request_in_flight = True
        self._pipelined = data
        self._registry.shared.throttle.call(self._attach_aiohttp)

    def _attach_aiohttp(self) -> None:
        if self._closed:
            return
        self._request_in_flight = False
        data = self._pipelined
        self._pipelined = b""
        if self._reading_paused:
            self._reading_paused = False
            cast("asyncio.Transport", self.transport).resume_reading()
        self._http = HttpProtocol(self._registry.server, loop=self._registry.loop, **self._registry.options)
        self._http.connection = self
        self._http.connection_made(cast("asyncio.Transport", self.transport))
        self._check_head(data)
        self._http.data_received(data)

    def _check_head(self, data: bytes) -> None:
        """Refuse a request early if its headers do not end within the size limit. `data` may also include the body.

        `begin_request` checks the exact size later. aiohttp itself refuses bytes that do not begin like a request.
        """
        if not self._head:
            if not data.strip(b"\r\n"):
                return  # some clients send a line break after a body
            self._set_timeout(self._registry.limits.head_seconds, Connection._on_head_timeout)
        maximum = self._registry.head_bytes_max
        if len(self._head) < maximum:
            self._head += data[: maximum - len(self._head)]
            is_full = len(self._head) == maximum and self._head.lstrip(b"\r\n")[:1].isalpha()
            if is_full and not framing_checks.END_OF_HEAD.search(self._head):
                self._refuse(self._too_large(*framing_checks.head_too_large(self._registry.limits)))

    def _refuse(self, problem: Problem | None) -> None:
        """Close the connection without a parsed request, after sending `problem` if there is one."""
        self._closed = True
        self.deadline = inf
        if problem is not None:
            self._registry.shared.counters.responses["", "", problem.status] += 1
            cast("asyncio.Transport", self.transport).write(framing_checks.encode_problem(problem))
        if self._http is not None:
            self._http.force_close()
        self.close()

    def malformed(self, reason: str) -> Response:
        """Return the 400 response for a request that aiohttp could not parse."""
        self._registry.shared.counters.responses["", "", 400] += 1
        return framing_checks.malformed(self._head, reason).response()

    def _too_large(self, limit: str, detail: str) -> Problem:
        kind = "target-too-long" if limit == "target_bytes_max" else "headers-too-large"
        return self._registry.shared.counters.limit_problem(limit, f"{detail}: send less.", kind, close=True)

    # Called while a request is being handled

    def begin_request(self, request: BaseRequest) -> None:
        """Called when aiohttp has parsed a request head, to validate it. Raises Problem 400, 414 or 431."""
        self._request_in_flight = True
        self.deadline = inf
        small = 0 < len(self._head) <= self._registry.small_head_bytes
        self._head = b""
        if not request.content.is_eof():
            self._body = request.content
            if self._pipelined:
                self._registry.loop.call_soon(self._process_pipelined)
        framing_checks.check(request)
        if not small and (exceeded := framing_checks.exceeded_limit(request, self._registry.limits)) is not None:
            raise self._too_large(*exceeded)

    def _linger(self) -> None:
        """Let aiohttp discard the body of a finished request while it arrives. A close would reset the client."""
        self._set_timeout(self._registry.limits.linger_seconds, Connection.close)

    def end_request(self) -> bool:
        """Called when the handler has finished and its response is about to be sent. Starts the idle timeout.

        Return False if the connection must not be reused: the body is still arriving, so this class would miss where
        the next request begins.
        """
        self._request_in_flight = False
        if self._body is not None and self._is_receiving_body():
            self._linger()
            return False
        self._set_timeout(self._registry.limits.keepalive_seconds, Connection._on_idle_timeout)
        if self._pipelined:
            # If aiohttp has already buffered the next request, it starts that request within two loop iterations. Wait
            # three iterations, so that the later requests in `_pipelined` do not overtake it.
            loop = self._registry.loop
            loop.call_soon(loop.call_soon, loop.call_soon, self._process_pipelined)
        return True

    @contextmanager
    def on_disconnect(self, callback: Callable[[], object]) -> Iterator[None]:
        """Call `callback` if the client disconnects during the `with` block."""
        self._disconnect_callback = callback
        try:
            yield
        finally:
            self._disconnect_callback = None

    @contextmanager
    def holding_bytes(self, size: int) -> Iterator[None]:
        """Charge a response of `size` bytes to the client's memory budget for the duration of the `with` block."""
        budget = self._registry.shared.admission.held_bytes
        client = self.client
        budget.force_acquire(client, size)
        try:
            yield
        finally:
            budget.release(client, size)

    # WebSockets

    def upgrade(self) -> None:
        """Switch the connection to WebSocket mode, and process the bytes that arrived during the handshake."""
        self._websocket = True
        pipelined = self._pipelined
        self._pipelined = b""
        if pipelined:
            self.data_received(pipelined)

    def _count_frame_bytes(self, size: int) -> None:
        """Charge incoming frame bytes to the client's memory budget, once the unconsumed bytes exceed SMALL_BYTES."""
        before = self._frame_bytes
        self._frame_bytes += size
        if self._frame_bytes > SMALL_BYTES:
            budget = self._registry.shared.admission.held_bytes
            budget.force_acquire(self.client, size if before > SMALL_BYTES else self._frame_bytes)
            if self.on_memory_limit is not None and not budget.has_room(self.client):
                on_full = self.on_memory_limit
                self.on_memory_limit = None
                on_full()

    def release_frame_bytes(self) -> None:
        """Release the bytes of the frame that was just consumed from the client's memory budget."""
        size = self._frame_bytes
        self._frame_bytes = 0
        if size > SMALL_BYTES:
            self._registry.shared.admission.held_bytes.release(self.client, size)


class HttpProtocol(RequestHandler):
    """aiohttp's protocol for a connection, changed so that parse errors get a problem response like all
    other errors.
    """

    __slots__ = ("connection",)
    connection: Connection

    def set_parser(self, parser: Any, data_received_cb: Callable[[], None] | None = None) -> None:
        """aiohttp never drops the callback, a method of the WebSocket. That cycle would keep the socket's buffers."""
        if data_received_cb is not None:
            data_received_cb = partial(_call_if_alive, WeakMethod(data_received_cb))
        super().set_parser(parser, data_received_cb)

    def handle_error(
        self,
        request: BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> StreamResponse:
        if status == 400:
            drop_tracebacks(exc)
            return cast("Any", self.connection.malformed(message or ""))  # type: ignore[no-any-return]
        response = super().handle_error(request, status, exc, message)
        response.headers[hdrs.CACHE_CONTROL] = NO_STORE
        return response


def _call_if_alive(reference: WeakMethod[Callable[[], None]]) -> None:
    if (method := reference()) is not None:
        method()
