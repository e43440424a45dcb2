"""Free pages of the tables are room for new records, and go back to the file system when little disk is free."""

import errno
import mmap
import sys
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from raftq.storage import hole_punching
from raftq.storage.checkpoint import Checkpoint, write
from raftq.storage.database import Database, u64
from tests.storage.data_folders import content

pytestmark = pytest.mark.sweep

#: Less than this is always free, so free pages are given back.
EVERYTHING = 1 << 60
MIB = 1 << 20

Tables = dict[bytes, bytes | None]


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    database = Database(tmp_path / "tables")
    yield database
    database.close()


def commit(database: Database, tables: Tables, reserve_bytes: int = 0) -> None:
    write(database, Checkpoint(tables=tables, reserve_bytes=reserve_bytes))


def fill(database: Database, count: int = 200, value_bytes: int = 100_000) -> Tables:
    tables: Tables = {u64(number): bytes([number % 255 + 1]) * value_bytes for number in range(count)}
    commit(database, tables)
    return tables


def empty(database: Database) -> None:
    commit(database, dict.fromkeys(content(database)))
    for _ in range(2):  # the last two commits still need their old pages
        commit(database, {b"key": b"value"})


def test_new_records_use_the_space_that_was_counted(database: Database) -> None:
    assert database.reusable_bytes < MIB
    fill(database)
    assert database.reusable_bytes < MIB
    size = database.used_bytes()
    empty(database)
    assert size - MIB < database.reusable_bytes < size
    fill(database)
    assert database.used_bytes() < size + MIB
    assert database.reusable_bytes < MIB


def test_the_count_is_the_same_after_a_restart(tmp_path: Path) -> None:
    database = Database(tmp_path / "tables")
    fill(database)
    empty(database)
    counted = database.reusable_bytes
    database.close()
    database = Database(tmp_path / "tables")
    assert database.reusable_bytes == counted
    database.close()


@pytest.mark.parametrize("value_bytes", [40, 1_000, 100_000])
def test_free_pages_are_counted_exactly(database: Database, value_bytes: int) -> None:
    """Also if many commits have freed them in a random order."""
    random, tables = Random(1), fill(database, 10_000_000 // (value_bytes + 100), value_bytes)
    keys = random.sample(sorted(tables), len(tables) * 3 // 4)
    for at in range(0, len(keys), len(keys) // 20 + 1):
        commit(database, dict.fromkeys(keys[at : at + len(keys) // 20 + 1]))
    for _ in range(2):
        commit(database, {b"key": b"value"})
    before, size = database.reusable_bytes, database.used_bytes()
    assert before > 3 * MIB
    commit(database, {b"new": bytes(MIB)})
    commit(database, {b"key": b"value"})
    assert database.used_bytes() - size - (database.reusable_bytes - before) == pytest.approx(MIB, abs=MIB // 10)


def test_pages_that_a_reader_needs_do_not_count_and_stay(database: Database) -> None:
    tables = fill(database)
    with database.begin_read() as txn:
        empty(database)
        commit(database, {}, EVERYTHING)
        assert database.reusable_bytes < MIB
        assert database.kept_bytes() > 15 * MIB
        assert {
            key: database.records.join_parts(txn, key)[:-8] for key in txn.cursor().iternext(values=False)
        } == tables
    assert database.kept_bytes() == 0
    commit(database, {b"key": b"value"})
    assert database.reusable_bytes > 15 * MIB


def test_an_idle_node_notices_that_a_reader_has_released_its_pages(database: Database) -> None:
    """No write may come that would count them, because a disk that is low refuses enqueues."""
    fill(database)
    freed_bytes = database.freed_bytes
    with database.begin_read():
        empty(database)
        commit(database, {b"key": b"other"})
        assert database.freed_bytes - freed_bytes == pytest.approx(20_000_000, abs=MIB)
        assert database.bytes_to_reclaim(EVERYTHING) == 0
    while database.bytes_to_reclaim(EVERYTHING):
        commit(database, {}, EVERYTHING)
    assert database.used_bytes() < MIB


def test_free_pages_are_given_back_while_little_disk_is_free(database: Database) -> None:
    fill(database)
    size = database.used_bytes()
    empty(database)
    assert database.used_bytes() >= size
    commit(database, {b"key": b"other"}, EVERYTHING)
    while database.bytes_to_reclaim(EVERYTHING):
        commit(database, {}, EVERYTHING)
    assert database.used_bytes() < MIB
    assert database.reusable_bytes < MIB
    assert content(database) == {b"key": b"other"}


def test_no_record_is_lost_when_pages_are_given_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq.storage.free_pages._RECLAIM_BYTES_MIN", 0)
    monkeypatch.setattr("raftq.storage.free_pages._RUN_PAGES", 1)
    random, expected = Random(2), Tables()
    given_back, punch = [], hole_punching.punch
    monkeypatch.setattr(
        hole_punching, "punch", lambda file, offset, size: (given_back.append(size), punch(file, offset, size))
    )
    database = Database(tmp_path / "tables")
    for step in range(60):
        changes: Tables = {random.randbytes(4): random.randbytes(8) * random.choice([5, 300, 5_000]) for _ in range(40)}
        if expected:
            changes |= dict.fromkeys(random.sample(sorted(expected), min(len(expected), random.choice([5, 40, 90]))))
        commit(database, changes, EVERYTHING)
        expected = {key: value for key, value in (expected | changes).items() if value is not None}
        if step % 20 == 0:
            assert content(database) == expected
            database.close()
            database = Database(tmp_path / "tables")
    assert content(database) == expected
    assert len(given_back) > 60
    database.close()


def test_the_commit_before_the_last_is_whole_after_a_power_cut(
    database: Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the newest page that names a commit is lost, LMDB continues from the other one."""
    monkeypatch.setattr("raftq.storage.free_pages._RECLAIM_BYTES_MIN", 0)
    monkeypatch.setattr("raftq.storage.free_pages._RUN_PAGES", 1)
    for keep in range(10, 0, -1):
        fill(database, 10)
        before = content(database)
        commit(database, {u64(number): None for number in range(keep)}, EVERYTHING)
        data = bytearray((database.folder / "data.mdb").read_bytes())
        newest = max((0, 1), key=lambda page: _transaction(data, page))
        data[_place(newest) : _place(newest) + 8] = bytes(8)
        folder = tmp_path / f"copy{keep}"
        folder.mkdir()
        (folder / "data.mdb").write_bytes(data)
        copy = Database(folder)
        assert content(copy) == before
        copy.close()


def _place(page: int) -> int:
    """Return where a meta page has the number of its transaction."""
    return page * mmap.PAGESIZE + 16 + 24 + 2 * 48 + 8


def _transaction(data: bytearray, page: int) -> int:
    return int.from_bytes(data[_place(page) : _place(page) + 8], sys.byteorder)


def test_free_pages_stay_where_the_file_system_has_no_holes(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_file: int, _offset: int, _size: int) -> None:
        raise OSError(errno.EOPNOTSUPP, "not supported")

    monkeypatch.setattr(hole_punching, "punch", refuse)
    fill(database)
    empty(database)
    commit(database, {b"key": b"value"}, EVERYTHING)
    assert not database.bytes_to_reclaim(EVERYTHING)
    assert database.reusable_bytes > 15 * MIB
