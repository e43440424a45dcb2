"""Backups that are generated from the tables while they are read."""

import asyncio
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftq.replication.snapshots.backup_stream import BackupStream
from raftq.replication.snapshots.snapshot_sender import SnapshotSender
from raftq.storage import snapshot
from raftq.storage.checksums import add_checksum
from raftq.storage.database import u64
from raftq.storage.environment import Environment
from raftq.storage.errors import EnvironmentDamaged
from raftq.storage.snapshot import SnapshotError
from tests.storage.data_folders import save

MIB = 1 << 20
RESERVE = 8 * MIB
KEYS = [b"key%03d" % number for number in range(100)]


class Node:
    """Tables of 4 MB, on a disk whose free space the test sets."""

    def __init__(self, folder: Path) -> None:
        self.environment, self.free_bytes = Environment(folder), 1 << 40
        self.environment.free_bytes = lambda: self.free_bytes
        save(self.environment, [(key, bytes(40_000)) for key in KEYS], applied=5, applied_term=u64(1))
        self.failures: list[BaseException] = []
        self.sender = SnapshotSender(
            self.environment, "c1", print, term=lambda: 1, on_failure=self.failures.append, reserve_bytes=RESERVE
        )

    def purge(self) -> None:
        save(self.environment, [(key, None) for key in KEYS])
        self.environment.reclaim(0)

    def tick(self, now: float) -> None:
        self.sender.tick(now, [], 0)


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    node = Node(tmp_path / "n1")
    yield node
    await node.sender.interrupt()
    node.environment.close()


async def read_all(stream: BackupStream) -> bytes:
    parts = []
    while part := await stream.read():
        parts.append(part)
    return b"".join(parts)


async def test_a_measured_stream_has_that_size_although_the_tables_change(node: Node, tmp_path: Path) -> None:
    snapshot.write(node.environment, tmp_path / "file", "c1")
    expected = (tmp_path / "file").read_bytes()
    stream = node.sender.stream_backup()
    await stream.measure()
    node.purge()
    assert (stream.size_bytes, await read_all(stream)) == (len(expected), expected)
    stream.close()


async def test_a_stream_equals_the_file_although_the_tables_change(node: Node, tmp_path: Path) -> None:
    snapshot.write(node.environment, tmp_path / "file", "c1")
    files = set(node.environment.folder.rglob("*"))
    stream = node.sender.stream_backup()
    first = await stream.read() + await stream.read()
    node.purge()
    assert (stream.index, first + await read_all(stream)) == (5, (tmp_path / "file").read_bytes())
    assert set(node.environment.folder.rglob("*")) == files
    stream.close()
    assert not node.environment._has_open_reader()


async def test_a_full_disk_stops_a_backup_only_if_it_keeps_freed_pages(node: Node) -> None:
    stream, node.free_bytes = node.sender.stream_backup(), 0
    for now in (0, 100):
        node.tick(now)
    assert await stream.read()
    node.purge()
    node.tick(100)
    assert not node.environment._has_open_reader()
    with pytest.raises(SnapshotError, match="would fill the disk"):
        await stream.read()


async def test_pages_that_were_freed_before_a_backup_do_not_count_against_it(node: Node) -> None:
    node.sender.stream_backup()
    node.purge()
    stream, node.free_bytes = node.sender.stream_backup(), 0
    node.environment.reclaim(0)
    node.tick(0)
    assert await read_all(stream)


@pytest.mark.parametrize(("seconds_per_part", "is_stopped"), [(0.1, False), (4, True)])
async def test_a_low_disk_stops_only_a_backup_that_is_read_slowly(
    node: Node, seconds_per_part: float, is_stopped: bool
) -> None:
    stream, node.free_bytes = node.sender.stream_backup(), 40 * MIB
    node.purge()
    for part in range(3):
        await stream.read()
        node.tick(part * seconds_per_part)
    assert (stream.is_closed, node.environment._has_open_reader()) == (is_stopped, not is_stopped)


async def test_a_stalled_backup_goes_on_while_the_disk_has_room(node: Node) -> None:
    stream = node.sender.stream_backup()
    node.purge()
    for now in (0, 100):
        node.tick(now)
    assert len(await read_all(stream)) > 4_000_000


async def test_an_interruption_does_not_wait_for_a_stalled_reader(node: Node) -> None:
    stream = node.sender.stream_backup()
    await stream.read()
    await node.sender.interrupt()
    assert not node.environment._has_open_reader()
    with pytest.raises(SnapshotError, match="the node stops"):
        await stream.read()


async def test_the_transaction_stays_open_until_the_thread_of_a_cancelled_read_ends(node: Node) -> None:
    stream, begun, go_on = node.sender.stream_backup(), threading.Event(), threading.Event()
    stream._parts = (part for part in stream._parts if begun.set() or go_on.wait(20))
    reading = asyncio.create_task(stream.read())
    await asyncio.to_thread(begun.wait, 20)
    reading.cancel()
    await asyncio.wait([reading])
    stream.close()
    assert node.environment._has_open_reader()
    go_on.set()
    await node.sender.interrupt()
    assert not node.environment._has_open_reader()


async def test_damage_ends_the_stream_and_is_reported(node: Node) -> None:
    with node.environment.begin_write() as txn:
        txn.put(b"key050", add_checksum(b"key051", b"of another key"), db=node.environment.tables)
    with pytest.raises(SnapshotError, match="damaged"):
        await read_all(node.sender.stream_backup())
    assert [type(error) for error in node.failures] == [EnvironmentDamaged]
