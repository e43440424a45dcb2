"""A process that hangs keeps its connections, and the other nodes still notice that it does not answer."""

import signal
from typing import Any

import pytest

from raftq.node.local.local_cluster import LocalCluster
from raftq.node.local.polling import wait_until
from tests.cluster.client import ask

pytestmark = pytest.mark.extended


def seen(cluster: LocalCluster, by: str, node: str) -> dict[str, Any]:
    """Return what the node `by` says of `node`."""
    nodes = ask("GET", f"{cluster.url(by)}/v1/cluster").json()["nodes"]
    return next(each for each in nodes if each["id"] == node)


def wait_for(cluster: LocalCluster, node: str, *, reachable: bool) -> None:
    """Wait until all running nodes but `node` agree about it."""
    others = [other for other in cluster.running if other != node]
    what = f"{node} to be {'reached' if reachable else 'missed'}"
    wait_until(lambda: all(seen(cluster, by, node)["reachable"] == reachable for by in others), 90, what)
    for by in others:
        metric = f'raftq_raft_peer_reachable{{peer="{node}"}} {int(reachable)}'
        assert metric in ask("GET", f"{cluster.url(by)}/metrics").text


def test_every_node_misses_a_follower_that_hangs_and_then_a_leader(cluster: LocalCluster) -> None:
    leader = cluster.wait_ready()
    for hanging in (next(node for node in cluster.running if node != leader), leader):
        cluster.signal(hanging, signal.SIGSTOP)
        wait_for(cluster, hanging, reachable=False)
        others = [node for node in cluster.running if node != hanging]
        assert all(seen(cluster, by, hanging)["silent_seconds"] >= 3 for by in others)
        assert not any(seen(cluster, by, hanging)["stopping"] for by in others)
        assert all(seen(cluster, by, other)["reachable"] for by in others for other in others)
        cluster.signal(hanging, signal.SIGCONT)
        wait_for(cluster, hanging, reachable=True)
        assert seen(cluster, others[0], hanging)["silent_seconds"] is None


def causes(cluster: LocalCluster, by: str) -> list[str]:
    found = ask("GET", f"{cluster.url(by)}/v1/causes").json()["causes"]
    return [f"{cause['type']} {cause['node']}" for cause in found]


def test_the_nodes_say_which_ones_keep_the_cluster_from_working(cluster: LocalCluster) -> None:
    leader = cluster.wait_ready()
    first, second = (node for node in cluster.running if node != leader)
    assert causes(cluster, first) == []
    cluster.signal(first, signal.SIGSTOP)
    for by in (leader, second):
        wait_until(lambda by=by: causes(cluster, by) == [f"silent-node {first}"], 90, f"{by} to miss {first}")
    cluster.signal(second, signal.SIGSTOP)
    wait_until(lambda: causes(cluster, leader) == [f"no-majority {leader}"], 90, "the last node to miss a leader")
    [cause] = ask("GET", f"{cluster.url(leader)}/v1/causes").json()["causes"]
    assert f"does not reach `{first}` and `{second}`" in cause["text"]
    for node in (first, second):
        cluster.signal(node, signal.SIGCONT)
    wait_until(lambda: all(causes(cluster, node) == [] for node in cluster.running), 90, "all to be well")


def test_a_node_that_stops_says_so_and_one_that_is_killed_does_not(cluster: LocalCluster) -> None:
    leader = cluster.wait_ready()
    follower = next(node for node in cluster.running if node != leader)
    cluster.stop_node(follower, 60)
    others = cluster.running
    wait_until(lambda: all(not seen(cluster, by, follower)["reachable"] for by in others), 90, "it to be missed")
    assert all(seen(cluster, by, follower)["stopping"] for by in others)
    cluster.start(follower)
    wait_until(lambda: all(seen(cluster, by, follower)["reachable"] for by in others), 90, "it to be back")
    assert not any(seen(cluster, by, follower)["stopping"] for by in others)
    cluster.kill(follower)
    wait_until(lambda: all(not seen(cluster, by, follower)["reachable"] for by in others), 90, "it to be missed")
    assert not any(seen(cluster, by, follower)["stopping"] for by in others)
