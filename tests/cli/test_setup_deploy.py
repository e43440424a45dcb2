"""`raftq setup deploy` and the commands that build on it, with stand-ins for ssh, the machines and the nodes' API.

tests/drill runs the same commands with a real sshd and real nodes.
"""

# ruff: noqa: F811 - imported fixtures

import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import msgspec
import pytest

from raftq.cli.main import run
from raftq.cli.setup import agent, client_env, nightly_backup, node_folder, ports, ssh, status
from raftq.node import bootstrap_record
from raftq.node.credentials import cluster_secrets
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.folder_lock import FolderLock
from raftq.node.local import http_probe
from raftq.node.old_site import records
from tests.cli.fake_machine import FakeMachine
from tests.cli.setup_deploy_helpers import contents, new, sites  # noqa: F401 - fixtures
from tests.node.helpers import RECOVERY

pytestmark = pytest.mark.extended

ENV = Path("orders/client.env")


def hosts_in_env():
    return [urlsplit(url).hostname for url in client_env.urls(ENV)]


def edit_settings(old, new):
    for file in Path("orders").glob("*/raftq.toml"):
        file.write_text(file.read_text().replace(old, new))


@pytest.fixture
def standby(sites):
    sites.setup("add orders dr1=10.9.0.1 --standby")
    sites.setup("deploy orders")
    (sites["10.9.0.1"].data / "data.mdb").write_text("of dr1")
    return sites["10.9.0.1"]


def test_a_dry_run_changes_nothing_and_a_second_deployment_has_nothing_to_do(new):
    before = contents(Path())
    assert new.setup("deploy orders --dry-run").count("would start the service") == 3
    assert contents(Path()) == before
    assert "the cluster orders runs at https://10.0.0.1:7701," in new.setup("deploy orders")
    assert bootstrap_record.read(Path("orders/n3/bootstrap-record")) == {"orders": "-"}
    new.setup("deploy orders")  # the nodes of this test do not write their records
    assert new.setup("deploy orders").count("there is nothing to change") == 3
    assert not list(Path("machines").glob("*/run/raftq-setup-*"))


def test_an_unreachable_machine_stops_the_deployment_before_any_change(sites):
    sites.setup("renew orders")
    sites.unreachable.add("10.0.0.3")
    sites.refuses("deploy orders", "n3: ssh failed.* add --skip n3")
    for command in ("status", "rotate-secret", "retire-secret"):
        sites.refuses(f"{command} orders", "n3: ssh failed(?!.*--skip)")
    assert "https://10.0.0.3:7701\nwarning: not deployed: n3" in sites.setup("deploy orders --skip n3")
    assert sites.refuses("status orders", "n3: ssh failed") == Exit.REFUSED
    sites.unreachable.clear()
    sites.refuses("status orders", "^n3 differs in certificate")


def test_a_deployment_stops_at_the_first_failure_and_can_be_repeated(new):
    new["10.0.0.2"].node_exits = True
    with pytest.raises(Fatal, match="n2: n2 exited at its start"):
        new.setup("deploy orders")
    assert not new["10.0.0.3"].etc.exists()
    new["10.0.0.2"].node_exits = False
    new.setup("deploy orders")
    assert all("active" in machine.states for machine in new.machines.values())


def test_two_deployments_of_one_folder_do_not_overlap(new):
    lock = FolderLock(Path("orders"))
    new.refuses("deploy orders", "another raftq setup command uses orders")
    lock.unlock()


def test_settings_change_only_on_request_and_only_when_a_restart_is_safe(sites):
    edit_settings('"1d"', '"2d"')
    assert "differs in archive_seconds. To change settings, add --replace-settings" in sites.setup("deploy orders")
    sites.unreachable.add("10.0.0.3")
    code = sites.refuses("deploy orders --replace-settings --skip n3", "n1: a restart would stop the cluster")
    assert code == Exit.NEEDED
    assert not [command for machine in sites.machines.values() for command in machine.commands if "stop" in command]
    sites.unreachable.clear()
    assert sites.setup("deploy orders --replace-settings").count("stop the service") == 3
    assert sites.config("10.0.0.3").archive_seconds == 2 * 86_400
    assert '"1d"' in (sites["10.0.0.3"].etc / "raftq.toml.previous").read_text()
    assert "stop the service" not in sites.setup("deploy orders --replace-settings")


