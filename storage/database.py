"""A node's LMDB database: the state machine's tables, and the metadata that must change atomically with them.

The LMDB table `tables` has the state machine's records, and `meta` has small named values such as the applied index.
Commits use LMDB's default sync. The memory map has its full size from the start, as a sparse file, and never grows.

Invariant: a value's checksum is verified whenever it is read. When a key is missing, the checksums of its neighbours
are verified. Corruption raises EnvironmentDamaged, and nothing is ever truncated, skipped or recreated to get past it.
"""

import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import lmdb

from raftq.storage.address_space import MAP_BYTES_MAX, largest_map_bytes
from raftq.storage.checksums import add_checksum, verify_checksum
from raftq.storage.errors import EnvironmentDamaged, UnknownFormat, open_failure, reading
from raftq.storage.free_pages import FreePages
from raftq.storage.fsync import create_folder
from raftq.storage.lmdb_page_check import check_reachable
from raftq.storage.missing_key_check import neighbours, out_of_order
from raftq.storage.records import Records
from raftq.storage.tables_reader import TablesReader

if TYPE_CHECKING:
    from raftq.storage.tables_reader import Transaction

#: Version of the on-disk format. A data folder with a newer version is refused, and one with an older version is
#: converted.
FORMAT_VERSION = 4

#: Integers on disk are big-endian u64, so that keys sort numerically.
_U64 = struct.Struct(">Q")
u64 = _U64.pack


def from_u64(data: bytes) -> int:
    """Decode a big-endian u64. Raises struct.error unless `data` has 8 bytes."""
    return int(_U64.unpack(data)[0])


#: The applied index before the first checkpoint.
APPLIED_FIRST = 1

DATA = "data.mdb"
LOCK = "lock.mdb"
#: Size of LMDB's lock file, with its default table of 126 readers.
_LOCK_BYTES = 8192
_NO_READER = 1 << 64
#: Names of the LMDB tables. `log` held the Raft log in on-disk format 1. Since format 4, it holds the page-sized pieces
#: into which large values are split. The names must stay, because raftq 0.1 looks for exactly these tables before it
#: gets to report that the format is too new.
_TABLES = (b"log", b"meta", b"tables")


