"""Reads a few small tables of a backup while the backup is verified, without loading it."""

from collections.abc import Callable

from raftq.storage import digest

#: Takes the key of a record without the prefix of its table, and its value.
type OnRecord = Callable[[bytes, bytes], None]


class TableScan:
    """Unpacks only the chunks that can contain the added tables."""

    def __init__(self) -> None:
        self._tables: dict[bytes, OnRecord] = {}
        #: A chunk is read when the next one arrives, whose first key shows where the chunk ends.
        self._previous = b""

    def add_table(self, table: bytes, on_record: OnRecord) -> None:
        self._tables[table] = on_record

    def on_chunk(self, chunk: bytes) -> None:
        self._read(self._previous, digest.first_key(chunk) if chunk else b"\xff")
        self._previous = chunk

    def finish(self) -> None:
        """Call this after the last chunk."""
        self.on_chunk(b"")

    def _read(self, chunk: bytes, next_key: bytes) -> None:
        if not chunk or not any(digest.first_key(chunk)[:1] <= table <= next_key for table in self._tables):
            return

        for key, value in digest.unpack_chunk(chunk):
            if on_record := self._tables.get(key[:1]):
                on_record(key[1:], value)
