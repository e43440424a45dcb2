"""Writes small HTTP/1.1 requests and parses their responses, for `direct_connection`."""

from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple
from urllib.parse import SplitResult, quote

import httptools

HAPPY_EYEBALLS_SECONDS: Final = 0.25
#: Nodes and proxies close idle connections. A request that crosses the close has an unknown outcome.
IDLE_SECONDS_MAX = 15.0
_HEAD_BYTES_MAX: Final = 64 * 1024


class ResponseHeaders(Mapping[str, str]):
    """Names are case-insensitive. The values of a repeated header are joined by commas."""

    def __init__(self, fields: tuple[tuple[bytes, bytes], ...]) -> None:
        self._values: dict[str, str] = {}
        for raw_name, raw_value in fields:
            name = raw_name.decode("latin-1").lower()
            value = raw_value.decode("latin-1").strip()
            self._values[name] = f"{self._values[name]}, {value}" if name in self._values else value

        #: The values of `Set-Cookie`, which may contain commas themselves.
        self.cookies = [
            value.decode(errors="surrogateescape") for name, value in fields if name.lower() == b"set-cookie"
        ]
        self.is_compressed = self.get("Content-Encoding", "identity").lower() != "identity"

    def __getitem__(self, name: str) -> str:
        return self._values[name.lower()]

    def get(self, name: str, default: Any = None) -> Any:
        """The inherited method raises and catches a KeyError for each missing header."""
        return self._values.get(name.lower(), default)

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


#: A node's responses to enqueues have the same headers for a second.
_cached_headers = lru_cache(16)(ResponseHeaders)


class ResponseParser:
    """Parses all that one connection receives. httptools calls the methods `on_*`."""

    def __init__(self) -> None:
        #: The complete responses that nobody has consumed, without the interim ones, such as 100 Continue.
        self.responses: list[PlainResponse] = []
        #: Whether the bytes after `responses` are unreadable. No further response is added then.
        self.is_invalid = False
        self._is_in_response = False
        self._head_bytes = 0
        self._fields: list[tuple[bytes, bytes]] = []
        #: Set while a body is being received.
        self._headers: ResponseHeaders | None = None
        self._chunks: list[bytes] = []
        self._parser = httptools.HttpResponseParser(self)

    @property
    def is_idle(self) -> bool:
        """Whether everything that has arrived was consumed."""
        return not (self.responses or self._is_in_response or self.is_invalid)

    def feed(self, data: bytes) -> None:
        """Raises only what a signal handler raises meanwhile, such as KeyboardInterrupt."""
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserCallbackError as error:
            self.is_invalid = True
            raise error.__context__ or error from None
        except httptools.HttpParserError, httptools.HttpParserUpgrade:
            self.is_invalid = True

        if self._is_in_response and self._headers is None:  # httptools would buffer a head of any size
            self._head_bytes += len(data)
            self.is_invalid |= self._head_bytes > _HEAD_BYTES_MAX

    def feed_eof(self) -> None:
        """The end of the stream completes a body that has neither a length nor chunks, and no other response."""
        headers = self._headers
        if headers is None or "Content-Length" in headers:
            return
        if "chunked" not in headers.get("Transfer-Encoding", "").lower():
            self.on_message_complete()

    def on_message_begin(self) -> None:
        self._is_in_response = True
        self._head_bytes = 0
        self._fields = []

    def on_header(self, name: bytes, value: bytes) -> None:
        self._fields.append((name, value))

    def on_headers_complete(self) -> None:
        self._headers = _cached_headers(tuple(self._fields))

    def on_body(self, chunk: bytes) -> None:
        self._chunks.append(chunk)

    def on_message_complete(self) -> None:
        headers = self._headers
        assert headers is not None
        body = b"".join(self._chunks)
        self._is_in_response = False
        self._headers = None
        self._chunks = []

        status = self._parser.get_status_code()
        if headers.is_compressed:  # no request asks for that
            self.is_invalid = True
        elif status >= 200 and not self.is_invalid:
            self.responses.append(PlainResponse(status, headers, body, self._parser.should_keep_alive()))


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
