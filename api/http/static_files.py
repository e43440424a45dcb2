"""Pages and their files. A browser keeps them, and asks each time whether they have changed: a new version of a node is
seen at once, and an unchanged file is not sent again."""

from __future__ import annotations

from functools import lru_cache

from aiohttp import hdrs
from xxhash import xxh3_128_hexdigest

from raftq.api.http.fast_parser import Request
from raftq.api.http.responses import REVALIDATE, Response


def respond(request: Request, content: bytes, content_type: str, *headers: tuple[str, str]) -> Response:
    """Return the content, or 304 if the client has it with these headers."""
    tag = _etag(content, headers)
    all_headers = [("ETag", tag), ("X-Content-Type-Options", "nosniff"), *headers]
    if tag in request.headers.get(hdrs.IF_NONE_MATCH, ""):  # a proxy that compresses writes W/ before the tag
        return Response(status=304, content_type="", headers=all_headers, caching=REVALIDATE)
    return Response(content, content_type=content_type, headers=all_headers, caching=REVALIDATE)


@lru_cache(256)
def _etag(content: bytes, headers: tuple[tuple[str, str], ...]) -> str:
    return f'"{xxh3_128_hexdigest(content + repr(headers).encode())}"'
