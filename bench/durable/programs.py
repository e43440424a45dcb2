"""The same application for each system, with its default and its tuned settings. Run as a module, it is the worker.

Only the benchmark installs the other systems, so each program imports its libraries itself.
"""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from typing import Any, ClassVar, Final, Literal

import msgspec
import psycopg
import uvloop

from raftq import AsyncClient, Worker, outbox
from raftq.bench.connection import BenchmarkError
from raftq.bench.durable.job_starts import JobStarts

#: What a worker is tuned for: a backlog of async jobs, a backlog of blocking jobs, or single jobs.
Purpose = Literal["async", "blocking", "latency"]
Enqueue = Callable[[int], Awaitable[None]]

CREATE_ORDERS: Final = "CREATE TABLE orders (id int)"
_INSERT_ORDER: Final = "INSERT INTO orders VALUES (1)"


class Setup(msgspec.Struct, frozen=True):
    """What the producer and the workers of one measurement share."""

    system: str
    is_tuned: bool
    folder: str
    database_url: str
    raftq_urls: list[str] = []

    @property
    def starts_file(self) -> Path:
        return Path(self.folder, "starts")


class Program:
    """The argument of each job is its number. Each enqueue returns when the job is durable."""

    #: Whether a caller can wait for the completion of its job.
    can_wait: ClassVar = True
    #: Whether the system's own worker command uses uvloop.
    defaults_to_uvloop: ClassVar = False
    #: The large loads have this many times fewer jobs, so that a slow system does not take most of the run.
    jobs_divisor: ClassVar = 1

    def __init__(self, setup: Setup) -> None:
        self.setup = setup
        self.starts = JobStarts(setup.starts_file)

    async def work(self, purpose: Purpose) -> None:
        """Run a worker until the process is killed."""
        raise NotImplementedError

    async def connect(self, stack: AsyncExitStack) -> None:
        """Create the system's tables, and open the producer's connections until `stack` closes."""
        raise NotImplementedError

    def enqueue(self, number: int) -> None:
        raise NotImplementedError

    async def aenqueue(self, number: int) -> None:
        raise NotImplementedError

    def concurrent_enqueues(self) -> list[Enqueue]:
        """Return the ways in which many coroutines can enqueue. The fastest one counts."""
        return [self.aenqueue]

    async def enqueue_bulk(self, numbers: range, *, is_blocking: bool) -> None:
        """is_blocking: whether the jobs run in threads."""
        raise NotImplementedError

    async def enqueue_in_transaction(self, number: int) -> None:
        """Commit a row of the application and a job together."""
        raise NotImplementedError

    async def enqueue_and_wait(self, number: int) -> None:
        raise NotImplementedError

    async def unfinished(self) -> int:
        """Return the number of jobs whose completion the system has not stored."""
        raise NotImplementedError


class Raftq(Program):
    CONCURRENCY: Final[Mapping[Purpose, int]] = {"async": 1000, "blocking": 50, "latency": 50}

    def _define_tasks(self, worker: Worker) -> None:
        async def job(number: int) -> None:
            self.starts.record(number)

        def blocking_job(number: int) -> None:
            self.starts.record(number)

        async def awaited_job(number: int) -> int:
            self.starts.record(number)
            return number

        self._task = worker.task(name="job")(job)
        self._blocking_task = worker.task(name="blocking")(blocking_job)
        self._awaited_task = worker.task(name="awaited", result_seconds=600)(awaited_job)

    async def work(self, purpose: Purpose) -> None:
        options: dict[str, Any] = {"concurrency": self.CONCURRENCY[purpose]} if self.setup.is_tuned else {}
        worker = Worker(self.setup.raftq_urls, **options)
        self._define_tasks(worker)
        if purpose == "latency":
            outbox.relay(worker, self.setup.database_url)
        await worker.run()

    async def connect(self, stack: AsyncExitStack) -> None:
        self._client = await stack.enter_async_context(AsyncClient(self.setup.raftq_urls))
        self._define_tasks(Worker(self._client if self.setup.is_tuned else self.setup.raftq_urls))

        self._connection = await _connect_asyncpg(self.setup, stack)
        for statement in outbox.statements():
            await self._connection.execute(statement)

    def enqueue(self, number: int) -> None:
        self._task.enqueue(number)

    async def aenqueue(self, number: int) -> None:
        await self._task.aenqueue(number)

    async def enqueue_bulk(self, numbers: range, *, is_blocking: bool) -> None:
        task = self._blocking_task if is_blocking else self._task
        await task.aenqueue_many([task.message(number) for number in numbers])

    async def enqueue_in_transaction(self, number: int) -> None:
        async with self._connection.transaction():
            await self._connection.execute(_INSERT_ORDER)
            await outbox.enqueue(self._connection, self._task.message(number))

    async def enqueue_and_wait(self, number: int) -> None:
        enqueued = await self._awaited_task.aenqueue(number)
        if (result := await enqueued.aresult(wait_seconds=60)) != number:
            raise BenchmarkError(f"job {number} returned {result}")

    async def unfinished(self) -> int:
        stats = await self._client.stats(self._task.queue)
        return int(stats["ready"] + stats["leased"] + stats["delayed"])


