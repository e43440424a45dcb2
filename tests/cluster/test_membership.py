"""Change the members of a real cluster while clients work. No acknowledged message is lost, and no retried request
fails."""

import os
import shutil
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from raftq.client.models import ClusterNode
from raftq.node.exit_codes import Exit
from raftq.node.local import http_probe
from raftq.node.local.polling import wait_until
from tests.cluster.client import ask
from tests.cluster.membership_helpers import SOME, assert_equal, cluster_of, leader, load_on, voters
from tests.cluster.up import READY, Up, run

pytestmark = pytest.mark.slow


@pytest.fixture
def running(up: Callable[..., Up]) -> Up:
    started = up()
    started.wait_for(READY)
    return started


def follower(running: Up) -> str:
    return next(node.id for node in running.nodes() if node.id != leader(running))


def change(running: Up, *arguments: str) -> str:
    code, said = run("cluster", *arguments, "--data", str(running.data))
    assert code == 0, said
    return said


def refused(running: Up, *arguments: str) -> str:
    code, said = run("cluster", *arguments, "--data", str(running.data))
    assert (code, said.count("raftq: ")) == (Exit.REFUSED, 1), said
    return said


def test_a_fourth_node_is_added_under_load_and_votes(running: Up) -> None:
    with load_on(running) as load:
        said = change(running, "add", "n4")
        assert said.startswith(f"n4 is now a learner: {running.node('n4').api_url}, with its data in ")
        assert said.endswith("n4 votes")
    assert voters(running) == ["n1", "n2", "n3", "n4"]
    assert_equal(running)
    # The new node's vote is now needed: 3 of 4.
    assert run("kill", follower(running), "--data", str(running.data))[0] == 0
    with load_on(running, load):
        pass


def test_a_cluster_that_was_changed_comes_back_as_it_was(running: Up, up: Callable[..., Up]) -> None:
    change(running, "add", "n4")
    change(running, "remove", "n1")
    assert ask("POST", f"{running.nodes()[0].api_url}/q/jobs", "kept").status == 201
    assert running.interrupt() == Exit.STOPPED
    again = up(new=False)
    again.wait_for(READY)
    assert [node.id for node in again.nodes()] == voters(again) == ["n2", "n3", "n4"]
    assert ask("GET", f"{again.node('n4').api_url}/q/jobs").text == '"kept"'
    assert (again.data / "n1" / "data.mdb").exists()


def test_a_dead_node_is_replaced_by_one_command_under_load(running: Up) -> None:
    with load_on(running):
        dead = follower(running)
        assert run("kill", dead, "--data", str(running.data))[0] == 0
        said = change(running, "replace", dead, "n4")
        assert f"n4 votes, and {dead} is removed" in said
        assert said.endswith(f"{dead} has left the cluster; its data is still in {running.data / dead}")
    rest = sorted({"n1", "n2", "n3", "n4"} - {dead})
    assert [node.id for node in running.nodes()] == voters(running) == rest
    assert_equal(running)


def test_a_leader_that_lives_is_replaced_under_load(running: Up) -> None:
    with load_on(running):
        old = leader(running)
        before = running.node(old)
        change(running, "replace", old, "n4")
    assert voters(running) == sorted({"n1", "n2", "n3", "n4"} - {old})
    assert http_probe.cluster_status(before.api_url) is None
    assert_equal(running)


def test_a_leader_is_removed_under_load(running: Up) -> None:
    with load_on(running):
        old = leader(running)
        before = running.node(old)
        change(running, "remove", old)
    rest = sorted({"n1", "n2", "n3"} - {old})
    assert [node.id for node in running.nodes()] == voters(running) == rest
    assert http_probe.cluster_status(before.api_url) is None
    assert_equal(running)


def test_leadership_is_handed_over_under_load(running: Up) -> None:
    with load_on(running):
        target = follower(running)
        code, said = run("cluster", "transfer", target, "--url", running.nodes()[0].api_url)
        assert (code, said) == (0, f"{target} leads")
    assert len(voters(running)) == 3


