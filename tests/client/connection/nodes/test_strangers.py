"""What a client says about an address at which no member of its cluster responds."""

import asyncio
import math

import pytest

from raftq import AsyncClient, OutcomeUnknown, Patience, Unavailable
from raftq.client.connection.http.transport import NotSent, Response
from tests.client.connection.failure_detector_helpers import HELLO, A, B, C, Nodes, virtual

REMEDY = f"restart this program with the URL {B}"


class Clusters(Nodes):
    """Each node names its cluster, and refuses the requests for another."""

    def __init__(self):
        super().__init__()
        self.members = dict.fromkeys([A, B, C], "a.b.c")

    async def client_of_first_node(self, timeout_seconds=30):
        client = AsyncClient(A, transport=self, patience=Patience(timeout_seconds=timeout_seconds))
        await client.enqueue("jobs", HELLO)
        await asyncio.sleep(2)
        self.writes.clear()
        return client

    def recover_second_node(self, lost_route):
        self.routes = {A: lost_route, C: lost_route}
        self.members[B] = "recovered"
        self.leader = B

    async def send(self, exchange):
        url = exchange.url.partition("/v1/")[0]
        identity = {"Rq-Cluster": self.members[url]}
        if url not in self.routes and exchange.headers.get("Rq-Cluster") not in (None, self.members[url]):
            return Response(421, identity, b"")
        response = await super().send(exchange)
        return response._replace(headers={**response.headers, **identity})


@pytest.mark.sweep
@pytest.mark.parametrize("timeout_seconds", [1, 30])
@pytest.mark.parametrize("lost_route", [NotSent("cannot reach it"), math.inf], ids=["refusing", "silent"])
@virtual
async def test_a_recovered_node_that_is_no_seed_is_named_but_not_followed(lost_route, timeout_seconds, caplog):
    nodes = Clusters()
    async with await nodes.client_of_first_node(timeout_seconds) as client:
        nodes.recover_second_node(lost_route)
        for _ in range(5):
            with pytest.raises((Unavailable, OutcomeUnknown)) as raised:
                await client.enqueue("jobs", HELLO)

    assert REMEDY in str(raised.value)
    assert sum(REMEDY in line for line in caplog.messages) == 1
    assert B not in dict(nodes.writes)


@virtual
async def test_no_recovery_is_suggested_while_the_cluster_works(caplog):
    nodes = Clusters()
    async with await nodes.client_of_first_node() as client:
        nodes.members[B] = "other"
        await client._caller.watch.probe(B)
        await client.enqueue("jobs", HELLO)

    assert caplog.messages == []


@virtual
async def test_an_address_is_no_longer_suggested_once_its_node_is_a_member_again():
    nodes = Clusters()
    async with await nodes.client_of_first_node() as client:
        nodes.members[B] = "other"
        await client._caller.watch.probe(B)
        nodes.members[B] = "a.b.c"
        await client._caller.watch.probe(B)

        nodes.routes = dict.fromkeys([A, B, C], NotSent("cannot reach it"))
        with pytest.raises(Unavailable) as raised:
            await client.enqueue("jobs", HELLO)

    assert "restart" not in str(raised.value)


@virtual
async def test_a_node_that_is_still_joining_is_not_called_another_cluster(caplog):
    nodes = Clusters()
    async with await nodes.client_of_first_node() as client:
        nodes.members = dict.fromkeys([A, B, C], "none.new")
        with pytest.raises(Unavailable, match="may still be joining") as raised:
            await client.enqueue("jobs", HELLO)

    assert "another cluster" not in f"{raised.value} {caplog.text}"


@virtual
async def test_a_client_that_follows_says_that_its_members_may_only_have_been_replaced(caplog):
    nodes = Clusters()
    async with await nodes.client_of_first_node() as client:
        nodes.members = dict.fromkeys([A, B, C], "d.e.f")
        await client.enqueue("jobs", HELLO)

    [line] = [line for line in caplog.messages if "leads to another cluster" in line]
    assert "all members were replaced" in line
