"""The interface that replication offers to the rest of a node: one Raft group that runs one state machine.

Every node accepts commands and reads; a follower forwards them to the leader. Code outside `replication/` does not see
the Raft engine behind this interface.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any, Literal, Protocol

import msgspec

from raftq.common.restart_safety import Lag
from raftq.replication.peer_messages import WaitingPolls, WakePolls
from raftq.replication.stage_metrics import Stages
from raftq.replication.verification_results import VerificationStatus


class ReplicaError(Exception):
    """Base class of the errors with which a replica refuses or fails a request."""


class NotLeader(ReplicaError):
    """Not applied: this node is not the leader. `leader` is the id of the leader, if known."""

    def __init__(self, leader: str | None) -> None:
        super().__init__(f"the leader is {leader}" if leader else "there is no leader now")
        self.leader = leader


class OutcomeUnknown(ReplicaError):
    """The command may or may not have been applied: leadership was lost before a majority confirmed it."""


class Overloaded(ReplicaError):
    """Not applied: too many bytes or operations are waiting."""


class ForwardLimitReached(Overloaded):
    """Not applied: too many operations of this node wait for the leader."""


class TokenRefused(ReplicaError):
    """Not applied: the client's access token was revoked, or has expired."""


class NothingReady(ReplicaError):
    """Not applied: the command would have had no effect, such as a lease without a request id that finds no message."""


#: Maximum size of an encoded command, which must fit into a frame between nodes. It is above 32 MiB, because a client
#: request of that size can grow when it is encoded as a command.
COMMAND_BYTES_MAX = 40 << 20


class TooLarge(ReplicaError):
    """Not applied: the command is larger than `COMMAND_BYTES_MAX`."""

    @classmethod
    def of(cls, command: bytes) -> TooLarge:
        return cls(f"it takes {len(command):,} bytes when it is stored, and at most {COMMAND_BYTES_MAX:,} are possible")


class DiskReserve(ReplicaError):
    """Not applied: a node's free disk space is below its reserve."""


class Stopping(ReplicaError):
    """Not applied: the node is shutting down."""


class Halted(NotLeader):
    """Not applied: the state machine raised an exception, and this node serves no client until that is resolved."""

    def __init__(self, index: int) -> None:
        ReplicaError.__init__(self, f"this node has halted, because log entry {index} raised an exception")
        self.leader = None
        self.index = index


class Quarantined(ReplicaError):
    """Not applied: the state machine has quarantined an owner of the command. The message is that owner."""


class CheckFailed(ReplicaError):
    """Not applied: the state machine raised an exception while it checked the command. The message says where."""


class ChangeRefused(ReplicaError):
    """Not applied: this membership change is not possible now. The message says why, and what to do."""


class ChangeUnderway(ChangeRefused):
    """Not applied: another membership change is in progress. Retry shortly."""


class Excluded(ReplicaError):
    """This node's data folder is permanently excluded from the cluster: it was removed, emptied, or is an old copy."""


class EmptyFolderRefused(ReplicaError):
    """This node started on an empty folder without `join`, but the cluster knows the member with another folder."""


class Committed(msgspec.Struct, gc=False):
    """The result of a proposed command that a majority has on disk, with its log index and position in the entry."""

    index: int
    position: int
    reply: Any
    #: Extra data for the client that proposed the command, such as message bodies. See `state_machine.DetailedReply`.
    details: list[Any] | None = None
    #: Wall time of the entry in milliseconds.
    wall_ms: int = 0
    #: See `StateMachine.details_size`.
    size: int = 0


CopyStage = Literal["preparing", "sending", "loading"]


