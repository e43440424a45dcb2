"""Reads everything in a data folder, to find corruption that ordinary reads can miss.

A checksum finds a changed value. A corrupt key or B-tree branch can also make a record unreachable, and a lookup cannot
tell that from a record that never existed. So this check also verifies the order of the keys, looks up each key, and
compares the number of values with LMDB's own count. It writes nothing.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from raftq.storage.checksums import verify_checksum
from raftq.storage.environment import Environment
from raftq.storage.errors import EnvironmentDamaged, reading

if TYPE_CHECKING:
    from raftq.storage.tables_reader import Cursor


def verify(environment: Environment) -> int:
    """Verify all LMDB tables and the log, and return the total number of values and log entries.

    Raises EnvironmentDamaged.
    """
    count = 0
    with environment.begin_read() as txn:
        for name, table in (("meta", environment.meta_table), ("tables", environment.tables)):
            with reading(f"table {name!r}"):
                found = _check_table(
                    name, txn.cursor(table), txn.cursor(table), partial(environment.records.join_parts, txn)
                )
                stated = txn.stat(table)["entries"]
            if found != stated:
                raise EnvironmentDamaged(f"table {name!r} is damaged: it has {found} values of {stated}")
            count += found
    return count + len(read_log(environment))


def read_log(environment: Environment) -> list[tuple[bytes, int, int]]:
    """Return (command, index, term) of all entries in the Raft log."""
    log = environment.log
    entries: list[tuple[bytes, int, int]] = []
    while log.first + len(entries) <= log.last:
        entries += log.entries(log.first + len(entries), 1 << 30, 1 << 30)
    return entries


def _check_table(name: str, scan_cursor: Cursor, lookup_cursor: Cursor, joined: Callable[[bytes], bytes]) -> int:
    count = 0
    previous = b""
    for key, stored in scan_cursor:
        verify_checksum(name, key, stored or joined(key))
        if key <= previous or not lookup_cursor.set_key(key):
            raise EnvironmentDamaged(f"table {name!r} is damaged: key {key.hex()} is not in its place")
        previous = key
        count += 1
    return count
