"""The wire format between nodes: length-prefixed msgpack frames, and their decoders.

A frame is a 4-byte length (big endian) followed by one msgpack value. This module defines the two handshake frames
(`Hello`, `Refusal`), and `peer_messages` all later messages. `security` adds authentication and MACs.

Invariant: a frame's declared length is checked before any of its bytes are buffered. Bytes that are not exactly one
well-formed value of the expected type raise Malformed, and no other exception. So a message that reaches the
replication loop has all its fields, each of the right type. Nothing is ever unpickled.
"""

import struct
from collections.abc import Callable, Iterator
from typing import Annotated, Final, Literal, NoReturn

import msgspec
from msgspec import Meta

from tests.replication.frames.peer_messages_0_18_0 import MESSAGES, Name, Number, PeerMessage

#: Version of the peer protocol. Increase it when new and old nodes cannot talk to each other: both sides then refuse
#: the connection.
PROTOCOL: Final = 2
FRAME_BYTES_MAX: Final = 64 << 20
#: Target size of a frame with many items: the frame ends with the item that reaches this size.
FRAME_BYTES: Final = 1 << 20
#: Maximum size of a frame before the peer is admitted. It is enough for a `Hello`.
HELLO_BYTES_MAX: Final = 16 << 10
#: Maximum number of frames in one read before the peer is admitted. A correct peer never sends more, because it must
#: wait for each response during the handshake.
HELLO_FRAMES_MAX: Final = 2
PREFIX_BYTES: Final = 4
#: Part of a `Refusal.reason`, by which `raftq why` recognizes it.
OTHER_BACKUP: Final = "were restored from different backups"

Buffer = bytes | bytearray | memoryview
#: A lane is a pair of connections for one kind of traffic: "main" for Raft, "bulk" for snapshots, "work" for forwarded
#: commands.
Lane = Literal["main", "bulk", "work"]


class Malformed(Exception):
    """The peer sent bytes that are not a valid frame."""


class TooLarge(ValueError):
    """A message does not fit into a frame."""


class ReseedRequest(msgspec.Struct, frozen=True):
    """A node's request to take part again with a new data folder. See `replication.reseed`."""

    #: "checksum" or "digest" for damage, "empty" or "outdated". Other causes are never approved.
    cause: Name
    #: A description of the damage, for operators.
    detail: Name = ""
    #: Uuid and start counter of the damaged folder. The uuid is empty if the folder is empty or unreadable.
    uuid: Name = ""
    boot: Number = 0
    #: Free disk space above the reserve. Negative if there is less than the reserve. For outdated data: the
    #: largest copy that fits once that data is deleted.
    spare_bytes: Annotated[int, Meta(ge=-(1 << 62), le=1 << 62)] = 0
    reseeded_seconds_ago: float | None = None
    #: False if the node has not asked, and only an operator may decide.
    automatic: bool = True


class ReseedDecision(msgspec.Struct, frozen=True):
    #: "approved": the old folder is excluded. "waiting": ask again. "refused": never. "not-leader": ask another node.
    state: Name
    #: Why the node must wait, or is refused.
    reason: str = ""


class Recovery(msgspec.Struct, frozen=True, kw_only=True):
    """A run of `raftq recover`, which made `node` of the cluster `old_cluster_id` a new cluster."""

    cluster_id: Name
    old_cluster_id: Name
    node: Name
    #: Unix time in milliseconds of the recovery.
    at_ms: Number
    #: The recovery point: the new cluster has everything that the old one acknowledged before this time.
    point_ms: Number
    #: Timestamp of the last log entry that the new cluster has from the old one.
    last_entry_ms: Number
    #: Whether the nodes of the old cluster are to stop serving clients.
    stops_old_site: bool = False
    #: Timestamp of the last entry that was known to be committed. None if a release up to 0.9.0 wrote the record.
    committed_ms: Number | None = None


class Hello(msgspec.Struct, tag="hello", tag_field="kind"):
    """The handshake message with which a node identifies itself. Each side of a connection sends one first.

    Fields that the first release did not have need a default, so that a node of any release is refused for its version,
    and not for an undecodable hello.
    """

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
    #: Unique id of this start of the sender's process.
    boot_id: Name = ""
    #: Log index of the sender's newest cluster configuration. 0 for the cluster's initial configuration.
    config_index: Number = 0
    #: Whether the sender's newest configuration has a member with the sender's name.
    member: bool = True
    #: Whether the sender's newest configuration also lists the uuid of the sender's data folder, not only its name.
    #: False for a newcomer until it knows that its uuid is committed.
    named: bool = False
    #: Newest state machine version that the sender supports.
    machine_version: Number = 1
    lane: Lane = "main"
    #: Id of the node that the dialer wants to reach. Empty in the acceptor's response.
    to: Name = ""
    #: Address that the dialer has dialed. Empty in the acceptor's response.
    to_address: Name = ""
    #: Set by a node that asks to be re-seeded. If its data is damaged, `node_uuid` is empty, and it is never admitted.
    reseed: ReseedRequest | None = None
    #: True if the sender serves no clients, because a recovery has replaced its cluster.
    replaced: bool = False
    #: Identifies the backup from which the sender's cluster was restored. Empty if there is none, or it is unknown.
    backup: Name = ""
    #: Member -> the uuid of its latest data folder in the sender's newest configuration.
    folders: dict[Name, Name] = {}


