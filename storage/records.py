"""Writes the state machine's records to LMDB, each with its checksum, and splits large values into page-sized parts.

For a value larger than a page, LMDB needs consecutive free pages, and searches its whole free list for them. A part
fits into any free page. The record of a split value is empty, and its parts are in a separate table.

Invariant: a record and its parts change in the same transaction.
"""

import struct
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final

from raftq.storage.checksums import CHECKSUM_BYTES, add_checksum, digest
from raftq.storage.lmdb_page_check import HEADER_BYTES

if TYPE_CHECKING:
    import lmdb
    from lmdb import _Database

    Transaction = lmdb.Transaction[bytes]

#: A large value is split into page-sized parts. The key of each part is the record's key followed by the part's number
#: in this format.
_NUMBER: Final = struct.Struct(">I")
#: Longest key whose value can be split into parts. An LMDB key has at most 511 bytes, and the key of a part is the
#: record's key followed by the part's number.
_KEY_BYTES_MAX: Final = 511 - _NUMBER.size


class Records:
    def __init__(self, records: _Database, parts: _Database, page_bytes: int) -> None:
        self._records = records
        self._parts = parts
        self._part_bytes = page_bytes - HEADER_BYTES

    def join_parts(self, txn: Transaction, key: bytes) -> bytes:
        """Reassemble a split value from its parts, and return it with its checksum.

        If a part is missing, the checksum will not match.
        """
        parts: list[bytes] = []
        while (part := txn.get(key + _NUMBER.pack(len(parts)), db=self._parts)) is not None:
            parts.append(part)
        return b"".join(parts)

    def split_checker(self, txn: Transaction) -> Callable[[bytes], bool]:
        """Return a function that says whether a key's value is split into parts, without copying any part."""
        return lambda key: len(key) <= _KEY_BYTES_MAX and txn.cursor(self._parts).set_key(key + _NUMBER.pack(0))

    def add(self, txn: Transaction, items: Iterable[tuple[bytes, bytes]], *, append: bool = False) -> None:
        """Write records, sorted by key, and split large values into page-sized parts.

        The parts of any previous value under these keys must already be deleted. With `append`, the keys must sort
        after all existing keys.
        """
        large: list[tuple[bytes, bytes]] = []

        def records() -> Iterator[tuple[bytes, bytes]]:
            bytes_max = self._part_bytes - CHECKSUM_BYTES
            for key, value in items:
                if len(value) > bytes_max and len(key) <= _KEY_BYTES_MAX:
                    large.append((key, value))
                    yield key, b""
                else:
                    yield key, value + digest(key, value)

        txn.cursor(self._records).putmulti(records(), append=append)
        cursor = txn.cursor(self._parts)
        for key, value in large:
            cursor.putmulti(self._split(key, add_checksum(key, value)))

    def change(self, txn: Transaction, changes: Mapping[bytes, bytes | None]) -> None:
        """Write the changed records. None deletes the key."""
        keys = sorted(changes)
        self._delete_all_parts(txn, keys)
        written = [(key, value) for key in keys if (value := changes[key]) is not None]
        self.add(txn, written)
        if len(written) < len(keys):
            for key, value in changes.items():
                if value is None:
                    txn.delete(key, b"", self._records)

    def _delete_all_parts(self, txn: Transaction, keys: list[bytes]) -> None:
        """Delete the parts of these sorted keys. Few keys have any, so each seek skips the keys up to the next part."""
        cursor = txn.cursor(self._parts)
        at = 0
        while at < len(keys) and cursor.set_range(keys[at]):
            part_key = cursor.key()
            if part_key.startswith(keys[at]):
                self._delete_parts(txn, keys[at])
                at += 1
            else:
                at = bisect_left(keys, part_key, at + 1, key=lambda key: key + _NUMBER.pack(0))

    def _split(self, key: bytes, stored: bytes) -> Iterator[tuple[bytes, bytes]]:
        for number, start in enumerate(range(0, len(stored), self._part_bytes)):
            yield key + _NUMBER.pack(number), stored[start : start + self._part_bytes]

    def _delete_parts(self, txn: Transaction, key: bytes) -> None:
        if len(key) <= _KEY_BYTES_MAX:
            number = 0
            while txn.delete(key + _NUMBER.pack(number), db=self._parts):
                number += 1
