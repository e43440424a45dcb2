"""Content negotiation: chooses JSON or msgpack for request and response from the `Content-Type` and
`Accept` headers.
"""

from functools import lru_cache
from typing import Final

from raftq.api.http.problems import Problem
from raftq.api.http.responses import JSON, MSGPACK

#: Media type in `Content-Type` or `Accept` -> the canonical type, JSON or MSGPACK.
_TYPES: Final[dict[str | None, str]] = {
    None: JSON,
    JSON: JSON,
    "text/json": JSON,
    MSGPACK: MSGPACK,
    "application/x-msgpack": MSGPACK,
    "application/vnd.msgpack": MSGPACK,
}
#: Content types that curl sends for -d and for -F, without --json.
FORM: Final = "application/x-www-form-urlencoded"
UPLOAD: Final = "multipart/form-data"


@lru_cache(64)
def negotiate(content_type: str | None, accept: str | None) -> tuple[str, str]:
    """Return the formats of the request body and of the response, each JSON or MSGPACK.

    The format of the request body is empty if its content type is not supported.
    """
    request_format = _TYPES.get(content_type) or _format(content_type)
    return request_format, _accepted_format(accept or "*/*", request_format or JSON)


def media_type(content_type: str | None) -> str:
    """Return the media type without its parameters, in lower case."""
    return (content_type or "").partition(";")[0].strip().lower()


def unsupported_media_type(content_type: str) -> Problem:
    detail = f"The content type {content_type[:100]} is not supported: send {JSON} in UTF-8, or {MSGPACK}."
    if option := {FORM: "-d", UPLOAD: "-F"}.get(media_type(content_type)):
        detail += f" With curl, write --json instead of {option}."
    return Problem("unsupported-media-type", detail)


def _format(content_type: str | None) -> str:
    charset = (content_type or "").partition(";")[2].strip().lower().replace('"', "")
    return _TYPES.get(media_type(content_type), "") if charset in ("", "charset=utf-8", "charset=utf8") else ""


def _accepted_format(accept: str, default: str) -> str:
    """Return the first supported format in the `Accept` header, or `default` if it lists none, as with browsers."""
    for item in accept.split(","):
        media = media_type(item)
        if media == "*/*":
            return default
        if media in _TYPES:
            return _TYPES[media]
    return default
