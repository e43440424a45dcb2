"""Backups of a node: one at a time, and no file remains on the disk."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from raftq.api.interfaces import BackupRefused
from raftq.node.backups import Backups
from raftq.node.local import http_probe
from raftq.node.local.http_probe import ProbeResponse
from raftq.node.local.polling import wait_until
from raftq.storage.snapshot import SnapshotError, SnapshotHead
from tests.node.conftest import Node, Settings

HEAD = SnapshotHead(index=7, term=2, cluster_id="c1", clocks=b"", membership=b"")
BODY = bytes(range(256)) * 4000


async def write(path: Path) -> SnapshotHead:
    await asyncio.to_thread(path.write_bytes, BODY)
    return HEAD


class Stream:
    is_closed = False

    @classmethod
    async def begin(cls) -> Stream:
        return cls()

    async def measure(self) -> None:
        self.size_bytes = len(BODY)

    def close(self) -> None:
        self.is_closed = True


def files(folder: Path) -> list[str]:
    return [path.name for path in folder.rglob("*") if path.is_file()]


async def test_a_backup_is_read_in_pieces_and_leaves_no_file(tmp_path: Path) -> None:
    backups = Backups(tmp_path, write, Stream.begin, lambda: 0)
    for _ in range(2):
        async with backups.backup() as backup:
            assert (backup.index, backup.cluster_id, backup.size_bytes) == (7, "c1", len(BODY))
            pieces = []
            while piece := await backup.read():
                pieces.append(piece)
                assert files(tmp_path) == []
        assert (len(pieces) > 1, b"".join(pieces)) == (True, BODY)


async def test_one_at_a_time(tmp_path: Path) -> None:
    backups = Backups(tmp_path, write, Stream.begin, lambda: 0)
    with suppress(ZeroDivisionError):
        async with backups.backup():
            with pytest.raises(BackupRefused, match="already"):
                await backups.backup().__aenter__()
            raise ZeroDivisionError
    async with backups.backup():
        pass


async def test_a_backup_without_space_is_refused(tmp_path: Path) -> None:
    with pytest.raises(BackupRefused, match="not enough space"):
        await Backups(tmp_path, write, Stream.begin, lambda: -1).backup().__aenter__()


async def test_a_streamed_backup_needs_no_space_and_is_closed_at_the_end(tmp_path: Path) -> None:
    backups = Backups(tmp_path, write, Stream.begin, lambda: -1)
    async with backups.backup(streamed=True) as stream:
        with pytest.raises(BackupRefused, match="already"):
            await backups.backup(streamed=True).__aenter__()
        assert not stream.is_closed
    assert stream.is_closed


async def test_a_node_without_its_folder_writes_no_file_for_a_backup_of_known_size(tmp_path: Path) -> None:
    async def refuse(path: Path) -> SnapshotHead:
        pytest.fail(f"{path} may be in memory")

    async with Backups(tmp_path, refuse, Stream.begin, lambda: -1).backup(has_folder=False) as backup:
        assert backup.size_bytes == len(BODY)
    assert backup.is_closed


@pytest.mark.parametrize("error", [OSError(28, "No space left on device"), SnapshotError("the node stops")])
async def test_a_failed_backup_can_be_tried_again(tmp_path: Path, error: Exception) -> None:
    failing = True

    async def fail(path: Path) -> SnapshotHead:
        if failing:
            raise error
        return await write(path)

    backups = Backups(tmp_path, fail, Stream.begin, lambda: 0)
    with pytest.raises(BackupRefused, match="ask another node"):
        await backups.backup().__aenter__()
    failing = False
    async with backups.backup() as backup:
        assert backup.index == 7


def test_the_remains_of_a_crash_are_deleted(tmp_path: Path) -> None:
    folder = tmp_path / "snapshots"
    folder.mkdir()
    for name in ("backup.snapshot", "backup.snapshot.part", "outgoing.snapshot"):
        (folder / name).write_bytes(b"x")
    Backups(tmp_path, write, Stream.begin, lambda: 0)
    assert files(tmp_path) == ["outgoing.snapshot"]


@pytest.mark.slow
def test_a_node_that_waits_to_be_added_makes_no_backup(start: Callable[..., Node], settings: Settings) -> None:
    """Its empty backup would replace the last good one, if it is the first of the URLs."""
    node = start([*settings.flags, "--join", "--members=n2=127.0.0.1:1"])
    answer = wait_until(lambda: _asked(f"{settings.url}/v1/cluster/snapshot"), 60, "an answer")
    assert (answer.status, "ask another node" in answer.text) == (409, True)
    assert node.process.poll() is None


def _asked(url: str) -> ProbeResponse | None:
    with suppress(OSError):
        return http_probe.request("GET", url)
    return None
