"""The end of a job whose requests are interrupted, or whose queue cannot take dead letters."""

from __future__ import annotations

import asyncio
import gc
from contextlib import suppress
from types import SimpleNamespace

import pytest

from raftq import Delivery, Worker
from raftq.client.connection.transport import NotSent
from raftq.client.worker.settings_cache import SettingsCache
from tests.client.memory_node import MemoryNode
from tests.client.worker.memory_worker import drain, with_memory_node
from tests.client.worker.test_worker import QUEUE, enqueued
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