def test_settings_with_which_the_node_would_fail_or_lose_its_data_are_not_installed(sites):
    edit_settings('"1d"', '"2d"')
    sites["10.0.0.1"].failures["/etc/raftq/raftq.toml.new"] = "raftq: the key is missing"
    sites.setup("deploy orders")
    sites.refuses("deploy orders --replace-settings", "would not start: the key is missing")
    edit_settings("/var/lib/raftq", "/mnt/ssd")
    sites.refuses("deploy orders --replace-settings", "would start without its data")


def test_a_member_that_has_lost_its_data_is_not_replaced_without_a_person(sites):
    (sites["10.0.0.3"].data / "wiped").touch()
    with pytest.raises(Fatal, match="If it has lost its data, run raftq cluster replace n3 n3"):
        sites.setup("deploy orders")
    assert sites.changes == []
    sites.setup("add orders n3=10.0.0.3 --replace n3")
    for _ in range(2):
        sites.setup("deploy orders")
        assert sites.changes == [{"id": "n3", "peer_address": "10.0.0.3:8701", "replaces": "n3"}]


def test_empty_nodes_of_a_cluster_without_a_leader_are_called_empty(sites):
    for machine in sites.machines.values():
        (machine.data / "wiped").touch()
    with pytest.raises(Fatal, match=r"n3: has an empty data folder.*disaster-recovery"):
        sites.setup("deploy orders")


def test_a_node_that_was_only_stopped_keeps_its_data_although_it_was_to_be_replaced(sites):
    sites["10.0.0.3"].states.discard("active")
    sites.setup("add orders n3=10.0.0.3 --replace n3")
    sites.setup("deploy orders")
    assert sites.changes == []


def test_a_corrected_address_still_replaces_the_dead_node(sites):
    sites.unreachable |= {"10.0.0.3", "10.0.0.44"}
    sites.setup("add orders n4=10.0.0.44 --replace n3")
    sites.refuses("deploy orders", "n4: ssh failed")
    assert "raftq cluster replace n3 n4" in sites.setup("add orders n4=10.0.0.4 --replace n4")
    sites.setup("deploy orders")
    assert list(sites.members["orders"]) == ["n1", "n2", "n4"]
    assert hosts_in_env() == ["10.0.0.1", "10.0.0.2", "10.0.0.4"]


def test_the_folder_follows_members_that_were_added_and_removed_by_hand(sites):
    members = sites.members["orders"]
    members |= {"a0": ("10.9.0.7", True), "n5": ("10.0.0.5", False)}
    sites.machines["10.9.0.7"] = sites["10.0.0.1"]  # so that a0 responds
    del members["n2"]
    client_env.set_value(ENV, "RAFTQ_URL", ",".join([*client_env.urls(ENV), "https://lb.example"]))
    assert "certificates of n1, n2, n3, a0, n5 for" in sites.setup("renew orders")
    assert node_folder.load_settings(Path("orders/n5")).join
    sites.setup("sync orders")
    assert Path("orders/n2.former").is_dir()
    assert hosts_in_env() == ["lb.example", "10.0.0.1", "10.0.0.3", "10.0.0.5", "10.9.0.7"]


def test_a_moved_folder_gets_its_new_path(sites):
    Path("orders").rename("a copy")
    assert run(["setup", "sync", "a copy"]) == 0
    assert client_env.value(Path("a copy/client.env"), "RAFTQ_CA") == str(Path("a copy/ca.crt").absolute())


