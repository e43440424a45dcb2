"""Writes a checkpoint: one LMDB transaction with the changes to the state machine's tables and their applied index.

A write transaction must begin and commit in the same thread. Otherwise LMDB blocks the next writer forever.
"""

from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from raftq.storage import log_format
from raftq.storage.checksums import add_checksum
from raftq.storage.database import Database

if TYPE_CHECKING:
    from raftq.storage.tables_reader import Transaction


class Checkpoint(msgspec.Struct):
    #: Values to write to the `meta` table, by name.
    values: dict[str, bytes] = {}
    #: Changed records of the state machine's tables. None deletes the key.
    tables: dict[bytes, bytes | None] = {}
    #: Log segments to delete after the LMDB commit.
    segments: list[Path] = []
    #: The disk space that the node tries to keep free (the setting `disk_reserve_bytes`). When free space gets close to
    #: it, unused LMDB pages are returned to the file system after the commit. 0 turns that off.
    reserve_bytes: int = 0


def write(database: Database, checkpoint: Checkpoint) -> None:
    """Write the checkpoint, and return when it is on disk. Raises lmdb.Error, OSError and StorageError."""
    fill(database, checkpoint).commit()
    log_format.delete(checkpoint.segments)
    database.reclaim(checkpoint.reserve_bytes)


def fill(database: Database, checkpoint: Checkpoint) -> Transaction:
    """Begin a write transaction and put the checkpoint into it. Call its `commit` or `abort` in the same thread."""
    txn = database.begin_write()
    try:
        if checkpoint.values:
            named = []
            for name, value in checkpoint.values.items():
                key = name.encode()
                named.append((key, add_checksum(key, value)))
            txn.cursor(database.meta_table).putmulti(named)
        database.records.change(txn, checkpoint.tables)
    except BaseException:
        txn.abort()
        raise
    return txn
