"""Rarely used message options, as a program sets them through the client."""

from raftq.client.client import AsyncClient
from raftq.worker.worker import Worker
from tests.client.fake_nodes import Node
from tests.worker.helpers import QUEUE


async def test_a_message_expires_after_its_own_time(node: Node, client: AsyncClient) -> None:
    worker = Worker(client)

    @worker.handler(QUEUE)
    async def work(body: int) -> None: ...

    await work.enqueue(1, expires_seconds=60)
    await client.queue(QUEUE).enqueue(2, expires_seconds=61)
    node.replica.later(60)
    assert [message.body for message in await client.lease(QUEUE, max=10)] == [2]


async def test_one_job_runs_at_a_time(client: AsyncClient) -> None:
    refresh = {"dedup_id": "refresh", "dedup_until": "done"}
    jobs = client.queue(QUEUE)
    first, again = [await jobs.enqueue(1, **refresh) for _ in range(2)]
    assert (again.id, again.duplicate) == (first.id, True)
    [leased] = await client.lease(QUEUE)
    assert (await jobs.enqueue(1, **refresh)).duplicate
    await client.ack(QUEUE, [leased.receipt])
    assert not (await jobs.enqueue(1, **refresh)).duplicate
