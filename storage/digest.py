"""Computes a digest (hash) of the state machine's tables. Nodes with equal tables have equal digests.

Snapshots contain the tables in the same serialized form that is hashed here (`pack_chunks`). Hashing uses its own read
transaction, may run in a thread, and changes nothing.
"""

import struct
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

from xxhash import xxh3_64_digest, xxh3_128

from raftq.storage.checksums import checksum_error, verify_checksum
from raftq.storage.database import Database
from raftq.storage.errors import EnvironmentDamaged, reading
from raftq.storage.missing_key_check import BEFORE_ALL, neighbours, out_of_order

if TYPE_CHECKING:
    from raftq.storage.records import Records
    from raftq.storage.tables_reader import Transaction

#: Length prefix of an item: the sizes of its key and value. Without it, ("ab", "c") and ("a", "bc") would hash the
#: same.
SIZES = struct.Struct("<II")

CHUNK_BYTES = 256 * 1024
#: Maximum number of items in one step of a digest, so that small records take about as long as `CHUNK_BYTES` of large
#: ones.
_STEP_ITEMS = 256


class TablesState:
    """A point-in-time state of the tables, pinned by an open read transaction.

    Hash it or call `close` soon, from one thread at a time. Hashing verifies every checksum, and looks up every key.
    """

    def __init__(self, database: Database) -> None:
        with reading("table 'tables'"):
            self._records = database.records
            self._txn = database.begin_read()
            #: Index of the last log entry that this state includes.
            self.applied = database.applied(self._txn)
        self._database = database
        self._hashed = xxh3_128()
        self._chunks = pack_chunks(self._records, self._txn, items_max=_STEP_ITEMS, look_up=True)

    def digest(self) -> str:
        """Return the hexadecimal digest of all keys and values in key order, and close the read transaction."""
        with self._txn:
            while (result := self.step()) is None:
                pass
        return result

    def step(self, chunks: int = 1) -> str | None:
        """Hash the next `chunks` chunks. Return the digest after the last one, else None. Raises EnvironmentDamaged."""
        for _ in range(chunks):
            chunk = next(self._chunks, None)
            if chunk is None:
                self._verify_metadata()
                return self._hashed.hexdigest()
            self._hashed.update(chunk[1])
        return None

    def _verify_metadata(self) -> None:
        """Verify the checksums of the table `meta`, which differs between nodes and is not hashed."""
        with reading("table 'meta'"):
            for key, stored in self._txn.cursor(self._database.meta_table):
                verify_checksum("meta", key, stored)

    def close(self) -> None:
        """Close the read transaction."""
        self._txn.abort()


def digest(database: Database) -> tuple[int, str]:
    """Return (index of the last applied entry, digest of the tables)."""
    state = TablesState(database)
    return state.applied, state.digest()


def pack_chunks(
    records: Records,
    txn: Transaction,
    first: bytes = b"",
    chunk_bytes: int = CHUNK_BYTES,
    *,
    items_max: int = sys.maxsize,
    look_up: bool = False,
) -> Iterator[tuple[int, bytes]]:
    """Serialize all items from the key `first` on, in key order. Yield (number of items, chunk), where a chunk has each
    item's sizes, key and value.

    A chunk has about `chunk_bytes`, or one larger item, and at most `items_max` items. With `look_up`, each key is also
    searched from the root of the tree, because a scan does not use the keys in branch pages. Raises EnvironmentDamaged.
    """
    parts: list[bytes] = []
    size = count = 0
    previous = BEFORE_ALL
    pack = SIZES.pack
    checksum = xxh3_64_digest
    with reading("table 'tables'"):
        cursor = txn.cursor()
        neighbours("tables", cursor, first, records.split_checker(txn))
        cursor.set_range(first)
        for key, record in cursor:
            stored = record or records.join_parts(txn, key)
            item = key + stored[:-8]
            if checksum(item) != stored[-8:]:
                raise checksum_error("tables", key)
            if key <= previous:
                raise out_of_order("tables", key)
            if look_up and txn.get(key) != record:
                raise EnvironmentDamaged(f"table 'tables' is damaged: a search does not find the key {key.hex()}")
            previous = key
            count += 1
            parts += (pack(len(key), len(stored) - 8), item)
            size += len(item)
            if size >= chunk_bytes or count % items_max == 0:
                yield len(parts) // 2, b"".join(parts)
                parts.clear()
                size = 0
        if not first and count != (stored_count := txn.stat()["entries"]):
            raise EnvironmentDamaged(f"table 'tables' is damaged: it has {count} records instead of {stored_count}")
    if parts:
        yield len(parts) // 2, b"".join(parts)


def unpack_chunk(chunk: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the (key, value) items of a chunk of `pack_chunks`."""
    offset = 0
    while offset < len(chunk):
        key_bytes, value_bytes = SIZES.unpack_from(chunk, offset)
        middle = offset + SIZES.size + key_bytes
        key = chunk[middle - key_bytes : middle]
        offset = middle + value_bytes
        yield key, chunk[middle:offset]


def first_key(chunk: bytes) -> bytes:
    """Return the key of the first item in a chunk."""
    key_bytes, _value_bytes = SIZES.unpack_from(chunk)
    return chunk[SIZES.size : SIZES.size + key_bytes]
