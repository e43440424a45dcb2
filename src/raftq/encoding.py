"""Encodes possibly large values as msgpack or JSON, raising MemoryError instead of crashing when memory runs out.

In msgspec 0.23, `encode` kills the process with SIGSEGV when it runs out of memory. `encode_into` does not, so this
module uses that.
"""

from __future__ import annotations

import msgspec

_msgpack = msgspec.msgpack.Encoder()
_json = msgspec.json.Encoder()


def as_msgpack(value: object) -> bytes:
    data = bytearray()
    _msgpack.encode_into(value, data)
    return bytes(data)


def as_json(value: object) -> bytes:
    data = bytearray()
    _json.encode_into(value, data)
    return bytes(data)
