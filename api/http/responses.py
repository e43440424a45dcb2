"""`Response`: a minimal HTTP response whose status line, headers and body are written to the socket in one call.

`aiohttp.web.Server` needs only `prepare`, `write_eof` and `keep_alive` from the object that a handler returns. A
`web.Response` would take 13 us longer. The bytes go through `ClientConnection.write`, which applies backpressure, so
that a slow client is not sent more than it reads.
"""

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
from raftq.api.http.headers import CLUSTER
from raftq.api.interfaces import ClientConnection, ClientProtocol

JSON = "application/json"
MSGPACK = "application/msgpack"

#: Request bodies, responses and WebSocket frames up to this size do not count against the node's limit on the memory
#: held for clients, because each connection has buffers of this size anyway.
SMALL_BYTES = 64 * 1024

#: Default `Cache-Control`. A cache that replayed a lease response would give the same messages to several workers.
NO_STORE: Final = "no-store"
#: `Cache-Control` for static files: a cache must revalidate its copy on every use.
REVALIDATE: Final = "no-cache"

_PHRASES = {status.value: status.phrase for status in HTTPStatus}
_BODILESS = (204, 304)


class Response(Struct):
    body: bytes = b""
    status: int = 200
    content_type: str = JSON
    headers: Iterable[tuple[str, str]] = ()
    close: bool = False
    #: Value of the `Cache-Control` header.
    caching: str = NO_STORE
    #: Value of the `Rq-Cluster` header, which the dispatcher sets.
    cluster: str = ""
    #: Whether the connection stays open. None until the response is written.
    keep_alive: bool | None = None
    #: The request, if aiohttp parsed it. None if raftq's own `fast_parser` did.
    _request: BaseRequest | None = None

    async def write(self, connection: ClientConnection, request: Request) -> None:
        """Send the response, and wait until the write buffer has drained. Raises ConnectionError."""
        body = self.body
        self.body = b""
        head = self._head(request, len(body))
        if request.method == "HEAD":
            await connection.write(head)
        elif len(body) <= SMALL_BYTES:
            await connection.write(head + body)
        else:
            with connection.holding_bytes(len(body)):
                await connection.write(head)
                await connection.write(body)  # written separately, since concatenating would copy the large body

    async def prepare(self, request: BaseRequest) -> None:
        """Remember the request. aiohttp calls this first, and then `write_eof`."""
        self._request = request

    async def write_eof(self) -> None:
        request = cast("BaseRequest", self._request)
        await self.write(cast("ClientProtocol", request.protocol).connection, request)

    def _head(self, request: Request, body_bytes: int) -> bytes:
        self.keep_alive = request.keep_alive and not self.close
        plain = self.keep_alive and not self.headers and request.version != HttpVersion10
        arguments = self.status, self.content_type, self.caching, self.cluster, int(time.time()), body_bytes
        return _plain_head(*arguments) if plain else _encode_head(*arguments, self._extra_headers())

    def _extra_headers(self) -> bytes:
        text = ""
        for name, value in self.headers:
            # Guard against header injection. Values that come from clients are percent-encoded, so none has a line
            # break.
            assert "\r" not in value, value
            assert "\n" not in value, value
            text += f"{name}: {value}\r\n"
        text += "Connection: keep-alive\r\n" if self.keep_alive else "Connection: close\r\n"
        return text.encode("latin-1", "replace")


class StreamedResponse(Response):
    """A response whose body the handler sends in chunks.

    If the handler does not send the whole body, the connection is closed, so that the client notices.
    """

    #: The connection that the body is written to. None for a HEAD request, which gets no body. Set by `begin`.
    _connection: ClientConnection | None = None
    _left: int = 0

    async def begin(self, connection: ClientConnection, request: Request, body_bytes: int) -> None:
        self._connection = None if request.method == "HEAD" else connection
        self._left = body_bytes
        await connection.write(self._head(request, body_bytes))

    async def send(self, chunk: bytes) -> None:
        self._left -= len(chunk)
        if self._connection is not None:
            await self._connection.write(chunk)

    async def write(self, connection: ClientConnection, request: Request) -> None:  # noqa: ARG002 - all is sent
        self.keep_alive = self.keep_alive and not self._left


class ChunkedResponse(Response):
    """A response to a GET in HTTP/1.1 whose size is not known in advance.

    If the handler does not call `end`, the connection is closed without the last chunk, so that the client notices.
    """

    _has_ended: bool = False

    async def begin(self, connection: ClientConnection, request: Request) -> None:
        self.keep_alive = request.keep_alive
        lines = common_header_lines(self.status, self.content_type), _date(int(time.time())), self._extra_headers()
        await connection.write(b"".join((*lines, b"Transfer-Encoding: chunked\r\n\r\n")))

    async def send(self, connection: ClientConnection, chunk: bytes) -> None:
        assert chunk, "an empty chunk would end the body"
        await connection.write(b"%x\r\n%b\r\n" % (len(chunk), chunk))

    async def end(self, connection: ClientConnection) -> None:
        await connection.write(b"0\r\n\r\n")
        self._has_ended = True

    async def write(self, connection: ClientConnection, request: Request) -> None:  # noqa: ARG002 - all is sent
        self.keep_alive = self.keep_alive and self._has_ended


@lru_cache(256)
def common_header_lines(status: int, content_type: str, caching: str = NO_STORE) -> bytes:
    """Return the status line and the headers that are the same for all responses with these arguments."""
    type_line = f"Content-Type: {content_type}\r\n" if content_type else ""
    phrase = _PHRASES.get(status, "")
    return f"HTTP/1.1 {status} {phrase}\r\nServer: raftq\r\nCache-Control: {caching}\r\n{type_line}".encode()


def _encode_head(
    status: int, content_type: str, caching: str, cluster: str, second: int, size: int, extra: bytes = b""
) -> bytes:
    identity = f"{CLUSTER}: {cluster}\r\n".encode() if cluster else b""
    length = b"Content-Length: %d\r\n" % size if size or status not in _BODILESS else b""
    return b"".join(
        (common_header_lines(status, content_type, caching), _date(second), identity, extra, length, b"\r\n")
    )


#: The responses to enqueues and acks have only a few different sizes.
_plain_head: Final = lru_cache(256)(_encode_head)


@lru_cache(2)
def _date(second: int) -> bytes:
    return f"Date: {formatdate(second, usegmt=True)}\r\n".encode()
