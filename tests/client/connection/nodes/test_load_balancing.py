"""One request at a time goes to the leader, many go to all nodes."""

import asyncio
from collections import Counter

import pytest

from raftq.client.client import AsyncClient
from raftq.client.connection.request_retries import LEADER_ONLY_REQUESTS_MAX
from raftq.client.models import NewMessage
from tests.client.fake_nodes import IMPATIENT, ScriptedTransport, answer

NODES = [f"http://n{number}:1" for number in (1, 2, 3)]
CLUSTER = {
    "cluster_id": "c",
    "leader": NODES[1],
    "nodes": [{"id": url, "api_url": url} for url in NODES],
}
ENQUEUED = {"messages": [{"id": "1-0-1", "duplicate": False}], "index": 1}


class Slow(ScriptedTransport):
    """Answers an enqueue only when `full` requests are in progress."""

    def __init__(self):
        super().__init__(lambda exchange: answer(CLUSTER if "/v1/cluster" in exchange.url else ENQUEUED))
        self.waiting, self.full, self.enough = 0, 1, asyncio.Event()

    async def send(self, exchange):
        if "/v1/cluster" not in exchange.url:
            self.waiting += 1
            if self.waiting >= self.full:
                self.enough.set()
            await self.enough.wait()
        return await super().send(exchange)

    def asked(self):
        found = [one for one in self.seen if "/v1/cluster" not in one.url]
        self.seen.clear()
        return found


@pytest.fixture
async def started():
    """Yield a client that knows the leader, and its transport."""
    transport = Slow()
    async with AsyncClient(NODES[0], patience=IMPATIENT, transport=transport) as client:
        await client._caller.discovery.refresh()
        yield client, transport


async def test_a_few_requests_at_a_time_go_to_the_leader(started):
    client, transport = started
    transport.full = LEADER_ONLY_REQUESTS_MAX
    await asyncio.gather(*(client.enqueue("jobs", [NewMessage(body=1)]) for _ in range(LEADER_ONLY_REQUESTS_MAX)))
    assert {one.url.partition("/v1")[0] for one in transport.asked()} == {NODES[1]}


async def test_many_requests_at_a_time_go_to_all_nodes_which_serve_them(started):
    client, transport = started
    transport.full = count = LEADER_ONLY_REQUESTS_MAX + 30
    await asyncio.gather(*(client.enqueue("jobs", [NewMessage(body=1)]) for _ in range(count)))
    asked = transport.asked()
    spread = [one for one in asked if one.headers.get("Raftq-Forward") == "proxy"]
    assert Counter(one.url.partition("/v1")[0] for one in spread) == dict.fromkeys(NODES, 10)
    assert len(asked) == count
    transport.full = 1
    await client.enqueue("jobs", [NewMessage(body=1)])
    assert [one.url.partition("/v1")[0] for one in transport.asked()] == [NODES[1]]


async def test_leases_that_wait_do_not_count(started):
    client, transport = started
    transport.full = 30
    transport.script = lambda _: answer({"messages": []})
    await asyncio.gather(*(client.lease("jobs", wait_seconds=5) for _ in range(30)))
    assert {one.url.partition("/v1")[0] for one in transport.asked()} == {NODES[1]}
