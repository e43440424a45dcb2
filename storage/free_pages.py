"""Free pages of LMDB's file. New messages use them again, but the file never gets smaller.

`count` says how much room they are. `give_back` turns long runs of them into holes, so that the log and snapshots can
use that disk space. Call both only between two write transactions, in the thread that writes.

Invariant: only pages that the next write transaction may overwrite count as free: neither a reader nor one of the last
two commits needs them. LMDB writes such a page before it reads it again.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from pathlib import Path
from time import perf_counter
from typing import Final, NamedTuple

from raftq.storage import hole_punching
from raftq.storage.lmdb_page_check import BRANCH, HEADER_BYTES, NO_ROOT, NODE_BYTES, OVERFLOW_DATA

#: Shorter runs of free pages stay allocated, because making a hole takes about 0.1 ms.
_RUN_PAGES: Final = 64
#: `give_back` is not worth its time for less.
_RECLAIM_BYTES_MIN: Final = 8 * 1024 * 1024
#: Size of one hole, and how long `give_back` looks for pages and makes holes. Commits wait meanwhile.
_HOLE_BYTES: Final = 16 * 1024 * 1024
_STEP_SECONDS: Final = 0.05

#: Later than any transaction.
_NEVER: Final = 1 << 64

#: Tree of free pages: branch, leaf and overflow pages, and its root. Then the transaction.
_META: Final = struct.Struct("=24x 8xQQQ8xQ 48x 8xQ")
_NODE: Final = struct.Struct("=HHHH")
_NUMBER: Final = struct.Struct("=Q")


class _Tree(NamedTuple):
    """The tree of free pages as of a commit."""

    transaction: int
    #: Pages of the tree itself.
    pages: int
    root: int


class _Record(NamedTuple):
    """Pages that one transaction has freed."""

    transaction: int
    pages: int
    #: Where their numbers are in the file, sorted, the highest first.
    offset: int


class _PageCount(NamedTuple):
    """Pages that the transactions from `oldest` to `newest` have freed."""

    oldest: int
    newest: int
    pages: int


class FreePages:
    def __init__(self, file: Path, page_bytes: int) -> None:
        self._path, self._page_bytes = file, page_bytes
        #: Disk space of the free pages, which new messages can use, and of the others.
        self.reusable_bytes = self.used_bytes = 0
        #: Part of `used_bytes` that is free after two more commits.
        self.released_bytes = 0
        #: Runs that `give_back` left because they are too short.
        self._scattered_bytes = 0
        #: Whether the file system can take pages back, as far as known.
        self._supports_holes = True
        self._last_count = _PageCount(0, 0, 0)
        #: `give_back` continues with the records before this transaction. None: with the newest.
        self._next: int | None = None
        #: It has made a hole since it began with the newest.
        self._has_punched = False

    def count(self, used_pages: int, oldest_reader: int) -> None:
        """`used_pages` are the pages of all tables, `oldest_reader` is the oldest transaction that is still read."""
        with self._path.open("rb", buffering=0) as opened:
            file = opened.fileno()
            tree = self._tree(file)
            needed = self._count_pinned(file, tree, oldest_reader)
            self.used_bytes = (2 + tree.pages + used_pages + needed) * self._page_bytes
            self.released_bytes = needed * self._page_bytes if oldest_reader > tree.transaction - 3 else 0
            self.reusable_bytes = max(os.fstat(file).st_blocks * 512 - self.used_bytes, 0)
            self._scattered_bytes = min(self._scattered_bytes, self.reusable_bytes)

    def _count_pinned(self, file: int, tree: _Tree, oldest_reader: int) -> int:
        """Return how many free pages are still needed. While the oldest reader is the same, count only new ones."""
        oldest = min(oldest_reader, tree.transaction)
        if self._last_count.oldest != oldest:
            self._last_count = _PageCount(oldest, oldest - 1, 0)
        pages = self._last_count.pages
        for record in self._records(file, tree.root):
            if record.transaction <= self._last_count.newest:
                break
            pages += record.pages
        self._last_count = _PageCount(oldest, tree.transaction, pages)
        return pages

    @property
    def is_settled(self) -> bool:
        """Whether more commits would neither free much space nor give it back."""
        return self.released_bytes < _RECLAIM_BYTES_MIN and not self._can_reclaim

    @property
    def _can_reclaim(self) -> bool:
        return self._supports_holes and self.reusable_bytes >= self._scattered_bytes + _RECLAIM_BYTES_MIN

    def reclaim(self, wanted_bytes: int, oldest_reader: int) -> None:
        """Give back `wanted_bytes`, or as much as is possible in a short time."""
        if self._can_reclaim:
            try:
                self._punch_holes(wanted_bytes, oldest_reader)
            except OSError:  # for example, because this file system has no holes
                self._supports_holes = False

    def _punch_holes(self, wanted_bytes: int, oldest_reader: int) -> None:
        with self._path.open("r+b", buffering=0) as opened:
            file = opened.fileno()
            runs = self._runs(file, oldest_reader)
            until = float("inf")  # until there is a first hole
            for first, pages in runs:
                offset, end = first * self._page_bytes, (first + pages) * self._page_bytes
                while (
                    wanted_bytes > 0
                    and perf_counter() < until
                    and (start := hole_punching.next_data(file, offset)) < end
                ):
                    size = min(end - start, _HOLE_BYTES)
                    hole_punching.punch(file, start, size)
                    until, self._has_punched = min(until, perf_counter() + _STEP_SECONDS), True
                    self.reusable_bytes = max(self.reusable_bytes - size, 0)
                    wanted_bytes -= size
                    offset = start + size
        if self._next is None:  # all free pages were looked at
            if not self._has_punched:
                self._scattered_bytes = self.reusable_bytes
            self._has_punched = False

    def _runs(self, file: int, oldest_reader: int) -> list[tuple[int, int]]:
        """Return long runs of free pages, the longest first: (first page, number of pages). Continue after those of the
        last call."""
        tree = self._tree(file)
        free_runs: list[tuple[int, int]] = []
        until = perf_counter() + _STEP_SECONDS
        before = min(oldest_reader, tree.transaction)
        for record in self._records(file, tree.root, before if self._next is None else min(before, self._next)):
            pages = memoryview(os.pread(file, record.pages * _NUMBER.size, record.offset)).cast("Q")
            free_runs += _consecutive_runs(pages)
            self._next = record.transaction
            if perf_counter() > until:
                break
        else:
            self._next = None
        runs = [(0, 0)]
        for first, count in sorted(free_runs):
            last_first, last_count = runs[-1]
            if last_first + last_count == first:
                runs[-1] = (last_first, last_count + count)
            else:
                runs.append((first, count))
        return sorted([run for run in runs if run[1] >= _RUN_PAGES], key=lambda run: -run[1])

    def _tree(self, file: int) -> _Tree:
        trees = []
        for page in (0, 1):
            data = os.pread(file, _META.size, page * self._page_bytes + HEADER_BYTES)
            branch, leaf, overflow, root, transaction = _META.unpack(data)
            trees.append(_Tree(transaction, branch + leaf + overflow, root))
        return max(trees)

    def _records(self, file: int, page: int, before: int = _NEVER) -> Iterator[_Record]:
        """Yield the records below a page of the tree from transactions `before` one, the newest first."""
        if page == NO_ROOT:
            return
        start = page * self._page_bytes
        data = os.pread(file, self._page_bytes, start)
        words = memoryview(data).cast("H")
        for offset in reversed(words[HEADER_BYTES // 2 : words[6] // 2]):
            low, high, flags, key_bytes = _NODE.unpack_from(data, offset)
            # The first key of a branch stands for all lower ones, and may be empty.
            transaction = _NUMBER.unpack_from(data, offset + NODE_BYTES)[0] if key_bytes else 0
            if transaction >= before:
                continue
            if words[5] & BRANCH:
                yield from self._records(file, low | high << 16 | flags << 32, before)
                continue
            value = offset + NODE_BYTES + key_bytes
            if flags & OVERFLOW_DATA:
                position = _NUMBER.unpack_from(data, value)[0] * self._page_bytes + HEADER_BYTES
                (count,) = _NUMBER.unpack(os.pread(file, _NUMBER.size, position))
            else:
                position = start + value
                (count,) = _NUMBER.unpack_from(data, value)
            yield _Record(transaction, count, position + _NUMBER.size)


def _consecutive_runs(pages: memoryview) -> Iterator[tuple[int, int]]:
    """Yield (first page, count) of the pages that follow each other. `pages` is sorted, the highest first."""
    at = 0
    while at < len(pages):
        highest, step = pages[at], 1
        end = at + 1
        while step:  # double the step as long as the pages follow each other, then halve it
            if end + step <= len(pages) and highest - pages[end + step - 1] == end + step - 1 - at:
                end += step
                step *= 2
            else:
                step //= 2
        yield highest - (end - at - 1), end - at
        at = end
