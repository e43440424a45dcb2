"""The loads of the Python client and worker. They use only public names, so they also run with another checkout.

Each load calls `next_unit` once for each enqueue, job or result, and continues until that returns False.
"""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime
from decimal import Decimal
from functools import reduce
from operator import or_
from typing import Annotated, Any, Final, Literal, NamedTuple

from pydantic import BaseModel, Field, create_model

from raftq import AsyncClient, Client, NewMessage, TaskFunction, Worker

NextUnit = Callable[[], bool]

#: The queue must never be empty, since the counted process waits for each response, also to a long poll.
BACKLOG_JOBS: Final = 5000
#: Until then, a worker's prefetch still grows, so that it leases more messages than it runs.
WORKER_WARM_UP_JOBS: Final = 1000
#: No lease expires, however slow the machine is.
LEASE_SECONDS: Final = 3600


class ClientLoad(NamedTuple):
    name: str
    role: str
    run: Callable[[NextUnit], None]
    #: The units before the count, which fill caches, open connections and start threads.
    warm_up_units: int
    units: int


class Item(BaseModel):
    article: str
    count: int = 1
    price: Decimal


class Order(BaseModel):
    number: int
    customer: str
    placed_at: datetime
    items: list[Item]
    note: str | None = None


class Receipt(BaseModel):
    number: int
    total: Decimal


def enqueue(next_unit: NextUnit) -> None:
    @Worker().task(name="empty")
    def empty(number: int, language: str) -> None:
        """No worker runs it."""

    while next_unit():
        empty.enqueue(7, "en")


def async_enqueue(next_unit: NextUnit) -> None:
    async def produce() -> None:
        async with AsyncClient() as client:
            queue = client.queue("jobs")
            while next_unit():
                await queue.enqueue({"number": 7, "language": "en"})

    asyncio.run(produce())


def task_aenqueue(next_unit: NextUnit) -> None:
    @Worker().task(name="empty")
    def empty(number: int, language: str) -> None:
        """No worker runs it."""

    async def produce() -> None:
        while next_unit():
            await empty.aenqueue(7, "en")

    asyncio.run(produce())


def _work(worker: Worker, task: TaskFunction[..., Any], *arguments: object) -> None:
    task.enqueue_many([task.message(*arguments)] * BACKLOG_JOBS, atomic=False)
    asyncio.run(worker.run())


def empty_job(next_unit: NextUnit) -> None:
    worker = Worker()

    @worker.task(name="empty", queue="jobs", lease_seconds=LEASE_SECONDS)
    def empty(number: int, language: str) -> None:  # noqa: ARG001 - converting them is part of the cost
        if not next_unit():
            worker.stop()

    _work(worker, empty, 7, "en")


def empty_async_job(next_unit: NextUnit) -> None:
    worker = Worker()

    @worker.task(name="empty", queue="jobs", lease_seconds=LEASE_SECONDS)
    async def empty(number: int, language: str) -> None:  # noqa: ARG001 - converting them is part of the cost
        if not next_unit():
            worker.stop()

    _work(worker, empty, 7, "en")


def bulk_message(next_unit: NextUnit) -> None:
    worker = Worker()

    @worker.bulk_handler("jobs", size=100, lease_seconds=LEASE_SECONDS)
    async def empty(bodies: list[dict[str, int]]) -> None:
        for _ in bodies:
            if not next_unit():
                worker.stop()

    with Client() as client:
        client.queue("jobs").enqueue_many([NewMessage(body={"number": 7})] * BACKLOG_JOBS, atomic=False)
    asyncio.run(worker.run())


def pydantic_job(next_unit: NextUnit) -> None:
    worker = Worker()

    @worker.task(name="charge", queue="jobs", lease_seconds=LEASE_SECONDS, result_seconds=3600)
    def charge(order: Order) -> Receipt:
        if not next_unit():
            worker.stop()
        return Receipt(number=order.number, total=Decimal("59.40"))

    items = [Item(article=f"A-{count}", count=count, price=Decimal("9.90")) for count in (1, 2, 3)]
    _work(worker, charge, Order(number=7, customer="ada", placed_at=datetime(2026, 1, 1, tzinfo=UTC), items=items))


def _event_model(tag: str) -> Any:
    literal: Any = Literal[tag]
    return create_model(tag.title(), type=(literal, tag), id=(int, ...))


def result_with_unions(next_unit: NextUnit) -> None:
    """Read 60 events of a tagged union of 12 models."""
    kinds = [_event_model(f"event{number}") for number in range(12)]
    events = [kind(id=number) for number in range(5) for kind in kinds]
    tagged: Any = Annotated[reduce(or_, kinds), Field(discriminator="type")]
    worker = Worker()

    @worker.task(name="history", queue="jobs", lease_seconds=LEASE_SECONDS, result_seconds=3600)
    def history() -> list[tagged]:
        worker.stop()
        return events

    job = history.enqueue()
    _work(worker, history)
    while next_unit():
        assert len(job.result()) == len(events)


CLIENT_LOADS: Final = (
    ClientLoad("Python producer, enqueue", "client", enqueue, 20, 200),
    ClientLoad("Python producer, async enqueue", "client", async_enqueue, 20, 200),
    ClientLoad("Python producer, aenqueue of a task", "client", task_aenqueue, 20, 200),
    ClientLoad("Python worker, empty job", "worker", empty_job, WORKER_WARM_UP_JOBS, 1000),
    ClientLoad("Python worker, empty async job", "worker", empty_async_job, WORKER_WARM_UP_JOBS, 1000),
    ClientLoad("Python worker, message of a bulk handler", "worker", bulk_message, WORKER_WARM_UP_JOBS, 1000),
    ClientLoad("Python worker, pydantic job with a result", "worker", pydantic_job, WORKER_WARM_UP_JOBS, 1000),
    ClientLoad("Python client, result with unions", "client", result_with_unions, 3, 10),
)
