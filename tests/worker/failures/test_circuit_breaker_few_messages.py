"""A circuit breaker also protects queues in which too few messages can fail to open it."""

import asyncio

import pytest

from raftq import NewMessage, Worker
from tests.worker.helpers import QUEUE, at_work, enqueued
from tests.worker.memory_worker import dead_bodies, drain, with_memory_node
from tests.worker.virtual_time import now

pytestmark = pytest.mark.sweep


def worker_with(client, fails, is_bulk=False, seconds=60):
    worker = Worker(client, retries=1, dead_letter_queue="dead", circuit_breaker_seconds=seconds)

    async def one(number: int) -> None:
        await asyncio.sleep(0.05 + number * 1e-6)  # timers with equal deadlines run in no defined order
        if fails(number):
            raise ConnectionError

    async def many(numbers: list[int]) -> list:
        return await asyncio.gather(*map(one, numbers), return_exceptions=True)

    worker.bulk_handler(QUEUE, size=4)(many) if is_bulk else worker.handler(QUEUE)(one)
    return worker


@pytest.mark.parametrize("is_bulk", [False, True])
@pytest.mark.parametrize(("groups", "workers"), [(1, 1), (4, 1), (2, 3)])
@with_memory_node
async def test_an_outage_kills_no_message_of_a_few_ordered_groups(client, groups, workers, is_bulk):
    await client.queue(QUEUE).define(max_leased_per_group=1, dead_letter_queue="dead")
    await client.enqueue(QUEUE, [NewMessage(body=number, group=str(number % groups)) for number in range(12)])
    fleet = [worker_with(client, lambda _: 0.12 < now() < 8, is_bulk) for _ in range(workers)]
    await asyncio.gather(*map(drain, fleet))
    assert await dead_bodies(client) == []


@pytest.mark.parametrize("is_bulk", [False, True])
@with_memory_node
async def test_a_bad_message_uses_its_retries_at_once_if_another_job_succeeds(client, is_bulk):
    await enqueued(client, 0, 1)
    await drain(worker_with(client, lambda number: number == 0, is_bulk))
    assert (await dead_bodies(client), now() < 3) == ([0], True)


@with_memory_node
async def test_a_lone_bad_message_dies_after_the_time_of_the_breaker_which_still_protects_the_next(client, caplog):
    worker = worker_with(client, lambda number: number == 0 or now() < 80, seconds=20)
    await enqueued(client, 0)
    async with at_work(worker):
        await asyncio.sleep(5)
        await client.pause(QUEUE)  # the pause does not count
        await asyncio.sleep(30)
        await client.resume(QUEUE)
        await asyncio.sleep(10)
        assert await dead_bodies(client) == []
        await asyncio.sleep(25)
        assert await dead_bodies(client) == [0]
        await enqueued(client, 1)
        await asyncio.sleep(30)
    assert worker.counts.ended[QUEUE, "acked"] == 1
    assert sum("suspects an outage" in line for line in caplog.messages) == 1


@with_memory_node
async def test_a_success_between_two_outages_does_not_make_the_messages_of_the_first_look_bad(client):
    await client.queue(QUEUE).define(max_leased_per_group=1, dead_letter_queue="dead")
    await client.enqueue(QUEUE, [NewMessage(body=number, group=str(number % 3)) for number in range(9)])
    await drain(worker_with(client, lambda number: number != 2 and now() < 20))
    assert await dead_bodies(client) == []


@with_memory_node
async def test_a_lone_bad_message_dies_although_no_worker_lives_as_long_as_the_time_of_the_breaker(client):
    await enqueued(client, 0)
    for _ in range(20):
        async with at_work(worker_with(client, lambda _: True, seconds=100)):
            await asyncio.sleep(50)
    assert await dead_bodies(client) == [0]


@with_memory_node
async def test_the_success_of_a_long_job_from_before_the_outage_kills_no_message(client):
    worker = Worker(client, retries=2, dead_letter_queue="dead", circuit_breaker_seconds=300)

    @worker.handler(QUEUE)
    async def work(seconds: int) -> None:
        await asyncio.sleep(seconds)
        if not seconds and now() < 60:
            raise ConnectionError

    await enqueued(client, 3, 0, 0)
    await drain(worker)
    assert await dead_bodies(client) == []
