"""The messages that nodes exchange after the handshake, each with a type of its own.

A message is a plain dictionary, so its type costs nothing at run time. Each field is declared once: mypy checks the
senders and the handlers against these classes, and `network.wire` builds its decoders from them.

Released nodes must understand every message. So a new field is `NotRequired`, and no field is ever renamed. A decoder
drops the fields that it does not know. To add a message, declare its class and list the class in `PeerMessage`.
"""

from typing import Annotated, Final, Literal, NotRequired, TypedDict, get_args

from msgspec import Meta

#: A log index, a term, or a count. It fits into 8 bytes on disk, even after adding 1.
Number = Annotated[int, Meta(ge=0, le=(1 << 63) - 2)]
#: A short string. Its length is limited so that a `wire.Hello`, and a `wire.Refusal` that quotes it, fit into
#: `wire.HELLO_BYTES_MAX`.
Name = Annotated[str, Meta(max_length=512)]
#: The content of a log entry: a type byte and the payload.
_Command = Annotated[bytes, Meta(min_length=1)]
#: An encoded state machine command: a msgpack array that starts with its tag.
_Encoded = Annotated[bytes, Meta(min_length=2)]
#: Milliseconds since the Unix epoch. Negative on a node whose clock was never set.
_Wall = Annotated[int, Meta(ge=-(1 << 62), le=1 << 62)]


# Log replication


class OptionalAppendFields(TypedDict, total=False):
    #: Last log index on the leader's own disk.
    durable: Number
    #: By how much `wall` is ahead of cluster time, see `clock_jump`. Omitted if that is 0.
    jump: Number
    #: Member -> milliseconds for which the leader has not heard from it. Omitted if no member is silent.
    silent: dict[str, Number]
    #: Only to a standby, whose `commit` is lower: (the leader's commit index, a time before which no later entry was
    #: acknowledged, or 0).
    acknowledged: tuple[Number, _Wall]


class AppendExtras(OptionalAppendFields):
    """The fields that raftq piggybacks on AppendEntries. The Raft algorithm reads none of them."""

    #: The leader's timestamps, see `ClusterClock.for_followers`.
    wall: _Wall
    lease: Number


class AppendEntries(AppendExtras):
    """The request of figure 2. The connection identifies the sender, so there is no leaderId."""

    type: Literal["append"]
    term: Number
    #: Number of the leader's heartbeat round, which the response echoes.
    round: Number
    #: prevLogIndex and prevLogTerm: the entry just before `entries`.
    prev_index: Number
    prev_term: Number
    #: leaderCommit.
    commit: Number
    #: The follower may compact its log below this index.
    compact: Number
    #: Each item: (term, command). Empty in a heartbeat.
    entries: list[tuple[Number, _Command]]


class OptionalResponseFields(TypedDict, total=False):
    #: The sender's cluster time, for a new leader, if `wall` has jumped. See `clock_jump`.
    steady: _Wall
    #: (free disk, free LMDB pages, reserve) in bytes. Sent only by a node whose disk is almost full.
    disk: tuple[Number, int, Number]
    #: Free bytes on the disk. Sent only by a node whose disk is approaching its reserve.
    near: Number
    #: Sent only while the disk has no room for rewrites. See `DiskSpace.rewrite_pace`.
    no_rewrites: bool
    #: See `DiskLatency.own`.
    write_us: tuple[Number, Number]
    #: (first log index, last log index, sum of the hashes of their replies).
    replies: tuple[Number, Number, Number]


class DiskReport(OptionalResponseFields):
    #: Whether the sender's disk is below its reserve.
    low: bool


class ResponseExtras(DiskReport):
    """The fields that raftq piggybacks on the response to AppendEntries. The Raft algorithm reads none of them."""

    #: The sender's own wall clock.
    wall: _Wall


class AppendResponse(ResponseExtras):
    """Messages are pipelined, so a response repeats what the leader must know about the request."""

    type: Literal["append_answer"]
    term: Number
    #: `round` and `prev_index` are copied from the request.
    round: Number
    prev_index: Number
    #: "success" in figure 2.
    ok: bool
    #: If `ok`: the follower's log on disk matches the leader's up to this index.
    match: Number
    #: If not `ok`: the leader should retry with the entries after this index.
    hint: Number
    #: The follower's applied index.
    applied: Number


class CommitIndex(TypedDict):
    """The leader's commit index, for a follower whose clients should not wait for the next AppendEntries."""

    type: Literal["committed"]
    term: Number
    commit: Number


# Elections


class Candidacy(TypedDict):
    """The fields of both kinds of vote request. The connection identifies the sender, so there is no candidateId."""

    term: Number
    #: lastLogIndex and lastLogTerm.
    last_index: Number
    last_term: Number
    #: True if the sender may replace a leader that is alive, as in a leadership transfer.
    transfer: bool


