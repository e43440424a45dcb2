"""A long-lived reader of the state machine's tables in LMDB, which verifies checksums.

It owns one read transaction and one cursor, and never writes. Renew it after each LMDB commit, because an old read
transaction stops LMDB from reusing pages. The values that it returns are verified copies, so they outlive the
transaction.

Invariant: it reports that a key or a key range has no record only after it has verified the records on both sides,
because a record with a corrupt key would otherwise just seem to be absent.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

import lmdb
from xxhash import xxh3_64_digest

from raftq.storage.checksums import LARGE_BYTES, checksum_error, verify_checksum
from raftq.storage.errors import read_failure
from raftq.storage.missing_key_check import AFTER_ALL, neighbours, out_of_order

if TYPE_CHECKING:
    from raftq.storage.records import Records

    Transaction = lmdb.Transaction[bytes]
    Cursor = lmdb.Cursor[bytes]

#: Maximum number of cached pairs of adjacent keys whose checksums were verified. Such a pair proves that no key lies
#: between the two. A small cache suffices, because most misses and seeks fall between the same few records.
_PAIRS_MAX: Final = 256


class TablesReader:
    """Reads one committed state of the tables. Use it from one thread at a time."""

    __slots__ = (
        "_afters",
        "_befores",
        "_begin_read",
        "_cursor",
        "_get",
        "_is_split",
        "_next_low",
        "_records",
        "_txn",
        "on_read",
    )

    def __init__(self, begin_read: Callable[[], Transaction], records: Records) -> None:
        self._begin_read = begin_read
        self._records = records
        #: Called after each access to LMDB, which may have waited for the disk. It must not use the tables.
        self.on_read: Callable[[], None] = lambda: None
        self._begin()

    def _begin(self) -> None:
        self._txn = self._begin_read()
        self._get = self._txn.get
        self._cursor = self._txn.cursor()
        self._is_split = self._records.split_checker(self._txn)
        #: The key at the cursor plus a zero byte, which is the lowest possible key after it. A seek to exactly this key
        #: only has to advance the cursor. None if the cursor is not at a record whose checksum was verified.
        self._next_low: bytes | None = None
        self._clear_pairs()

    def _clear_pairs(self) -> None:
        #: Sorted cache of adjacent keys whose checksums were verified: no key exists between `_befores[i]` and
        #: `_afters[i]`. The last pair is a sentinel that encloses no key, so that every bisection finds a pair.
        self._befores = [AFTER_ALL]
        self._afters = [AFTER_ALL]

    def renew(self) -> None:
        """Switch to a new read transaction, which sees the latest LMDB commit."""
        self._txn.abort()
        self._begin()

    def close(self) -> None:
        self._txn.abort()

    def get(self, key: bytes) -> bytes | None:
        at = bisect_left(self._afters, key)
        if self._befores[at] < key < self._afters[at]:
            return None
        try:
            stored = self._get(key)
            if stored == b"":
                stored = self._records.join_parts(self._txn, key)
        except lmdb.Error as exc:
            raise read_failure(f"table 'tables' at key {key.hex()}", exc) from exc
        self.on_read()
        if stored is None:
            if self._verify_pair(key)[1] == key:
                raise out_of_order("tables", key)
            return None
        if len(stored) > LARGE_BYTES:
            return verify_checksum("tables", key, stored)
        value = stored[:-8]
        if xxh3_64_digest(key + value) != stored[-8:]:
            raise checksum_error("tables", key)
        return value

    def first(self, low: bytes, high: bytes) -> bytes | None:
        """Return the first key with low <= key < high."""
        at = bisect_left(self._afters, low)
        key = self._afters[at] if self._befores[at] < low else self._seek(low)
        return key if key < high else None

    def _seek(self, low: bytes) -> bytes:
        """Return the first key at or after `low`, or AFTER_ALL if there is none.

        Fast path: if a scan continues right after the previous result, that record is already verified. So only the
        next record's checksum is checked, instead of the records on both sides of `low`.
        """
        cursor = self._cursor
        try:
            if low == self._next_low and cursor.next():
                key, stored = cursor.item()
                if key >= low and xxh3_64_digest(key + stored[:-8]) == stored[-8:]:
                    self._next_low = key + b"\0"
                    self.on_read()
                    return key
            key = self._verify_pair(low)[1]
            if cursor.set_range(low):
                self._next_low = key + b"\0"
        except lmdb.Error as exc:
            raise read_failure(f"table 'tables' from key {low.hex()}", exc) from exc
        return key

    def last(self, low: bytes, high: bytes) -> bytes | None:
        """Return the last key with low <= key < high."""
        key = self._befores[bisect_left(self._afters, high)]
        if key >= high:
            key = self._verify_pair(high)[0]
        return key if key and key >= low else None

    def _verify_pair(self, key: bytes) -> tuple[bytes, bytes]:
        """Return the adjacent keys with before < key <= after, having verified their checksums, and cache the pair."""
        self._next_low = None
        try:
            pair = before, after = neighbours("tables", self._cursor, key, self._is_split)
        except lmdb.Error as exc:
            raise read_failure(f"table 'tables' around key {key.hex()}", exc) from exc
        self.on_read()
        if len(self._afters) > _PAIRS_MAX:
            self._clear_pairs()
        at = bisect_left(self._afters, after)
        self._befores.insert(at, before)
        self._afters.insert(at, after)
        return pair

    def scan(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the (key, value) pairs with low <= key < high, in key order.

        Each is found by a new seek from the last key.
        """
        while (key := self.last(low, high) if reverse else self.first(low, high)) is not None:
            yield key, self.get(key)  # type: ignore[misc]
            if reverse:
                high = key
            else:
                low = key + b"\0"