def test_a_revoked_token_is_named_and_the_environment_can_supply_another(sites, monkeypatch):
    sites.token = client_env.token(ENV)[:-4] + "abcd"
    sites.refuses("deploy orders", r"refuses the token \(The token was revoked\): set RAFTQ_TOKEN")
    monkeypatch.setenv("RAFTQ_TOKEN", sites.token)
    sites.setup("deploy orders")


@pytest.mark.usefixtures("standby")
def test_a_failover_and_a_failback_need_no_edit_and_delete_no_data(sites):
    main_site = {"10.0.0.1", "10.0.0.2", "10.0.0.3"}
    for host in main_site:
        (sites[host].data / "data.mdb").write_text(host)
    sites["10.0.0.2"].mounts.add(sites["10.0.0.2"].data)
    sites.unreachable |= main_site
    sites.recover("10.9.0.1", "new")
    sites.setup("add orders dr2=10.9.0.2")  # too early, but harmless
    for command in ("deploy", "sync"):
        sites.refuses(f"{command} orders", "raftq setup sync orders --from dr1")
    sites.setup("sync orders --from dr1")
    sites.setup("add orders dr3=10.9.0.3")
    sites.setup("deploy orders")
    assert list(sites.members["new"]) == ["dr1", "dr2", "dr3"]
    assert hosts_in_env() == ["10.9.0.1", "10.9.0.2", "10.9.0.3"]

    sites.unreachable.clear()
    sites.setup("add orders n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3 --standby")
    sites.refuses("deploy orders", "has the node n1 of the cluster orders: add --move-aside")
    before = sites.state()
    assert "would move the data" in sites.setup("deploy orders --move-aside --dry-run")
    assert sites.state() == before
    sites.setup("deploy orders --move-aside")
    assert sites.members["new"]["n3"] == ("10.0.0.3", True)
    assert (sites["10.0.0.1"].root / "var/lib/raftq.orders/data.mdb").read_text() == "10.0.0.1"
    assert (sites["10.0.0.2"].data / "moved-aside.orders/data.mdb").read_text() == "10.0.0.2"
    assert "move" not in sites.setup("deploy orders --move-aside").replace("moved", "")


def test_a_recovered_node_is_moved_aside_only_after_it_was_added_again(sites, standby):
    sites.recover("10.9.0.1", "drill")
    sites.refuses("deploy orders --move-aside", "as after a drill, run: raftq setup add orders dr1=10.9.0.1 --replace")
    standby.states.discard("active")
    sites.refuses("deploy orders --move-aside", "dr1 belongs to the cluster drill")
    sites.setup("add orders dr1=10.9.0.1 --replace dr1")
    sites.setup("deploy orders --move-aside")
    assert sites.config("10.9.0.1").cluster_id == "orders"
    assert (standby.root / "var/lib/raftq.drill/data.mdb").read_text() == "of dr1"


@pytest.mark.parametrize("stopped", [(1,), (1, 2, 3)], ids=["the leader", "all"])
@pytest.mark.usefixtures("standby")
def test_a_folder_of_a_stopped_old_site_changes_no_machine(sites, stopped):
    sites.recover("10.9.0.1", "new")
    sites.replaced = {f"10.0.0.{number}" for number in stopped}
    assert "raftq setup sync orders --from dr1, and renew again" in sites.setup("renew orders")
    sites.refuses("sync orders --from n1", "a recovery has replaced the cluster orders")
    sites.setup("add orders dr1=10.9.0.1 --replace dr1")
    sites.refuses("deploy orders --move-aside", "a recovery has replaced the cluster orders")


