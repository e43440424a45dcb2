"""Back up a cluster while clients work, and start a new cluster from the backup."""

import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from raftq.common.free_ports import free_port_range
from raftq.common.node_process import RAFTQ
from raftq.node.exit_codes import Exit
from raftq.node.local import http_probe
from raftq.node.local.cluster_file import ClusterFile
from raftq.node.local.local_cluster import PEER_PORT_OFFSET, new_state
from raftq.node.local.polling import wait_until
from raftq.storage import snapshot
from tests.cluster.backup_helpers import ack, assert_equal, bodies_of, enqueue, lease, urls
from tests.cluster.client import ask
from tests.cluster.load import Load
from tests.cluster.up import READY, Up, run

pytestmark = pytest.mark.slow


@pytest.fixture
def old(up: Callable[..., Up]) -> Up:
    started = up()
    started.wait_for(READY)
    return started


def test_a_backup_under_load_becomes_a_new_cluster(old: Up, up: Callable[..., Up], tmp_path: Path) -> None:
    enqueue(old, "first", "second", "third")
    leased = lease(old)
    follower = next(
        node for node in old.nodes() if node.id != ask("GET", f"{urls(old)[0]}/v1/cluster").json()["leader"]
    )
    load = Load(urls(old), seed=1)
    load.start()
    try:
        load.wait_for(300)
        wait_until(
            lambda: ask("GET", f"{follower.api_url}/v1/queues/marks/stats?consistency=stale").status == 200, 20, ""
        )
        code, said = run("backup", str(tmp_path / "b.snapshot"), "--url", follower.api_url)
        assert (code, f"from {follower.api_url}" in said) == (0, True), said
        load.wait_for(300)
    finally:
        load.end()
    assert load.failed == []
    load.check()
    head = snapshot.check(tmp_path / "b.snapshot")
    assert str(head.index) in said.replace(",", "")
    assert not list(Path(follower.data).glob("snapshots/*"))

    data = tmp_path / "new"
    port = free_port_range(3, PEER_PORT_OFFSET)
    code, said = run("restore", str(tmp_path / "b.snapshot"), "--data", str(data), "--port", str(port))
    assert (code, said.endswith(f"raftq up --data {data}")) == (0, True), said
    new = up(data=data, new=False)
    new.wait_for(READY)
    assert_equal(new)
    counts = ask("GET", f"{urls(new)[0]}/v1/queues/jobs/stats").json()
    assert counts["leased"] == 0
    assert counts["ready"] > 0

    # Receipts of the old cluster are gone. Messages that were leased there are leased again with a higher fence.
    assert ack(new, leased.receipt) == "gone"
    again = lease(new)
    assert (again.body, again.id, again.fence > leased.fence) == ("first", leased.id, True)
    assert ack(new, again.receipt) == "done"
    assert bodies_of(new) == ["second", "third"]
    # The old cluster still works.
    assert ack(old, leased.receipt) == "done"
    assert bodies_of(old) == ["second", "third"]


@pytest.mark.usefixtures("lasting_leader")
def test_what_is_left_of_the_old_cluster_cannot_mix_with_the_new_one(
    old: Up, up: Callable[..., Up], tmp_path: Path
) -> None:
    """The new cluster uses the old one's addresses, and an old node starts in place of a new one."""
    enqueue(old, "one")
    assert run("backup", str(tmp_path / "b"), "--url", urls(old)[0])[0] == 0
    stored = ClusterFile(old.data).read()
    assert stored is not None
    assert old.interrupt() == Exit.STOPPED
    port = stored.nodes[0].api_url.rpartition(":")[2]
    assert run("restore", str(tmp_path / "b"), "--data", str(tmp_path / "new"), "--port", port)[0] == 0
    new = up(data=tmp_path / "new", new=False)
    new.wait_for(READY)
    assert run("kill", "n1", "--data", str(new.data))[0] == 0
    told = f"{urls(new)[1]}/v1/cluster"
    before = wait_until(lambda: ask("GET", told).json()["leader"] and ask("GET", told).json(), 90, "a leader")
    assert before["cluster_id"] != stored.cluster_id

    n1 = stored.nodes[0]
    flags = [
        "node",
        "--node-id=n1",
        f"--data={n1.data}",
        f"--api-listen={n1.api_url.removeprefix('http://')}",
        f"--peer-listen={n1.peer_address}",
        f"--members={','.join(f'{node.id}={node.peer_address}' for node in stored.nodes)}",
    ]
    code, said = run(*flags, f"--cluster-id={before['cluster_id']}")
    assert (code, f"holds data of cluster {stored.cluster_id}" in said) == (Exit.FOREIGN_DATA, True)
    stranger = Stranger([*flags, f"--cluster-id={stored.cluster_id}"], tmp_path / "log")
    try:
        stranger.wait_for(f"it belongs to cluster '{stored.cluster_id}'")
        enqueue(new, "two")
    finally:
        stranger.end()
    after = ask("GET", told).json()
    assert (after["leader"], after["term"]) == (before["leader"], before["term"])
    assert run("start", "n1", "--data", str(new.data))[0] == 0
    wait_until(lambda: (http_probe.cluster_status(urls(new)[0]) or {}).get("leader"), 90, "n1 to be ready")
    assert bodies_of(new) == ["one", "two"]
    assert_equal(new)


class Stranger:
    """A running `raftq node`, and its log."""

    def __init__(self, arguments: list[str], log: Path) -> None:
        self._log = log
        with log.open("wb") as file:
            self._process = subprocess.Popen([*RAFTQ, *arguments], stdout=file, stderr=file, env=os.environ)

    def wait_for(self, words: str) -> None:
        try:
            wait_until(lambda: words in self._log.read_text(), 90, words)
        except TimeoutError as error:
            raise AssertionError(self._log.read_text()) from error

    def end(self) -> None:
        self._process.kill()
        self._process.wait()


def test_a_cluster_of_machines_is_restored_node_by_node(old: Up, up: Callable[..., Up], tmp_path: Path) -> None:
    """Start the nodes from settings alone. The test writes `cluster.json` only to start them together."""
    enqueue(old, "one", "two")
    leased = lease(old)
    assert run("backup", str(tmp_path / "b"), "--url", urls(old)[1])[0] == 0
    folder = tmp_path / "new"
    folder.mkdir()
    state = new_state(folder, 3, free_port_range(3, PEER_PORT_OFFSET))
    members = ",".join(f"{node.id}={node.peer_address}" for node in state.nodes)
    for node in state.nodes:
        flags = [f"--node-id={node.id}", f"--cluster-id={state.cluster_id}", f"--members={members}"]
        code, said = run("restore", str(tmp_path / "b"), *flags, f"--data={node.data}")
        assert (code, f"{node.id} of the new cluster {state.cluster_id}" in said) == (0, True), said
    code, said = run("restore", str(tmp_path / "b"), *flags, f"--data={node.data}")
    assert (code, "restore into a new folder" in said) == (Exit.CONFIG, True), said
    ClusterFile(folder).create(state)
    new = up(data=folder, new=False)
    new.wait_for(READY)
    assert ack(new, leased.receipt) == "gone"
    assert_equal(new)
    assert bodies_of(new) == ["one", "two"]
