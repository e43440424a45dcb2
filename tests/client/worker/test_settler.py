"""The end of a job whose requests are interrupted, or whose queue cannot take dead letters."""

from __future__ import annotations

import asyncio
import gc
from contextlib import suppress
from types import SimpleNamespace

import pytest

from raftq import Delivery, Worker
from raftq.client.connection.transport import NotSent
from raftq.client.worker.failures.settings_cache import SettingsCache
from tests.client.memory_node import MemoryNode
from tests.client.worker.helpers import QUEUE, enqueued
from tests.client.worker.memory_worker import dead_bodies, drain, with_memory_node
from tests.client.worker.virtual_time import now


@with_memory_node
async def test_a_timeout_during_a_transaction_releases_the_message(client, monkeypatch):
    worker, failures = Worker(client), []
    monkeypatch.setattr(client.leases, "transact", lambda _operations: asyncio.sleep(600))

    @worker.handler(QUEUE, timeout_seconds=1)
    async def pay(delivery: Delivery) -> None:
        failures.append(delivery.failures)
        if len(failures) == 1:
            await delivery.transact([])

    await enqueued(client, 1)
    await drain(worker)
    assert (failures, round(now())) == ([0, 0], 1)


@with_memory_node
async def test_a_request_for_settings_that_nobody_awaits_fails_silently(client, caplog):
    async def fail(_queue):
        await asyncio.sleep(2)
        raise OSError

    with suppress(TimeoutError):
        await asyncio.wait_for(SettingsCache().read(SimpleNamespace(queue_settings=fail), QUEUE), 1)
    await asyncio.sleep(2)
    gc.collect()
    assert "never retrieved" not in caplog.text


@pytest.mark.parametrize(("retries", "dead", "warnings"), [(3, None, 1), (3, "dead", 0), (None, None, 0)])
@with_memory_node
async def test_retries_without_a_dead_letter_queue_are_warned_of_at_the_start(client, caplog, retries, dead, warnings):
    worker = Worker(client, retries=retries)
    worker.handler(QUEUE)(lambda _delivery: None)
    await client.define_queue(QUEUE, {"dead_letter_queue": dead})
    await drain(worker)
    assert caplog.text.count("is deprecated") == warnings


@with_memory_node
async def test_a_purged_message_does_not_fail_the_ack_of_a_later_message(client):
    worker, calls = Worker(client), []

    @worker.handler(QUEUE)
    async def store(text: str) -> None:
        calls.append(text)
        if text == "purged":
            await client.purge_queue(QUEUE)
            await enqueued(client, "new")
        await asyncio.sleep(1 - now())

    await enqueued(client, "purged")
    await drain(worker)
    assert calls == ["purged", "new"]


@with_memory_node
async def test_an_unused_message_is_released_after_an_outage(client, monkeypatch):
    async def refuse(*_):
        raise NotSent("refused")

    await enqueued(client, 1)
    async with client.queue(QUEUE).consume(lease_seconds=600, prefetch=0) as consumer:
        delivery = await anext(consumer)
    with monkeypatch.context() as patch:
        patch.setattr(MemoryNode, "send", refuse)
        await asyncio.wait(client.leases.release([delivery]))
    await asyncio.sleep(10)
    assert (await client.stats(QUEUE))["ready"] == 1


@pytest.mark.parametrize(
    ("action", "timeout_seconds", "retries", "attempts", "dead"),
    [
        ("ack", 1, 1, [(0, None)], []),
        ("release", 1, 1, [(0, None), (0, None)], []),
        ("nack", 1, 1, [(0, None), (1, "bad")], []),
        ("nack", None, 1, [(0, None), (1, "bad")], []),
        ("nack", 1, 0, [(0, None), (0, None)], []),
        ("nack", None, 0, [(0, None), (0, None)], []),
        ("reject", None, 1, [(0, None), (1, "bad")], []),
        ("raise", None, 1, [(0, None), (1, "OSError: bad")], []),
        ("raise", None, 0, [(0, None)], [1]),
    ],
)
@with_memory_node
async def test_a_settlement_in_an_outage_does_not_leave_its_lease_to_expire(
    client, monkeypatch, action, timeout_seconds, retries, attempts, dead
):
    worker, seen, send = Worker(client, retries=retries, dead_letter_queue="dead"), [], MemoryNode.send

    async def refuse_for_a_while(node, exchange):
        if seen and now() < 100 and (exchange.method == "POST" or action != "raise"):
            raise NotSent("refused")
        return await send(node, exchange)

    @worker.handler(QUEUE, lease_seconds=600, timeout_seconds=timeout_seconds)
    async def pay(delivery: Delivery) -> None:
        seen.append((delivery.failures, delivery.nack_reason))
        if len(seen) == 1:
            if action == "raise":
                raise OSError("bad")
            await getattr(delivery, action)(**({} if action == "ack" else {"reason": "bad"}))

    await enqueued(client, 1)
    monkeypatch.setattr(MemoryNode, "send", refuse_for_a_while)
    monkeypatch.setattr("raftq.client.worker.run_loop.EMPTY_POLL_SECONDS", 10)
    await drain(worker)
    assert (await client.stats(QUEUE))["totals"]["expired"] == 0
    assert (seen, await dead_bodies(client)) == (attempts, dead)


@with_memory_node
async def test_an_ack_may_share_a_request_with_its_repetition(client):
    await enqueued(client, 1)
    [message] = await client.lease(QUEUE)
    await client.ack(QUEUE, [message.receipt] * 2)
    assert (await client.stats(QUEUE))["totals"]["acked"] == 1


@with_memory_node
async def test_the_late_polls_of_closed_consumers_lease_nothing(client, monkeypatch):
    delayed, send = [], MemoryNode.send

    async def delay_first_polls(node, exchange):
        if exchange.url.endswith("/lease") and len(delayed) < 2:
            delayed.append((node, exchange))
            await asyncio.sleep(600)
        if exchange.url.endswith("/slow/lease"):
            await asyncio.sleep(2)
        return await send(node, exchange)

    for queue in (QUEUE, "slow"):
        await client.queue(queue).define()
    await enqueued(client, 1)
    [message] = await client.lease(QUEUE)
    monkeypatch.setattr(MemoryNode, "send", delay_first_polls)
    consumers = [client.queue(queue).consume() for queue in (QUEUE, "slow")]
    waiting = asyncio.gather(*(anext(consumer, None) for consumer in consumers))
    await asyncio.sleep(0.1)
    closing = [consumer.close_soon() for consumer in consumers]
    await closing[0]
    await client.release(QUEUE, [message.receipt])
    await send(*delayed[0])
    await waiting
    assert (await client.stats(QUEUE))["leased"] == 0
