"""The data folders that a restore creates. tests/cluster/test_backup.py tests whole clusters."""

import errno
import gzip
import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftq.chaos.simulation.reference.data_folder_check import read_log
from raftq.node import identity
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.folder_lock import FolderLock
from raftq.node.local.cluster_file import ClusterFile
from raftq.node.offline import restore
from raftq.queues import commands
from raftq.replication import entries
from raftq.replication.commands import Incarnate, SetVersion
from raftq.replication.entries import Clocks
from raftq.replication.raft import membership
from raftq.replication.raft.journal import NO_OP, REGULAR
from raftq.replication.raft.membership import decode_base
from raftq.replication.raft.metadata_keys import BACKUP, MEMBERSHIP
from raftq.storage.database import u64
from raftq.storage.environment import Environment
from tests.node.offline.helpers import backup_in

NEW = {"a": "h:7", "b": "h:8"}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return backup_in(tmp_path)


def make(file: Path, folder: Path, name: str = "a", cluster_id: str = "c2", wall_ms: int = 0) -> None:
    restore.restore_node(file, folder, cluster_id=cluster_id, node_id=name, members=NEW, wall_ms=wall_ms)


def test_a_node_begins_with_the_tables_and_nothing_else_of_the_old_cluster(file: Path, tmp_path: Path) -> None:
    make(file, tmp_path / "a", wall_ms=70)
    environment = Environment(tmp_path / "a")
    owner = identity.load(environment)
    assert owner is not None
    assert (owner.cluster_id, owner.node_id, owner.boot) == ("c2", "a", 0)
    stored = environment.value(MEMBERSHIP)
    assert stored is not None
    assert decode_base(stored) == (0, membership.bootstrap(NEW))
    assert environment.applied() == 4
    assert environment.log.named.pop(BACKUP).endswith(b" at entry 4")
    assert environment.log.named == {identity.IDENTITY_KEY: identity.encode(owner), "term": u64(3), "vote": b""}
    boundary, (command, index, term) = read_log(environment)
    assert (boundary, index, term) == ((NO_OP, 4, 2), 5, 3)
    clocks, encoded = entries.decode(command, 1)
    assert (command[:1], clocks) == (REGULAR, Clocks(50, 70))
    assert list(map(commands.decode, encoded)) == [SetVersion(11), Incarnate(), commands.SkipIds()]
    with environment.begin_read() as txn:
        assert txn.get(b"k") is not None
    environment.close()


@pytest.mark.usefixtures("usual_umask")
def test_snapshots_and_restored_folders_are_private(tmp_path: Path) -> None:
    file = backup_in(tmp_path)
    lock = FolderLock(tmp_path / "a")
    lock.unlock()
    make(file, tmp_path / "a")
    assert [path for path in (file, tmp_path / "a", *(tmp_path / "a").rglob("*")) if path.stat().st_mode & 0o077] == []


def test_the_logs_of_all_nodes_are_equal(file: Path, tmp_path: Path) -> None:
    logs, uuids = [], []
    for name in NEW:
        make(file, tmp_path / name, name)
        environment = Environment(tmp_path / name)
        logs.append(read_log(environment))
        owner = identity.load(environment)
        assert owner is not None
        uuids.append(owner.node_uuid)
        environment.close()
    assert logs[0] == logs[1]
    assert uuids[0] != uuids[1]


def refusal(code: Exit, file: Path, folder: Path, **given: str) -> str:
    with pytest.raises(Fatal) as caught:
        make(file, folder, **given)  # type: ignore[arg-type]
    assert caught.value.code is code
    return str(caught.value)


def test_invalid_restores_are_refused(file: Path, tmp_path: Path) -> None:
    assert "another cluster_id" in refusal(Exit.CONFIG, file, tmp_path / "a", cluster_id="c1")
    assert "No such file" in refusal(Exit.FILE_REFUSED, tmp_path / "none", tmp_path / "a")
    make(file, tmp_path / "a")
    assert "restore into a new folder" in refusal(Exit.CONFIG, file, tmp_path / "a")
    file.write_bytes(file.read_bytes()[:-1])
    assert "b.snapshot: is damaged" in refusal(Exit.FILE_REFUSED, file, tmp_path / "b")
    assert not (tmp_path / "b").exists()


