"""Raft's persistent state (log, term and vote), as a layer over the log on disk.

The journal caches a bounded tail of the log in memory, including the unstable entries that are not on disk yet. It
never writes: `take_unstable` returns all unwritten changes as one record, and the caller calls `mark_stable` when that
record is on disk.

Invariants: the tail is never empty, ends with the last entry, and holds every entry that is not on disk or was not
known to be committed when the node started. Earlier entries are read from disk. `durable_index` never exceeds the part
of the current log that is on disk.
"""

from pathlib import Path

from raftq.replication.raft.term_cache import TermCache
from raftq.storage.database import from_u64, u64
from raftq.storage.log import Log
from raftq.storage.log_format import Record

#: Entry types, stored as the first byte of an entry's command. The values are pysyncobj's.
REGULAR = b"\x00"
NO_OP = b"\x01"
CONFIGURATION = b"\x02"

#: A log entry: (command, index, term).
Entry = tuple[bytes, int, int]

#: Every log starts with a no-op entry at this index. A log with no other entry counts as empty.
FIRST_INDEX = 1
FIRST_ENTRY: Entry = (NO_OP, FIRST_INDEX, 0)

TAIL_BYTES = 16 * 1024 * 1024

_WRITE_IN_PROGRESS = "the log changes while it is being committed"

#: Estimated memory overhead of a cached entry, in addition to its command.
_ENTRY_BYTES = 120


