"""A compressed body: its plain size as a little-endian `u32`, and then one LZ4 block.

Versions of LZ4 may compress to different bytes, so the state machine must never call `compress`.
"""

import struct
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Final

#: A smaller body is not compressed.
BYTES_MIN: Final = 1024
#: A body stays plain unless it shrinks to this share of its size.
_SHARE_MAX: Final = 0.75
#: From this size on, a sample decides whether the whole body is worth trying.
_SAMPLED_BYTES_MIN: Final = 128 * 1024
_SAMPLE_BYTES: Final = 8 * 1024
#: No LZ4 block expands by a larger factor.
_EXPANSION_MAX: Final = 255
_SIZE: Final = struct.Struct("<I")


class DamagedBody(ValueError):
    """A compressed body does not expand to its stated size."""


@cache
def library() -> ModuleType:
    """Import LZ4 on first use, because `raftq apply` and the `Recorder` pack messages without the extra `server`."""
    return import_module("cramjam")


def compress(body: memoryview) -> bytes | None:
    """Return the compressed body, or None if compression gains too little."""
    if len(body) >= _SAMPLED_BYTES_MIN and not _sample_shrinks(body):
        return None
    stored = library().lz4.compress_block(body, store_size=True)
    if len(stored) > _SHARE_MAX * len(body):
        return None
    return bytes(stored)


def _sample_shrinks(body: memoryview) -> bool:
    middle = len(body) // 2
    return len(library().lz4.compress_block(body[middle : middle + _SAMPLE_BYTES])) < _SAMPLE_BYTES


def plain_size(data: bytes | memoryview, offset: int = 0) -> int:
    """Return the stated size of the compressed body at `offset`."""
    size: int = _SIZE.unpack_from(data, offset)[0]
    return size


def expand(stored: bytes | memoryview) -> bytearray:
    """Return the plain body. Raises DamagedBody."""
    block = memoryview(stored)[_SIZE.size :]
    if not block or (size := plain_size(stored)) > _EXPANSION_MAX * len(block):
        raise DamagedBody(f"a compressed body of {len(stored):,} bytes is damaged: it states an impossible size")
    body = bytearray(size)
    try:
        # `decompress_block` would pad a short body with zeros.
        written = library().lz4.decompress_block_into(block, body, output_len=size)
    except library().DecompressionError as error:
        raise DamagedBody(f"a compressed body is damaged: it does not expand to {size:,} bytes") from error
    if written != size:
        raise DamagedBody(f"a compressed body is damaged: it expands to {written:,} bytes instead of {size:,}")
    return body
