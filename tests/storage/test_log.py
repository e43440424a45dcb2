"""The log on disk: a list that can be truncated and compacted, and after a crash has exactly what was synced."""

import os
import random
import shutil
import tempfile
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from xxhash import xxh3_64_intdigest

from raftq.storage import log as log_module
from raftq.storage import log_format
from raftq.storage.errors import EnvironmentDamaged
from raftq.storage.log import Log
from raftq.storage.log_format import SECTOR, Record, aligned
from raftq.storage.log_reader import LogReader
from tests import state_machines
from tests.power.disk import File

pytestmark = pytest.mark.slow

SEED = 7


def opened(folder: Path, segment_bytes: int = 4096) -> Log:
    log = Log(folder, SEED, segment_bytes=segment_bytes)
    log.recover()
    return log


def everything(log: LogReader) -> list[tuple[bytes, int, int]]:
    found: list[tuple[bytes, int, int]] = []
    while log.first + len(found) <= log.last:
        found += log.entries(log.first + len(found), 1 << 30, 1 << 30)
    return found


def entry(index: int, term: int = 1, size: int = 100) -> tuple[bytes, int, int]:
    return bytes([index % 256]) * size, index, term


def add(log: Log, *indexes: int, term: int = 1, size: int = 100, **named: bytes) -> None:
    log.append(Record(indexes[0], [(term, entry(index, size=size)[0]) for index in indexes], named))


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Log]:
    log = opened(tmp_path)
    yield log
    log.close()


def test_entries_over_several_segments_are_read_after_a_restart(log: Log) -> None:
    for index in range(1, 200, 2):
        add(log, index, index + 1)
    assert len(log_format.segments(log.folder)) > 5
    log.close()
    again = opened(log.folder)
    assert everything(log) == everything(again) == [entry(index) for index in range(1, 201)]
    assert again.entries(7, 250, 10) == [entry(7), entry(8)]
    assert again.entries(7, 0, 10) == [entry(7)]
    assert again.entries(7, 1 << 20, 3) == [entry(7), entry(8), entry(9)]


def test_the_middle_of_the_log_is_that_of_its_bytes(log: Log) -> None:
    add(log, *range(1, 31))
    for index in range(31, 41):
        add(log, index, size=4000)
    assert 34 <= log.middle <= 36


def test_an_entry_larger_than_a_segment_gets_a_larger_one(log: Log) -> None:
    add(log, 1)
    add(log, 2, size=50_000)
    add(log, 3)
    log.close()
    assert everything(opened(log.folder)) == [entry(1), entry(2, size=50_000), entry(3)]


def test_named_values_and_the_commit_index_survive_the_deletion_of_old_segments(log: Log) -> None:
    log.append(Record(1, [(1, b"x")], {"term": b"1", "vote": b"n1"}))
    log.append(Record(2, [(1, b"x")], {"vote": b"n2"}, committed=2))
    for index in range(3, 150):
        add(log, index)
    log_format.delete(log.compact(140))
    log.close()
    again = opened(log.folder)
    assert again.named == {"term": b"1", "vote": b"n2"}
    assert again.committed == 2
    assert 100 < again.first <= 140


def test_a_cut_keeps_the_entries_from_its_index_on(log: Log) -> None:
    for index in range(1, 150):
        add(log, index)
    assert log.compact(5) == []
    for kept in (60, 100, 149, 200):
        log_format.delete(log.compact(kept))
        assert log.first <= kept
        assert everything(log) == [entry(index) for index in range(log.first, 150)]


def test_newer_entries_replace_older_ones(log: Log) -> None:
    for index in range(1, 100):
        add(log, index)
    add(log, 40, 41, term=2)
    add(log, 42, term=2)
    add(log, 42, term=3)
    expected = [entry(index) for index in range(1, 40)] + [entry(40, 2), entry(41, 2), entry(42, 3)]
    assert everything(log) == expected
    log.close()
    again = opened(log.folder)
    assert everything(again) == expected
    log_format.delete(again.compact(40))
    assert everything(again) == expected[39:]


def test_a_clean_stop_gives_back_unused_space(log: Log) -> None:
    add(log, 1)
    [path] = log_format.segments(log.folder)
    assert path.stat().st_size == 4096
    log.close()
    assert path.stat().st_size < 200


def test_an_entry_that_leaves_a_gap_is_a_mistake_of_the_caller(log: Log) -> None:
    add(log, 1)
    with pytest.raises(AssertionError, match="entry 3 after 1"):
        add(log, 3)


