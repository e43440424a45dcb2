"""An answer: its status, headers and body are written to the socket at once.

`aiohttp.web.Server` needs three things of the object that a handler returns: `prepare`, `write_eof` and `keep_alive`. A
`web.Response` would take 13 us longer. The connection sends the bytes, so that a slow client is not sent more than it
reads.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Final, cast

from aiohttp import HttpVersion10
from aiohttp.web_request import BaseRequest
from msgspec import Struct

from raftq.api.http.fast_parser import Request
from raftq.api.interfaces import ClientConnection, ClientProtocol

JSON = "application/json"
MSGPACK = "application/msgpack"

#: Bodies, answers and frames up to this size are not counted in bytes: each connection has buffers for them.
SMALL_BYTES = 64 * 1024

#: Most answers are true only once: a cache that repeated a lease would give its messages to several workers.
NO_STORE: Final = "no-store"
#: A cache asks each time whether its copy is still right.
REVALIDATE: Final = "no-cache"

_PHRASES = {status.value: status.phrase for status in HTTPStatus}
_BODILESS = (204, 304)


class Response(Struct):
    body: bytes = b""
    status: int = 200
    content_type: str = JSON
    headers: Iterable[tuple[str, str]] = ()
    close: bool = False
    #: `Cache-Control`.
    caching: str = NO_STORE
    #: Whether the connection stays open. None until the answer is written.
    keep_alive: bool | None = None
    #: The request, if aiohttp read it.
    _request: BaseRequest | None = None

    async def write(self, connection: ClientConnection, request: Request) -> None:
        """Send the answer, and return when the client has read nearly everything. Raises ConnectionError."""
        body, self.body = self.body, b""
        head = self._head(request, len(body))
        if request.method == "HEAD":
            await connection.write(head)
        elif len(body) <= SMALL_BYTES:
            await connection.write(head + body)
        else:
            with connection.holding_bytes(len(body)):
                await connection.write(head)
                await connection.write(body)  # not joined: that would copy it

    async def prepare(self, request: BaseRequest) -> None:
        """aiohttp calls this, and then `write_eof`."""
        self._request = request

    async def write_eof(self) -> None:
        request = cast("BaseRequest", self._request)
        await self.write(cast("ClientProtocol", request.protocol).connection, request)

    def _head(self, request: Request, body_bytes: int) -> bytes:
        self.keep_alive = request.keep_alive and not self.close
        plain = self.keep_alive and not self.headers and request.version != HttpVersion10
        return b"%b%b%b%b\r\n" % (
            common_header_lines(self.status, self.content_type, self.caching),
            _date(int(time.time())),
            b"" if plain else self._extra_headers(),
            b"Content-Length: %d\r\n" % body_bytes if body_bytes or self.status not in _BODILESS else b"",
        )

    def _extra_headers(self) -> bytes:
        text = ""
        for name, value in self.headers:
            # No value contains a line break: those from clients are percent-encoded.
            assert "\r" not in value, value
            assert "\n" not in value, value
            text += f"{name}: {value}\r\n"
        text += "Connection: keep-alive\r\n" if self.keep_alive else "Connection: close\r\n"
        return text.encode("latin-1", "replace")


class StreamedResponse(Response):
    """An answer whose body the handler itself sends in pieces. When it does not send the whole body, the connection is
    closed, so that the client notices."""

    #: The connection that the body goes to. None if there is no body. Set by `begin`.
    _connection: ClientConnection | None = None
    _left: int = 0

    async def begin(self, connection: ClientConnection, request: Request, body_bytes: int) -> None:
        self._connection, self._left = None if request.method == "HEAD" else connection, body_bytes
        await connection.write(self._head(request, body_bytes))

    async def send(self, chunk: bytes) -> None:
        self._left -= len(chunk)
        if self._connection is not None:
            await self._connection.write(chunk)

    async def write(self, connection: ClientConnection, request: Request) -> None:  # noqa: ARG002 - all is sent
        self.keep_alive = self.keep_alive and not self._left


@lru_cache(256)
def common_header_lines(status: int, content_type: str, caching: str = NO_STORE) -> bytes:
    """Return the lines that equal answers share."""
    type_line = f"Content-Type: {content_type}\r\n" if content_type else ""
    phrase = _PHRASES.get(status, "")
    return f"HTTP/1.1 {status} {phrase}\r\nServer: raftq\r\nCache-Control: {caching}\r\n{type_line}".encode()


@lru_cache(2)
def _date(second: int) -> bytes:
    return f"Date: {formatdate(second, usegmt=True)}\r\n".encode()