#: The reason with which a node refuses its peers after it has lost a file.
FILES_LOST: Final = "its data files were deleted, so back it up before any restart"


class Refusal(msgspec.Struct, tag="refusal", tag_field="kind"):
    """The response to a `Hello` that was not accepted."""

    reason: str
    #: If true, the refused node must never take part again with this data folder and name.
    final: bool = False
    #: Log index of the cluster configuration on which the refusal is based.
    config_index: Number = 0
    #: The log index that the refused node had acknowledged earlier, if its `Hello` reported a shorter log.
    acknowledged: Number = 0
    #: The response to `Hello.reseed`.
    reseed: ReseedDecision | None = None
    #: The recovery that has replaced the cluster of the refused node.
    recovery: Recovery | None = None


_PREFIX = struct.Struct(">I")


class Splitter:
    """Splits the byte stream of one connection into frames."""

    __slots__ = ("_needed", "_partial", "limit", "trailer")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        #: Number of bytes (the MAC) that follow each payload and are not counted in its length. They are returned with
        #: the payload.
        self.trailer = 0
        self._partial = bytearray()
        #: Length that `_partial` must reach before a frame can be complete.
        self._needed = PREFIX_BYTES

    def feed(self, data: bytes) -> list[memoryview]:
        """Return the payloads of the frames that `data` completes.

        Raises Malformed for a frame that is too large, and for too many frames from a peer that is not admitted yet.
        """
        buffer: bytes | bytearray = data
        if self._partial:
            self._partial += data
            if len(self._partial) < self._needed:
                return []
            buffer = self._partial
            self._partial = bytearray()
        elif len(data) >= PREFIX_BYTES:  # fast path: exactly one frame
            (length,) = _PREFIX.unpack_from(data)
            if PREFIX_BYTES + length + self.trailer == len(data) and length <= self.limit:
                return [memoryview(data)[PREFIX_BYTES:]]
        view = memoryview(buffer)
        size = len(buffer)
        start = 0
        frames: list[memoryview] = []
        while start < size:
            end = payload = start + PREFIX_BYTES
            if end <= size:
                (length,) = _PREFIX.unpack_from(view, start)
                if length > self.limit:
                    raise Malformed(f"a frame of more than the {self.limit} bytes allowed is announced")
                end += length + self.trailer
            if end > size:
                self._needed = end - start
                self._partial += view[start:]
                break
            if len(frames) == HELLO_FRAMES_MAX and self.limit <= HELLO_BYTES_MAX:
                raise Malformed(f"more than {HELLO_FRAMES_MAX} frames at once before it was admitted")
            frames.append(view[payload:end])
            start = end
        return frames


def frame(value: object) -> bytearray:
    """Encode one value as a frame. Raises TooLarge."""
    data = bytearray(PREFIX_BYTES)
    _encoder.encode_into(value, data, PREFIX_BYTES)
    length = len(data) - PREFIX_BYTES
    if length > FRAME_BYTES_MAX:
        raise TooLarge(f"a message of {length} bytes is over the {FRAME_BYTES_MAX} of a frame")
    _PREFIX.pack_into(data, 0, length)
    return data


def parts[T](items: list[T], size: Callable[[T], int], bytes_max: int = FRAME_BYTES) -> Iterator[list[T]]:
    """Split `items` into groups, one per frame. A group ends with the item that brings its size to `bytes_max`."""
    start = total = 0
    for end, item in enumerate(items, 1):
        total += size(item)
        if total >= bytes_max or end == len(items):
            yield items[start:end]
            start = end
            total = 0


def framed(payload: bytes) -> bytes:
    """Return a frame with a raw payload, which is not encoded as msgpack."""
    return len(payload).to_bytes(PREFIX_BYTES, "big") + payload


def opening(payload: memoryview) -> Hello | Refusal:
    """Decode the handshake frame of a connection, from either side. Raises Malformed."""
    try:
        return _openings.decode(payload)
    except _UNDECODABLE as error:
        raise Malformed(f"not an opening: {error}") from None


def message(payload: memoryview) -> PeerMessage | None:
    """Decode a frame after the handshake.

    Return None for a message type that only newer versions know. Raises Malformed.
    """
    try:
        decoder = _decoders.get(_kinds.decode(payload).type)
        return None if decoder is None else decoder.decode(payload)
    except _UNDECODABLE as error:
        raise Malformed(f"not a message: {error}") from None


def _no_extensions(code: int, _data: memoryview) -> NoReturn:
    raise ValueError(f"extension type {code}")


class _Kind(msgspec.Struct, gc=False):
    """Decodes only the `type` field of a message, to choose the full decoder."""

    type: str


#: The exceptions that decoding can raise. msgspec's errors, and those for invalid UTF-8, are ValueErrors.
_UNDECODABLE: Final = (ValueError, RecursionError)

_encoder = msgspec.msgpack.Encoder()
_openings: msgspec.msgpack.Decoder[Hello | Refusal] = msgspec.msgpack.Decoder(Hello | Refusal)
_kinds = msgspec.msgpack.Decoder(_Kind, ext_hook=_no_extensions)
_decoders: dict[str, msgspec.msgpack.Decoder[PeerMessage]] = {
    kind: msgspec.msgpack.Decoder(message_class, ext_hook=_no_extensions) for kind, message_class in MESSAGES.items()
}
