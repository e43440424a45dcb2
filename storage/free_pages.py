"""Counts the free pages in LMDB's file, and returns their space to the file system. LMDB reuses free pages, but never
shrinks its file.

`count` measures the free pages. `reclaim` punches holes for long runs of them, so that the log and snapshots can use
that disk space. Call both only between write transactions, in the writer's thread.

Invariant: a page counts as free only if the next write transaction may overwrite it, that is, if neither a reader nor
one of the last two commits needs it. LMDB writes such a page before it reads it again.
"""

import os
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from time import perf_counter
from typing import Final, NamedTuple

from raftq.storage import hole_punching
from raftq.storage.lmdb_page_check import BRANCH, HEADER_BYTES, NO_ROOT, NODE_BYTES, OVERFLOW_DATA

#: Shorter runs of free pages stay allocated, because punching a hole takes about 0.1 ms.
_RUN_PAGES: Final = 64
#: `reclaim` is not worth its time for fewer bytes than this.
_RECLAIM_BYTES_MIN: Final = 8 * 1024 * 1024
#: `_HOLE_BYTES`: maximum size of one hole punched in the LMDB file. `_STEP_SECONDS`: how long one call of `reclaim` may
#: search for free pages, and then again punch holes. Both are limited because the next checkpoint waits meanwhile.
_HOLE_BYTES: Final = 16 * 1024 * 1024
_STEP_SECONDS: Final = 0.05

#: A transaction id higher than any real one.
_NEVER: Final = 1 << 64

#: The fields read from an LMDB meta page: the free list's numbers of branch, leaf and overflow pages, its root page,
#: and the transaction id.
_META: Final = struct.Struct("=24x 8xQQQ8xQ 48x 8xQ")
_NODE: Final = struct.Struct("=HHHH")
_NUMBER: Final = struct.Struct("=Q")


class _Tree(NamedTuple):
    """LMDB's free list, a B-tree, as of one commit."""

    transaction: int
    #: Number of pages that the B-tree itself takes.
    pages: int
    root: int


class _Record(NamedTuple):
    """One record of LMDB's free list: the pages that one transaction has freed."""

    transaction: int
    pages: int
    #: File offset of the list of page numbers, which is sorted in descending order.
    offset: int


class _PageCount(NamedTuple):
    """The number of pages that the transactions from `oldest` to `newest` have freed."""

    oldest: int
    newest: int
    pages: int


