"""The one test of `make test` on a cluster of real processes. It has no mark `cluster`, so that it is a quick test."""

import pytest

from raftq.node.local.local_cluster import LocalCluster
from tests.cluster.client import drain
from tests.cluster.local_cluster_helpers import Load, followers


@pytest.mark.quick
def test_no_acknowledged_message_is_lost_when_the_leader_is_killed(cluster: LocalCluster) -> None:
    leader = cluster.wait_ready()
    follower = followers(cluster, leader)[0]
    with Load(cluster, follower) as load:
        load.wait_for(50)
        cluster.kill(leader)
        load.wait_for(50)
    assert cluster.wait_ready() != leader
    bodies = drain(cluster, follower)
    assert set(load.acknowledged) <= set(bodies)
    assert len(bodies) == len(set(bodies))
