"""A restore refuses a backup that it cannot use, and a node does not start empty afterwards."""

import io
import sys
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from raftq.cli.main import run
from raftq.node import identity
from raftq.node.exit_codes import Exit, Fatal
from raftq.queues import keys, records
from raftq.queues.versions import VERSION_MAX
from raftq.storage import snapshot
from raftq.storage.environment import Environment
from tests.node.offline.helpers import backup_in
from tests.storage.data_folders import save

DATA = Path("data")
NODE = "--data data --node-id n1 --cluster-id c2"


@pytest.fixture
def restore(tmp_path, monkeypatch):
    def from_pipe(content, arguments=NODE):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(content)))
        return run(["restore", "-", *arguments.split()])

    monkeypatch.chdir(tmp_path)
    return from_pipe


def start():
    Environment(DATA, accept=lambda named: identity.check_owner(named, DATA, "c2", "n1")).close()


def test_no_node_starts_after_a_failed_restore_until_one_succeeds(restore, tmp_path):
    backup = backup_in(tmp_path).read_bytes()
    DATA.mkdir()
    for line in ("does not start until a restore succeeds", "is damaged"):  # the refused start leaves files
        with pytest.raises(Fatal, match=f"standard input.*{line}") as raised:
            restore(backup[:-10])
        assert raised.value.code is Exit.FILE_REFUSED
        with pytest.raises(Fatal, match="run raftq restore again"):
            start()
    assert restore(backup) == 0
    with pytest.raises(Fatal, match=r"contains the data of a node: restore into a new folder$"):
        restore(backup)
    assert not (DATA / identity.RESTORE_MARKER).exists()
    start()


def test_a_failed_restore_into_a_missing_folder_warns_and_creates_nothing(restore):
    with pytest.raises(Fatal, match="a node that starts now has no data"):
        restore(b"")
    assert not DATA.exists()


@pytest.mark.parametrize("arguments", [NODE, "--data data", "--queue jobs", "--stranded"])
def test_a_backup_of_a_newer_machine_version_is_refused(restore, tmp_path, arguments):
    file = backup_in(tmp_path)
    cluster = records.encode((*msgspec.structs.astuple(records.Cluster(version=VERSION_MAX + 1)), "a new field"))
    with closing(Environment(tmp_path / "old")) as environment:
        save(environment, [(b"A", b"v"), (keys.CLUSTER, cluster), (keys.QUEUE + b"1", b"a new format")], applied=4)
        snapshot.write(environment, file, "c1")
    with pytest.raises(Fatal, match="standard input is a backup of a newer release") as raised:
        restore(file.read_bytes(), arguments)
    assert raised.value.code is Exit.FILE_REFUSED
    assert not DATA.exists()
