"""`raftq restore --revoke`. tests/docs/test_restore_procedure.py tests it on real nodes."""

import random
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftq.cli.main import run
from raftq.node import identity
from raftq.node.exit_codes import Fatal
from raftq.node.offline import restore, token_revocation
from raftq.queues.commands import CreateToken, Grant
from raftq.queues.machine import Machine
from raftq.replication.raft.journal import NO_OP
from raftq.replication.raft.metadata_keys import CLOCKS
from raftq.storage import snapshot
from raftq.storage.database import u64
from raftq.storage.environment import Environment
from raftq.storage.write_overlay import Overlay
from tests.node.offline.helpers import backup_in
from tests.queues.conftest import Driver
from tests.queues.features.helpers import restored
from tests.storage.data_folders import append, save

IDS = [letter * 12 for letter in "abcdef"]
SHOP, LEAKED, EXPIRED, NEWER = IDS[:4]
NODE = "--node-id", "n1", "--cluster-id", "c2"


def token(token_id: str, name: str = "app", **fields: object) -> CreateToken:
    return CreateToken(token_id, b"d" * 32, name, "*", [Grant("admin", "*")], **fields)


def token_ids(cluster: Driver) -> set[str]:
    return {each.id for each in cluster.machine.view().tokens()[0]}


def stored_token_ids(folder: Path) -> set[str]:
    """Return the tokens that a node accepts before it has applied any entry."""
    with closing(Environment(folder)) as environment, closing(Overlay(environment)) as tables:
        return {each.id for each in Machine(tables).view().tokens()[0]}


def write_backup(tables: Driver, folder: Path) -> Path:
    with closing(Environment(folder / "old")) as environment:
        identity.record_start(environment, "c1", "n1")
        append(environment, (1, 0, NO_OP), (2, 1, NO_OP))
        clocks = CLOCKS.pack(tables.lease_ms, tables.wall_ms)
        save(environment, sorted(tables.txn.values.items()), applied=2, applied_term=u64(1), clocks=clocks)
        snapshot.write(environment, folder / "backup", "c1")
    return folder / "backup"


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(30))
def test_a_restored_cluster_has_exactly_the_tokens_that_were_not_revoked(seed: int) -> None:
    """Some tokens are in the backup, and some in a `first_token_file`, from which the new cluster creates them."""
    rand = random.Random(seed)
    in_backup, in_files, revoked = (set(rand.sample(IDS, rand.randint(0, 4))) for _ in range(3))
    backup = Driver()
    for token_id in sorted(in_backup):
        expires_ms = rand.choice([None, backup.wall_ms + 60_000])
        backup.do(token(token_id, first=token_id in in_files, expires_ms=expires_ms))

    token_revocation.revoke(backup.txn, revoked)
    cluster = restored(backup, after_ms=0)  # this audits the tables
    assert token_ids(cluster) == in_backup - revoked

    for token_id in sorted(in_files):
        cluster.do(token(token_id, first=True))
    assert token_ids(cluster) == (in_backup | in_files) - revoked


@pytest.mark.parametrize(("how", "node_folder"), [(NODE, "."), (("--nodes", "2"), "n2")], ids=["node", "local"])
def test_a_restore_revokes_the_named_tokens_and_lists_the_others(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], how: tuple[str, ...], node_folder: str
) -> None:
    backup = Driver()
    backup.together(token(SHOP, "shop"), token(LEAKED, "leaked"), token(EXPIRED, expires_ms=backup.wall_ms + 1))
    file = write_backup(backup, tmp_path)

    assert run(["restore", str(file), "--data", str(tmp_path / "new"), *how, f"--revoke={LEAKED},{NEWER}"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[1] == f"The token {LEAKED} (leaked) is revoked."
    assert lines[2].startswith(f"The backup has no token {NEWER}")
    assert [line for line in lines if line.startswith("  ")] == [f"  {SHOP}  shop"]
    assert stored_token_ids(tmp_path / "new" / node_folder) == {SHOP, EXPIRED}


@pytest.mark.sweep
@pytest.mark.parametrize("options", [[], ["--revoke="]])
def test_a_backup_without_tokens_is_restored_without_a_word_about_them(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], options: list[str]
) -> None:
    assert run(["restore", str(write_backup(Driver(), tmp_path)), "--data", str(tmp_path / "new"), *options]) == 0
    assert "token" not in capsys.readouterr().out.replace(str(tmp_path), "")


def test_restores_have_the_same_identity_only_if_they_revoke_the_same_tokens(tmp_path: Path) -> None:
    head = restore.verify_backup(backup_in(tmp_path))

    def identify(*revoked: str) -> str:
        return restore.identify_backup(head, 0, revoked=revoked)

    assert identify(SHOP, LEAKED) == identify(LEAKED, SHOP, SHOP)
    assert len({identify(), identify(SHOP), identify(LEAKED), identify(SHOP, LEAKED)}) == 4


def test_no_node_starts_on_a_restore_that_was_interrupted_before_the_revocation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    backup = Driver()
    backup.do(token(LEAKED))
    folder = tmp_path / "new"
    command = ["restore", str(write_backup(backup, tmp_path)), "--data", str(folder), *NODE, f"--revoke={LEAKED}"]

    with monkeypatch.context() as patch:
        patch.setattr(token_revocation, "revoke", Mock(side_effect=RuntimeError))
        with pytest.raises(RuntimeError):
            run(command)
    with pytest.raises(Fatal, match="was interrupted: run raftq restore again"):
        Environment(folder, accept=lambda named: identity.check_owner(named, folder, "c2", "n1"))

    assert (run(command), stored_token_ids(folder)) == (0, set())


def test_a_restore_can_both_revoke_a_token_and_reset_the_clock(tmp_path: Path) -> None:
    backup = Driver()
    backup.together(token(SHOP), token(LEAKED, expires_ms=backup.wall_ms + 60_000))
    file = write_backup(backup, tmp_path)

    node = {"cluster_id": "c2", "node_id": "n1", "members": {"n1": "h:1"}}
    earlier_ms = backup.wall_ms - 3_600_000
    done = restore.restore_node(file, tmp_path / "new", **node, wall_ms=earlier_ms, resets_clock=True, revoked=[LEAKED])
    assert ("clock reset" in done.identity, stored_token_ids(tmp_path / "new")) == (True, {SHOP})


@pytest.mark.parametrize(("revoked", "warns"), [([SHOP], False), ([NEWER], False), ([SHOP, LEAKED], True)])
def test_a_restore_warns_if_it_revokes_the_last_admin_token(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], revoked: list[str], warns: bool
) -> None:
    backup = Driver()
    narrow = CreateToken(NEWER, b"d" * 32, "narrow", "shop", [Grant("admin", "*")])
    backup.together(token(SHOP), token(LEAKED), token(EXPIRED, expires_ms=backup.wall_ms + 1), narrow)
    file = write_backup(backup, tmp_path)

    assert run(["restore", str(file), "--data", str(tmp_path / "new"), *NODE, f"--revoke={','.join(revoked)}"]) == 0
    assert ("no admin token stays valid" in capsys.readouterr().out) == warns