class PeerStatus(msgspec.Struct):
    """The status of one member, as seen by this node or its leader."""

    #: The name of the member.
    id: str
    #: The URL at which clients reach the member.
    api_url: str
    #: The `host:port` at which other nodes reach the member.
    peer_address: str
    #: `leader`, `follower`, `candidate`, `learner`, `standby` or `unknown`.
    role: Literal["leader", "follower", "candidate", "learner", "standby", "unknown"]
    #: Whether the member votes.
    voter: bool
    #: True if this node is connected to the member, and the member was heard from within the last 3 seconds.
    reachable: bool
    #: How far the member has stored the log. Only the leader knows this for other nodes.
    match_index: int | None
    #: How far the member has applied the log. Only the leader knows this for other nodes.
    applied_index: int | None
    #: The member's release of raftq.
    version: str | None
    #: For how long the member has been silent. A lower bound, because this node may have started later. null if the
    #: member responds.
    silent_seconds: float | None = None
    #: True if the member announced a shutdown and has not restarted.
    stopping: bool = False
    #: How many times the member has started with its data folder. null if it has not connected yet.
    starts: int | None = None
    #: True for a standby: it stores the whole log, and neither votes nor leads.
    standby: bool = False
    #: For a standby: the seconds of acknowledged work that it lacks. null if that is unknown, or it has no data yet.
    lag_seconds: float | None = None
    #: For a standby: the cluster time up to which it has everything that was acknowledged. null if unknown.
    recovery_point_ms: int | None = None
    #: For a standby or a learner: True if it lacks disk space, so that it cannot become a voter. When the disk is
    #: full, it gets no more entries.
    disk_low: bool = False
    #: While the member copies the data: `preparing` (the leader reads it), `sending` or `loading`. Only the leader
    #: knows this.
    copy_stage: CopyStage | None = None
    #: The bytes that are done in this stage of the copy. null if unknown.
    copy_bytes: int | None = None
    #: The size of the copy. null until the leader has prepared it.
    copy_total_bytes: int | None = None


ProblemKind = Literal["disk-low", "disk-near", "disk-slow", "clock", "ahead", "jump", "lag", "behind"]


class MemberProblem(msgspec.Struct, frozen=True):
    """A health problem of a member that still responds, as seen by the leader."""

    kind: ProblemKind
    #: The affected node, or None if the problem concerns all nodes.
    node: str | None
    #: How long the problem has lasted. A lower bound, because a new leader counts from its election.
    seconds: float
    #: Depending on `kind`: free bytes on the disk, entries that the member is behind, or milliseconds that a clock is
    #: ahead or that a log write takes.
    amount: int
    #: For a disk that is low: a text with how much space it has and how much it needs. For a slow disk: the fastest
    #: voter.
    text: str = ""


#: `Halt.error` of a node that may only lack memory. Such a halt never leads to an automatic void or re-seed.
MEMORY_ERROR = "MemoryError"


class Halt(msgspec.Struct, frozen=True):
    """A member that has stopped applying the log, because the state machine raised an exception."""

    node: str
    #: Log index of the entry that failed.
    index: int
    #: The name of the exception's class, and where it was raised.
    error: str
    text: str
    #: The result of `StateMachine.owner_of_failure`.
    owner: str | None
    #: True if the member's promise not to apply the entry is on its disk.
    promised: bool = False
    #: As in `halts.promises.Promise`.
    since: int = 0
    maybe_applied: bool = False
    #: False if the state machine's version does not support `Void`. The member then never promises.
    voidable: bool = True
    #: True if the owner was already quarantined before the entry.
    quarantined: bool = False
    #: True if the member has restarted since the entry last failed on it, perhaps with a fix.
    restarted: bool = False


class HaltSummary(msgspec.Struct, frozen=True):
    """What operators need to know about a halt."""

    #: Log index of the entry that failed.
    index: int
    #: The name of the exception's class, and where it was raised.
    error: str
    place: str
    #: What is at fault, such as a queue, if that is known.
    owner: str | None
    #: The members that are halted at the entry.
    halted: list[str]
    #: The members that are known to have applied the entry.
    passed: list[str]
    #: The nodes whose promise is lacking: members, and nodes that were removed or replaced after the entry.
    missing: list[str]
    #: Why the cluster does not continue by itself.
    reason: str
    #: What to do, if possible without voiding anything.
    advice: str
    #: The command with which a person voids the entry, and what that risks. Both are empty if there is none.
    command: str
    risk: str


#: The `Reseed.reason` while only the digests are missing.
COMPARING = "the other nodes are comparing their data"
#: The end of the reason of a re-seed that waits for disk space.
LACKS_ROOM = "more for a copy and the reserve"


class Reseed(msgspec.Struct, frozen=True):
    """A member that waits to copy the data again, is copying it, or has just finished, as seen by the leader."""

    node: str
    state: Literal["waiting", "copying", "done"]
    #: "checksum" or "digest" for damage, "empty" or "outdated".
    cause: str
    #: Seconds since the member first asked this leader.
    seconds: float
    #: The command with which an operator decides instead of the leader.
    command: str
    #: Why the member waits.
    reason: str = ""
    #: False if the member waits for an operator.
    automatic: bool = True
    #: True if the member's own machine rules out the re-seed, so that waiting does not help.
    is_blocked: bool = False


class CopyProblem(msgspec.Struct, frozen=True):
    """Why a member cannot load the snapshot that it needs."""

    #: The room that its disk lacks.
    missing_bytes: int = 0
    #: The error of its last attempt, unless that was a lack of room.
    error: str = ""


