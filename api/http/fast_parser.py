"""The HTTP fast path: a small parser that handles the common kind of request without aiohttp.

It accepts a request whose head arrives in one read, with a small body in the same read or the next. Nearly all requests
do. aiohttp's parser takes several times as long, since it supports streamed bodies of any length. This parser accepts
only what is unambiguous: HTTP/1.1 in ASCII, with a body of a stated length. Everything else falls back to aiohttp.
`api/DESIGN.md` has measurements.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Any, ClassVar, Final, TypeAlias

from aiohttp import HttpVersion11, hdrs
from aiohttp.web_request import BaseRequest
from msgspec import Struct
from multidict import CIMultiDict, CIMultiDictProxy

from raftq.api.http.headers import ATTEMPT, FOR, FORWARD, FORWARDED, NAMESPACE, WAITED, WORKER
from raftq.api.interfaces import ClientConnection

_HEAD: Final = re.compile(
    r"(GET|HEAD|POST|PUT|DELETE) (/[!-~]*) HTTP/1\.1\r\n((?:[!#$%&'*+.^_`|~0-9A-Za-z-]+:[\t -~]*\r\n)*)\r\n"
)
#: Matches one header line, and captures its name and its value without surrounding white space.
_FIELD: Final = re.compile(r"([^:]+):[\t ]*((?:[^\r]*[^\r\t ])?)[\t ]*\r\n")
#: Headers that vary between the requests of one client. The rest of the head (`CommonHead`) is parsed once and cached.
#: A `RequestPlan` must not depend on these headers, since it is cached with the `CommonHead`.
_VARYING_NAMES: Final = (
    hdrs.AUTHORIZATION,
    hdrs.CONTENT_LENGTH,
    ATTEMPT,
    "Amz-Sdk-Invocation-Id",
    "X-Amz-Content-Sha256",
    "X-Amz-Date",
    "X-Amzn-Trace-Id",
)
#: Matches the line of a varying header, without its final CRLF, in the usual form: one space before the value, none
#: after.
_VARYING: Final = re.compile(
    rf"\r\n({'|'.join([*_VARYING_NAMES, *map(str.lower, _VARYING_NAMES)])}): ([!-~][ -~]*)(?<! )(?=\r\n)"
)
#: A request head (request line and headers) up to this size is cached as a whole, including the headers that vary
#: between requests. Larger heads contain an AWS signature, which differs in every request, so caching them would not
#: help.
_CACHED_HEAD_BYTES_MAX: Final = 512
#: A request with any of these headers falls back to aiohttp.
_SLOW_PATH_HEADERS: Final = (
    hdrs.TRANSFER_ENCODING,
    hdrs.CONTENT_ENCODING,
    hdrs.UPGRADE,
    hdrs.EXPECT,
    hdrs.SEC_WEBSOCKET_KEY1,
)
_LENGTH_DIGITS_MAX: Final = 9
_KNOWN: Final = "|".join(f"{name[5:]}:" for name in (NAMESPACE, FORWARD, FORWARDED, FOR, WAITED, WORKER))
#: Finds an unknown `Raftq-` header, which may be a typo. Such a request falls back to aiohttp, because only then does
#: `identifiers.check_headers` check the header names. The pattern omits the `R`, which may be in either case, so that
#: it begins with a literal. That makes the search fast.
_UNKNOWN_RAFTQ_HEADER: Final = re.compile(rf"aftq(?!{_KNOWN}|{_KNOWN.lower()})[-_][\w-]*:")


class CommonHead(Struct):
    """The request line and the headers that are the same in many requests of a client.

    They are parsed once, and all those requests share one instance.
    """

    method: str
    target: str
    headers: CIMultiDictProxy[str]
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
        return None if transport is None else transport.get_extra_info("peername")[0]


Request: TypeAlias = BaseRequest | BufferedRequest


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

    The headers that vary between requests (`_VARYING`) are split off, so that the rest can come from a cache. A request
    that has such a header twice is left to aiohttp, because the order of the two values would be lost here.
    """
    parts = _VARYING.split(data.decode("latin-1"))
    repeated = _parse_common_head("".join(parts[::3]), fields_max - len(parts) // 3)
    if repeated is None:
        return None
    headers = CIMultiDict(repeated.headers)
    for index in range(1, len(parts), 3):
        if parts[index] in headers:
            return None
        headers.add(parts[index], parts[index + 1])
    length = headers.get(hdrs.CONTENT_LENGTH, "0")
    if len(length) > _LENGTH_DIGITS_MAX or not length.isdecimal():
        return None
    return Head(repeated, CIMultiDictProxy(headers), int(length))


_parse_head_cached: Final = lru_cache(256)(_parse_head)


@lru_cache(256)
def _parse_common_head(text: str, fields_max: int) -> CommonHead | None:
    """Parse a head from which the `_VARYING` lines were removed. Return None to fall back to aiohttp.

    The removed lines are valid, so the whole head is valid if this part is.
    """
    match = _HEAD.fullmatch(text) if text.count("\r\n") - 2 <= fields_max else None
    if match is None:
        return None
    method, target, fields = match.groups()
    if _UNKNOWN_RAFTQ_HEADER.search(fields):
        return None
    headers = CIMultiDict(_FIELD.findall(fields))
    for name in _SLOW_PATH_HEADERS:
        if name in headers:
            return None
    if len(headers.getall(hdrs.HOST, ())) != 1 or len(headers.getall(hdrs.CONTENT_LENGTH, ())) > 1:
        return None
    connection = ",".join(headers.getall(hdrs.CONNECTION, ["keep-alive"])).lower()
    if connection not in ("keep-alive", "close"):
        return None
    return CommonHead(method, target, CIMultiDictProxy(headers), connection == "keep-alive")
