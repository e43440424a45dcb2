"""A cluster of real processes keeps every acknowledged message, whichever nodes end."""

import signal

import pytest

from raftq.node.local import http_probe
from raftq.node.local.local_cluster import LocalCluster
from raftq.node.local.polling import wait_until
from tests.cluster.client import ask, drain, enqueue
from tests.cluster.local_cluster_helpers import Load, followers

pytestmark = pytest.mark.extended


def test_a_message_passes_through_any_two_nodes(cluster: LocalCluster) -> None:
    for number, node in enumerate(cluster.running):
        assert enqueue(cluster, node, number).status == 201
    assert drain(cluster, cluster.running[-1]) == [0, 1, 2]


def test_all_nodes_killed_at_once_under_load(cluster: LocalCluster) -> None:
    with Load(cluster, followers(cluster, cluster.wait_ready())[0]) as running:
        running.wait_for(200)
        for node in cluster.running:
            cluster.signal(node, signal.SIGKILL)
        for node in cluster.running:
            cluster.kill(node)
    cluster.start_all()
    leader = cluster.wait_ready()
    assert set(running.acknowledged) <= set(drain(cluster, leader))


def test_a_leader_that_is_stopped_hands_over_and_answers_everything(cluster: LocalCluster) -> None:
    leader = cluster.wait_ready()
    with Load(cluster, followers(cluster, leader)[0]) as running:
        running.wait_for(50)
        cluster.signal(leader, signal.SIGTERM)
        wait_until(
            lambda: [ended for ended in cluster.reap_exited() if ended.code == 0], 90, f"{leader} to end with code 0"
        )
        running.wait_for(50)
    # A connection that the stopping node has not accepted yet is refused. Every other request is answered.
    assert running.others <= {("none",), (503, "no")}
    assert drain(cluster, cluster.running[0]) == running.acknowledged


def test_without_a_majority_nothing_is_acknowledged(cluster: LocalCluster) -> None:
    leader = cluster.wait_ready()
    assert enqueue(cluster, leader, "before").status == 201
    for node in followers(cluster, leader):
        cluster.kill(node)
    answer = wait_until(lambda: _refused(cluster, leader), 90, "a refusal")
    assert answer.json()["applied"] in ("no", "unknown")
    down = next(node.id for node in cluster.nodes if node.id not in cluster.running)
    cluster.start(down)
    wait_until(lambda: enqueue(cluster, leader, "after").status == 201, 90, "an acknowledgement")
    bodies = drain(cluster, leader)
    assert (bodies[0], bodies[-1]) == ("before", "after")


def _refused(cluster: LocalCluster, node: str) -> http_probe.ProbeResponse | None:
    answer = http_probe.request(
        "POST", f"{cluster.url(node)}/v1/queues/jobs/messages", '{"body": "meanwhile"}', seconds=60
    )
    return answer if answer.status == 503 else None


def test_equal_nodes_state_equal_digests(cluster: LocalCluster) -> None:
    for number in range(20):
        enqueue(cluster, "n1", number)
    nodes = ask("GET", f"{cluster.url('n2')}/v1/cluster/digest").json()["nodes"]
    assert len(nodes) == 3
    assert len(set(nodes.values())) == 1


def test_a_stop_ends_paused_nodes_too_and_gracefully(cluster: LocalCluster) -> None:
    follower = followers(cluster, cluster.wait_ready())[0]
    cluster.signal(follower, signal.SIGSTOP)
    assert cluster.stop(seconds=90) == []
    assert cluster.running == []
    assert [node.pid for node in cluster.nodes] == [None, None, None]
