"""Stops a command early if the user has named no cluster, and none runs on this machine."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from urllib.parse import urlsplit

from raftq.node.cluster_file import LocalClusterState
from raftq.node.exit_codes import Exit, Fatal
from raftq.urls import DEFAULT_URL, FALLBACK_URLS

#: A script may have started `raftq up` or `raftq trial` in the background just before the command.
_WAIT_SECONDS = 5.0
_POLL_SECONDS = 0.1
_DEFAULT_URLS = (DEFAULT_URL, *FALLBACK_URLS)


def require_local_node(read_state: Callable[[], LocalClusterState | None]) -> None:
    """Return as soon as a local node may be running or starting. Raises Fatal.

    read_state: returns the state of the cluster that `raftq up` has created in the current folder.
    """
    deadline = time.monotonic() + _WAIT_SECONDS
    while True:
        state = read_state()
        nodes = state.nodes if state else []
        urls = [node.api_url for node in nodes] or _DEFAULT_URLS
        if any(node.pid for node in nodes) or not all(map(_refuses_connections, urls)):
            return
        if time.monotonic() >= deadline:
            advice = "start a cluster with `raftq up`, or name yours in RAFTQ_URL or --url"
            raise Fatal(Exit.UNAVAILABLE, f"no node listens at {urls[0]}: {advice}")
        time.sleep(_POLL_SECONDS)


def _refuses_connections(url: str) -> bool:
    parts = urlsplit(url)
    try:
        socket.create_connection((parts.hostname, parts.port or 80), _POLL_SECONDS).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False
