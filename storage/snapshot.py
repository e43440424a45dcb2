"""Writes, verifies and loads snapshot files: the state machine's tables, cluster time and configuration at one log
index.

The file has a prelude with the format version, a head, the tables in chunks (`digest.pack_chunks`), and a trailer with
the number of items and their digest. Each part has a length and a checksum. The file holds key-value items, not LMDB
pages, and nothing specific to the node that wrote it: no log, term, vote or identity.

Invariants: a file appears under its final name only when it is complete and durable. No part of a file is used before
its checksum is verified, and no loaded database before its digest is verified.
"""

import os
import struct
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import lmdb
import msgspec
from xxhash import xxh3_64_intdigest, xxh3_128, xxh3_128_hexdigest

from raftq.storage import digest, hole_punching
from raftq.storage.database import APPLIED_FIRST, Database, from_u64, u64
from raftq.storage.environment import Environment, discard
from raftq.storage.errors import EnvironmentDamaged, EnvironmentUnusable, commit_failure
from raftq.storage.fsync import sync_data, sync_file, sync_folder

if TYPE_CHECKING:
    from io import FileIO

    from raftq.storage.records import Records
    from raftq.storage.tables_reader import Transaction


#: Version of the snapshot format. Increase it when the file's layout or the meaning of its tables changes. A newer
#: version is refused.
FORMAT_VERSION: Final = 1

#: Suffix of unfinished files, which their creator may delete.
PART = ".part"

#: `write` syncs the file, and `load` commits its LMDB transaction, each time it has processed this many bytes.
_SYNC_BYTES = 2 * 1024 * 1024
#: `load` calls `on_chunk` each time it has verified this many chunks of the loaded tables.
_DIGEST_CHUNKS = 8

_MAGIC = b"RAFTQSNP"
_GZIP_MAGIC = b"\x1f\x8b"
#: Start of the file: magic bytes and format version, followed by their checksum. This layout is the same in every
#: version.
_PRELUDE = struct.Struct(">8sI")
_CHECKSUM = struct.Struct(">Q")
#: Header of each part of the file (the metadata, a chunk of records, or the trailer): kind of part, number of items,
#: size, checksum of the data. A checksum of the header follows it.
_PART = struct.Struct(">BIIQ")
_HEAD = 1
_CHUNK = 2
_END = 3


class SnapshotError(Exception):
    """A snapshot cannot be used. The message is one line: which file, why, and what to do."""


class SnapshotDamaged(SnapshotError):
    """The snapshot file is corrupt or truncated."""


class SnapshotForeign(SnapshotError):
    """The file is not a snapshot, or was written by a newer raftq."""


class SnapshotHead(msgspec.Struct, frozen=True, kw_only=True):
    index: int
    term: int
    cluster_id: str
    #: Values of the `meta` table: the timestamps of the entry at `index`, and the cluster configuration at that index.
    #: Either may be empty.
    clocks: bytes
    membership: bytes
    #: Number of items in the tables, and their digest. Set only after the whole file was written or read.
    items: int = 0
    digest: str = ""

    @property
    def id(self) -> str:
        """A hash that identifies the snapshot: files with equal ids have equal content."""
        return xxh3_128_hexdigest(msgspec.msgpack.encode(self))

    def values(self) -> dict[str, bytes]:
        """Return the `meta` values for a database that is loaded from this snapshot."""
        found = {"applied": u64(self.index), "clocks": self.clocks, "membership": self.membership}
        return {name: value for name, value in found.items() if value}


