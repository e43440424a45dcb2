"""A node whose data folder was deleted confirms nothing more, and its backup has all that it has confirmed."""

import json
import shutil
import urllib.request
from pathlib import Path

import pytest

from raftq.common.free_ports import free_port_range
from raftq.node.local import http_probe
from raftq.node.local.local_cluster import PEER_PORT_OFFSET
from raftq.node.local.polling import wait_until
from raftq.storage import snapshot
from tests.cluster.backup_helpers import urls
from tests.cluster.client import SECONDS, ask, drain, enqueue
from tests.cluster.up import READY, run
from tests.support.bodies import incompressible

pytestmark = pytest.mark.slow


def get(url):
    return http_probe.request("GET", url, seconds=SECONDS)


def delete_folder(cluster, node):
    folder = next(Path(each.data) for each in cluster.nodes if each.id == node)
    shutil.rmtree(folder, ignore_errors=True)  # the node may create a file meanwhile


def wait_for_withdrawal(url):
    wait_until(lambda: "were deleted" in get(f"{url}/readyz").text, SECONDS, "the node to notice")


def test_the_backup_of_a_busy_single_node_has_every_confirmed_write(new_cluster, up, tmp_path):
    cluster = new_cluster(size=1)
    url = cluster.url("n1")

    def is_confirmed():
        body = json.dumps({"body": incompressible(1_000_000)})
        response = http_probe.request("POST", f"{url}/v1/queues/jobs/messages", body, seconds=SECONDS)
        assert response.status in (201, 503), response.text
        return response.status == 201

    outcomes = []
    while sum(outcomes) < 14:  # the next segment of the log is then soon due
        outcomes.append(is_confirmed())
    delete_folder(cluster, "n1")
    while outcomes[-1]:
        outcomes.append(is_confirmed())
    wait_for_withdrawal(url)
    assert not is_confirmed()
    assert [get(url + path).status for path in ("/healthz", "/metrics", "/readyz")] == [200, 200, 503]
    assert "Do not restart it yet" in " ".join(run("why", "--url", url)[1].split())

    code, said = run("backup", str(tmp_path / "saved"), "--url", url)
    assert code == 0, said
    urllib.request.urlretrieve(f"{url}/v1/cluster/snapshot", tmp_path / "plain")  # noqa: S310 - a local node
    assert snapshot.check(tmp_path / "plain").index == snapshot.check(tmp_path / "saved").index

    port = free_port_range(3, PEER_PORT_OFFSET)
    code, said = run(
        "restore", str(tmp_path / "saved"), "--data", str(tmp_path / "new"), "--port", str(port), "--nodes=1"
    )
    assert code == 0, said
    restored = up(data=tmp_path / "new", new=False)
    restored.wait_for(READY)
    ready = ask("GET", f"{urls(restored)[0]}/v1/queues/jobs/stats").json()["ready"]
    assert sum(outcomes) <= ready <= len(outcomes)


def test_an_idle_leader_withdraws_and_the_others_say_why(cluster):
    leader = cluster.wait_ready()
    other = next(node.id for node in cluster.nodes if node.id != leader)
    assert enqueue(cluster, leader, "before").status == 201
    delete_folder(cluster, leader)
    wait_for_withdrawal(cluster.url(leader))

    def is_reported():
        return f"`{leader}` has left the cluster, because its data files" in get(f"{cluster.url(other)}/v1/causes").text

    wait_until(is_reported, SECONDS, "the others to report it")
    assert enqueue(cluster, other, "after").status == 201
    assert drain(cluster, other) == ["before", "after"]
    assert leader in cluster.running


def test_a_folder_that_was_moved_away_can_be_moved_back(new_cluster, tmp_path):
    cluster = new_cluster(size=1, flags=["--archive-seconds=3600"])
    folder = Path(cluster.nodes[0].data)
    assert enqueue(cluster, "n1", "archived").status == 201
    assert drain(cluster, "n1") == ["archived"]
    assert enqueue(cluster, "n1", "kept").status == 201
    folder.rename(tmp_path / "away")
    wait_for_withdrawal(cluster.url("n1"))
    cluster.stop_node("n1", SECONDS)
    assert not folder.exists()
    (tmp_path / "away").rename(folder)
    cluster.start("n1")
    cluster.wait_ready()
    assert drain(cluster, "n1") == ["kept"]
