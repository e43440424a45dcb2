"""One job or queue does not hold up the others. The simulation searches for more such cases."""

import asyncio
from itertools import pairwise

import pytest

from raftq import Delivery, NewMessage, Worker
from tests.worker.failures.poison_helpers import crash
from tests.worker.helpers import QUEUE, at_work, enqueued
from tests.worker.memory_worker import dead_bodies, drain, with_memory_node


@pytest.mark.sweep
@pytest.mark.parametrize("nacks", [False, True])
@pytest.mark.parametrize("was_in_crash", [False, True])
@with_memory_node
async def test_a_last_attempt_stops_other_jobs_only_if_its_message_was_in_a_crash(client, nacks, was_in_crash, caplog):
    await client.queue(QUEUE).define(dead_letter_queue="dead", max_failures=4)
    await enqueued(client, 1)
    await crash(client, 1)
    if not was_in_crash:
        [other] = await client.lease(QUEUE)
        await client.ack(QUEUE, [other.receipt])
        await enqueued(client, 1)
    worker = Worker(client)

    @worker.handler(QUEUE)
    async def fail(delivery: Delivery) -> None:
        if not nacks:
            raise ConnectionError
        await delivery.nack()

    await drain(worker)
    assert await dead_bodies(client) == [1]
    assert ("may crash workers" in caplog.text) == was_in_crash


@pytest.mark.sweep
@with_memory_node
async def test_slow_jobs_that_were_prefetched_behind_quick_ones_are_released(client):
    worker = Worker(client, concurrency=1, dead_letter_queue="dead")

    @worker.handler(QUEUE)
    async def sleep(seconds: float) -> None:
        await asyncio.sleep(seconds)

    await enqueued(client, *[0.002] * 150, *[1.5] * 100)
    async with at_work(worker):
        await asyncio.sleep(1)
        assert (await client.stats(QUEUE))["leased"] > 10
        await asyncio.sleep(5)
        assert (await client.stats(QUEUE))["leased"] <= 3


async def worker_beside_long_jobs(client, job_seconds, calls):
    worker = Worker(client, total_concurrency=1, grace_seconds=0, dead_letter_queue="dead")

    @worker.handler(QUEUE)
    async def transcode() -> None:
        await asyncio.sleep(job_seconds)

    @worker.handler("partner")
    async def call() -> None:
        calls.append(asyncio.get_running_loop().time())

    await client.queue("partner").define(rate_limit=1, rate_seconds=12)
    return worker


@pytest.mark.sweep
@pytest.mark.parametrize(("job_seconds", "calls_min"), [(3, 6), (10, 4), (30, 3)])
@with_memory_node
async def test_a_rate_limited_queue_gets_its_turns_beside_long_jobs(client, job_seconds, calls_min):
    calls = []
    await enqueued(client, *range(50))
    async with at_work(await worker_beside_long_jobs(client, job_seconds, calls)):
        await asyncio.sleep(1)
        await client.queue("partner").enqueue_many([NewMessage(body=number) for number in range(20)])
        await asyncio.sleep(100)
    assert len(calls) >= calls_min
    assert all(later - earlier > 11 for earlier, later in pairwise(calls))
    assert (await client.stats("partner"))["totals"]["released"] <= 1


@with_memory_node
async def test_a_busy_worker_leaves_a_rate_limited_message_to_others(client):
    async with at_work(await worker_beside_long_jobs(client, 600, [])):
        await asyncio.sleep(1)
        await enqueued(client, 1)
        await asyncio.sleep(1)
        await client.queue("partner").enqueue(7)
        await asyncio.sleep(1)
        assert (await client.stats("partner"))["ready"] == 1


@pytest.mark.sweep
@pytest.mark.parametrize("hangs", [False, True])
@with_memory_node
async def test_a_rate_limited_queue_that_is_empty_or_silent_costs_the_others_little(client, hangs, monkeypatch):
    calls = []
    requests = []

    async def lease(queue, real=client.lease, **options):
        if queue == "partner":
            requests.append(options["wait_seconds"])
            await asyncio.sleep(600 * hangs)
        return await real(queue, **options)

    await enqueued(client, *range(100))
    async with at_work(await worker_beside_long_jobs(client, 1, calls)):
        await asyncio.sleep(2.3)
        await client.queue("partner").enqueue(7)
        await asyncio.sleep(15)
        assert len(calls) == (await client.stats("partner"))["totals"]["released"] == 1
        monkeypatch.setattr(client, "lease", lease)
        await asyncio.sleep(40)
        assert (await client.stats(QUEUE))["totals"]["acked"] >= 52
        assert len(requests) <= 41  # one for each job of the other queue
        await asyncio.sleep(100)
        assert hangs or requests[-1] == 9  # the worker has become idle


@pytest.mark.sweep
@pytest.mark.parametrize("last_failure", ["crash", "nack"])
@with_memory_node
async def test_releases_neither_make_a_suspect_nor_hide_the_last_crash(client, last_failure, caplog):
    await client.queue(QUEUE).define(dead_letter_queue="dead", max_failures=2)
    await enqueued(client, 1)
    await crash(client, 1)
    if last_failure == "nack":
        [other] = await client.lease(QUEUE)
        await client.ack(QUEUE, [other.receipt])
        await enqueued(client, 1)
        [message] = await client.lease(QUEUE)
        await client.nack(QUEUE, [message.receipt], delay_seconds=0, reason="ConnectionError")
    for _ in range(12):
        [message] = await client.lease(QUEUE)
        await client.release(QUEUE, [message.receipt])
    worker = Worker(client)

    @worker.handler(QUEUE)
    async def fail() -> None:
        raise ConnectionError

    await drain(worker)
    assert await dead_bodies(client) == [1]
    assert ("may crash workers" in caplog.text) == (last_failure == "crash")
