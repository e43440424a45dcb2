"""Peers that have host names stay in contact while DNS is down."""

import socket
import threading
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from raftq.replication.network import addresses, links
from raftq.replication.network.wire import Lane
from tests.replication.peer_nodes import Cluster, Node, mark


class NamedCluster(Cluster):
    """The node `a` knows `b` only by a host name."""

    def __init__(self) -> None:
        super().__init__()
        self.port = addresses.parse(self.addresses["b"])[1]
        #: The result of a lookup. None while DNS is down.
        self.ip: str | None = "127.0.0.1"
        self.responds = threading.Event()
        self.responds.set()
        self._look_up = socket.getaddrinfo

    def getaddrinfo(self, host: str, *arguments: Any, **options: Any) -> Any:
        if not host.endswith(".test"):
            return self._look_up(host, *arguments, **options)
        self.responds.wait()
        if (ip := self.ip) is None:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return self._look_up(ip, *arguments, **options)

    async def start_b(self, ip: str) -> Node:
        name = self.addresses["b"] = f"b{self.port}.test:{self.port}"
        node = Node("b", self.only("a") | {"b": f"{ip}:{self.port}"}, boot=len(self.nodes))
        node.peers.hello = lambda: msgspec.structs.replace(node.hello(), peer_address=name)
        self.nodes.append(node)
        await node.peers.start()
        return node


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[NamedCluster]:
    made = NamedCluster()
    monkeypatch.setattr(socket, "getaddrinfo", made.getaddrinfo)
    b, a = await made.start_b("127.0.0.1"), await made.start("a", "ab")
    await a.saw("connected", "b")
    await b.saw("connected", "a")
    made.ip = None
    yield made
    made.responds.set()
    for node in made.nodes:
        await node.peers.close()


@pytest.mark.parametrize("lane", ["work", "bulk"])
async def test_forwarding_and_snapshots_need_no_lookup(cluster: NamedCluster, lane: Lane) -> None:
    b, a = cluster.nodes
    a.peers.send(["b"], mark(1), lane=lane)
    await b.saw("message", "a", mark(1))


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_lost_connection_is_dialed_at_its_last_ip_address(
    cluster: NamedCluster, monkeypatch: pytest.MonkeyPatch, hangs: bool
) -> None:
    _, a = cluster.nodes
    if hangs:
        cluster.responds.clear()
        monkeypatch.setattr(links, "HANDSHAKE_SECONDS", 1.0)
    a.peers.disconnect(a.peers.peer("b"))
    await a.until(lambda: a.peers.dialed_address("b") == cluster.addresses["b"])


async def test_a_peer_that_has_moved_is_found_when_dns_returns(cluster: NamedCluster) -> None:
    b, a = cluster.nodes
    await b.peers.close()
    cluster.nodes.remove(b)
    moved = await cluster.start_b("127.0.0.2")
    await moved.saw("connected", "a")
    cluster.ip = "127.0.0.2"
    await a.saw("connected", "b", times=2)
    a.peers.send(["b"], mark(1), lane="work")
    await moved.saw("message", "a", mark(1))


def test_a_name_that_was_deleted_is_no_outage() -> None:
    assert not addresses.is_dns_failure("b:1", socket.gaierror(socket.EAI_NONAME, "Name or service not known"))


def test_an_ipv6_address_keeps_its_scope() -> None:
    assert addresses.with_ip("b:1", ("::1", 1, 0, 0)) == "[::1]:1"
    assert addresses.with_ip("b:1", ("fe80::1", 1, 0, 3)) == "[fe80::1%3]:1"
