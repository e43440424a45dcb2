"""The format of the log on disk: records in segments.

A segment is a file of zeros that is written once, from its start to its end. Each record begins at a multiple of 32
bytes, so its front lies in one sector of the disk:

    length u32 | blank u32 | number u64 | checksum u64 of the payload | checksum u64 of these 24 bytes

The payload follows, and zeros up to the next record. `blank` is 1 + the number of the record's sectors that are all
zeros. A torn record has more of them, a damaged one does not. Format 2 always has 0 there.

Records are numbered without a gap over all segments of a log. The front's checksum is seeded with a random number of
the log, so no message body can pass for a record. The payload is msgpack (`Record`).

After its last record, a segment has a mark, unless it is still being written: a front without a payload, with the
number of the next record. So a file that was cut short is noticed. Format 2 has no marks.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from xxhash import xxh3_64_intdigest

from raftq import encoding
from raftq.storage.errors import EnvironmentDamaged
from raftq.storage.fsync import sync_folder

ALIGNED: Final = 32
#: Bytes that a disk writes as a unit.
SECTOR: Final = 512
_ZEROS: Final = bytes(SECTOR)
_MANY: Final = 32
_MANY_ZEROS: Final = _ZEROS * _MANY
_HEADER: Final = struct.Struct("<IIQQ")
_CHECKSUM: Final = struct.Struct("<Q")


class Record(msgspec.Struct, array_like=True):
    """The changes of one cycle. A crash keeps all of them or none."""

    #: Index of the first entry, or of the entry that will follow. Older entries from this index on no longer count.
    first: int
    #: (term, command) of each entry.
    entries: list[tuple[int, bytes]] = []
    #: Changed values by name.
    named: dict[str, bytes] = {}
    #: The commit index that the node knows. The first record of a segment has this and all named values.
    committed: int = 0

    @property
    def last(self) -> int:
        return self.first + len(self.entries) - 1


class RecordHeader(NamedTuple):
    #: Size of the payload. 0: this is a mark.
    length: int
    blank: int
    number: int
    #: Checksum of the payload. In a mark: whether another segment follows.
    checksum: int


class StoredRecord(NamedTuple):
    #: Where the record begins in its segment, and where the next one does.
    offset: int
    end: int
    number: int
    record: Record
    #: Whether its segment ends with a mark when it is complete.
    marked: bool = True


_encode: Final = encoding.as_msgpack
_decode: Final = msgspec.msgpack.Decoder(Record).decode


def encode_record(record: Record, number: int, seed: int, offset: int) -> bytes:
    """Return the record for `offset` of a segment, without the zeros after it, which the segment already has."""
    payload = _encode(record)
    blank = 1 + blank_sectors(payload, offset + ALIGNED)
    return _encode_header(len(payload), blank, number, xxh3_64_intdigest(payload), seed) + payload


def end_marker(number: int, seed: int, *, continues: bool) -> bytes:
    """Return the mark before record `number`. `continues`: the log has another segment."""
    return _encode_header(0, 1, number, int(continues), seed)


def _encode_header(length: int, blank: int, number: int, checksum: int, seed: int) -> bytes:
    data = _HEADER.pack(length, blank, number, checksum)
    return data + _CHECKSUM.pack(xxh3_64_intdigest(data, seed))


def blank_sectors(payload: bytes, offset: int) -> int:
    """Return the number of sectors of a payload at `offset` that are all zeros. The one with the front never is."""
    edge = -offset % SECTOR
    first_bytes = payload[edge::SECTOR]
    count, at = 0, first_bytes.find(0)
    while at >= 0:
        start = edge + at * SECTOR
        if payload.startswith(_MANY_ZEROS, start):
            blank = _MANY
        else:
            blank = int(payload.startswith(_ZEROS[: len(payload) - start], start))
        count += blank
        at = first_bytes.find(0, at + (blank or 1))
    return count


def aligned(size: int) -> int:
    return size + -size % ALIGNED


def read(path: Path, seed: int, offset: int = 0) -> Iterator[StoredRecord]:
    """Yield the records from `offset` on, up to a mark or the first record that is not valid."""
    with path.open("rb") as file:
        file.seek(offset)
        while (header := decode_header(file.read(ALIGNED), seed)) is not None and header.length:
            payload = file.read(header.length)
            if len(payload) < header.length or xxh3_64_intdigest(payload) != header.checksum:
                return
            end = offset + ALIGNED + aligned(header.length)
            yield StoredRecord(offset, end, header.number, _decode(payload), header.blank > 0)
            file.seek(end)
            offset = end


def decode_header(data: bytes, seed: int) -> RecordHeader | None:
    """Return the front at the start of `data`, or None if there is no valid one."""
    if len(data) < ALIGNED or _CHECKSUM.unpack_from(data, _HEADER.size)[0] != xxh3_64_intdigest(data[:24], seed):
        return None
    return RecordHeader(*_HEADER.unpack_from(data))


def damaged(path: Path, offset: int, what: str) -> EnvironmentDamaged:
    return EnvironmentDamaged(f"{path} is damaged at byte {offset}: {what}")


def segments(folder: Path) -> list[Path]:
    """Return the segments of a log in order. Raises EnvironmentDamaged if one is missing."""
    paths = sorted(path for path in folder.glob("*.wal") if path.stem.isdecimal())
    for before, after in pairwise(paths):
        if int(after.stem) != int(before.stem) + 1:
            raise EnvironmentDamaged(f"{folder} is damaged: there is no segment between {before.name} and {after.name}")
    return paths


def path_after(folder: Path, segment: Path | None) -> Path:
    """Return the path of the segment after `segment`."""
    return folder / f"{int(segment.stem) + 1 if segment else 1:010}.wal"


def delete(paths: list[Path]) -> None:
    """Delete segments, the oldest first. Each is gone from the disk before the next, so that no gap can appear."""
    for path in paths:
        path.unlink()
        sync_folder(path.parent)
