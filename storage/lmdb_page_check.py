"""Checks that an LMDB file which ends before its last allocated page still has every page that LMDB can reach.

Such a file may be complete, because LMDB never writes a page that one transaction allocated and freed again. If the
file was truncated instead, LMDB would read beyond its end through the memory map, and SIGBUS would kill the process. So
this check uses only `pread`. It follows every page reachable from the newest commit, in the free list and in all
tables, and keeps only the page numbers along one path in memory.

The layout is data version 1, which LMDB 0.9 writes (`mdb.c`: MDB_page, MDB_meta, MDB_db, MDB_node).
"""

import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from raftq.storage.errors import EnvironmentDamaged

_MAGIC: Final = 0xBEEFC0DE
_DATA_VERSION: Final = 1
HEADER_BYTES: Final = 16
NODE_BYTES: Final = 8
_NUMBER: Final = struct.Struct("=Q")
#: The fields read from an LMDB meta page: magic, version, root pages of the free list and of the main table, last
#: allocated page, transaction id.
_META: Final = struct.Struct("=II16x 40xQ 40xQ QQ")
#: The root page number in a named table's record (MDB_db).
_TABLE: Final = struct.Struct("=40xQ")
NO_ROOT: Final = (1 << 64) - 1

BRANCH = 0x01
_LEAF = 0x02
_KEYS_ONLY = 0x20
OVERFLOW_DATA = 0x01
_TABLE_RECORD = 0x02


class _Run(NamedTuple):
    """Consecutive overflow pages that hold one large value."""

    first: int
    pages: int


def check_reachable(file: Path, page_bytes: int) -> None:
    """Raise EnvironmentDamaged, with the page number, if the file lacks a page that LMDB can reach."""
    descriptor = os.open(file, os.O_RDONLY)
    try:
        _Pages(file, descriptor, page_bytes).traverse()
    finally:
        os.close(descriptor)


class _Pages:
    def __init__(self, file: Path, descriptor: int, page_bytes: int) -> None:
        self._file = file
        self._descriptor = descriptor
        self._page_bytes = page_bytes
        self._bytes = os.fstat(descriptor).st_size

    def traverse(self) -> None:
        _transaction, last, *roots = max(self._meta(page) for page in (0, 1))
        stack = [root for root in roots if root != NO_ROOT]
        for _ in range(last + 1):
            if not stack:
                return
            page = stack.pop()
            try:
                for child in self._next(page, self._read(page)):
                    if isinstance(child, _Run):
                        self._check(*child)
                    else:
                        stack.append(child)
            except (IndexError, struct.error) as exc:
                raise self._damaged(f"page {page} is not a page of LMDB") from exc
        raise self._damaged(f"its pages form a circle at page {stack[-1]}")

    def _meta(self, page: int) -> tuple[int, int, int, int]:
        """Parse an LMDB meta page. Return (transaction id, last page, root of the free list, root of the
        main table).
        """
        magic, version, free, main, last, transaction = _META.unpack_from(self._read(page), HEADER_BYTES)
        if (magic, version) != (_MAGIC, _DATA_VERSION):
            raise self._damaged(
                f"page {page} has data version {version} of LMDB, but raftq supports only {_DATA_VERSION}"
            )
        return transaction, last, free, main

    def _next(self, number: int, page: bytes) -> Iterator[int | _Run]:
        """Yield the pages that this B-tree page refers to: child pages and table roots by number, and the overflow
        pages of a large value as a `_Run`.

        This is fast for leaf pages, because most of their entries refer to no other page.
        """
        words = memoryview(page).cast("H")
        flags = words[5]
        offsets_end = words[6]
        if flags & _KEYS_ONLY:
            return
        if not flags & (BRANCH | _LEAF):
            raise self._damaged(f"page {number} is in use, but is not part of a table")
        for offset in words[HEADER_BYTES // 2 : offsets_end // 2]:
            node = offset // 2
            kind = words[node + 2]
            if flags & BRANCH:
                yield words[node] | words[node + 1] << 16 | kind << 32
            elif kind & (OVERFLOW_DATA | _TABLE_RECORD):
                data = offset + NODE_BYTES + words[node + 3]
                if kind & OVERFLOW_DATA:
                    value_bytes = words[node] | words[node + 1] << 16
                    pages = (HEADER_BYTES - 1 + value_bytes) // self._page_bytes + 1
                    yield _Run(_NUMBER.unpack_from(page, data)[0], pages)
                elif (root := _TABLE.unpack_from(page, data)[0]) != NO_ROOT:
                    yield root

    def _read(self, page: int) -> bytes:
        self._check(page, 1)
        return os.pread(self._descriptor, self._page_bytes, page * self._page_bytes)

    def _check(self, first: int, pages: int) -> None:
        if (first + pages) * self._page_bytes > self._bytes:
            page = max(first, self._bytes // self._page_bytes)
            raise self._damaged(f"page {page} is in use, but the file ends before it, at {self._bytes} bytes")

    def _damaged(self, why: str) -> EnvironmentDamaged:
        return EnvironmentDamaged(f"{self._file} is damaged: {why}")
