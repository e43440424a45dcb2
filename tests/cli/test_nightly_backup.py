"""The command that the backup timer runs."""

from types import SimpleNamespace

import pytest

from raftq.cli.backups import commands
from raftq.cli.setup import deploy_commands, nightly_backup, node_folder
from raftq.cli.setup.machine import Machine
from raftq.node.exit_codes import Fatal
from raftq.node.local import http_probe

READY = {"leader": "n2", "nodes": [{"id": "n1", "voter": True}]}
LEADERLESS = READY | {"leader": None}
REFUSED = {"leader": None, "nodes": []}


@pytest.fixture
def back_up(tmp_path, monkeypatch):
    """Return a function that runs the command, and returns its file. The node's state changes after each pause."""
    monkeypatch.setattr(Machine, "root", tmp_path)
    (etc := Machine().path(node_folder.ETC)).mkdir(parents=True)
    for name in (node_folder.BACKUP_TOKEN, node_folder.CA):
        (etc / name).write_text("unused")
    config = SimpleNamespace(node_id="n1", public_url="https://127.0.0.1:7701", api_listen="127.0.0.1:7701")
    monkeypatch.setattr(node_folder, "load_settings", lambda _: config)

    def run(*states):
        pauses = []

        def state(*_, **__):
            return states[min(len(pauses), len(states) - 1)]

        clock = SimpleNamespace(sleep=pauses.append, monotonic=lambda: sum(pauses))
        monkeypatch.setattr(nightly_backup, "time", clock)
        monkeypatch.setattr(http_probe, "cluster_status", state)
        monkeypatch.setattr(commands, "backup_online", lambda file, _: file.write_text(str(state())))
        deploy_commands.nightly_backup.callback(tmp_path)
        [file] = tmp_path.glob("[1-7]")
        return file

    return run


def test_the_backup_waits_for_a_restarting_node_and_its_leader(back_up):
    assert back_up(None, LEADERLESS, READY).read_text() == str(READY)


def test_a_node_that_finds_no_leader_is_still_backed_up(back_up):
    assert back_up(LEADERLESS).read_text() == str(LEADERLESS)


@pytest.mark.parametrize(
    ("states", "cause"),
    [([None], r"n1 does not respond at \S+: see"), ([REFUSED, READY], "n1 refuses the backup token")],
)
def test_a_failure_names_its_cause(back_up, states, cause):
    with pytest.raises(Fatal, match=cause):
        back_up(*states)
