"""The journal: a log with a bounded tail in memory, which after a crash has exactly what was synced."""

import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from raftq.replication.raft.journal import FIRST_ENTRY, Entry, Journal
from raftq.storage.log_format import Record, delete
from tests import state_machines
from tests.storage.data_folders import SmallSegments, save


class Log:
    """A journal with a log below it."""

    def __init__(self, folder: Path, tail_bytes: int = 4096) -> None:
        self.folder, self.tail_bytes = folder, tail_bytes
        self.open()

    def open(self) -> None:
        self.environment = SmallSegments(self.folder)
        self.journal = Journal(self.environment.log, tail_bytes=self.tail_bytes)

    def close(self) -> None:
        self.environment.close()

    def crash(self) -> None:
        """Open the files again. Uncommitted changes are lost."""
        self.close()
        self.open()

    def commit(self, committed: int = 0) -> Record:
        record = self.journal.take_unstable(committed)
        self.environment.log.append(record)
        self.journal.mark_stable()
        return record

    def entries(self) -> list[Entry]:
        journal = self.journal
        found: list[Entry] = []
        while journal.first_index + len(found) <= journal.last_index:
            found += journal.entries(journal.first_index + len(found), 1 << 30, 1 << 30)
        return found

    @property
    def last(self) -> Entry:
        return self.journal.entries(self.journal.last_index, 0, 1)[0]

    def fill(self, last: int, *, term: int = 1, size: int = 500) -> None:
        """Commit entries up to index `last`."""
        for index in range(self.journal.last_index + 1, last + 1):
            self.journal.add(bytes([index % 256]) * size, index, term)
        self.commit()


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Log]:
    log = Log(tmp_path)
    yield log
    log.close()


@pytest.fixture
def journal(log: Log) -> Journal:
    return log.journal


def entry(index: int, term: int = 1, size: int = 500) -> Entry:
    return bytes([index % 256]) * size, index, term


def test_an_empty_log_begins_with_the_first_no_op(log: Log, journal: Journal) -> None:
    assert log.entries() == [FIRST_ENTRY] == [(b"\x01", 1, 0)]
    assert (journal.first_index, journal.last_index, journal.last_term, journal.durable_index) == (1, 1, 0, 0)
    assert journal.dirty
    log.commit()
    assert journal.durable_index == 1
    assert not journal.dirty
    log.crash()
    assert log.entries() == [FIRST_ENTRY]
    assert not log.journal.dirty


def test_entries_on_disk_and_in_memory_look_the_same(log: Log, journal: Journal) -> None:
    log.fill(60)
    journal.add(*entry(61))
    assert journal._tail_first > 40
    assert log.entries() == [FIRST_ENTRY, *(entry(index) for index in range(2, 62))]
    assert log.last == entry(61)


def test_the_log_in_memory_is_limited(log: Log, journal: Journal) -> None:
    """Entries that are not on disk stay in memory, whatever their size."""
    for index in range(2, 40):
        journal.add(*entry(index))
    assert journal.bytes_in_memory > 2 * log.tail_bytes
    log.commit()
    assert 0 < journal.bytes_in_memory <= log.tail_bytes
    journal.add(*entry(40, size=100_000))
    log.commit()
    assert journal.bytes_in_memory < 101_000
    assert log.last == entry(40, size=100_000)


@pytest.mark.parametrize(("restarts", "reads"), [(False, 0), (True, 3)])
def test_heartbeats_do_not_read_the_terms_of_old_entries_again(log: Log, restarts: bool, reads: int) -> None:
    log.fill(30)
    log.fill(60, term=2)
    log.commit(60)
    if restarts:
        log.crash()

    with patch.object(log.environment.log, "entries", wraps=log.environment.log.entries) as read:
        for _ in range(5):
            assert [log.journal.term_at(index) for index in (2, 30, 17, 31)] == [1, 1, 1, 2]
    assert read.call_count == reads


def test_replaced_entries_have_their_new_term_after_they_have_left_the_memory(log: Log) -> None:
    log.fill(60)
    log.journal.truncate(10)
    log.fill(60, term=2)
    assert [log.journal.term_at(index) for index in (9, 10, 30)] == [1, 2, 2]


def test_term_at(log: Log, journal: Journal) -> None:
    log.fill(30, term=1)
    log.fill(60, term=2)
    assert [journal.term_at(index) for index in (0, 1, 9, 30, 31, 60, 61)] == [None, 0, 1, 1, 2, 2, None]


