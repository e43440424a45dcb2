"""Clients that wait for jobs get each result while the leader is killed."""

import asyncio

import pytest

from raftq.client.client import AsyncClient
from raftq.client.models import NewMessage
from raftq.node.local.local_cluster import LocalCluster

pytestmark = pytest.mark.slow

JOBS = 200


async def test_each_job_gives_its_result_while_the_leader_is_killed(cluster: LocalCluster) -> None:
    async with AsyncClient([node.api_url for node in cluster.nodes]) as client:
        await client.queue("jobs").define(result_seconds=600)
        made = await client.enqueue("jobs", [NewMessage(body=at) for at in range(JOBS)])
        waiting = [asyncio.ensure_future(client.job("jobs", one.id, wait_seconds=60)) for one in made.messages]
        leased = await client.lease("jobs", max=JOBS, lease_seconds=600)
        acks = [
            asyncio.ensure_future(client.ack("jobs", [one.receipt], results=[{"made from": one.body}]))
            for one in leased
        ]
        await asyncio.wait(acks, return_when=asyncio.FIRST_COMPLETED)
        leader = cluster.leader()
        assert leader is not None
        cluster.kill(leader)
        assert {one.status for [one] in await asyncio.gather(*acks)} == {"done"}
        found = await asyncio.gather(*waiting)
    assert [job.result for job in found] == [{"made from": at} for at in range(JOBS)]
