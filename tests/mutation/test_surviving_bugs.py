"""Each of these tests fails with a planted bug that all other quick tests have missed."""

import asyncio

import pytest
from kombu import Queue
from msgspec.structs import replace

from raftq import AsyncClient, Busy, NewMessage, Worker
from raftq.worker.concurrency_limit import ConcurrencyLimit
from raftq.worker.processes import pool
from tests.celery.conftest import node, site  # noqa: F401 - fixtures
from tests.worker.memory_worker import drain, with_memory_node
from tests.worker.virtual_time import until

pytestmark = pytest.mark.sweep


@with_memory_node
async def test_a_result_survives_a_busy_leader(client, monkeypatch):
    worker = Worker(client)
    refusals = [Busy(429, {})]

    def refuse_once(delivery, verb, *arguments, settle=client.leases.settle):
        if verb == "ack" and refusals:
            raise refusals.pop()
        return settle(delivery, verb, *arguments)

    @worker.handler("jobs", result_seconds=600)
    async def double(number: int) -> int:
        return 2 * number

    monkeypatch.setattr(client.leases, "settle", refuse_once)
    message = await client.queue("jobs").enqueue(21)
    await drain(worker)
    assert not refusals
    assert (await client.job("jobs", message.id)).result == 42


@with_memory_node
async def test_queues_are_not_empty_if_a_message_moves_between_two_reads(client, monkeypatch):
    worker = Worker(client)
    handled = []

    async def handle(text: str) -> None:
        handled.append(text)

    async def move_before_reading(queue, stats=client.stats):
        if queue == "b" and held:
            await client.enqueue("a", [NewMessage(body="moved", delay_seconds=1)])
            await client.ack("b", [held.pop().receipt])
        return await stats(queue)

    worker.handler("a")(handle)
    worker.handler("b")(handle)
    await client.queue("b").enqueue("with another worker")
    held = await client.lease("b")
    monkeypatch.setattr(client, "stats", move_before_reading)
    await drain(worker)
    assert handled == ["moved"]


def test_another_task_with_a_reused_id_does_not_count_as_running(site, monkeypatch):  # noqa: F811
    """A cluster that was restored from a backup may use an id again."""

    async def lease_with_one_id(*arguments, lease=AsyncClient.lease, **options):
        return [replace(message, id="1-0-1") for message in await lease(*arguments, **options)]

    monkeypatch.setattr(AsyncClient, "lease", lease_with_one_id)
    app = site.app()
    held = []
    with app.connection() as connection, connection.Consumer([Queue("celery")], on_message=held.append):
        for name in "before", "after":
            app.send_task(name)
            connection.drain_events(timeout=120)
    assert [message.headers["task"] for message in held] == ["before", "after"]


@with_memory_node
async def test_receipts_from_before_a_purge_do_not_fail_concurrent_acks(client):
    async def lease_four():
        await client.enqueue("jobs", [NewMessage(body=number) for number in range(4)])
        return [(await client.lease("jobs"))[0].receipt for _ in range(4)]

    receipts = await lease_four()
    await client.purge_queue("jobs")
    receipts += await lease_four()
    responses = await asyncio.gather(*(client.ack("jobs", [receipt]) for receipt in receipts))
    assert [result.status for [result] in responses] == ["gone"] * 4 + ["done"] * 4


@with_memory_node
async def test_a_successor_starts_only_after_the_old_process_has_exited(client, monkeypatch):
    events = []

    class Process:
        is_usable = is_alive = True
        has_broken_connection = False

        def __init__(self, *_): ...

        def announce_stop(self): ...

        async def run(self, *_): ...

        async def start(self, *_):
            events.append("started")

        async def close(self):
            await asyncio.sleep(1)
            events.append("exited")

    monkeypatch.setattr(pool, "ChildProcess", Process)
    monkeypatch.setattr(pool.WorkerLocation, "of", lambda _worker: None)
    settings = pool.PoolSettings(processes=1, max_jobs=1, max_memory_bytes=None, grace_seconds=5, cleanup=None)
    processes = pool.ProcessPool(None, None, {"job": None}, settings, ConcurrencyLimit(0), asyncio.Event(), print)
    await processes.start()
    await processes.call("job", None, None)
    await until(lambda: len(events) == 3)
    assert events == ["started", "exited", "started"]
    await processes.stop_processes()
