"""Converts large JSON values to msgpack in steps, since converting 8 MB at once would block the loop for 70 to 400 ms.

Each step converts a run of children of an array or object. A child that is larger than a step is converted recursively.
The result is the same as if msgspec had converted the whole value.
"""

import asyncio
import re
from collections.abc import Collection
from functools import cache
from typing import Any

import msgspec

from raftq.api.http.responses import JSON
from raftq.api.routes.messages.message_content import body_as_json_text
from raftq.api.routes.messages.value_conversion import DEPTH_MAX
from raftq.api.state.loop_throttle import Steps, run_in_steps
from raftq.common import encoding
from raftq.common.encoding import as_msgpack_string
from raftq.queues import message_format
from raftq.requests import TEXT_BODY_BYTES_MIN

#: Bytes of JSON text that are converted before yielding to the event loop. That takes 10 ms at worst.
STEP_BYTES = 128 * 1024

#: The keys of a large JSON object are spread over `_SHARDS` dicts. After freeing a dict with more than `_KEYS_PER_STEP`
#: keys, the conversion yields to the event loop.
_SHARDS = 64
_KEYS_PER_STEP = 1000

#: Pattern for the characters of a JSON string, without the closing quote.
_CHARACTERS = rb'(?:[^"\\]++|\\.)*+'
_NESTED = re.compile(rb'["\[\]{}]')
_OPENING = re.compile(rb"\s*+[\[{]")
_AFTER = re.compile(rb"\s*+,?")
_IN_TEXT = re.compile(_CHARACTERS, re.DOTALL)


@cache
def _patterns() -> tuple[re.Pattern[bytes], re.Pattern[bytes]]:
    """Return two patterns: for one child of an array or object, and for a run of children that each end
    with a comma.
    """
    text = b'"%b"' % _CHARACTERS
    nested = rb"[\[{](?:[^][{}\"]++|%b)*+[\]}]" % text
    for _ in range(DEPTH_MAX):
        nested = rb"[\[{](?:[^][{}\"]++|%b|%b)*+[\]}]" % (text, nested)
    child = rb'(?:[^][{}",]++|%b|%b)*+' % (text, nested)
    return re.compile(child, re.DOTALL), re.compile(rb"(?:%b,)*+" % child, re.DOTALL)


class BodyConverter:
    """Converts the message bodies of one response, and yields to the event loop between them."""

    def __init__(self, response_type: str, *, keeps_text: bool = False) -> None:
        """With `keeps_text`, a msgpack response has the stored text of all but small JSON bodies."""
        self._response_type = response_type
        self._keeps_text = keeps_text
        #: Total size of the messages since the last yield.
        self._bytes = 0

    async def convert(self, data: bytes) -> dict[str, Any] | None:
        """Return the response fields `body` and `encoding` of a large stored message, converted without blocking the
        loop.

        Return None if the message is small or needs no conversion. `message_content.content_fields` then builds these
        fields.
        """
        size = message_format.plain_size(data)
        self._bytes += size
        if self._bytes > STEP_BYTES:
            self._bytes = 0
            await asyncio.sleep(0)
        if self._keeps_text and size >= TEXT_BODY_BYTES_MIN:
            if prefix := message_format.plain_prefix(data):
                return {"body": as_msgpack_string(data[len(prefix) :]), "encoding": "json"}
            message = message_format.unpack_message(data)
            if message.kind != message_format.BINARY:
                return {"body": as_msgpack_string(message.body), "encoding": "json"}
        return None if self._response_type is JSON or size <= STEP_BYTES else await msgpack_body_fields(data)


async def msgpack_body_fields(data: bytes) -> dict[str, Any] | None:
    """Return the fields `body` and `encoding` of a packed message for a msgpack response.

    None if the body is binary.
    """
    message = message_format.unpack_message(data)
    if message.kind == message_format.BINARY:
        return None
    try:
        return {"body": msgspec.Raw(await run_in_steps(convert(message.body)))}
    except msgspec.MsgspecError, OverflowError:
        return body_as_json_text(message.body)


