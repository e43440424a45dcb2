"""Reads and migrates data folders of format 1 (raftq 0.1), which stored the Raft log in an LMDB table."""

from typing import Final

from raftq.storage.checksums import add_checksum, verify_checksum
from raftq.storage.database import FORMAT_VERSION, Database, from_u64, u64
from raftq.storage.errors import EnvironmentDamaged, StorageFull, reading
from raftq.storage.log import SEGMENT_BYTES, Log
from raftq.storage.log_format import Record
from raftq.storage.missing_key_check import AFTER_ALL, BEFORE_ALL, neighbours

#: Metadata values that format 1 stored in LMDB, and that later formats store in the log.
_MOVED: Final = ("term", "vote", "roster", "identity", "fenced")
#: Size of one record of the migrated log, unless a single entry is larger.
_RECORD_BYTES: Final = 1 << 20


class Format1Log:
    """Reads a format 1 log from LMDB, with the same interface as `LogReader`."""

    damage: Final = None
    torn: Final = None

    def __init__(self, database: Database) -> None:
        """Read the log's metadata and bounds. Raises StorageError."""
        self._database = database
        with database.begin_read() as txn, reading("table 'log'"):
            self.named = {name: value for name in _MOVED if (value := database.value_in(txn, name)) is not None}
            cursor = txn.cursor(database.old_log)
            first = neighbours("log", cursor, BEFORE_ALL)[1]
            last = neighbours("log", cursor, AFTER_ALL)[0]
            if last:
                self.first = from_u64(first)
                self.last = from_u64(last)
            else:
                self.first = 1
                self.last = 0
            self.committed = min(database.applied(txn), self.last)

    def entries(self, first: int, bytes_max: int, count_max: int) -> list[tuple[bytes, int, int]]:
        """Return (command, index, term) of the entries from index `first` on, within both limits, but at least one."""
        entries: list[tuple[bytes, int, int]] = []
        with self._database.begin_read() as txn, reading("table 'log'"):
            for index in range(first, min(first + count_max, self.last + 1)):
                stored = txn.get(key := u64(index), db=self._database.old_log)
                if stored is None:
                    raise EnvironmentDamaged(f"table 'log' is damaged: entry {index} is missing")
                value = verify_checksum("log", key, stored)
                bytes_max -= len(value)
                if bytes_max < 0 and entries:
                    break
                entries.append((value[8:], index, from_u64(value[:8])))
        return entries


def copy_log(database: Database, old: Format1Log, log: Log) -> None:
    """Copy the entries and the metadata of the old log to the empty new `log`. Raises OSError and StorageError."""
    with database.begin_read() as txn:
        stat = txn.stat(database.old_log)
    pages = stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]
    needed = pages * stat["psize"] + SEGMENT_BYTES
    free = database.free_bytes()
    if free < needed:
        raise StorageFull(
            f"{database.folder}: converting the data to this version needs {-(-needed >> 20)} MiB of free disk "
            f"space, but only {free >> 20} MiB are free: free some space"
        )
    log.append(Record(old.first, [], old.named))
    index = old.first
    while index <= old.last:
        entries = old.entries(index, _RECORD_BYTES, old.last)
        log.append(Record(index, [(term, command) for command, _index, term in entries]))
        index += len(entries)
    log.append(Record(index, [], {}, old.committed))


def finish(database: Database, names: dict[str, bytes]) -> None:
    """Complete the migration in one LMDB transaction: drop the old log, set the current format version, and store
    `names`, the `meta` values that identify the new log (its number and checksum seed).
    """
    with database.begin_write() as txn:
        stored = txn.get(u64(database.applied(txn)), db=database.old_log)
        if stored is not None:
            names = {**names, "applied_term": stored[:8]}
        for name in _MOVED:
            txn.delete(name.encode(), db=database.meta_table)
        for name, value in {**names, "format": u64(FORMAT_VERSION)}.items():
            txn.put(name.encode(), add_checksum(name.encode(), value), db=database.meta_table)
        txn.drop(database.old_log, delete=False)
