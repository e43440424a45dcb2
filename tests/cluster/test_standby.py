"""A cluster moves to another site and back under load. tests/chaos/test_standby_drill.py tests the loss of a site."""

from collections.abc import Callable

import pytest

from raftq.client.sync import Client
from tests.cluster.client import ask
from tests.cluster.load import Load
from tests.cluster.up import READY, Up, run

pytestmark = pytest.mark.slow


def test_a_move_to_another_site_and_back_fails_no_request(up: Callable[..., Up]) -> None:
    cluster, first, second = up(), ("n1", "n2", "n3"), ("dr1", "dr2", "dr3")
    cluster.wait_for(READY)
    # The clients know only the first site, and must discover the second.
    urls = [node.api_url for node in cluster.nodes()]
    for node in second:
        code, output = run("cluster", "add", node, "--standby", "--data", str(cluster.data))
        assert code == 0, output
    load = Load(urls, seed=1, enqueuers=2, workers=1)
    load.start()
    try:
        with Client(urls) as client:
            for voters, standbys in ((second, first), (first, second)):
                load.wait_for(50)
                client.promote_nodes(*voters)
                load.wait_for(50)
                client.demote_nodes(*standbys)
                load.wait_for(50)
                state = client.cluster(of_leader=True)
                assert state.leader in voters
                assert {node.id for node in state.nodes if node.api_url} == set(voters)
    finally:
        load.end()
    assert load.failed == []
    load.check()
    assert ask("GET", f"{cluster.node('dr1').api_url}/readyz").json()["type"].endswith("/standby")
    assert cluster.interrupt() == 0
