"""Serves the API address while a damaged node waits to be re-seeded.

`/healthz` succeeds, so that no liveness probe kills the process. Every other request, `/readyz` included, gets a 503
that clients retry at another node. No token can be checked without the data, so the responses contain no details.
"""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from ssl import SSLContext

from aiohttp.web_request import BaseRequest
from aiohttp.web_response import Response
from aiohttp.web_server import Server

from raftq.api.http import problems

_DETAIL = "The data of this node is damaged, and it waits to copy the data again: use another node."
_SHUTDOWN_SECONDS = 0.5


@asynccontextmanager
async def serving(bound: socket.socket, ssl: SSLContext | None) -> AsyncIterator[None]:
    """Serve on the socket during the `with` block, and then close it. Raises OSError."""
    handler = Server(_respond, access_log=None)
    server = await asyncio.get_running_loop().create_server(handler, sock=bound, ssl=ssl)
    try:
        yield
    finally:
        server.close()
        handler.pre_shutdown()
        await handler.shutdown(_SHUTDOWN_SECONDS)


async def _respond(request: BaseRequest) -> Response:
    if request.path == "/healthz" and request.method in ("GET", "HEAD") and not request.query_string:
        response = Response(text="ok\n")
    else:
        problem = problems.Problem("no-leader", _DETAIL, retry_after=1)
        headers = [*problem.headers(), ("Content-Type", problems.CONTENT_TYPE)]
        response = Response(body=problem.body(), status=problem.status, headers=headers)
    response.force_close()
    return response
