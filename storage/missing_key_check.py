"""Verifies that a key is really absent from an LMDB table, and not hidden by corruption.

A record's checksum covers its key, but a lookup that misses reads no checksum, so a record with a corrupt key would
seem not to exist. Two adjacent records that are intact and in order prove that no record belongs between them.

Corruption that removes records from a page, such as a lower count in the page header, leaves intact neighbours. Only a
scan of the whole table detects that, by the number of records (`digest.pack_chunks`).
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftq.storage.checksums import checksum_error, verify_checksum
from raftq.storage.errors import EnvironmentDamaged

if TYPE_CHECKING:
    import lmdb

#: Sentinels for a missing neighbour, which sort before and after all keys. An LMDB key has 1 to 511 bytes.
BEFORE_ALL: Final = b""
AFTER_ALL: Final = b"\xff" * 512


def neighbours(
    table: str, cursor: lmdb.Cursor[bytes], key: bytes, is_split: Callable[[bytes], bool] = lambda _key: False
) -> tuple[bytes, bytes]:
    """Return the two adjacent keys of the table with before < key <= after, having verified that neither is corrupt.

    Normally a record's checksum verifies its key. But a large value is split into pieces in another table (`is_split`
    tells whether a key has such pieces), and may have megabytes, so it is not read. Its key is verified by finding
    pieces under the same key. That would miss a key that was corrupted into the key of another split value. The table
    then has that key twice, so the order of the next record on the side away from `key` is checked too.

    Raises EnvironmentDamaged and lmdb.Error.
    """
    before = BEFORE_ALL
    after = AFTER_ALL
    if cursor.set_range(key):
        after, stored = cursor.item()
        if stored:
            verify_checksum(table, after, stored)
        elif not is_split(after) or (cursor.next() and cursor.key() <= after):
            raise checksum_error(table, after)
        else:
            cursor.set_range(key)
        if after < key:
            raise out_of_order(table, key)
        found = cursor.prev()
    else:
        found = cursor.last()
    if found:
        before, stored = cursor.item()
        if stored:
            verify_checksum(table, before, stored)
        elif not is_split(before) or (cursor.prev() and cursor.key() >= before):
            raise checksum_error(table, before)
        if before >= key:
            raise out_of_order(table, key)
    return before, after


def out_of_order(table: str, key: bytes) -> EnvironmentDamaged:
    return EnvironmentDamaged(f"table {table!r} is damaged: the keys around {key.hex()} are out of order")