class Journal:
    def __init__(self, log: Log, *, tail_bytes: int = TAIL_BYTES) -> None:
        self._log = log
        self._tail_bytes = tail_bytes

        self.term = from_u64(log.named.get("term") or u64(0))
        #: The candidate that this node voted for in `term`.
        self.vote = log.named.get("vote", b"").decode() or None
        self._vote_dirty = self._truncated = False
        #: Last log index in the record that is being written. None while no write is running.
        self._writing_index: int | None = None

        #: The commit index as it was last written to disk. It never exceeds the last index.
        self.committed = log.committed
        self.first_index = log.first
        self.durable_index = log.last
        #: An earlier process of this node may have applied the entries up to this index, but no later one.
        self.inherited_index = log.last

        self._older_terms = TermCache()
        self._tail: list[Entry] = []
        self.bytes_in_memory = 0
        if self.durable_index:
            self._reload_tail()
            _, self.last_index, self.last_term = self._tail[-1]
        else:
            self._tail_first = 1
            self._append(FIRST_ENTRY)

    def add(self, command: bytes, index: int, term: int) -> None:
        assert self._writing_index is None, _WRITE_IN_PROGRESS
        assert index == self.last_index + 1, f"entry {index} after {self.last_index}"
        assert term >= self.last_term, f"entry {index} of term {term} after one of {self.last_term}"
        self._append((command, index, term))

    def _append(self, entry: Entry) -> None:
        self._tail.append(entry)
        _, self.last_index, self.last_term = entry
        self.bytes_in_memory += len(entry[0]) + _ENTRY_BYTES

    def set_term_and_vote(self, term: int, vote: str | None) -> None:
        assert self._writing_index is None, _WRITE_IN_PROGRESS
        assert term >= self.term, f"term {term} after {self.term}"
        if (term, vote) != (self.term, self.vote):
            self.term = term
            self.vote = vote
            self._vote_dirty = True

    def truncate(self, index: int) -> None:
        """Remove the entries from `index` on, after a conflict with the leader's log."""
        assert self._writing_index is None, _WRITE_IN_PROGRESS
        assert self.first_index < index <= self.last_index, f"truncation from {index} in a log to {self.last_index}"

        if index <= self.durable_index:
            assert index > self.committed, f"truncation from {index} would undo what is committed"
            self._truncated = True
            # The entries that will replace these are not on disk, and must not count as if they were.
            self.durable_index = index - 1
        self.inherited_index = min(self.inherited_index, index - 1)

        self._older_terms.retain(self.first_index, index - 1)
        self._drop_tail(max(index - self._tail_first, 0))
        if not self._tail:
            self._reload_tail()
        _, self.last_index, self.last_term = self._tail[-1]

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, or None if the log does not hold it.

        This reads the disk only for an entry that this process has neither written nor read before.
        """
        if self._tail_first <= index <= self.last_index:
            return self._tail[index - self._tail_first][2]

        if not self.first_index <= index <= self.last_index:
            return None

        term = self._older_terms.get(index)
        if term is None:
            [(_, _, term)] = self.entries(index, bytes_max=0, count_max=1)
        return term

    def entries(self, first: int, bytes_max: int, count_max: int) -> list[Entry]:
        """Return the entries from index `first` on, within both limits, but at least one if the log has it.

        The result may also end early at the boundary between the entries on disk and those cached in memory.
        """
        if not self.first_index <= first <= self.last_index or count_max <= 0:
            return []
        if first < self._tail_first:
            entries = self._log.entries(first, bytes_max, min(count_max, self._tail_first - first))
            self._older_terms.add(entries)
            return entries

        start = first - self._tail_first
        entries = self._tail[start : start + count_max]
        if len(entries) == 1:
            return entries

        for at, entry in enumerate(entries):
            bytes_max -= len(entry[0])
            if bytes_max < 0:
                return entries[: max(at, 1)]
        return entries

    @property
    def log_bytes(self) -> int:
        """Size of the log on disk."""
        return self._log.used_bytes

    def bytes_after(self, index: int) -> int:
        """Return the size of the log on disk after the entry `index`."""
        return self._log.bytes_after(index)

    @property
    def middle(self) -> int:
        """Index of an entry that has about half of the log's bytes after it."""
        return self._log.middle

    def compact(self, below: int) -> list[Path]:
        """Compact the log: drop the segments that lie wholly before entry `below - 1`. That entry stays, because an
        AppendEntries starting at `below` needs its term.

        Return the files of the dropped segments, for the caller to delete.
        """
        files = self._log.compact(below - 1)
        self.first_index = self._log.first
        self._older_terms.retain(self.first_index, self.last_index)
        return files

    @property
    def dirty(self) -> bool:
        """Whether the log, term or vote has changes that are not on disk."""
        return self.last_index > self.durable_index or self._vote_dirty or self._truncated

    def take_unstable(self, committed: int) -> Record:
        """Return the unwritten changes and the commit index as one log record.

        A record is written atomically, so a crash never separates an entry or a vote from its term. Until `mark_stable`
        is called, the log may be read but not changed.
        """
        assert self._writing_index is None, _WRITE_IN_PROGRESS
        self._writing_index = self.last_index
        if committed > self.committed:
            self.committed = committed

        start = self.durable_index + 1 - self._tail_first
        entries = [(term, command) for command, _, term in self._tail[start:]]
        record = Record(first=self.durable_index + 1, entries=entries, named={}, committed=self.committed)
        if self._vote_dirty:
            record.named = {"term": u64(self.term), "vote": (self.vote or "").encode()}

        self._vote_dirty = self._truncated = False
        return record

    def mark_stable(self) -> None:
        """Called when the record from `take_unstable` is on disk."""
        assert self._writing_index is not None
        self.durable_index = self._writing_index
        self._writing_index = None

        if self.first_index > self._tail_first or self.bytes_in_memory > self._tail_bytes:
            self._trim()

    def _reload_tail(self) -> None:
        """Load the last entry from disk into the cache, and all entries that are not known to be committed."""
        index = self._tail_first = max(min(self.committed + 1, self.durable_index), self.first_index)
        self._tail = []
        while index <= self.durable_index:
            self._tail += self._log.entries(index, self._tail_bytes, self.durable_index - index + 1)
            index = self._tail[-1][1] + 1
        self.bytes_in_memory = _size(self._tail)

    def _drop_tail(self, start: int) -> None:
        self.bytes_in_memory -= _size(self._tail[start:])
        del self._tail[start:]

    def _trim(self) -> None:
        """Evict cached entries that were compacted or exceed the size limit.

        A quarter of the cache is evicted at once, so that this is rare.
        """
        drop = max(self.first_index - self._tail_first, 0)
        if self.bytes_in_memory > self._tail_bytes:
            drop = max(drop, self._excess_entries())

        if drop:
            evicted = self._tail[:drop]
            self._older_terms.add(evicted)
            self.bytes_in_memory -= _size(evicted)
            del self._tail[:drop]
            self._tail_first += drop

    def _excess_entries(self) -> int:
        """Return how many entries to evict to shrink the cache to three quarters of its limit.

        Entries that are not on disk stay, and so does the last entry.
        """
        excess = self.bytes_in_memory - self._tail_bytes * 3 // 4
        durable = min(self.durable_index + 1, self.last_index) - self._tail_first

        drop = 0
        while drop < durable and excess > 0:
            excess -= len(self._tail[drop][0]) + _ENTRY_BYTES
            drop += 1
        return drop


def _size(entries: list[Entry]) -> int:
    return sum(len(entry[0]) for entry in entries) + _ENTRY_BYTES * len(entries)
