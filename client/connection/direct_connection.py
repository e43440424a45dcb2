"""A connection that the event loop opens, and on which a blocking caller can send from its own thread.

asyncio's transports work only in their loop's thread. So this is a non-blocking socket, with TLS in memory buffers as
in asyncio. Only the holder of `DirectConnection.lock` uses the socket, and nobody waits for that lock.
"""

from __future__ import annotations

import asyncio
import math
import select
import socket
import ssl
import threading
import time
import weakref
from contextlib import suppress
from contextvars import Context
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from raftq.client.connection import plain_http

if TYPE_CHECKING:
    from raftq.client.connection.enqueue_connection import EnqueueConnections

_READ_BYTES: Final = 16 * 1024
#: No caller waits for a connection, so a busy node has time for the handshake.
_OPEN_SECONDS: Final = 10.0
#: The least time between two connections, in case they fail or a proxy closes each one.
REOPEN_SECONDS = 1.0


class _Tls:
    """Verifies the node with the same call as asyncio's transports. The methods raise ssl.SSLError."""

    def __init__(self, context: ssl.SSLContext, host: str) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._session = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host.rstrip("."))

    async def shake_hands(self, connected: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while not self._advance_handshake():
            await loop.sock_sendall(connected, self._outgoing.read())
            received = await loop.sock_recv(connected, _READ_BYTES)
            if not received:
                raise ConnectionResetError
            self._incoming.write(received)
        await loop.sock_sendall(connected, self._outgoing.read())

    def _advance_handshake(self) -> bool:
        """Return whether the handshake is complete."""
        try:
            self._session.do_handshake()
        except ssl.SSLWantReadError:
            return False
        return True

    def encrypt(self, data: bytes) -> bytes:
        while data:
            written = self._session.write(data)
            data = data[written:]
        return self._outgoing.read()

    def decrypt(self, data: bytes, into: bytearray) -> bool:
        """Return False if the node has ended the session."""
        self._incoming.write(data)
        try:
            while plain := self._session.read(_READ_BYTES):
                into += plain
        except ssl.SSLWantReadError:
            return True
        return False


class DirectConnection(plain_http.ResponseReader):
    """The plain methods are for the calling thread. They store a network error, and the reading coroutines raise it."""

    def __init__(self, url: str, context: ssl.SSLContext | None, connected: socket.socket) -> None:
        super().__init__()
        self.url = url
        self.context = context
        self.lock = threading.Lock()
        #: The monotonic time after which the connection has been idle for too long.
        self.expires_at = time.monotonic() + plain_http.IDLE_SECONDS_MAX
        self._socket = connected
        self._tls: _Tls | None = None
        self._unsent = b""
        self._descriptor = connected.fileno()
        # Ctrl-C can strike anywhere, so that the holder of the lock never closes the socket.
        when_dropped = weakref.finalize(self, connected.close)
        when_dropped.atexit = False  # type: ignore[misc] # typeshed takes it for a slot

    async def set_up(self) -> None:
        """Raises OSError, also for a certificate that is not trusted."""
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.context is not None:
            self._tls = _Tls(self.context, urlsplit(self.url).hostname or "")
            await self._tls.shake_hands(self._socket)

    @property
    def is_expired(self) -> bool:
        return time.monotonic() >= self.expires_at

    @property
    def awaits_response(self) -> bool:
        """Whether the whole request was sent, and the connection has not ended."""
        return not self._unsent and self._error is None

    def is_quiet(self) -> bool:
        """Return False if the idle connection has ended, or has received something, such as a proxy's 408."""
        while self._error is None and not self.buffer:
            if not self.wait_for_data(0):
                return True
            self.read_available()  # it may be only a session ticket of TLS
        return False

    def write(self, data: bytes) -> None:
        """Send as much as the socket takes at once. The reading coroutines send the rest."""
        try:
            self._unsent = data if self._tls is None else self._tls.encrypt(data)
            sent_bytes = self._socket.send(self._unsent)
            self._unsent = self._unsent[sent_bytes:]
        except OSError as error:
            self._store_error(error)

    def wait_for_data(self, seconds: float) -> bool:
        """This changes no state, so the event loop may take the connection over meanwhile."""
        poller = select.poll()  # not shared, since a signal handler can run inside `poll` and enqueue
        poller.register(self._descriptor, select.POLLIN)
        return bool(poller.poll(1000 * seconds))

    def read_available(self) -> None:
        try:
            self._on_data(self._socket.recv(_READ_BYTES))
        except OSError as error:
            self._store_error(error)

    def release(self) -> None:
        """Offer the connection to the next request."""
        self.expires_at = time.monotonic() + plain_http.IDLE_SECONDS_MAX
        self.lock.release()

    def expire(self) -> None:
        """Have the connection replaced. Any thread may call this."""
        self.expires_at = -math.inf

    def close(self) -> None:
        """For the holder of the lock, which it keeps forever."""
        self.expire()
        self._socket.close()

    def _store_error(self, error: OSError) -> None:
        if error.errno is None:  # not from the socket: a signal handler has raised it, such as a TimeoutError
            raise error
        if not isinstance(error, BlockingIOError):
            self._error = error.with_traceback(None)

    def _on_data(self, data: bytes) -> None:
        if not data:
            self._error = EOFError()
        elif self._tls is None:
            self.buffer += data
        elif not self._tls.decrypt(data, into=self.buffer):
            self._error = EOFError()

    async def _wait_for_more(self) -> None:
        loop = asyncio.get_running_loop()
        if not self._unsent:
            self._on_data(await loop.sock_recv(self._socket, _READ_BYTES))
            return
        with suppress(ConnectionError):  # a proxy may refuse a request before its end, and that response counts
            await loop.sock_sendall(self._socket, self._unsent)
        self._unsent = b""


class DirectConnector:
    """Keeps one direct connection open while a program enqueues often. Only `take` may run outside the event loop."""

    def __init__(self, enqueues: EnqueueConnections) -> None:
        self._enqueues = enqueues
        self._connection: DirectConnection | None = None
        self._task: asyncio.Task[None] | None = None
        self._is_opening = False
        self._opened_at = -math.inf
        self._wanted_at = -math.inf

    def take(self, url: str) -> DirectConnection | None:
        """Lock and return the connection, if it leads to this node and can take a request."""
        connection = self._connection
        if connection is None or self._enqueues.is_bypassed:
            return None
        if not connection.lock.acquire(blocking=False):
            return None
        if connection.url == url and not connection.is_expired and connection.is_quiet():
            return connection
        connection.close()
        return None

    def open_soon(self, url: str, context: ssl.SSLContext | None) -> None:
        """Called after each enqueue that lacked the connection. Rare enqueues are not worth one."""
        now = time.monotonic()
        is_frequent = now - self._wanted_at < plain_http.IDLE_SECONDS_MAX
        self._wanted_at = now
        is_open = self._connection is not None and not self._connection.is_expired
        is_too_soon = self._is_opening or now - self._opened_at < REOPEN_SECONDS
        if is_open or is_too_soon or not is_frequent or self._enqueues.needs_aiohttp(urlsplit(url)):
            return
        if self._task is not None:
            self._task.cancel()
        self._is_opening = True
        self._task = asyncio.create_task(self._keep_open(url, context), context=Context())

    async def close(self) -> None:
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task])

    async def _keep_open(self, url: str, context: ssl.SSLContext | None) -> None:
        try:
            connection = await self._open(url, context)
        except (OSError, ValueError):  # the event loop keeps sending the enqueues, and explains its own failures
            return
        finally:
            self._is_opening = False
            self._opened_at = time.monotonic()
        self._connection = connection
        try:
            while (idle_seconds := connection.expires_at - time.monotonic()) > 0:
                await asyncio.sleep(idle_seconds)
        finally:
            self._connection = None
            if connection.lock.acquire(blocking=False):
                connection.close()

    async def _open(self, url: str, context: ssl.SSLContext | None) -> DirectConnection:
        host, port = plain_http.host_and_port(urlsplit(url))
        async with asyncio.timeout(_OPEN_SECONDS):
            connection = DirectConnection(url, context, await self._enqueues.open_socket(host, port))
            try:
                await connection.set_up()
            except BaseException:
                connection.close()
                raise
        return connection
