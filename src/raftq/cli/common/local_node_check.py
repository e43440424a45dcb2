"""Suggests `raftq up` if the user has named no cluster, and none runs on this machine.

A typed command stops early. A command in a script waits as long as usual, since the script may be starting a node.
"""

import asyncio
import math
import os
import socket
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from urllib.parse import urlsplit

from raftq.client.errors import Unavailable
from raftq.common.urls import DEFAULT_URL, FALLBACK_URLS
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local.cluster_file import LocalClusterState

#: The user may have started `raftq up` or `raftq trial` in the background just before the command.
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
    deadline = loop.time() + (_WAIT_SECONDS if _is_typed() else math.inf)
    timeout = asyncio.timeout(None)
    timer: asyncio.TimerHandle | None = None
    urls: Sequence[str] = ()
    is_absent = False

    def poll() -> None:
        nonlocal timer, urls, is_absent
        is_absent = False
        try:
            state = read_state()
        except Fatal:  # the command reports an unreadable file
            return
        nodes = state.nodes if state else []
        urls = [node.api_url for node in nodes] or _DEFAULT_URLS
        if any(node.pid for node in nodes) or not all(map(_refuses_connections, urls)):
            return
        is_absent = True
        if loop.time() < deadline:
            timer = loop.call_later(_POLL_SECONDS, poll)
        else:
            timeout.reschedule(loop.time())

    try:
        async with timeout:
            poll()
            yield
    except (TimeoutError, Unavailable) as error:
        if not (is_absent if isinstance(error, Unavailable) else timeout.expired()):
            raise
        advice = "start a cluster with `raftq up`, or name yours in RAFTQ_URL or --url"
        raise Fatal(Exit.UNAVAILABLE, f"no node listens at {urls[0]}: {advice}") from None
    finally:
        if timer is not None:
            timer.cancel()


def _is_typed() -> bool:
    """An interactive shell gives each command its own process group, while a script shares one with its commands."""
    return sys.stderr.isatty() and hasattr(os, "getpgrp") and os.getpgrp() == os.getpid()


def _refuses_connections(url: str) -> bool:
    parts = urlsplit(url)
    try:
        socket.create_connection((parts.hostname, parts.port or 80), _POLL_SECONDS).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False
