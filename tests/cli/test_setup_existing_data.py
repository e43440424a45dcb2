"""`raftq setup deploy` strands no messages of the clusters that it finds on the machines."""

# ruff: noqa: F811 - imported fixtures

import shutil

import msgspec
import pytest

from raftq.node import bootstrap_record
from tests.cli.setup_deploy_helpers import new, sites  # noqa: F401 - fixtures
from tests.node.helpers import RECOVERY

pytestmark = pytest.mark.sweep


def test_a_mistyped_address_does_not_stop_the_node_of_another_cluster(sites):
    sites.members["mails"] = {"m1": ("10.0.0.4", False)}
    sites.setup("create mails m1=10.0.0.4")
    sites.setup("deploy mails")
    bootstrap_record.add(sites["10.0.0.4"].etc / "bootstrap-record", "mails", "uuid")
    sites.setup("add orders n4=10.0.0.4")
    for options in ("--move-aside", ""):
        sites.refuses(f"deploy orders {options}", "may be in production")
    sites["10.0.0.4"].states.discard("active")
    assert "n4 votes" in sites.setup("deploy orders --move-aside")


@pytest.mark.parametrize("has_run", [True, False])
def test_rebuilt_machines_do_not_create_a_cluster_that_a_stopped_node_has_been_in(new, has_run):
    new.setup("deploy orders --no-start")  # so the folder never sees the cluster run
    (new["10.0.0.3"].etc / "awaits-restore").unlink()
    if has_run:
        bootstrap_record.add(new["10.0.0.3"].etc / "bootstrap-record", "orders", "uuid")
    rebuilt = ("10.0.0.1", "10.0.0.2")
    for host in rebuilt:
        shutil.rmtree(new.machines.pop(host).root)
    new.setup("deploy orders")
    for host in rebuilt:
        assert bootstrap_record.restrict(new.config(host), "new disk", is_empty=True).join == has_run


@pytest.mark.parametrize("has_missed_rotation", [False, True])
def test_a_failback_warns_of_stranded_messages(sites, has_missed_rotation):
    sites.setup("add orders dr1=10.9.0.1 --standby")
    sites.setup("deploy orders")
    sites.recover("10.9.0.1", "new")
    sites.recoveries["new"] = [msgspec.structs.replace(RECOVERY, cluster_id="new", old_cluster_id="orders")]
    sites.setup("sync orders --from dr1")
    if has_missed_rotation:
        sites.setup("create other x1=10.0.0.9")
        shutil.copy("other/secret", sites["10.0.0.1"].etc)
    sites.setup("add orders n1=10.0.0.1 --standby")
    for options in ("--dry-run", ""):
        assert "Bring over stranded messages" in sites.setup(f"deploy orders --move-aside {options}")
    assert "Bring over" not in sites.setup("deploy orders --move-aside")


def test_a_deploy_starts_no_node_whose_restore_never_began(new):
    new.setup("deploy orders --no-start")
    new.refuses("deploy orders", "n1: .*nothing was restored")
    assert not any(machine.states for machine in new.machines.values())
    for machine in new.machines.values():
        (machine.root / "var/lib/raftq/data.mdb").touch()
    assert "the cluster orders runs" in new.setup("deploy orders")
    assert not any((machine.etc / "awaits-restore").exists() for machine in new.machines.values())