@pytest.mark.parametrize(("flag", "has_grown"), [(True, False), (False, True), (False, False)])
def test_a_running_recovered_node_is_moved_aside_only_after_a_drill(sites, standby, flag, has_grown):
    sites.recover("10.9.0.1", "new")
    recovery = msgspec.structs.replace(RECOVERY, old_cluster_id="orders", stops_old_site=flag)
    records.write_recoveries(standby.data, [recovery])
    if has_grown:
        sites.members["new"]["dr2"] = ("10.9.0.2", False)
        assert sites["10.9.0.2"]
    sites.setup("add orders dr1=10.9.0.1 --replace dr1")
    if flag or has_grown:
        sites.refuses("deploy orders --move-aside", "has replaced orders and may be in production")
        standby.states.discard("active")
    sites.setup("deploy orders --move-aside")
    assert sites.config("10.9.0.1").cluster_id == "orders"


@pytest.mark.usefixtures("standby")
def test_a_node_that_replaces_a_removed_standby_is_a_standby(sites):
    sites.recover("10.9.0.1", "drill")
    for _ in range(3):
        sites.setup("add orders dr1=10.9.0.1 --replace dr1")
    assert sorted(path.name for path in Path("orders").glob("dr1.*")) == [f"dr1.replaced{n}" for n in ("", ".2", ".3")]
    del sites.members["orders"]["dr1"]
    sites.setup("sync orders")
    assert hosts_in_env()[-1] == "10.9.0.1"
    sites.setup("deploy orders --move-aside")
    assert sites.members["orders"]["dr1"] == ("10.9.0.1", True)
    sites.members["orders"]["dr1"] = ("10.9.0.1", False)
    assert "dr1 is no longer a standby" in sites.setup("sync orders")


@pytest.fixture
def mounted(sites, standby):
    """The machine of a standby after a drill, with a disk mounted at its data folder."""
    standby.mounts.add(standby.data)
    sites.recover("10.9.0.1", "drill")
    sites.setup("add orders dr1=10.9.0.1 --replace dr1")
    return standby


def test_an_interrupted_move_does_not_split_the_data_of_a_mounted_disk(sites, mounted):
    target = mounted.data / "moved-aside.drill"
    (target / "log").mkdir(parents=True)
    sites.setup("deploy orders --move-aside")
    assert sorted(path.name for path in target.iterdir()) == ["data.mdb", "log"]


def test_root_moves_no_file_through_a_link_in_the_data_folder(sites, mounted, tmp_path):
    (elsewhere := tmp_path / "elsewhere").mkdir()
    (mounted.data / "moved-aside.drill").symlink_to(elsewhere)
    sites.setup("deploy orders --move-aside")
    assert (list(elsewhere.iterdir()), (mounted.data / "moved-aside.drill.2/data.mdb").exists()) == ([], True)


def test_a_working_member_is_never_moved_aside(sites):
    sites.machines["alias.example"] = sites["10.0.0.2"]
    sites.setup("add orders n4=alias.example")
    sites.refuses("deploy orders --move-aside", "has the node n2 .* which is a working member")


def test_an_interrupted_rotation_continues_and_the_old_secret_stays_until_aws_clients_have_moved(sites):
    old = cluster_secrets.read(Path("orders/secret")).accepted
    sites["10.0.0.2"].failures["--version"] = "no memory"
    with pytest.raises(Fatal, match="n2: "):
        sites.setup("rotate-secret orders")
    sites.refuses("retire-secret orders", "still use the old secret")
    sites["10.0.0.2"].failures.clear()
    sites.setup("rotate-secret orders")
    assert "no secret was created" in sites.setup("rotate-secret orders")
    switched = cluster_secrets.read(sites["10.0.0.3"].etc / "secret")
    assert (switched.stage, switched.accepted[1:]) == ("switched", old)
    sites.old_aws_keys = [{"token": "t1", "name": "shop", "seconds_ago": 3}]
    sites.refuses("retire-secret orders", r"AWS clients still use old keys: token t1 \(shop\)")
    sites.setup("retire-secret orders --aws-idle 1")
    assert {cluster_secrets.read(machine.etc / "secret").accepted for machine in sites.machines.values()} == {
        switched.accepted[:1]
    }


