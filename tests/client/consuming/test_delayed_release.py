"""A program can return a message for later: no failure counts, and the message comes again after the delay."""

from collections.abc import Awaitable, Callable

import pytest

from raftq.client.client import AsyncClient
from raftq.client.consuming.delivery import Delivery
from raftq.client.models import LeasedMessage
from raftq.client.sync import SyncDelivery
from raftq.client.transactions import Release
from raftq.worker.worker import Worker
from tests.client.fake_nodes import Node
from tests.support.waiting import until
from tests.worker.helpers import QUEUE, at_work, enqueued


async def by_the_client(client: AsyncClient, message: LeasedMessage) -> None:
    await client.release(QUEUE, [message.receipt], delay_seconds=60)


async def by_a_stream(client: AsyncClient, message: LeasedMessage) -> None:
    async with client.stream() as stream:
        await stream.release(QUEUE, [message.receipt], delay_seconds=60)


async def by_a_transaction(client: AsyncClient, message: LeasedMessage) -> None:
    await client.transact([Release(QUEUE, [message.receipt], delay_seconds=60)])


@pytest.mark.parametrize("release", [by_the_client, by_a_stream, by_a_transaction])
async def test_each_release_takes_a_delay(
    node: Node, client: AsyncClient, release: Callable[[AsyncClient, LeasedMessage], Awaitable[None]]
) -> None:
    await enqueued(client, 1)
    await release(client, *await client.lease(QUEUE))
    assert await client.lease(QUEUE) == []
    node.replica.later(60)
    [again] = await client.lease(QUEUE)
    assert (again.deliveries, again.failures) == (2, 0)


@pytest.mark.parametrize("how", ["coroutine", "thread"])
async def test_a_handler_returns_its_message_for_later(node: Node, client: AsyncClient, how: str) -> None:
    worker, seen = Worker(client), list[int]()

    async def work(delivery: Delivery) -> None:
        seen.append(delivery.failures)
        await delivery.release(delay_seconds=60)

    def work_in_a_thread(delivery: SyncDelivery) -> None:
        seen.append(delivery.failures)
        delivery.release(delay_seconds=60)

    worker.handler(QUEUE)(work if how == "coroutine" else work_in_a_thread)
    await enqueued(client, 1)
    async with at_work(worker):
        await until(lambda: worker.counts.ended[QUEUE, "settled"])
        node.replica.later(60)
        await until(lambda: len(seen) > 1)
    assert seen == [0, 0]
