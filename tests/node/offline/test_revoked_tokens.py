"""`raftq restore --revoke`. tests/docs/test_restore_procedure.py tests it on real nodes."""

import random
from contextlib import closing
from pathlib import Path

import pytest

from raftq.chaos.simulation.reference.data_folder_check import read_log
from raftq.cli.main import run
from raftq.node import identity
from raftq.node.offline import restore
from raftq.queues import commands
from raftq.queues.commands import CreateToken, Grant
from raftq.replication import entries
from raftq.replication.entries import Clocks
from raftq.replication.raft.journal import NO_OP, REGULAR
from raftq.replication.raft.metadata_keys import CLOCKS
from raftq.storage import snapshot
from raftq.storage.database import u64
from raftq.storage.environment import Environment
from tests.node.offline.helpers import EXPIRE, backup_in
from tests.queues.conftest import Driver
from tests.queues.features.helpers import copied
from tests.storage.data_folders import append, save

IDS = [letter * 12 for letter in "abcdef"]
SHOP, LEAKED, EXPIRED, NEWER = IDS[:4]
NODE = "--node-id", "n1", "--cluster-id", "c2"


def token(token_id: str, name: str = "app", **fields: object) -> CreateToken:
    return CreateToken(token_id, b"d" * 32, name, "*", [Grant("admin", "*")], **fields)


def started(backup: Driver, first_entry: bytes) -> Driver:
    cluster = copied(backup)
    cluster.together(*map(commands.decode, entries.decode(first_entry, 1)[1]))
    return cluster


def token_ids(cluster: Driver) -> set[str]:
    return {each.id for each in cluster.machine.view().tokens()[0]}


def write_backup(tables: Driver, folder: Path) -> Path:
    with closing(Environment(folder / "old")) as environment:
        identity.record_start(environment, "c1", "n1")
        append(environment, (1, 0, NO_OP), (2, 1, NO_OP))
        clocks = CLOCKS.pack(tables.lease_ms, tables.wall_ms)
        save(environment, sorted(tables.txn.values.items()), applied=2, applied_term=u64(1), clocks=clocks)
        snapshot.write(environment, folder / "backup", "c1")
    return folder / "backup"


@pytest.mark.parametrize("seed", range(30))
def test_a_restored_cluster_has_exactly_the_tokens_that_were_not_revoked(seed: int) -> None:
    """Some tokens are in the backup, and some in a `first_token_file`, from which the new cluster creates them."""
    rand = random.Random(seed)
    in_backup, in_files, revoked = (set(rand.sample(IDS, rand.randint(0, 4))) for _ in range(3))
    backup = Driver()
    for token_id in sorted(in_backup):
        backup.do(token(token_id, first=token_id in in_files))

    clocks = Clocks(backup.lease_ms, backup.wall_ms)
    cluster = started(backup, restore.incarnation_entry(clocks, 0, rand.random() < 0.5, revoked))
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
    assert lines[1] == f"The new cluster revokes the token {LEAKED} (leaked)."
    assert lines[2].startswith(f"The backup has no token {NEWER}")
    assert [line for line in lines if line.startswith("  ")] == [f"  {SHOP}  shop"]

    with closing(Environment(tmp_path / "new" / node_folder)) as environment:
        _, (first_entry, _, _) = read_log(environment)
    assert token_ids(started(backup, first_entry)) == {SHOP, EXPIRED}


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


@pytest.mark.parametrize("restarts_retention", [False, True])
@pytest.mark.parametrize("revoked", [[], [LEAKED]])
def test_a_recovery_recognizes_the_first_entry_of_any_restore(restarts_retention: bool, revoked: list[str]) -> None:
    entry = restore.incarnation_entry(Clocks(5, 6), 0, restarts_retention, revoked)
    assert restore.is_incarnation_entry(entry)

    first = bytes(entries.decode(entry, 1)[1][0])
    for other in [], [first], [first, EXPIRE, EXPIRE]:
        assert not restore.is_incarnation_entry(entries.encode(Clocks(5, 6), other, REGULAR))