def test_an_old_copy_of_the_folder_does_not_give_a_new_node_a_retired_secret(sites):
    shutil.copytree("orders", "copy")
    sites.setup("rotate-secret orders")
    sites.setup("retire-secret orders")
    sites.setup("add copy a1=10.0.0.4")
    sites.refuses("deploy copy", "n1: the secret in the set-up folder is not the next step")


def test_an_old_copy_of_the_folder_drops_a_name_of_the_certificates_only_on_request(sites):
    shutil.copytree("orders", "copy")
    sites.setup("renew orders --tls-name lb.example")
    sites.setup("deploy orders")
    sites.setup("renew copy")
    sites.refuses("deploy copy", "n1 is valid for lb.example, .* use the current one")
    assert "warning: the new certificate lacks lb.example" in sites.setup("deploy copy --remove-names")


@pytest.mark.parametrize(
    ("days", "words"), [(400, "n3 expired on .*Next: raftq setup renew orders"), (4000, "the CA of n3 has expired")]
)
def test_the_status_reports_expired_certificates(sites, monkeypatch, days, words):
    monkeypatch.setattr(status, "datetime", SimpleNamespace(now=lambda _: datetime.now(UTC) + timedelta(days)))
    assert sites.refuses("status orders", words) == Exit.REFUSED


@pytest.mark.usefixtures("standby")
def test_advice_quotes_the_path_of_the_folder(sites):
    Path("orders").rename("a copy")
    assert run(["setup", "rotate-secret", "a copy"]) == 0
    assert "retire-secret 'a copy'" in sites.capsys.readouterr().out
    sites.recover("10.9.0.1", "new")
    for command, advice in (("sync", "sync 'a copy' --from.* add 'a copy' dr1"), ("status", "deploy 'a copy'")):
        with pytest.raises(Fatal, match=advice):
            run(["setup", command, "a copy"])


def test_no_step_of_a_change_of_the_ca_can_be_skipped(sites):
    sites.setup("create new-ca n1=localhost")
    shutil.copytree("orders", "hasty")
    for folder in ("orders", "hasty"):
        with Path(folder, "ca.crt").open("a") as file:
            file.write(Path("new-ca/ca.crt").read_text())
    shutil.copy("new-ca/ca.key", "hasty")
    sites.setup("renew hasty")
    sites.refuses("deploy hasty", "n1 does not trust the CA of the new certificates yet")
    sites.refuses("status orders", "n3 differs in trusted CAs")
    sites.setup("deploy orders")
    assert "all nodes trust the new CA" in sites.setup("status orders")
    shutil.copy("new-ca/ca.crt", "hasty")
    sites.refuses("deploy hasty", "the certificate on n1 is not signed by a CA in hasty/ca.crt")
    shutil.copy("new-ca/ca.key", "orders")
    sites.setup("renew orders")
    sites.setup("deploy orders")
    assert "Next: remove the old CA" in sites.setup("status orders")


def test_every_machine_gets_the_backup_timer_but_only_voters_make_backups(sites, standby):
    Path("orders/backup.token").touch()  # as after a failed raftq tokens create
    sites.refuses("deploy orders --no-start", "backup.token in the set-up folder has no token")
    Path("orders/backup.token").write_text(client_env.token(ENV))
    sites.setup("deploy orders")
    assert all(machine.timer_states == {"enabled", "active"} for machine in sites.machines.values())
    assert (standby.root / "var/backups/raftq").is_dir()
    credentials = http_probe.Credentials()
    assert nightly_backup.voter_url(sites.config("10.9.0.1"), credentials) is None
    sites.recover("10.9.0.1", "new")
    assert nightly_backup.voter_url(sites.config("10.9.0.1"), credentials) == "https://10.9.0.1:7701"


