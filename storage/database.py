"""The LMDB file of a node: the state machine's tables, and values that must change together with them.

`tables` has the records of the state machine, `meta` small named values. Commits use LMDB's default sync. The map has
its full size from the start, as a sparse file, and never grows.

Invariant: the checksum of every value is verified when it is read, and those of its neighbours when it is missing.
Damage raises EnvironmentDamaged. Nothing is ever truncated, skipped or recreated to get past it.
"""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import lmdb

from raftq.storage.address_space import MAP_BYTES_MAX, largest_map_bytes
from raftq.storage.checksums import add_checksum, verify_checksum
from raftq.storage.errors import EnvironmentDamaged, open_failure, reading
from raftq.storage.free_pages import FreePages
from raftq.storage.fsync import create_folder
from raftq.storage.lmdb_page_check import check_reachable
from raftq.storage.missing_key_check import neighbours, out_of_order
from raftq.storage.records import Records
from raftq.storage.tables_reader import TablesReader

if TYPE_CHECKING:
    from raftq.storage.tables_reader import Transaction

#: Version of the layout on disk. A folder with a newer version is refused, and an older one is converted.
FORMAT_VERSION = 4

#: Integers on disk are u64, big-endian, so that keys sort as numbers.
_U64 = struct.Struct(">Q")
u64 = _U64.pack


def from_u64(data: bytes) -> int:
    """Raises struct.error unless `data` has 8 bytes."""
    return int(_U64.unpack(data)[0])


#: Value of "applied" before the first checkpoint.
APPLIED_FIRST = 1

DATA, LOCK = "data.mdb", "lock.mdb"
#: Size of LMDB's table of 126 readers, its default.
_LOCK_BYTES = 8192
_NO_READER = 1 << 64
#: `log` has the log in format 1, and the parts of large values since format 4. Raftq 0.1 looks for all three before it
#: says that the format is too new for it.
_TABLES = (b"log", b"meta", b"tables")


