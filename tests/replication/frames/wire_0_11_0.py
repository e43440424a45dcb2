"""The wire format between nodes: length-prefixed msgpack frames, and the schema of every message.

A frame is a 4-byte length (big endian) followed by one msgpack value. This module defines the two handshake frames
(`Hello`, `Refusal`) and all later messages (`MESSAGES`). `security` adds authentication and MACs.

Invariant: a frame's declared length is checked before any of its bytes are buffered. Bytes that are not exactly one
well-formed value of the expected type raise Malformed, and no other exception. So a message that reaches the
replication loop has all its fields, each of the right type. Nothing is ever unpickled.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Annotated, Any, Final, Literal, NoReturn, NotRequired, TypedDict, TypeVar

import msgspec
from msgspec import Meta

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

T = TypeVar("T")
Buffer = bytes | bytearray | memoryview
#: A lane is a pair of connections for one kind of traffic: "main" for Raft, "bulk" for snapshots, "work" for forwarded
#: commands.
Lane = Literal["main", "bulk", "work"]


class Malformed(Exception):
    """The peer sent bytes that are not a valid frame."""


class TooLarge(ValueError):
    """A message does not fit into a frame."""


#: A log index, a term, or a count. It fits into 8 bytes on disk, even after adding 1.
Number = Annotated[int, Meta(ge=0, le=(1 << 63) - 2)]
#: A string field of a `Hello`. Its length is limited so that a `Hello`, and a `Refusal` that quotes it, fit into
#: HELLO_BYTES_MAX.
Name = Annotated[str, Meta(max_length=512)]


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

    Fields that protocol 1 did not have need a default, so that a protocol 1 node is refused for its protocol version,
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
    #: Unique id of this start of the sender's process. Empty from older versions.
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
    #: Address that the dialer has dialed. Empty in the acceptor's response, and from older versions.
    to_address: Name = ""
    #: Set by a node that asks to be re-seeded. If its data is damaged, `node_uuid` is empty, and it is never admitted.
    reseed: ReseedRequest | None = None
    #: True if the sender serves no clients, because a recovery has replaced its cluster.
    replaced: bool = False
    #: Identifies the backup from which the sender's cluster was restored. Empty if there is none, or it is unknown.
    backup: Name = ""
    #: Member -> the uuid of its latest data folder in the sender's newest configuration. Empty from older versions.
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
    #: The response to `Hello.reseed`. Older versions send none.
    reseed: ReseedDecision | None = None
    #: The recovery that has replaced the cluster of the refused node. Older versions send none.
    recovery: Recovery | None = None


_VOTE_REQUEST: Final = {"term": Number, "last_index": Number, "last_term": Number, "transfer": bool}
_VOTE_RESPONSE: Final = {"term": Number, "asked": Number, "granted": bool}
#: The content of a log entry: a type byte and the payload.
_Command = Annotated[bytes, Meta(min_length=1)]
#: An encoded state machine command: a msgpack array that starts with its tag.
_Encoded = Annotated[bytes, Meta(min_length=2)]
#: Milliseconds since the Unix epoch. Negative on a node whose clock was never set.
_Wall = Annotated[int, Meta(ge=-(1 << 62), le=1 << 62)]
#: Uuids of the data folders of which the sender's tables are an unverified copy. See `verification.lineage`.
_SOURCES: Final = {"sources": NotRequired[list[Name]]}

#: Message type -> its fields besides `type`. Unknown fields are dropped when a message is decoded.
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
        # Last log index on the leader's own disk. Older versions do not send it.
        "durable": NotRequired[Number],
        # By how much "wall" is ahead of cluster time, see `clock_jump`. Omitted if that is 0.
        "jump": NotRequired[Number],
        # Member -> milliseconds for which the leader has not heard from it. Omitted if no member is silent.
        "silent": NotRequired[dict[str, Number]],
        # Only to a standby, whose "commit" is lower: (the leader's commit index, a time before which no later entry was
        # acknowledged, or 0).
        "acknowledged": NotRequired[tuple[Number, _Wall]],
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
        # The sender's cluster time, for a new leader, if "wall" has jumped. See `clock_jump`.
        "steady": NotRequired[_Wall],
        "low": bool,
        # (free disk, free LMDB pages, reserve) in bytes. Sent only by a node whose disk is almost full.
        "disk": NotRequired[tuple[Number, int, Number]],
        # Free bytes on the disk. Sent only by a node whose disk is approaching its reserve.
        "near": NotRequired[Number],
        # Sent only while the disk has no room for rewrites. See `DiskSpace.rewrite_pace`.
        "no_rewrites": NotRequired[bool],
        # See `DiskLatency.own`. Older versions do not send it.
        "write_us": NotRequired[tuple[Number, Number]],
        # (first log index, last log index, sum of the hashes of their replies). Older versions do not send it.
        "replies": NotRequired[tuple[Number, Number, Number]],
    },
    "prevote": _VOTE_REQUEST,
    "prevote_answer": _VOTE_RESPONSE,
    "vote": _VOTE_REQUEST,
    "vote_answer": _VOTE_RESPONSE,
    "timeout_now": {"term": Number},
    "echo": {"term": Number, "round": Number},
    "ping": {},
    # The sender is shutting down gracefully.
    "stopping": {},
    "digest": {"index": Number, "digest": str, **_SOURCES},
    # Sent while a member is halted, which may then be overruled without a digest.
    "sources": _SOURCES,
    # A client waits for the digest at this log index, so it is not throttled.
    "digest_awaited": {"index": Number},
    # The sender still works on its digests up to this log index. A repair needs the digest at `required`.
    "digest_running": {"index": Number, "required": NotRequired[Number]},
    # The last result that the sender knows: an encoded `verification_results.Verification`.
    "verified": {"result": bytes},
    # The sender exits, because its data is damaged.
    "damaged": {},
    # A scan of the sender's tables at this log index has found a wrong checksum. The sender keeps voting.
    # `obstacle` says why the sender's machine rules out a re-seed.
    "corrupt": {"index": Number, "obstacle": NotRequired[str]},
    # Asks the leader for a re-seed, because a snapshot does not fit. `request` is an encoded `ReseedRequest`.
    "outdated": {"request": bytes},
    "outdated_answer": {"reason": str},
    # Asks the leader for a digest, because an entry has failed once on the sender.
    "digest_asked": {},
    # Asks the leader for a quarantine, because entries keep failing once on the sender. The fields are those of `Void`.
    "quarantine_asked": {"owner": str, "error": str, "text": str, "release": str},
    # Sent while a member is halted. `halt` is the sender's encoded `replica.Halt`, or empty if it is not halted.
    "halt": {"applied": Number, "halt": bytes},
    # From the leader: standby -> the fields of its `standby.lag.Lag`, and the standbys whose disk is low.
    "standby_lags": {"lags": dict[str, tuple[str, _Wall, Number]], "low": list[str]},
    "roster": {"known": dict[str, tuple[str, Number, Number]]},
    # Command forwarding, described in `forwarding.follower_side`. Used only with nodes for which
    # `Members.supports_forwarding` is true.
    "commands": {
        "first": Number,
        "seen": Number,
        # Each item: (encoded command, weight, client, token id, token digest).
        "commands": list[tuple[_Encoded, Number, str, str, bytes]],
    },
    "placed": {"term": Number, "index": Number, "numbers": list[Number], "positions": list[Number]},
    "committed": {"term": Number, "commit": Number},
    "outcomes": {
        # Each item: (command number, error class, error message).
        "refused": list[tuple[Number, str, str]],
        # Each item: (command number, log index, position in the entry, wall time, reply, leased messages).
        "replies": list[tuple[Number, Number, Number, _Wall, bytes, bytes]],
    },
    "index_asked": {"number": Number},
    # "commit" is sent only to a standby, which must not take "index" as its commit index.
    "index": {"term": Number, "number": Number, "index": Number, "commit": NotRequired[Number]},
    # RPC request and response, see `forwarding.rpc`.
    "call": {"number": Number, "name": str, "data": bytes, "token": str, "digest": bytes},
    "result": {"number": Number, "error": tuple[str, str] | None, "data": bytes},
    # For long polling: queue key -> (number of long polls that wait on the sending node, number that were woken there
    # and have not responded yet).
    "waiting": {"queues": dict[str, tuple[Number, Number]]},
    # Queue key -> number of long polls for that queue that the receiving node should wake.
    "wake": {"queues": dict[str, Number]},
    "snapshot_offer": {
        "term": Number,
        "index": Number,
        "snapshot_term": Number,
        "bytes": Number,
        # The room that the loaded tables need. Older versions do not send it.
        "tables_bytes": NotRequired[Number],
        "id": str,
        **_SOURCES,
    },
    # "loaded": how many bytes of the complete download are loaded. Older versions do not send it.
    "snapshot_ask": {"term": Number, "id": str, "offset": Number, "loaded": NotRequired[Number]},
    # The fields of a `replica.CopyProblem`, and whether the sender would refuse another offer.
    "snapshot_refused": {"missing_bytes": Number, "error": str, "waits": bool},
    "snapshot_size": {"tables_bytes": Number},
    "snapshot_chunk": {"term": Number, "id": str, "offset": Number, "data": bytes, "checksum": int},
}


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


def parts(items: Sequence[T], size: Callable[[T], int], bytes_max: int = FRAME_BYTES) -> Iterator[Sequence[T]]:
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


def message(payload: memoryview) -> dict[str, Any] | None:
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
_decoders: dict[str, msgspec.msgpack.Decoder[dict[str, Any]]] = {
    kind: msgspec.msgpack.Decoder(TypedDict(kind, {"type": str, **fields}), ext_hook=_no_extensions)  # type: ignore[operator]
    for kind, fields in MESSAGES.items()
}