class Ballot(TypedDict):
    """The fields of both kinds of vote response."""

    #: The voter's own term, and the term of the request.
    term: Number
    asked: Number
    granted: bool


class PreVote(Candidacy):
    """Asks whether the receiver would vote for the sender in `term`, which the sender has not entered yet."""

    type: Literal["prevote"]


class PreVoteResponse(Ballot):
    type: Literal["prevote_answer"]


class RequestVote(Candidacy):
    type: Literal["vote"]


class VoteResponse(Ballot):
    type: Literal["vote_answer"]


class TimeoutNow(TypedDict):
    """Tells the target of a leadership transfer to campaign at once."""

    type: Literal["timeout_now"]
    term: Number


# Liveness and membership


class Echo(TypedDict):
    """A busy follower's response to a heartbeat round. It acknowledges no entries."""

    type: Literal["echo"]
    term: Number
    round: Number


class Ping(TypedDict):
    """A busy leader's sign of life."""

    type: Literal["ping"]


class Stopping(TypedDict):
    """The sender is shutting down gracefully."""

    type: Literal["stopping"]


class RosterReport(TypedDict):
    type: Literal["roster"]
    #: Node -> (uuid of its data folder, start counter, highest acknowledged index). See `members.peer_roster`.
    known: dict[str, tuple[str, Number, Number]]


class StandbyLags(TypedDict):
    type: Literal["standby_lags"]
    #: Standby -> the fields of its `standby.lag.Lag`.
    lags: dict[str, tuple[str, _Wall, Number]]
    #: The standbys whose disk is low.
    low: list[str]


# Verification and repair


class SourceFields(TypedDict):
    #: Uuids of the data folders of which the sender's tables are an unverified copy. See `verification.lineage`.
    sources: NotRequired[list[Name]]


class DigestReport(SourceFields):
    type: Literal["digest"]
    index: Number
    digest: str


class SourcesReport(SourceFields):
    """Sent while a member is halted, which may then be overruled without a digest."""

    type: Literal["sources"]


class DigestRequest(TypedDict):
    """Asks the leader for a digest, because an entry has failed once on the sender."""

    type: Literal["digest_asked"]


class DigestAwaited(TypedDict):
    """A client waits for the digest at this log index, so it is not throttled."""

    type: Literal["digest_awaited"]
    index: Number


class DigestRunning(TypedDict):
    """The sender still works on its digests up to this log index."""

    type: Literal["digest_running"]
    index: Number
    #: A repair needs the digest at this log index.
    required: NotRequired[Number]


class VerificationReport(TypedDict):
    type: Literal["verified"]
    #: The last result that the sender knows: an encoded `verification_results.Verification`.
    result: bytes


class DamageReport(TypedDict):
    """The sender exits, because its data is damaged."""

    type: Literal["damaged"]


class CorruptionReport(TypedDict):
    """A scan of the sender's tables at this log index has found a wrong checksum. The sender keeps voting."""

    type: Literal["corrupt"]
    index: Number
    #: Why the sender's machine rules out a re-seed.
    obstacle: NotRequired[str]


class OutdatedRequest(TypedDict):
    """Asks the leader for a re-seed, because a snapshot does not fit."""

    type: Literal["outdated"]
    #: An encoded `wire.ReseedRequest`.
    request: bytes


class OutdatedResponse(TypedDict):
    type: Literal["outdated_answer"]
    reason: str


# Halts


class HaltReport(TypedDict):
    """Sent while a member is halted."""

    type: Literal["halt"]
    applied: Number
    #: The sender's encoded `replica.Halt`, or empty if the sender is not halted.
    halt: bytes


class QuarantineRequest(TypedDict):
    """Asks the leader for a quarantine, because entries keep failing once on the sender. The fields are `Void`'s."""

    type: Literal["quarantine_asked"]
    owner: str
    error: str
    text: str
    release: str


# Forwarding, described in `forwarding.follower_side`.


class ForwardedCommands(TypedDict):
    type: Literal["commands"]
    #: Number of the first command. The others follow without a gap.
    first: Number
    #: The sender's applied index.
    seen: Number
    #: Each item: (encoded command, weight, client, token id, token digest).
    commands: list[tuple[_Encoded, Number, str, str, bytes]]


class CommandPositions(TypedDict):
    """The commands with these numbers are at these positions of the entry at `index`."""

    type: Literal["placed"]
    term: Number
    index: Number
    numbers: list[Number]
    positions: list[Number]