@pytest.mark.parametrize(
    ("script", "advice"),
    [
        ("echo 'Permission denied (publickey).' >&2; exit 255", r"h1 failed \(Permission denied \(publickey\).\)"),
        ("echo 'sudo: a password is required' >&2; exit 1", "allow sudo without a password"),
        ("echo 'sudo: raftq: command not found' >&2; exit 1", "Install the package"),
        ("echo \"raftq: No such command 'agent'.\" >&2; exit 2", "upgrade raftq on that machine"),
    ],
)
def test_a_failed_login_names_its_cause(script, advice):
    with pytest.raises(Fatal, match=advice):
        ssh.call(["sh", "-c", script, "ssh"], "h1", agent.Request(label="orders/n1", files={}))


def test_the_output_of_a_login_script_is_ignored():
    script = """cat >/dev/null; echo Welcome; echo '{"lines": ["done"]}'; echo '{}'; echo bye"""
    assert ssh.call(["sh", "-c", script, "ssh"], "h1", agent.Request(label="", files={})).lines == ["done"]


@pytest.mark.parametrize("options", ["", "--dry-run"])
def test_unknown_names_and_closed_ports_are_named_before_the_first_change(new, options):
    new.computer.closed["10.0.0.2:7701"] = ports.UNKNOWN_NAME
    new["10.0.0.3"].closed["10.0.0.1:8701"] = "timed out"
    new.refuses(
        f"deploy orders {options}", r"this computer cannot resolve .*alias.*\n.*peer port of n1 .* closed to n3"
    )
    assert set().union(*new.received.values()) == {"raftq.toml"}
    assert "warning: the peer port of n1" in new.setup(f"deploy orders --no-start {options}")


def test_a_closed_port_holds_up_a_new_node_but_no_renewal(sites):
    sites["10.0.0.3"].closed["10.0.0.1:8701"] = sites["10.0.0.4"].closed["10.0.0.2:8701"] = "timed out"
    sites.setup("renew orders")
    sites.setup("deploy orders")
    sites.setup("add orders n4=10.0.0.4")
    sites.refuses("deploy orders", r"work:\n  the peer port of n2 .* closed to n4.*$")


def create_again(sites):
    Path("orders").rename("first")
    sites.setup("create orders n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3")


def test_a_failed_set_up_can_start_again_and_keeps_the_old_data(new):
    new["10.0.0.2"].node_exits = True
    with pytest.raises(Fatal):
        new.setup("deploy orders")
    new["10.0.0.2"].node_exits = False
    (new["10.0.0.1"].data / "data.mdb").write_text("old")
    create_again(new)
    new.refuses("deploy orders", "another set-up folder: to start again, add --move-aside")
    assert "the cluster orders runs" in new.setup("deploy orders --move-aside")
    assert (new["10.0.0.1"].root / "var/lib/raftq.orders/data.mdb").read_text() == "old"
    assert "move " not in new.setup("deploy orders --move-aside")


def test_a_new_folder_stops_no_running_cluster_and_no_start_disables_the_old_units(sites):
    sites.setup("deploy orders")  # writes the bootstrap records
    create_again(sites)
    for machine in sites.machines.values():
        sites.refuses("deploy orders --move-aside", "may be in production")
        machine.states.discard("active")
        machine.timer_states.add("enabled")
    sites.setup("deploy orders --move-aside --no-start")
    assert not any(machine.states or machine.timer_states for machine in sites.machines.values())


def test_a_member_that_never_responded_gets_secrets_only_when_the_operator_names_it(sites):
    sites.members["orders"]["dr1"] = ("10.9.0.11", True)
    for command in ("deploy orders --dry-run", "sync orders", "renew orders", "deploy orders"):
        assert "dr1 does not respond at 10.9.0.11:8701" in sites.setup(command)
    assert "10.9.0.11" not in [*sites.received, *hosts_in_env()]
    sites.setup("add orders dr1=10.9.0.11 --standby")
    assert "dr1 has caught up" in sites.setup("deploy orders")


def test_a_folder_that_an_earlier_release_wrote_for_a_mistyped_member_is_not_deployed(sites):
    sites.members["orders"]["dr1"] = ("10.9.0.11", True)
    sites.setup("add orders dr1=10.9.0.11 --standby")
    Path("orders/dr1/joining.json").unlink()
    sites.refuses("deploy orders", "that host gets no secrets")
    assert sites.received["10.9.0.11"] == {"raftq.toml"}


