"""Stops a command early if the user has named no cluster, and none runs on this machine."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from urllib.parse import urlsplit

from raftq.node.cluster_file import LocalClusterState
from raftq.node.exit_codes import Exit, Fatal
from raftq.urls import DEFAULT_URL, FALLBACK_URLS

#: A script may have started `raftq up` or `raftq trial` in the background just before the command.
_WAIT_SECONDS = 5.0
_POLL_SECONDS = 0.1
_DEFAULT_URLS = (DEFAULT_URL, *FALLBACK_URLS)


@asynccontextmanager
async def require_local_node(read_state: Callable[[], LocalClusterState | None]) -> AsyncIterator[None]:
    """Cancel the block and raise Fatal, if no local node has been running or starting since the block began.

    No request of the block can then have had an effect. The block starts at once, so that it reports invalid arguments.

    read_state: returns the state of the cluster that `raftq up` has created in the current folder.
    """
    loop = asyncio.get_running_loop()
    deadline, timeout = loop.time() + _WAIT_SECONDS, asyncio.timeout(None)
    timer: asyncio.TimerHandle | None = None
    urls: Sequence[str] = ()

    def poll() -> None:
        nonlocal timer, urls
        try:
            state = read_state()
        except Fatal:  # the command reports an unreadable file
            return
        nodes = state.nodes if state else []
        urls = [node.api_url for node in nodes] or _DEFAULT_URLS
        if any(node.pid for node in nodes) or not all(map(_refuses_connections, urls)):
            return
        if loop.time() < deadline:
            timer = loop.call_later(_POLL_SECONDS, poll)
        else:
            timeout.reschedule(loop.time())

    try:
        async with timeout:
            poll()
            yield
    except TimeoutError:
        if not timeout.expired():
            raise
        advice = "start a cluster with `raftq up`, or name yours in RAFTQ_URL or --url"
        raise Fatal(Exit.UNAVAILABLE, f"no node listens at {urls[0]}: {advice}") from None
    finally:
        if timer is not None:
            timer.cancel()


def _refuses_connections(url: str) -> bool:
    parts = urlsplit(url)
    try:
        socket.create_connection((parts.hostname, parts.port or 80), _POLL_SECONDS).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False
