"""The worker and the producer of `awaited_jobs.py`: `python awaited_program.py worker|producer URL...`.

It runs with the client of any checkout, so it imports nothing from `raftq.bench`. The producer reads one load with
its arguments from each line, and prints that load's result.
"""

import asyncio
import json
import random
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

from raftq import AsyncClient, Worker

QUEUE: Final = "awaited"
_WAIT_SECONDS: Final = 60
_BACKLOG_JOBS: Final = 4000
#: A number, and not a time: the nodes write some of this work later, while the next load is measured.
_TIMED_CALLS: Final = 30

client = AsyncClient(sys.argv[2:])
worker = Worker(client, task_queue=QUEUE)


@worker.task(name="step", result_seconds=600)
async def step(number: int) -> int:
    return number + 1


async def _median_ms(call: Callable[[], Awaitable[None]]) -> float:
    durations = []
    for _ in range(_TIMED_CALLS):
        began_at = time.monotonic()
        await call()
        durations.append(time.monotonic() - began_at)
    return statistics.median(durations) * 1000


async def _until_empty() -> None:
    while (stats := await client.stats(QUEUE))["ready"] + stats["leased"]:
        await asyncio.sleep(0.005)


async def round_trip() -> float:
    async def call() -> None:
        job = await step.aenqueue(1)
        assert await job.aresult(wait_seconds=_WAIT_SECONDS) == 2

    return await _median_ms(call)


async def chain() -> float:
    async def call() -> None:
        job = await step.using(then=step.using(then=step.with_result()).with_result()).aenqueue(1)
        assert await job.aresult(chain=True, wait_seconds=_WAIT_SECONDS) == 4

    return await _median_ms(call)


async def drain() -> float:
    """Return the milliseconds for each job of a backlog."""
    messages = [step.message(number) for number in range(_BACKLOG_JOBS)]
    began_at = time.monotonic()
    await step.aenqueue_many(messages, atomic=False)
    await _until_empty()
    return (time.monotonic() - began_at) / _BACKLOG_JOBS * 1000


async def paced(rate: int, seconds: float, seed: int) -> int:
    """Enqueue jobs at random times, and return their number."""
    rand = random.Random(seed)
    offsets = sorted(rand.uniform(0, seconds) for _ in range(max(round(rate * seconds), 1)))
    began_at = time.monotonic()
    async with asyncio.TaskGroup() as calls:
        for offset in offsets:
            if (wait_seconds := began_at + offset - time.monotonic()) > 0:
                await asyncio.sleep(wait_seconds)
            calls.create_task(step.aenqueue(1))
    await _until_empty()
    return len(offsets)


async def produce() -> None:
    loads: dict[str, Any] = {load.__name__: load for load in (round_trip, chain, drain, paced)}
    async with client:
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, *arguments = json.loads(line)
            print(await loads[name](*arguments), flush=True)


if __name__ == "__main__":
    asyncio.run(worker.run() if sys.argv[1] == "worker" else produce())
