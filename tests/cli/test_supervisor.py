"""The supervisor of `raftq up`, step by step, with a cluster that has no processes."""

import signal
from pathlib import Path

import pytest

from raftq.cli.local import supervisor
from raftq.cli.local.supervisor import RESTART_SECONDS_MAX, RESTART_SECONDS_MIN, Supervisor
from raftq.node.exit_codes import Exit
from raftq.node.local.cluster_file import LocalNode
from raftq.node.local.http_probe import NO_CREDENTIALS
from raftq.node.local.local_cluster import NodeExit


class Cluster:
    """The part of `LocalCluster` that a supervisor uses."""

    folder = Path("data").absolute()

    def __init__(self) -> None:
        self.nodes = [LocalNode(f"n{k}", f"http://127.0.0.1:{k}", f"127.0.0.1:{k}", 1, "d", "l") for k in (1, 2, 3)]
        self.running = [node.id for node in self.nodes]
        self.started: list[str] = []
        self.stray: list[str] = []
        self.left: list[LocalNode] = []
        self._ended: list[NodeExit] = []

    def end(self, node: str, code: int) -> None:
        self.running.remove(node)
        self._ended.append(NodeExit(node, code, "its last line"))

    def reap_exited(self) -> list[NodeExit]:
        ended, self._ended = self._ended, []
        return ended

    def unlisted_nodes(self) -> list[str]:
        return self.stray

    def stop_node(self, node: str) -> None:
        self.stray.remove(node)
        self.running.remove(node)

    def drop_removed_nodes(self) -> list[LocalNode]:
        left, self.left = self.left, []
        self.nodes = [node for node in self.nodes if node not in left]
        self.running = [node.id for node in self.nodes if node.id in self.running]
        return left

    def start(self, node: str) -> None:
        self.started.append(node)
        self.running.append(node)

    def keep_down(self, node: str) -> None:
        next(each for each in self.nodes if each.id == node).kept_down = True

    credentials = NO_CREDENTIALS

    def pid(self, node: str) -> int:
        return 7

    def url(self, node: str) -> str:
        return next(each for each in self.nodes if each.id == node).api_url


class Clock:
    now = 100.0

    def monotonic(self) -> float:
        return self.now


class Scene:
    def __init__(self, restart: bool) -> None:
        self.cluster, self.clock = Cluster(), Clock()
        self.answer: dict[str, object] | None = {"leader": "n1", "term": 1}
        self.said: list[str] = []
        self.supervisor: Supervisor
        self.restart = restart

    def step(self, seconds: float = 0.0) -> list[str]:
        """Do a step after `seconds`, and return the printed lines."""
        self.clock.now += seconds
        self.said.clear()
        self.supervisor.step()
        return self.said[:]