class CommitWait(msgspec.Struct, frozen=True, order=True):
    """How long a leader has at least waited for a majority to store an entry. Nodes send this to each other."""

    seconds: float
    #: The voters that had not confirmed the entry by then.
    voters: list[str]


class DialFailure(msgspec.Struct, frozen=True):
    """Why the last attempt to connect to a member has failed."""

    reason: str
    #: True if the TCP connection was established, so that a process listens at the member's address.
    was_accepted: bool


class Status(msgspec.Struct):
    node_id: str
    cluster_id: str
    role: Literal["leader", "follower", "candidate"]
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    last_index: int
    first_index: int
    log_bytes: int
    #: True if this node is a leader that a majority confirmed within the last election timeout, or hears from such a
    #: leader.
    ready: bool
    peers: list[PeerStatus]
    #: Milliseconds by which this node's clock is ahead of the cluster's. None until it is known.
    clock_offset_ms: float | None
    #: For how long this node has neither been the leader nor heard from one.
    leaderless_seconds: float = 0.0
    #: False from this node's start, and while it needs a snapshot, until its lag has once been small.
    has_caught_up: bool = True
    #: On the leader: the lag of each other member.
    lags: dict[str, Lag] = {}
    #: On the leader: the health problems of the members that respond.
    troubles: list[MemberProblem] = []
    #: On the leader: the members that are being re-seeded. On a node that waits with an empty folder: itself.
    reseeds: list[Reseed] = []
    verification: VerificationStatus = msgspec.field(default_factory=VerificationStatus)
    #: The members that are halted, including this node, as far as they are connected to it.
    halts: list[Halt] = []
    #: Describes the leader's halt, which stops the cluster, or else the earliest one. None if there is no halt.
    halt: HaltSummary | None = None
    #: The machine version that this node has applied.
    machine_version: int = 0
    #: The members that a new machine version waits for, because they run an older release or have not connected.
    upgrade_waits_for: list[str] = []
    #: The members to which this node has an open connection, whether they respond or not.
    connected: list[str] = []
    #: The members to which this node has failed to connect since it last reached them.
    dial_failures: dict[str, DialFailure] = {}
    #: Duration of this node's last log write.
    write_seconds: float = 0.0
    #: The longest wait, if commits have lately been slow while this node led.
    slow_commit: CommitWait | None = None
    #: Corrupt voter -> why its own machine rules out a re-seed.
    reseed_obstacles: dict[str, str] = {}
    #: The members that cannot load a snapshot. A follower knows only of itself.
    copy_problems: dict[str, CopyProblem] = {}
    #: True if this node has withdrawn from the cluster, because its open files were deleted or replaced.
    has_lost_files: bool = False
    #: The uuids of the members' data folders, which tell apart clusters with one id.
    folders: list[str] = []


class Token(Protocol):
    """A client's access token, as the state machine stores it."""

    @property
    def id(self) -> str: ...

    @property
    def digest(self) -> bytes: ...