class PgQueuer(Program):
    """The tuned settings are from the guides "Performance Tuning" and "Completion Tracking" of its manual."""

    defaults_to_uvloop = True
    #: A worker stores completions when it has a full batch, or after a timer. So single jobs need batches of 1.
    BATCH_SIZE: Final[Mapping[Purpose, int]] = {"async": 1000, "blocking": 1000, "latency": 1}
    POOL_SIZE: Final = 10

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        self._library = import_module("pgqueuer")

    async def work(self, purpose: Purpose) -> None:
        async def job(job: Any) -> None:
            self.starts.record(json.loads(job.payload)["number"])

        async def blocking_job(job: Any) -> None:
            await asyncio.to_thread(self.starts.record, json.loads(job.payload)["number"])

        async with AsyncExitStack() as stack:
            driver = self._library.AsyncpgDriver(await _connect_asyncpg(self.setup, stack))
            manager = self._library.QueueManager(self._library.Queries(driver))
            manager.entrypoint("job")(job)
            manager.entrypoint("blocking")(blocking_job)
            options = {"batch_size": self.BATCH_SIZE[purpose]} if self.setup.is_tuned else {}
            await manager.run(**options)

    async def connect(self, stack: AsyncExitStack) -> None:
        self._stack = stack
        self._watcher: Any = None
        self._connection = await _connect_asyncpg(self.setup, stack)
        self._queries = self._library.Queries(self._library.AsyncpgDriver(self._connection))
        await self._queries.install()

        if self.setup.is_tuned:
            await self._queries.optimize_autovacuum()
            sizes = {"min_size": self.POOL_SIZE, "max_size": self.POOL_SIZE}
            pool = import_module("asyncpg").create_pool(self.setup.database_url, **sizes)
            driver = self._library.AsyncpgPoolDriver(await stack.enter_async_context(pool))
            self._pooled_queries = self._library.Queries(driver)

        connection = stack.enter_context(psycopg.connect(self.setup.database_url, autocommit=True))
        blocking_driver = self._library.SyncPsycopgDriver(connection)
        self._blocking_queries = import_module("pgqueuer.queries").SyncQueries(blocking_driver)

    def enqueue(self, number: int) -> None:
        self._blocking_queries.enqueue("job", _payload(number))

    async def aenqueue(self, number: int) -> None:
        await self._queries.enqueue("job", _payload(number))

    def concurrent_enqueues(self) -> list[Enqueue]:
        async def enqueue_through_pool(number: int) -> None:
            await self._pooled_queries.enqueue("job", _payload(number))

        # The manual recommends a pool, but one connection can be faster.
        return [self.aenqueue, enqueue_through_pool] if self.setup.is_tuned else [self.aenqueue]

    async def enqueue_bulk(self, numbers: range, *, is_blocking: bool) -> None:
        names = ["blocking" if is_blocking else "job"] * len(numbers)
        priorities = [0] * len(numbers)
        await self._queries.enqueue(names, list(map(_payload, numbers)), priorities)

    async def enqueue_in_transaction(self, number: int) -> None:
        async with self._connection.transaction():
            await self._connection.execute(_INSERT_ORDER)
            await self.aenqueue(number)

    async def enqueue_and_wait(self, number: int) -> None:
        # A watcher receives a notification for each change of the queue, which would slow the earlier loads.
        if self._watcher is None:
            self._watcher = await self._start_watcher()

        [job_id] = await self._queries.enqueue("job", _payload(number))
        if (status := await self._watcher.wait_for(job_id)) != "successful":
            raise BenchmarkError(f"job {number} has the status {status}")

    async def _start_watcher(self) -> Any:
        driver = self._library.AsyncpgDriver(await _connect_asyncpg(self.setup, self._stack))
        options = {"debounce": timedelta(0)} if self.setup.is_tuned else {}
        watcher = self._library.CompletionWatcher(queries=self._library.Queries(driver), **options)
        return await self._stack.enter_async_context(watcher)

    async def unfinished(self) -> int:
        return int(await self._connection.fetchval("SELECT count(*) FROM pgqueuer"))


