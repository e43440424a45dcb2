"""A connection without aiohttp, on which both the event loop and the caller of an enqueue can send.

asyncio's transports work only in their loop's thread. So this is a non-blocking socket, with TLS in memory buffers as
in asyncio. Only the holder of `DirectConnection.lock` uses the socket, and nobody waits for that lock.

Invariant: the lock is released only while no request is under way. An interrupted holder keeps it forever, so half a
request or response never meets the next request.
"""

import asyncio
import math
import select
import socket
import ssl
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import copy
from typing import Any, Final
from urllib.parse import urlsplit

import aiohappyeyeballs

from raftq.client.connection.http import plain_http
from raftq.client.connection.http.open_sockets import OpenSockets
from raftq.client.connection.http.traffic import SilenceTimeout, Traffic
from raftq.common.tls_trust import TrustStore

_READ_BYTES: Final = 16 * 1024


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

    def decrypt(self, data: bytes, on_plain: Callable[[bytes], None]) -> bool:
        """Return False if the node has ended the session."""
        self._incoming.write(data)
        try:
            while plain := self._session.read(_READ_BYTES):
                on_plain(plain)
        except ssl.SSLWantReadError:
            return True
        return False


class DirectConnection:
    """The plain methods work in any thread. They store a network error, and the reading coroutines raise it."""

    def __init__(self, context: ssl.SSLContext | None, connected: socket.socket) -> None:
        """The creator holds the lock, since a connection is opened only for a request."""
        self.context = context
        self.lock = threading.Lock()
        self.lock.acquire()
        #: Whether the server has kept the connection open after a response. A node at `connections_max` does not.
        self.was_kept_alive = False
        #: The monotonic time after which the connection has been idle for too long.
        self.expires_at = time.monotonic() + plain_http.IDLE_SECONDS_MAX
        #: Only the holder of the lock uses the parser. An event loop that adopts a request continues with its state.
        self.parser = plain_http.ResponseParser()
        #: The number of bytes that the connection has ever received.
        self.total_bytes = 0
        self._error: OSError | None = None
        self._socket = connected
        self._tls: _Tls | None = None
        self._unsent = b""
        #: The event loop that polls the socket. Polling continues between its requests, which saves system calls.
        self._polling_loop: asyncio.AbstractEventLoop | None = None
        self._readable: asyncio.Future[None] | None = None
        self.descriptor = connected.fileno()
        # Ctrl-C can strike anywhere, so that the holder of the lock never closes the socket.
        when_dropped = weakref.finalize(self, connected.close)
        when_dropped.atexit = False

    async def set_up(self, host: str) -> None:
        """Raises OSError, also for a certificate that is not trusted."""
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.context is not None:
            self._tls = _Tls(self.context, host)
            await self._tls.shake_hands(self._socket)

    @property
    def is_expired(self) -> bool:
        return time.monotonic() >= self.expires_at

    @property
    def is_closed(self) -> bool:
        return self._socket.fileno() == -1

    @property
    def idle_seconds(self) -> float:
        return plain_http.IDLE_SECONDS_MAX - (self.expires_at - time.monotonic())

    @property
    def awaits_response(self) -> bool:
        """Whether the whole request was sent, and a readable response can still arrive."""
        return not self._unsent and self._error is None and not self.parser.is_invalid

    def lock_if_usable(self, trust: TrustStore) -> bool:
        """Return whether the caller now holds the lock, and may send a request."""
        if not self.lock.acquire(blocking=False):
            return False

        is_trusted = self.context is None or trust.is_current(self.context)
        if is_trusted and not self.is_expired and self._is_quiet():
            self.renew()
            return True
        self.expire()  # only the event loop may close a socket that it polls
        self.lock.release()
        return False

    def _is_quiet(self) -> bool:
        """Return False if the idle connection has ended, or has received something, such as a proxy's 408."""
        self.read_available()  # it may be only a session ticket of TLS
        return self._error is None and self.parser.is_idle

    def send_request(self, method: str, url: str, headers: Mapping[str, str], body: bytes) -> None:
        """Send as much as the socket takes at once, and leave the rest to `finish`. Raises OSError for a bad header."""
        data = plain_http.request_head(method, urlsplit(url), headers, body) + body
        try:
            self._unsent = data if self._tls is None else self._tls.encrypt(data)
            sent_bytes = self._socket.send(self._unsent)
            self._unsent = self._unsent[sent_bytes:]
        except OSError as error:
            self._store_error(error)

    def wait_for_data(self, seconds: float) -> bool:
        """This changes no state, so the event loop may take the connection over meanwhile."""
        poller = select.poll()  # not shared, since a signal handler can run inside `poll` and enqueue
        poller.register(self.descriptor, select.POLLIN)
        return bool(poller.poll(1000 * seconds))

    def read_available(self) -> None:
        try:
            self._on_data(self._socket.recv(_READ_BYTES))
        except OSError as error:
            self._store_error(error)

    async def finish(
        self, traffic: Traffic, deadline: float, on_unusual_response: Callable[[], None]
    ) -> plain_http.PlainResponse:
        """Read the response under a `SilenceTimeout`, and release or close the connection. Raises OSError."""
        traffic.watch_socket(self._socket, is_reused=self.was_kept_alive)
        traffic.watch_reader(self)
        # A proxy may refuse a request before its end, so the rest is sent while the response is read.
        sending = asyncio.create_task(self._send_rest()) if self._unsent else None
        is_reusable = False
        try:
            async with SilenceTimeout(traffic, deadline):
                response = await self._read_response(on_unusual_response)
            is_reusable = response.is_reusable and not self._unsent
            return response
        finally:
            if sending is not None and sending.cancel():
                await asyncio.wait([sending])  # the event loop must forget the socket before it is closed
            if is_reusable:
                self.was_kept_alive = True
                self.release()
            else:
                self.close()

    async def _read_response(self, on_unusual_response: Callable[[], None]) -> plain_http.PlainResponse:
        """Raises OSError. `on_unusual_response` is called for a response that is unreadable or sets a cookie."""
        while not self.parser.responses:
            if self.parser.is_invalid:
                on_unusual_response()
                raise ConnectionError("the response is invalid")
            if self._error is not None:
                raise copy(self._error)  # the traceback of the stored error would form a reference cycle
            await self._wait_for_more()

        response = self.parser.responses.pop(0)
        if response.headers.cookies:
            on_unusual_response()
        return response

    async def _send_rest(self) -> None:
        with suppress(OSError):  # the reader gets the error too, or a response that explains it
            await asyncio.get_running_loop().sock_sendall(self._socket, self._unsent)
            self._unsent = b""

    def release(self) -> None:
        """Offer the connection to the next request."""
        self.renew()
        self.lock.release()

    def renew(self) -> None:
        """Restart the idle time."""
        self.expires_at = time.monotonic() + plain_http.IDLE_SECONDS_MAX

    def expire(self) -> None:
        """Have the connection replaced. Any thread may call this."""
        self.expires_at = -math.inf

    def close(self) -> None:
        """For the event loop, if it holds the lock, which it keeps forever."""
        self.expire()
        self._stop_polling()
        self._socket.close()

    def close_if_free(self) -> None:
        """If a request is under way, the socket is closed after it, once nothing refers to the connection."""
        if self.lock.acquire(blocking=False):
            self.close()

    def _store_error(self, error: OSError) -> None:
        if error.errno is None:  # not from the socket: a signal handler has raised it, such as a TimeoutError
            raise error
        if not isinstance(error, BlockingIOError):
            self._error = error.with_traceback(None)

    def _on_data(self, data: bytes) -> None:
        self.total_bytes += len(data)
        if not data:
            self._on_eof()
        elif self._tls is None:
            self.parser.feed(data)
        elif not self._tls.decrypt(data, self.parser.feed):
            self._on_eof()

    def _on_eof(self) -> None:
        self._error = ConnectionError("Server disconnected")
        self.parser.feed_eof()

    async def _wait_for_more(self) -> None:
        loop = asyncio.get_running_loop()
        if self._start_polling(loop):
            self._readable = loop.create_future()
            await self._readable
        else:
            self._on_data(await loop.sock_recv(self._socket, _READ_BYTES))

    def _on_readable(self) -> None:
        readable = self._readable
        if readable is None or readable.done():
            self._stop_polling()  # the connection is idle, or the data is for a caller that has borrowed it
            return
        self.read_available()
        readable.set_result(None)

    def _start_polling(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Return False if the event loop cannot poll a socket, as on Windows."""
        if self._polling_loop is None:
            try:
                loop.add_reader(self.descriptor, self._on_readable)
            except NotImplementedError:
                return False
            self._polling_loop = loop
        return True

    def _stop_polling(self) -> None:
        if self._polling_loop is not None:
            self._polling_loop.remove_reader(self.descriptor)
            self._polling_loop = None


async def open_connection(
    host: str, addresses: Any, context: ssl.SSLContext | None, sockets: OpenSockets
) -> DirectConnection:
    """Return a locked connection to one of the `addresses`, which are from `getaddrinfo`. Raises OSError."""
    connected = await aiohappyeyeballs.start_connection(
        addresses, happy_eyeballs_delay=plain_http.HAPPY_EYEBALLS_SECONDS, socket_factory=sockets.create
    )

    connection = DirectConnection(context, connected)
    try:
        await connection.set_up(host)
    except BaseException:
        connection.close()
        raise
    return connection