@pytest.mark.parametrize("first", [3, 58], ids=["on disk", "in memory"])
def test_entries_returns_at_least_one_within_both_limits(log: Log, journal: Journal, first: int) -> None:
    log.fill(60)
    assert journal.entries(first, 1000, 10) == [entry(first), entry(first + 1)]
    assert journal.entries(first, 1 << 20, 2) == [entry(first), entry(first + 1)]
    assert journal.entries(first, 10, 10) == [entry(first)]
    assert journal.entries(first, 1000, 0) == []
    assert journal.entries(0, 1000, 10) == []
    assert journal.entries(61, 1000, 10) == []


def test_the_durable_index_grows_when_the_batch_is_on_disk(log: Log, journal: Journal) -> None:
    log.fill(5)
    journal.add(*entry(6))
    log.environment.log.append(journal.take_unstable(0))
    assert journal.durable_index == 5
    journal.mark_stable()
    assert journal.durable_index == 6


def test_the_log_is_read_and_not_changed_between_collect_and_landed(log: Log, journal: Journal) -> None:
    journal.take_unstable(0)
    assert log.last == FIRST_ENTRY
    for change in (
        lambda: journal.add(*entry(2)),
        lambda: journal.truncate(1),
        lambda: journal.set_term_and_vote(1, None),
        lambda: journal.take_unstable(0),
    ):
        with pytest.raises(AssertionError, match="while it is being committed"):
            change()


def test_truncation_lowers_the_durable_index_at_once(log: Log, journal: Journal) -> None:
    log.fill(60)
    journal.truncate(21)
    assert (journal.last_index, journal.durable_index) == (20, 20)
    assert log.last == entry(20)
    assert journal.dirty
    journal.add(*entry(21, term=2))
    assert journal.durable_index == 20
    log.commit()
    assert journal.durable_index == 21
    for _ in range(2):
        assert log.entries()[18:] == [entry(19), entry(20), entry(21, term=2)]
        log.crash()


def test_entries_that_replace_a_dropped_tail_are_not_inherited_from_the_last_process(log: Log) -> None:
    log.fill(10)
    log.crash()
    assert log.journal.inherited_index == 10
    log.journal.truncate(6)
    log.journal.add(*entry(6, term=2))
    assert log.journal.inherited_index == 5


def test_a_truncation_without_new_entries_is_written(log: Log, journal: Journal) -> None:
    log.fill(10)
    journal.truncate(6)
    log.commit()
    log.crash()
    assert log.last == entry(5)


def test_truncating_unwritten_entries_writes_nothing(log: Log, journal: Journal) -> None:
    log.fill(5)
    journal.add(*entry(6))
    journal.add(*entry(7))
    journal.truncate(6)
    assert (journal.last_index, journal.durable_index) == (5, 5)
    assert not journal.dirty


def test_a_crash_before_the_commit_undoes_a_truncation(log: Log, journal: Journal) -> None:
    log.fill(10)
    journal.truncate(5)
    journal.add(*entry(5, term=3))
    log.crash()
    assert log.entries()[1:] == [entry(index) for index in range(2, 11)]


def test_committed_entries_are_never_truncated(log: Log, journal: Journal) -> None:
    """Also not after a restart, which may find tables that are behind."""
    log.fill(10)
    log.commit(committed=8)
    for _ in range(2):
        with pytest.raises(AssertionError, match="would undo what is committed"):
            log.journal.truncate(8)
        log.crash()
    log.journal.truncate(9)
    assert log.journal.last_index == 8


@pytest.mark.parametrize(("index", "term"), [(10, 1), (12, 1), (11, 0)], ids=["again", "gap", "older term"])
def test_an_entry_that_does_not_follow_is_refused(log: Log, journal: Journal, index: int, term: int) -> None:
    log.fill(10)
    with pytest.raises(AssertionError):
        journal.add(b"", index, term)


def test_a_cut_deletes_whole_segments_and_keeps_one_earlier_entry(log: Log, journal: Journal) -> None:
    for last in range(10, 130, 10):
        log.fill(last)
    save(log.environment, applied=61)
    full = journal.log_bytes
    delete(journal.compact(61))
    first = journal.first_index
    assert 1 < first <= 60
    assert journal.entries(first - 1, 0, 1) == []
    for _ in range(2):
        assert log.entries() == [entry(index) for index in range(first, 121)]
        log.crash()
    assert log.journal.log_bytes < full


def test_entries_not_known_to_be_committed_are_in_memory_after_a_restart(log: Log, journal: Journal) -> None:
    """A follower may have to look for the last one that it shares with its leader."""
    log.fill(30)
    log.commit(committed=20)
    log.crash()
    assert log.journal.committed == 20
    assert log.journal._tail == [entry(index) for index in range(21, 31)]


