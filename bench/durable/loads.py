"""Puts each load on one system, and checks that every job ran once."""

import asyncio
import random
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from enum import Enum
from pathlib import Path
from typing import Final

import uvloop

from raftq.bench import cluster, system_stats
from raftq.bench.connection import BenchmarkError
from raftq.bench.durable import postgres, programs
from raftq.bench.durable.job_starts import JobStarts
from raftq.bench.durable.programs import Enqueue, Program, Purpose, Setup

COROUTINES: Final = 50
BULK_JOBS: Final = 1000
#: Jobs a second in the loads that measure how soon a job starts. An outbox relay polls more often when it is busy, so
#: more transactions would flatter raftq.
START_RATE: Final = 40
TRANSACTION_RATE: Final = 10

_SINGLE_JOBS: Final = 200
_START_JOBS: Final = 20
_WARMUP_JOBS: Final = 3
#: A caller waits for one job after the other, until it reaches one of these limits.
_AWAITED_JOBS_MAX: Final = 100
_AWAITED_SECONDS_MAX: Final = 0.7
_POLL_SECONDS: Final = 0.005
_FINISH_SECONDS_MAX: Final = 120.0


class Load(Enum):
    BLOCKING_ENQUEUE = "One thread enqueues"
    ASYNC_ENQUEUE = "One coroutine enqueues"
    CONCURRENT_ENQUEUE = f"{COROUTINES} coroutines enqueue"
    BULK_ENQUEUE = f"Bulks of {BULK_JOBS:,} jobs"
    ASYNC_DRAIN = "Draining async jobs"
    BLOCKING_DRAIN = "Draining blocking jobs"
    START = "From an enqueue to the job's start"
    TRANSACTION = "From a transaction to the job's start"
    ROUND_TRIP = "A caller waits for its job"


#: These loads are measured in milliseconds, and the others in jobs per second.
LATENCIES: Final = frozenset({Load.START, Load.TRANSACTION, Load.ROUND_TRIP})

Results = dict[Load, float]


