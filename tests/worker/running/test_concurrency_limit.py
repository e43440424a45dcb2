"""Handlers that share a limit: `Worker(total_concurrency=...)`."""

import asyncio

import pytest

from raftq.client.client import AsyncClient
from raftq.client.consuming.delivery import Delivery
from raftq.client.models import NewMessage
from raftq.worker import concurrency_limit
from raftq.worker.concurrency_limit import ConcurrencyLimit
from raftq.worker.worker import Worker
from tests.support.waiting import until
from tests.worker.helpers import QUEUE, at_work, enqueued

QUEUES = ["a", "b", "c", "d"]


@pytest.mark.sweep
async def test_handlers_take_turns_and_other_messages_stay_ready(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(concurrency_limit, "MESSAGE_WAIT_SECONDS", 90.0)  # no queue is empty
    worker, begun, free = Worker(client, total_concurrency=2), list[str](), asyncio.Semaphore(0)

    async def work(delivery: Delivery) -> None:
        begun.append(delivery.queue)
        await free.acquire()

    for queue in QUEUES:
        worker.handler(queue, prefetch=0)(work)
        await client.enqueue(queue, [NewMessage(body=number) for number in range(3)])
    async with at_work(worker):
        for count in range(2, 10):
            await until(lambda count=count: len(begun) == count)
            stats = [await client.stats(queue) for queue in QUEUES]
            assert sum(found["ready"] for found in stats) == 3 * len(QUEUES) - count
            free.release()
        for _ in QUEUES:
            free.release()
    assert sorted(begun[:4]) == sorted(begun[4:8]) == QUEUES
    assert sum(found["totals"]["released"] for found in stats) == 0


async def test_a_message_that_finds_no_place_returns_to_its_queue(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(concurrency_limit, "MESSAGE_WAIT_SECONDS", 0.001)
    monkeypatch.setattr(concurrency_limit, "SLOT_WAIT_SECONDS", 0.001)
    worker, seen, free = Worker(client, total_concurrency=1), list[str](), asyncio.Event()

    @worker.handler("long")
    @worker.handler(QUEUE)
    async def work(delivery: Delivery) -> None:
        seen.append(delivery.queue)
        await free.wait()

    await client.define_queue(QUEUE)
    await client.define_queue("long")
    async with at_work(worker):
        while len([one for one in await client.consumers(QUEUE) if one.waiting]) < 1:
            await asyncio.sleep(0.001)
        await client.queue("long").enqueue(1)
        await until(lambda: seen)
        await enqueued(client, 1)
        while not (await client.stats(QUEUE))["totals"]["released"]:
            await asyncio.sleep(0.001)
        assert (await client.stats(QUEUE))["ready"] == 1
        free.set()
        await until(lambda: len(seen) == 2)
    assert (await client.stats(QUEUE))["totals"]["acked"] == 1


async def test_a_place_that_a_cancelled_task_got_goes_to_the_next_one() -> None:
    shared = ConcurrencyLimit(1)
    assert await shared.try_acquire()
    first, second, third = [asyncio.create_task(shared.try_acquire()) for _ in range(3)]
    await asyncio.sleep(0)
    second.cancel()  # while it waits
    shared.release()
    third.cancel()  # when it has got the place
    assert await first


async def test_a_slot_that_is_removed_while_in_use_is_not_handed_on() -> None:
    limit = ConcurrencyLimit(1)
    await limit.acquire()
    limit.remove_slot()
    waiting = asyncio.create_task(limit.acquire())
    await asyncio.sleep(0)
    limit.release()
    await asyncio.sleep(0)
    assert not waiting.done()
    limit.release()  # adds a slot
    await waiting
