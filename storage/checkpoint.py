"""Checkpoints: changes of the state machine's tables that become durable together, with the index that they belong to.

LMDB blocks the next writer forever if a transaction begins in one thread and is committed in another.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from raftq.storage import log_format
from raftq.storage.checksums import add_checksum
from raftq.storage.database import Database

if TYPE_CHECKING:
    from raftq.storage.tables_reader import Transaction


class Checkpoint(msgspec.Struct):
    #: Values of the table `meta`.
    values: dict[str, bytes] = {}
    #: Changed keys of the tables. None deletes the key.
    tables: dict[bytes, bytes | None] = {}
    #: Segments of the log to delete after the commit.
    segments: list[Path] = []
    #: While less disk is free, free pages of the tables are given back to the file system. 0: they are kept.
    reserve_bytes: int = 0


def write(database: Database, checkpoint: Checkpoint) -> None:
    """Return when the checkpoint is on disk. Raises lmdb.Error, OSError and StorageError."""
    fill(database, checkpoint).commit()
    log_format.delete(checkpoint.segments)
    database.reclaim(checkpoint.reserve_bytes)


def fill(database: Database, checkpoint: Checkpoint) -> Transaction:
    """Begin a write transaction and fill it. Call its `commit` or `abort` in the same thread."""
    txn = database.begin_write()
    try:
        if checkpoint.values:
            named = [(key := name.encode(), add_checksum(key, value)) for name, value in checkpoint.values.items()]
            txn.cursor(database.meta_table).putmulti(named)
        database.records.change(txn, checkpoint.tables)
    except BaseException:
        txn.abort()
        raise
    return txn
