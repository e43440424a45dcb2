"""Two nodes on this machine's processor, and one on an emulated arm64."""

import os
import subprocess
from contextlib import closing

import pytest

from raftq import Client, NewMessage
from raftq.bench.system_stats import metric
from raftq.node.local.polling import wait_until
from tests.cluster.client import ask
from tests.cluster.load import Load
from tests.released.upgrade_helpers import NODES, ROOT, Installation, Nodes

pytestmark = [
    pytest.mark.platforms,
    pytest.mark.skipif("ARM64_PYTHON" not in os.environ, reason="make test SUITE=platforms"),
]

SLOW_ELECTIONS = "--election-ms-min=4000", "--election-ms-max=8000", "--heartbeat-ms=400"
SECONDS = 600


def read(nodes, node, name):
    return metric(ask("GET", f"{nodes.urls[node]}/metrics").text, name, 0)


def compact_log(nodes, leader):
    """Enqueue until the leader has dropped the entries that it has now."""
    with Client(nodes.urls[leader]) as client:
        last_index = read(nodes, leader, "raftq_raft_commit_index")
        while read(nodes, leader, "raftq_raft_first_index") <= last_index + 1:
            client.queue("filler").enqueue_many([NewMessage(body=os.urandom(1_000_000))] * 4)
            client.purge_queue("filler")


@pytest.mark.timeout(3 * SECONDS)
def test_each_architecture_leads_and_sends_a_snapshot_to_the_other(tmp_path):
    python = os.environ["ARM64_PYTHON"]
    assert subprocess.check_output([python, "-c", "import platform; print(platform.machine())"]) == b"aarch64\n"
    native = Installation(ROOT, tmp_path / "native")
    installations = {"n1": native, "n2": native, "n3": Installation(ROOT, tmp_path / "arm64", python)}
    with closing(Nodes(tmp_path, SLOW_ELECTIONS)) as nodes:
        for node in NODES:
            nodes.start(node, installations[node])
        nodes.wait_until_ready(SECONDS)
        everyone = ",".join(nodes.urls.values())
        load = Load(list(nodes.urls.values()), seed=1, enqueuers=1, workers=1, patience_seconds=SECONDS)
        load.start()
        try:
            for leader, follower in ("n1", "n3"), ("n3", "n1"):
                transfer(native, nodes, leader)
                load.wait_for(100, SECONDS)
                nodes.stop(follower)
                compact_log(nodes, leader)
                nodes.start(follower, installations[follower])
                nodes.wait_until_ready(SECONDS)
                wait_until(
                    lambda node=follower: read(nodes, node, "raftq_snapshots_installed_total"), SECONDS, "a copy"
                )
                assert nodes.leader() == leader
            transfer(native, nodes, "n1")
            load.wait_for(100, SECONDS)
        finally:
            load.end()
        load.check()
        native.run("raftq cluster verify", everyone)
        assert nodes.alarms() == []


def transfer(installation, nodes, leader):
    """A node refuses the leadership until it has caught up."""
    if nodes.leader() != leader:
        installation.run(f"until raftq cluster transfer {leader}; do sleep 1; done", nodes.urls["n2"])
    assert nodes.leader() == leader
