"""Writes data folders without a node, and reads them."""

from collections.abc import Iterable
from pathlib import Path

from raftq.storage import checkpoint
from raftq.storage.checkpoint import Checkpoint
from raftq.storage.database import Database, u64
from raftq.storage.environment import Environment
from raftq.storage.log import Log
from raftq.storage.log_format import Record

Items = Iterable[tuple[bytes, bytes | None]]


class SmallSegments(Environment):
    """A data folder whose log has segments of this size."""

    segment_bytes = 4096

    def _new_log(self, folder: Path, seed: int) -> Log:
        return Log(folder, seed, segment_bytes=self.segment_bytes)


def append(environment: Environment, *entries: tuple[int, int, bytes], **named: bytes) -> None:
    """Write (index, term, command) and named values to the log."""
    first = entries[0][0] if entries else environment.log.last + 1
    environment.log.append(Record(first, [(term, command) for _index, term, command in entries], named))


def content(database: Database) -> dict[bytes, bytes]:
    """Return all records of the tables."""
    with database.begin_read() as txn:
        return {key: (stored or database.records.join_parts(txn, key))[:-8] for key, stored in txn.cursor()}


def save(database: Database, tables: Items = (), *, applied: int | None = None, **values: bytes) -> None:
    """Write a checkpoint."""
    if applied is not None:
        values["applied"] = u64(applied)
    checkpoint.write(database, Checkpoint(values, dict(tables)))
