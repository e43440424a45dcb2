"""The binary format of a log entry for the state machine: two timestamps, and a list of encoded commands.

Layout: `u64 lease_ms, u64 wall_ms, u32 count, count times u32 bytes, the commands`, little-endian. `lease_ms` is the
monotonic clock that measures lease durations, and `wall_ms` is calendar time. A new leader continues from the
timestamps of the last entry in its log, so they never decrease.
"""

import struct
from collections.abc import Sequence
from typing import NamedTuple

_HEADER = struct.Struct("<QQI")
#: The header and the size of the only command. An entry with one command is the most common, and has a fast path.
_SINGLE_HEADER = struct.Struct("<QQII")
_SINGLE_BYTES = _SINGLE_HEADER.size


class Clocks(NamedTuple):
    lease_ms: int
    wall_ms: int


def encode(clocks: Clocks, commands: Sequence[bytes], prefix: bytes = b"") -> bytes:
    """Encode an entry. `prefix` is prepended, for a log that stores a type byte before each entry."""
    count = len(commands)
    if count == 1:
        return prefix + _SINGLE_HEADER.pack(*clocks, 1, len(commands[0])) + commands[0]
    sizes = struct.pack(f"<{count}I", *map(len, commands))
    return b"".join((prefix, _HEADER.pack(clocks.lease_ms, clocks.wall_ms, count), sizes, *commands))


def clocks(entry: bytes, offset: int = 0) -> Clocks:
    lease_ms, wall_ms, _ = _HEADER.unpack_from(entry, offset)
    return Clocks(lease_ms, wall_ms)


def decode(entry: bytes, offset: int = 0) -> tuple[Clocks, list[memoryview]]:
    """Return the timestamps and the encoded commands of the entry that starts at `offset`."""
    if (rest := len(entry) - offset - _SINGLE_BYTES) >= 0:
        lease_ms, wall_ms, count, size = _SINGLE_HEADER.unpack_from(entry, offset)
        if count == 1 and size == rest:
            return Clocks(lease_ms, wall_ms), [memoryview(entry)[offset + _SINGLE_BYTES :]]
    lease_ms, wall_ms, count = _HEADER.unpack_from(entry, offset)
    sizes = struct.unpack_from(f"<{count}I", entry, offset + _HEADER.size)
    view = memoryview(entry)
    start = offset + _HEADER.size + 4 * count
    commands = []
    for size in sizes:
        commands.append(view[start : start + size])
        start += size
    if start != len(entry):
        raise ValueError(f"entry has {len(entry)} bytes instead of {start}")
    return Clocks(lease_ms, wall_ms), commands
