"""A replay and an undo on three nodes, whose leader is killed in the middle."""

import json
import subprocess
import time

import pytest

from raftq import Client, NewMessage
from raftq.common.node_process import RAFTQ
from raftq.node.local.local_cluster import LocalCluster
from tests.cluster.conftest import NewCluster

pytestmark = pytest.mark.slow


def enqueue(client: Client, bodies: range) -> None:
    for start in range(0, len(bodies), 1000):
        client.enqueue("mails", [NewMessage(body=body) for body in bodies[start : start + 1000]])


def work(client: Client) -> list[int]:
    """Ack all messages, and return their bodies."""
    bodies: list[int] = []
    while messages := client.lease("mails", max=1000, lease_seconds=600):
        client.ack("mails", [message.receipt for message in messages])
        bodies += [message.body for message in messages]
    return bodies


def run_with_kills(cluster: LocalCluster, client: Client, *arguments: str) -> tuple[int, list[int]]:
    """Kill the leader and the command after the first page, then repeat the command.

    Return the number of messages that it reports, and the bodies that a worker has acked meanwhile and afterwards.
    """
    urls = ",".join(cluster.url(node.id) for node in cluster.nodes)
    command = [*RAFTQ, *arguments, "--yes", "--json", "--url", urls]
    leader = cluster.wait_ready()
    with subprocess.Popen([*command, "--messages-per-second", "20"]) as slow:
        try:
            deadline = time.monotonic() + 60
            while not (first := client.lease("mails", max=20, wait_seconds=1, lease_seconds=600)):
                assert slow.poll() is None
                assert time.monotonic() < deadline
            cluster.kill(leader)
            client.ack("mails", [message.receipt for message in first])
            second = client.lease("mails", max=20, wait_seconds=60, lease_seconds=600)
            client.ack("mails", [message.receipt for message in second])
            assert slow.poll() is None
        finally:
            slow.kill()
    cluster.start(leader)
    result = subprocess.run(command, stdout=subprocess.PIPE, check=True)
    return json.loads(result.stdout)["enqueued"], [message.body for message in (*first, *second)] + work(client)


def test_exactly_the_acked_jobs_run_again_and_exactly_the_purged_messages_return(new_cluster: NewCluster) -> None:
    cluster = new_cluster(flags=["--archive-seconds=1d"])
    with Client([cluster.url(node.id) for node in cluster.nodes]) as client:
        enqueue(client, range(5000))
        assert len(work(client)) == 5000
        replayed = run_with_kills(cluster, client, "archive", "replay", "mails", "--since", "1h ago")
        assert replayed == (5000, list(range(5000)))

        enqueue(client, range(5000, 7600))
        client.ack("mails", [message.receipt for message in client.lease("mails", max=600)])
        assert client.purge_queue("mails") == 2000
        assert run_with_kills(cluster, client, "queues", "undelete", "mails") == (2000, list(range(5600, 7600)))
