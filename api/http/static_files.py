"""Serves static pages and files with an ETag, so that browsers cache them and revalidate on every use.

After an upgrade of the node, browsers see the new files at once. An unchanged file is not sent again.
"""

from functools import lru_cache

from aiohttp import hdrs
from xxhash import xxh3_128_hexdigest

from raftq.api.http.fast_parser import Request
from raftq.api.http.responses import REVALIDATE, Response


def respond(request: Request, content: bytes, content_type: str, *headers: tuple[str, str]) -> Response:
    """Return a response with the content, or 304 if the client's ETag matches the content and these headers."""
    tag = _etag(content, headers)
    all_headers = [("ETag", tag), ("X-Content-Type-Options", "nosniff"), *headers]
    # Test for a substring, not for equality, because a proxy that compresses responses prepends `W/` to the ETag.
    if tag in request.headers.get(hdrs.IF_NONE_MATCH, ""):
        return Response(status=304, content_type="", headers=all_headers, caching=REVALIDATE)
    return Response(content, content_type=content_type, headers=all_headers, caching=REVALIDATE)


@lru_cache(256)
def _etag(content: bytes, headers: tuple[tuple[str, str], ...]) -> str:
    return f'"{xxh3_128_hexdigest(content + repr(headers).encode())}"'
