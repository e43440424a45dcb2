"""`raftq setup deploy` turns nightly backups on and off, and switches their token."""

# ruff: noqa: F811 - imported fixtures

import itertools
from pathlib import Path
from unittest import mock

import pytest

from raftq.cli.setup import agent, nightly_backup
from raftq.cli.setup.backup_deployment import BackupDeployment
from raftq.node.exit_codes import Fatal
from tests.cli.setup_deploy_helpers import contents, new, sites  # noqa: F401 - fixtures

pytestmark = pytest.mark.slow

FILE = Path("orders/backup.token")


def installed(sites):
    return {(machine.etc / FILE.name).read_text().strip() for machine in sites.machines.values()}


def use_admin_token(sites):
    """Leave the machines as release 0.6.0 did, with a token that the operator has created."""
    FILE.write_text(token := sites.backups.create("backup", "admin"))
    with mock.patch.multiple(BackupDeployment, run=mock.DEFAULT, will_replace_token=lambda _: False):
        sites.setup("deploy orders")
    assert installed(sites) == {token}
    return token


def test_the_operators_token_is_replaced_but_not_revoked(sites):
    old, before = use_admin_token(sites), contents(Path())
    assert "would install the nightly backup" in sites.setup("deploy orders --dry-run")
    assert (contents(Path()), sites.backups.nightly) == (before, False)
    for _ in range(2):
        assert f"raftq tokens revoke {sites.backups.tokens[old]['id']}" in sites.setup("deploy orders")
    del sites.backups.tokens[old]
    assert installed(sites) == set(sites.backups.tokens)
    assert "warning" not in sites.setup("deploy orders")
    assert list(FILE.parent.glob("backup.*")) == [FILE]


def test_the_old_token_is_revoked_only_when_the_new_one_works_everywhere(sites, monkeypatch):
    sites.setup("deploy orders --nightly-backups")
    FILE.unlink()
    assert "stays valid until you deploy to n3" in sites.setup("deploy orders --skip n3")
    with monkeypatch.context() as patch:
        patch.setattr(nightly_backup, "working_token_id", lambda _etc: None)
        with pytest.raises(Fatal, match="the new backup token does not work"):
            sites.setup("deploy orders")
    assert len(sites.backups.tokens) == 2
    sites.setup("deploy orders")
    assert installed(sites) == set(sites.backups.tokens) == {FILE.read_text().strip()}


@pytest.mark.extended
def test_a_switch_that_is_interrupted_at_any_step_leaves_valid_tokens_and_is_completed(sites, monkeypatch):
    class Interrupted(Exception):
        pass

    def interrupting(function, steps):
        def call(*arguments):
            result = function(*arguments)
            if result is not None and next(steps) == 0:
                raise Interrupted
            return result

        return call

    sites.setup("deploy orders --nightly-backups")
    for step in itertools.count():
        FILE.unlink()
        with monkeypatch.context() as patch:
            steps = itertools.count(-step)
            patch.setattr(agent, "serve", interrupting(agent.serve, steps))
            patch.setattr(sites.backups, "respond", interrupting(sites.backups.respond, steps))
            try:
                sites.setup("deploy orders")
                break
            except Interrupted:
                assert installed(sites) <= set(sites.backups.tokens)
        sites.setup("deploy orders")
        assert installed(sites) == set(sites.backups.tokens) == {FILE.read_text().strip()}
    assert step > 12


def test_a_revoked_token_is_replaced_and_backups_stay_off_once_turned_off(sites):
    sites.setup("deploy orders --nightly-backups")
    sites.backups.tokens.clear()
    assert "warning: the nightly backup was missed on n1" in sites.setup("status orders")
    sites.setup("deploy orders")
    assert installed(sites) == set(sites.backups.tokens)
    sites.refuses("deploy orders --no-nightly-backups --skip n2", "deploy to n2 too")
    sites.setup("deploy orders --no-nightly-backups")
    assert "nightly backups are off" in sites.setup("deploy orders")
    assert (sites.backups.tokens, list(Path().rglob(FILE.name))) == ({}, [])
    assert not any(machine.timer_states for machine in sites.machines.values())


def test_an_installed_unit_gets_the_timeout_unless_it_has_one(sites):
    sites.setup("deploy orders --nightly-backups")
    old, edited = (sites[host].unit.with_name("raftq-backup.service") for host in ("10.0.0.1", "10.0.0.2"))
    text = old.read_text()
    old.write_text(text.replace("TimeoutStartSec=6h\nKillSignal=SIGINT\n", ""))
    edited.write_text(text.replace("=6h", "=9h"))
    assert f"update {old}" in sites.setup("deploy orders")
    assert (old.read_text(), edited.read_text()) == (text, text.replace("=6h", "=9h"))


@pytest.mark.parametrize("kind", ["admin", "revoked", "empty"])
def test_an_old_copy_of_the_folder_does_not_overwrite_a_working_token(sites, kind):
    sites.setup("deploy orders --nightly-backups")
    working = installed(sites)
    FILE.write_text("" if kind == "empty" else sites.backups.create("backup", "admin"))
    if kind == "revoked":
        del sites.backups.tokens[FILE.read_text()]
    sites["10.0.0.3"].failures["--version"] = "broken"
    with pytest.raises(Fatal, match="broken"):
        sites.setup("deploy orders")
    assert installed(sites) == working
    sites["10.0.0.3"].failures.clear()
    assert "would revoke the old backup token" in sites.setup("deploy orders --dry-run")
    sites.setup("deploy orders")
    assert [sites.backups.tokens[token]["grants"][0]["scope"] for token in installed(sites)] == ["backup"]


def test_a_stopped_timer_is_started_again(sites):
    sites.setup("deploy orders --nightly-backups")
    sites["10.0.0.2"].timer_states.remove("active")
    assert sites.setup("deploy orders").count("enable the nightly backup") == 1
    assert "active" in sites["10.0.0.2"].timer_states


def test_the_status_warns_of_a_revoked_token_before_a_backup_is_missed(sites):
    sites.setup("deploy orders --nightly-backups")
    sites.backups.create("another", "admin")
    assert "warning" not in sites.setup("status orders")
    del sites.backups.tokens[FILE.read_text().strip()]
    assert f"warning: {FILE} has no valid token" in sites.setup("status orders")
