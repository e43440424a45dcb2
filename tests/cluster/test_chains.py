"""Clients that wait for chains get each last result while the leader is killed."""

import asyncio

import pytest

from raftq import AsyncClient, NewMessage, NextMessage
from raftq.node.local.local_cluster import LocalCluster

pytestmark = pytest.mark.extended

CHAINS = 100


async def test_each_chain_gives_its_last_result_while_the_leader_is_killed(cluster: LocalCluster) -> None:
    async with AsyncClient([node.api_url for node in cluster.nodes]) as client:
        for queue in "first", "second", "third":
            await client.define_queue(queue, {"result_seconds": 600, "lease_seconds": 600})
        then = NextMessage(queue="second", takes_result=True, then=NextMessage(queue="third", takes_result=True))
        sent = await client.enqueue("first", [NewMessage(body=number, then=then) for number in range(CHAINS)])
        waiting = asyncio.gather(*[client.job("first", job.id, wait_seconds=120, chain=True) for job in sent.messages])

        for queue in "first", "second", "third":
            leased = await client.lease(queue, max=CHAINS)
            acks = [
                asyncio.ensure_future(client.ack(queue, [job.receipt], results=[job.body + 1000])) for job in leased
            ]
            await asyncio.wait(acks, return_when=asyncio.FIRST_COMPLETED)
            if queue == "second":
                cluster.kill(cluster.leader())
            await asyncio.gather(*acks)

        found = [(job.queue, job.result) for job in await waiting]
    assert found == [("third", number + 3000) for number in range(CHAINS)]
