"""A worker whose queue does not exist: it costs as little as an empty queue, and is set up before its first job."""

import asyncio
import logging

import pytest

from raftq import AsyncClient, NotFound, Worker
from tests.client.memory_node import URL
from tests.worker.failures.circuit_breaker_scenarios_helpers import in_virtual_time
from tests.worker.failures.standing_back_helpers import CountingNode
from tests.worker.helpers import QUEUE, at_work


async def requests_of_an_idle_minute(*, queue_exists: bool) -> int:
    node = CountingNode()
    async with AsyncClient(URL, transport=node) as client:
        worker = Worker(client, name="w0")

        @worker.handler(QUEUE)
        async def work(body: int) -> None: ...

        if queue_exists:
            await client.define_queue(QUEUE)
        async with at_work(worker):
            await asyncio.sleep(3)
            node.requests.clear()
            await asyncio.sleep(55)
            return node.requests.total()


@in_virtual_time
async def test_a_missing_queue_costs_as_few_requests_as_an_empty_one() -> None:
    for_empty_queue = await requests_of_an_idle_minute(queue_exists=True)
    assert 0 < await requests_of_an_idle_minute(queue_exists=False) <= for_empty_queue + 1


@pytest.mark.parametrize("is_bulk", [False, True])
@in_virtual_time
async def test_a_deleted_queue_stays_deleted_and_is_set_up_before_its_next_job(
    is_bulk: bool, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    seen: list[str | None] = []

    async def one(body: int) -> None:
        seen.append((await client.queue_settings(QUEUE))["dead_letter_queue"])

    async def many(bodies: list[int]) -> None:
        await one(*bodies)

    async with AsyncClient(URL, transport=CountingNode()) as client:
        worker = Worker(client)
        if is_bulk:
            worker.bulk_handler(QUEUE, size=1, dead_letter_queue="dead")(many)
        else:
            worker.handler(QUEUE, dead_letter_queue="dead")(one)

        async with at_work(worker):
            await asyncio.sleep(1)
            for count in (1, 2):
                await client.delete_queue(QUEUE)
                await asyncio.sleep(100)
                with pytest.raises(NotFound):
                    await client.stats(QUEUE)
                assert caplog.text.count(f"waiting for the queue {QUEUE}") == count

                await client.queue(QUEUE).enqueue(count)
                await asyncio.sleep(3)
                assert seen == ["dead"] * count
                assert caplog.text.count(f"the queue {QUEUE} exists") == count
