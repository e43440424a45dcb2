"""Records of all sizes. Large values are split into parts, each of which fits into any free page."""

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from raftq.storage.checksums import add_checksum
from raftq.storage.database import Database, u64
from raftq.storage.digest import digest
from raftq.storage.errors import EnvironmentDamaged
from raftq.storage.records import Records
from tests.storage.data_folders import content, save

#: Sizes at which a value gets one more page or part.
SIZES = [0, 1, 2_030, 2_040, 4_071, 4_072, 4_073, 4_080, 4_081, 8_151, 8_152, 8_153, 100_000]


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    database = Database(tmp_path / "tables")
    yield database
    database.close()


def parts(database: Database) -> int:
    with database.begin_read() as txn:
        return int(txn.stat(database.old_log)["entries"])


@pytest.mark.sweep
def test_values_of_all_sizes_are_read_as_written(database: Database) -> None:
    """Keys may begin with other keys, and have up to 511 bytes."""
    random, expected = Random(1), dict[bytes, bytes]()
    keys = [bytes(size) for size in (1, 2, 4, 5, 6, 9, 506, 507, 508, 511)] + [b"\0\0\0\0\1", b"\1", b"\2" * 511]
    for _ in range(100):
        changes = {
            key: random.randbytes(random.choice(SIZES)) if random.random() < 0.7 else None
            for key in random.sample(keys, 5)
        }
        save(database, changes.items())
        expected = {key: value for key, value in (expected | changes).items() if value is not None}
        assert content(database) == expected
        reader = database.tables_reader()
        assert [reader.get(key) for key in keys] == [expected.get(key) for key in keys]
        assert list(reader.scan(b"\0", b"\3", reverse=True)) == sorted(expected.items(), reverse=True)
        reader.close()
    save(database, dict.fromkeys(keys).items())
    assert parts(database) == 0


@pytest.mark.slow
def test_large_values_use_scattered_free_pages(database: Database) -> None:
    """Two queues that fill slowly take turns with their pages, so one that is purged leaves single free pages."""
    for number in range(1_000):
        save(database, [(b"a" + u64(number), bytes(3_000)), (b"b" + u64(number), bytes(3_000))])
    save(database, [(b"a" + u64(number), None) for number in range(1_000)])
    for _ in range(2):  # the last two commits still need their old pages
        save(database, [(b"c", b"")])
    free, size = database.reusable_bytes, database.used_bytes()
    save(database, [(b"c" + u64(number), bytes(100_000)) for number in range(free * 9 // 10 // 100_000)])
    assert database.used_bytes() == size


def test_a_large_value_of_an_older_format_is_read_and_replaced(database: Database) -> None:
    """It is not divided."""
    old, new = bytes(range(256)) * 100, bytes(50_000)
    save(database, [(b"key", old)])
    divided = digest(database)
    save(database, [(b"key", None)])
    with database.begin_write() as txn:
        txn.put(b"key", add_checksum(b"key", old), db=database.tables)
    assert content(database) == {b"key": old}
    assert digest(database) == divided
    save(database, [(b"key", new)])
    assert content(database) == {b"key": new}


def test_a_missing_part_is_damage(database: Database) -> None:
    save(database, [(b"key", bytes(100_000))])
    with database.begin_write() as txn:
        cursor = txn.cursor(database.old_log)
        assert cursor.last()
        cursor.delete()
    reader = database.tables_reader()
    with pytest.raises(EnvironmentDamaged, match=f"key {b'key'.hex()} does not match its checksum"):
        reader.get(b"key")
    reader.close()


def test_a_checkpoint_looks_for_the_parts_of_split_values_only(database: Database, monkeypatch) -> None:
    keys = [b"k" + u64(number) for number in range(100)]
    save(database, [(key, bytes(10_000 if key in keys[40:42] else 10)) for key in keys])
    searched, delete_parts = [], Records._delete_parts
    monkeypatch.setattr(Records, "_delete_parts", lambda *given: searched.append(given[2]) or delete_parts(*given))
    save(database, [(key, b"small") for key in keys])
    assert (searched, parts(database)) == (keys[40:42], 0)
