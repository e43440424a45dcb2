"""A client without a URL finds the cluster of `raftq up` even if its first node is down."""

import asyncio
from typing import Any

import pytest

from raftq import AsyncClient, Patience, Unavailable, Worker
from raftq.client.connection.http.transport import AiohttpTransport, Exchange, NotSent, Response
from raftq.client.models import Cluster, ClusterNode
from tests.client.fake_nodes import answer

N1, N2, N3 = (f"http://127.0.0.1:{port}" for port in (7701, 7702, 7703))
TOKEN = f"rq_{'0' * 12}_{'a' * 43}"
BRIEF = Patience(timeout_seconds=0.05, first_delay_seconds=0.001)


class Ports:
    """Replaces the network. `members` has the URLs that accept connections, each with the nodes that it lists."""

    def __init__(self) -> None:
        self.members: dict[str, list[str]] = {}
        self.contacted: set[str] = set()
        self.written: set[str] = set()

    async def send(self, exchange: Exchange) -> Response:
        url = exchange.url.partition("/v1/")[0]
        self.contacted.add(url)
        await asyncio.sleep(0)
        if url not in self.members:
            raise NotSent(f"cannot reach {url}: Connection refused")
        if exchange.method == "GET":
            nodes = [ClusterNode(id=member, api_url=member) for member in self.members[url]]
            return answer(Cluster(cluster_id="local", leader=url, nodes=nodes))
        self.written.add(url)
        return answer({"messages": [{"id": "1-0-1"}], "index": 1})


@pytest.fixture
def ports(monkeypatch: pytest.MonkeyPatch) -> Ports:
    ports = Ports()
    monkeypatch.setattr(AiohttpTransport, "send", ports.send)
    for name in ("RAFTQ_URL", "RAFTQ_TOKEN"):
        monkeypatch.delenv(name, raising=False)
    return ports


async def enqueue(**arguments: Any) -> None:
    async with AsyncClient(**arguments) as client:
        await client.queue("mails").enqueue("ada")


@pytest.mark.parametrize(
    ("members", "used"),
    [({N2: [N1, N2, N3]}, N2), ({N3: [N1, N2, N3]}, N3), ({N2: [N2], N3: [N1, N3]}, N3)],
    ids=["second", "third", "second is another cluster"],
)
async def test_a_node_that_lists_the_default_node_is_used(ports: Ports, members: Any, used: str) -> None:
    ports.members = members
    await enqueue()
    assert ports.written == {used}


def test_a_handlers_enqueue_falls_back_too(ports: Ports) -> None:
    ports.members = {N2: [N1, N2, N3]}

    @Worker().handler("mails")
    def send(to: str) -> None: ...

    send.enqueue("ada")
    assert ports.written == {N2}


async def test_another_cluster_is_never_used(ports: Ports) -> None:
    ports.members = {N2: [N2, N3]}
    with pytest.raises(Unavailable):
        await enqueue(patience=BRIEF)
    assert not ports.written


@pytest.mark.parametrize(
    ("arguments", "variables"),
    [({"urls": N1}, {}), ({}, {"RAFTQ_URL": N1}), ({"token": TOKEN}, {}), ({}, {"RAFTQ_TOKEN": TOKEN})],
)
async def test_a_client_with_a_url_or_a_token_tries_no_other_port(
    ports: Ports, monkeypatch: pytest.MonkeyPatch, arguments: dict[str, str], variables: dict[str, str]
) -> None:
    ports.members = {N2: [N1, N2, N3]}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(Unavailable):
        await enqueue(patience=BRIEF, **arguments)
    assert ports.contacted <= {N1}
