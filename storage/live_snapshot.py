"""A snapshot that is served directly from LMDB, for a node whose disk has no room for a snapshot file.

Its bytes are generated from the tables each time they are read, and equal those of a snapshot file. An open read
transaction pins the tables, so LMDB cannot reuse the pages that are freed meanwhile: close the snapshot soon.
"""

from bisect import bisect_right
from collections.abc import Callable
from functools import lru_cache
from threading import Lock

from raftq.storage.database import Database
from raftq.storage.snapshot import SnapshotContent

#: Number of generated chunks of the snapshot to cache, enough for the chunks that one follower requests at about the
#: same time.
_CACHED_PARTS = 4


class LiveSnapshot:
    """A snapshot whose bytes are generated on demand. It is thread-safe."""

    def __init__(
        self,
        database: Database,
        cluster_id: str,
        *,
        on_chunk: Callable[[], None] = lambda: None,
        on_progress: Callable[[int], None] = lambda _bytes: None,
    ) -> None:
        """Read all tables once, to compute the size and the digest.

        `on_chunk` is called after each chunk, and may raise to cancel. `on_progress` gets the number of bytes read so
        far. Raises EnvironmentDamaged.
        """
        self._lock = Lock()
        self._closed = False
        #: For each part of the snapshot file (header, chunks of records, trailer): its byte offset, and the table key
        #: from which to regenerate it. The header and the trailer have the key None, and are kept in `_fixed_parts`
        #: instead.
        self._offsets: list[int] = []
        self._keys: list[bytes | None] = []
        self._fixed_parts: dict[int, bytes] = {}
        self.bytes = 0
        self._txn = database.begin_read()
        try:
            content = SnapshotContent(database, self._txn, cluster_id)
            for key, part in content.parts():
                if key is None:
                    self._fixed_parts[len(self._keys)] = part
                else:
                    on_chunk()
                self._offsets.append(self.bytes)
                self._keys.append(key)
                self.bytes += len(part)
                on_progress(self.bytes)
        except BaseException:
            self._txn.abort()
            raise
        self.head = content.head
        self._part = lru_cache(_CACHED_PARTS)(content.part)

    def read(self, offset: int, count: int) -> bytes:
        """Return `count` bytes of the snapshot at `offset`. Raises EnvironmentDamaged, and OSError after `close`."""
        slices = []
        with self._lock:
            if self._closed:
                raise OSError("the snapshot is closed")
            while count > 0 and offset < self.bytes:
                at = bisect_right(self._offsets, offset) - 1
                key = self._keys[at]
                part = self._fixed_parts[at] if key is None else self._part(key)
                start = offset - self._offsets[at]
                slices.append(part[start : start + count])
                offset += len(slices[-1])
                count -= len(slices[-1])
        return b"".join(slices)

    def close(self) -> None:
        with self._lock:
            self._closed = True
            self._part.cache_clear()
            self._txn.abort()
