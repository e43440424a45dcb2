"""A rolling restart under load fails no request and loses no message."""

import signal

import pytest

from raftq.node.local.local_cluster import LocalCluster
from raftq.node.local.polling import wait_until
from tests.cluster.client import ask
from tests.cluster.load import Known, Load, Lost

pytestmark = pytest.mark.slow

#: Requests that succeed before each restart.
BETWEEN = 300


def test_a_rolling_restart_under_load_fails_no_request(cluster: LocalCluster) -> None:
    load = Load([node.api_url for node in cluster.nodes], seed=3)
    load.start()
    try:
        for node in [node.id for node in cluster.nodes]:
            load.wait_for(BETWEEN)
            cluster.signal(node, signal.SIGTERM)
            (ended,) = wait_until(cluster.reap_exited, 90, f"{node} to end")
            assert (ended.node, ended.code) == (node, 0), ended
            cluster.start(node)
            cluster.wait_ready()
        load.wait_for(BETWEEN)
    finally:
        load.end()
    assert load.failed == []
    assert load.acked
    load.check()
    digests = ask("GET", f"{cluster.url('n1')}/v1/cluster/digest").json()["nodes"]
    assert len(digests) == len(cluster.nodes)
    assert len(set(digests.values())) == 1


def test_the_check_finds_lost_extra_and_changed_messages(cluster: LocalCluster) -> None:
    load = Load([node.api_url for node in cluster.nodes], seed=1, workers=0)
    load.start()
    load.wait_for(5)
    load.end()
    load.check()
    right, one = set(load.enqueued), min(load.enqueued)
    changed = Known(one.id, one.body + "changed")
    for wrong in (right | {Known("1-0-0", "lost")}, right - {one}, right - {one} | {changed}):
        load.enqueued = wrong
        with pytest.raises(Lost):
            load.check()
