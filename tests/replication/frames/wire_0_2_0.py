"""The format of what nodes send to each other: frames of msgpack.

A frame is its length in 4 bytes (big endian) and one msgpack value. This file defines the two frames that open a
connection and every later message (`MESSAGES`); `security` adds proofs and seals.

Invariant: the announced length is checked before a byte of the frame is kept. Bytes that are not exactly one
well-formed value of the expected kind raise Malformed, and nothing else. So a message that reaches the cycle has all
its fields, each with its type. Nothing is ever unpickled.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal, NoReturn, NotRequired, TypedDict

import msgspec
from msgspec import Meta

#: Increase it when new and old nodes cannot talk to each other: both sides then refuse the connection.
PROTOCOL: Final = 2
FRAME_BYTES_MAX: Final = 64 << 20
#: Maximum size of a frame before the peer is admitted: enough for a hello.
HELLO_BYTES_MAX: Final = 16 << 10
#: Maximum number of frames that may arrive at once before that: the peer must wait for answers.
HELLO_FRAMES_MAX: Final = 2
PREFIX_BYTES: Final = 4


Buffer = bytes | bytearray | memoryview
#: Each lane is a pair of connections. `links` says what they are for.
Lane = Literal["main", "bulk", "work"]


class Malformed(Exception):
    """The peer sent bytes that are not a valid frame."""


#: An index, a term, or a count. It fits 8 bytes on disk, also when 1 is added.
Number = Annotated[int, Meta(ge=0, le=(1 << 63) - 2)]
#: A hello, and a refusal that repeats its texts, must fit HELLO_BYTES_MAX.
Name = Annotated[str, Meta(max_length=512)]


class Hello(msgspec.Struct, tag="hello", tag_field="kind"):
    """Says who a node is: the first frame of a connection, and the answer to it.

    Fields that protocol 1 did not have need a default. Then such a node is refused because of its protocol, and not
    because of an unreadable hello."""

    protocol: int
    cluster_id: Name
    node_id: Name
    node_uuid: Name
    boot: Number
    api_url: Name
    peer_address: Name
    version: Name
    last_index: Number
    term: Number
    #: Unique id of this start. "": an older version without one.
    boot_id: Name = ""
    #: Log index of its newest configuration. 0: the first one of the cluster.
    config_index: Number = 0
    #: Whether that configuration has a member with this name.
    member: bool = True
    #: Whether that member has the uuid of this folder.
    named: bool = False
    #: Newest version of the state machine that it can run.
    machine_version: Number = 1
    lane: Lane = "main"
    #: Id of the node that it wants to reach. "" in an answer.
    to: Name = ""


class Refusal(msgspec.Struct, tag="refusal", tag_field="kind"):
    """The answer to a hello that was not accepted."""

    reason: str
    #: This folder must never take part again under this name.
    final: bool = False
    #: Log index of the configuration that decided this.
    config_index: Number = 0
    #: Index that the node had acknowledged, if its hello announced a shorter log.
    acknowledged: Number = 0


_VOTE_ASKED: Final = {"term": Number, "last_index": Number, "last_term": Number, "transfer": bool}
_VOTE_ANSWERED: Final = {"term": Number, "asked": Number, "granted": bool}
#: A type byte and the payload.
_Command = Annotated[bytes, Meta(min_length=1)]
#: A command of the state machine: an array that begins with its tag.
_Encoded = Annotated[bytes, Meta(min_length=2)]
#: Milliseconds since 1970, negative on a node whose clock was never set.
_Wall = Annotated[int, Meta(ge=-(1 << 62), le=1 << 62)]

#: Kind -> the fields of its messages besides `type`. Other fields are dropped when a message arrives.
MESSAGES: Final[dict[str, dict[str, Any]]] = {
    "append": {
        "term": Number,
        "round": Number,
        "prev_index": Number,
        "prev_term": Number,
        "commit": Number,
        "compact": Number,
        "entries": list[tuple[Number, _Command]],
        "wall": _Wall,
        "lease": Number,
        # Last index on the leader's own disk. Older versions do not send it.
        "durable": NotRequired[Number],
    },
    "append_answer": {
        "term": Number,
        "round": Number,
        "ok": bool,
        "match": Number,
        "prev_index": Number,
        "hint": Number,
        "applied": Number,
        "wall": _Wall,
        "low": bool,
    },
    "prevote": _VOTE_ASKED,
    "prevote_answer": _VOTE_ANSWERED,
    "vote": _VOTE_ASKED,
    "vote_answer": _VOTE_ANSWERED,
    "timeout_now": {"term": Number},
    "echo": {"term": Number, "round": Number},
    "ping": {},
    "digest": {"index": Number, "digest": str},
    "roster": {"known": dict[str, tuple[str, Number, Number]]},
    # From and to nodes for which `Members.takes_commands` holds. `forwards` says what they mean.
    "commands": {
        "first": Number,
        "seen": Number,
        # Command, weight, client, id and digest of its token.
        "commands": list[tuple[_Encoded, Number, str, str, bytes]],
    },
    "placed": {"term": Number, "index": Number, "numbers": list[Number], "positions": list[Number]},
    "committed": {"term": Number, "commit": Number},
    "outcomes": {
        # Number, kind, text.
        "refused": list[tuple[Number, str, str]],
        # Number, index, position, wall time, reply, leased messages.
        "replies": list[tuple[Number, Number, Number, _Wall, bytes, bytes]],
    },
    "index_asked": {"number": Number},
    "index": {"term": Number, "number": Number, "index": Number},
    # See `calls`.
    "call": {"number": Number, "name": str, "data": bytes, "token": str, "digest": bytes},
    "result": {"number": Number, "error": tuple[str, str] | None, "data": bytes},
    # Queue -> leases that wait for its messages, and those that were woken and are not answered. See `api/waiters`.
    "waiting": {"queues": dict[str, tuple[Number, Number]]},
    # Queue -> how many of its waiting leases to wake.
    "wake": {"queues": dict[str, Number]},
    "snapshot_offer": {"term": Number, "index": Number, "snapshot_term": Number, "bytes": Number, "id": str},
    "snapshot_ask": {"term": Number, "id": str, "offset": Number},
    "snapshot_chunk": {"term": Number, "id": str, "offset": Number, "data": bytes, "checksum": int},
}


class Splitter:
    """Cuts the bytes of one connection into frames."""

    __slots__ = ("_needed", "_partial", "limit", "trailer")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        #: Number of bytes after each payload that its length does not count. They are returned with it.
        self.trailer = 0
        self._partial = bytearray()
        #: Minimum length of `_partial` to complete a frame.
        self._needed = PREFIX_BYTES

    def feed(self, data: bytes) -> list[memoryview]:
        """Return the payloads that `data` completes. Raises Malformed for a frame that is too large, or for too many
        frames of a peer that is not admitted."""
        whole: bytes | bytearray = data
        if self._partial:
            self._partial += data
            if len(self._partial) < self._needed:
                return []
            whole, self._partial = self._partial, bytearray()
        return self._split(memoryview(whole))

    def _split(self, view: memoryview) -> list[memoryview]:
        frames: list[memoryview] = []
        start = 0
        while (end := self._end(view, start)) <= len(view):
            if len(frames) == HELLO_FRAMES_MAX and self.limit <= HELLO_BYTES_MAX:
                raise Malformed(f"more than {HELLO_FRAMES_MAX} frames at once before it was admitted")
            frames.append(view[start + PREFIX_BYTES : end])
            start = end
        self._needed = end - start
        self._partial += view[start:]
        return frames

    def _end(self, view: memoryview, start: int) -> int:
        """Return the end of the frame at `start`, or of its length if that has not arrived."""
        after = start + PREFIX_BYTES
        if len(view) < after:
            return after
        length = int.from_bytes(view[start:after], "big")
        if length > self.limit:
            raise Malformed(f"a frame of more than the {self.limit} bytes allowed is announced")
        return after + length + self.trailer


def frame(value: object) -> bytearray:
    """Encode one value as a frame. Raises ValueError when it is too large."""
    data = bytearray(PREFIX_BYTES)
    _encoder.encode_into(value, data, PREFIX_BYTES)
    length = len(data) - PREFIX_BYTES
    if length > FRAME_BYTES_MAX:
        raise ValueError(f"a message of {length} bytes is over the {FRAME_BYTES_MAX} of a frame")
    data[:PREFIX_BYTES] = length.to_bytes(PREFIX_BYTES, "big")
    return data


def framed(payload: bytes) -> bytes:
    """Return a frame with a payload that is not msgpack."""
    return len(payload).to_bytes(PREFIX_BYTES, "big") + payload


def opening(payload: memoryview) -> Hello | Refusal:
    """Decode the first frame of a connection, from either side. Raises Malformed."""
    try:
        return _openings.decode(payload)
    except _UNDECODABLE as error:
        raise Malformed(f"not an opening: {error}") from None


def message(payload: memoryview) -> dict[str, Any] | None:
    """Decode a later frame. Return None for a kind that only newer versions know. Raises Malformed."""
    try:
        decoder = _decoders.get(_kinds.decode(payload).type)
        return None if decoder is None else decoder.decode(payload)
    except _UNDECODABLE as error:
        raise Malformed(f"not a message: {error}") from None


def _no_extensions(code: int, _data: memoryview) -> NoReturn:
    raise ValueError(f"extension type {code}")


class _Kind(msgspec.Struct, gc=False):
    """A message of which only the kind is decoded."""

    type: str


#: The errors of msgspec, and those of text that is not UTF-8, are ValueErrors.
_UNDECODABLE: Final = (ValueError, RecursionError)

_encoder = msgspec.msgpack.Encoder()
_openings: msgspec.msgpack.Decoder[Hello | Refusal] = msgspec.msgpack.Decoder(Hello | Refusal)
_kinds = msgspec.msgpack.Decoder(_Kind, ext_hook=_no_extensions)
_decoders: dict[str, msgspec.msgpack.Decoder[dict[str, Any]]] = {
    kind: msgspec.msgpack.Decoder(TypedDict(kind, {"type": str, **fields}), ext_hook=_no_extensions)  # type: ignore[operator]
    for kind, fields in MESSAGES.items()
}