class Database:
    def __init__(self, folder: Path, *, map_bytes: int | None = None, read_only: bool = False) -> None:
        """`read_only`: nothing in the folder changes, and no process may write there. Raises StorageError."""
        self.folder = folder
        self._map_bytes, self._read_only = map_bytes or largest_map_bytes(), read_only
        #: A disk may be larger than such a map. The node must then refuse messages before the map is full.
        self._is_map_reduced = map_bytes is None and self._map_bytes < MAP_BYTES_MAX
        try:
            if not read_only:
                create_folder(folder)
            self._open()
        except (OSError, lmdb.Error) as exc:
            raise open_failure(folder, exc) from exc

    def _open(self) -> None:
        if not self._read_only:
            _allocate_lock_file(self.folder / LOCK)
        self._lmdb = lmdb.open(
            str(self.folder),
            map_size=self._map_bytes,
            max_dbs=len(_TABLES),
            max_spare_txns=1,
            mode=0o600,
            readonly=self._read_only,
            lock=not self._read_only,
            lib_version=0,  # layout version of a new file: the one that `pages` reads
        )
        try:
            self._lmdb.reader_check()
            self._page_bytes = self._lmdb.stat()["psize"]
            self._check_size()
            self._open_tables()
            self.records = Records(self.tables, self.old_log, self._page_bytes)
            self._free_pages = FreePages(self.folder / DATA, self._page_bytes)
            self._count_free_pages()
            self._after_open()
        except BaseException:
            self._lmdb.close()
            raise

    def _after_open(self) -> None:
        """Open what else belongs to the data."""

    def close(self) -> None:
        """Close all readers first, and end what writes."""
        self._lmdb.close()

    def _check_size(self) -> None:
        """Check a file that ends before the last allocated page.

        LMDB reads through a memory map: reading a used page beyond the end of the file would end the process with
        SIGBUS.
        """
        allocated = (self._lmdb.info()["last_pgno"] + 1) * self._page_bytes
        if self._file().st_size < allocated:
            check_reachable(self.folder / DATA, self._page_bytes)

    def _open_tables(self) -> None:
        """Open the three tables, or create them and the format version in one transaction."""
        with self._lmdb.begin() as txn:
            existing = set(self._lmdb.dbs(txn))
        if (existing and existing != set(_TABLES)) or self._lmdb.stat()["entries"] != len(existing):
            raise EnvironmentDamaged(f"{self.folder}: contains data that raftq did not write")
        if self._read_only:
            if not existing:
                raise EnvironmentDamaged(f"{self.folder}: has no format version")
            self.old_log, self.meta_table, self.tables = (self._lmdb.open_db(name, create=False) for name in _TABLES)
            self._check_format()
            return
        with self._lmdb.begin(write=True) as txn:  # handles opened in a read transaction would be lost
            self.old_log, self.meta_table, self.tables = (
                self._lmdb.open_db(name, txn, create=not existing) for name in _TABLES
            )
            if not existing:
                txn.put(b"format", add_checksum(b"format", u64(FORMAT_VERSION)), db=self.meta_table)
        self._check_format()

    def _check_format(self) -> None:
        stored = self.value("format")
        if stored is None:
            raise EnvironmentDamaged(f"{self.folder}: has no format version")
        self.format = from_u64(stored)
        if self.format > FORMAT_VERSION:
            raise EnvironmentDamaged(
                f"{self.folder}: has format {self.format}, but this raftq supports only {FORMAT_VERSION}: "
                "use a newer raftq"
            )

    def begin_read(self) -> Transaction:
        """Begin a read transaction on `tables`. Keep it short or renew it: it stops LMDB from reusing pages."""
        with reading(str(self.folder)):
            return self._lmdb.begin(self.tables)

    def begin_write(self) -> Transaction:
        """Begin a write transaction. Commit it in the same thread."""
        return self._lmdb.begin(write=True)

    def tables_reader(self) -> TablesReader:
        return TablesReader(self.begin_read, self.records)

    def value(self, name: str) -> bytes | None:
        with self.begin_read() as txn:
            return self.value_in(txn, name)

    def value_in(self, txn: Transaction, name: str) -> bytes | None:
        """Return the named value as `txn` sees it."""
        key = name.encode()
        with reading(f"table 'meta' at {name!r}"):
            stored = txn.get(key, db=self.meta_table)
            if stored is None and key in neighbours("meta", txn.cursor(self.meta_table), key):
                raise out_of_order("meta", key)
        return None if stored is None else verify_checksum("meta", key, stored)

    def applied(self, txn: Transaction | None = None) -> int:
        """Return the index of the last entry that `tables` includes, as `txn` sees it."""
        stored = self.value("applied") if txn is None else self.value_in(txn, "applied")
        return APPLIED_FIRST if stored is None else from_u64(stored)

    def tables_bytes(self) -> int:
        """Return the size of the pages with the state machine's records."""
        with reading("table 'tables'"), self.begin_read() as txn:
            return self._page_bytes * sum(_pages(**txn.stat(table)) for table in (self.old_log, self.tables))

    def disk_bytes(self) -> int:
        """Return the size of the file system, or that of a reduced map if it is smaller."""
        stat = os.statvfs(self.folder)
        size = stat.f_blocks * stat.f_frsize
        return min(size, self._map_bytes) if self._is_map_reduced else size

    def free_bytes(self) -> int:
        """Return the free bytes of the file system for this user, or those of a reduced map if they are fewer."""
        stat = os.statvfs(self.folder)
        free = stat.f_bavail * stat.f_frsize
        return min(free, max(self._map_bytes - self._file_bytes(), 0)) if self._is_map_reduced else free

    @property
    def reusable_bytes(self) -> int:
        """The space of free pages in the file, which new records can use, as of the last checkpoint."""
        return self._free_pages.reusable_bytes

    def bytes_to_reclaim(self, reserve_bytes: int) -> int:
        """Return how much disk is wanted, if more checkpoints can get it from free pages.

        A node that gets a snapshot needs disk for the file and for the new tables. Below four reserves, operators are
        alerted."""
        if not reserve_bytes or self._free_pages.is_settled:
            return 0
        return max(4 * reserve_bytes + 2 * self._free_pages.used_bytes - self.free_bytes(), 0)

    def reclaim(self, reserve_bytes: int) -> None:
        """Count the free pages, and give some back. Call this only in the thread that writes the tables."""
        with suppress(OSError):  # without a descriptor for the file, the last count stays
            self._count_free_pages()
        if wanted := self.bytes_to_reclaim(reserve_bytes):
            self._free_pages.reclaim(wanted, self._oldest_reader())

    def _count_free_pages(self) -> None:
        with reading("the free pages"), self.begin_read() as txn:
            used = sum(_pages(**txn.stat(table)) for table in (self.old_log, self.meta_table, self.tables))
        self._free_pages.count(used + _pages(**self._lmdb.stat()), self._oldest_reader())

    def _oldest_reader(self) -> int:
        """Return the oldest transaction that a reader has open."""
        readers = [line.split() for line in self._lmdb.readers().splitlines()[1:]]
        return min([int(txn) for _pid, _thread, txn in readers if txn != "-"], default=_NO_READER)

    def used_bytes(self) -> int:
        """Return the bytes used on disk, free pages included: the file never shrinks, but LMDB reuses its pages."""
        return self._file_bytes()

    def _file_bytes(self) -> int:
        return self._file().st_blocks * 512

    def _file(self) -> os.stat_result:
        return (self.folder / DATA).stat()


def _pages(*, branch_pages: int, leaf_pages: int, overflow_pages: int, **_other: int) -> int:
    return branch_pages + leaf_pages + overflow_pages


def _allocate_lock_file(file: Path) -> None:
    """Allocate the file that LMDB writes through a memory map. On a full disk, that write would end the process with
    SIGBUS.

    Raises OSError.
    """
    with open(os.open(file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600), "r+b") as lock:  # noqa: PTH123
        if os.fstat(lock.fileno()).st_blocks * 512 < _LOCK_BYTES:
            lock.write(bytes(_LOCK_BYTES))
