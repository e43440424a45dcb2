"""Reads a node's Raft log without modifying it, not even a torn record that a crash left at its end.

The log is a directory of segment files (`log_format`). Each start of the node and each truncation begins a new segment,
whose first record repeats all metadata values, so that old segments can be deleted whole. An entry is read from the
newest segment that starts at or below its index.
"""

from bisect import bisect_right
from pathlib import Path
from typing import Final

from raftq.storage import log_format, torn_writes
from raftq.storage.errors import EnvironmentDamaged
from raftq.storage.log_format import ALIGNED, StoredRecord, damaged
from raftq.storage.torn_writes import SegmentTail

#: The in-memory index of a segment has one record offset per this many bytes.
_INDEX_INTERVAL_BYTES: Final = 64 * 1024


class Segment:
    __slots__ = ("bytes", "first", "marked", "number", "offsets", "path")

    def __init__(self, path: Path, first: int, number: int, *, marked: bool, used_bytes: int = 0) -> None:
        self.path = path
        #: `first`: Raft index of the segment's first entry. `number`: serial number of its first record (one atomic
        #: write, which may hold many entries).
        self.first = first
        self.number = number
        #: True if the segment is in on-disk format 3 or later, in which a finished segment ends with a marker.
        self.marked = marked
        self.bytes = used_bytes
        #: Sparse index: (entry index, byte offset) of some of the segment's records. Empty until the segment has been
        #: read.
        self.offsets: list[tuple[int, int]] = []

    def add_offset(self, index: int, offset: int) -> None:
        """Add a record to the segment's sparse index, unless it is too close to the last indexed record.

        `index` is the Raft index of the record's first entry, and `offset` is the record's position in the file.
        """
        if not self.offsets or offset >= self.offsets[-1][1] + _INDEX_INTERVAL_BYTES:
            self.offsets.append((index, offset))