class CommandOutcomes(TypedDict):
    type: Literal["outcomes"]
    #: Each item: (command number, error class, error message).
    refused: list[tuple[Number, str, str]]
    #: Each item: (command number, log index, position in the entry, wall time, reply, leased messages).
    replies: list[tuple[Number, Number, Number, _Wall, bytes, bytes]]


class ReadIndexQuery(TypedDict):
    type: Literal["index_asked"]
    number: Number


class ReadIndexResponse(TypedDict):
    type: Literal["index"]
    term: Number
    number: Number
    index: Number
    #: Sent only to a standby, which must not take `index` as its commit index.
    commit: NotRequired[Number]


class RpcRequest(TypedDict):
    """See `forwarding.rpc`."""

    type: Literal["call"]
    number: Number
    name: str
    data: bytes
    #: The id and the digest of the client's token. Both are empty if there is none.
    token: str
    digest: bytes


class RpcResponse(TypedDict):
    type: Literal["result"]
    number: Number
    #: (error class, error message).
    error: tuple[str, str] | None
    data: bytes


# Long polling


class WaitingPolls(TypedDict):
    type: Literal["waiting"]
    #: Queue key -> (number of long polls that wait on the sending node, number that were woken there and have not
    #: responded yet).
    queues: dict[str, tuple[Number, Number]]


class WakePolls(TypedDict):
    type: Literal["wake"]
    #: Queue key -> number of long polls for that queue that the receiving node should wake.
    queues: dict[str, Number]


# Snapshots. Unlike in the paper's InstallSnapshot, the follower requests each chunk.


class SnapshotOffer(SourceFields):
    type: Literal["snapshot_offer"]
    term: Number
    id: str
    #: Index and term of the last entry that the snapshot includes.
    index: Number
    snapshot_term: Number
    #: Size of the download.
    bytes: Number
    #: The room that the loaded tables need.
    tables_bytes: Number


class ChunkRequest(TypedDict):
    type: Literal["snapshot_ask"]
    term: Number
    id: str
    offset: Number
    #: How many bytes of the complete download are loaded.
    loaded: NotRequired[Number]


class SnapshotChunk(TypedDict):
    type: Literal["snapshot_chunk"]
    term: Number
    id: str
    offset: Number
    data: bytes
    checksum: int


class SnapshotRefusal(TypedDict):
    type: Literal["snapshot_refused"]
    #: The fields of a `replica.CopyProblem`.
    missing_bytes: Number
    error: str
    #: Whether the sender would refuse another offer.
    waits: bool


class SnapshotSize(TypedDict):
    """The leader's response to a `SnapshotRefusal` for lack of room."""

    type: Literal["snapshot_size"]
    tables_bytes: Number


PeerMessage = (
    AppendEntries
    | AppendResponse
    | CommitIndex
    | PreVote
    | PreVoteResponse
    | RequestVote
    | VoteResponse
    | TimeoutNow
    | Echo
    | Ping
    | Stopping
    | RosterReport
    | StandbyLags
    | DigestReport
    | SourcesReport
    | DigestRequest
    | DigestAwaited
    | DigestRunning
    | VerificationReport
    | DamageReport
    | CorruptionReport
    | OutdatedRequest
    | OutdatedResponse
    | HaltReport
    | QuarantineRequest
    | ForwardedCommands
    | CommandPositions
    | CommandOutcomes
    | ReadIndexQuery
    | ReadIndexResponse
    | RpcRequest
    | RpcResponse
    | WaitingPolls
    | WakePolls
    | SnapshotOffer
    | ChunkRequest
    | SnapshotChunk
    | SnapshotRefusal
    | SnapshotSize
)


# Events that a node passes to its own handlers, in order with the messages. They have no decoder, so no peer can send
# them.


class Connected(TypedDict):
    type: Literal["connected"]


class Disconnected(TypedDict):
    type: Literal["disconnected"]


class WorkLaneLost(TypedDict):
    """Only the connection for forwarded commands broke."""

    type: Literal["work_lost"]


class NotificationsMissed(TypedDict):
    """Notifications may have been lost, or a snapshot has skipped entries."""

    type: Literal["missed"]


#: The messages and events that the replication loop receives.
Incoming = PeerMessage | Connected | Disconnected | WorkLaneLost
#: The messages and events that the API layer receives.
Notification = WaitingPolls | WakePolls | Disconnected | NotificationsMissed


def kind_of(message_class: type) -> str:
    """Return the value of the field `type` in the messages of this class."""
    kind: str = get_args(message_class.__annotations__["type"])[0]
    return kind


#: The value of the field `type` -> the class of the message.
MESSAGES: Final[dict[str, type]] = {kind_of(each): each for each in get_args(PeerMessage)}
