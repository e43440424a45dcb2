"""A leader that was paused while the cluster elected another one must not use its old authority."""

import signal
import socket
from urllib.parse import urlsplit

import msgspec
import pytest

from raftq.node.local.local_cluster import LocalCluster
from raftq.node.local.polling import wait_until
from tests.cluster.client import ask, drain, enqueue
from tests.cluster.helpers import answered

pytestmark = pytest.mark.slow


def sent_to(url: str, method: str, path: str, given: object = None) -> socket.socket:
    """Send a request that waits in the socket of the paused process."""
    address = urlsplit(url)
    assert address.hostname
    assert address.port
    body = b"" if given is None else msgspec.json.encode(given)
    head = (
        f"{method} {path} HTTP/1.1\r\nHost: {address.netloc}\r\nConnection: close\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
    )
    connection = socket.create_connection((address.hostname, address.port))
    connection.sendall(head.encode() + body)
    return connection


def test_a_paused_leader_serves_no_stale_read_and_grants_no_lease(cluster: LocalCluster) -> None:
    """Requests reach the node while it is paused. It must not answer them from its old state."""
    old = cluster.wait_ready()
    assert enqueue(cluster, old, "one").status == 201
    cluster.signal(old, signal.SIGSTOP)
    others = [node for node in cluster.running if node != old]
    # Many reads and leases wait while the others elect a leader and take the message.
    waiting = [
        sent_to(cluster.url(old), method, f"/v1/queues/jobs/{what}", given)
        for _ in range(12)
        for method, what, given in (("GET", "stats", None), ("POST", "lease", {"max": 1}))
    ]
    new = wait_until(lambda: leads(cluster, others), 90, "another leader")
    assert drain(cluster, new) == ["one"]
    assert enqueue(cluster, new, "two").status == 201
    cluster.signal(old, signal.SIGCONT)
    for status, body in map(answered, waiting):
        if status == 200:  # answered after it had caught up, and led again
            assert b'"one"' not in body
            assert b'"acked":0' not in body
        else:
            assert status in (307, 503), body
    assert drain(cluster, new) in (["two"], [])


def leads(cluster: LocalCluster, nodes: list[str]) -> str | None:
    leader = ask("GET", f"{cluster.url(nodes[0])}/v1/cluster").json()["leader"]
    return leader if leader in nodes else None
