"""Benchmark of the Python client and worker across zones and regions, with real TCP under delay and packet loss."""

import asyncio
import os
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Annotated, Final

from raftq import Worker
from raftq.bench import system_stats
from raftq.bench.connection import BenchmarkError
from raftq.bench.report import BenchmarkResult, Row, Table, print_progress
from raftq.bench.system_stats import MIB
from raftq.bench.thresholds import at_most
from raftq.chaos.clusters.cluster import Unsupported
from raftq.chaos.clusters.packets.cluster import PacketCluster
from raftq.chaos.clusters.packets.layouts import Layout
from raftq.client.client import AsyncClient
from raftq.client.errors import RaftqError
from raftq.client.models import NewMessage

LAYOUTS: Final = {
    "Three zones, 2 ms apart": Layout("zones"),
    "Three regions, 30 to 80 ms apart": Layout("regions"),
    "Three regions, 1% loss": Layout("regions", loss_percent=1),
    "Producer and worker 150 ms from the zones": Layout("distant-clients"),
    "Producer and worker 150 ms away, 1% loss": Layout("distant-clients", loss_percent=1),
}
LEADER: Final = "n1"
SMALL_BYTES: Final = 200
SLOTS: Final = 5
JOB_SECONDS: Final = 0.05
#: A measurement gives up when it has taken this much longer than planned.
OVERTIME_SECONDS: Final = 45.0


def run(folder: Path, *, seconds: Annotated[float, "of each measurement"] = 4.0) -> BenchmarkResult:
    """Measure enqueues and jobs across zones, across regions, and from a distant client."""
    busy_cores = system_stats.busy_cores()
    with tempfile.TemporaryDirectory(prefix="bench-", dir=folder.absolute()) as data:
        try:
            rows, elections = asyncio.run(_measure_layouts(Path(data), seconds))
        except (Unsupported, RaftqError) as error:
            raise BenchmarkError(str(error)) from error

    head = ("", "enqueue, ms", "until the job starts, ms", "the same with 1 MiB, ms", "jobs a second")
    method = (
        f"Distances are round trips. One producer sends one body of {SMALL_BYTES} bytes or 1 MiB at a time, and each "
        f"time is the median of what it begins in {seconds:g} s, so the longest times are single transfers. In the "
        f"last column, one worker with {SLOTS} slots has a backlog of jobs of {1000 * JOB_SECONDS:g} ms, which allows "
        f"{SLOTS / JOB_SECONDS:g} a second. In the regions, the clients are 2 ms from the leader. Loss applies to "
        f"every link. TCP uses cubic, without TLS. Other programs used {busy_cores:.1f} cores when the run began."
    )
    return BenchmarkResult([Table(head, rows), method], [at_most("elections", elections, 0, "in the run")])


async def _measure_layouts(folder: Path, seconds: float) -> tuple[list[Row], int]:
    """Return the rows, and the number of elections during the measurements."""
    cluster = PacketCluster(folder, 3, Layout("zones"))
    rows: list[Row] = []
    elections = 0
    try:
        await cluster.set_up()
        for number, (title, layout) in enumerate(LAYOUTS.items()):
            print_progress(title)
            cluster.set_layout(layout)
            async with AsyncClient([cluster.url(node) for node in cluster.nodes]) as client:
                await client.queue("unread").enqueue(b"")
                await client.transfer(LEADER)

                term = (await client.cluster()).term
                rows.append((title, *await _measure(client, f"jobs-{number}", seconds)))
                elections += (await client.cluster()).term - term
    finally:
        await cluster.close()
    return rows, elections


async def _measure(client: AsyncClient, queue: str, seconds: float) -> list[float | None]:
    enqueue_ms = await _median_ms(lambda: client.queue("unread").enqueue(os.urandom(SMALL_BYTES)), seconds)
    rate = await _jobs_per_second(client, f"{queue}-backlog", seconds)

    async with _working(client, queue, 0) as starts:

        async def start_job(size: int) -> None:
            await asyncio.gather(client.queue(queue).enqueue(os.urandom(size)), starts.get())

        small_ms = await _median_ms(lambda: start_job(SMALL_BYTES), seconds)
        large_ms = await _median_ms(lambda: start_job(MIB), seconds)
    return [enqueue_ms, small_ms, large_ms, rate]


async def _median_ms(call: Callable[[], Awaitable[object]], seconds: float) -> float | None:
    """Repeat the call for `seconds`, and return its median duration, or None if a call does not return."""
    durations: list[float] = []
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds + OVERTIME_SECONDS):
            while sum(durations) <= seconds:
                began = time.monotonic()
                await call()
                durations.append(time.monotonic() - began)
        return 1000 * system_stats.median(durations)
    return None


async def _jobs_per_second(client: AsyncClient, queue: str, seconds: float) -> float | None:
    """Return the rate of a worker after its first jobs, from which it learns how many messages to prefetch."""
    warm_up_count = 10 * SLOTS
    count = SLOTS * max(round(seconds / JOB_SECONDS), 1)
    messages = [NewMessage(body=os.urandom(SMALL_BYTES)) for _ in range(warm_up_count + count)]
    await client.queue(queue).enqueue_many(messages, atomic=False)

    with suppress(TimeoutError):
        async with _working(client, queue, JOB_SECONDS) as starts, asyncio.timeout(seconds + OVERTIME_SECONDS):
            times = [await starts.get() for _ in messages]
        return count / (times[-1] - times[warm_up_count - 1])
    return None


@asynccontextmanager
async def _working(client: AsyncClient, queue: str, job_seconds: float) -> AsyncIterator[asyncio.Queue[float]]:
    """Run a worker, and yield the times at which its jobs start."""
    starts: asyncio.Queue[float] = asyncio.Queue()
    worker = Worker(client)

    @worker.handler(queue, concurrency=SLOTS)
    async def job(_body: bytes) -> None:
        starts.put_nowait(time.monotonic())
        await asyncio.sleep(job_seconds)

    running = asyncio.create_task(worker.run(signals=False))
    try:
        yield starts
    finally:
        worker.stop()
        await running