class FreePages:
    def __init__(self, file: Path, page_bytes: int) -> None:
        self._path = file
        self._page_bytes = page_bytes
        #: `reusable_bytes`: disk space of the free pages, which new messages can use. `used_bytes`: disk space of the
        #: pages in use.
        self.reusable_bytes = self.used_bytes = 0
        #: Bytes of pages that were freed but still count in `used_bytes`, because LMDB reuses them only after two more
        #: commits.
        self.released_bytes = 0
        #: The same while a long read prevents their reuse.
        self._kept_bytes = 0
        #: Running total of the bytes that commits have freed. A reader keeps all that are freed after it has begun.
        self.freed_bytes = 0
        #: Free bytes that `reclaim` has left allocated, because their runs of pages are too short.
        self._scattered_bytes = 0
        #: False once punching a hole has failed on this file system.
        self._supports_holes = True
        self._last_count = _PageCount(0, 0, 0)
        #: Where the next call of `reclaim` resumes its scan of LMDB's free list, which goes from newest to oldest: at
        #: the records below this transaction id. With None, it starts at the newest record.
        self._next: int | None = None
        #: True if `reclaim` has punched a hole in its current pass over the free list.
        self._has_punched = False

    def count(self, used_pages: int, oldest_reader: int) -> None:
        """Update the byte counts. `used_pages` is the number of pages of all tables, and `oldest_reader` the id of the
        oldest open read transaction.
        """
        with self._path.open("rb", buffering=0) as opened:
            file = opened.fileno()
            tree = self._tree(file)
            needed = self._count_pinned(file, tree, oldest_reader)
            self.used_bytes = (2 + tree.pages + used_pages + needed) * self._page_bytes
            self.released_bytes = needed * self._page_bytes if oldest_reader > tree.transaction - 3 else 0
            self._kept_bytes = needed * self._page_bytes - self.released_bytes
            self.reusable_bytes = max(os.fstat(file).st_blocks * 512 - self.used_bytes, 0)
            self._scattered_bytes = min(self._scattered_bytes, self.reusable_bytes)

    def _count_pinned(self, file: int, tree: _Tree, oldest_reader: int) -> int:
        """Return how many freed pages LMDB cannot reuse yet, because a reader or a recent commit still needs them.

        While the oldest reader stays the same, the previous count is reused, and only newer free list records are
        added.
        """
        oldest = min(oldest_reader, tree.transaction)
        counted = self._last_count.newest
        if self._last_count.oldest != oldest:
            self._last_count = _PageCount(oldest, oldest - 1, 0)
        pages = self._last_count.pages
        for record in self._records(file, tree.root):
            if record.transaction <= self._last_count.newest:
                break
            pages += record.pages
            if record.transaction > counted:
                self.freed_bytes += record.pages * self._page_bytes
        self._last_count = _PageCount(oldest, tree.transaction, pages)
        return pages

    @property
    def is_settled(self) -> bool:
        """Whether further LMDB commits would gain little disk space: few freed pages are still waiting to become
        reusable, and `reclaim` has too little to return to the file system.
        """
        return self.released_bytes < _RECLAIM_BYTES_MIN and not self._can_reclaim

    def kept_bytes(self, oldest_reader: Callable[[], int]) -> int:
        """Return the bytes of freed pages that a long read kept at the last count, or 0 if the read has ended."""
        return self._kept_bytes if self._kept_bytes and oldest_reader() <= self._last_count.oldest else 0

    def was_released(self, oldest_reader: Callable[[], int]) -> bool:
        """Return whether a reader that kept many pages at the last count has ended since."""
        last = self._last_count
        return last.pages * self._page_bytes >= _RECLAIM_BYTES_MIN and oldest_reader() > last.oldest

    @property
    def _can_reclaim(self) -> bool:
        return self._supports_holes and self.reusable_bytes >= self._scattered_bytes + _RECLAIM_BYTES_MIN

    def reclaim(self, wanted_bytes: int, oldest_reader: int) -> None:
        """Return `wanted_bytes` to the file system by punching holes, or as much as is possible in a short time."""
        if self._can_reclaim:
            try:
                self._punch_holes(wanted_bytes, oldest_reader)
            except OSError:  # for example, this file system does not support holes
                self._supports_holes = False

    def _punch_holes(self, wanted_bytes: int, oldest_reader: int) -> None:
        with self._path.open("r+b", buffering=0) as opened:
            file = opened.fileno()
            runs = self._runs(file, oldest_reader)
            until = float("inf")  # the time limit starts with the first hole
            for first, pages in runs:
                offset = first * self._page_bytes
                end = (first + pages) * self._page_bytes
                while (
                    wanted_bytes > 0
                    and perf_counter() < until
                    and (start := hole_punching.next_data(file, offset)) < end
                ):
                    size = min(end - start, _HOLE_BYTES)
                    hole_punching.punch(file, start, size)
                    until = min(until, perf_counter() + _STEP_SECONDS)
                    self._has_punched = True
                    self.reusable_bytes = max(self.reusable_bytes - size, 0)
                    wanted_bytes -= size
                    offset = start + size
        if self._next is None:  # the pass over the free list is complete
            if not self._has_punched:
                self._scattered_bytes = self.reusable_bytes
            self._has_punched = False

    def _runs(self, file: int, oldest_reader: int) -> list[tuple[int, int]]:
        """Return long runs of free pages as (first page, number of pages), longest first.

        Each call resumes where the previous one stopped.
        """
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
        """Yield the free list records in the subtree at `page` whose transaction id is below `before`, newest first."""
        if page == NO_ROOT:
            return
        start = page * self._page_bytes
        data = os.pread(file, self._page_bytes, start)
        words = memoryview(data).cast("H")
        for offset in reversed(words[HEADER_BYTES // 2 : words[6] // 2]):
            low, high, flags, key_bytes = _NODE.unpack_from(data, offset)
            # The first key of a branch page stands for all lower keys, and may be empty.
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
    """Yield (first page, count) for each run of consecutive page numbers. `pages` is sorted in descending order."""
    at = 0
    while at < len(pages):
        highest = pages[at]
        step = 1
        end = at + 1
        while step:  # galloping search: double the step while the pages are consecutive, then halve it
            if end + step <= len(pages) and highest - pages[end + step - 1] == end + step - 1 - at:
                end += step
                step *= 2
            else:
                step //= 2
        yield highest - (end - at - 1), end - at
        at = end
