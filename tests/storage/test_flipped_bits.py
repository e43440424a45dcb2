"""A record with a damaged key never seems to be absent: every reader of LMDB reports the damage."""

import random
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from raftq.queues import message_format
from raftq.storage import digest
from raftq.storage.checksums import add_checksum
from raftq.storage.data_folder_reader import FolderReader
from raftq.storage.database import DATA, Database, u64
from raftq.storage.errors import EnvironmentDamaged
from raftq.storage.records import Records
from raftq.storage.tables_reader import TablesReader
from tests.storage.data_folders import save

PAGE_BYTES = 4096
#: Consecutive keys, so that many flips turn a key into another one that exists. Some adjacent values are divided.
TABLES = {b"key" + u64(number): bytes(5_000 if number % 16 < 4 else 150) for number in range(96)}
KEYS = list(TABLES)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    with closing(Database(tmp_path)) as database:
        save(database, TABLES.items(), applied=7)
    return tmp_path


@contextmanager
def flipped(folder: Path, offset: int, bit: int) -> Iterator[None]:
    with (folder / DATA).open("r+b", buffering=0) as file:
        file.seek(offset)
        [byte] = file.read(1)
        try:
            file.seek(offset)
            file.write(bytes([byte ^ 1 << bit]))
            yield
        finally:
            file.seek(offset)
            file.write(bytes([byte]))


def offsets(folder: Path, key: bytes) -> list[int]:
    """Return where the file has this key: in leaves, in branch pages, and in the keys of parts."""
    data, found = (folder / DATA).read_bytes(), [-1]
    while (offset := data.find(key, found[-1] + 1)) >= 0:
        found.append(offset)
    return found[1:]


#: A look-up, the seeks and the ends of scans. Each returns whether its result is right.
READS: list[Callable[[TablesReader, bytes], bool]] = [
    lambda reader, key: reader.get(key) == TABLES[key],
    lambda reader, key: reader.first(key, b"z") == key,
    lambda reader, key: reader.last(b"a", key + b"\0") == key,
    lambda reader, key: [found for found, _ in reader.scan(key[:-1], key + b"\0")][-1:] == [key],
    lambda reader, key: [found for found, _ in reader.scan(key, b"z", reverse=True)][-1:] == [key],
]


@pytest.mark.sweep
def test_no_flipped_bit_of_a_key_hides_a_record(folder: Path) -> None:
    draw, reported = random.Random(1), 0
    for key in KEYS:
        for offset in offsets(folder, key):
            byte = draw.choice([len(key) - 1, draw.randrange(len(key))])
            with (
                flipped(folder, offset + byte, draw.randrange(8)),
                closing(Database(folder, read_only=True)) as database,
            ):
                for read in READS:
                    with closing(database.tables_reader()) as reader:
                        try:
                            assert read(reader, key), (key, offset, byte)
                        except EnvironmentDamaged:
                            reported += 1
    assert reported >= len(KEYS) * len(READS)


def test_a_miss_does_not_read_large_neighbours(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(Records, "join_parts")
    with closing(Database(folder)) as database, closing(database.tables_reader()) as reader:
        assert reader.get(KEYS[1] + b"\0") is None
        assert reader.first(KEYS[0] + b"\0", b"z") == KEYS[1]


def test_a_key_that_was_absent_is_found_after_the_next_commit(folder: Path) -> None:
    with closing(Database(folder)) as database, closing(database.tables_reader()) as reader:
        assert (reader.get(b"new"), reader.first(b"n", b"o")) == (None, None)
        save(database, [(b"new", b"value")])
        reader.renew()
        assert (reader.get(b"new"), reader.first(b"n", b"o")) == (b"value", b"new")


@pytest.mark.parametrize("bit", range(8))
def test_a_named_value_with_a_damaged_key_is_not_absent(folder: Path, bit: int) -> None:
    [offset] = offsets(folder, b"applied")
    with (
        flipped(folder, offset, bit),
        pytest.raises(EnvironmentDamaged, match="table 'meta' is damaged"),
        closing(Database(folder, read_only=True)) as database,
    ):
        database.applied()


def test_a_digest_or_snapshot_misses_no_record_that_its_page_has_lost(folder: Path) -> None:
    """The header of a page says where its list of records ends, in the 2 bytes at offset 12."""
    page = offsets(folder, KEYS[-1])[0] // PAGE_BYTES * PAGE_BYTES
    end = (folder / DATA).read_bytes()[page + 12]
    with (
        flipped(folder, page + 12, (end & -end).bit_length() - 1),
        closing(Database(folder, read_only=True)) as database,
        pytest.raises(EnvironmentDamaged, match=f"records instead of {len(KEYS)}"),
    ):
        digest.digest(database)


def test_a_log_of_format_1_does_not_end_early_at_a_damaged_key(tmp_path: Path) -> None:
    with closing(Database(tmp_path)) as database, database.begin_write() as txn:
        for index in (1, 2, 3):
            txn.put(u64(index), add_checksum(u64(index), u64(1) + b"entry %d" % index), db=database.old_log)
        txn.put(b"format", add_checksum(b"format", u64(1)), db=database.meta_table)
    [offset] = offsets(tmp_path, u64(3) + u64(1) + b"entry 3")
    with flipped(tmp_path, offset + 7, 0), pytest.raises(EnvironmentDamaged, match="table 'log' is damaged"):
        FolderReader(tmp_path)


def test_no_flipped_bit_of_a_compressed_block_goes_unnoticed(tmp_path: Path) -> None:
    """LZ4's blocks have no checksum of their own."""
    blob = message_format.compress_blob(message_format.pack([message_format.pack_message(b"work and play " * 100)]))
    with closing(Database(tmp_path)) as database:
        save(database, [(b"block", blob)], applied=7)
    [start] = offsets(tmp_path, blob)
    for offset in range(start, start + len(blob)):
        with (
            flipped(tmp_path, offset, offset % 8),
            closing(Database(tmp_path, read_only=True)) as database,
            closing(database.tables_reader()) as reader,
            pytest.raises(EnvironmentDamaged),
        ):
            reader.get(b"block")
