"""The `raftq setup` commands of one-node.md work on fake machines. tests/docs/test_runbooks.py parses the rest."""

# ruff: noqa: F811 - imported fixtures

import shutil

import pytest

from raftq.node import bootstrap_record, second_cluster
from tests.cli.setup_deploy_helpers import new  # noqa: F401 - a fixture
from tests.docs.blocks import ROOT

pytestmark = pytest.mark.sweep

HOST = "10.0.0.1"


def follow(sites, heading):
    section = (ROOT / "docs/operating/one-node.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    for line in section.splitlines():
        if line.startswith("raftq setup "):
            sites.setup(line.removeprefix("raftq setup "))
        elif line.startswith("ssh "):
            _, host, _, *command = line.split()
            sites[host].run(*command)
        elif "raftq restore -" in line:
            assert not sites[HOST].states
            assert not any(sites[HOST].data.iterdir())
            (sites[HOST].data / "data.mdb").write_text("restored")


@pytest.fixture
def single(new):
    shutil.rmtree("orders")
    new.members = {cluster: {"n1": (HOST, False)} for cluster in ("orders", "orders-2")}
    follow(new, "Set up the node")
    return new


def test_one_node_restarts_and_grows_to_three(single):
    single.refuses("deploy orders --restart", "restart this node by hand")
    follow(single, "Restart or upgrade")
    assert single[HOST].commands.count("systemctl start raftq.service") == 2
    follow(single, "Grow to three nodes")
    assert list(single.members["orders"]) == ["n1", "n2", "n3"]
    assert all("active" in machine.timer_states for machine in single.machines.values())
    assert not second_cluster.can_start_alone(single.config(HOST))
    assert bootstrap_record.restrict(single.config(HOST), "new disk", is_empty=True).join


def test_a_restore_keeps_the_old_data_and_the_nightly_backups(single):
    machine = single[HOST]
    (machine.data / "data.mdb").write_text("old")
    machine.states.discard("active")
    follow(single, "Restore a backup")
    assert single.config(HOST).cluster_id == "orders-2"
    assert (machine.root / "var/lib/raftq.orders/data.mdb").read_text() == "old"
    assert "active" in machine.timer_states


@pytest.mark.parametrize("is_stopped", [False, True])
def test_no_node_is_added_if_one_is_older_than_all_members(single, is_stopped):
    single.installed_versions["10.0.0.3"] = "0.9.1"
    if is_stopped:
        single[HOST].states.discard("active")
    single.setup("add orders n2=10.0.0.2 n3=10.0.0.3")
    single.refuses("deploy orders", r"n3 has raftq 0\.9.* on 10\.0\.0\.3, and deploy again")
    single.installed_versions.clear()
    single.setup("deploy orders")
    assert list(single.members["orders"]) == ["n1", "n2", "n3"]


def test_an_old_node_is_added_while_a_member_still_runs_its_release(single):
    single.running_versions[HOST] = single.installed_versions["10.0.0.3"] = "0.9.0"
    follow(single, "Grow to three nodes")
    assert list(single.members["orders"]) == ["n1", "n2", "n3"]
    single.running_versions = {"10.0.0.3": "0.9.0"}
    single.setup("deploy orders")
