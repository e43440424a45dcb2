"""One client sends as many requests as it can, and another one must still be served."""

import asyncio
from collections import Counter

import aiohttp
import pytest

from raftq.node.local.local_cluster import LocalCluster
from tests.cluster.client import ask

pytestmark = pytest.mark.extended

CONNECTIONS = 500
ASKED = 40


@pytest.mark.usefixtures("lasting_leader")
async def test_a_flood_is_refused_and_the_client_beside_it_is_not(cluster: LocalCluster) -> None:
    leader = ask("GET", cluster.url("n1") + "/v1/cluster").json()["leader"]
    url = cluster.url(leader)
    flood: Counter[int] = Counter()
    quiet: Counter[int] = Counter()
    ended = asyncio.Event()

    async def send(session: aiohttp.ClientSession, queue: str, seen: Counter[int]) -> None:
        async with session.post(f"{url}/v1/queues/{queue}/messages", json={"body": "x"}) as answer:
            seen[answer.status] += 1
            problem = await answer.json(content_type=None)
            if answer.status == 429:
                assert (problem["limit"], problem["applied"]) == ("requests_max", "no")
                assert answer.headers["Retry-After"] == "1"

    async def repeat(session: aiohttp.ClientSession) -> None:
        while not ended.is_set():
            await send(session, "flood", flood)

    # Each loopback address counts as a client.
    many = aiohttp.TCPConnector(limit=0, local_addr=("127.0.0.2", 0))
    async with aiohttp.ClientSession(connector=many) as crowd, aiohttp.ClientSession() as alone, asyncio.timeout(300):
        async with asyncio.TaskGroup() as tasks:
            for _ in range(CONNECTIONS):
                tasks.create_task(repeat(crowd))
            while not flood[429]:
                await asyncio.sleep(0.01)
            for _ in range(ASKED):
                await send(alone, "quiet", quiet)
            ended.set()
        async with alone.get(f"{url}/v1/queues/flood/stats") as answer:
            stats = await answer.json()
    assert quiet == {201: ASKED}
    assert set(flood) == {201, 429}
    assert stats["ready"] == flood[201]
