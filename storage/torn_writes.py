"""Classifies what follows the last valid record of a log segment: zeros, an end marker, a torn write, or corruption.

A power cut may persist any subset of the sectors of the record that was being written, and leave the others as zeros. A
killed process leaves the record's first pages. Everything else is corruption, and raises EnvironmentDamaged with the
file and the offset. A record is written only when the previous one is on disk, so no record can follow a torn one.
"""

from enum import Enum, auto
from pathlib import Path

from raftq.storage.log_format import ALIGNED, SECTOR, RecordHeader, blank_sectors, damaged, decode_header, end_marker


class SegmentTail(Enum):
    ZEROS = auto()
    #: A torn write: part of the next record, which never reached the disk completely.
    TORN = auto()
    #: The marker that ends a finished segment: END if the log ends here, CONTINUED if another segment file follows.
    END = auto()
    CONTINUED = auto()


def inspect_tail(path: Path, seed: int, offset: int, number: int, *, marked: bool) -> SegmentTail:
    """Return what is at `offset` of the newest segment, where record `number` or the end marker would be.

    `marked` is true if the segment's format has an end marker.
    """
    with path.open("rb") as file:
        file.seek(offset)
        rest = file.read()
    header = decode_header(rest, seed)
    end = offset + len(rest)
    if header is not None and header.number == number:
        if not header.length:
            return SegmentTail.CONTINUED if header.checksum else SegmentTail.END
        if ALIGNED + header.length > len(rest):
            raise damaged(path, end, f"the file was cut short, and ends within record {number}")
    elif marked and len(rest) < ALIGNED:
        raise damaged(path, end, f"the file was cut short: record {number} or the mark of the log's end is missing")
    rest = rest.rstrip(b"\0")
    if not rest:
        return SegmentTail.ZEROS
    for at in range(ALIGNED, len(rest), ALIGNED):
        later = decode_header(rest[at : at + ALIGNED], seed)
        if later is not None and later.number > number:
            raise damaged(path, offset, f"record {number} is not readable, but the log continues after it")
    if not _is_torn(rest, offset, number, header):
        raise damaged(path, offset, f"record {number} is invalid")
    return SegmentTail.TORN


def _is_torn(rest: bytes, offset: int, number: int, header: RecordHeader | None) -> bool:
    """Return whether the invalid record is a torn write, and not corruption.

    Segments are preallocated with zeros, so a sector that never reached the disk reads as zeros. The record is torn if
    its header's sector is such a sector, or if it has more all-zero sectors than its header counted when it was
    written.
    """
    if header is None:
        return not rest[: SECTOR - offset % SECTOR].strip(b"\0")
    payload = rest[ALIGNED : ALIGNED + header.length].ljust(header.length, b"\0")
    return header.number == number and blank_sectors(payload, offset + ALIGNED) >= max(header.blank, 1)


def has_end_marker(path: Path, seed: int, number: int) -> bool:
    """Return whether the file ends with the marker that says the log continues with record `number`, as a complete
    segment does.
    """
    with path.open("rb") as file:
        file.seek(max(file.seek(0, 2) - ALIGNED, 0))
        return file.read() == end_marker(number, seed, continues=True)