def measure(setup: Setup, jobs: int, seed: int) -> Results:
    """Measure each load that the system supports. The system must be new, and the calling process is the producer.

    jobs: the size of each backlog. seed: decides when single jobs arrive.
    """
    small_loads_max = 2 * _SINGLE_JOBS + 2 * _START_JOBS + _AWAITED_JOBS_MAX + 5 * _WARMUP_JOBS + 2 * COROUTINES
    JobStarts.create(setup.starts_file, 2 * jobs + small_loads_max)
    postgres.query(setup.database_url, programs.CREATE_ORDERS)

    program = programs.PROGRAMS[setup.system](setup)
    return uvloop.run(_Measurement(program, jobs // program.jobs_divisor, seed).run())


class _Measurement:
    def __init__(self, program: Program, jobs: int, seed: int) -> None:
        self._program = program
        self._jobs = jobs
        self._random = random.Random(seed)
        #: The numbers below `_enqueued` are taken, and the jobs below `_finished` are known to be complete.
        self._enqueued = 0
        self._finished = 0

    async def run(self) -> Results:
        program = self._program
        results = Results()
        async with AsyncExitStack() as stack:
            await program.connect(stack)
            if postgres.query(program.setup.database_url, "SELECT 1 FROM pg_class WHERE relpersistence = 'u'"):
                raise BenchmarkError(f"{program.setup.system} has unlogged tables, which a crash would empty")

            results[Load.BLOCKING_ENQUEUE] = await asyncio.to_thread(self._blocking_rate)
            await self._async_rate(program.aenqueue, _WARMUP_JOBS, coroutines=1)
            results[Load.ASYNC_ENQUEUE] = await self._async_rate(program.aenqueue, _SINGLE_JOBS, coroutines=1)
            rates = [await self._concurrent_rate(enqueue) for enqueue in program.concurrent_enqueues()]
            results[Load.CONCURRENT_ENQUEUE] = max(rates)

            # The first bulks are a warm-up, and fill the backlog.
            await self._bulk_rate(max(self._jobs - self._enqueued, 0), is_blocking=False)
            results[Load.ASYNC_DRAIN] = await self._drain_rate("async")
            results[Load.BULK_ENQUEUE] = await self._bulk_rate(self._jobs, is_blocking=True)
            results[Load.BLOCKING_DRAIN] = await self._drain_rate("blocking")

            postgres.query(program.setup.database_url, "VACUUM ANALYZE")  # as autovacuum would, after the drains
            with self._worker("latency"):
                results[Load.START] = await self._start_ms(program.aenqueue, START_RATE)
                results[Load.TRANSACTION] = await self._start_ms(program.enqueue_in_transaction, TRANSACTION_RATE)
                if program.can_wait:
                    results[Load.ROUND_TRIP] = await self._round_trip_ms()

        program.starts.check_each_ran_once(self._enqueued)
        return results

    def _take_numbers(self, count: int) -> range:
        self._enqueued += count
        return range(self._enqueued - count, self._enqueued)

    def _blocking_rate(self) -> float:
        for number in self._take_numbers(_WARMUP_JOBS):
            self._program.enqueue(number)

        began = time.monotonic()
        for number in self._take_numbers(_SINGLE_JOBS):
            self._program.enqueue(number)
        return _SINGLE_JOBS / (time.monotonic() - began)

    async def _async_rate(self, enqueue: Enqueue, jobs: int, coroutines: int) -> float:
        numbers = iter(self._take_numbers(jobs))

        async def produce() -> None:
            for number in numbers:
                await enqueue(number)

        began = time.monotonic()
        await asyncio.gather(*(produce() for _ in range(coroutines)))
        return jobs / (time.monotonic() - began)

    async def _concurrent_rate(self, enqueue: Enqueue) -> float:
        await self._async_rate(enqueue, COROUTINES, COROUTINES)
        return await self._async_rate(enqueue, self._jobs // 4, COROUTINES)

    async def _bulk_rate(self, jobs: int, *, is_blocking: bool) -> float:
        numbers = self._take_numbers(jobs)
        began = time.monotonic()
        for first in range(0, len(numbers), BULK_JOBS):
            await self._program.enqueue_bulk(numbers[first : first + BULK_JOBS], is_blocking=is_blocking)
        return len(numbers) / (time.monotonic() - began)

    async def _drain_rate(self, purpose: Purpose) -> float:
        """Drain the backlog with a new worker, and measure from the first start of a job to the last completion."""
        backlog = range(self._finished, self._enqueued)
        # With outdated statistics, PostgreSQL chooses plans that are several times slower.
        postgres.query(self._program.setup.database_url, "VACUUM ANALYZE")

        with self._worker(purpose):
            await self._finish()
            ended = time.monotonic()
        return len(backlog) / (ended - min(map(self._program.starts.started_at, backlog)))

    async def _start_ms(self, enqueue: Enqueue, rate: float) -> float:
        """Return the median time from the call of `enqueue` to the start of the job, in an idle worker."""
        await self._warm_up(enqueue)

        called_at = {}
        for number in self._take_numbers(_START_JOBS):
            await asyncio.sleep(self._random.uniform(0.2, 1.8) / rate)
            called_at[number] = time.monotonic()
            await enqueue(number)

        await self._finish()
        starts = self._program.starts
        return system_stats.median(starts.started_at(number) - at for number, at in called_at.items()) * 1000

    async def _round_trip_ms(self) -> float:
        await self._warm_up(self._program.enqueue_and_wait)

        seconds = list[float]()
        while len(seconds) < _AWAITED_JOBS_MAX and sum(seconds) < _AWAITED_SECONDS_MAX:
            [number] = self._take_numbers(1)
            began = time.monotonic()
            await self._program.enqueue_and_wait(number)
            seconds.append(time.monotonic() - began)

        await self._finish()
        return system_stats.median(seconds) * 1000

    async def _warm_up(self, enqueue: Enqueue) -> None:
        for number in self._take_numbers(_WARMUP_JOBS):
            await enqueue(number)
        await self._finish()

    @contextmanager
    def _worker(self, purpose: Purpose) -> Iterator[None]:
        setup = self._program.setup
        with cluster.running_process(programs.worker_command(setup, purpose), Path(setup.folder)) as self._process:
            yield

    async def _finish(self) -> None:
        """Wait until all jobs have run, and the system has stored their completion."""
        deadline = time.monotonic() + _FINISH_SECONDS_MAX
        # The system gets no query until the last job has started, because counting its jobs would slow it.
        while not self._program.starts.have_started(self._enqueued) or await self._program.unfinished():
            self._check_worker(deadline)
            await asyncio.sleep(_POLL_SECONDS)
        self._finished = self._enqueued

    def _check_worker(self, deadline: float) -> None:
        if self._process.poll() is not None or time.monotonic() > deadline:
            setup = self._program.setup
            log = Path(setup.folder, cluster.LOG_FILE).read_text()
            raise BenchmarkError(f"the worker of {setup.system} did not finish its jobs:\n{log}")
