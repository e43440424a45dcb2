"""A minimal HTTP client for the benchmarks: encodes requests as bytes, and sends one at a time on a connection.

`http.client` would add 0.2 ms to each request, a fifth of what is measured.
"""

import re
import socket
import ssl
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple, Self
from urllib.parse import urlsplit

import msgspec

RESPONSE_SECONDS_MAX = 30.0

_LENGTH = re.compile(rb"\r\ncontent-length: (\d+)", re.IGNORECASE)


class BenchmarkError(Exception):
    """A request failed, or the cluster did not behave as the benchmark requires, so there are no results."""


class Access(NamedTuple):
    """Credentials for a cluster that uses TLS certificates and tokens."""

    tls: ssl.SSLContext
    #: A token without restrictions.
    token: str


def encode_request(method: str, path: str, content: object = None, headers: Mapping[str, str] | None = None) -> bytes:
    """Return the bytes of an HTTP request whose body is `content` as JSON."""
    body = b"" if content is None else msgspec.json.encode(content)
    all_headers = {"Host": "raftq", "Content-Type": "application/json", "Content-Length": len(body), **(headers or {})}
    lines = [f"{method} {path} HTTP/1.1", *(f"{name}: {value}" for name, value in all_headers.items()), "\r\n"]
    return "\r\n".join(lines).encode() + body


def response_length(data: bytes | bytearray) -> int | None:
    """Return the total length of the HTTP response that begins with `data`, or None while its headers
    are incomplete.
    """
    end = data.find(b"\r\n\r\n")
    if end < 0:
        return None
    length = _LENGTH.search(data, 0, end)
    return end + 4 + (int(length[1]) if length else 0)


def frame_bounds(data: bytes) -> tuple[int, int]:
    """Return the start and end offsets of the payload of a WebSocket frame."""
    size = int.from_bytes(data[1:2])
    start = 2
    if size >= 126:
        start = 4 if size == 126 else 10
        size = int.from_bytes(data[2:start])
    return start, start + size


def complete_length(data: bytes) -> int:
    """Return the length of the HTTP response or WebSocket frame at the start of `data`, or 0 while it is incomplete.

    Other data, such as any part of a TLS handshake, counts as complete.
    """
    size: int | None = len(data)
    if data.startswith(b"HTTP"):
        size = response_length(data)
    elif data.startswith(b"\x82"):
        _, size = frame_bounds(data)
    return size if size and size <= len(data) else 0


class Response(NamedTuple):
    status: int
    head: bytes
    body: bytes

    def header(self, name: str) -> str | None:
        match = re.search(rf"^{name}: (.*)\r$".encode(), self.head, re.IGNORECASE | re.MULTILINE)
        return match[1].decode() if match else None


class Connection:
    """A persistent connection to the node at `url`. `source` is the local IP address to connect from."""

    def __init__(
        self, url: str, access: Access | None = None, *, source: str = "", seconds: float = RESPONSE_SECONDS_MAX
    ) -> None:
        parts = urlsplit(url)
        host = parts.hostname or ""
        self._headers = {} if access is None else {"Authorization": f"Bearer {access.token}"}
        self._socket = socket.create_connection((host, parts.port or 80), seconds, (source, 0))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if access is not None:
            self._socket = access.tls.wrap_socket(self._socket, server_hostname=host)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def send(self, method: str, path: str, content: object = None) -> None:
        self._socket.sendall(encode_request(method, path, content, self._headers))

    def receive(self) -> Response:
        """Return the next complete response. Raises OSError."""
        response = bytearray()
        size = None
        while size is None or len(response) < size:
            part = self._socket.recv(1 << 20)
            if not part:
                raise ConnectionError(f"the connection was closed after {bytes(response[:300])!r}")
            response += part
            size = size or response_length(response)
        head, _, body = bytes(response).partition(b"\r\n\r\n")
        return Response(int(head[9:12]), head + b"\r\n", body)

    def request(self, method: str, path: str, content: object = None) -> bytes:
        """Send a request and return the body of the response. Raises BenchmarkError for any status except 2xx."""
        self.send(method, path, content)
        response = self.receive()
        if response.status >= 300:
            raise BenchmarkError(f"{method} {path} answered {response.status}: {response.body[:200]!r}")
        return response.body

    def json(self, method: str, path: str, content: object = None) -> Any:
        return msgspec.json.decode(self.request(method, path, content))


#: An HTTP request: method, path and JSON content.
Request = tuple[str, str, object]


def request_all(url: str, calls: Sequence[Request], connections: int = 4) -> None:
    """Send many requests concurrently, in no particular order."""

    def some(first: int) -> None:
        with Connection(url) as connection:
            for call in calls[first::connections]:
                connection.request(*call)

    with ThreadPoolExecutor(connections) as pool:
        list(pool.map(some, range(connections)))
