"""A coroutine that ignores its cancellation is abandoned: it holds neither its message nor its slot, and does not block
the shutdown of the worker.
"""

import asyncio
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from raftq.client.client import AsyncClient
from raftq.client.consuming.delivery import Delivery
from raftq.client.errors import LeaseLost
from raftq.client.sync import SyncDelivery
from raftq.worker.threads import thread_pool
from raftq.worker.worker import Worker
from raftq.worker.worker_loop import WorkerLoop
from tests.client.fake_nodes import Node
from tests.support.waiting import until
from tests.worker.helpers import QUEUE, at_work, ended, enqueued


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(thread_pool, "CLEAN_UP_SECONDS", 0.05)


async def ignoring(free: asyncio.Event) -> None:
    """Return when `free` is set, and not when the task is cancelled."""
    while not free.is_set():
        with suppress(BaseException):
            await free.wait()


@pytest.mark.sweep
async def test_after_its_timeout_the_message_has_failed_and_the_next_one_gets_its_place(
    client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    worker, free, seen, late = Worker(client, concurrency=1), asyncio.Event(), [], []

    # A timeout within the worker's short wait of 0.1 s can pass before the function starts.
    @worker.handler(QUEUE, timeout_seconds=0.15, retries=0, dead_letter_queue="dead")
    async def pay(delivery: Delivery) -> None:
        seen.append(delivery.body)
        if delivery.body == "deaf":
            await ignoring(free)
            try:
                await delivery.ack()
            except LeaseLost as error:
                late.append(error)

    await enqueued(client, "deaf", "next")
    async with asyncio.timeout(90):
        await worker.run(signals=False, until_empty=True)
        free.set()
        await until(lambda: late)
    assert seen == ["deaf", "next"]
    assert worker.counts.ended == {(QUEUE, "rejected"): 1, (QUEUE, "acked"): 1}
    assert "abandoned pay, which keeps running after its cancellation" in caplog.text
    assert "failed: TimeoutError: it took longer than timeout_seconds=0.15" in caplog.text


@pytest.mark.sweep
@pytest.mark.parametrize("stops", [1, 2])
async def test_the_worker_ends_after_its_grace_or_a_second_stop(client: AsyncClient, stops: int) -> None:
    worker, free = Worker(client, grace_seconds=0.05 if stops == 1 else 1000), asyncio.Event()

    @worker.handler(QUEUE)
    async def work(delivery: Delivery) -> None:
        async with delivery:
            await ignoring(free)

    await enqueued(client, 1)
    async with asyncio.timeout(90), at_work(worker) as running:
        await until(lambda: worker.counts.in_hand[QUEUE])
        for _ in range(stops):
            worker.stop()
        await running
    free.set()
    await client.leases.close()
    assert [message.failures for message in (await client.peek(QUEUE)).messages] == [0]
    assert worker.counts.ended == {(QUEUE, "released"): 1}


async def test_the_message_of_an_abandoned_thread_with_its_own_block_is_released(client: AsyncClient) -> None:
    worker, begun, free, left = Worker(client), threading.Event(), threading.Event(), threading.Event()

    @worker.handler(QUEUE)
    def work(delivery: SyncDelivery) -> None:
        try:
            with delivery:
                begun.set()
                free.wait()
        finally:
            left.set()

    await enqueued(client, 1)
    async with asyncio.timeout(90), at_work(worker) as running:
        await until(begun.is_set)
        worker.stop()
        worker.stop()
        await running
    await client.leases.close()
    stats = await client.stats(QUEUE)
    free.set()
    await asyncio.to_thread(left.wait)
    assert (stats["ready"], stats["leased"], worker.counts.ended) == (1, 0, {(QUEUE, "released"): 1})


def test_an_abandoned_thread_learns_that_its_worker_has_ended() -> None:
    async def loop_of_a_worker() -> WorkerLoop:
        return WorkerLoop(30)

    loop = asyncio.run(loop_of_a_worker())
    with pytest.raises(RuntimeError, match="the worker has ended"):
        loop.run(asyncio.sleep(0))


@pytest.mark.sweep
async def test_a_cancelled_message_gives_its_place_to_the_next_one(node: Node, client: AsyncClient) -> None:
    worker, free, seen = Worker(client, concurrency=1), asyncio.Event(), list[Delivery]()

    @worker.handler(QUEUE, lease_seconds=1)
    async def work(delivery: Delivery) -> None:
        seen.append(delivery)
        if len(seen) == 1:
            await ignoring(free)

    await enqueued(client, 1, 2)
    async with asyncio.timeout(90), at_work(worker):
        await until(lambda: seen)
        await client.cancel_message(QUEUE, seen[0].id)
        await until(lambda: worker.counts.ended[QUEUE, "acked"])
    free.set()
    assert worker.counts.ended[QUEUE, "lost"] == 1


async def test_a_worker_stops_while_on_start_ignores_it(client: AsyncClient) -> None:
    worker, begun, free = Worker(client), asyncio.Event(), asyncio.Event()
    worker.handler(QUEUE)(lambda _: None)

    @worker.on_start
    async def connect() -> None:
        begun.set()
        await ignoring(free)

    async with asyncio.timeout(90), at_work(worker):
        await begun.wait()
    free.set()


@pytest.mark.slow
async def test_a_program_ends_although_the_coroutine_never_does(
    client: AsyncClient, node: Node, tmp_path: Path
) -> None:
    program = """
from raftq.worker.threads import thread_pool
from raftq.worker.worker_loop import WorkerLoop

async def ask():
    await asyncio.sleep(0.001)
    raise OSError

@worker.handler("deaf", timeout_seconds=0.01, retries=0, dead_letter_queue="dead")
async def deaf(body: int) -> None:
    while True:
        try:
            await ask()
        except:
            pass

thread_pool.CLEAN_UP_SECONDS = 0.01
asyncio.run(worker.run(until_empty=True, queues=["deaf"]))
print("end")
"""
    await client.queue("deaf").enqueue(1)
    assert await ended(tmp_path, node, program) == (0, "end\n")
