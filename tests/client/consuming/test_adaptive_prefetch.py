"""How many messages a consumer prefetches by itself, with near and with distant nodes, in virtual time."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from raftq import OutcomeUnknown
from raftq.client.connection.http.traffic import SlowTransfer
from raftq.client.consuming.consumer import Consumer
from tests.worker import virtual_time
from tests.worker.virtual_time import MemoryClient, now, until

TASKS = 4


@asynccontextmanager
async def consuming(queue: MemoryClient) -> AsyncIterator[None]:
    """Run TASKS tasks during the block. The body of each message is the duration of its job."""

    async def work() -> None:
        async for delivery in consumer:
            await asyncio.sleep(delivery.body)
            acks.append(asyncio.create_task(delivery.ack()))  # like a worker, do not wait for the response

    acks: list[asyncio.Task[None]] = []
    async with queue, asyncio.TaskGroup() as tasks, Consumer(queue, "jobs") as consumer:
        for _ in range(TASKS):
            tasks.create_task(work())
        yield
        await asyncio.gather(*acks)


@pytest.mark.sweep
@pytest.mark.parametrize("latency", [0.002, 0.15, 0.4])
def test_short_jobs_do_not_wait_for_slow_lease_requests(monkeypatch: pytest.MonkeyPatch, latency: float) -> None:
    monkeypatch.setattr(virtual_time, "LATENCY_SECONDS", latency)

    async def scenario() -> None:
        queue, count, job_seconds = MemoryClient(), 1000, 0.02
        queue.add(*[job_seconds] * count)
        async with consuming(queue):
            await until(lambda: len(queue.having("acked")) == count)
        assert now() < 1.1 * count * job_seconds / TASKS + 15 * latency

    virtual_time.run(scenario())


@pytest.mark.parametrize("latency", [0.002, 0.4])
def test_long_jobs_stay_in_the_queue_for_other_workers(monkeypatch: pytest.MonkeyPatch, latency: float) -> None:
    monkeypatch.setattr(virtual_time, "LATENCY_SECONDS", latency)

    async def scenario() -> None:
        queue = MemoryClient()
        queue.add(*[5.0] * 20)
        async with consuming(queue):
            await until(lambda: len(queue.having("acked")) == 20)
        assert {message.deliveries for message in queue.messages} == {1}  # a prefetched one would have been released

    virtual_time.run(scenario())


def test_waiting_for_messages_does_not_count_as_a_slow_request() -> None:
    async def scenario() -> None:
        queue = MemoryClient()
        async with consuming(queue):
            for _ in range(6):
                await asyncio.sleep(5)
                queue.add(*[0.0] * TASKS)
            await asyncio.sleep(5)
            queue.add(*[5.0] * 20)
            await asyncio.sleep(1)
            assert len(queue.having("leased")) == TASKS
            await until(lambda: not queue.having("ready") and not queue.having("leased"))

    virtual_time.run(scenario())


class NarrowLink(MemoryClient):
    """Each message of a lease response takes `message_seconds`, and a call times out after 39 seconds."""

    def __init__(self, message_seconds: float) -> None:
        super().__init__()
        self.message_seconds = message_seconds
        self.sizes: list[int] = []
        self.add(*range(200))

    async def lease(self, queue, **options):
        self.sizes.append(options["max"])
        seconds = options["max"] * self.message_seconds
        await asyncio.sleep(min(seconds, 39))
        if seconds > 39:
            raise OutcomeUnknown("no answer in time") from SlowTransfer(39)
        return await super().lease(queue, **options)


@pytest.mark.parametrize(
    ("message_seconds", "sizes"),
    [(0.1, [20, 20, 20]), (1, [20, 11, 11]), (2, [20, 1, 5])],
    ids=["prompt", "late", "never complete"],
)
def test_a_consumer_asks_for_fewer_messages_while_responses_are_late(message_seconds: float, sizes: list[int]) -> None:
    async def scenario() -> None:
        async with NarrowLink(message_seconds) as queue, Consumer(queue, "jobs", prefetch=0) as consumer:
            while len(queue.sizes) < 3:
                await (await consumer.next_of_many(20)).ack()
            assert queue.sizes == sizes

            queue.message_seconds = 0
            while len(queue.sizes) < 5:
                await (await consumer.next_of_many(20)).ack()
            assert queue.sizes[-1] == 20

    virtual_time.run(scenario())


def test_the_next_consumer_of_a_client_remembers_that_responses_were_late() -> None:
    async def scenario() -> None:
        async with NarrowLink(4) as queue:
            for _ in range(2):
                queue.sizes.clear()
                async with Consumer(queue, "jobs", prefetch=0) as consumer:
                    for delivery in await asyncio.gather(*[anext(consumer) for _ in range(5)]):
                        await delivery.ack()
        assert max(queue.sizes) <= 3

    virtual_time.run(scenario())