class _DuplicateKeyTracker:
    """Finds duplicate keys in a large JSON object. As in JSON decoders, the last value of a key wins."""

    def __init__(self) -> None:
        #: Object key -> index of the element of the output list that contains it. The keys are spread over several
        #: dicts, because resizing one dict of a million keys would block the event loop too long.
        self._index_by_key: list[dict[str, int]] = [{} for _ in range(_SHARDS)]
        #: Index in the output list at which a run of keys and values begins -> (number of its keys, index at which it
        #: ends).
        self._chunks: dict[int, tuple[int, int]] = {}
        #: Index in the output list at which a run of keys and values begins -> those of its keys that occur again
        #: later.
        self._overwritten: dict[int, set[str]] = {}

    def add(self, keys: Collection[str], index: int, end: int) -> None:
        """Record that `output[index:end]` contains these keys and their values."""
        self._chunks[index] = len(keys), end
        for key in keys:
            shard = self._index_by_key[hash(key) % _SHARDS]
            if (before := shard.get(key)) is not None:
                self._overwritten.setdefault(before, set()).add(key)
            shard[key] = index

    def drop_overwritten(self, output: list[bytes]) -> Steps[int]:
        """Of each key that occurs twice in a JSON object, remove the earlier member from the output. Return how many
        members were removed.
        """
        while self._index_by_key:
            if len(self._index_by_key.pop()) > _KEYS_PER_STEP:
                yield
        for index, keys in self._overwritten.items():
            count, end = self._chunks[index]
            if count == len(keys):
                output[index:end] = [b""] * (end - index)
            else:
                value = msgspec.msgpack.decode(_header(count, is_object=True) + output[index])
                output[index] = _without_header({key: item for key, item in value.items() if key not in keys})
            yield
        return sum(map(len, self._overwritten.values()))


def convert(text: bytes) -> Steps[bytes]:
    """Convert `text`, a valid JSON value, to msgpack.

    Raises MsgspecError or OverflowError if msgpack cannot represent the value.
    """
    opening = _OPENING.match(text)
    if opening is None or len(text) <= STEP_BYTES:
        return encoding.as_msgpack(msgspec.json.decode(text))
    output: list[bytes] = []
    yield from _convert(text, opening.end(), output)
    return b"".join(output)


def _convert(text: bytes, offset: int, output: list[bytes]) -> Steps[int]:
    """Append the msgpack of an array or object to `output`.

    `offset` is just after its opening bracket. Return the offset just after its closing bracket.
    """
    keys = _DuplicateKeyTracker() if text[offset - 1] == ord("{") else None
    header = len(output)
    count = 0
    output.append(b"")
    delimiter = b","
    while delimiter not in b"]}":
        end = yield from next_split(text, offset)
        chunk = text[offset:end]
        delimiter = text[end : end + 1]
        offset = end + 1
        index = len(output)
        value = None
        if delimiter in b"[{":
            if keys is not None:
                value = [msgspec.json.decode(chunk[: chunk.rindex(b":")])]
                output.append(encoding.as_msgpack(value[0]))
            yield
            offset = yield from _convert(text, offset, output)
            offset = _match_end(_AFTER, text, offset)
            count += 1
        elif chunk and not chunk.isspace():
            value = msgspec.json.decode(b"[%b]" % chunk if keys is None else b"{%b}" % chunk)
            output.append(_without_header(value))
            count += len(value)
        if keys is not None and value is not None:
            keys.add(value, index, len(output))
        yield
    if keys is not None:
        count -= yield from keys.drop_overwritten(output)
    output[header] = _header(count, is_object=keys is not None)
    return offset


def _header(count: int, *, is_object: bool) -> bytes:
    """Return the msgpack header of an array or map with `count` children."""
    if is_object:
        small = 0x80
        large = 0xDE
    else:
        small = 0x90
        large = 0xDC
    if count < 16:
        return bytes([small | count])
    if count < 1 << 16:
        return bytes([large]) + count.to_bytes(2, "big")
    return bytes([large + 1]) + count.to_bytes(4, "big")


def _without_header(value: Collection[Any]) -> bytes:
    """Return an array or object in msgpack without its header."""
    packed = encoding.as_msgpack(value)
    if len(value) < 16:
        return packed[1:]
    return packed[3:] if len(value) < 1 << 16 else packed[5:]


def _match_end(pattern: re.Pattern[bytes], text: bytes, offset: int) -> int:
    """Return the end offset of the pattern's match within the next STEP_BYTES.

    The patterns also match the empty string.
    """
    match = pattern.match(text, offset, offset + STEP_BYTES)
    assert match is not None
    return match.end()


def next_split(text: bytes, offset: int) -> Steps[int]:
    """Return the offset at which the next chunk to convert ends: the last comma between elements within STEP_BYTES.

    If there is no such comma, return the offset of the bracket that closes the array or object, or that opens an
    element larger than STEP_BYTES.
    """
    if (
        _NESTED.search(text, offset, offset + STEP_BYTES) is None
        and (comma := text.rfind(b",", offset, offset + STEP_BYTES)) >= 0
    ):
        return comma  # fast path for a run without strings or nesting, such as numbers
    child, children = _patterns()
    end = _match_end(children, text, offset)
    if end > offset:
        return end - 1
    while True:
        offset = _match_end(child, text, offset)
        if text[offset] in b"[]{},":
            return offset
        if text[offset] == ord('"'):
            offset += 1
            while text[offset] != ord('"'):
                offset = _match_end(_IN_TEXT, text, offset)
                yield
            offset += 1
