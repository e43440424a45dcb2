"""The client reports a message's outcome and progress, and stops jobs that were cancelled."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

from raftq.client.client import AsyncClient
from raftq.client.consuming.delivery import Delivery
from raftq.client.encoding.body_encoding import encode_limited
from raftq.client.errors import LeaseLost, NotFound, Refused
from raftq.client.models import NewMessage
from raftq.client.sync import SyncDelivery
from raftq.client.transactions import Ack
from raftq.requests import RESULT_BYTES_MAX
from raftq.worker.worker import Worker
from tests.client.fake_nodes import Node
from tests.worker.helpers import QUEUE, enqueued


@dataclass
class Link:
    url: str


@pytest.fixture
async def client(node: Node, client: AsyncClient) -> AsyncClient:
    await client.queue(QUEUE).define(result_seconds=60)
    return client


async def test_each_ack_can_carry_a_result(client: AsyncClient) -> None:
    ids = [message.id for message in (await client.queue(QUEUE).enqueue_many(messages(4))).messages]
    one, two, three, _ = await client.lease(QUEUE, max=4)
    await client.ack(QUEUE, [one.receipt], results=[{"pages": 3}])
    await client.transact([Ack(QUEUE, [two.receipt], results=["two"])])
    async with client.stream() as stream:
        await stream.ack(QUEUE, [three.receipt], results=[3.5])
    assert [(await client.job(QUEUE, each)).result for each in ids] == [{"pages": 3}, "two", 3.5, None]
    with pytest.raises(NotFound, match="how its messages ended"):
        await client.message(QUEUE, ids[0])
    assert (await client.message(QUEUE, ids[3])).state == "leased"


def messages(count: int) -> list[NewMessage]:
    return [NewMessage(body=at) for at in range(count)]


async def test_deliveries_that_are_acked_together_keep_their_own_results(node: Node, client: AsyncClient) -> None:
    ids = [message.id for message in (await client.queue(QUEUE).enqueue_many(messages(20))).messages]
    consumer = client.queue(QUEUE).consume(prefetch=20)
    deliveries = [await anext(consumer) for _ in ids]
    before = len(node.replica.applied)
    results = [None if at % 3 else Link(f"/{at}") for at in range(20)]
    await asyncio.gather(*(one.ack(result=result) for one, result in zip(deliveries, results, strict=True)))
    assert len(node.replica.applied) <= before + 2
    found = [(await client.job(QUEUE, each)).result for each in ids]
    assert found == [None if at % 3 else {"url": f"/{at}"} for at in range(20)]


@pytest.mark.sweep
async def test_many_large_results_are_split_into_requests_that_nodes_take(client: AsyncClient) -> None:
    ids = [message.id for message in (await client.queue(QUEUE).enqueue_many(messages(150))).messages]
    consumer = client.queue(QUEUE).consume(prefetch=150)
    deliveries = [await anext(consumer) for _ in ids]
    await asyncio.gather(*(one.ack(result=f"{at}" + "x" * 60_000) for at, one in enumerate(deliveries)))
    assert (await client.job(QUEUE, ids[149])).result[:4] == "149x"


@pytest.mark.parametrize(
    ("value", "why"),
    [("x" * RESULT_BYTES_MAX, "65,538 bytes"), (1 << 64, "64 bits"), ([float("nan")], "JSON"), (object(), "object")],
)
def test_a_result_that_no_node_would_keep_is_refused_by_itself(value: Any, why: str) -> None:
    """Otherwise it would also keep other messages from being acked, which share its request."""
    with pytest.raises((TypeError, ValueError), match=why):
        encode_limited(value, RESULT_BYTES_MAX)


async def test_job_waits_until_the_work_is_done(client: AsyncClient) -> None:
    job = await client.queue(QUEUE).enqueue(1)
    assert (await client.job(QUEUE, job.id)).state == "ready"
    waiting = asyncio.ensure_future(client.job(QUEUE, job.id, wait_seconds=60))
    delivery = await anext(client.queue(QUEUE).consume())
    await delivery.report({"percent": 50})
    assert (await client.job(QUEUE, job.id)).progress == {"percent": 50}
    await delivery.ack(result="done")
    found = await waiting
    assert (found.state, found.result, found.has_ended) == ("acked", "done", True)


@pytest.mark.sweep
@pytest.mark.parametrize("how", ["coroutine", "thread"])
async def test_the_next_attempt_of_a_handler_continues_where_the_last_one_stopped(
    client: AsyncClient, how: str
) -> None:
    worker, begun = Worker(client), list[Any]()

    async def work(delivery: Delivery) -> None:
        begun.append(delivery.progress)
        await delivery.report({"rows": 500})
        if len(begun) == 1:
            await delivery.release()

    def work_in_a_thread(delivery: SyncDelivery) -> None:
        begun.append(delivery.progress)
        delivery.report({"rows": 500})
        if len(begun) == 1:
            delivery.release()

    worker.handler(QUEUE)(work if how == "coroutine" else work_in_a_thread)
    await enqueued(client, 1)
    await worker.run(signals=False, until_empty=True)
    assert begun == [None, {"rows": 500}]


async def test_the_work_on_a_cancelled_message_stops_with_the_next_extension(client: AsyncClient) -> None:
    job = await client.queue(QUEUE).enqueue(1)
    delivery = await anext(client.queue(QUEUE).consume())
    assert not await client.cancel_message(QUEUE, job.id)
    with pytest.raises(LeaseLost, match="of jobs: it was cancelled"):
        async with delivery:
            await delivery.report(1)
    found = await client.job(QUEUE, job.id, wait_seconds=60)
    assert (found.state, found.reason) == ("dead", "cancelled")


async def test_a_waiting_message_is_cancelled_at_once(client: AsyncClient) -> None:
    job = await client.queue(QUEUE).enqueue(1)
    assert await client.cancel_message(QUEUE, job.id)
    assert (await client.job(QUEUE, job.id)).reason == "cancelled"


async def test_a_message_that_is_done_cannot_be_cancelled(client: AsyncClient) -> None:
    await enqueued(client, 1)
    delivery = await anext(client.queue(QUEUE).consume())
    await delivery.ack()
    with pytest.raises(Refused, match="done already"):
        await client.cancel_message(QUEUE, delivery.id)
