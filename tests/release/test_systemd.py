"""The unit that `raftq setup` writes is valid, and fits what a node does when it exits."""

import shutil
import subprocess
import sysconfig
from configparser import ConfigParser

import pytest

from raftq.cli.setup import nightly_backup
from raftq.cli.setup.machine import Machine
from raftq.cli.setup.node_folder import UNIT_TEXT, adapt_unit
from raftq.node.exit_codes import Exit, needs_operator
from raftq.node.settings import config_sources
from tests.support.missing import skip_or_fail

#: Exit codes of commands only: a node never ends with them.
COMMANDS_ONLY = range(Exit.UNAVAILABLE, max(Exit) + 1)


@pytest.fixture(scope="module")
def unit():
    parser = ConfigParser()
    parser.read_string(UNIT_TEXT)
    return parser


@pytest.mark.sweep
@pytest.mark.parametrize("folder", ["venv", "my 100% venv"])
def test_systemd_accepts_the_units(tmp_path, folder):
    if shutil.which("systemd-analyze") is None:
        skip_or_fail("systemd-analyze is not installed (Debian: apt-get install systemd)")
    program = tmp_path / folder / "raftq"
    program.parent.mkdir()
    program.touch(0o755)
    templates = {"raftq.service": UNIT_TEXT} | nightly_backup.UNIT_TEXTS
    units = {name: adapt_unit(text, [str(program)], tmp_path / folder) for name, text in templates.items()}
    for name, text in units.items():
        (tmp_path / name).write_text(text)
    command = ["systemd-analyze", "verify", *(str(tmp_path / name) for name in units)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    # An unknown key is only a warning. Warnings about the machine's own units do not count.
    assert (done.returncode, [line for line in done.stderr.splitlines() if "raftq" in line]) == (0, []), done.stderr


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """A machine with two environments, on which `raftq setup` runs from opt/raftq-1."""
    for name in "raftq-1", "raftq-2":
        (tmp_path / "opt" / name / "bin").mkdir(parents=True)
        (tmp_path / "opt" / name / "bin/raftq").touch()
    monkeypatch.setattr(sysconfig, "get_path", lambda _: str(tmp_path / "opt/raftq-1/bin"))
    monkeypatch.setattr(Machine, "root", tmp_path)
    return Machine()


def test_a_unit_names_the_link_that_an_upgrade_changes(machine, tmp_path):
    (tmp_path / "opt/raftq").symlink_to("raftq-1")
    assert machine.program() == ["/opt/raftq/bin/raftq"]


@pytest.mark.parametrize("has_other_link", [False, True])
def test_a_unit_names_an_environment_that_has_no_link(machine, tmp_path, has_other_link):
    if has_other_link:
        (tmp_path / "opt/raftq").symlink_to("raftq-2")
    assert machine.program() == [str(tmp_path / "opt/raftq-1/bin/raftq")]


def test_a_node_starts_with_its_machine(unit):
    assert unit["Install"]["WantedBy"] == "multi-user.target"


def test_a_node_is_restarted_however_often_it_fails(unit):
    """By default, systemd gives up after five failures within 10 seconds."""
    assert unit["Service"]["Restart"] == "always"  # on-failure would leave the node down after SIGHUP
    assert unit["Unit"]["StartLimitIntervalSec"] == "0"


def test_a_node_that_needs_a_person_is_not_restarted(unit):
    codes = {int(code) for code in unit["Service"]["RestartPreventExitStatus"].split()}
    assert codes == {int(code) for code in Exit if needs_operator(code) and code not in COMMANDS_ONLY}


def test_a_node_has_time_to_stop(unit):
    config = config_sources.load({"node_id": "n1", "cluster_id": "c1", "data": "/data"}, {})
    assert int(unit["Service"]["TimeoutStopSec"]) > config.stop_seconds_max
