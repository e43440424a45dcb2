"""A backup replaces its file only if it continues that file's history. Otherwise the old file is kept."""

import gzip
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftq import AsyncClient
from raftq.client.operations.backup_files import _read_head, replace_backup
from raftq.client.operations.backups import save_backup
from raftq.replication.raft.membership import Configuration, Member, Memberships
from raftq.replication.raft.metadata_keys import CLOCKS, MEMBERSHIP
from raftq.storage import snapshot
from raftq.storage.database import u64
from raftq.storage.environment import Environment
from tests.client.fake_nodes import running
from tests.storage.data_folders import save
from tests.storage.helpers import MADE


def backup(file: Path, index=50, term=2, cluster_id="c1", wall_ms=5000, folders="abc") -> Path:
    members = Configuration({f"n{at}": Member("h:1", uuid=uuid) for at, uuid in enumerate(folders)})
    values = {
        "applied_term": u64(term),
        "clocks": CLOCKS.pack(1, wall_ms),
        MEMBERSHIP: Memberships((1, members)).encode(),
    }
    with closing(Environment(file.parent.with_name(f"data-{file.name}"))) as environment:
        save(environment, applied=index, **values)
        snapshot.write(environment, file, cluster_id)
    return file


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups"


@pytest.mark.parametrize("later", [{}, {"index": 90, "term": 3, "wall_ms": 9000}, {"index": 90, "folders": "ayz"}])
def test_a_later_backup_of_the_cluster_leaves_no_extra_file(folder, later):
    assert replace_backup(backup(folder / "new", **later), backup(folder / "1")) is None
    assert [file.name for file in folder.iterdir()] == ["1"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    "other",
    [{"index": 5}, {"term": 1}, {"wall_ms": 10}, {"cluster_id": "c2", "index": 90}, {"index": 90, "folders": "xyz"}],
)
def test_a_backup_that_may_not_continue_the_old_one_keeps_that_file(folder, other):
    (folder / "1.kept-1").write_text("from an earlier night")
    old, new = backup(folder / "1").read_bytes(), backup(folder / "new", **other).read_bytes()
    assert "1.kept-2" in replace_backup(folder / "new", folder / "1")
    found = {file.name: file.read_bytes() for file in folder.iterdir()}
    assert found == {"1": new, "1.kept-1": b"from an earlier night", "1.kept-2": old}


def test_a_file_that_is_no_plain_backup_is_kept_once(folder):
    (folder / "1").write_bytes(packed := gzip.compress(backup(folder / "1").read_bytes()))
    assert "1.kept-1" in replace_backup(backup(folder / "new"), folder / "1")
    assert replace_backup(backup(folder / "next", index=90), folder / "1") is None
    assert [file.read_bytes() for file in folder.glob("*.kept-*")] == [packed]


def test_an_empty_file_is_not_kept(folder):
    (folder / "1").touch()
    assert replace_backup(backup(folder / "new"), folder / "1") is None
    assert [file.name for file in folder.iterdir()] == ["1"]


def test_a_backup_with_a_damaged_head_is_kept_even_without_hard_links(folder, monkeypatch):
    def refuse(*_):
        raise PermissionError

    monkeypatch.setattr(Path, "hardlink_to", refuse)
    (folder / "1").write_bytes(damaged := backup(folder / "1").read_bytes()[:50])
    assert "cannot be compared" in replace_backup(backup(folder / "new"), folder / "1")
    assert (folder / "1.kept-1").read_bytes() == damaged


@pytest.mark.sweep
@pytest.mark.parametrize("file", [made / "backup.raftq" for made in MADE], ids=[made.name for made in MADE])
def test_the_head_of_a_released_backup_is_understood(file):
    head, expected = _read_head(file), snapshot.check(file)
    assert (head.index, head.term, head.cluster_id) == (expected.index, expected.term, expected.cluster_id)
    assert isinstance(head.folders(), set)


async def test_the_client_prefers_a_node_with_a_leader_and_keeps_a_newer_file(folder, caplog, monkeypatch):
    monkeypatch.setattr("raftq.api.request.leader_retries.LEADER_WAIT_SECONDS", 0)
    async with running() as stale, running() as healthy, AsyncClient([stale.url, healthy.url]) as client:
        stale.follow(None)
        stale.backup_body, healthy.backup_body = backup(folder / "a", 5).read_bytes(), backup(folder / "b").read_bytes()
        assert (await client.backup(folder / "1")).url == healthy.url
        healthy.backups = 1  # it refuses a second backup
        assert (await client.backup(folder / "1")).url == stale.url
    assert ((folder / "1.kept-1").read_bytes(), "1.kept-1" in caplog.text) == (healthy.backup_body, True)


async def test_a_second_backup_to_the_same_path_leaves_no_mixed_file(folder):
    async def download(write, byte=b"a"):
        await write(byte * 500_000)
        if byte == b"a":
            with suppress(BlockingIOError):
                await save_backup(folder / "1", lambda write: download(write, b"b"))
        await write(byte * 500_000)
        return "http://n1", SimpleNamespace(headers={"Content-Length": "1000000", "Raftq-Index": "7"})

    await save_backup(folder / "1", download)
    assert {file.name: set(file.read_bytes()) for file in folder.iterdir()} == {"1": set(b"a")}