def test_a_mistyped_member_gets_no_secrets_in_place_of_a_node_of_another_cluster(sites):
    sites.setup("create other x1=10.9.0.11 x2=10.9.0.12 x3=10.9.0.13")
    sites.setup("deploy other --no-start")
    sites.members["orders"]["dr1"] = ("10.9.0.11", True)
    sites.setup("add orders dr1=10.9.0.11 --standby")
    Path("orders/dr1/joining.json").unlink()
    for options in ("--move-aside", ""):
        sites.refuses(f"deploy orders {options}", "that host gets no secrets")


@pytest.mark.usefixtures("standby")
def test_a_dry_run_shows_that_a_member_without_a_folder_would_get_the_secret(sites):
    shutil.rmtree("orders/dr1")
    assert "dr1 (10.9.0.1:8701):\n  would install" in sites.setup("deploy orders --dry-run")


def test_the_unit_of_an_earlier_release_is_updated_and_keeps_its_edits(sites):
    machine = sites["10.0.0.1"]
    wanted = machine.unit.read_text().replace("65536", "99999")
    old = wanted.replace("=always", "=on-failure").replace("Environment=RAFTQ_WAIT_FOR_ADDRESS=true\n", "")
    machine.unit.write_text(old)
    assert "stop the service" not in sites.setup("deploy orders")
    assert old != machine.unit.read_text() == wanted
    assert "systemctl daemon-reload" in machine.commands


def test_the_api_port_can_be_changed(sites):
    edit_settings(":7701", ":7702")
    for options, port in (("", 7701), ("--replace-settings", 7702)):
        sites.setup(f"deploy orders {options}")
        assert client_env.urls(ENV) == [f"https://10.0.0.{number}:{port}" for number in (1, 2, 3)]


@pytest.mark.parametrize("change", [("0.0.0.0:7701", "0.0.0.0:7702"), ("0.0.0.0:8701", "127.0.0.1:8701")])
def test_a_listen_address_that_nobody_dials_is_refused(sites, change):
    edit_settings(*change)
    sites.refuses("deploy orders --replace-settings", "nothing would reach the node")


def test_a_node_that_fails_with_new_settings_gets_its_previous_ones(sites, monkeypatch):
    edit_settings('"1d"', '"2d"')
    fails = property(lambda machine: '"2d"' in (machine.etc / "raftq.toml").read_text())
    monkeypatch.setattr(FakeMachine, "node_exits", fails, raising=False)
    with pytest.raises(Fatal, match=r"n1 exited .* previous settings again"):
        sites.setup("deploy orders --replace-settings")
    assert {sites.config(host).archive_seconds for host in sites.machines} == {86_400}


def test_a_new_node_listens_on_one_address_if_the_others_do(new):
    for number in (1, 2, 3):
        file = Path(f"orders/n{number}/raftq.toml")
        file.write_text(file.read_text().replace("0.0.0.0:8701", f"10.0.0.{number}:8701"))
    new.setup("add orders n4=10.0.0.4 --replace n3")
    config = node_folder.load_settings(Path("orders/n4"))
    assert (config.api_listen, config.peer_listen) == ("0.0.0.0:7701", "10.0.0.4:8701")


def test_a_login_request_is_shown_while_ssh_waits(tmp_path, monkeypatch):
    script = """printf 'Touch your key' >&2; until test -s "$0"; do sleep 0.01; done; echo '{"lines": []}'"""
    with (tmp_path / "terminal").open("w") as terminal, monkeypatch.context() as patch:
        patch.setattr("sys.stderr", terminal)
        ssh.call(["sh", "-c", script, terminal.name], "h1", agent.Request(label="", files={}))
    assert (tmp_path / "terminal").read_text() == "Touch your key"
