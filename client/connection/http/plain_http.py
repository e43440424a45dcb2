"""Writes small HTTP/1.1 requests and parses their responses, for `direct_connection`."""

from __future__ import annotations

import gzip
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from copy import copy
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import SplitResult, quote

HAPPY_EYEBALLS_SECONDS: Final = 0.25
#: Nodes and proxies close idle connections. A request that crosses the close has an unknown outcome.
IDLE_SECONDS_MAX = 15.0
_HEAD_BYTES_MAX: Final = 64 * 1024


class ResponseHeaders(Mapping[str, str]):
    """Names are case-insensitive. The values of a repeated header are joined by commas. Raises ValueError."""

    def __init__(self, lines: list[str]) -> None:
        self._values: dict[str, str] = {}
        #: The values of `Set-Cookie`, which may contain commas themselves.
        self.cookies: list[str] = []
        for line in lines:
            name, value = line.split(":", 1)
            if name.lower() == "set-cookie":
                self.cookies.append(value.strip().encode("latin-1").decode(errors="surrogateescape"))
            earlier = self._values.get(name.lower())
            self._values[name.lower()] = value.strip() if earlier is None else f"{earlier}, {value.strip()}"

    def __getitem__(self, name: str) -> str:
        return self._values[name.lower()]

    def __contains__(self, name: object) -> bool:
        return str(name).lower() in self._values

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


class PlainResponse(NamedTuple):
    status: int
    headers: ResponseHeaders
    body: bytes
    #: Whether the connection can take another request.
    is_reusable: bool


class UnusualResponse(Exception):
    """Only `ResponseReader.read_response` can read or refuse this response."""


class ResponseReader(ABC):
    """Buffers the received bytes. The reading methods raise EOFError or OSError if the connection ends too early."""

    def __init__(self) -> None:
        self.buffer = bytearray()
        #: The number of bytes that the connection has ever received.
        self.total_bytes = 0
        self._error: Exception | None = None

    async def read_response(self, on_unusual_response: Callable[[], None]) -> PlainResponse:
        """Raises only OSError. `on_unusual_response` is called for a response that is unreadable or sets a cookie."""
        try:
            response = await _read_response(self)
        except EOFError as error:
            raise ConnectionError("Server disconnected") from error
        except (ValueError, gzip.BadGzipFile, zlib.error) as error:
            on_unusual_response()
            raise ConnectionError("the response is invalid") from error
        if "Set-Cookie" in response.headers:
            on_unusual_response()
        return response

    def peek_response(self) -> PlainResponse | None:
        """Return the buffered response without consuming it, or None if it is incomplete.

        Raises UnusualResponse unless the buffer has a single response that states its length, and is not compressed.
        """
        head_bytes, separator, body = bytes(self.buffer).partition(b"\r\n\r\n")
        if not separator:
            return None
        try:
            head = _parse_head(head_bytes)
            length = int(head.length or "")
        except ValueError:
            raise UnusualResponse from None
        if head.is_chunked or head.is_compressed or len(body) > length:
            raise UnusualResponse
        if len(body) < length:
            return None
        return PlainResponse(head.status, head.headers, body, head.is_reusable)

    async def read_until(self, separator: bytes) -> bytes:
        """Return the bytes before the separator, and consume it. Raises ValueError."""
        while (end := self.buffer.find(separator)) < 0:
            if len(self.buffer) > _HEAD_BYTES_MAX or b"\n\n" in self.buffer:
                raise ValueError("a line is too long, or does not end with CRLF")
            await self._receive()
        return self._take(end + len(separator))[:end]

    async def read_exactly(self, size: int) -> bytes:
        if size < 0:
            raise ValueError("a length is negative")
        while len(self.buffer) < size:
            await self._receive()
        return self._take(size)

    async def read_to_end(self) -> bytes:
        while not isinstance(self._error, EOFError):
            await self._receive()
        return self._take(len(self.buffer))

    def _take(self, size: int) -> bytes:
        data = bytes(self.buffer if size == len(self.buffer) else self.buffer[:size])  # a slice is a second copy
        del self.buffer[:size]
        return data

    async def _receive(self) -> None:
        if self._error is not None:
            raise copy(self._error)  # the traceback of the stored error would form a reference cycle
        await self._wait_for_more()

    @abstractmethod
    async def _wait_for_more(self) -> None:
        """Return when the buffer may have grown, or `_error` is set."""


def host_and_port(url: SplitResult) -> tuple[str, int]:
    default_port = 443 if url.scheme == "https" else 80
    return url.hostname or "", url.port or default_port


def request_head(method: str, url: SplitResult, headers: Mapping[str, str], body: bytes | None) -> bytes:
    lines = [*_first_lines(method, url), *map(": ".join, headers.items())]
    if method != "GET":
        lines.append(f"Content-Length: {len(body or b'')}")
    text = "".join(lines)
    if "\r" in text or "\n" in text:
        raise OSError("a header contains a line break")
    return "\r\n".join([*lines, "", ""]).encode()


@lru_cache(256)
def _first_lines(method: str, url: SplitResult) -> tuple[str, str]:
    """A proxy may route by the exact `Host`, so that header has the same form as in aiohttp's requests."""
    target = quote(url.path + (f"?{url.query}" if url.query else ""), safe="%/?&=+:,*@")
    host = url.netloc.lower().removesuffix(":443" if url.scheme == "https" else ":80").rstrip(".").replace(".:", ":")
    return f"{method} {target} HTTP/1.1", f"Host: {host}"


class _Head(NamedTuple):
    status: int
    headers: ResponseHeaders
    is_reusable: bool
    is_chunked: bool
    is_compressed: bool
    length: str | None


@lru_cache(16)  # a node's responses to enqueues have the same head for a second
def _parse_head(data: bytes) -> _Head:
    """Raises ValueError."""
    first, *lines = data.decode("latin-1").split("\r\n")
    version, status, *_ = first.split()
    if not version.startswith("HTTP/1."):
        raise ValueError("not HTTP")
    headers = ResponseHeaders(lines)
    encoding = headers.get("Content-Encoding", "identity").lower()
    if encoding not in ("identity", "gzip"):
        raise ValueError("compressed in a way that the request has not allowed")
    is_reusable = version == "HTTP/1.1" and "close" not in headers.get("Connection", "").lower()
    is_chunked = "chunked" in headers.get("Transfer-Encoding", "").lower()
    return _Head(int(status), headers, is_reusable, is_chunked, encoding == "gzip", headers.get("Content-Length"))


async def _read_response(reader: ResponseReader) -> PlainResponse:
    head = _parse_head(await reader.read_until(b"\r\n\r\n"))
    while head.status < 200:
        head = _parse_head(await reader.read_until(b"\r\n\r\n"))
    is_reusable = head.is_reusable
    if head.status in (204, 304):
        body = b""
    elif head.is_chunked:
        body = await _read_chunks(reader)
    elif head.length is not None:
        body = await reader.read_exactly(int(head.length))
    else:
        body = await reader.read_to_end()
        is_reusable = False

    if head.is_compressed and body:
        body = gzip.decompress(body)
    return PlainResponse(head.status, head.headers, body, is_reusable)


async def _read_chunks(reader: ResponseReader) -> bytes:
    chunks = []
    while size := int((await reader.read_until(b"\r\n")).partition(b";")[0], 16):
        chunks.append(await reader.read_exactly(size))
        await reader.read_exactly(2)
    while await reader.read_until(b"\r\n"):  # trailers
        pass
    return b"".join(chunks)
