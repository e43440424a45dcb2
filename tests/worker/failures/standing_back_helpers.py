"""`Fleet`: workers of one queue on a node in memory, for tests in virtual time."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack
from typing import Any, Self

from raftq import AsyncClient, Codec, NewMessage, Worker
from raftq.client.connection.http.transport import Exchange, Response
from tests.client.memory_node import URL, MemoryConnection, MemoryNode
from tests.worker.helpers import QUEUE, at_work
from tests.worker.virtual_time import LATENCY_SECONDS, now


def missing_secret(worker: int, _job: int) -> None:
    if worker == 0:
        raise KeyError("API_KEY")


def outage(_worker: int, _job: int) -> None:
    raise ConnectionError("the database is down")


class CountingNode(MemoryNode):
    def __init__(self) -> None:
        super().__init__()
        #: Number of the workers' requests by the last part of their path, and of the jobs whose state they have read.
        self.requests = Counter[str]()
        self.read_jobs = 0
        #: Each value of the header `Rq-Failing`.
        self.reports: set[str] = set()

    async def send(self, exchange: Exchange, connection: MemoryConnection | None = None) -> Response:
        path, _, query = exchange.url.partition("?")
        self.reports.add(exchange.headers.get("Rq-Failing", ""))
        if "@" in exchange.headers.get("Raftq-Worker", ""):
            self.requests[path.rpartition("/")[2]] += 1
            self.read_jobs += query.count(",") + 1 if query.startswith("ids=") else 0
        await asyncio.sleep(LATENCY_SECONDS)
        return await super().send(exchange, connection)


class Fleet(AsyncExitStack):
    """Each worker has the tasks `work` and `other`. `work` calls `check(worker, job)`, and then takes `seconds`."""

    def __init__(
        self,
        count: int = 3,
        check: Callable[[int, int], None] = missing_secret,
        seconds: float = 1.0,
        settings: dict[str, Any] | None = None,
        codec: Codec | None = None,
        **options: Any,
    ) -> None:
        super().__init__()
        self.check = check
        self._count, self._seconds, self._settings, self._options = count, seconds, settings or {}, options
        self.node = CountingNode()
        self._codec = codec
        self.client = AsyncClient(URL, transport=self.node, codec=codec)
        self.workers: list[Worker] = []
        #: Job -> (worker, time) of each of its attempts, and the worker in which it has succeeded.
        self.attempts: dict[int, list[tuple[int, float]]] = defaultdict(list)
        self.done: dict[int, int] = {}
        #: Worker -> the number of its jobs of `other`.
        self.others = Counter[int]()

    async def __aenter__(self) -> Self:
        await self.enter_async_context(self.client)
        await self.client.define_queue(QUEUE, self._settings)
        for _ in range(self._count):
            await self.add_worker()
        await asyncio.sleep(1)
        return self

    async def add_worker(self) -> None:
        client = await self.enter_async_context(AsyncClient(URL, transport=self.node, codec=self._codec))
        self.workers.append(self._worker(client, len(self.workers)))
        await self.enter_async_context(at_work(self.workers[-1]))

    async def before_work(self, worker: int, job: int) -> None:
        self.check(worker, job)

    def _worker(self, client: AsyncClient, number: int) -> Worker:
        worker = Worker(client, task_queue=QUEUE, name=f"w{number}", **self._options)

        @worker.task(name="work")
        async def work(job: int) -> None:
            self.attempts[job].append((number, now()))
            await self.before_work(number, job)
            await asyncio.sleep(self._seconds)
            self.done[job] = number

        @worker.task(name="other")
        async def other(job: int) -> None:
            await asyncio.sleep(0.1)
            self.others[number] += 1

        return worker

    async def send(self, jobs: Iterable[int], task: str = "work", groups: int = 0, **fields: Any) -> list[str]:
        messages = [
            NewMessage(
                body={"job": job}, attributes={"kind": task}, group=f"g{job % groups}" if groups else None, **fields
            )
            for job in jobs
        ]
        return [message.id for message in (await self.client.queue(QUEUE).enqueue_many(messages)).messages]

    async def drain(self) -> int:
        """Wait until the queue is empty, and return the number of its dead letters."""
        while (stats := await self.client.stats(QUEUE))["ready"] + stats["delayed"] + stats["leased"]:
            await asyncio.sleep(0.5)
        return stats["totals"]["dead_lettered"]

    def standing_back(self) -> list[int]:
        """Return the workers that stand back now, whether or not they report it."""
        return [
            number
            for number, worker in enumerate(self.workers)
            for queue in worker.counts.standing_back.queues.values()
            if any(streak.stands_back(now()) for streak in queue.streaks.values())
        ]

    async def causes(self) -> list[Any]:
        return [cause for cause in await self.client.causes(QUEUE) if cause.type.startswith("failing")]
