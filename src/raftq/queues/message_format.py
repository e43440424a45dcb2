"""The binary format of messages: many messages in one blob, which the API packs once and the state machine stores
unchanged.

A blob is `u32 count`, then `count` times `u32 end` (offset after message i, from the start of the data), then the data.
A message is `u8 kind, u8 group_bytes, u16 attributes_bytes, group, attributes, body`. Attributes are the text of a JSON
object, or empty. A body of kind JSON is JSON text, and a body of kind BINARY is raw bytes. Integers are little-endian.
If bit 7 of `kind` is set, an `Extension` precedes the body: `u16 bytes`, then a msgpack array of its fields.

If bit 6 of `kind` is set, the body is compressed (`compressed_body.py`). A blob with such a message ends with a second
table of `count` times `u32 end`, which has the offsets that the plain messages would have. Limits and statistics count
plain bytes, so measure with `plain_size` and `plain_blob_size` instead of `len`.

Only this module changes packed messages. Everything that a function does not change is preserved byte for byte,
including fields that a newer version added.
"""

import struct
import sys
from array import array
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import NamedTuple

import msgspec

from raftq.queues import compressed_body

#: Values of a message's `kind` byte: the body is JSON text, or raw bytes.
JSON = 0
BINARY = 1
#: Flag in the `kind` byte: the message has an `Extension` before its body.
EXTENDED = 0x80
#: Flag in the `kind` byte: the body is compressed. No client controls this byte.
COMPRESSED = 0x40

#: Maximum plain size of a blob of several messages. A single message may be larger.
BLOB_BYTES_MAX = 64 * 1024

#: Header of a message that has a JSON body and no group, attributes or extension. Nearly every message starts like
#: this.
PLAIN_JSON = b"\0\0\0\0"
_PLAIN_BYTES = len(PLAIN_JSON)

#: The `signal` of a message whose wait has ended without one.
TIMED_OUT = b"null"

_HEADER = struct.Struct("<BBH")
#: Where `attributes_bytes` is in the header.
ATTRIBUTES_SIZE_OFFSET = 2
_COUNT = struct.Struct("<I")
_SINGLE = struct.Struct("<II")
_U16 = struct.Struct("<H")
#: The first bytes of a blob that contains exactly one message.
_ONE = _COUNT.pack(1)
_LITTLE = sys.byteorder == "little"


