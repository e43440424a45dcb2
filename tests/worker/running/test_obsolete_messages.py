"""A message that is cancelled or expires while it waits in a worker does not reach the handler."""

import asyncio

import pytest

from raftq import NewMessage, Worker
from tests.worker.helpers import QUEUE, at_work
from tests.worker.memory_worker import with_memory_node


@pytest.mark.parametrize("is_bulk", [False, True])
@with_memory_node
async def test_only_the_wanted_messages_run_whatever_the_clock_of_the_worker_says(client, is_bulk):
    """The node's wall clock is years behind this machine's."""
    worker, seen = Worker(client, concurrency=1), []

    async def one(text: str) -> None:
        seen.append(text)
        await asyncio.sleep(1.5 * (text == "first"))

    async def many(texts: list[str]) -> None:
        seen.extend(texts)

    if is_bulk:
        worker.bulk_handler(QUEUE, size=9, wait_seconds=1.5)(many)
    else:
        worker.handler(QUEUE, prefetch=9)(one)
    lifetimes = {"first": None, "cancelled": None, "expired": 1, "last": 60}
    sent = await client.enqueue(
        QUEUE, [NewMessage(body=text, expires_seconds=each) for text, each in lifetimes.items()]
    )
    async with at_work(worker):
        await asyncio.sleep(0.5)
        assert (await client.stats(QUEUE))["leased"] == 4
        await client.cancel_message(QUEUE, sent.messages[1].id)
        await asyncio.sleep(2)
        stats = await client.stats(QUEUE)
    assert seen == ["first", "last"]
    assert stats["leased"] == stats["ready"] == stats["delayed"] == 0