class Procrastinate(Program):
    """The tuned settings are from "Execute multiple jobs at the same time" and "Mind the size of your PostgreSQL pool"
    in its manual."""

    can_wait = False
    jobs_divisor = 8
    CONCURRENCY: Final = 10

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        self._library = import_module("procrastinate")
        sizes = {"min_size": self.CONCURRENCY, "max_size": self.CONCURRENCY} if setup.is_tuned else {}
        self._app = self._library.App(connector=self._library.PsycopgConnector(conninfo=setup.database_url, **sizes))

        async def job(number: int) -> None:
            self.starts.record(number)

        def blocking_job(number: int) -> None:
            self.starts.record(number)

        self._task = self._app.task(name="job")(job)
        self._blocking_task = self._app.task(name="blocking")(blocking_job)

    async def work(self, purpose: Purpose) -> None:  # noqa: ARG002 - the same settings are best for all
        options = {"concurrency": self.CONCURRENCY} if self.setup.is_tuned else {}
        async with self._app.open_async():
            await self._app.run_worker_async(**options)

    async def connect(self, stack: AsyncExitStack) -> None:
        await stack.enter_async_context(self._app.open_async())
        await self._app.schema_manager.apply_schema_async()

        connector = self._library.SyncPsycopgConnector(conninfo=self.setup.database_url)
        blocking_app = stack.enter_context(self._library.App(connector=connector).open())
        self._blocking_deferrer = blocking_app.configure_task("job")

        connection = await psycopg.AsyncConnection.connect(self.setup.database_url, autocommit=True)
        self._connection = await stack.enter_async_context(connection)

    def enqueue(self, number: int) -> None:
        self._blocking_deferrer.defer(number=number)

    async def aenqueue(self, number: int) -> None:
        await self._task.defer_async(number=number)

    async def enqueue_bulk(self, numbers: range, *, is_blocking: bool) -> None:
        task = self._blocking_task if is_blocking else self._task
        await task.batch_defer_async(*({"number": number} for number in numbers))

    async def enqueue_in_transaction(self, number: int) -> None:
        async with self._connection.transaction():
            await self._connection.execute(_INSERT_ORDER)
            await self._task.configure(connection=self._connection).defer_async(number=number)

    async def unfinished(self) -> int:
        cursor = await self._connection.execute("SELECT count(*) FROM procrastinate_jobs WHERE status <> 'succeeded'")
        [(count,)] = await cursor.fetchall()
        return int(count)


PROGRAMS: Final[Mapping[str, type[Program]]] = {"raftq": Raftq, "PGQueuer": PgQueuer, "Procrastinate": Procrastinate}


async def _connect_asyncpg(setup: Setup, stack: AsyncExitStack) -> Any:
    connection = await import_module("asyncpg").connect(setup.database_url)
    stack.push_async_callback(connection.close)
    return connection


def _payload(number: int) -> bytes:
    """Encode the argument as JSON, as the other systems do themselves."""
    return json.dumps({"number": number}).encode()


def worker_command(setup: Setup, purpose: Purpose) -> list[str]:
    return [sys.executable, "-m", __name__, msgspec.json.encode((setup, purpose)).decode()]


def _run_worker(argument: str) -> None:
    setup, purpose = msgspec.json.decode(argument, type=tuple[Setup, Purpose])
    program = PROGRAMS[setup.system](setup)
    uses_uvloop = setup.is_tuned or program.defaults_to_uvloop
    with asyncio.Runner(loop_factory=uvloop.new_event_loop if uses_uvloop else None) as runner:
        runner.run(program.work(purpose))


if __name__ == "__main__":
    _run_worker(sys.argv[1])
