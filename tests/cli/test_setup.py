"""`raftq setup` writes the folders of nodes, and installs them on a machine that is a folder of the test.

tests/docker/test_machines.py and tests/drill run the same commands with real users and nodes.
"""

import os
import re
import shutil
import stat
import subprocess
import tempfile
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from cryptography import x509

from raftq.cli.main import run
from raftq.cli.setup import commands, node_folder
from raftq.cli.setup.machine import Machine
from raftq.common.free_ports import free_port
from raftq.node import bootstrap_record, identity, listen_sockets
from raftq.node.credentials import certificate_authority, cluster_secrets, secret_file
from raftq.node.credentials.certificate_authority import CertificateAuthority
from raftq.node.exit_codes import Fatal
from raftq.node.folder_lock import FolderLock
from raftq.node.local import http_probe
from raftq.node.settings.config import Config
from raftq.storage.environment import Environment
from tests.cli.fake_machine import FakeMachine
from tests.docs.blocks import ROOT, of

pytestmark = pytest.mark.slow

CREATE = "create orders n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3"
Setup = Callable[[str], str]


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeMachine:
    fake = FakeMachine(tmp_path / "machine")
    monkeypatch.setattr(commands, "Machine", lambda: fake)
    return fake


@pytest.fixture
def setup(machine: FakeMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any) -> Setup:
    """Run `raftq setup` in the test's folder, and return the output. Each command runs one minute after the last."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SUDO_UID", raising=False)
    monkeypatch.setattr(http_probe, "request", mock.Mock(side_effect=ConnectionRefusedError))
    clock = mock.Mock(wraps=datetime)
    clock.now.return_value = datetime.now(UTC)
    monkeypatch.setattr(certificate_authority, "datetime", clock)

    def run_setup(arguments: str) -> str:
        capsys.readouterr()
        clock.now.return_value += timedelta(minutes=1)
        assert run(["setup", *arguments.split()]) == 0
        return str(capsys.readouterr().out)

    return run_setup


def scp(folder: str, target: str = "copy") -> None:
    """Copy a folder as a tool that loses the modes."""
    shutil.copytree(folder, target, dirs_exist_ok=True)
    for file in Path(target).iterdir():
        file.chmod(0o666)


def contents(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() if path.is_file() else b"" for path in folder.rglob("*")}


def edit(file: Path | str, old: str, new: str) -> None:
    text = Path(file).read_text()
    assert old in text
    Path(file).write_text(text.replace(old, new))


def settings(folder: str) -> Config:
    return node_folder.load_settings(Path(folder))


def client_urls() -> str:
    script = ["sh", "-c", '. orders/client.env; test -r "$RAFTQ_CA" && printf %s "$RAFTQ_URL"']
    return subprocess.run(script, capture_output=True, text=True, check=True).stdout


def certified_hosts(file: str) -> set[str]:
    certificate = x509.load_pem_x509_certificate(Path(file).read_bytes())
    return {
        str(name.value) for name in certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    }


def rotation(file: Path) -> list[bytes]:
    """Return the content of a secret file after each step of a rotation."""
    added = cluster_secrets.read(file).added(b"n" * 32)
    return [secrets.encode() for secrets in (added, added.switched(), added.switched().retired())]


@pytest.fixture
def copied(setup: Setup) -> None:
    setup(CREATE)
    scp("orders/n1")


@pytest.fixture
def installed(setup: Setup, copied: None) -> None:
    setup("install copy")


def assert_refused(setup: Setup, arguments: str, reason: str) -> None:
    """Check that the command fails with `reason`, and changes no file."""
    before = contents(Path())
    with pytest.raises(Fatal, match=reason):
        setup(arguments)
    assert contents(Path()) == before


def test_create_writes_the_settings_and_prints_the_commands_of_the_manual(setup: Setup) -> None:
    output, blocks = setup(CREATE), [*of(ROOT / "docs/operating/machines.md"), *of(ROOT / "docs/operating/by-hand.md")]
    [[_, deploy, *use]] = (block.text.splitlines() for block in blocks if CREATE in block.text)
    [by_hand] = (block.text.splitlines() for block in blocks if "scp" in block.text)
    assert re.findall(r"^  (.*)", output, re.MULTILINE) == [deploy, *by_hand, *use]
    [toml] = (block.text for block in blocks if block.language == "toml")
    assert Path("orders/n1/raftq.toml").read_text().endswith(toml)
    assert client_urls() == "https://10.0.0.1:7701,https://10.0.0.2:7701,https://10.0.0.3:7701"


def test_the_folder_is_private_and_a_node_gets_neither_the_key_of_the_ca_nor_the_token(setup: Setup) -> None:
    output = setup(CREATE)
    readable = [path for path in [Path("orders"), *Path("orders").rglob("*")] if path.stat().st_mode & 0o077]
    assert readable == [Path("orders/ca.crt")]  # workers of other users need this public file
    [token] = re.findall(r"rq_\S+", Path("orders/client.env").read_text())
    of_node = b"".join(contents(Path("orders/n1")).values()).decode()
    assert token not in of_node + output
    assert Path("orders/ca.key").read_text() not in of_node


@pytest.mark.parametrize(
    ("node", "api_listen", "peer_listen", "peer_address", "scp_target"),
    [
        ("n1=q1.example", "0.0.0.0:7701", "0.0.0.0:8701", "q1.example:8701", "q1.example:"),
        ("n1=q1.example --ipv6", "[::]:7701", "[::]:8701", "q1.example:8701", "q1.example:"),
        ("n1=fd00::1", "[::]:7701", "[::]:8701", "[fd00::1]:8701", "'[fd00::1]:'"),
        ("n1=[fd00::1] --api-port 7702 --peer-port 8702", "[::]:7702", "[::]:8702", "[fd00::1]:8702", "'[fd00::1]:'"),
        ("n1=10.0.0.1,fd00::1", "[::]:7701", "0.0.0.0:8701", "10.0.0.1:8701", "10.0.0.1:"),
        ("n1=127.0.0.2", "127.0.0.2:7701", "127.0.0.2:8701", "127.0.0.2:8701", "127.0.0.2:"),
    ],
)
def test_a_node_listens_where_its_hosts_reach_it(
    setup: Setup, node: str, api_listen: str, peer_listen: str, peer_address: str, scp_target: str
) -> None:
    assert f"scp -r orders/n1 {scp_target}\n" in setup(f"create orders {node}")
    config = settings("orders/n1")
    assert (config.api_listen, config.peer_listen, config.members) == (api_listen, peer_listen, {"n1": peer_address})
    assert {host.strip("[]") for host in node.split()[0][3:].split(",")} < certified_hosts("orders/n1/n1.crt")
    assert client_urls() == config.api_url.split(",")[0]


@pytest.mark.parametrize(
    ("typed", "host"),
    [("Q1.Example.", "q1.example"), ("bücher.example", "xn--bcher-kva.example"), ("10.0.0.1,", "10.0.0.1")],
)
def test_a_host_is_written_as_clients_compare_it(setup: Setup, typed: str, host: str) -> None:
    setup(f"create orders n1={typed}")
    assert host in certified_hosts("orders/n1/n1.crt")
    assert client_urls() == f"https://{host}:7701"


@pytest.mark.parametrize(
    "nodes", ["n1=10.0.0.1 n2=10.0.0.2 --tls-name lb.example", "n1=10.0.0.1,lb.example n2=10.0.0.2,lb.example"]
)
def test_a_shared_name_is_in_all_certificates_but_in_no_redirect(setup: Setup, nodes: str) -> None:
    setup(f"create orders {nodes}")
    setup("add orders n3=10.0.0.3,lb.example")
    assert all("lb.example" in certified_hosts(f"orders/n{n}/n{n}.crt") for n in (1, 2, 3))
    setup("renew orders --tls-name 10.0.0.100")
    assert all({"lb.example", "10.0.0.100"} < certified_hosts(f"orders/n{n}/n{n}.crt") for n in (1, 2, 3))
    assert all(settings(f"orders/n{n}").api_url == f"https://10.0.0.{n}:7701" for n in (1, 2, 3))


def test_a_node_may_be_named_like_its_host(setup: Setup) -> None:
    setup("create orders q1.example=q1.example")
    assert settings("orders/q1.example").members == {"q1.example": "q1.example:8701"}


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ("n1=10.0.0.1 n2=10.0.0.2", "name the cluster first"),
        ("orders 10.0.0.1", "takes NODE=HOST"),
        ("orders n1=10.0.0.1:8701", "without a port"),
        ("orders n1=[fd00::1]:8701", r"without a port: write \[fd00::1\] instead"),
        ("orders n1=root@10.0.0.1", "without a user name: write 10.0.0.1, and set `User root`"),
        ("orders n1=10.0.0.1/24", "without a prefix length: write 10.0.0.1 instead"),
        ("orders n1=fd00::1/64", "without a prefix length: write fd00::1 instead"),
        ("orders n1=https://q1.example:7701/", "not URLs: write q1.example instead"),
        ("orders n1=fe80::1%eth0", "without a zone"),
        ("orders n1=fd00:::1", "is not a valid IPv6 address"),
        ("orders n1=10.0.0.1,n2=10.0.0.2,q2.example", "as in: n1=10.0.0.1 n2=10.0.0.2,q2.example"),
        ("orders n1=10.0.0.1 --tls-name *.example", r"--tls-name .* cannot contain '\*'"),
        ("orders n1=q1.example n2=Q1.example.", "n1 and n2 are both at q1.example"),
        ("orders n1=fd00::1 n2=FD00:0::1", "n1 and n2 are both at fd00::1"),
        ("orders n1=10.0.0.256", "cannot reach n1 at 10.0.0.256"),
        ("orders n1=0.0.0.0", "cannot reach n1"),
        ("orders n1=localhost n2=10.0.0.2", "cannot reach n1 at localhost"),
        ("orders n1=a..b", "cannot reach n1"),
        ("orders n1=10.0.0.1 N1=10.0.0.2", "there is already a node N1"),
        ("orders n1=10.0.0.1 n2=10.0.0.1", "n1 and n2 are both at 10.0.0.1"),
        ("orders ..=10.0.0.1", "give the node another name"),
        ("orders secret=10.0.0.1", "give the node another name"),
        ("orders n1=10.0.0.1 --api-port 8701", "choose two ports"),
        ("or:ders n1=10.0.0.1", "the cluster's name is 'or:ders'"),
    ],
)
def test_create_refuses_bad_arguments(setup: Setup, arguments: str, reason: str) -> None:
    assert_refused(setup, f"create {arguments}", reason)


@pytest.mark.usefixtures("copied")
def test_create_does_not_replace_a_folder(setup: Setup) -> None:
    assert_refused(setup, CREATE, "orders already exists")


def test_a_failed_create_leaves_nothing(setup: Setup) -> None:
    with mock.patch.object(CertificateAuthority, "sign", side_effect=OSError(28, "No space left on device")):
        assert_refused(setup, CREATE, "No space left")


@pytest.mark.usefixtures("copied")
def test_install_makes_the_files_private_starts_the_service_and_deletes_the_copied_secrets(
    setup: Setup, machine: FakeMachine
) -> None:
    assert "n1 of the cluster orders runs at https://10.0.0.1:7701" in setup("install copy")
    expected = contents(Path("orders/n1"))
    del expected["raftq.service"]
    assert contents(machine.etc) == expected
    assert {stat.S_IMODE(path.stat().st_mode) for path in machine.etc.iterdir()} == {0o600}
    assert [stat.S_IMODE(path.stat().st_mode) for path in (machine.data, machine.unit)] == [0o700, 0o644]
    assert 'ExecStart="/srv/my venv/bin/raftq" node --config /etc/raftq/raftq.toml\n' in machine.unit.read_text()
    assert machine.states == {"enabled", "active"}
    assert set(expected) - set(contents(Path("copy"))) == {"secret", "n1.key"}


@pytest.mark.usefixtures("copied")
def test_a_dry_run_prints_the_same_steps_and_changes_nothing(setup: Setup, machine: FakeMachine) -> None:
    before = contents(Path())
    planned = setup("install copy --dry-run").splitlines()[:-1]
    assert (contents(Path()), machine.has_user, machine.states) == (before, False, set())
    assert planned == [f"would {line}" for line in setup("install copy").splitlines()[:-1]]


@pytest.mark.usefixtures("installed")
def test_a_repeated_install_changes_nothing(setup: Setup) -> None:
    before = contents(Path())
    assert "there is nothing to change" in setup("install copy")
    assert contents(Path()) == before


@pytest.mark.usefixtures("copied")
@pytest.mark.parametrize("writes", range(8))
def test_an_interrupted_install_is_completed(setup: Setup, machine: FakeMachine, writes: int) -> None:
    outcomes = [*[mock.DEFAULT] * writes, OSError(28, "No space left on device")]
    with (
        mock.patch.object(secret_file, "replace", wraps=secret_file.replace, side_effect=outcomes),
        pytest.raises(Fatal, match="No space left"),
    ):
        setup("install copy")
    setup("install copy")
    assert contents(machine.etc) | {"raftq.service": node_folder.UNIT_TEXT.encode()} == contents(Path("orders/n1"))
    assert machine.states == {"enabled", "active"}


@pytest.mark.usefixtures("copied")
def test_without_systemd_install_prints_the_start_command(setup: Setup, machine: FakeMachine) -> None:
    shutil.rmtree(machine.root / "run")
    assert setup("install copy").endswith(" '/srv/my venv/bin/raftq' node --config /etc/raftq/raftq.toml\n")
    assert not machine.unit.exists()
    assert not [command for command in machine.commands if command.startswith("systemctl")]


@pytest.mark.usefixtures("copied")
def test_no_start_leaves_the_service_disabled(setup: Setup, machine: FakeMachine) -> None:
    assert "systemctl enable --now raftq" in setup("install copy --no-start")
    assert (machine.unit.exists(), machine.states) == (True, set())


@pytest.mark.usefixtures("copied")
def test_install_needs_root(setup: Setup, machine: FakeMachine) -> None:
    machine.superuser = False
    assert_refused(setup, "install copy", "sudo raftq setup install copy")
    assert "would create the user raftq" in setup("install copy --dry-run")


@pytest.mark.usefixtures("copied")
def test_a_program_that_the_service_user_cannot_run_is_refused(setup: Setup, machine: FakeMachine) -> None:
    machine.failures["--version"] = "Permission denied"
    assert_refused(setup, "install copy", r"the user raftq cannot run .*\(Permission denied\): install raftq")


@pytest.mark.usefixtures("copied")
def test_a_node_that_does_not_start_is_reported_and_its_copy_stays_complete(setup: Setup, machine: FakeMachine) -> None:
    machine.failures["doctor"] = "raftq: the key is wrong"
    with pytest.raises(Fatal, match="the node would not start: the key is wrong"):
        setup("install copy")
    machine.failures, machine.node_exits = {}, True
    with pytest.raises(Fatal, match="n1 exited at its start: sudo journalctl"):
        setup("install copy")
    assert contents(Path("copy")) == contents(Path("orders/n1"))


def test_a_port_that_is_taken_is_found_before_the_start() -> None:
    address = f"127.0.0.1:{free_port()}"
    with listen_sockets.bind(address, "api_listen") as other:
        other.listen()
        assert Machine().accepts_connections(address)
        with pytest.raises(Fatal, match="is taken by another program"):
            Machine().check_ports(Config(node_id="n1", cluster_id="c", data=Path("/data"), api_listen=address))


@pytest.mark.usefixtures("copied")
@pytest.mark.parametrize("name", ["secret", "n1.key", "n1.crt", "ca.crt", "first-token.json", "raftq.toml"])
def test_an_incomplete_copy_is_refused(setup: Setup, name: str) -> None:
    Path("copy", name).write_bytes(Path("copy", name).read_bytes()[:20])
    assert_refused(setup, "install copy", "node_id is not set" if name == "raftq.toml" else name)
    Path("copy", name).unlink()
    assert_refused(setup, "install copy", name)


@pytest.mark.usefixtures("copied")
def test_install_deletes_nothing_from_the_set_up_folder_itself(setup: Setup) -> None:
    assert_refused(setup, "install orders", "name the folder of one node, such as orders/n1")
    before = contents(Path("orders"))
    assert "it is the whole set-up folder" in setup("install orders/n1")
    assert contents(Path("orders")) == before


@pytest.mark.usefixtures("installed")
def test_the_folder_of_another_node_or_cluster_is_refused(setup: Setup) -> None:
    setup("create billing n1=10.0.0.1")
    setup("create again/orders n1=10.0.0.1")
    assert_refused(setup, "install orders/n2", "this machine is n1 of the cluster orders .* is n2 of orders")
    assert_refused(setup, "install billing/n1", "is n1 of billing")
    assert_refused(setup, "install again/orders/n1", "is not signed by the CA in .*/etc/raftq/ca.crt")


def write_data(folder: Path, cluster_id: str, node_id: str) -> None:
    with closing(Environment(folder)) as environment:
        identity.record_start(environment, cluster_id, node_id)


@pytest.mark.usefixtures("copied")
@pytest.mark.parametrize(("owner", "reason"), [("billing n1", "cluster billing"), ("orders n2", "node n2")])
def test_the_data_of_another_node_is_refused(setup: Setup, machine: FakeMachine, owner: str, reason: str) -> None:
    write_data(machine.data, *owner.split())
    assert_refused(setup, "install copy", f"holds data of {reason}")


@pytest.mark.usefixtures("copied")
def test_the_data_of_the_same_node_is_kept(setup: Setup, machine: FakeMachine) -> None:
    write_data(machine.data, "orders", "n1")
    before, lock = contents(machine.data), FolderLock(machine.data)
    assert_refused(setup, "install copy", "a node runs on this machine")
    lock.unlock()
    assert "keep the data in" in setup("install copy")
    assert contents(machine.data) == before
    assert f"chown -R raftq: {machine.data}" in machine.commands


@pytest.mark.usefixtures("copied")
def test_the_data_may_be_on_an_empty_disk_but_not_among_other_files(setup: Setup, machine: FakeMachine) -> None:
    edit("copy/raftq.toml", "/var/lib/raftq", "/mnt/ssd")
    (machine.root / "mnt/ssd/lost+found").mkdir(parents=True)
    (machine.root / "mnt/ssd/notes").touch()
    assert_refused(setup, "install copy", "contains files, but no data of a node")
    (machine.root / "mnt/ssd/notes").unlink()
    assert "make raftq the owner of" in setup("install copy")
    assert "RequiresMountsFor=/mnt/ssd\n" in machine.unit.read_text()


@pytest.mark.usefixtures("installed")
def test_renewal_replaces_only_the_certificate_and_restarts_nothing(setup: Setup, machine: FakeMachine) -> None:
    edit(machine.etc / "raftq.toml", '"1d"', '"7d"')
    edit(machine.etc / "first-token.json", '"id"', ' "id"')
    edit(machine.unit, "65536", "99999")
    before = contents(machine.root)
    assert "ssh 10.0.0.3 sudo raftq setup install n3" in setup("renew orders")
    scp("orders/n1")
    machine.commands.clear()
    output = setup("install copy")
    assert "differs in archive_seconds" in output
    assert len(re.findall("^keep ", output, re.MULTILINE)) == 3
    renewed = {f"etc/raftq/{name}": Path("orders/n1", name).read_bytes() for name in ("n1.crt", "n1.key")}
    assert contents(machine.root) == before | renewed != before
    assert not [command for command in machine.commands if "start" in command]


@pytest.mark.usefixtures("copied")
def test_renewal_keeps_edited_settings_and_certifies_their_hosts(setup: Setup) -> None:
    edit("orders/n1/raftq.toml", "https://10.0.0.1", "https://q1.example")
    setup("renew orders")
    assert settings("orders/n1").api_url == "https://q1.example:7701"
    assert {"10.0.0.1", "q1.example"} < certified_hosts("orders/n1/n1.crt")


@pytest.mark.usefixtures("copied")
def test_the_folder_of_another_machine_is_installed_with_a_warning(setup: Setup) -> None:
    assert "warning" not in setup("install orders/n1 --dry-run")
    assert "reach n2 at 10.0.0.2, but this machine does not have that address" in setup("install orders/n2")
    assert Machine().has_address("127.0.0.1")


@pytest.mark.usefixtures("copied")
def test_a_truncated_secret_is_not_to_be_replaced_by_a_new_one(setup: Setup) -> None:
    Path("copy/secret").write_bytes(b"")
    assert_refused(setup, "install copy", "replace it with the secret in the set-up folder")


@pytest.mark.usefixtures("installed")
def test_files_saved_on_windows_do_not_differ_from_the_installed_ones(setup: Setup) -> None:
    setup("renew orders")
    scp("orders/n1")
    for file in Path("copy").iterdir():
        file.write_text(file.read_text(), encoding="utf-8-sig", newline="\r\n")
    assert not re.findall("^keep .*", setup("install copy"), re.MULTILINE)


def test_renewal_warns_if_the_ca_expires_before_the_certificates(setup: Setup) -> None:
    with mock.patch.object(certificate_authority, "CA_DAYS", 100):
        setup(CREATE)
    assert "when the CA expires" in setup("renew orders")
    setup("create other n1=10.0.0.1")
    assert "warning" not in setup("renew other")


def test_an_expired_ca_signs_nothing(setup: Setup) -> None:
    with mock.patch.object(certificate_authority, "datetime") as clock:
        clock.now.return_value = datetime.now(UTC) - timedelta(days=4000)
        setup(CREATE)
    assert_refused(setup, "renew orders", "the CA in orders/ca.crt expired on")


@pytest.mark.usefixtures("copied")
def test_an_expired_certificate_is_refused(setup: Setup) -> None:
    with mock.patch.object(certificate_authority, "datetime") as clock:
        clock.now.return_value = datetime.now(UTC) - timedelta(days=400)
        setup("renew orders")
    assert_refused(setup, "install orders/n1", "expired on .*: run raftq setup renew")


def clock_ahead() -> Any:
    clock = mock.Mock()
    clock.now.return_value = datetime.now(UTC) + timedelta(hours=9)
    return mock.patch.object(certificate_authority, "datetime", clock)


@pytest.mark.usefixtures("installed")
def test_a_certificate_that_is_not_valid_yet_is_refused_and_can_be_replaced(setup: Setup, machine: FakeMachine) -> None:
    with clock_ahead():
        setup("renew orders")
    assert_refused(setup, "install orders/n1", "n1.crt is not valid before .*: check this clock")
    for name in ("n1.crt", "n1.key"):
        shutil.copy(f"orders/n1/{name}", machine.etc)
    setup("renew orders")
    setup("install orders/n1")
    assert (machine.etc / "n1.crt").read_text() == Path("orders/n1/n1.crt").read_text()


def test_a_ca_that_is_not_valid_yet_is_refused(setup: Setup) -> None:
    with clock_ahead():
        setup(CREATE)
    setup("renew orders")
    assert_refused(setup, "install orders/n1", "the CA in orders/n1/ca.crt is not valid before")


@pytest.mark.usefixtures("installed")
def test_install_adds_a_bootstrap_record_and_never_removes_a_cluster_from_it(
    setup: Setup, machine: FakeMachine
) -> None:
    record = machine.etc / "bootstrap-record"
    record.unlink()
    Path("copy/bootstrap-record").unlink()
    setup("install copy")
    assert node_folder.load_settings(machine.etc).bootstrap_record_file == str(record)
    bootstrap_record.add(record, "earlier", "uuid")
    bootstrap_record.add(Path("copy/bootstrap-record"), "orders")
    for folder in ("copy", "orders/n1"):
        setup(f"install {folder}")
        assert bootstrap_record.read(record) == {"earlier": "uuid", "orders": "-"}


@pytest.mark.usefixtures("installed")
def test_a_machine_of_the_lost_cluster_is_told_to_move_its_folders_aside(setup: Setup) -> None:
    edit("copy/raftq.toml", '"orders"', '"recovered-1"')
    assert_refused(setup, "install copy", "stop it, and move /etc/raftq and /var/lib/raftq aside")


@pytest.mark.usefixtures("installed")
def test_a_rotation_reaches_the_node_and_no_old_folder_undoes_it(setup: Setup, machine: FakeMachine) -> None:
    scp("orders/n1", "step0")
    for step, content in enumerate(rotation(Path("orders/secret")), 1):
        Path("orders/secret").write_bytes(content)
        setup("renew orders")
        scp("orders/n1", f"step{step}")
        scp("orders/n1")
        setup("install copy")
        assert (machine.etc / "secret").read_bytes() == content
        for older in range(step):
            assert_refused(setup, f"install step{older}", "is older than what is installed")


@pytest.mark.usefixtures("installed")
def test_a_secret_that_was_rotated_without_the_folder_is_kept(setup: Setup, machine: FakeMachine) -> None:
    *_, new = rotation(Path("orders/secret"))
    (machine.etc / "secret").write_bytes(new)
    assert "differs, and may be older" in setup("install orders/n1")
    setup("renew orders")
    assert "is not the next step of a rotation" in setup("install orders/n1")
    assert (machine.etc / "secret").read_bytes() == new


@pytest.mark.usefixtures("installed")
@pytest.mark.parametrize(("in_folder", "on_node"), [(0, 1), (0, 2), (1, 2), (1, 3), (2, 3)])
def test_a_renewed_folder_with_an_outdated_secret_does_not_undo_a_rotation(
    setup: Setup, machine: FakeMachine, in_folder: int, on_node: int
) -> None:
    steps = [Path("orders/secret").read_bytes(), *rotation(Path("orders/secret"))]
    Path("orders/secret").write_bytes(steps[in_folder])
    (machine.etc / "secret").write_bytes(steps[on_node])
    setup("renew orders")
    assert "is at an earlier step of a rotation" in setup("install orders/n1")
    assert (machine.etc / "secret").read_bytes() == steps[on_node]


@pytest.mark.usefixtures("installed")
def test_the_service_user_cannot_make_root_give_it_another_folder(setup: Setup, machine: FakeMachine) -> None:
    edit(machine.etc / "raftq.toml", "/var/lib/raftq", "/etc/sudoers.d")
    assert "differs in data" in setup("install copy")
    assert not (machine.root / "etc/sudoers.d").exists()


@pytest.mark.usefixtures("copied")
def test_the_service_user_cannot_put_links_into_the_folder_in_which_root_writes(
    setup: Setup, machine: FakeMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.has_user = True
    monkeypatch.setattr(machine, "service_user", lambda: (4321, 8765))
    with mock.patch.object(os, "chown") as chown, mock.patch.object(os, "fchown"):
        setup("install copy")
    assert chown.call_args_list == [mock.call(machine.data, 4321, 8765), mock.call(machine.etc, os.geteuid(), 8765)]
    assert stat.S_IMODE(machine.etc.stat().st_mode) == 0o750


@pytest.mark.usefixtures("copied")
@pytest.mark.parametrize("name", [".", "raftq.service"])
def test_a_copy_that_every_user_can_change_is_refused(setup: Setup, name: str) -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as public:  # other users cannot reach the test's own folder
        shutil.copytree("orders/n1", public, dirs_exist_ok=True)
        Path(public).chmod(0o755)
        Path(public, name).chmod(0o777)
        assert_refused(setup, f"install {public}", "every user of this machine can change")
        Path(public, name).chmod(0o755)
        assert "runs at" in setup(f"install {public}")


@pytest.mark.usefixtures("copied")
def test_a_copy_that_belongs_to_another_user_is_refused(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    if os.getuid() == 0:
        os.chown("copy", 4321, -1)
    owner = Path("copy").stat().st_uid
    monkeypatch.setenv("SUDO_UID", str(owner + 1))
    assert_refused(setup, "install copy", "belongs to another user")
    monkeypatch.setenv("SUDO_UID", str(owner))
    assert "runs at" in setup("install copy")


def test_an_added_node_joins_with_the_ports_and_the_shared_settings_of_the_others(setup: Setup) -> None:
    setup(f"{CREATE} --peer-port 8702")
    for node in ("n1", "n2", "n3"):
        edit(f"orders/{node}/raftq.toml", "[members]", 'body_bytes_max = "2MiB"\n[members]')
    edit("orders/n1/raftq.toml", "[members]", 'log_level = "debug"\n[members]')
    output = setup("add orders n4=10.0.0.4")
    assert output.endswith("  raftq cluster add n4 --peer-address 10.0.0.4:8702\n")
    config = settings("orders/n4")
    assert (config.join, list(config.members), config.peer_listen) == (True, ["n1", "n2", "n3"], "0.0.0.0:8702")
    assert (config.body_bytes_max, config.log_level) == (2 << 20, "info")
    assert client_urls().endswith("3:7701,https://10.0.0.4:7701")
    assert "n4 of the cluster orders runs" in setup("install orders/n4")


@pytest.mark.usefixtures("copied")
def test_the_url_of_a_standby_comes_after_those_of_the_voters(setup: Setup) -> None:
    before = client_urls()
    assert "cluster add dr1 --standby --peer-address 10.9.0.1:8701\n" in setup("add orders dr1=10.9.0.1 --standby")
    setup("add orders dr2=10.9.0.2 --replace dr1")
    assert client_urls() == f"{before},https://10.9.0.2:7701"


@pytest.mark.usefixtures("copied")
@pytest.mark.parametrize(("node", "host"), [("n4", "10.0.0.4"), ("n3", "10.0.0.3")])
def test_a_node_replaces_another(setup: Setup, node: str, host: str) -> None:
    output = setup(f"add orders {node}={host} --replace n3")
    assert output.endswith(f"  raftq cluster replace n3 {node} --peer-address {host}:8701\n")
    assert (settings(f"orders/{node}").join, list(settings(f"orders/{node}").members)) == (True, ["n1", "n2"])
    assert client_urls() == f"https://10.0.0.1:7701,https://10.0.0.2:7701,https://{host}:7701"
    assert f"certificates of n1, n2, {node} for" in setup("renew orders")


@pytest.mark.usefixtures("copied")
@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ("orders n3=10.0.0.4", "add --replace n3"),
        ("orders n4=10.0.0.3", "n3 and n4 are both at"),
        ("orders n4=10.0.0.4 --replace n9", "has no node n9"),
        ("orders n4=127.0.0.1", "cannot reach n4 at 127.0.0.1"),
        ("orders/n1 n4=10.0.0.4", "is not a set-up folder"),
        ("ordres n4=10.0.0.4", "is not a set-up folder"),
    ],
)
def test_add_refuses_bad_arguments(setup: Setup, arguments: str, reason: str) -> None:
    assert_refused(setup, f"add {arguments}", reason)


@pytest.mark.usefixtures("copied")
def test_after_a_recovery_new_nodes_join_the_new_cluster(setup: Setup) -> None:
    edit("orders/n1/raftq.toml", '"orders"', '"orders-2"')
    assert_refused(setup, "add orders n4=10.0.0.4", "delete the folders of former members")
    shutil.rmtree("orders/n2")
    shutil.rmtree("orders/n3")
    setup("add orders n4=10.0.0.4")
    config = settings("orders/n4")
    assert (config.cluster_id, config.node_id, config.members) == ("orders-2", "n4", {"n1": "10.0.0.1:8701"})


@pytest.mark.usefixtures("copied")
def test_certificates_of_another_ca_are_installed_and_never_overwritten(setup: Setup) -> None:
    own = CertificateAuthority(Path("own"))
    own.issue("n4", ["10.0.0.4"])
    shutil.copy(own.certificate, "orders")
    assert_refused(setup, "renew orders", "cannot sign with orders/ca.key")
    Path("orders/ca.key").unlink()
    assert_refused(setup, "renew orders", "certificates of your own CA")
    assert "put n4.crt and n4.key from your own CA into orders/n4" in setup("add orders n4=10.0.0.4")
    for file in (own.certificate_path("n4"), own.key_path("n4")):
        shutil.copy(file, "orders/n4")
    assert "n4 of the cluster orders runs" in setup("install orders/n4")
