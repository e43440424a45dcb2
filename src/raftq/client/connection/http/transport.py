"""The HTTP transport: sends one request to one node, without retries or redirects. (aiohttp may retry a GET if a
connection breaks.)

There are two kinds of errors: `NotSent` if the node cannot have received the request, and `Lost` if it may have. An
error is `Lost` unless it is certain that nothing was sent.
"""

import asyncio
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from importlib import import_module
from pathlib import Path
from types import FunctionType
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, runtime_checkable
from urllib.parse import SplitResult, urlsplit

from raftq.client.connection import environment
from raftq.client.connection.event_loop_binding import delaying_forks
from raftq.client.connection.http.loop_lag import LoopLag
from raftq.client.connection.http.traffic import SilenceTimeout, Traffic, current_traffic
from raftq.client.encoding.tracing import no_new_http_trace
from raftq.common.tls_trust import TrustStore, extension_hint, handshake_failure_reason
from raftq.common.url_secrets import without_secrets

if TYPE_CHECKING:
    import aiohttp

    from raftq.client.connection.http.direct_connection import DirectConnection
else:

    class _ImportOnUse:
        """aiohttp is slow to import, and a program that only declares tasks does not need it."""

        def __getattr__(self, name):
            globals()["aiohttp"] = module = import_aiohttp()
            return getattr(module, name)

    aiohttp = _ImportOnUse()

_CHUNK_BYTES = 256 * 1024
#: Methods that need no protection against aiohttp's automatic retry: it never retries a POST or PATCH, and a GET is
#: safe to retry.
_NOT_REPEATED = frozenset(("GET", "POST", "PATCH"))
#: Timeout of a WebSocket handshake, and the idle time after which the client pings the node.
_HANDSHAKE_SECONDS = 5.0
_HEARTBEAT_SECONDS = 20.0
#: How long to wait for a node to confirm that a WebSocket is closed. A silent node never does.
_CLOSE_SECONDS = 1.0
#: OpenSSL's errors when a server responds to a TLS handshake in plain HTTP.
_PLAIN_HTTP_ERRORS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
#: OpenSSL's X509_V_ERR_CERT_HAS_EXPIRED.
_CERTIFICATE_EXPIRED = 10


class NotSent(Exception):
    """The node was not reached, so the request cannot have been applied."""

    def __init__(self, reason: str) -> None:
        super().__init__(without_secrets(reason))  # a traceback shows this error as the cause of another


class Distrusted(NotSent):
    """The server's certificate is not from a trusted CA, or the server does not use TLS. Nothing was sent."""


class Lost(Exception):
    """The request may have been sent, but no complete response arrived."""


class Exchange(NamedTuple):
    method: str
    url: str
    headers: Mapping[str, str]
    body: bytes | None
    timeout_seconds: float
    #: Lets the request outlast its timeout while bytes move. A transport may ignore it.
    traffic: Traffic | None = None


class Response(NamedTuple):
    status: int
    headers: Mapping[str, str]
    body: bytes


class Socket(Protocol):
    async def send(self, frame: bytes) -> None:
        """Send one frame. Raises Lost if the connection is broken."""
        ...

    async def receive(self) -> bytes:
        """Return the next frame. Raises Lost once the connection has closed."""
        ...

    async def close(self) -> None: ...


@runtime_checkable
class PingableSocket(Socket, Protocol):
    async def ping(self) -> None:
        """Ask the node for a pong. Raises nothing: `receive` reports a broken connection."""
        ...

    async def receive_or_pong(self) -> bytes:
        """Like `receive`, but return empty bytes for a pong."""
        ...