class DeadLetter(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """Where a dead letter came from, and why.

    The state machine stores this struct, so it can never get another field.
    """

    #: Key and number of the message's previous queue, and its priority and sequence number there.
    queue: str
    queue_number: int
    priority: int
    number: int
    #: Why the message was dead-lettered: "max_failures", "rejected", "rejected: <why>" or "retention".
    reason: str
    #: The message's failure and delivery counts in its previous queue.
    failures: int
    deliveries: int
    #: Wall times at which the message was enqueued in its previous queue, and at which it was dead-lettered.
    enqueued_at_ms: int
    dead_at_ms: int


class Extension(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """Optional fields of a message, at most 65,535 bytes when packed.

    A new field must be added at the end, with a default.
    """

    dead: DeadLetter | None = None
    #: How often the message was redriven from a dead-letter queue.
    redriven: int = 0
    #: Unused. The field must stay, because stored extensions are arrays that include it.
    replace_key: str | None = None
    #: The last nack reason from the message's previous queue. It is stored only if set, so that the encoding of other
    #: messages does not change.
    nack_reason: str | None = None
    #: Name of the token that sent the message, recorded from machine version 10 on. It is preserved when the message
    #: moves to another queue.
    sender: str | None = None
    #: Where the job failed, if the nack or reject that made it a dead letter said so. It is stored from machine version
    #: 15 on, because older nodes would not remove it in a redrive.
    traceback: str | None = None
    #: The name of the signal for which the message waits, or has waited. See `features.signals`.
    wait_for: str | None = None
    #: How that wait has ended: the signal's value as JSON text, or `TIMED_OUT`.
    signal: bytes | None = None

    @property
    def awaited_name(self) -> str | None:
        """The name for which the message still waits. A message that has expired meanwhile never waits again."""
        return self.wait_for if self.signal is None and self.dead is None and not self.redriven else None

    @property
    def wait_text(self) -> bytes:
        """The name and the value of the signal, for a text search."""
        return b"%s\n%s" % ((self.wait_for or "").encode(), b"" if self.signal in (None, TIMED_OUT) else self.signal)

    def last_reason(self, failures: int, reason: str | None) -> str | None:
        """Return why the message failed last, or None.

        `failures` and `reason` are the failure count and the last nack reason in the message's current queue. If there
        is no such reason, the one from its previous queue may still apply. A dead letter keeps that reason until a nack
        gives a new one, so that leasing it for inspection does not erase it. A redriven message loses it at its next
        failure.
        """
        keeps = self.dead is not None or not failures
        return self.nack_reason if reason is None and keeps else reason


class UnpackedMessage(NamedTuple):
    kind: int
    group: str
    #: The attributes as the text of a JSON object, or b"".
    attributes: bytes
    stored_body: bytes
    extension: Extension = Extension()
    is_compressed: bool = False

    @property
    def body(self) -> bytes:
        """The plain body. Each use expands a compressed one. Raises DamagedBody."""
        if self.is_compressed:
            return bytes(compressed_body.expand(self.stored_body))
        return self.stored_body


_NO_EXTENSION = Extension()
_encode = msgspec.msgpack.Encoder().encode
_decode_extension = msgspec.msgpack.Decoder(Extension).decode
_decode_fields = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


def pack_message(
    body: bytes,
    *,
    kind: int = JSON,
    group: bytes = b"",
    attributes: bytes = b"",
    extension: Extension = _NO_EXTENSION,
) -> bytes:
    if extension is not _NO_EXTENSION and extension != _NO_EXTENSION:
        fields = msgspec.structs.astuple(extension)
        return _join_fields(kind, group, attributes, _encode(fields if extension.wait_for else fields[:-2]), body)
    if not group and not attributes:
        return (PLAIN_JSON if kind == JSON else b"\1\0\0\0") + body
    return _join_fields(kind, group, attributes, b"", body)


#: Constants with which `plain_prefix` recognizes a message that has only a JSON body and a sender name: the header of
#: such a message, the byte offset of its extension fields, and the encoded fields that precede the name.
_SENDER_HEADER = bytes((EXTENDED | JSON, 0, 0, 0))
_SENDER_FIELDS_OFFSET = len(_SENDER_HEADER) + _U16.size
_SENDER_FIELDS = _encode([None, 0, None, None, ""])[:-1]


@lru_cache(1024)
def _sender_extension(sender: str) -> tuple[bytes, bytes]:
    """Return (encoded `Extension` that names this sender, prefix for a JSON body).

    The prefix followed by a JSON body is a complete packed message with that extension, and with no group or
    attributes.
    """
    extension = _encode([None, 0, None, None, sender])
    return extension, _join_fields(JSON, b"", b"", extension, b"")


def with_sender(messages: Sequence[bytes], sender: str) -> list[bytes]:
    """Return the packed messages with the name of their sender added. Only a wait may be in their extension."""
    extension, head = _sender_extension(sender)
    return [
        head + message[_PLAIN_BYTES:] if message.startswith(PLAIN_JSON) else _with_sender(message, sender, extension)
        for message in messages
    ]


def _with_sender(data: bytes, sender: str, extension: bytes) -> bytes:
    if data[0] >= EXTENDED:
        return _with_field(data, "sender", sender)
    kind, group, attributes, _, body = _split_fields(data)
    return _join_fields(kind, group, attributes, extension, body)


def has_signal(data: bytes) -> bool:
    """Return whether a signal, and not a timeout, has ended the wait of a packed message."""
    return extension_of(data).signal not in (None, TIMED_OUT)


def with_signal(data: bytes, signal: bytes) -> bytes:
    """Return the packed message, which has `wait_for`, with the outcome of its wait."""
    return _with_field(data, "signal", signal)


def _with_field(data: bytes, name: str, value: object) -> bytes:
    """Change a field that the extension of the packed message already has."""
    kind, group, attributes, extension, body = _split_fields(data)
    fields: list[object] = list(_decode_fields(extension))
    fields[Extension.__struct_fields__.index(name)] = value
    return _join_fields(kind, group, attributes, _encode(fields), body)


def plain_prefix(data: bytes) -> bytes | None:
    """Return the bytes before the body if the message has only a plain JSON body and perhaps a sender, else None."""
    if data.startswith(PLAIN_JSON):
        return PLAIN_JSON
    if data.startswith(_SENDER_HEADER) and data.startswith(_SENDER_FIELDS, _SENDER_FIELDS_OFFSET):
        return data[: _SENDER_FIELDS_OFFSET + int(_U16.unpack_from(data, len(_SENDER_HEADER))[0])]
    return None


def unpack_message(data: bytes) -> UnpackedMessage:
    kind, group, attributes, fields, body = _split_fields(data)
    extension = _decode_extension(fields) if fields else _NO_EXTENSION
    return UnpackedMessage(kind & ~COMPRESSED, group.decode(), attributes, body, extension, kind >= COMPRESSED)


def plain_size(data: bytes) -> int:
    """Return the size that a packed message has without compression."""
    if not data or not data[0] & COMPRESSED:
        return len(data)
    offset = body_offset(data, 0)
    return offset + compressed_body.plain_size(data, offset)


def plain_header(data: bytes, start: int = 0) -> bytes:
    """Return the bytes before the body of the message at `start`, as they are without compression."""
    return b"%c%b" % (data[start] & ~COMPRESSED, data[start + 1 : body_offset(data, start)])


def expand(data: bytes) -> bytes:
    """Return the packed message with a plain body. Raises DamagedBody."""
    if not data[0] & COMPRESSED:
        return data
    header = plain_header(data)
    return header + compressed_body.expand(memoryview(data)[len(header) :])


def compress(data: bytes) -> bytes:
    """Like `compress_blob`, for one packed message."""
    return unpack(compress_blob(pack_plain([data])))[0]


def compress_blob(blob: bytes) -> bytes:
    """Return a plain blob with its large bodies compressed. Not for the state machine.

    Neighbours tend to be alike, so the blob stays plain if its first large body gains too little.
    """
    number = _COUNT.unpack_from(blob)[0]
    base = start = 4 + 4 * number
    view = memoryview(blob)
    messages = []
    has_gained = False
    for (end,) in _COUNT.iter_unpack(view[4:base]):
        stop = base + end
        offset = body_offset(blob, start)
        is_large = stop - offset >= compressed_body.BYTES_MIN
        if is_large and (body := compressed_body.compress(view[offset:stop])):
            messages.append(b"%c%b%b" % (blob[start] | COMPRESSED, blob[start + 1 : offset], body))
            has_gained = True
        elif is_large and not has_gained:
            return blob
        else:
            messages.append(blob[start:stop])
        start = stop
    return pack_plain(messages) + blob[4:base] if has_gained else blob


def _join_fields(kind: int, group: bytes, attributes: bytes, extension: bytes, body: bytes) -> bytes:
    if extension:
        kind |= EXTENDED
        extension = _U16.pack(len(extension)) + extension
    return b"".join((_HEADER.pack(kind, len(group), len(attributes)), group, attributes, extension, body))


def _split_fields(data: bytes) -> tuple[int, bytes, bytes, bytes, bytes]:
    """Split a packed message into (kind, group, attributes, extension, body), the inverse of `_join_fields`."""
    kind, group_bytes, attributes_bytes = _HEADER.unpack_from(data)
    group_end = 4 + group_bytes
    end = group_end + attributes_bytes
    group = data[4:group_end]
    attributes = data[group_end:end]
    if kind < EXTENDED:
        return kind, group, attributes, b"", data[end:]
    body = end + 2 + int(_U16.unpack_from(data, end)[0])
    return kind ^ EXTENDED, group, attributes, data[end + 2 : body], data[body:]


def group_of(data: bytes, start: int = 0) -> bytes:
    """Return the group key of the message that begins at `start`, b"" if it has none."""
    return data[start + 4 : start + 4 + data[start + 1]]


def attributes_span(data: bytes, start: int = 0) -> tuple[int, int]:
    """Return where the attributes of the message at `start` begin and end. A truncated header has none."""
    if len(data) < start + _HEADER.size:
        return 0, 0
    _, group_bytes, attributes_bytes = _HEADER.unpack_from(data, start)
    begin = start + _HEADER.size + group_bytes
    return begin, begin + attributes_bytes


def body_offset(data: bytes, start: int) -> int:
    """Return where the body begins of the message that begins at `start`."""
    kind, group_bytes, attributes_bytes = _HEADER.unpack_from(data, start)
    end: int = start + _HEADER.size + group_bytes + attributes_bytes
    return end if kind < EXTENDED else end + 2 + int.from_bytes(data[end : end + 2], "little")


def extension_of(data: bytes) -> Extension:
    """Return the extension of a packed message."""
    return _NO_EXTENSION if data[0] < EXTENDED else _decode_extension(_split_fields(data)[3])


def for_move(
    data: bytes, dead: DeadLetter | None, redriven: int, nack_reason: str | None, traceback: str | None = None
) -> bytes:
    """Repack a message that moves to another queue. In its `Extension`, only the four given fields change."""
    kind, group, attributes, extension, body = _split_fields(data)
    replace_key, *others = _decode_fields(extension)[2:] if extension else [None]
    fields: list[object] = [dead, redriven, replace_key]
    if traceback is not None or others[2:]:
        fields += [nack_reason, *(others[1:2] or [None]), traceback, *others[3:]]
    elif nack_reason is not None or others[1:]:
        fields += [nack_reason, *others[1:]]
    return _join_fields(kind, group, attributes, _encode(fields), body)


def with_attributes(data: bytes, attributes: bytes) -> bytes:
    """Return the packed message with its attributes replaced."""
    kind, group, _, extension, body = _split_fields(data)
    return _join_fields(kind, group, attributes, extension, body)


def with_content(data: bytes, content: bytes) -> bytes:
    """Return the packed message with the body, attributes and group key of the packed message `content`."""
    kind, group, attributes, _, body = _split_fields(content)
    return _join_fields(kind, group, attributes, _split_fields(data)[3], body)


def without_body(data: bytes) -> bytes:
    """Return the packed message with the JSON value null as its body, and no signal value or traceback."""
    private = extension_of(data)
    if private.signal is not None:
        data = with_signal(data, TIMED_OUT)
    if private.traceback is not None:
        data = _with_field(data, "traceback", None)

    _, group, attributes, extension, _ = _split_fields(data)
    return _join_fields(JSON, group, attributes, extension, b"null")


def with_more_attributes(blob: bytes, more: bytes) -> bytes:
    """Add attributes to the only message of a blob, and return the new blob.

    `more` is the text of a JSON object without its braces.
    """
    kind, group, attributes, extension, body = _split_fields(unpack(blob)[0])
    existing = attributes[:-1] + b"," if len(attributes) > len(b"{}") else b"{"
    return pack([_join_fields(kind, group, existing + more + b"}", extension, body)])


def with_json_body(blob: bytes, body: bytes) -> bytes:
    """Replace the body of the only message of a blob with this JSON text, and return the new blob."""
    _, group, attributes, extension, _ = _split_fields(unpack(blob)[0])
    return pack([_join_fields(JSON, group, attributes, extension, body)])


def pack(messages: Sequence[bytes]) -> bytes:
    """Combine packed messages into a blob."""
    blob = pack_plain(messages)
    for data in messages:
        if data and data[0] & COMPRESSED:
            return blob + _encode_table(map(plain_size, messages))
    return blob


def pack_plain(messages: Sequence[bytes]) -> bytes:
    """Like `pack`, for new messages, none of which can be compressed yet."""
    if len(messages) == 1:
        return _SINGLE.pack(1, len(messages[0])) + messages[0]
    return b"".join((_COUNT.pack(len(messages)), _encode_table(map(len, messages)), *messages))


def _encode_table(sizes: Iterable[int]) -> bytes:
    ends = array("I", accumulate(sizes))
    if not _LITTLE:
        ends.byteswap()
    return ends.tobytes()


def end_offsets(blob: bytes, offset: int = 0, *, plain: bool = False) -> array[int]:
    """Return where each message of the blob at `offset` ends in its data, or would end if all were `plain`."""
    table_bytes = 4 * _COUNT.unpack_from(blob, offset)[0]
    start = len(blob) - table_bytes if plain and has_compressed(blob, offset) else offset + 4
    ends = array("I", blob[start : start + table_bytes])
    if not _LITTLE:
        ends.byteswap()
    return ends


def has_compressed(blob: bytes, offset: int = 0) -> bool:
    """Return whether the blob at `offset` has a compressed message, and thus a table after its data."""
    last_end_at: int = offset + 4 * _COUNT.unpack_from(blob, offset)[0]
    data_bytes: int = _COUNT.unpack_from(blob, last_end_at)[0]
    return len(blob) > last_end_at + 4 + data_bytes


def plain_blob_size(blob: bytes, offset: int = 0) -> int:
    """Return the size that the blob at `offset` has without compression."""
    if not has_compressed(blob, offset):
        return len(blob) - offset
    return 4 + 4 * count(blob, offset) + int.from_bytes(blob[-4:], "little")


def count(blob: bytes | memoryview, offset: int = 0) -> int:
    return int(_COUNT.unpack_from(blob, offset)[0])


def single_blob_size(blob: bytes) -> int | None:
    """Return `plain_blob_size` if the blob has exactly one message, and otherwise None."""
    if blob[:4] != _ONE:
        return None
    return plain_blob_size(blob) if blob[_SINGLE.size] & COMPRESSED else len(blob)


def unpack(blob: bytes, offset: int = 0) -> list[bytes]:
    """Return the packed messages of the blob at `offset`."""
    if blob[offset : offset + 4] == _ONE:
        start = offset + _SINGLE.size
        return [blob[start : start + _SINGLE.unpack_from(blob, offset)[1]]]
    ends = end_offsets(blob, offset)
    base = offset + 4 + 4 * len(ends)
    stops = [base + end for end in ends]
    return [blob[start:stop] for start, stop in zip([base, *stops], stops, strict=False)]


def without_removed(blob: bytes, removed: int, offset: int = 0) -> bytes:
    """Return the blob at `offset` without the messages whose bits are set in `removed`.

    Each removed message is replaced by an empty one, so that the other messages keep their indexes.
    """
    messages = unpack(blob, offset)
    bits = f"{removed:0{len(messages)}b}"[::-1]
    return pack([b"" if bit == "1" else message for bit, message in zip(bits, messages, strict=True)])


def count_valid(blob: bytes) -> int:
    """Return the number of messages in the blob, or 0 if it is not a valid blob."""
    size = len(blob)
    if size < 8:
        return 0
    number = int(_COUNT.unpack_from(blob)[0])
    if not 0 < number <= (size - 4) // 4:
        return 0
    table_bytes = 4 * number
    bytes_after_data = size - 4 - table_bytes - _COUNT.unpack_from(blob, table_bytes)[0]
    return number if bytes_after_data in (0, table_bytes) else 0


def join_singles(blobs: Sequence[bytes]) -> bytes:
    """Like `join`, but faster, for blobs that have one message each."""
    start = _SINGLE.size
    return pack([blob[start:-4] if blob[start] & COMPRESSED else blob[start:] for blob in blobs])


def join(blobs: Sequence[bytes]) -> bytes:
    """Join several blobs into one."""
    if len(blobs) == 1:
        return blobs[0]
    if any(map(has_compressed, blobs)):
        return pack([data for blob in blobs for data in unpack(blob)])
    ends: list[int] = []
    chunks: list[bytes] = []
    base = 0
    for blob in blobs:
        number = count(blob)
        chunks.append(blob[4 + 4 * number :])
        if number == 1:
            ends.append(base + len(blob) - 8)
        else:
            ends += [base + end for end in struct.unpack_from(f"<{number}I", blob, 4)]
        base = ends[-1]
    return b"".join((struct.pack(f"<I{len(ends)}I", len(ends), *ends), *chunks))