@pytest.mark.parametrize("vote", ["n1", "nœud", None])
def test_term_and_vote_survive_once_committed(log: Log, journal: Journal, vote: str | None) -> None:
    journal.set_term_and_vote(4, "n2")
    log.commit()
    journal.set_term_and_vote(5, vote)
    assert journal.dirty
    assert (journal.term, journal.vote) == (5, vote)
    log.crash()
    assert (log.journal.term, log.journal.vote) == (4, "n2")
    log.journal.set_term_and_vote(5, vote)
    log.commit()
    log.crash()
    assert (log.journal.term, log.journal.vote) == (5, vote)


def test_a_term_never_goes_back(journal: Journal) -> None:
    journal.set_term_and_vote(4, None)
    with pytest.raises(AssertionError, match="term 3 after 4"):
        journal.set_term_and_vote(3, None)


class JournalIsAList(RuleBasedStateMachine):
    """Compare the journal with a list. After a crash, which may happen at every step, it holds what was committed."""

    def __init__(self) -> None:
        super().__init__()
        self.folder = tempfile.TemporaryDirectory()
        self.log = Log(Path(self.folder.name), tail_bytes=2000)
        self.expected = [FIRST_ENTRY]
        self.ballot: tuple[int, str | None] = (0, None)
        self.committed: tuple[list[Entry], tuple[int, str | None]] = ([FIRST_ENTRY], self.ballot)
        self.commit_index = 1

    @rule(sizes=st.lists(st.integers(0, 900), max_size=6), newer=st.integers(0, 1))
    def add(self, sizes: list[int], newer: int) -> None:
        for size in sizes:
            added = (bytes(size), self.expected[-1][1] + 1, self.expected[-1][2] + newer)
            self.log.journal.add(*added)
            self.expected.append(added)

    @precondition(lambda self: self.expected[-1][1] > self.commit_index)
    @rule(data=st.data())
    def truncate(self, data: st.DataObject) -> None:
        index = data.draw(st.integers(self.commit_index + 1, self.expected[-1][1]))
        self.log.journal.truncate(index)
        del self.expected[index - self.expected[0][1] :]

    @rule(data=st.data())
    def compact(self, data: st.DataObject) -> None:
        below = data.draw(st.integers(0, self.commit_index + 1))
        delete(self.log.journal.compact(below))
        first = self.log.journal.first_index
        assert first <= max(below - 1, self.expected[0][1])
        self.expected = [kept for kept in self.expected if kept[1] >= first]

    @rule(newer=st.integers(0, 2), vote=st.sampled_from(["n1", "n2", None]))
    def vote(self, newer: int, vote: str | None) -> None:
        self.ballot = (self.ballot[0] + newer, vote)
        self.log.journal.set_term_and_vote(*self.ballot)

    @rule(data=st.data())
    def commit(self, data: st.DataObject) -> None:
        self.commit_index = data.draw(st.integers(self.commit_index, self.expected[-1][1]))
        self.log.commit(self.commit_index)
        save(self.log.environment, applied=self.commit_index)
        assert self.log.journal.durable_index == self.expected[-1][1]
        self.committed = (list(self.expected), self.ballot)

    @rule()
    def crash(self) -> None:
        self.log.crash()
        first = self.expected[0][1]
        self.expected = [kept for kept in self.committed[0] if kept[1] >= first]
        self.ballot = self.committed[1]

    @rule(data=st.data())
    def read(self, data: st.DataObject) -> None:
        one = data.draw(st.sampled_from(self.expected))
        assert self.log.journal.entries(one[1], 0, 1) == [one]
        assert self.log.journal.term_at(one[1]) == one[2]
        assert self.log.entries() == self.expected

    @invariant()
    def is_the_list(self) -> None:
        journal = self.log.journal
        assert (journal.first_index, self.log.last) == (self.expected[0][1], self.expected[-1])
        assert (journal.term, journal.vote) == self.ballot
        assert journal.bytes_in_memory == sum(len(command) + 120 for command, _, _ in journal._tail)

    @invariant()
    def durable_is_on_disk(self) -> None:
        """Each entry up to `durable_index` is on disk as it is in the log."""
        journal = self.log.journal
        for _command, index, _term in self.expected[-3:]:
            if index <= journal.durable_index:
                assert self.log.environment.log.entries(index, 0, 1) == journal.entries(index, 0, 1)

    def teardown(self) -> None:
        self.log.close()
        self.folder.cleanup()


@pytest.mark.slow
def test_the_journal_equals_a_list() -> None:
    state_machines.run(JournalIsAList, examples=25, steps=50)
