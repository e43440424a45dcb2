"""Runs many real workers in one process, each with its own client and connections."""

import asyncio
import ctypes
import gc
import logging
import resource
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import uvloop

from raftq import Worker
from raftq.bench.cluster import Cluster, wait_until
from raftq.bench.load_generator import SPAWN
from raftq.client.client import AsyncClient
from raftq.client.connection.http.transport import AiohttpTransport

#: The workers start this far apart, so that their polls do not all end at once.
_START_INTERVAL_SECONDS = 0.045


class FleetStatus(ctypes.Structure):
    """In shared memory: the workers' process, and its completed jobs."""

    _fields_ = tuple((name, ctypes.c_int64) for name in ("pid", "completed"))


class _UnguardedTransport(AiohttpTransport):
    """A client with a custom transport starts no lease guard, which would be one more process for each worker."""


@contextmanager
def running(nodes: Cluster, workers: int, queues: Sequence[str]) -> Iterator[FleetStatus]:
    """Create the queues, start the workers, each with a handler for every queue, and wait until they poll."""
    nodes.request_all([("PUT", f"/v1/queues/{queue}", {}) for queue in queues])
    status = SPAWN.RawValue(FleetStatus)
    process = SPAWN.Process(target=_main, args=([node.api_url for node in nodes.nodes()], workers, queues, status))
    process.start()
    try:
        status.pid = process.pid
        wait_until(lambda: waiting_polls(nodes) >= workers * len(queues), "all workers poll", pause_seconds=0.5)
        yield status
    finally:
        process.kill()
        process.join()


def waiting_polls(nodes: Cluster) -> float:
    return sum(node.metric("raftq_waiters") for node in nodes.nodes())


def _main(urls: list[str], workers: int, queues: Sequence[str], status: FleetStatus) -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    gc.set_threshold(100_000)  # a collection stops all workers at once, unlike in a real fleet
    logging.disable()

    async def job(_body: Any) -> None:
        status.completed += 1

    async def run_all() -> None:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(workers):
                worker = Worker(AsyncClient(urls, transport=_UnguardedTransport()))
                for queue in queues:
                    worker.handler(queue)(job)
                tasks.create_task(worker.run(signals=False))
                await asyncio.sleep(_START_INTERVAL_SECONDS)

    uvloop.run(run_all())
