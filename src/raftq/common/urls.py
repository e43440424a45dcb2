"""Parses and normalizes the URLs of nodes, from settings, flags, environment variables and programs.

It accepts whitespace and quotes around a URL, commas between several URLs, and URLs without a scheme. A URL may have
the path prefix under which a proxy serves the nodes, or end with a path of the API.
"""

import re
from collections.abc import Iterable
from urllib.parse import urlsplit

from raftq.common import units
from raftq.common.url_secrets import printable_urls, without_secrets


class DefaultUrl(str):
    """The type of `DEFAULT_URL`. It tells a client that the user has named no URL, not even this one."""

    __slots__ = ()


#: URL of the first node that `raftq up` starts.
DEFAULT_URL = DefaultUrl("http://127.0.0.1:7701")
#: URLs of the other nodes that `raftq up` starts.
FALLBACK_URLS = ("http://127.0.0.1:7702", "http://127.0.0.1:7703")

#: Characters that host and port cannot contain. A browser would treat a backslash as a slash.
_INVALID = re.compile(r"[\s\"'<>\\^`{|}]")
#: Matches a scheme that lacks its colon or a slash, or a port alone. Either would be misread as a host name.
_INCOMPLETE = re.compile(r"https?(:/|//|;)|\d+/?$", re.IGNORECASE)
#: Matches the prefix of the API's paths.
_API = re.compile(r"/v1(?=/|$)")


def node_url(text: str, *, secure: bool = False, exact: bool = False) -> str:
    """Return scheme, host, port and path of one URL, without a slash at the end. Raises ValueError if it is not
    the URL of a node.

    secure: a URL without a scheme means https, not http. Use it if there is a token or a CA.
    exact: refuse a URL without a scheme or with a path. Use it for URLs that are passed on to others.
    """
    url = units.check_one_line("the URL", _strip_quotes(text))
    if "://" not in url and not exact and not _INCOMPLETE.match(url):
        url = f"{'https' if secure else 'http'}://{url}"
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
        is_valid = is_valid and not (exact and (parts.path.strip("/") or parts.query))
    except ValueError:  # the port is not a number, or an IPv6 address lacks its brackets
        is_valid = False
    if not is_valid or _INVALID.search(parts.netloc):
        raise _invalid_url(text)
    path = "" if _INVALID.search(parts.path) else _API.split(parts.path, maxsplit=1)[0].rstrip("/")
    return f"{parts.scheme}://{parts.netloc.removesuffix(':')}{path}"


def _invalid_url(text: str) -> ValueError:
    return ValueError(f"{printable_urls(text)!r} is not the URL of a node: write it like {DEFAULT_URL}")


def without_path(url: str) -> str:
    """Return scheme, host and port of a result of `node_url`."""
    return "/".join(url.split("/")[:3])


def local_address(url: str) -> str:
    """Return host and port of a result of `node_url`, with `localhost` as 127.0.0.1."""
    return url.split("/")[2].rpartition("@")[2].replace("localhost:", "127.0.0.1:")


def node_urls(value: str | Iterable[str], *, secure: bool = False, exact: bool = False) -> list[str]:
    """Return `node_url` of each URL. A text may contain several, separated by commas. Raises ValueError, also if there
    is none."""
    texts = list(value) if isinstance(value, Iterable) and not isinstance(value, str) else [value]
    if len(texts) == 1 and isinstance(texts[0], DefaultUrl):
        return texts  # parsing would return a plain string
    for text in texts:
        units.check_one_line("the URL", _strip_quotes(text).replace("\r\n", "").replace("\n", ""))
    urls = [url for text in texts for url in _split_urls(text, secure=secure, exact=exact)]
    if not urls:
        raise ValueError(f"the URL is missing: name at least one node, like {DEFAULT_URL}")
    return urls


def _split_urls(text: str, *, secure: bool, exact: bool) -> list[str]:
    parts = [part for part in _strip_quotes(text).split(",") if _strip_quotes(part)]
    try:
        return [node_url(part, secure=secure, exact=exact) for part in parts]
    except ValueError:
        if "@" in text and len(parts) > 1:  # the invalid part may be a piece of a password that has a comma
            raise _invalid_url(text) from None
        raise


def _strip_quotes(text: str) -> str:
    """Remove quotes and whitespace around a URL. Raises ValueError if it is not a string."""
    if not isinstance(text, str):
        raise ValueError(f"a URL must be a string like {DEFAULT_URL!r}, not {without_secrets(repr(text))}")
    return units.strip_quotes(text)
