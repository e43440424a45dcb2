"""A message that a worker releases for lack of a slot is no worse off. The simulation searches for more such cases."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from raftq import NewMessage, Worker
from tests.worker.helpers import QUEUE, at_work, enqueued
from tests.worker.memory_worker import with_memory_node

pytestmark = pytest.mark.sweep

RATES = {
    "rate": {"rate_limit": 1, "rate_seconds": 6},
    "group rate": {"group_rate_limit": 1, "rate_seconds": 6, "max_leased_per_group": 1},
}
LIMITS = RATES | {"max_leased": {"max_leased": 1}}
BUSY = "busy"


def shared_worker(client, on_start, job_seconds=0.0, grace_seconds=0, **options):
    """Return a worker with one slot. A message of BUSY takes the slot for as many seconds as its body says."""
    worker = Worker(client, total_concurrency=1, grace_seconds=grace_seconds, dead_letter_queue="dead")

    @worker.handler(QUEUE, **options)
    async def work(number: int) -> None:
        on_start(number)
        await asyncio.sleep(job_seconds)

    @worker.handler(BUSY)
    async def sleep(seconds: float) -> None:
        await asyncio.sleep(seconds)

    return worker


async def enqueue_in_a_group(client, count):
    await client.enqueue(QUEUE, [NewMessage(body=number, group="ada") for number in range(count)])


async def released(client):
    return (await client.stats(QUEUE))["totals"]["released"]


def delay(client, monkeypatch, verb, seconds):
    """Let the requests with this verb take longer to reach the node."""

    async def send(exchange, *arguments, real=client._transport.send):
        if exchange.url.endswith(f"/{QUEUE}/{verb}"):
            await asyncio.sleep(seconds)
        return await real(exchange, *arguments)

    monkeypatch.setattr(client._transport, "send", send)


@pytest.mark.parametrize("rate", RATES)
@pytest.mark.parametrize("gap_seconds", [0.1, 0.3, 1])
@with_memory_node
async def test_a_rate_is_not_used_up_by_a_worker_that_is_idle_now_and_then(client, rate, gap_seconds):
    started = []
    await client.queue(QUEUE).define(**RATES[rate])
    async with at_work(shared_worker(client, started.append)):
        for wave in range(10):
            await client.queue(BUSY).enqueue(7)
            await asyncio.sleep(1)
            if wave == 0:
                await enqueue_in_a_group(client, 50)
            await asyncio.sleep(6 + gap_seconds)
        assert len(started) >= 9
        assert await released(client) == 1


@with_memory_node
async def test_busy_workers_do_not_take_turns_at_wasting_a_rate(client):
    started = []
    await client.queue(QUEUE).define(**RATES["rate"])
    await client.queue(BUSY).enqueue_many([NewMessage(body=5 + number % 7 * 1.1) for number in range(80)])
    async with AsyncExitStack() as stack:
        for _ in range(4):
            await stack.enter_async_context(at_work(shared_worker(client, started.append)))
        await asyncio.sleep(1)
        await enqueue_in_a_group(client, 50)
        await asyncio.sleep(120)
        assert len(started) >= 12
        assert await released(client) <= 4


@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("job_seconds", [0.05, 1])
@with_memory_node
async def test_workers_take_turns_at_a_queue_with_a_limit(client, limit, job_seconds):
    jobs = Counter()
    await client.queue(QUEUE).define(**LIMITS[limit])
    async with AsyncExitStack() as stack:
        for name in "abc":
            worker = shared_worker(client, lambda _, name=name: jobs.update(name), job_seconds)
            await stack.enter_async_context(at_work(worker))
        await asyncio.sleep(1)
        await enqueue_in_a_group(client, 30)
        while jobs.total() < 30:
            await asyncio.sleep(1)
    assert min(jobs[name] for name in "abc") >= 7, jobs


@pytest.mark.parametrize("limit", LIMITS)
@with_memory_node
async def test_an_idle_worker_polls_a_queue_with_a_limit_as_rarely_as_any_other(client, limit, monkeypatch):
    started = []
    requests = Counter()

    async def lease(queue, real=client.lease, **options):
        requests[queue] += 1
        return await real(queue, **options)

    await client.queue(QUEUE).define(**LIMITS[limit])
    async with at_work(shared_worker(client, started.append)):
        await client.queue(BUSY).enqueue(3)
        await asyncio.sleep(1)
        await enqueue_in_a_group(client, 1)
        await asyncio.sleep(30)
        assert started == [0]
        monkeypatch.setattr(client, "lease", lease)
        await asyncio.sleep(90)
        assert requests[QUEUE] == requests[BUSY] == 10


@pytest.mark.parametrize("prefetch", [None, 0, 3, 50])
@pytest.mark.parametrize("busy_seconds", [0.65, 1, 5])
@with_memory_node
async def test_jobs_start_in_order_after_a_release(client, prefetch, busy_seconds, monkeypatch):
    started = []
    delay(client, monkeypatch, "release", 0.2)
    async with at_work(shared_worker(client, started.append, 0.001, prefetch=prefetch)):
        await enqueued(client, *range(100))
        await asyncio.sleep(0.4)
        await client.queue(BUSY).enqueue(busy_seconds)
        await asyncio.sleep(0.1)
        await enqueued(client, *range(100, 105))
        await asyncio.sleep(0.55)
        await enqueued(client, 105)
        await asyncio.sleep(10)
    assert started == list(range(106))
    assert 1 <= await released(client) <= 12


@with_memory_node
async def test_a_fixed_prefetch_is_not_leased_in_a_circle_beside_slow_jobs(client):
    started = []
    await enqueued(client, *range(200))
    async with at_work(shared_worker(client, started.append, 1, prefetch=50)):
        await asyncio.sleep(30)
        assert len(started) >= 29
        assert await released(client) == 0


@pytest.mark.parametrize("has_backlog", [False, True])
@with_memory_node
async def test_prefetched_messages_return_while_another_queue_has_the_slots(client, has_backlog):
    started = []
    async with at_work(shared_worker(client, started.append, 0.01, prefetch=5)):
        await enqueued(client, *range(500 if has_backlog else 1))
        await asyncio.sleep(1)
        await client.queue(BUSY).enqueue(1000)
        await asyncio.sleep(1)
        await enqueued(client, 500, 501, 502)
        await asyncio.sleep(10)
        assert started
        assert (await client.stats(QUEUE))["leased"] == 0


@with_memory_node
async def test_a_fixed_prefetch_bounds_the_messages_of_quick_jobs(client, monkeypatch):
    sizes = []

    async def lease(queue, real=client.lease, **options):
        sizes.append(options["max"])
        return await real(queue, **options)

    monkeypatch.setattr(client, "lease", lease)
    await enqueued(client, *range(300))
    async with at_work(shared_worker(client, lambda _: None, 0.001, prefetch=8)):
        await asyncio.sleep(5)
    assert 4 <= max(sizes) <= 9  # one more for the waiting task


@pytest.mark.parametrize("rate", RATES)
@pytest.mark.parametrize("period_seconds", [20, 60])
@with_memory_node
async def test_a_rate_is_not_used_up_beside_a_job_with_the_same_period(client, rate, period_seconds):
    started = []
    await client.queue(QUEUE).define(**RATES[rate] | {"rate_seconds": period_seconds})
    async with at_work(shared_worker(client, started.append)):
        await asyncio.sleep(1)
        for wave in range(8):
            await client.queue(BUSY).enqueue(10)
            await asyncio.sleep(1)
            if wave == 0:
                await enqueue_in_a_group(client, 20)
            await asyncio.sleep(period_seconds - 1)
        assert len(started) >= 6
        assert await released(client) == 1


@with_memory_node
async def test_workers_do_not_take_turns_at_wasting_a_rate(client):
    workers = 4
    started = []
    await client.queue(QUEUE).define(rate_limit=1, rate_seconds=60)
    async with AsyncExitStack() as stack:
        for _ in range(workers):
            await stack.enter_async_context(at_work(shared_worker(client, started.append)))
        await asyncio.sleep(1)
        for wave in range(20):
            for _ in range(workers):
                await client.queue(BUSY).enqueue(10)
            await asyncio.sleep(1)
            if wave == 0:
                await enqueued(client, *range(30))
            await asyncio.sleep(59)
        assert len(started) >= 12


async def waste_a_lease(client, rate_seconds):
    """Make the worker release the only message that the rate allows, and let the worker become idle."""
    await client.queue(QUEUE).define(rate_limit=1, rate_seconds=rate_seconds)
    await client.queue(BUSY).enqueue(3)
    await asyncio.sleep(1)
    await enqueued(client, 1)
    await asyncio.sleep(30)
    assert await released(client) == 1


@pytest.mark.parametrize("has_message", [False, True])
@with_memory_node
async def test_a_wasted_lease_causes_no_more_polls_and_long_polls_resume(client, has_message, monkeypatch):
    waits = []

    async def lease(queue, real=client.lease, **options):
        if queue == QUEUE:
            waits.append(options["wait_seconds"])
        return await real(queue, **options)

    async with at_work(shared_worker(client, lambda _: None)):
        await waste_a_lease(client, rate_seconds=200)
        if not has_message:
            await client.queue(QUEUE).purge()
        monkeypatch.setattr(client, "lease", lease)
        await asyncio.sleep(90)
        assert waits == [0] * 10
        await asyncio.sleep(110)
        if not has_message:
            await enqueued(client, 2)
            await asyncio.sleep(20)
        assert waits[-1] == 9


@with_memory_node
async def test_a_worker_stops_at_once_between_two_polls(client):
    worker = shared_worker(client, lambda _: None, grace_seconds=30)
    running = asyncio.create_task(worker.run(signals=False))
    await waste_a_lease(client, rate_seconds=200)
    worker.stop()
    await asyncio.sleep(0.1)  # of virtual time
    assert running.done()


@with_memory_node
async def test_a_refused_release_is_logged(client, monkeypatch, caplog):
    async def send(exchange, *arguments, real=client._transport.send):
        if exchange.url.endswith(f"/{QUEUE}/release"):
            exchange = exchange._replace(body=b"invalid")
        return await real(exchange, *arguments)

    monkeypatch.setattr(client._transport, "send", send)
    async with at_work(shared_worker(client, lambda _: None)):
        await client.queue(BUSY).enqueue(10)
        await asyncio.sleep(1)
        await enqueued(client, 1)
        await asyncio.sleep(2)
        assert await released(client) == 0
    assert f"of {QUEUE} may come again" in caplog.text