class Replica[View](Protocol):
    """`View` is the type of a read's result: the read-only view that the state machine offers of its tables."""

    #: Whether this node is a standby. It can forward commands and reads, but applies entries later than the voters.
    is_standby: bool

    @property
    def recent_folders(self) -> tuple[str, ...]:
        """The uuids of the current and the last few former members. Empty until this node is a recorded member."""
        ...

    @property
    def connected_folders(self) -> tuple[str, ...]:
        """The uuids of this node and of its connected peers, whether or not they are recorded."""
        ...

    def propose(
        self, command: Any, client: str = "", token: Token | None = None, linger_seconds: float = 0.0
    ) -> asyncio.Future[Committed]:
        """Propose a command for the next log entry that has room for it. The command must not be modified afterwards.

        While more commands wait than an entry can hold, the clients are served round robin; the commands of one
        `client` keep their order. An entry that takes all waiting commands has them in their order of arrival. The
        leader checks `token` when it admits the command.

        On the leader, the command waits up to `linger_seconds` for another command, which follows it in one entry.

        Raises ReplicaError immediately or through the future, which always completes. After an error the command was
        certainly not applied, unless the error is OutcomeUnknown.
        """
        ...

    def accepts_commands(self) -> bool:
        """Return whether this node is the leader, or has a leader to which it can forward commands."""
        ...

    @property
    def forwards(self) -> int:
        """Number of this follower's commands and reads that wait for the leader."""
        ...

    def read(self) -> asyncio.Future[View]:
        """Return a linearizable view of the state machine. The view is valid only until the next await.

        Raises NotLeader or Stopping, immediately or through the future.
        """
        ...

    def stale(self) -> View:
        """Return a view of what this node has applied, which may be stale. The view is valid only until the next await.

        Raises NotLeader while a snapshot replaces the tables, and after they are closed.
        """
        ...

    def wall_ms(self) -> int:
        """Return this node's estimate of the cluster's wall time.

        It is never earlier than the time of an applied entry.
        """
        ...

    def ahead_ms(self) -> int:
        """Return by how much the cluster's wall time is ahead of the nodes' clocks, after those were set back.

        Subtract this from a cluster time before comparing it with a client's clock. A difference of up to one second is
        returned as 0, because clocks always differ a little.
        """
        ...

    def jump_ms(self) -> int:
        """Return by how much the nodes' clocks are ahead of the cluster's wall time, after they jumped. Normally 0."""
        ...

    def status(self) -> Status: ...

    def notify(self, node: str | None, message: WaitingPolls | WakePolls) -> None:
        """Send a one-way message to the API layer of `node`, or of the leader if `node` is None.

        Delivery is not guaranteed. If a message is lost, the receiving API layer is notified as for a change of role.
        """
        ...

    async def call_peer(self, node: str, name: str, data: bytes, within: float = 10.0) -> bytes:
        """Call the procedure `name` in the API layer of `node`, and return its response. Raises ReplicaError."""
        ...

    @property
    def stages(self) -> Stages:
        """Latency histograms of the stages of replication on this node."""
        ...

    @property
    def machine_errors(self) -> Mapping[str, int]:
        """Method of the state machine -> how often it has raised an exception in this process."""
        ...

    async def transfer(self, target: str | None = None, *, token: Token | None = None) -> str:
        """Transfer leadership to `target`, or to the most up-to-date follower. Return the id of the new leader.

        A follower forwards this operation, and `add`, `remove` and `digest`, to the leader, which checks `token` again.
        Raises NotLeader, ChangeRefused, or OutcomeUnknown if no node took over in time.
        """
        ...

    async def add(
        self, node: str, peer_address: str, *, replaces: str | None = None, token: Token | None = None
    ) -> int:
        """Add `node` to the cluster as a learner, and return the log index of the committed change.

        When the learner has caught up it is promoted to voter, and then `replaces` is removed. If `replaces` is the
        node's own name, it rejoins with a new, empty data folder. Raises NotLeader, Stopping, ChangeRefused (not
        applied), or OutcomeUnknown.
        """
        ...

    async def add_standby(
        self, node: str, peer_address: str, *, replaces: str | None = None, token: Token | None = None
    ) -> int:
        """Like `add`, but the node is a standby, which is never promoted automatically.

        With either method, a node that replaces a standby is a standby.
        """
        ...

    async def promote(self, nodes: Sequence[str], *, token: Token | None = None) -> int:
        """Turn these standbys into voters, and return the log index of the committed configuration.

        Each must have caught up. Nodes that already vote are skipped, so the request can be repeated. Errors are those
        of `add`. After NotLeader or OutcomeUnknown, some of the nodes may have their new role.
        """
        ...

    async def demote(self, nodes: Sequence[str], *, token: Token | None = None) -> int:
        """Turn these voters into standbys. Otherwise like `promote`.

        If this leader is one of them, it transfers leadership to a remaining voter and raises NotLeader.
        """
        ...

    async def remove(self, node: str, *, token: Token | None = None) -> int:
        """Remove `node` from the cluster.

        Result and errors are those of `add`. If `node` is this leader, it transfers leadership and raises NotLeader:
        repeat the request at the new leader.
        """
        ...

    async def void(self, index: int, without: Sequence[str] = (), *, token: Token | None = None) -> int:
        """End the halt at the entry `index` with a `Void`, where the leader would not do so by itself.

        The nodes `without`, which have not promised, are first removed from the cluster, which excludes their data
        folders. Return the log index of the committed `Void`. Errors are those of `add`.
        """
        ...

    async def verify(self, *, token: Token | None = None) -> int:
        """Start a verification of all nodes' data, and return its log index. `status` has the result when it ends."""
        ...

    async def accept_clocks(self, *, token: Token | None = None) -> int:
        """Let the cluster's wall time follow clocks that have jumped. Return by how many milliseconds it has moved."""
        ...

    async def digest(self, *, token: Token | None = None) -> tuple[int, dict[str, str | None]]:
        """Return (log index, node id -> hash of its tables at that index, or None if the node did not
        respond in time).
        """
        ...