class Transport(Protocol):
    async def send(self, exchange: Exchange) -> Response:
        """Send one request and return its response. Raises NotSent or Lost."""
        ...

    async def receive(self, exchange: Exchange, take: Callable[[bytes], Awaitable[None]]) -> Response:
        """Like `send`, but stream the body of a 200 response to the callback `take` in chunks, and return the response
        without a body. The timeout applies to the time between two chunks. Errors of `take` propagate, except OSError
        and TimeoutError, which are treated as connection errors.
        """
        ...

    async def connect(self, url: str, headers: Mapping[str, str], protocol: str) -> Socket | Response:
        """Open a WebSocket. If the node refuses the handshake, return its response without the body.

        Raises NotSent or Lost.
        """
        ...

    async def close(self) -> None: ...


class AiohttpTransport:
    """The default transport: an aiohttp connection pool. It opens with the first request, and closes with the event
    loop at the latest. In another loop it opens again.

    ca_file: CA certificates of the nodes, in PEM; None: the system's certificates. New connections use the file's
    current content. Raises ValueError for an invalid file.
    """

    def __init__(self, *, connect_seconds: float = 2.0, ca_file: str | Path | None = None) -> None:
        import_aiohttp()  # otherwise the first request would block the event loop
        self._connect_seconds = connect_seconds
        self.ca_file = environment.absolute_path(ca_file)
        self._trust = TrustStore(ca_file)
        self.loop_lag = LoopLag()
        self._open_session: _OpenSession | None = None
        self._has_enqueued = False

    async def send(self, exchange: Exchange) -> Response:
        opened = await self._opened_connections()
        url = urlsplit(exchange.url)
        if self._is_further_enqueue(exchange) and not opened.needs_aiohttp(url):
            deadline = opened.loop.time() + exchange.timeout_seconds
            connection = await opened.direct_pool.take_quickly(url, self._context(url), exchange.timeout_seconds)
            if connection is not None:
                return await self._send_direct(opened, url, connection, exchange, deadline)
            if not opened.is_usable:
                raise NotSent("the client was closed")
            # A failed connect of the fast path may use up a tenth of the timeout.
            seconds_left = max(deadline - opened.loop.time(), 0.9 * exchange.timeout_seconds)
            exchange = exchange._replace(timeout_seconds=seconds_left)
        return await self._send_pooled(exchange)

    async def _send_pooled(self, exchange: Exchange) -> Response:
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=self._connect_timeout(exchange))
        traffic = exchange.traffic or Traffic()
        current_traffic.set(traffic)
        try:
            deadline = asyncio.get_running_loop().time() + exchange.timeout_seconds
            async with SilenceTimeout(traffic, deadline), self._request(exchange, timeout) as response:
                traffic.watch_reader(response.content)
                return Response(response.status, response.headers, await response.read())
        except OSError as error:
            raise Lost(str(error) or type(error).__name__) from error
        finally:
            current_traffic.set(None)

    def drop_idle(self, node_url: str, idle_seconds: float) -> None:
        """End the connections to this node that have been idle for at least so long."""
        if (opened := self._open_session) is not None and opened.is_usable:
            opened.drop_idle(urlsplit(node_url), idle_seconds)

    def _is_further_enqueue(self, exchange: Exchange) -> bool:
        """A single enqueue is not worth the fast path's connection, since aiohttp may already have one."""
        if not _is_small_enqueue(exchange):
            return False
        has_enqueued = self._has_enqueued
        self._has_enqueued = True
        return has_enqueued

    def _connect_timeout(self, exchange: Exchange) -> float:
        """The connect timeout should expire before the request's, since only it proves that nothing was sent."""
        spare_seconds = max(0.75 * exchange.timeout_seconds - self._connect_seconds, 0)
        return self._connect_seconds + min(self.loop_lag.allowance_seconds(), spare_seconds)

    async def _send_direct(
        self, opened: _OpenSession, url: SplitResult, connection: DirectConnection, exchange: Exchange, deadline: float
    ) -> Response:
        try:
            connection.send_request(exchange.method, exchange.url, exchange.headers, exchange.body or b"")
            response = await connection.finish(exchange.traffic or Traffic(), deadline, self.on_unusual_response)
        except OSError as error:
            connection.close()
            raise Lost(str(error) or type(error).__name__) from error

        opened.direct_pool.give_back(url, connection)
        if response.headers.cookies:
            opened.store_cookies(exchange.url, response.headers.cookies)
        return Response(response.status, response.headers, response.body)

    def take_direct(self, node_url: str) -> DirectConnection | None:
        """In any thread: lock and return an idle connection to this node, unless aiohttp must send the request."""
        opened = self._open_session
        url = urlsplit(node_url)
        return None if opened is None or opened.needs_aiohttp(url) else opened.direct_pool.borrow(url)

    def on_unusual_response(self) -> None:
        """Leave all further requests to aiohttp."""
        if self._open_session is not None:
            self._open_session.had_unusual_response = True

    async def receive(self, exchange: Exchange, take: Callable[[bytes], Awaitable[None]]) -> Response:
        timeout = aiohttp.ClientTimeout(
            total=None, sock_connect=self._connect_seconds, sock_read=exchange.timeout_seconds
        )
        async with self._request(exchange, timeout) as response:
            if response.status != 200:
                return Response(response.status, response.headers, await response.read())
            async for chunk in response.content.iter_chunked(_CHUNK_BYTES):
                await take(chunk)
            return Response(response.status, response.headers, b"")

    async def connect(self, url: str, headers: Mapping[str, str], protocol: str) -> Socket | Response:
        try:
            async with asyncio.timeout(self._connect_seconds + _HANDSHAKE_SECONDS):
                return _AiohttpSocket(
                    await (await self._opened()).ws_connect(
                        url,
                        headers=headers,
                        protocols=(protocol,),
                        heartbeat=_HEARTBEAT_SECONDS,
                        autoping=False,
                        max_msg_size=0,
                        ssl=self._ssl(url),
                    )
                )
        except aiohttp.WSServerHandshakeError as error:
            return Response(error.status, error.headers or {}, b"")
        except aiohttp.ClientConnectorCertificateError as error:
            raise _distrusted(url, error) from error
        except aiohttp.ClientConnectorSSLError as error:
            raise _failed_handshake(url, error) from error
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise _unreachable(url, error) from error

    @asynccontextmanager
    async def _request(
        self, exchange: Exchange, timeout: aiohttp.ClientTimeout
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request and yield the response.

        Connection errors, also inside the block, are raised as NotSent or Lost.
        """
        try:
            session = await self._opened()
            with no_new_http_trace():
                response = await session.request(
                    exchange.method,
                    exchange.url,
                    **_no_retry_arguments(exchange),
                    timeout=timeout,
                    allow_redirects=False,
                    ssl=self._ssl(exchange.url),
                )
            if len(session.cookie_jar) > 0:  # other threads cannot read the jar safely
                self.on_unusual_response()
            async with response:
                yield response
        except aiohttp.ClientConnectorCertificateError as error:
            raise _distrusted(exchange.url, error) from error
        except aiohttp.ClientConnectorSSLError as error:
            raise _failed_handshake(exchange.url, error) from error
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError, aiohttp.InvalidURL) as error:
            raise _unreachable(exchange.url, error) from error
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise Lost(str(error) or type(error).__name__) from error

    def _context(self, url: SplitResult) -> ssl.SSLContext | None:
        return self._trust.context() if url.scheme == "https" else None

    def _ssl(self, url: str) -> ssl.SSLContext | bool:
        """Return the TLS context for an https URL, or True, aiohttp's default, for any other URL.

        A changed CA file yields a new context. aiohttp reuses a connection only with the same context, so it never
        reuses a connection that was verified against the old file.
        """
        return self._trust.context() if url.startswith("https:") else True

    async def _opened(self) -> aiohttp.ClientSession:
        return (await self._opened_connections()).session

    async def _opened_connections(self) -> _OpenSession:
        opened = self._open_session
        if opened is None or not opened.is_usable:
            opened = self._open_session = _OpenSession(self._trust)
            await anext(opened.end)
        opened.had_unusual_response |= len(opened.session.cookie_jar) > 0  # a WebSocket's handshake may have set one
        return opened

    async def close(self) -> None:
        open_session = self._open_session
        self._open_session = None
        if open_session is not None and not open_session.loop.is_closed():
            await open_session.end.aclose()


def _is_small_enqueue(exchange: Exchange) -> bool:
    is_small = len(exchange.body or b"") <= _CHUNK_BYTES
    return exchange.url.endswith("/messages") and exchange.method == "POST" and is_small


def import_aiohttp() -> Any:
    """Raises RuntimeError if the caller has interrupted its own thread's import of aiohttp.

    That import cannot continue before the caller returns, and a request cannot be sent before the import is complete.
    """
    with delaying_forks():
        module = import_module("aiohttp")
    if getattr(module.__spec__, "_initializing", False):
        raise RuntimeError(
            "a signal handler or destructor has called the client while this thread was still importing aiohttp: "
            "write `import aiohttp` at the top of the program"
        )
    return module


class _OpenSession:
    """The connections of a transport in one event loop."""

    def __init__(self, trust: TrustStore) -> None:
        with delaying_forks():
            from raftq.client.connection.http.connection_pool import ConnectionPool
            from raftq.client.connection.http.direct_pool import DirectPool
            from raftq.client.connection.http.open_sockets import OpenSockets

        self.loop = asyncio.get_running_loop()
        self._sockets = OpenSockets()
        self.direct_pool = DirectPool(self._sockets, trust)
        self._pool = ConnectionPool(self._sockets)
        self.session = aiohttp.ClientSession(connector=self._pool)
        #: Whether a response had a form that only aiohttp handles, such as a cookie.
        self.had_unusual_response = False
        self._is_closed = False
        self.end = self._close_with_loop()

    @property
    def is_usable(self) -> bool:
        return not (self._is_closed or self.loop.is_closed())

    def store_cookies(self, url: str, cookies: list[str]) -> None:
        """Give aiohttp the cookies of a response to the fast path, so that it sends them back."""
        from yarl import URL  # aiohttp has imported it

        self.session.cookie_jar.update_cookies_from_headers(cookies, URL(url))

    def needs_aiohttp(self, url: SplitResult) -> bool:
        """In any thread. A load balancer may rely on cookies or a password, and a library may trace or mock aiohttp."""
        if self.had_unusual_response or not url.netloc.isascii() or "@" in url.netloc:
            return True
        request = getattr(type(self.session), "_request", None)
        is_patched = type(request) is not FunctionType or request.__globals__ is not vars(aiohttp.client)
        return is_patched or bool(self.session.trace_configs)

    def drop_idle(self, url: SplitResult, idle_seconds: float) -> None:
        self.direct_pool.drop_idle(url, idle_seconds)
        self._pool.drop_idle(url, idle_seconds)

    async def _close_with_loop(self) -> AsyncGenerator[None]:
        """An async generator that closes all connections when the generator itself is closed.

        `asyncio.run` closes all async generators before it closes the event loop, so that is the latest time.
        """
        try:
            yield
        finally:
            self._is_closed = True
            await self.session.close()
            self.direct_pool.close()
            await self._sockets.close()


def traffic_of(socket: Socket) -> Traffic:
    """The socket of a custom transport never shows movement."""
    return socket.traffic if isinstance(socket, _AiohttpSocket) else Traffic()


class _AiohttpSocket:
    """Implements `PingableSocket` with binary WebSocket frames."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self.traffic = Traffic()
        self.traffic.watch_socket(socket.get_extra_info("socket"), is_reused=False)
        self.traffic.sample_while_open()

    async def send(self, frame: bytes) -> None:
        try:
            await self._socket.send_bytes(frame)
        except (aiohttp.ClientError, OSError) as error:
            raise Lost(_cause(error)) from error

    async def ping(self) -> None:
        with suppress(aiohttp.ClientError, OSError):
            await self._socket.ping()

    async def receive(self) -> bytes:
        while not (frame := await self.receive_or_pong()):
            pass
        return frame

    async def receive_or_pong(self) -> bytes:
        while (message := await self._socket.receive()).type is aiohttp.WSMsgType.PING:
            with suppress(aiohttp.ClientError, OSError):
                await self._socket.pong(message.data)
        if message.type is aiohttp.WSMsgType.PONG:
            return b""
        if message.type is aiohttp.WSMsgType.BINARY:
            data: bytes = message.data
            return data
        raise Lost(f"closed with {self._socket.close_code} {message.extra or ''}".rstrip())

    async def close(self) -> None:
        self.traffic.stop_watching()
        with suppress(TimeoutError):  # aiohttp drops the connection when its `close` is cancelled
            async with asyncio.timeout(_CLOSE_SECONDS):
                await self._socket.close()
        # aiohttp leaves the WebSocket in a reference cycle, and a TLS transport has a buffer of 256 KiB. Hundreds of
        # these buffers would pile up before the next full garbage collection.
        with suppress(AttributeError):  # `_writer` is private
            self._socket._writer.transport = _ClosedTransport()


class _ClosedTransport(asyncio.Transport):
    def is_closing(self) -> bool:
        return True


def _no_retry_arguments(exchange: Exchange) -> dict[str, Any]:
    """Return body and header arguments with which aiohttp does not retry the request.

    If a connection breaks, aiohttp retries a PUT or DELETE, unless its body comes from a generator.
    """
    body = exchange.body or b""
    headers = exchange.headers
    if exchange.method in _NOT_REPEATED and len(body) <= _CHUNK_BYTES:
        return {"data": exchange.body, "headers": headers}
    headers = {**headers, "Content-Length": str(len(body))}
    # Without `skip_auto_headers`, aiohttp would add a content type to an empty body.
    return {"data": _chunks(body), "headers": headers, "skip_auto_headers": ["Content-Type"]}


async def _chunks(body: bytes) -> AsyncIterator[bytes]:
    for offset in range(0, len(body), _CHUNK_BYTES):
        yield body[offset : offset + _CHUNK_BYTES]


def _unreachable(url: str, error: Exception) -> NotSent:
    variable = environment.proxy_variable(url)
    hint = "" if variable is None else f" (the client ignores {variable}, and connects directly)"
    return NotSent(f"cannot reach {url}: {_cause(error)}{hint}")


def _failed_handshake(url: str, error: aiohttp.ClientConnectorSSLError) -> NotSent:
    if getattr(error.os_error, "reason", None) in _PLAIN_HTTP_ERRORS:
        return Distrusted(f"{url} does not use HTTPS: write http:// if that is intended")
    return NotSent(f"cannot reach {url}: {_cause(error)}")


def _distrusted(url: str, error: Exception) -> Distrusted:
    underlying = getattr(error, "certificate_error", None)
    if getattr(underlying, "verify_code", None) == _CERTIFICATE_EXPIRED:
        advice = "renew the node's certificate, or check this machine's clock"
    else:
        hint = extension_hint(underlying) if isinstance(underlying, ssl.SSLError) else None
        advice = hint or "check the CA file and the host name"
    return Distrusted(f"the certificate of {url} is not trusted ({_cause(error)}): {advice}")


def _cause(error: Exception) -> str:
    """Return the underlying OS or TLS error message, without the text that aiohttp adds."""
    if isinstance(underlying := getattr(error, "certificate_error", None), ssl.SSLError):
        return handshake_failure_reason(underlying)
    underlying = getattr(error, "os_error", error)
    kind = "Connection timeout" if isinstance(underlying, TimeoutError) else type(underlying).__name__
    return getattr(underlying, "strerror", None) or str(underlying) or kind