def test_a_local_cluster(file: Path, tmp_path: Path) -> None:
    folder = tmp_path / "data"
    state, head = restore.restore_local_cluster(file, folder, 2, 21000)
    assert head.index == 4
    assert ClusterFile(folder).read() == state
    assert state.archive, "a purge in the restored cluster can be undone"
    assert [(node.id, node.api_url) for node in state.nodes] == [
        ("n1", "http://127.0.0.1:21000"),
        ("n2", "http://127.0.0.1:21001"),
    ]
    for node in state.nodes:
        environment = Environment(Path(node.data))
        owner = identity.load(environment)
        environment.close()
        assert owner is not None
        assert (owner.cluster_id, owner.node_id) == (state.cluster_id, node.id)


def test_an_existing_cluster_is_not_changed(file: Path, tmp_path: Path) -> None:
    folder = tmp_path / "data"
    (folder / "n2").mkdir(parents=True)
    with pytest.raises(Fatal, match="n2 already exists"):
        restore.restore_local_cluster(file, folder, 2, 21000)
    assert [path.name for path in folder.iterdir()] == ["n2"]
    lock = FolderLock(folder)
    with pytest.raises(Fatal) as caught:
        restore.restore_local_cluster(file, folder, 2, 21000)
    lock.unlock()
    assert caught.value.code is Exit.FOLDER_IN_USE


@pytest.mark.sweep
@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left on device"), KeyboardInterrupt()])
def test_a_local_restore_that_fails_leaves_nothing_and_can_be_repeated(
    file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    new, used = tmp_path / "new", tmp_path / "used"
    used.mkdir()
    (used / "notes").touch()
    for folder in (new, used):
        with monkeypatch.context() as patched:
            patched.setattr("os.fsync", fails_for(folder / "cluster.json.new", error))
            with pytest.raises((Fatal, KeyboardInterrupt)):
                restore.restore_local_cluster(file, folder, 2, 21000)
    assert (new.exists(), [path.name for path in used.iterdir()]) == (False, ["notes"])
    restore.restore_local_cluster(file, new, 2, 21000)


def fails_for(path: Path, error: BaseException) -> Callable[[int], None]:
    """Return an `os.fsync` that raises `error` for this file."""

    def fsync(descriptor: int) -> None:
        if path.exists() and os.path.samestat(os.fstat(descriptor), path.stat()):
            raise error

    return fsync


def start(folder: Path, cluster_id: str = "c2") -> None:
    """Open the folder as a node does."""
    Environment(folder, accept=lambda named: identity.check_owner(named, folder, cluster_id, "a")).close()


def test_no_node_starts_on_what_a_killed_restore_has_left(
    file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    left = tmp_path / "left"

    def killed(*_: object, **__: object) -> None:
        shutil.copytree(tmp_path / "a", left)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(Environment, "install", killed)
        with pytest.raises(KeyboardInterrupt):
            make(file, tmp_path / "a")
    assert not (tmp_path / "a").exists(), "Ctrl-C leaves nothing"
    with pytest.raises(Fatal, match="was interrupted: run raftq restore again") as caught:
        start(left)
    assert caught.value.code is Exit.CONFIG
    make(file, left)
    assert not (left / identity.RESTORE_MARKER).exists()
    start(left)


def test_a_node_with_the_old_cluster_id_is_told_the_new_one(file: Path, tmp_path: Path) -> None:
    make(file, tmp_path / "a")
    with pytest.raises(Fatal, match="set cluster_id to c2"):
        start(tmp_path / "a", "c1")


def test_a_compressed_backup_is_recognized(file: Path, tmp_path: Path) -> None:
    file.write_bytes(gzip.compress(file.read_bytes()))
    with pytest.raises(Fatal, match="is compressed with gzip: unpack it"):
        make(file, tmp_path / "a")


def test_restores_have_the_same_identity_only_with_the_same_tables_and_log(file: Path) -> None:
    head = restore.verify_backup(file)
    assert restore.identify_backup(head, 0) == restore.identify_backup(replace(head, membership=b""), 60)
    heads = [head, replace(head, index=5), replace(head, term=3), replace(head, digest="other")]
    assert len({restore.identify_backup(each, wall_ms) for each in heads for wall_ms in (0, 70)}) == 8