def write(
    database: Database,
    path: Path,
    cluster_id: str,
    *,
    on_chunk: Callable[[], None] = lambda: None,
    on_progress: Callable[[int], None] = lambda _bytes: None,
) -> SnapshotHead:
    """Write a snapshot of the last checkpoint to `path`, while the node keeps running.

    This uses one read transaction and may run in any thread. `on_chunk` is called after each chunk, and may sleep or
    raise. `on_progress` gets the number of bytes written so far. Raises OSError and EnvironmentDamaged, in which case
    the file does not exist.
    """
    with database.begin_read() as txn, _atomic_file(path) as file:
        content = SnapshotContent(database, txn, cluster_id)
        unsynced = 0
        for key, part in content.parts():
            rest = memoryview(part)
            while rest:
                rest = rest[file.write(rest) :]
            unsynced += len(part)
            if unsynced >= _SYNC_BYTES:  # one large sync at the end would delay the node's log writes
                sync_data(file.fileno())
                unsynced = 0
            on_progress(file.tell())
            if key is not None:
                on_chunk()
    return content.head


class SnapshotContent:
    """Generates the bytes of a snapshot from the tables as `txn` sees them."""

    def __init__(self, database: Database, txn: Transaction, cluster_id: str) -> None:
        self._records = database.records
        self._txn = txn
        index = database.applied(txn)
        #: The snapshot's metadata. Its item count and digest are set once `parts` is exhausted.
        self.head = SnapshotHead(
            index=index,
            term=_term(database, txn, index),
            cluster_id=cluster_id,
            clocks=database.value_in(txn, "clocks") or b"",
            membership=database.value_in(txn, "membership") or b"",
        )

    def parts(self) -> Iterator[tuple[bytes | None, bytes]]:
        """Yield (key, bytes) for each part of the snapshot file in order: the header, the chunks of records, and the
        trailer.

        For a chunk, `key` is its first table key, from which `part(key)` can regenerate it. For the header and the
        trailer, `key` is None.
        """
        prelude = _PRELUDE.pack(_MAGIC, FORMAT_VERSION)
        head = _part(_HEAD, 0, msgspec.msgpack.encode(self.head))
        yield None, prelude + _CHECKSUM.pack(xxh3_64_intdigest(prelude)) + head
        items = 0
        hashed = xxh3_128()
        for count, chunk in digest.pack_chunks(self._records, self._txn):
            items += count
            hashed.update(chunk)
            yield digest.first_key(chunk), _part(_CHUNK, count, chunk)
        self.head = msgspec.structs.replace(self.head, items=items, digest=hashed.hexdigest())
        yield None, _part(_END, 0, msgspec.msgpack.encode((self.head.items, self.head.digest)))

    def part(self, key: bytes) -> bytes:
        """Regenerate the chunk that starts with the item `key`."""
        return _part(_CHUNK, *next(digest.pack_chunks(self._records, self._txn, key)))


def check(path: Path, on_chunk: Callable[[bytes], None] = lambda _chunk: None) -> SnapshotHead:
    """Read and verify the whole snapshot file. Raises OSError, SnapshotDamaged and SnapshotForeign."""
    with path.open("rb", buffering=0) as file:
        reader = _SnapshotReader(path, file)
        for _count, chunk in reader.chunks():
            on_chunk(chunk)
        return reader.head


def load(
    path: Path,
    folder: Path,
    *,
    on_chunk: Callable[[], None] = lambda: None,
    on_progress: Callable[[int], None] = lambda _bytes: None,
    consume: bool = False,
) -> SnapshotHead:
    """Load the snapshot at `path` into a new, durable LMDB database in the new directory `folder`.

    `Environment.install` adds the log and the metadata. `on_chunk` is called after each chunk, and may sleep or raise.
    `on_progress` gets the number of bytes of the file that are loaded. After the last one, the tables are verified.
    With `consume`, holes are punched in the snapshot file as it is loaded, if the file system allows, to make room: the
    caller must then delete the file, even after an error. Raises the errors of `check`, and StorageError, in which case
    `folder` does not exist.
    """
    if folder.exists():
        raise EnvironmentUnusable(f"{folder}: already exists: load the snapshot into a new folder")
    try:
        database = Database(folder)
        try:
            head = _fill(path, database, on_chunk, on_progress, consume)
            if (found := _digest(database, on_chunk)) != head.digest:
                raise EnvironmentDamaged(
                    f"{folder}: the loaded tables have the digest {found} instead of {head.digest}"
                )
        finally:
            database.close()
    except BaseException as exc:
        discard(folder)
        if isinstance(exc, lmdb.Error):
            raise commit_failure(folder, exc) from exc
        raise
    return head


