"""Converts msgpack values to JSON text in steps, since converting 8 MB at once would block the loop for 60 to 300 ms.

Each step converts a run of children of an array or map. A child that is larger than a step is converted recursively.
"""

import math
import re
from typing import Any

import msgspec

from raftq.api.state.loop_throttle import Steps
from raftq.common import encoding

#: Bytes of msgpack that are converted before yielding to the event loop. That takes 10 ms at worst.
STEP_BYTES = 64 * 1024

#: Decoder that finds the end of a msgpack value without building the value.
_raw_decoder = msgspec.msgpack.Decoder(msgspec.Raw)
_TRAILING_BYTES = re.compile(r"trailing characters \(byte (\d+)\)")
#: The msgpack type bytes of array 32 and map 32.
_ARRAY = b"\xdd"
_MAP = b"\xdf"


class UnstorableValue(ValueError):
    """A value that cannot be stored as JSON. The message says why."""


class UnparsableDepth(UnstorableValue):
    """A value that is nested more deeply than the parser of some supported Python can read."""

    def __init__(self) -> None:
        super().__init__("is nested too deeply: flatten it")


#: The errors of msgspec for a value that is malformed, or that JSON cannot represent.
_CONVERSION_ERRORS = (msgspec.MsgspecError, UnicodeError, TypeError, ValueError, RecursionError)


def to_json(data: bytes) -> Steps[bytes]:
    """Convert one msgpack value to JSON text. Raises UnstorableValue."""
    if len(data) <= STEP_BYTES:
        return small_to_json(data)
    output: list[bytes] = []
    try:
        yield from _convert(data, 0, output)
    except UnstorableValue:
        raise
    except _CONVERSION_ERRORS as error:
        raise _no_json_form(error) from error
    return b"".join(output)


def small_to_json(data: bytes) -> bytes:
    """Like `to_json`, but at once, for a value of about `STEP_BYTES` at most."""
    try:
        value = msgspec.msgpack.decode(data)
        text = encoding.as_json(value)
    except _CONVERSION_ERRORS as error:
        raise _no_json_form(error) from error
    # msgspec silently writes NaN and infinity as null, so look for them if the text contains null. With bytes,
    # `in` takes several times as long as `find`.
    if text.find(b"null") >= 0 and encoding.may_contain_non_finite(data) and not _is_finite(value):
        raise UnstorableValue("NaN and infinity have no JSON form: send them as text")
    return text


def _no_json_form(error: Exception) -> UnstorableValue:
    if isinstance(error, RecursionError):
        return UnparsableDepth()
    return UnstorableValue(f"has no JSON form ({error}): send it as binary")


def _is_finite(value: Any) -> bool:
    """Return whether the value contains neither NaN nor infinity, at any depth."""
    rest = [value]
    while rest:
        item = rest.pop()
        if isinstance(item, float) and not math.isfinite(item):
            return False
        if isinstance(item, list | tuple):
            rest.extend(item)
        elif isinstance(item, dict):
            rest.extend(item)
            rest.extend(item.values())
    return True


def _convert(data: bytes, offset: int, output: list[bytes]) -> Steps[int]:
    """Append the JSON text of the msgpack value at `offset` to `output`, and return the offset after that value."""
    is_map, left, start = _container_header(data, offset)
    if start == offset:
        end = _value_end(data, offset)
        yield from _convert_scalar(data[offset:end], output)
        return end
    offset = start
    count = left
    output.append(b"{" if is_map else b"[")
    while left:
        count, end = _children_in_step(data, offset, min(count, left), is_map=is_map)
        if count:
            chunk = (_MAP if is_map else _ARRAY) + count.to_bytes(4, "big") + data[offset:end]
            output.append(small_to_json(chunk)[1:-1])
            left -= count
            count = max(count * STEP_BYTES // (end - offset) * 3 // 4, 1)
        else:
            if is_map:
                end = _value_end(data, offset)
                output.append(small_to_json(b"\x81%b\xc0" % data[offset:end])[1 : -len(b"null}")])
                offset = end
            yield
            end = yield from _convert(data, offset, output)
            left -= 1
            count = 1
        offset = end
        if left:
            output.append(b",")
        yield
    output.append(b"}" if is_map else b"]")
    return offset


def _container_header(data: bytes, offset: int) -> tuple[bool, int, int]:
    """Parse the header at `offset`, and return (is a map, number of children, offset of the first child).

    For a value that is neither array nor map, the returned offset is `offset` itself.
    """
    first = data[offset]
    if 0x80 <= first < 0xA0:
        return first < 0x90, first & 15, offset + 1
    if 0xDC <= first <= 0xDF:
        begin = offset + (5 if first & 1 else 3)
        return first >= 0xDE, int.from_bytes(data[offset + 1 : begin], "big"), begin
    return False, 0, offset


def _convert_scalar(data: bytes, output: list[bytes]) -> Steps[None]:
    value = msgspec.msgpack.decode(data)
    if not isinstance(value, str):
        output.append(small_to_json(data))
        return
    output.append(b'"')
    for offset in range(0, len(value), STEP_BYTES):
        yield
        output.append(encoding.as_json(value[offset : offset + STEP_BYTES])[1:-1])
    output.append(b'"')


def _children_in_step(data: bytes, offset: int, count: int, *, is_map: bool) -> tuple[int, int]:
    """Return how many of the next array elements or map entries, up to `count`, fit into STEP_BYTES, and their end
    offset.
    """
    while True:
        end = _values_end(data, offset, 2 * count if is_map else count, STEP_BYTES)
        if end is not None:
            return count, end
        if count == 1:
            return 0, offset
        count = max(count // 4, 1)


def _value_end(data: bytes, offset: int) -> int:
    size = STEP_BYTES
    while (end := _values_end(data, offset, 1, size)) is None:
        size *= 4
    return end


def _values_end(data: bytes, offset: int, count: int, size: int) -> int | None:
    """Return the offset after the next `count` values, or None if they take more than `size` bytes."""
    chunk = _ARRAY + count.to_bytes(4, "big") + data[offset : offset + size]
    try:
        _raw_decoder.decode(chunk)
    except msgspec.DecodeError as error:
        trailing = _TRAILING_BYTES.search(str(error))
        return None if trailing is None else offset + int(trailing[1]) - 5
    return offset + len(chunk) - 5
