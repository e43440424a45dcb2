"""Compresses the payloads of chunks.

A plain payload is a msgpack array, and no zlib stream begins like one. So one file can have both kinds, and files
without compression need no migration. A chunk's size and checksum refer to the stored bytes.
"""

import zlib
from typing import Final

#: The first bytes of msgpack arrays. That of a zlib stream depends on the library's window size, but is below 0x80.
_ARRAY_STARTS: Final = frozenset([*range(0x90, 0xA0), 0xDC, 0xDD])
_LEVEL: Final = 1
_PAYLOAD_BYTES_MIN: Final = 1024
#: Encrypted bodies take the most time and gain little, so a sample must first shrink to this share of its size.
#: The sample must span several bodies: each is compressed already, so only what they share can shrink.
_SAMPLE_BYTES = 32 << 10
_SAMPLE_SHARE_MAX = 0.7


def compress(payload: bytes) -> bytes:
    """Return the bytes to store, which are the payload itself if compression does not pay."""
    if len(payload) < _PAYLOAD_BYTES_MIN:
        return payload
    start = max(len(payload) - _SAMPLE_BYTES, 0) // 2
    sample = payload[start : start + _SAMPLE_BYTES]
    if len(zlib.compress(sample, _LEVEL)) > _SAMPLE_SHARE_MAX * len(sample):
        return payload
    return zlib.compress(payload, _LEVEL)


def decompress(stored: bytes) -> bytes:
    return stored if stored[0] in _ARRAY_STARTS else zlib.decompress(stored)
