"""Limits a client to one request for `/v1/cluster` per node at a time.

When the leader fails, all operations in flight fail together, and each of them queries every node for the new leader.
A web server may watch thousands of jobs. If each query opened its own connection, the TLS handshakes would delay the
nodes' heartbeats, and cause the next election.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from raftq.client.connection.discovery import Probe
from raftq.client.models import Cluster
from raftq.common.shielding import shield


@dataclass
class _RunningProbe:
    task: asyncio.Future[Cluster | None]
    callers: int = 0


class SharedProbes:
    """A `Probe` whose concurrent callers share one request. The request is cancelled when its last caller is."""

    def __init__(self, probe: Probe) -> None:
        self._probe = probe
        self._running: dict[str, _RunningProbe] = {}

    def reset(self) -> None:
        """Forget the requests of a previous event loop."""
        self._running = {}

    async def __call__(self, url: str) -> Cluster | None:
        running = self._running.get(url)
        if running is None or running.task.done():
            running = self._running[url] = _RunningProbe(asyncio.ensure_future(self._probe(url)))
        running.callers += 1
        try:
            return await shield(running.task)
        finally:
            running.callers -= 1
            if not running.callers:
                running.task.cancel()
                if self._running.get(url) is running:
                    del self._running[url]