class Database:
    def __init__(self, folder: Path, *, map_bytes: int | None = None, read_only: bool = False) -> None:
        """Open or create the database in `folder`.

        With `read_only`, nothing in the folder changes, and no other process may write there. Raises StorageError.
        """
        self.folder = folder
        self._map_bytes = map_bytes or largest_map_bytes()
        self._read_only = read_only
        #: True if LMDB's memory map is smaller than usual because the process lacks address space. The map limits the
        #: database's size and may then be smaller than the disk, so the node must refuse messages before the map is
        #: full.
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
            lib_version=0,  # LMDB file format for a new file: the one that `lmdb_page_check` can parse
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
        """Hook for subclasses: open the rest of the data folder, once LMDB is open."""

    def close(self) -> None:
        """Close LMDB. The caller must first close all readers and stop all writers."""
        self._lmdb.close()

    def _check_size(self) -> None:
        """Check for truncation if the file ends before LMDB's last allocated page.

        LMDB reads through a memory map, so reading a used page beyond the end of the file would kill the process with
        SIGBUS.
        """
        allocated = (self._lmdb.info()["last_pgno"] + 1) * self._page_bytes
        if self._file().st_size < allocated:
            check_reachable(self.folder / DATA, self._page_bytes)

    def _open_tables(self) -> None:
        """Open the three LMDB tables. In a new database, create them and the format version in one transaction."""
        with self._lmdb.begin() as txn:
            existing = set(self._lmdb.dbs(txn))
        if (existing and existing != set(_TABLES)) or self._lmdb.stat()["entries"] != len(existing):
            raise UnknownFormat(f"{self.folder}: contains data that raftq did not write")
        if self._read_only:
            if not existing:
                raise EnvironmentDamaged(f"{self.folder}: has no format version")
            self.old_log, self.meta_table, self.tables = (self._lmdb.open_db(name, create=False) for name in _TABLES)
            self._check_format()
            return
        with self._lmdb.begin(write=True) as txn:  # table handles opened in a read transaction would be lost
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
            raise UnknownFormat(
                f"{self.folder}: has format {self.format}, but this raftq supports only {FORMAT_VERSION}: "
                "use a newer raftq"
            )

    def begin_read(self) -> Transaction:
        """Begin a read transaction on `tables`.

        Keep it short or renew it, because it stops LMDB from reusing freed pages.
        """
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
        """Return the value `name` of the `meta` table as `txn` sees it, or None."""
        key = name.encode()
        with reading(f"table 'meta' at {name!r}"):
            stored = txn.get(key, db=self.meta_table)
            if stored is None and key in neighbours("meta", txn.cursor(self.meta_table), key):
                raise out_of_order("meta", key)
        return None if stored is None else verify_checksum("meta", key, stored)

    def applied(self, txn: Transaction | None = None) -> int:
        """Return the index of the last log entry that the tables include, as `txn` sees it."""
        stored = self.value("applied") if txn is None else self.value_in(txn, "applied")
        return APPLIED_FIRST if stored is None else from_u64(stored)

    def tables_bytes(self) -> int:
        """Return the size of the pages that hold the state machine's records."""
        with reading("table 'tables'"), self.begin_read() as txn:
            return self._page_bytes * sum(_pages(**txn.stat(table)) for table in (self.old_log, self.tables))

    def disk_bytes(self) -> int:
        """Return the capacity for data: the size of the file system.

        If a lack of address space forced a smaller LMDB memory map, the result is at most the size of that map.
        """
        stat = self._file_system()
        size = stat.f_blocks * stat.f_frsize
        return min(size, self._map_bytes) if self._is_map_reduced else size

    def free_bytes(self) -> int:
        """Return the file system's free bytes for this user.

        If a lack of address space forced a smaller LMDB memory map, the result is at most the room left in that map.
        """
        stat = self._file_system()
        free = stat.f_bavail * stat.f_frsize
        return min(free, max(self._map_bytes - self._file_bytes(), 0)) if self._is_map_reduced else free

    @property
    def reusable_bytes(self) -> int:
        """Bytes in free LMDB pages, which new records can use, as of the last checkpoint."""
        return self._free_pages.reusable_bytes

    @property
    def freed_bytes(self) -> int:
        """Running total of the bytes in the LMDB pages that checkpoints have freed. Only differences have a meaning."""
        return self._free_pages.freed_bytes

    def kept_bytes(self) -> int:
        """Return the bytes of freed pages that cannot be reused while a backup, snapshot or digest reads the tables."""
        return self._free_pages.kept_bytes(self._oldest_reader)

    def bytes_to_reclaim(self, reserve_bytes: int) -> int:
        """Return how many bytes of free LMDB pages to give back to the file system.

        Pages are given back after checkpoints. Return 0 if further checkpoints would release no more pages.
        """
        pages = self._free_pages
        if not reserve_bytes or (pages.is_settled and not pages.was_released(self._oldest_reader)):
            return 0
        return self.missing_bytes(reserve_bytes)

    def missing_bytes(self, reserve_bytes: int) -> int:
        """Return how far the free disk space is below its target.

        The target for free disk space is twice the size of the data (for a snapshot file, and the database loaded from
        it), plus four times `reserve_bytes`, which is the level of free space below which operators are alerted.
        """
        return max(4 * reserve_bytes + 2 * self._free_pages.used_bytes - self.free_bytes(), 0)

    def reclaim(self, reserve_bytes: int) -> None:
        """Count the free LMDB pages, and return some to the file system if disk space is low.

        Call this only in the thread that writes the tables.
        """
        with suppress(OSError):  # if the file cannot be opened, keep the previous count
            self._count_free_pages()
        if wanted := self.bytes_to_reclaim(reserve_bytes):
            self._free_pages.reclaim(wanted, self._oldest_reader())

    def _count_free_pages(self) -> None:
        with reading("the free pages"), self.begin_read() as txn:
            used = sum(_pages(**txn.stat(table)) for table in (self.old_log, self.meta_table, self.tables))
        self._free_pages.count(used + _pages(**self._lmdb.stat()), self._oldest_reader())

    def _oldest_reader(self) -> int:
        """Return the id of the oldest LMDB transaction that a reader has open."""
        readers = [line.split() for line in self._lmdb.readers().splitlines()[1:]]
        return min([int(txn) for _pid, _thread, txn in readers if txn != "-"], default=_NO_READER)

    def used_bytes(self) -> int:
        """Return the bytes used on disk, including free pages. The file never shrinks, but LMDB reuses its pages."""
        return self._file_bytes()

    def _file_system(self) -> os.statvfs_result:
        return os.statvfs(self.folder)

    def _file_bytes(self) -> int:
        return self._file().st_blocks * 512

    def _file(self) -> os.stat_result:
        return (self.folder / DATA).stat()


def _pages(*, branch_pages: int, leaf_pages: int, overflow_pages: int, **_other: int) -> int:
    return branch_pages + leaf_pages + overflow_pages


def _allocate_lock_file(file: Path) -> None:
    """Allocate disk space for LMDB's lock file. LMDB writes it through a memory map, which on a full disk would kill
    the process with SIGBUS.

    Raises OSError.
    """
    with open(os.open(file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600), "r+b") as lock:  # noqa: PTH123
        if os.fstat(lock.fileno()).st_blocks * 512 < _LOCK_BYTES:
            lock.write(bytes(_LOCK_BYTES))
