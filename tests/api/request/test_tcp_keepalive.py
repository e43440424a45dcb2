"""Both ends of every connection probe it while it is idle, so that a firewall does not forget it."""

import os
import socket
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from raftq import AsyncClient
from raftq.client.connection.http.direct_pool import DirectPool
from raftq.client.connection.http.open_sockets import OpenSockets
from raftq.common.tls_trust import TrustStore
from raftq.replication.network import addresses
from tests.api.conftest import Client
from tests.replication.peer_nodes import Cluster, mark


def idle_seconds(port: int | None) -> list[int]:
    """Return the time until the first probe, or 0, for each end of this process's connections to `port`."""
    found = []
    for path in [path for path in Path("/proc/self/fd").iterdir() if path.is_socket()]:
        with suppress(OSError), socket.socket(fileno=os.dup(int(path.name))) as end:
            if end.family == socket.AF_INET and port in (end.getsockname()[1], end.getpeername()[1]):
                is_enabled = end.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                found.append(is_enabled and end.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE))
    return found


async def test_connections_of_clients_are_probed(client: Client) -> None:
    url, plain = urlsplit(client.node.url), DirectPool(OpenSockets(), TrustStore(None))
    connection = await plain.take_quickly(url, None, 120)
    assert connection is not None
    connection.release()
    plain.give_back(url, connection)
    async with AsyncClient(client.node.url) as pooled:
        await pooled.queue("jobs").enqueue(1)
        found = idle_seconds(url.port)
    plain.close()
    assert (len(found) >= 4, set(found)) == (True, {15})


async def test_connections_for_raft_and_for_forwarding_are_probed() -> None:
    a, b = await Cluster().pair()
    a.peers.send(["b"], mark(1), lane="work")
    await b.saw("message", "a", mark(1))
    found = idle_seconds(addresses.parse(b.address)[1])
    await a.peers.close()
    await b.peers.close()
    assert found == [5] * 4
