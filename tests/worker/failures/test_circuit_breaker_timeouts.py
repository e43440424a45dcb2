"""Timeouts open a circuit breaker before they use up the retries of good messages."""

import asyncio
import threading

import pytest

from raftq import Worker
from tests.support.waiting import until as eventually
from tests.worker.helpers import QUEUE, at_work, enqueued
from tests.worker.memory_worker import dead_bodies, drain, with_memory_node

pytestmark = pytest.mark.sweep

OPTIONS = {"retries": 1, "dead_letter_queue": "dead", "circuit_breaker_seconds": 3600}


@pytest.mark.parametrize("is_bulk", [False, True])
@pytest.mark.parametrize(
    "settings", [{"max_leased": 1}, {"rate_limit": 1}, {"rate_limit": 2, "rate_seconds": 10}], ids=str
)
@with_memory_node
async def test_the_limits_of_a_queue_do_not_keep_the_breaker_closed(client, settings, is_bulk):
    worker, calls = Worker(client, timeout_seconds=2, **OPTIONS), []

    async def sync(body: list):
        calls.append(body)
        if len(calls) < 10:
            await asyncio.Event().wait()

    (worker.bulk_handler(QUEUE, size=2) if is_bulk else worker.handler(QUEUE))(sync)
    await client.queue(QUEUE).define(**settings)
    await enqueued(client, *([number] for number in range(10)))
    await drain(worker)
    assert await dead_bodies(client) == []


async def test_a_list_that_times_out_in_a_thread_opens_the_breaker(client, caplog):
    worker, has_recovered = Worker(client, timeout_seconds=0.05, **OPTIONS), threading.Event()

    @worker.bulk_handler(QUEUE, size=8)
    def store(rows: list[int]) -> None:
        has_recovered.wait()

    await enqueued(client, *range(8))
    async with at_work(worker):
        try:
            await eventually(lambda: worker.counts.ended.total() >= 8)
        finally:
            has_recovered.set()
    assert "is open: 5 messages in a row have failed" in caplog.text
