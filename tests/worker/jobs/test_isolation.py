"""A lone attempt counts only if it was alone, and the waits around it are bounded."""

import asyncio
import threading
from collections import Counter

import pytest

from raftq import AsyncClient, Delivery, Unavailable, Worker
from raftq.worker.jobs import isolation
from tests.client.memory_node import URL, MemoryNode
from tests.support.waiting import until as eventually
from tests.worker.failures.poison_helpers import crash
from tests.worker.helpers import QUEUE, at_work, enqueued
from tests.worker.memory_worker import dead_bodies, with_memory_node
from tests.worker.virtual_time import now, until


async def add_suspect(client, max_failures=20):
    await client.define_queue(QUEUE, {"dead_letter_queue": "dead", "max_failures": max_failures})
    await enqueued(client, "suspect")
    await crash(client, 1)


@pytest.mark.sweep
@pytest.mark.parametrize("is_bulk", [False, True])
@pytest.mark.parametrize("max_failures", [2, 20], ids=["released for the wait", "held"])
@with_memory_node
async def test_a_suspect_never_runs_beside_a_long_job_and_others_run_between_its_waits(
    client, caplog, max_failures, is_bulk
):
    worker, began, failures = Worker(client, retries=0), {}, []

    @worker.handler("videos")
    async def convert(seconds: int) -> None:
        began[seconds] = now()
        await asyncio.sleep(seconds)

    async def one(delivery: Delivery) -> None:
        began["suspect"] = now()
        failures.append(delivery.failures)

    async def many(_bodies: list[str], deliveries: list[Delivery]) -> None:
        await one(*deliveries)

    worker.bulk_handler(QUEUE, size=2)(many) if is_bulk else worker.handler(QUEUE)(one)
    await add_suspect(client, max_failures)
    await client.pause(QUEUE)
    await client.queue("videos").enqueue(500)
    async with at_work(worker):
        await until(lambda: began)
        await client.resume(QUEUE)
        await client.queue("videos").enqueue(1, delay_seconds=10)
        await client.queue("videos").enqueue(2, delay_seconds=400)
        await asyncio.sleep(70)
        assert (await client.stats(QUEUE))["delayed"] == 1
        await asyncio.sleep(440)
    assert 60 < began[1] < 65
    assert 500 < began["suspect"] <= began[2] < 505
    assert (failures, await dead_bodies(client)) == ([1], [])
    assert sum("leases nothing until they have finished" in line for line in caplog.messages) == 1


@with_memory_node
async def test_a_stopping_worker_releases_a_waiting_suspect_at_once(client):
    worker = Worker(client, retries=0, grace_seconds=50)

    @worker.handler("videos")
    @worker.handler(QUEUE)
    async def convert() -> None:
        await client.resume(QUEUE)
        await asyncio.sleep(40)

    await add_suspect(client)
    await client.pause(QUEUE)
    await client.queue("videos").enqueue(1)
    async with at_work(worker):
        await asyncio.sleep(5)
        assert (await client.stats(QUEUE))["leased"] == 1
        worker.stop()
        await asyncio.sleep(1)
        assert (await client.stats(QUEUE))["ready"] == 1


@with_memory_node
async def test_a_lone_attempt_without_a_settlement_stops_other_clusters_briefly_and_its_own_for_minutes(
    client, monkeypatch
):
    far = AsyncClient(URL, transport=MemoryNode())
    worker, began, send_request = Worker(client, retries=0), {}, far._send

    async def lose_the_queue(queue, verb, fields, request):
        if queue == QUEUE and began:
            await asyncio.sleep(30)
            raise Unavailable("no leader")
        return await send_request(queue, verb, fields, request)

    @worker.handler(QUEUE)
    @worker.handler("near")
    @worker.handler("far")
    async def work(delivery: Delivery) -> None:
        began[delivery.queue] = now()
        if delivery.queue == QUEUE:
            await client.queue("near").enqueue(1)
            await far.queue("far").enqueue(1)

    worker._bindings[:] = [each if each.queue == "near" else each._replace(client=far) for each in worker._bindings]
    await add_suspect(far)
    monkeypatch.setattr(far, "_send", lose_the_queue)
    async with far, at_work(worker):
        await asyncio.sleep(310)
    assert 10 <= began["near"] - began[QUEUE] < 13
    assert 300 <= began["far"] - began[QUEUE] < 304