@pytest.fixture
def scene(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Scene:
    made = Scene(restart=getattr(request, "param", True))
    monkeypatch.setattr(supervisor.time, "monotonic", made.clock.monotonic)
    monkeypatch.setattr(supervisor, "print_event", made.said.append)
    monkeypatch.setattr(supervisor.http_probe, "cluster_status", lambda _url, **_how: made.answer)
    made.supervisor = Supervisor(made.cluster, restart=made.restart, leader="n1")  # type: ignore[arg-type]
    assert made.step() == []
    return made


def test_the_delay_before_a_restart_grows(scene: Scene) -> None:
    delays = []
    for _ in range(8):
        scene.cluster.end("n2", -9)
        [line] = scene.step()
        assert line.startswith("n2 was killed by SIGKILL; restarting it in ")
        delay = float(line.split(" in ")[1].removesuffix(" s"))
        assert scene.step(delay - 0.01) == []
        assert scene.step(0.02) == ["started n2 (process 7)"]
        delays.append(delay)
    assert delays[:3] == [RESTART_SECONDS_MIN, 2 * RESTART_SECONDS_MIN, 4 * RESTART_SECONDS_MIN]
    assert delays[-1] == RESTART_SECONDS_MAX


def test_a_crash_names_its_likely_cause(scene: Scene) -> None:
    scene.cluster.end("n2", -signal.SIGSEGV)
    [line] = scene.step()
    assert line.startswith("n2 was killed by SIGSEGV, perhaps because memory ran out; restarting it in ")


def test_a_node_that_ran_for_a_while_is_restarted_soon(scene: Scene) -> None:
    for _ in range(4):
        scene.step(supervisor.STABLE_SECONDS + 1)
        scene.cluster.end("n2", 1)
        assert scene.step()[0].endswith(f"its last line; restarting it in {RESTART_SECONDS_MIN:g} s")
        scene.step(RESTART_SECONDS_MIN)
    assert scene.cluster.started == ["n2"] * 4


@pytest.mark.parametrize("code", [Exit.CONFIG, Exit.DAMAGED, Exit.DISK_FULL, Exit.FOREIGN_DATA, Exit.PORT_TAKEN])
def test_a_node_that_needs_a_person_stays_down_until_raftq_start(scene: Scene, code: Exit) -> None:
    scene.cluster.end("n2", code)
    [line] = scene.step()
    assert f"exit code {code:d}, {code.meaning}: its last line" in line
    assert scene.step(3600) == []
    scene.cluster.nodes[1].kept_down = False
    assert scene.step() == ["started n2 (process 7)"]


def test_a_node_kept_down_is_not_restarted(scene: Scene) -> None:
    scene.cluster.nodes[1].kept_down = True
    scene.cluster.end("n2", -9)
    assert scene.step() == ["n2 was killed; to start it again: raftq start n2"]
    assert scene.step(3600) == []


def test_the_command_that_starts_a_node_again_names_the_folder(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Cluster, "folder", Path("/my data"))
    supervisor = Supervisor(scene.cluster, restart=False, leader="n1")  # type: ignore[arg-type]
    scene.cluster.end("n2", -9)
    supervisor.step()
    assert scene.said == ["n2 was killed by SIGKILL; to start it again: raftq start n2 --data '/my data'"]


@pytest.mark.parametrize("scene", [False], indirect=True)
def test_without_restart_whatever_dies_stays_down(scene: Scene) -> None:
    scene.cluster.end("n2", -9)
    assert scene.step() == ["n2 was killed by SIGKILL; to start it again: raftq start n2"]
    assert scene.step(3600) == []


def test_a_node_with_a_folder_that_differs_from_the_file_is_restarted(scene: Scene) -> None:
    scene.cluster.stray.append("n2")
    assert scene.step() == ["stopped n2", "started n2 (process 7)"]


def test_a_node_that_has_left_is_forgotten(scene: Scene) -> None:
    scene.cluster.nodes[1].leaves = True
    scene.cluster.end("n2", Exit.FENCED)
    [line] = scene.step()
    assert line == f"n2 ended with exit code 21, {Exit.FENCED.meaning}: its last line"
    scene.cluster.left.append(scene.cluster.nodes[1])
    assert scene.step() == ["n2 has left the cluster; its data is still in d"]
    assert scene.step(3600) == []


def test_a_leaving_node_that_dies_is_restarted(scene: Scene) -> None:
    """The cluster may need it until it has left."""
    scene.cluster.nodes[1].leaves = True
    scene.cluster.end("n2", -9)
    assert "restarting it in" in scene.step()[0]


def test_a_new_leader_is_printed_once_and_one_of_an_older_term_never(scene: Scene) -> None:
    scene.answer = {"leader": "n3", "term": 2}
    assert scene.step(1) == ["n3 leads (term 2)"]
    assert scene.step(1) == []
    scene.answer = {"leader": "n1", "term": 1}
    assert scene.step(1) == []


def test_a_missing_leader_is_printed_after_a_while(scene: Scene) -> None:
    scene.answer = {"leader": None, "term": 3}
    assert scene.step(1) == []
    assert scene.step(2) == ["no leader, though 3 of 3 nodes run"]
    assert scene.step(2) == []
    scene.answer = {"leader": "n1", "term": 4}
    assert scene.step() == ["n1 leads (term 4)"]


@pytest.mark.parametrize("scene", [False], indirect=True)
def test_a_majority_that_is_lost_after_the_leader_is_printed_too(scene: Scene) -> None:
    scene.answer = {"leader": None, "term": 3}
    assert scene.step(3) == ["no leader, though 3 of 3 nodes run"]
    scene.cluster.end("n2", -9)
    scene.cluster.end("n3", -9)
    assert scene.step()[-1] == "no leader: 1 of 3 nodes run, and writes need 2"
    assert scene.step(3) == []
