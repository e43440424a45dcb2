"""Send the random requests of tests/api/test_fuzz.py to a real cluster: it still works, and its nodes are equal."""

import socket
from urllib.parse import urlsplit

import pytest
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st

from raftq.node.local.local_cluster import LocalCluster
from raftq.node.local.polling import wait_until
from tests.api.fuzz_helpers import requests
from tests.cluster.client import ask, enqueue
from tests.cluster.helpers import answered

pytestmark = pytest.mark.extended


@settings(max_examples=300, deadline=None, suppress_health_check=list(HealthCheck))
@given(data=requests(), node=st.sampled_from(["n1", "n2", "n3"]))
def shoot(cluster: LocalCluster, data: bytes, node: str) -> None:
    head, _, body = data.partition(b"\r\n\r\n")
    # Leave out requests that announce more data than they send: they are answered only after a timeout, and tests/api
    # covers them.
    assume(b"Content-Length: %d\r\n" % (len(body) + 5) not in head + b"\r\n")
    address = urlsplit(cluster.url(node))
    assert address.hostname
    assert address.port
    connection = socket.create_connection((address.hostname, address.port))
    connection.sendall(data)
    status, answer = answered(connection)
    assert 100 <= status < 600
    assert status != 500, answer


def test_a_cluster_survives_random_requests(cluster: LocalCluster) -> None:
    shoot(cluster)
    wait_until(lambda: enqueue(cluster, "n1", "after").status == 201, 90, "an acknowledgement")
    nodes = ask("GET", f"{cluster.url('n2')}/v1/cluster/digest").json()["nodes"]
    assert len(set(nodes.values())) == 1
    assert None not in nodes.values()
