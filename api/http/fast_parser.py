"""The HTTP fast path: a small parser that handles the common kind of request without aiohttp.

It accepts a request whose head arrives in one read, with a small body in the same read or the next. Nearly all requests
do. aiohttp's parser takes several times as long, since it supports streamed bodies of any length. This parser accepts
only what is unambiguous: HTTP/1.1 in ASCII, with a body of a stated length. Everything else falls back to aiohttp.
`api/DESIGN.md` has measurements.
"""

import re
from functools import lru_cache
from typing import Any, ClassVar, Final

from aiohttp import HttpVersion11, hdrs
from aiohttp.web_request import BaseRequest
from msgspec import Struct
from multidict import CIMultiDict, CIMultiDictProxy

from raftq.api.http.headers import FOR, FORWARD, NAMESPACE, WORKER
from raftq.api.interfaces import ClientConnection

_REQUEST_LINE: Final = re.compile(r"(GET|HEAD|POST|PUT|DELETE) (/[!-~]*) HTTP/1\.1")
_NAME: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
#: A request head (request line and headers) up to this size is cached as a whole, including the headers that vary
#: between requests. Larger heads contain an AWS signature, which differs in every request, so caching them would not
#: help.
_CACHED_HEAD_BYTES_MAX: Final = 576
#: A request with any of these headers falls back to aiohttp.
_SLOW_PATH_HEADERS: Final = (
    hdrs.TRANSFER_ENCODING,
    hdrs.CONTENT_ENCODING,
    hdrs.UPGRADE,
    hdrs.EXPECT,
    hdrs.SEC_WEBSOCKET_KEY1,
)
_LENGTH_DIGITS_MAX: Final = 9
#: The headers of a `CommonHead`. Its cached `RequestPlan` must depend on no others. All other headers, such as those
#: that proxies and tracing libraries add, may differ in every request at little cost.
COMMON_HEADERS: Final = frozenset(
    name.lower()
    for name in (
        *(hdrs.HOST, hdrs.CONNECTION, hdrs.CONTENT_TYPE, hdrs.ACCEPT, hdrs.ORIGIN, "Sec-Fetch-Site", "X-Amz-Target"),
        *(NAMESPACE, FORWARD, FOR, *_SLOW_PATH_HEADERS),
    )
)
#: Any other `Raftq-` header may be a typo. Such a request falls back to aiohttp, because only then does
#: `identifiers.check_headers` check the header names.
_KNOWN: Final = frozenset(name.lower() for name in (NAMESPACE, FORWARD, FOR, WORKER))


class CommonHead(Struct):
    """The request line and the `COMMON_HEADERS`, which are the same in many requests.

    They are parsed once, and all those requests share one instance.
    """

    method: str
    target: str
    keep_alive: bool
    #: The cached `RequestPlan` (route, content types and namespace) of the requests with this request line and these
    #: headers. None until the first of them is dispatched.
    plan: Any = None


class Head(Struct):
    """A parsed request head, including its varying headers. Requests with identical heads share one instance."""

    repeated: CommonHead
    headers: CIMultiDictProxy[str]
    body_bytes: int


class BufferedRequest(Struct):
    """A request parsed by the fast path. It has those members of `web.BaseRequest` that handlers use."""

    version: ClassVar = HttpVersion11

    _connection: ClientConnection
    repeated: CommonHead
    #: The part of the body that has arrived so far.
    body: bytes
    method: str
    raw_path: str
    headers: CIMultiDictProxy[str]
    content_length: int
    keep_alive: bool

    @property
    def remote(self) -> str | None:
        transport = self._connection.transport
        # A TLS transport forgets its peer one iteration of the event loop before it reports the lost connection.
        peer = None if transport is None else transport.get_extra_info("peername")
        return None if peer is None else peer[0]


type Request = BaseRequest | BufferedRequest


def parse(
    data: bytes, head_bytes_max: int, fields_max: int, body_bytes_max: int, connection: ClientConnection
) -> BufferedRequest | None:
    """Parse the request in `data`, whose body may be incomplete.

    Return None if the request must fall back to aiohttp.
    """
    end = data.find(b"\r\n\r\n", 0, head_bytes_max) + 4
    if end <= 4:
        return None
    head = (_parse_head_cached if end <= _CACHED_HEAD_BYTES_MAX else _parse_head)(data[:end], fields_max)
    if head is None or not len(data) - end <= head.body_bytes <= body_bytes_max:
        return None
    repeated = head.repeated
    return BufferedRequest(
        connection,
        repeated,
        data[end:],
        repeated.method,
        repeated.target,
        head.headers,
        head.body_bytes,
        repeated.keep_alive,
    )


def _parse_head(data: bytes, fields_max: int) -> Head | None:
    """Parse the request line and headers into a `Head`. Return None if aiohttp must parse the request instead.

    Each line is cached by itself, so a head costs little more than its new lines.
    """
    try:
        lines = data[:-4].decode("ascii").split("\r\n")
        if len(lines) > 1 + fields_max:
            return None
        fields = list(map(_parse_field, lines[1:]))
    except ValueError:
        return None
    repeated = _parse_common_head(lines[0], *[field for field in fields if field[0] in COMMON_HEADERS])
    headers = CIMultiDict(fields)
    length = ",".join(headers.getall(hdrs.CONTENT_LENGTH, ("0",)))
    if repeated is None or len(length) > _LENGTH_DIGITS_MAX or not length.isdecimal():
        return None
    return Head(repeated, CIMultiDictProxy(headers), int(length))


_parse_head_cached: Final = lru_cache(256)(_parse_head)


@lru_cache(1024)
def _parse_field(line: str) -> tuple[str, str]:
    """Return (name in lower case, value) of a header. Raises ValueError if aiohttp must parse the request instead."""
    name, value = line.split(":", 1)
    if not value.isprintable():
        raise ValueError
    return _parse_name(name), value.strip()


@lru_cache(128)
def _parse_name(text: str) -> str:
    name = text.lower()
    if not _NAME.fullmatch(name) or (name.startswith("raftq") and name not in _KNOWN):
        raise ValueError
    return name


@lru_cache(512)
def _parse_common_head(request_line: str, *fields: tuple[str, str]) -> CommonHead | None:
    """Parse the request line and the `COMMON_HEADERS`. Return None to fall back to aiohttp."""
    match = _REQUEST_LINE.fullmatch(request_line)
    if match is None:
        return None
    method, target = match.groups()
    headers = CIMultiDict(fields)
    for name in _SLOW_PATH_HEADERS:
        if name in headers:
            return None
    if len(headers.getall(hdrs.HOST, ())) != 1:
        return None
    connection = ",".join(headers.getall(hdrs.CONNECTION, ["keep-alive"])).lower()
    if connection not in ("keep-alive", "close"):
        return None
    return CommonHead(method, target, connection == "keep-alive")
