"""Checks the HTTP framing of requests that aiohttp parses, more strictly than aiohttp, and explains its
parse errors.
"""

import re
from typing import Final

from aiohttp import HttpVersion10, HttpVersion11, hdrs
from aiohttp.web_request import BaseRequest

from raftq.api.http import problems, responses
from raftq.api.http.problems import Problem
from raftq.api.interfaces import Limits

#: The empty line that ends a request head. Some clients send LF instead of CRLF.
END_OF_HEAD: Final = re.compile(rb"\r?\n\r?\n")
_FIRST_WORDS: Final = re.compile(r"(?:[A-Za-z /-]|'[A-Za-z-]+' header)*")


def check(request: BaseRequest) -> None:
    """Prevent request smuggling: raise Problem 400 if a proxy could disagree with this node about where the request
    ends.

    aiohttp itself refuses a request with two `Content-Length` headers, or with a length and a `Transfer-Encoding`.
    """
    if request.version != HttpVersion11 and request.version != HttpVersion10:
        raise Problem("malformed", "Send HTTP/1.1.", close=True)
    coding = request.headers.get(hdrs.TRANSFER_ENCODING)
    if coding is not None and (coding.lower() != "chunked" or request.version == HttpVersion10):
        raise Problem("malformed", "Transfer-Encoding can only be chunked, and only in HTTP/1.1.", close=True)


def exceeded_limit(request: BaseRequest, limits: Limits) -> tuple[str, str] | None:
    """If the request head exceeds a limit, return the name of that setting and a message for the client."""
    target_bytes = len(request.raw_path)
    fields = request.raw_headers
    if target_bytes > limits.target_bytes:
        return "target_bytes_max", f"The target of a request may have {limits.target_bytes:,} bytes"
    if len(fields) > limits.fields:
        return "fields_max", f"A request may have {limits.fields:,} headers"
    sizes = [len(value) for _, value in fields]
    if max(sizes, default=0) > limits.field_bytes:
        return "field_bytes_max", f"A header may have {limits.field_bytes:,} bytes"
    if target_bytes + sum(sizes) + sum([len(name) for name, _ in fields]) > limits.head_bytes:
        return head_too_large(limits)
    return None


def head_too_large(limits: Limits) -> tuple[str, str]:
    return "head_bytes_max", f"The target and headers of a request may have {limits.head_bytes:,} bytes"


def malformed(data: bytes, reason: str) -> Problem:
    """Return the Problem for bytes that are not an HTTP request. It quotes nothing of `data`, which may contain
    secrets.

    `reason` is the error message of aiohttp's parser.
    """
    line = data.lstrip().partition(b"\r\n")[0]
    if line.startswith(b"\x16"):
        reason = "it is HTTPS, and this node has no TLS. Write http:// in the URL"
    elif line.startswith(b"PRI * HTTP/2"):
        reason = "it is HTTP/2. Send HTTP/1.1"
    elif line.count(b" ") > 2 or not line.isascii():
        reason = "its target has characters that must be percent-encoded. Write a blank in the path as %20"
    else:  # aiohttp's message may quote the client's bytes. Its first words usually do not.
        reason = _FIRST_WORDS.match(reason)[0].strip()  # type: ignore[index]
        if reason.encode() in data:
            reason = "its first line is malformed"
    return Problem("malformed", f"This is not an HTTP/1.1 request: {reason}.", close=True)


def encode_problem(problem: Problem) -> bytes:
    """Return the problem as a complete HTTP response, for a connection on which no request was parsed."""
    body = problem.body()
    headers = [*problem.headers(), ("Connection", "close"), ("Content-Length", str(len(body)))]
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers)
    return responses.common_header_lines(problem.status, problems.CONTENT_TYPE) + lines.encode() + b"\r\n" + body
