"""Encodes possibly large values as msgpack or JSON, raising MemoryError instead of crashing when memory runs out.

In msgspec 0.23, `encode` kills the process with SIGSEGV when it runs out of memory. `encode_into` does not, so this
module uses that.
"""

import re

import msgspec

_msgpack = msgspec.msgpack.Encoder()
_json = msgspec.json.Encoder()
#: How NaN and infinity begin in msgpack. Other values rarely contain these bytes. Two searches for a literal first byte
#: are faster than one for an alternative.
_NON_FINITE_64 = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
_NON_FINITE_32 = re.compile(rb"\xca[\x7f\xff][\x80-\xff]")


def as_msgpack(value: object) -> bytes:
    data = bytearray()
    _msgpack.encode_into(value, data)
    return bytes(data)


def as_json(value: object) -> bytes:
    data = bytearray()
    _json.encode_into(value, data)
    return bytes(data)


def as_msgpack_string(text: bytes) -> msgspec.Raw:
    """Wrap valid UTF-8 as a msgpack string, without decoding it."""
    return msgspec.Raw(b"\xdb" + len(text).to_bytes(4, "big") + text)


def may_contain_non_finite(data: bytes) -> bool:
    """Return False if the msgpack certainly has no NaN or infinity, which `as_json` would silently write as null."""
    return bool(_NON_FINITE_64.search(data) or _NON_FINITE_32.search(data))
