"""Clients reach the cluster of cluster.yml from this machine and from its network."""

import subprocess

import pytest

from raftq.client.client import AsyncClient
from raftq.client.models import NewMessage
from tests.docker.composed import Composed

pytestmark = pytest.mark.docker

URLS = {f"n{number}": f"http://127.0.0.1:770{number}" for number in (1, 2, 3)}


async def test_clients_on_this_machine_find_the_leader_through_any_node(cluster: Composed) -> None:
    for node, url in URLS.items():
        async with AsyncClient(url, token=cluster.token()) as client:
            assert {each.id: each.api_url for each in (await client.cluster()).nodes}.items() >= URLS.items()
            await client.enqueue("jobs", [NewMessage(body=node)])
            [message] = await client.lease("jobs", wait_seconds=5)
            assert message.body == node
            assert [settled.status for settled in await client.ack("jobs", [message.receipt])] == ["done"]


def test_clients_in_the_docker_network_find_the_leader(cluster: Composed) -> None:
    cluster.raftq("n2", "enqueue", "inside", "hello")
    receipt, body = cluster.raftq("n3", "lease", "inside", "--wait", "5").split()
    assert body == "hello"
    assert cluster.raftq("n1", "ack", "inside", receipt).split() == [receipt, "done"]
    assert "http://n1:7701" in cluster.raftq("n1", "cluster")


def test_requests_without_a_token_are_refused(cluster: Composed) -> None:
    asked = ["curl", "-sS", "-o", "/dev/null", "-w", "%{http_code}", "-d", "hello", f"{URLS['n1']}/q/jobs"]
    assert subprocess.run(asked, capture_output=True, text=True, check=True).stdout == "401"


async def test_acknowledged_messages_survive_a_restart_of_all_nodes(cluster: Composed) -> None:
    token = cluster.token()
    async with AsyncClient(list(URLS.values()), token=token) as client:
        await client.enqueue("kept", [NewMessage(body=1)])
        cluster.do("stop")
        assert [cluster.state(node)["ExitCode"] for node in URLS] == [0, 0, 0]
        cluster.do("up", "-d")
        assert cluster.token() == token
        assert [message.body for message in await client.lease("kept", wait_seconds=10)] == [1]


def test_a_node_is_removed_and_comes_back_with_an_empty_volume(cluster: Composed) -> None:
    """With its old volume, a removed node stays down and says why."""
    cluster.raftq("n1", "cluster", "remove", "n3")
    cluster.wait_down("n3")
    cluster.do("restart", "n3")
    last = cluster.wait_down("n3", times=2).splitlines()[-2]
    assert "/data: " in last
    assert "n3 was removed" in last
    assert "move its data aside" in last
    cluster.wait_unhealthy("n3")
    cluster.do("rm", "-sf", "n3")
    cluster.do("run", "--rm", "--no-deps", "--entrypoint", "find /data -mindepth 1 -delete", "n3")
    cluster.do("up", "-d", "--no-deps", "n3", RAFTQ_JOIN="true")
    cluster.raftq("n1", "cluster", "add", "n3", "--peer-address", "n3:8701")
    assert cluster.raftq("n3", "cluster").count("follower") == 2
    cluster.wait_healthy("n3")


def test_it_grows_to_five_nodes(cluster: Composed) -> None:
    cluster.do("--profile", "five", "up", "-d")
    for node in ("n4", "n5"):
        cluster.raftq("n1", "cluster", "add", node, "--peer-address", f"{node}:8701")
    shown = cluster.raftq("n4", "cluster")
    assert shown.count("follower") == 4
    assert "http://n5:7705" in shown