class LogReader:
    def __init__(self, folder: Path, seed: int) -> None:
        """Read the newest segment completely, and check the start and end of the others. Raises OSError."""
        self.folder = folder
        self._seed = seed
        #: The log's metadata values (such as term and vote), and the highest commit index that was written.
        self.named: dict[str, bytes] = {}
        self.committed = 0
        #: Index of the last entry.
        self.last = 0
        #: Number of the last record, and its start and end offsets in the newest segment.
        self._number = self._begin = self._end = 0
        self._segments: list[Segment] = []
        #: A last segment file without any record, left by a crash before its first record was on disk.
        self._empty_segment: Path | None = None
        #: File and offset of a torn (incomplete) record at the end of the log, which is ignored.
        self.torn: tuple[Path, int] | None = None
        #: The corruption that was found in the log, if any. The readable entries are still available.
        self.damage: EnvironmentDamaged | None = None
        try:
            self._read()
        except EnvironmentDamaged as error:
            self.damage = error

    @property
    def first(self) -> int:
        """Index of the first entry."""
        return min((segment.first for segment in self._segments), default=1)

    @property
    def end(self) -> str:
        """The position at which the last record ends, as a text for error messages."""
        newest = self._segments[-1].path if self._segments else self._empty_segment
        return "" if newest is None else f", up to byte {self._end} of {newest.name}"

    def _read(self) -> None:
        paths = log_format.segments(self.folder)
        if paths and next(log_format.read(paths[-1], self._seed), None) is None:
            self._empty_segment = paths.pop()
        if paths:
            self._read_newest(paths[-1])
        for path in reversed(paths[:-1]):
            self._add_older_segment(path, self._segments[0])
        self._check_end()

    def _read_newest(self, path: Path) -> None:
        for stored in log_format.read(path, self._seed):
            if not self._segments:
                self._segments.append(Segment(path, stored.record.first, stored.number, marked=stored.marked))
            elif stored.number != self._number + 1:
                break
            self._advance(stored)
        if not self._segments:
            raise damaged(path, 0, "it has no record")

    def _advance(self, stored: StoredRecord) -> None:
        """Update the reader's state with a record that is now the last one of the log."""
        record = stored.record
        segment = self._segments[-1]
        segment.add_offset(record.first, stored.offset)
        self._begin = stored.offset
        segment.bytes = self._end = stored.end
        if record.named:
            self.named |= record.named
        if record.committed > self.committed:
            self.committed = record.committed
        self.last = record.last
        self._number = stored.number

    def _add_older_segment(self, path: Path, newer: Segment) -> None:
        """Check the segment file at `path`, which precedes the segment `newer`, and add it to the list of segments.

        Normally only its first record and the marker that ends it are read. It is read completely if that marker is not
        at the end of the file. That happens if a power cut undid the release of the file's preallocated space, or if
        the file was cut short.
        """
        head = next(log_format.read(path, self._seed), None)
        if head is None or head.number >= newer.number:
            raise damaged(path, 0, f"its first record does not come before those of {newer.path.name}")
        size = path.stat().st_size
        segment = Segment(path, head.record.first, head.number, marked=head.marked, used_bytes=size)
        if head.marked and not torn_writes.has_end_marker(path, self._seed, newer.number):
            self._index_segment(segment, newer)
        self._segments.insert(0, segment)

    def _check_end(self) -> None:
        empty = self._empty_segment
        if self._segments:
            newest = self._segments[-1]
            if self._inspect_tail(newest.path, self._end, marked=newest.marked) is SegmentTail.CONTINUED:
                if empty is None:
                    missing = log_format.path_after(self.folder, newest.path).name
                    raise damaged(newest.path, self._end, f"the log continues in {missing}, which is missing")
                # The writer preallocates a new segment before it marks the previous one as continued. So a crash cannot
                # explain a file that is too small for a record header and an end marker.
                if (size := empty.stat().st_size) < 2 * ALIGNED:
                    raise damaged(empty, size, "the file was cut short, and has no record")
        elif empty is not None and empty != log_format.path_after(self.folder, None):
            raise damaged(empty, 0, "it has no record")
        if empty is not None:
            self._inspect_tail(empty, 0, marked=False)

    def _inspect_tail(self, path: Path, offset: int, *, marked: bool) -> SegmentTail:
        tail = torn_writes.inspect_tail(path, self._seed, offset, self._number + 1, marked=marked)
        if tail is SegmentTail.TORN:
            self.torn = path, offset
        return tail

    # Reading entries

    def entries(self, first: int, bytes_max: int, count_max: int) -> list[tuple[bytes, int, int]]:
        """Return (command, index, term) of the entries from index `first` on, which must be in the log.

        The result has at least one entry. It stops at either limit, or at the end of the segment.
        """
        at = next(at for at in reversed(range(len(self._segments))) if self._segments[at].first <= first)
        segment = self._segments[at]
        offsets = segment.offsets or self._index_segment(segment, self._segments[at + 1])
        end = min([newer.first for newer in self._segments[at + 1 :]], default=self.last + 1)
        end = min(end, first + count_max)
        entries: list[tuple[bytes, int, int]] = []
        offset = offsets[bisect_right(offsets, (first, segment.bytes)) - 1][1]
        for stored in log_format.read(segment.path, self._seed, offset):
            start = max(first - stored.record.first, 0)
            for index, (term, command) in enumerate(stored.record.entries[start:], stored.record.first + start):
                bytes_max -= len(command)
                if index >= end or (bytes_max < 0 and entries):
                    return entries
                entries.append((command, index, term))
        if not entries:
            raise damaged(segment.path, offset, f"entry {first} is missing")
        return entries

    def _index_segment(self, segment: Segment, newer: Segment) -> list[tuple[int, int]]:
        """Read a segment from an earlier run to build its sparse index, and check that no record is missing before the
        segment `newer`.
        """
        number = segment.number
        end = 0
        for stored in log_format.read(segment.path, self._seed):
            if stored.number != number:
                break
            segment.add_offset(stored.record.first, stored.offset)
            number += 1
            end = stored.end
        if number != newer.number:
            raise damaged(segment.path, end, f"record {number} is not readable")
        segment.bytes = end
        return segment.offsets
