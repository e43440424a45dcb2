"""Concurrent operations share their requests for `/v1/cluster`."""

import asyncio

import pytest

from raftq.client.client import AsyncClient
from raftq.client.connection.http.transport import Exchange, NotSent, Response
from raftq.client.connection.nodes.shared_probes import SharedProbes
from raftq.client.models import Cluster
from tests.client.connection.failure_detector_helpers import NODES, Nodes, virtual
from tests.client.fake_nodes import ScriptedTransport, answer

A, B = "http://a:1", "http://b:1"
CLUSTER = Cluster(cluster_id="c", leader=None, nodes=[])


class SlowNode:
    """A probe that responds when the test says so."""

    def __init__(self) -> None:
        self.requests: list[asyncio.Future[Cluster | None]] = []
        self.is_asked = asyncio.Event()

    async def __call__(self, _url: str) -> Cluster | None:
        self.requests.append(asyncio.get_running_loop().create_future())
        self.is_asked.set()
        return await self.requests[-1]


@pytest.mark.sweep
@virtual
async def test_watches_that_fail_together_look_for_the_leader_together() -> None:
    failures = iter([NotSent("refused")] * 50)

    def script(exchange: Exchange) -> Response:
        if exchange.url.endswith("/v1/cluster"):
            return answer({"cluster_id": "c", "leader": B, "nodes": [{"id": url, "api_url": url} for url in (A, B)]})
        if failure := next(failures, None):
            raise failure
        return answer({"id": "1-0-1", "state": "acked"})

    transport = ScriptedTransport(script)
    async with AsyncClient([A, B], transport=transport) as client:
        jobs = await asyncio.gather(*(anext(client.watch("jobs", "1-0-1")) for _ in range(50)))
    assert {job.state for job in jobs} == {"acked"}
    assert sum(exchange.url.endswith("/v1/cluster") for exchange in transport.seen) < 10


async def test_a_caller_that_gives_up_leaves_the_request_to_the_others() -> None:
    probes = SharedProbes(node := SlowNode())
    first, second = asyncio.create_task(probes(A)), asyncio.create_task(probes(A))
    await node.is_asked.wait()
    first.cancel()
    await asyncio.wait([first])
    [request] = node.requests
    request.set_result(CLUSTER)
    assert await second == CLUSTER


@virtual
async def test_one_request_outlasts_its_callers_until_the_close_and_later_callers_send_their_own() -> None:
    probes = SharedProbes(node := SlowNode(), lambda: 1)

    assert [await probes(A) for _ in range(3)] == [None] * 3
    assert [request.cancelled() for request in node.requests] == [False, True, True]

    await probes.close()
    assert node.requests[0].cancelled()


class DistantNodes(Nodes):
    """A new connection takes two round trips, and a request that ends early loses its connection."""

    def __init__(self, round_trip_seconds: float) -> None:
        super().__init__()
        self.routes = dict.fromkeys(NODES, round_trip_seconds)
        self.connects = 0
        self._idle = dict.fromkeys(NODES, 0)

    async def send(self, exchange: Exchange) -> Response:
        url = exchange.url.partition("/v1/")[0]
        async with asyncio.timeout(exchange.timeout_seconds):
            if self._idle[url]:
                self._idle[url] -= 1
            else:
                self.connects += 1
                await asyncio.sleep(2 * self.routes[url])
            response = await super().send(exchange)
        self._idle[url] += 1
        return response


@pytest.mark.parametrize("round_trip_seconds", [0.3, 0.4, 0.7])
@virtual
async def test_a_distant_client_keeps_its_connections_during_long_polls(round_trip_seconds: float) -> None:
    nodes = DistantNodes(round_trip_seconds)
    async with await nodes.client() as client:
        for _ in range(3):
            await client.lease("jobs", wait_seconds=20)
    assert nodes.connects < 15
