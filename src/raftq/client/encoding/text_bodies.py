"""Converts the bodies of a request to the JSON text that nodes store, so that the leader only has to validate them.

The conversion starts from the msgpack of the request, and takes the same steps as a node. So the stored text does not
depend on who has converted it. Encoding the program's value directly would differ, for example in the time zone of a
datetime.
"""

import msgspec
from msgspec import Raw

from raftq.common.encoding import as_json, as_msgpack, as_msgpack_string, may_contain_non_finite
from raftq.requests import TEXT_BODY_BYTES_MIN

#: The default limit of nodes. Text is longer than msgpack, and must not push a request over it.
_REQUEST_BYTES_MAX = 8 * 1024 * 1024
#: The fields of a request that lead to messages.
_PATH_FIELDS = ("messages", "operations", "enqueue", "publish", "then")
#: The first bytes of arrays and of maps in msgpack.
_ARRAYS = bytes([*range(0x90, 0xA0), 0xDC, 0xDD])
_MAPS = bytes([*range(0x80, 0x90), 0xDE, 0xDF])
_decode_array = msgspec.msgpack.Decoder(list[Raw]).decode
_decode_map = msgspec.msgpack.Decoder(dict[str, Raw]).decode


def with_text_bodies(request: bytes) -> bytes | None:
    """Return the msgpack request with JSON text in place of each body that is a list or dict, and not small.

    Return None if no body is worth it, or if one has no JSON form. The node then gives the reason.
    """
    try:
        converted = _convert(Raw(request))
    except msgspec.MsgspecError, TypeError, ValueError, RecursionError:
        return None
    if not converted or len(converted) > _REQUEST_BYTES_MAX:
        return None
    return converted


def _convert(part: Raw) -> bytes | None:
    """Convert the bodies in a part of a request. Return None if it stays the same."""
    if len(part) < TEXT_BODY_BYTES_MIN:
        return None
    if memoryview(part)[0] in _ARRAYS:
        items = _decode_array(part)
        converted = [_convert(item) for item in items]
        if not any(converted):
            return None
        return as_msgpack([Raw(new) if new else old for old, new in zip(items, converted, strict=True)])
    fields = _decode_map(part)
    changed: dict[str, object] = {
        name: Raw(new) for name in _PATH_FIELDS if name in fields and (new := _convert(fields[name]))
    }
    body = fields.get("body", b"")
    is_large_container = len(body) >= TEXT_BODY_BYTES_MIN and memoryview(body)[0] in _ARRAYS + _MAPS
    if is_large_container and "encoding" not in fields:
        changed |= {"body": as_msgpack_string(_json_text(bytes(body))), "encoding": "json"}
    return as_msgpack(fields | changed) if changed else None


def _json_text(body: bytes) -> bytes:
    value = msgspec.msgpack.decode(body)
    text = as_json(value)
    if may_contain_non_finite(body) and msgspec.json.decode(text) != value:
        raise ValueError("NaN or infinity may have become null")
    return text
