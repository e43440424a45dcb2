"""After a failover, both sites report each other, the old site stops serving, and its messages are brought over."""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from raftq.common.free_ports import free_port_range
from raftq.node.local import http_probe
from raftq.node.local.polling import wait_until
from raftq.node.old_site import records
from tests.cluster.client import ask
from tests.cluster.up import run
from tests.node.conftest import Node, start  # noqa: F401 - a fixture
from tests.node.helpers import RECOVERY

pytestmark = pytest.mark.extended


def test_the_old_site_stops_serving_and_its_stranded_messages_are_brought_over(
    tmp_path: Path,
    start: Callable[..., Node],  # noqa: F811
) -> None:
    first = free_port_range(6, 6)
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text("s" * 32)
    url, peer = {}, {}

    def write_settings(node: str, number: int, cluster_id: str, joins: str = "") -> None:
        url[node], peer[node] = f"http://127.0.0.1:{first + number}", f"127.0.0.1:{first + 3 + number}"
        settings = {"node_id": node, "cluster_id": cluster_id, "data": str(tmp_path / node), "peer_listen": peer[node]}
        settings |= {"api_listen": url[node].removeprefix("http://"), "peer_secret_file": str(tmp_path / "secret")}
        settings |= {"join": True, "members": f"{joins}={peer[joins]}"} if joins else {}
        (tmp_path / f"{node}.toml").write_text("".join(f"{key} = {json.dumps(settings[key])}\n" for key in settings))

    def launch(node: str) -> Node:
        started = start([f"--config={tmp_path / node}.toml"])
        wait_until(lambda: http_probe.cluster_status(url[node]) is not None, 90, f"{node} to start")
        return started

    def kill(node: Node) -> None:
        node.process.kill()
        node.process.wait()

    def must(*arguments: str) -> None:
        code, said = run(*arguments)
        assert code == 0, said

    def wait_for(node: str, path: str, text: str) -> None:
        wait_until(lambda: text in http_probe.request("GET", url[node] + path).text, 90, f"{text} in {path} of {node}")

    def enqueue(body: str) -> None:
        assert ask("POST", f"{url['n1']}/v1/queues/jobs/messages", {"body": body}).status < 300

    write_settings("n1", 0, "old")
    write_settings("dr1", 1, "old", joins="n1")
    n1, dr1 = launch("n1"), launch("dr1")
    must("cluster", "add", "dr1", "--standby", "--peer-address", peer["dr1"], "--url", url["n1"])
    enqueue("replicated")
    # The last committed entry may be copied again, and a node stores the commit index only with a later entry.
    for name in "later", "latest":
        must("queues", "create", name, "--url", url["n1"])
        wait_for("dr1", "/v1/queues?consistency=stale", name)
    kill(dr1)
    enqueue("stranded")
    kill(n1)

    must("recover", f"--config={tmp_path}/dr1.toml", "--cluster-id=new", "--stop-old-site", "--yes")
    write_settings("dr1", 1, "new")
    write_settings("dr2", 2, "new", joins="dr1")
    launch("dr1"), launch("dr2")
    must("cluster", "add", "dr2", "--peer-address", peer["dr2"], "--url", url["dr1"])
    wait_for("dr2", "/v1/cluster", '"old_cluster_id":"old"')
    must("backup", str(tmp_path / "backup"), "--data", str(tmp_path / "n1"))
    must("restore", str(tmp_path / "backup"), "--stranded", "--url", url["dr1"])
    code, said = run("lease", "jobs", "--max=9", "--url", url["dr1"])
    assert (code, [line.split()[1] for line in said.splitlines()]) == (0, ["replicated", "stranded"])

    launch("n1")
    wait_for("n1", "/readyz", "problems/replaced")
    wait_for("n1", "/v1/causes", "was recovered as the cluster `new`")
    wait_for("dr2", "/v1/causes", "has stopped serving clients")
    must("recover", "--serve-again", f"--config={tmp_path}/n1.toml")
    wait_for("n1", "/readyz", "ready\n")
    wait_for("dr2", "/v1/causes", "Clients can still use `n1`")


def test_a_node_stops_with_its_leader_and_can_serve_again_alone(
    tmp_path: Path,
    start: Callable[..., Node],  # noqa: F811
) -> None:
    first = free_port_range(4, 4)
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text("s" * 32)
    members = f"n1=127.0.0.1:{first + 2},n2=127.0.0.1:{first + 3}"
    url = f"http://127.0.0.1:{first + 1}"

    def launch(number: int) -> Node:
        options = [f"--node-id=n{number + 1}", "--cluster-id=old", f"--data={tmp_path}/n{number + 1}"]
        options += [f"--api-listen=127.0.0.1:{first + number}", f"--peer-listen=127.0.0.1:{first + 2 + number}"]
        return start([*options, f"--members={members}", f"--peer-secret-file={tmp_path}/secret"])

    def wait_for_n2(text: str) -> None:
        wait_until(lambda: text in http_probe.request("GET", f"{url}/readyz").text, 90, f"{text} in /readyz of n2")

    n1, _ = launch(0), launch(1)
    wait_until(lambda: http_probe.cluster_status(url) is not None, 90, "n2 to start")
    wait_for_n2("ready\n")
    n1.process.kill()
    n1.process.wait()
    records.write_replaced(tmp_path / "n1", RECOVERY)
    launch(0)
    wait_for_n2("problems/replaced")
    records.allow_serving(tmp_path / "n2", now_ms=0)
    wait_for_n2("ready\n")
    assert ask("POST", f"{url}/v1/cluster/leader", {"node": "n1"}).status < 300
    enqueue = partial(ask, "POST", f"{url}/v1/queues/jobs/messages", {"body": "served"})
    wait_until(lambda: enqueue().status < 300, 90, "n2 to forward an enqueue to the stopped leader")
