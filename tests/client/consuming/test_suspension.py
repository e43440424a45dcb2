"""A lease is judged by a clock that includes the time for which the machine was suspended."""

import asyncio
import importlib.util
import sys
import time
from contextlib import suppress

import pytest

from raftq import LeaseLost, Worker
from raftq.client.consuming import leases, suspension
from raftq.client.consuming.delivery import lease_of
from tests.client.memory_node import MemoryNode
from tests.worker.helpers import QUEUE, enqueued
from tests.worker.memory_worker import drain, with_memory_node
from tests.worker.virtual_time import now


@pytest.fixture
def suspend(monkeypatch):
    total = [suspension.suspended_seconds()]
    monkeypatch.setattr(leases, "suspended_seconds", lambda: sum(total))
    return total.append


@pytest.mark.parametrize("platform", ["linux", "darwin"])
def test_the_suspension_is_the_difference_of_two_clocks(monkeypatch, platform):
    readings = {"CLOCK_BOOTTIME": 100.0, "CLOCK_MONOTONIC": 40.0}
    if platform == "darwin":  # there, CLOCK_MONOTONIC includes suspensions, but its rate is adjusted
        readings = {"CLOCK_MONOTONIC_RAW": 100.0, "CLOCK_UPTIME_RAW": 40.0, "CLOCK_MONOTONIC": 101.0}
    module = importlib.util.module_from_spec(suspension.__spec__)
    with monkeypatch.context() as patch:
        for name in readings:
            patch.setattr(time, name, name, raising=False)
        patch.setattr(sys, "platform", platform)
        patch.setattr(time, "clock_gettime", readings.__getitem__)
        suspension.__spec__.loader.exec_module(module)
    assert module.suspended_seconds() == 60


@pytest.mark.parametrize(("seconds", "ran"), [(3600, [0, 1]), (5, [0, 1, 2, 3, 4, 5])])
@with_memory_node
async def test_prefetched_messages_whose_leases_ended_in_a_suspension_do_not_run(client, suspend, seconds, ran):
    seen = []
    await enqueued(client, *range(6))
    async with client.queue(QUEUE).consume(prefetch=10) as consumer:
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                async for delivery in consumer:
                    seen.append(delivery.body)
                    await delivery.ack()
                    if delivery.body == 1:
                        suspend(seconds)
    assert seen == ran


@with_memory_node
async def test_a_list_that_waited_through_a_suspension_is_not_called(client, suspend):
    worker, calls = Worker(client), []

    @worker.bulk_handler(QUEUE, size=4, wait_seconds=0.5)
    async def store(rows: list[int]) -> None:
        calls.append(now())

    await enqueued(client, 1, 2)
    asyncio.get_running_loop().call_later(0.2, suspend, 3600)
    await drain(worker)
    assert calls[0] > 2  # only after the messages were released, and leased again
    assert (await client.stats(QUEUE))["totals"]["expired"] == 0  # this node has slept too


@with_memory_node
async def test_a_running_job_is_cancelled_after_a_suspension(client, suspend):
    await enqueued(client, 1)
    async with client.queue(QUEUE).consume() as consumer:
        delivery = await anext(consumer)
        suspend(3600)
        with pytest.raises(LeaseLost, match="suspended for 3600 s"):
            async with delivery:
                await asyncio.sleep(6)


@pytest.mark.parametrize("suspension_seconds", [0, 4])
@pytest.mark.parametrize("verb", ["lease", "extend"])
@with_memory_node
async def test_a_lease_counts_from_its_request_however_late_the_response_is(
    client, monkeypatch, suspend, verb, suspension_seconds
):
    send, sent_at = MemoryNode.send, []

    async def respond_late(node, exchange):
        if not exchange.url.endswith(verb):
            return await send(node, exchange)
        sent_at.append(now())
        response = await send(node, exchange)
        await asyncio.sleep(2)
        suspend(suspension_seconds)
        return response

    await enqueued(client, 1)
    monkeypatch.setattr(MemoryNode, "send", respond_late)
    async with client.queue(QUEUE).consume(prefetch=0) as consumer, await anext(consumer) as delivery:
        await delivery.extend() if verb == "extend" else None
        assert lease_of(delivery).until == pytest.approx(sent_at[0] + 30 - suspension_seconds)
