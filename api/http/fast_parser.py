"""Requests that arrive whole: their head in one piece, and a small body with it or right behind it. Nearly all do.

aiohttp takes several times as long for one, since it is ready for bodies of any length. Here a pattern takes only what
cannot be read in two ways: HTTP/1.1 in ASCII, with a body of a stated length. The rest is left to aiohttp.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Any, ClassVar, Final, TypeAlias

from aiohttp import HttpVersion11, hdrs
from aiohttp.web_request import BaseRequest
from msgspec import Struct
from multidict import CIMultiDict, CIMultiDictProxy

from raftq.api.http.headers import FOR, FORWARD, FORWARDED, NAMESPACE, WAITED, WORKER
from raftq.api.interfaces import ClientConnection

_HEAD: Final = re.compile(
    r"(GET|HEAD|POST|PUT|DELETE) (/[!-~]*) HTTP/1\.1\r\n((?:[!#$%&'*+.^_`|~0-9A-Za-z-]+:[\t -~]*\r\n)*)\r\n"
)
#: Name and value of a header, without the blanks around the value.
_FIELD: Final = re.compile(r"([^:]+):[\t ]*((?:[^\r]*[^\r\t ])?)[\t ]*\r\n")
#: Headers that differ between the requests of a client. The rest of a head repeats, and is parsed only once. No `Plan`
#: may depend on these headers, since it is kept with the rest.
_VARYING_NAMES: Final = (
    hdrs.AUTHORIZATION,
    hdrs.CONTENT_LENGTH,
    "Amz-Sdk-Invocation-Id",
    "X-Amz-Content-Sha256",
    "X-Amz-Date",
    "X-Amzn-Trace-Id",
)
#: Line of such a header, without its end, in the form that clients write: one blank before the value, none behind it.
_VARYING: Final = re.compile(
    rf"\r\n({'|'.join([*_VARYING_NAMES, *map(str.lower, _VARYING_NAMES)])}): ([!-~][ -~]*)(?<! )(?=\r\n)"
)
#: Heads up to this size are also remembered with these headers. Larger ones have a signature of AWS, and never repeat.
_CACHED_HEAD_BYTES_MAX: Final = 512
#: Headers of requests that aiohttp reads.
_SLOW_PATH_HEADERS: Final = (
    hdrs.TRANSFER_ENCODING,
    hdrs.CONTENT_ENCODING,
    hdrs.UPGRADE,
    hdrs.EXPECT,
    hdrs.SEC_WEBSOCKET_KEY1,
)
_LENGTH_DIGITS_MAX: Final = 9
_KNOWN: Final = "|".join(f"{name[5:]}:" for name in (NAMESPACE, FORWARD, FORWARDED, FOR, WAITED, WORKER))
#: An unknown header of raftq may be a misspelt one. aiohttp reads it, for `names.check_headers`. The search is fast,
#: since the pattern begins with plain letters.
_UNKNOWN_RAFTQ_HEADER: Final = re.compile(rf"aftq(?!{_KNOWN}|{_KNOWN.lower()})[-_][\w-]*:")


class CommonHead(Struct):
    """The part of a head that a client repeats. Its requests share it."""

    method: str
    target: str
    headers: CIMultiDictProxy[str]
    keep_alive: bool
    #: The `Plan` of these requests. None before the first one.
    plan: Any = None


class Head(Struct):
    """The head of a request. Requests with equal heads share one."""

    repeated: CommonHead
    headers: CIMultiDictProxy[str]
    body_bytes: int


class BufferedRequest(Struct):
    """A request as handlers see it. They use these members of `web.BaseRequest`, and no others."""

    version: ClassVar = HttpVersion11

    _connection: ClientConnection
    repeated: CommonHead
    #: The part of the body that has arrived.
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
    """Return the request that `data` is, or begins. None: it is for aiohttp."""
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
    """Put a head together from the part that repeats and its varying headers. A head that has one of these twice is for
    aiohttp: the order of the two would be lost."""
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
    """Read a head without the lines that `_VARYING` found. Those are valid, so the whole head is valid if this is."""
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