def test_a_change_that_would_lose_the_majority_is_refused_and_undone(running: Up) -> None:
    down = follower(running)
    other = next(node.id for node in running.nodes() if node.id not in (down, leader(running)))
    before = running.node(other)
    assert run("kill", down, "--data", str(running.data))[0] == 0
    with load_on(running):
        wait_until(lambda: not member(running, down).reachable, 90, f"{down} to be missed")
        hint = f"{down} first"
        assert hint in refused(running, "remove", other)
        assert hint in refused(running, "replace", other, other)
    now = running.node(other)
    assert (now.pid, now.leaves, now.joins, Path(now.data).name) == (before.pid, False, False, other)
    assert [node.id for node in running.nodes()] == voters(running) == ["n1", "n2", "n3"]


def member(running: Up, node: str) -> ClusterNode:
    return next(found for found in cluster_of(running).nodes if found.id == node)


def ends_fenced(running: Up, node: str, why: str) -> None:
    """Wait until the node ends with a line that says what to do. It is not restarted."""
    running.wait_for(f"{node} ended with exit code {Exit.FENCED:d}", why, "raftq cluster replace", "to start it again")
    wait_until(lambda: running.node(node).kept_down, 90, f"{node} to be kept down")


def test_a_wiped_folder_is_fenced_and_comes_back_by_one_command(running: Up, up: Callable[..., Up]) -> None:
    wiped = follower(running)
    command = f"raftq cluster replace {wiped} {wiped} --peer-address {running.node(wiped).peer_address}"
    with load_on(running) as load:
        assert run("kill", wiped, "--data", str(running.data))[0] == 0
        shutil.rmtree(running.data / wiped)
        run("start", wiped, "--data", str(running.data))
        wait_until(lambda: command in Path(running.node(wiped).log).read_text(), 90, "the command in the log")
    # It also waits when the whole cluster restarts, and the others continue without it.
    assert running.interrupt() == Exit.STOPPED
    again = up(new=False)
    again.wait_for(READY)
    urls = ",".join(node.api_url for node in sorted(again.nodes(), key=lambda node: node.id != wiped))
    command = command.replace("replace", f"replace --url {urls}")
    wait_until(lambda: command in run("why", "--url", urls)[1], 90, "the command in raftq why")
    with load_on(again, load):
        code, said = run(*command.split()[1:])
        assert code == 0, said
    assert voters(again) == ["n1", "n2", "n3"]
    assert_equal(again)


def test_an_old_copy_of_a_folder_is_fenced_and_comes_back_by_one_command(running: Up) -> None:
    old = follower(running)
    data, copy = running.data / old, running.data / "copy"
    with load_on(running) as load:
        assert run("kill", old, "--data", str(running.data))[0] == 0
        shutil.copytree(data, copy)
        assert run("start", old, "--data", str(running.data))[0] == 0
        wait_until(lambda: member(running, old).reachable, 90, f"{old} to be back")
        load.wait_for(SOME)
        assert run("kill", old, "--data", str(running.data))[0] == 0
        shutil.rmtree(data)
        copy.rename(data)
        run("start", old, "--data", str(running.data))
        ends_fenced(running, old, "has an old copy of its data folder")
        change(running, "replace", old, old)
    assert voters(running) == ["n1", "n2", "n3"]
    assert_equal(running)


def test_an_addition_that_was_interrupted_is_taken_up_again(running: Up) -> None:
    """Kill `raftq cluster add` while the new node does not answer. The same command then continues."""
    change(running, "add", "n4", "--no-wait")
    said = change(running, "add", "n4")
    assert said.endswith("n4 votes")
    assert voters(running) == ["n1", "n2", "n3", "n4"]
    assert sum(node.id == "n4" for node in running.nodes()) == 1


def test_a_learner_that_dies_is_started_again_on_its_new_folder(running: Up) -> None:
    node = follower(running)
    change(running, "replace", node, node, "--no-wait")
    pid = running.node(node).pid
    assert pid is not None
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: running.node(node).pid not in (None, pid), 90, f"{node} to be started again")
    wait_until(lambda: voters(running) == ["n1", "n2", "n3"], 90, f"{node} to vote")
    assert Path(running.node(node).data).name == f"{node}-2"