def restore(
    path: Path,
    folder: Path,
    *,
    named: dict[str, bytes],
    values: dict[str, bytes],
    command: bytes | None = None,
    on_chunk: Callable[[], None] = lambda: None,
    was_interrupted: bool = False,
) -> SnapshotHead:
    """Turn the new or empty `folder` into the data folder of a node that starts from the snapshot at `path`.

    The log starts at the snapshot's index, and gets the metadata `named`. `command` is appended as one more entry, with
    the next index and term. `values` override the snapshot's `meta` values. Raises the errors of `load`, in which case
    nothing is restored. With `was_interrupted`, the folder may contain an earlier restore that got no metadata.
    """
    is_new = not (folder / "data.mdb").exists()

    def accept(found: dict[str, bytes]) -> None:
        if found and not (was_interrupted and found.keys() <= {"term", "vote"}):
            raise EnvironmentUnusable(f"{folder}: contains the data of a node: restore into a new folder")

    environment = Environment(folder, accept=accept)
    try:
        head = load(path, environment.incoming, on_chunk=on_chunk)
        entries = [] if command is None else [(head.term + 1, command)]
        term = entries[-1][0] if entries else head.term
        environment.install(
            environment.incoming,
            head.values() | values,
            (head.index, head.term),
            named={"term": u64(term), "vote": b"", **named},
            entries=entries,
        )
    except BaseException:
        environment.close()
        discard(environment.incoming)
        if is_new:
            discard(folder)
        raise
    environment.close()
    return head


def _term(database: Database, txn: Transaction, index: int) -> int:
    """Return the term of the last applied entry, or 0 if nothing after the log's initial entry was applied."""
    term = database.value_in(txn, "applied_term")
    if term is None and index != APPLIED_FIRST:
        raise EnvironmentDamaged(f"{database.folder}: the term of the applied entry {index} is missing")
    return from_u64(term) if term else 0


@contextmanager
def _atomic_file(path: Path) -> Iterator[FileIO]:
    """Create a file atomically: write it under a temporary name, and rename it when it is complete and durable."""
    part = path.with_name(path.name + PART)
    try:
        part.touch(0o600)
        with part.open("wb", buffering=0) as file:
            yield file
            sync_file(file.fileno())
        part.rename(path)
    except BaseException:
        part.unlink(missing_ok=True)
        raise
    sync_folder(path.parent)


def _part(kind: int, count: int, data: bytes) -> bytes:
    header = _PART.pack(kind, count, len(data), xxh3_64_intdigest(data))
    return header + _CHECKSUM.pack(xxh3_64_intdigest(header)) + data


def _digest(database: Database, on_chunk: Callable[[], None]) -> str:
    """Hash the tables in steps, so that a node that stops need not wait for all of them."""
    with closing(digest.TablesState(database)) as state:
        while (result := state.step(_DIGEST_CHUNKS)) is None:
            on_chunk()
    return result


def _fill(
    path: Path, database: Database, on_chunk: Callable[[], None], on_progress: Callable[[int], None], consume: bool
) -> SnapshotHead:
    """Load the snapshot into the tables in several transactions, because LMDB holds a transaction's
    changes in memory.
    """
    with path.open("r+b" if consume else "rb", buffering=0) as file:
        reader = _SnapshotReader(path, file)
        chunks = reader.chunks()
        more = True
        while more:
            with database.begin_write() as txn:
                more = _fill_some(chunks, database.records, txn, on_chunk)
            on_progress(file.tell())
            if consume:
                with suppress(OSError):
                    hole_punching.punch(file.fileno(), 0, file.tell())
        return reader.head


