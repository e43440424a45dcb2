"""Limits a client to one request for `/v1/cluster` per node at a time.

When the leader fails, all operations in flight fail together, and each of them queries every node for the new leader.
A web server may watch thousands of jobs. If each query opened its own connection, the TLS handshakes would delay the
nodes' heartbeats, and cause the next election.

A deadline ends the wait for a probe, but not its request. A cancelled request loses its connection, so a distant client
would begin one handshake after another, and complete none. For each node, one request without callers may linger.
Later callers do not share that request, since it may be stuck on a dead connection.
"""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass

from raftq.client.connection.nodes.discovery import Probe
from raftq.client.models import Cluster


@dataclass
class _RunningProbe:
    task: asyncio.Future[Cluster | None]
    #: The event loop time at which the callers stop waiting.
    deadline: float
    callers: int = 0


class SharedProbes:
    """A `Probe` whose concurrent callers share one request. They get None once it has taken `wait_seconds()`."""

    def __init__(self, probe: Probe, wait_seconds: Callable[[], float] = lambda: math.inf) -> None:
        self._probe = probe
        self._wait_seconds = wait_seconds
        self.reset()

    def reset(self) -> None:
        """Forget the requests of a previous event loop."""
        self._running: dict[str, _RunningProbe] = {}
        self._lingering: dict[str, asyncio.Future[Cluster | None]] = {}
        self._is_closed = False

    async def close(self) -> None:
        self._is_closed = True
        if cancelled := [task for task in self._lingering.values() if task.cancel()]:
            await asyncio.wait(cancelled)

    async def __call__(self, url: str) -> Cluster | None:
        now = asyncio.get_running_loop().time()
        running = self._running.get(url)
        if running is None or running.task.done() or running.deadline <= now:
            running = _RunningProbe(asyncio.ensure_future(self._probe(url)), now + self._wait_seconds())
            self._running[url] = running

        running.callers += 1
        try:
            await asyncio.wait([running.task], timeout=None if running.deadline == math.inf else running.deadline - now)
            return running.task.result() if running.task.done() else None
        finally:
            running.callers -= 1
            if not running.callers:
                self._linger_or_cancel(url, running.task)
                if self._running.get(url) is running:
                    del self._running[url]

    def _linger_or_cancel(self, url: str, task: asyncio.Future[Cluster | None]) -> None:
        lingering = self._lingering
        if task.done() or self._is_closed or url in lingering:
            task.cancel()
        else:
            lingering[url] = task
            task.add_done_callback(lambda _: lingering.pop(url))