@pytest.mark.sweep
@pytest.mark.parametrize("thread", ["none", "of a handler", "of a job's executor call", "of the program"])
async def test_an_attempt_beside_an_abandoned_thread_is_not_recorded_as_alone(node, client, monkeypatch, thread):
    monkeypatch.setattr(isolation, "ABANDONED_WAIT_SECONDS", 0.0)
    worker, entered, free = Worker(client, retries=0, dead_letter_queue="dead"), threading.Event(), threading.Event()
    fields_sent, send_request = Counter(), client._send

    async def count_fields(queue, verb, fields, request):
        fields_sent.update(list(fields))
        return await send_request(queue, verb, fields, request)

    def convert() -> None:
        entered.set()
        free.wait()

    async def convert_in_executor() -> None:
        call = asyncio.get_running_loop().run_in_executor(None, convert)
        entered.wait()
        await (asyncio.Event().wait() if thread == "of the program" else call)

    worker.handler("videos", timeout_seconds=0.01)(convert if thread == "of a handler" else convert_in_executor)

    @worker.handler(QUEUE)
    async def send() -> None: ...

    monkeypatch.setattr(client, "_send", count_fields)
    await enqueued(client, "suspect")
    await client.lease(QUEUE)
    node.replica.later(31)
    await client.pause(QUEUE)
    try:
        async with at_work(worker):
            while thread != "none" and not entered.is_set():  # on a slow machine, a job may time out before it starts
                ended = worker.counts.ended.total()
                await client.queue("videos").enqueue(1)
                await eventually(lambda ended=ended: worker.counts.ended.total() > ended)
            await client.resume(QUEUE)
            await eventually(lambda: worker.counts.ended[QUEUE, "acked"])
    finally:
        free.set()
    assert fields_sent["expiry_reason"] == (thread in ("none", "of the program"))


@pytest.mark.sweep
@pytest.mark.parametrize("max_failures", [2, 20], ids=["released for the wait", "held"])
@with_memory_node
async def test_a_job_that_waits_for_the_suspect_does_not_stop_the_worker_forever(client, monkeypatch, max_failures):
    monkeypatch.setattr(isolation, "LAST_ROUND_SECONDS", 100)
    monkeypatch.setattr(isolation, "record_lone_attempt", None)  # it did not run alone
    worker, has_child_run = Worker(client, retries=0), asyncio.Event()

    @worker.handler("parents")
    async def parent() -> None:
        await client.resume(QUEUE)
        await has_child_run.wait()

    @worker.handler(QUEUE)
    async def child() -> None:
        has_child_run.set()

    await add_suspect(client, max_failures)
    await client.pause(QUEUE)
    await client.queue("parents").enqueue(1)
    async with at_work(worker), asyncio.timeout(1000):
        await has_child_run.wait()


@pytest.mark.sweep
@pytest.mark.parametrize("queue", [QUEUE, "children"])
@pytest.mark.parametrize("max_failures", [2, 20], ids=["released for the wait", "held"])
@with_memory_node
async def test_a_suspect_that_waits_for_a_job_does_not_stop_the_worker_forever(
    client, monkeypatch, max_failures, queue
):
    monkeypatch.setattr(isolation, "ALONE_SECONDS", 100)
    worker, began, suspects = Worker(client, retries=0), {}, []

    async def job(delivery: Delivery) -> None:
        began[delivery.body] = now()
        if delivery.body == "earlier":
            await client.resume(QUEUE)
            await asyncio.sleep(10)
        elif delivery.body == "suspect":
            suspects.append(delivery)
            await client.queue(queue).enqueue("child")
            await asyncio.Event().wait()

    worker.handler(QUEUE)(job)
    worker.handler("children")(job)
    await add_suspect(client, max_failures)
    await client.pause(QUEUE)
    await client.queue("children").enqueue("earlier")
    async with at_work(worker), asyncio.timeout(1000):
        await until(lambda: "child" in began)
        assert began["child"] >= began["suspect"] + 100
        await client.pause(QUEUE)
        await client.extend(QUEUE, [suspects[0].receipt], lease_seconds=0.001)  # as if the child had crashed
        await asyncio.sleep(1)
        [suspect] = (await client.peek("dead" if max_failures == 2 else QUEUE)).messages
        assert "beside other jobs" in str(suspect)