def test_what_is_read_at_the_start_is_synced_before_it_counts(log: Log) -> None:
    """A killed process may have written its last record and not synced it."""
    add(log, 1)
    log.write(Record(2, [(1, b"x")]))
    synced: list[int] = []
    Log(log.folder, SEED, sync=lambda file: synced.append(os.fstat(file).st_ino)).recover()
    assert synced == [log_format.segments(log.folder)[0].stat().st_ino]


# A torn record, and damage.


def sparse(dice: random.Random, size: int) -> bytes:
    """Return random bytes with zeros among them."""
    return b"".join(dice.choice((bytes, dice.randbytes))(size // 4) for _ in range(4)) or b"\0"


class Written:
    """A log whose last record was not synced when the power failed, with any of its sectors."""

    def __init__(self, folder: Path, dice: random.Random) -> None:
        self.folder = folder
        folder.mkdir()
        log = opened(folder)
        self.synced = dice.randrange(0, 12)
        for index in range(1, self.synced + 1):
            add(log, index, size=dice.choice((5, 100, 700, 5000)))
        before = {path: path.read_bytes() for path in log_format.segments(folder)}
        log.write(Record(log.last + 1, [(1, sparse(dice, dice.choice((5, 700, 3000, 6000))))]))
        newest = log_format.segments(folder)[-1]
        after = newest.read_bytes()
        file = File(0o600, before.get(newest, bytes(len(after))))
        file.write(0, after)
        newest.write_bytes(file.cut(dice.choice((0.3, 0.9, 1.0)), dice))


@pytest.mark.parametrize("seed", range(200))
def test_a_power_cut_leaves_all_that_was_synced(tmp_path: Path, seed: int) -> None:
    written = Written(tmp_path / "log", random.Random(seed))
    log = opened(written.folder)
    assert written.synced <= log.last <= written.synced + 1
    add(log, log.last + 1, size=9)
    log.close()
    assert len(everything(opened(written.folder))) == log.last


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A log with 89 entries in several segments."""
    folder = tmp_path_factory.mktemp("whole")
    log = opened(folder)
    for index in range(1, 90):
        add(log, index, size=90 + index)
    log.close()
    return folder


def damaged(whole: Path, folder: Path, change: Callable[[list[Path]], None]) -> str | None:
    """Return what a copy of the log says that was changed on disk, or None if it reads as it was written."""
    shutil.copytree(whole, folder)
    change(log_format.segments(folder))
    try:
        again = opened(folder)
        assert everything(again) == [entry(index, size=90 + index) for index in range(1, 90)]
    except EnvironmentDamaged as error:
        return str(error)
    return None


def test_a_flipped_bit_is_found_with_its_file(whole: Path, tmp_path: Path) -> None:
    """In the zeros after a record it changes nothing."""
    dice = random.Random(1)
    unnoticed = 0
    for number in range(200):
        flipped: list[Path] = []

        def change(paths: list[Path], flipped: list[Path] = flipped) -> None:
            flipped.append(dice.choice(paths))
            flip(flipped[0], dice.randrange(flipped[0].stat().st_size), dice.randrange(8))

        said = damaged(whole, tmp_path / str(number), change)
        unnoticed += said is None
        assert said is None or f"{flipped[0]} is damaged at byte " in said
    assert unnoticed < 60


def flip(path: Path, at: int, bit: int = 0) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 1 << bit
    path.write_bytes(data)


#: Positions in a body with sectors of zeros.
@pytest.mark.parametrize("at", [1, 700, 1999, 3001])
def test_a_flipped_bit_in_the_last_record_is_no_torn_write(log: Log, at: int) -> None:
    """The node was killed directly after it had acknowledged the record."""
    add(log, 1)
    offset = log_format.segments(log.folder)[0].read_bytes().rindex(b"\1") + 1
    log.append(Record(2, [(1, b"head" + bytes(3000) + b"tail")]))
    [path] = log_format.segments(log.folder)
    flip(path, path.read_bytes().index(b"head") + at)
    before = path.read_bytes()
    with pytest.raises(EnvironmentDamaged, match=rf"{path} is damaged at byte {aligned(offset)}: record 2 is invalid"):
        opened(log.folder)
    assert path.read_bytes() == before


def test_sectors_of_zeros_are_counted() -> None:
    dice = random.Random(1)
    for _ in range(2000):
        offset = dice.randrange(0, 2048, 32)
        payload = b"".join(dice.choice((bytes, dice.randbytes))(dice.randrange(1, 1500)) for _ in range(4))
        if dice.random() < 0.1:
            payload += bytes(dice.randrange(50_000))
        edges = [*range(-offset % SECTOR, len(payload), SECTOR), len(payload)]
        expected = sum(not any(payload[low:high]) for low, high in pairwise(edges))
        assert log_format.blank_sectors(payload, offset) == expected


def test_a_record_is_its_header_followed_by_its_payload() -> None:
    dice = random.Random(1)
    for offset in range(0, 4 * SECTOR, log_format.ALIGNED):
        record = Record(3, [(1, dice.choice((bytes, dice.randbytes))(dice.randrange(1500))) for _ in range(3)])
        payload, data = msgspec.msgpack.encode(record), bytes(log_format.encode_record(record, 9, SEED, offset))
        blank = 1 + log_format.blank_sectors(payload, offset + log_format.ALIGNED)
        assert log_format.decode_header(data, SEED) == (len(payload), blank, 9, xxh3_64_intdigest(payload))
        assert data[log_format.ALIGNED :] == payload


@pytest.mark.parametrize("closed", [True, False])
def test_a_log_that_was_cut_short_is_refused_with_its_file(tmp_path: Path, closed: bool) -> None:
    """Cut at any byte, also between two records."""
    folder, copy = tmp_path / "whole", tmp_path / "copy"
    folder.mkdir()
    log = opened(folder)
    for index in range(1, 40):
        add(log, index)
    if closed:
        log.close()
    first, last = log_format.segments(folder)
    #: Sizes without which something is missing: the end of the last record, and in the last file also its mark.
    least = {first: len(first.read_bytes()[:-32].rstrip(b"\0")), last: len(last.read_bytes().rstrip(b"\0"))}
    for path, used in least.items():
        for size in [*range(0, used, 31), *range(used - 100, used)]:
            shutil.copytree(folder, copy)
            os.truncate(copy / path.name, size)
            with pytest.raises(EnvironmentDamaged, match=f"{copy / path.name} is damaged at byte "):
                opened(copy)
            shutil.rmtree(copy)
    os.truncate(last, aligned(least[last]) + 32)
    assert len(everything(opened(folder))) == 39


def test_a_missing_last_segment_is_damage(whole: Path, tmp_path: Path) -> None:
    said = damaged(whole, tmp_path / "copy", lambda paths: paths[-1].unlink())
    assert said is not None
    assert f"the log continues in {log_format.segments(whole)[-1].name}, which is missing" in said


def test_a_power_cut_may_undo_that_a_segment_was_shortened(whole: Path, tmp_path: Path) -> None:
    def longer(paths: list[Path]) -> None:
        for path in paths:
            os.truncate(path, 8192)

    assert damaged(whole, tmp_path / "copy", longer) is None


def test_reading_a_log_changes_nothing_also_when_a_record_is_torn(log: Log) -> None:
    add(log, 1, 2)
    log.append(Record(3, [(1, b"x" * 1000)]))
    [path] = log_format.segments(log.folder)
    data = path.read_bytes()
    start = data.index(b"x" * 1000)
    path.write_bytes(data[: start + 600] + bytes(len(data) - start - 600))
    before = path.read_bytes()
    found = LogReader(log.folder, SEED)
    assert (found.last, found.damage, found.torn and found.torn[0]) == (2, None, path)
    assert path.read_bytes() == before
    assert opened(log.folder).last == 2


def test_the_readable_entries_of_a_damaged_log_are_there(whole: Path, tmp_path: Path) -> None:
    shutil.copytree(whole, tmp_path / "copy")
    newest = log_format.segments(tmp_path / "copy")[-1]
    flip(newest, newest.stat().st_size - 100)
    found = LogReader(tmp_path / "copy", SEED)
    assert str(newest) in str(found.damage)
    assert 80 < found.last < 89
    assert everything(found) == [entry(index, size=90 + index) for index in range(1, found.last + 1)]


def test_a_changed_set_of_segments_is_damage(whole: Path, tmp_path: Path) -> None:
    def missing(paths: list[Path]) -> None:
        paths[2].unlink()

    def doubled(paths: list[Path]) -> None:
        shutil.copy(paths[1], log_format.path_after(paths[-1].parent, paths[-1]))

    def exchanged(paths: list[Path]) -> None:
        data = paths[1].read_bytes()
        paths[1].write_bytes(paths[2].read_bytes())
        paths[2].write_bytes(data)

    def emptied(paths: list[Path]) -> None:
        paths[1].write_bytes(bytes(4096))

    def shortened(paths: list[Path]) -> None:
        os.truncate(paths[1], 1000)

    def foreign(paths: list[Path]) -> None:
        other = tmp_path / "other"
        other.mkdir()
        log = Log(other, SEED + 1, segment_bytes=4096)
        add(log, 1)
        log.close()
        shutil.copy(log_format.segments(other)[0], paths[-1])

    for change in (missing, doubled, exchanged, emptied, shortened, foreign):
        folder = tmp_path / change.__name__
        said = damaged(whole, folder, change)
        assert said is not None, change.__name__
        assert str(folder) in said


class LogIsAList(RuleBasedStateMachine):
    """Compare the log with a list."""

    def __init__(self) -> None:
        super().__init__()
        self.folder = tempfile.TemporaryDirectory()
        self.log = opened(Path(self.folder.name))
        self.expected: list[tuple[bytes, int, int]] = []
        self.named: dict[str, bytes] = {}

    @rule(
        sizes=st.lists(st.integers(0, 2000), max_size=5),
        named=st.dictionaries(st.sampled_from(["a", "b"]), st.binary(max_size=3), max_size=1),
    )
    def append(self, sizes: list[int], named: dict[str, bytes]) -> None:
        first = self.log.last + 1
        added = [(bytes(size), index, 1) for index, size in enumerate(sizes, first)]
        self.log.append(Record(first, [(term, command) for command, _index, term in added], named))
        self.expected += added
        self.named |= named

    @precondition(lambda self: len(self.expected) > 1)
    @rule(data=st.data())
    def replace(self, data: Any) -> None:
        at = data.draw(st.integers(1, len(self.expected) - 1))
        index = self.expected[at][1]
        self.log.append(Record(index, [(2, b"new")]))
        self.expected[at:] = [(b"new", index, 2)]

    @precondition(lambda self: self.expected)
    @rule(data=st.data())
    def cut(self, data: Any) -> None:
        first = data.draw(st.integers(self.expected[0][1], self.expected[-1][1]))
        log_format.delete(self.log.compact(first))
        assert self.log.first <= first
        self.expected = [each for each in self.expected if each[1] >= self.log.first]

    @rule()
    def reopen(self) -> None:
        self.log.close()
        self.log = opened(Path(self.folder.name))

    @invariant()
    def is_the_list(self) -> None:
        assert everything(self.log) == self.expected
        assert self.log.named == self.named

    def teardown(self) -> None:
        self.log.close()
        self.folder.cleanup()


def test_the_log_equals_a_list() -> None:
    state_machines.run(LogIsAList, examples=40, steps=40)


# Prewritten zeros


def written_bytes(monkeypatch: pytest.MonkeyPatch, log: Log, sizes: list[int]) -> list[tuple[int, bytes]]:
    """Append a record of each size, and return the offset and the data of each write."""
    writes, write = [], log_module._write
    with monkeypatch.context() as patched:
        patched.setattr(log_module, "_write", lambda file, data, at: (writes.append((at, data)), write(file, data, at)))
        for size in sizes:
            add(log, log.last + 1, size=size)
    return writes


def test_zeros_are_prewritten_only_after_the_last_record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log, dice = opened(tmp_path, 256 * 1024), random.Random(1)
    sizes = [dice.choice([100] * 5 + [3000] * 30 + [20_000]) for _ in range(300)]
    writes = written_bytes(monkeypatch, log, sizes)
    assert sum(not any(data) for _, data in writes) > 50
    assert {path.stat().st_size for path in log_format.segments(tmp_path)[-1:]} == {256 * 1024}
    assert everything(opened(tmp_path)) == [entry(index, size=size) for index, size in enumerate(sizes, 1)]


def test_large_records_are_written_only_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    writes = written_bytes(monkeypatch, opened(tmp_path, 4 << 20), [100_000, 100, 100] * 20)
    assert all(any(data) for _, data in writes)


def test_a_torn_record_in_prewritten_blocks_is_told_from_damage(tmp_path: Path) -> None:
    log = opened(tmp_path, 1 << 20)
    for index in range(1, 41):
        add(log, index, size=3000)
    log.append(Record(41, [(1, b"head" + b"x" * 3000)]))
    [path] = log_format.segments(tmp_path)
    whole = path.read_bytes()
    sector = (whole.index(b"head") // SECTOR + 2) * SECTOR
    flip(path, sector)
    with pytest.raises(EnvironmentDamaged, match="record 41 is invalid"):
        opened(tmp_path)
    path.write_bytes(whole[:sector] + bytes(SECTOR) + whole[sector + SECTOR :])
    assert opened(tmp_path).last == 40