def _fill_some(
    chunks: Iterator[tuple[int, bytes]], records: Records, txn: Transaction, on_chunk: Callable[[], None]
) -> bool:
    """Load about `_SYNC_BYTES` of chunks into `txn`. Return False after the last chunk."""
    filled = 0
    for _count, chunk in chunks:
        records.add(txn, digest.unpack_chunk(chunk), append=True)
        filled += len(chunk)
        on_chunk()
        if filled >= _SYNC_BYTES:
            return True
    return False


class _SnapshotReader:
    """Reads and verifies a snapshot file once, from start to end, with one part in memory at a time."""

    def __init__(self, path: Path, file: FileIO) -> None:
        self._path = path
        self._file = file
        self._left = os.fstat(file.fileno()).st_size
        self._at = 0
        self._check_prelude()
        kind, _count, data = self._part()
        if kind != _HEAD:
            raise self._damaged("the head is missing")
        #: The snapshot's metadata. Its `items` and `digest` are set after the last chunk was read.
        self.head = self._decoded(data, SnapshotHead)

    def chunks(self) -> Iterator[tuple[int, bytes]]:
        """Yield (number of items, chunk). Raises SnapshotDamaged at the end if the file is incomplete."""
        items = 0
        hashed = xxh3_128()
        while True:
            kind, count, data = self._part()
            if kind == _END:
                break
            if kind != _CHUNK:
                raise self._damaged(f"it has a part of kind {kind}")
            items += count
            hashed.update(data)
            yield count, data
        if self._left:
            raise self._damaged(f"{self._left} bytes follow its end")
        if self._decoded(data, tuple[int, str]) != (items, hashed.hexdigest()):
            raise self._damaged("its content does not match its digest")
        self.head = msgspec.structs.replace(self.head, items=items, digest=hashed.hexdigest())

    def _check_prelude(self) -> None:
        data = self._take(_PRELUDE.size + _CHECKSUM.size)
        magic, version = _PRELUDE.unpack_from(data)
        if magic.startswith(_GZIP_MAGIC):
            raise SnapshotForeign(f"{self._path}: is compressed with gzip: unpack it first, with gunzip")
        if magic != _MAGIC:
            raise SnapshotForeign(f"{self._path}: is not a snapshot of raftq, or its first bytes are damaged")
        self._compare(data[: _PRELUDE.size], data[_PRELUDE.size :])
        if version != FORMAT_VERSION:
            raise SnapshotForeign(
                f"{self._path}: has format {version}, but this raftq supports only {FORMAT_VERSION}: use a newer raftq"
            )

    def _part(self) -> tuple[int, int, bytes]:
        """Read the next part of the file. Its length is trusted only after the header's checksum was verified."""
        header = self._take(_PART.size + _CHECKSUM.size)
        self._compare(header[: _PART.size], header[_PART.size :])
        kind, count, size, checksum = _PART.unpack_from(header)
        data = self._take(size)
        self._compare(data, _CHECKSUM.pack(checksum))
        return kind, count, data

    def _take(self, size: int) -> bytes:
        if size > self._left:
            raise self._damaged(f"at least {size - self._left} bytes are missing at its end")
        parts = []
        while size:
            if not (part := self._file.read(size)):
                raise self._damaged("it was truncated while it was read")
            parts.append(part)
            size -= len(part)
            self._left -= len(part)
            self._at += len(part)
        return b"".join(parts)

    def _compare(self, data: bytes, checksum: bytes) -> None:
        if _CHECKSUM.pack(xxh3_64_intdigest(data)) != checksum:
            raise self._damaged("the data before it does not match its checksum")

    def _decoded[T](self, data: bytes, kind: type[T]) -> T:
        try:
            return msgspec.msgpack.decode(data, type=kind)
        except msgspec.DecodeError as exc:
            raise self._damaged(str(exc)) from exc

    def _damaged(self, what: str) -> SnapshotDamaged:
        advice = "take another copy, or a new snapshot"
        return SnapshotDamaged(f"{self._path}: is damaged at byte {self._at}: {what}: {advice}")
