"""A minimal synchronous HTTP client for single requests to a node.

It uses only the standard library, and does not follow redirects.
"""

import functools
import http.client
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import msgspec

from raftq.common.tls_trust import TrustStore


class Credentials(NamedTuple):
    """The token to send, and the CA file to trust. Without a CA file, the system's CAs are trusted.

    The repr omits the token.
    """

    token: str | None = None
    ca_file: Path | None = None

    def __repr__(self) -> str:
        return f"Credentials(ca_file={self.ca_file!r})"


NO_CREDENTIALS = Credentials()
_trust = functools.cache(TrustStore)


class ProbeResponse(NamedTuple):
    status: int
    #: The `Location` header of a redirect, or None.
    location: str | None
    text: str

    def json(self) -> Any:
        """Decode the response body as JSON. Raises msgspec.DecodeError."""
        return msgspec.json.decode(self.text)


def request(
    method: str,
    url: str,
    body: str | None = None,
    *,
    seconds: float = 10.0,
    credentials: Credentials = NO_CREDENTIALS,
    headers: Mapping[str, str] | None = None,
) -> ProbeResponse:
    """Send one request, like `curl -X method --json body url`, and return the response.

    Raises OSError if there is no complete response, and ValueError for an invalid CA file. `seconds` is the timeout of
    each socket operation.
    """
    parts = urlsplit(url)
    assert parts.hostname is not None
    connection: http.client.HTTPConnection
    if parts.scheme == "https":
        context = _trust(credentials.ca_file).context()
        connection = http.client.HTTPSConnection(parts.hostname, parts.port, timeout=seconds, context=context)
    else:
        connection = http.client.HTTPConnection(parts.hostname, parts.port, timeout=seconds)
    try:
        request_headers = dict(headers or {})
        if body is not None:
            request_headers |= {"Content-Type": "application/json", "Accept": "application/json"}
        if credentials.token is not None:
            request_headers["Authorization"] = f"Bearer {credentials.token}"
        content = None if body is None else body.encode()
        connection.request(method, f"{parts.path}?{parts.query}".rstrip("?"), content, request_headers)
        response = connection.getresponse()
        return ProbeResponse(response.status, response.getheader("Location"), response.read().decode(errors="replace"))
    except http.client.HTTPException as error:
        raise ConnectionError(f"{url} gave no complete answer: {error!r}") from error
    finally:
        connection.close()


def cluster_status(
    api_url: str, *, seconds: float = 1.0, credentials: Credentials = NO_CREDENTIALS
) -> dict[str, Any] | None:
    """Return the node's response to GET /v1/cluster, or None if the request fails.

    A node that is waiting to be added has no replicated data yet, so it cannot verify API tokens, and responds with 503
    (401 in the first release). For such a node, the result describes a cluster with an empty list of nodes.
    """
    try:
        response = request("GET", f"{api_url}/v1/cluster", seconds=seconds, credentials=credentials)
        if response.status == 401 or (response.status == 503 and "not-formed" in response.text):
            return {"cluster_id": "", "leader": None, "term": 0, "nodes": []}
        return response.json() if response.status == 200 else None
    except OSError, msgspec.DecodeError:
        return None
