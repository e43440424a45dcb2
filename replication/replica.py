"""The interface of replication for the rest of a node: one Raft group that runs one state machine.

Every node takes commands and reads. A follower sends them to the leader.

Nothing outside `replication/` sees the engine behind it.
"""

from __future__ import annotations

import asyncio
from typing import Any, Literal, Protocol, TypeVar

import msgspec

from raftq.replication.stage_metrics import Stages

#: Result of a read: see `state_machine.StateMachine.view`.
View = TypeVar("View")


class ReplicaError(Exception):
    """Base class of the errors with which a replica refuses."""


class NotLeader(ReplicaError):
    """Not applied: this node does not lead. `leader` is the id of the leader, as far as known."""

    def __init__(self, leader: str | None) -> None:
        super().__init__(f"the leader is {leader}" if leader else "there is no leader now")
        self.leader = leader


class OutcomeUnknown(ReplicaError):
    """It may have been applied or not: leadership was lost before a majority confirmed."""


class Overloaded(ReplicaError):
    """Not applied: too many bytes or operations are waiting."""


class ForwardLimitReached(Overloaded):
    """Not applied: too many operations of this node wait for the leader."""


class TokenRefused(ReplicaError):
    """Not applied: the token was revoked, or has expired."""


class NothingReady(ReplicaError):
    """Not applied: it would have had no effect, such as a lease without a request id that finds no message."""


#: Maximum size of a command: it must fit a frame between nodes. A request of 32 MiB can take more when it is stored.
COMMAND_BYTES_MAX = 40 << 20


class TooLarge(ReplicaError):
    """Not applied: the command is larger than `COMMAND_BYTES_MAX`."""

    @classmethod
    def of(cls, command: bytes) -> TooLarge:
        return cls(f"it takes {len(command):,} bytes when it is stored, and at most {COMMAND_BYTES_MAX:,} are possible")


class DiskReserve(ReplicaError):
    """Not applied: a node's free disk is below its reserve."""


class Stopping(ReplicaError):
    """Not applied: the node is shutting down."""


class ChangeRefused(ReplicaError):
    """Not applied: this change of the members is not possible now. The message says why, and what to do."""


class ChangeUnderway(ChangeRefused):
    """Another change of the members is under way: try again in a moment."""


class Fenced(ReplicaError):
    """This folder may not take part any more: it was removed, emptied, or is an old copy."""


class Committed(msgspec.Struct, gc=False):
    """The outcome of a proposed command, which is on the disks of a majority."""

    index: int
    position: int
    reply: Any
    #: See `state_machine.Detailed`.
    details: list[Any] | None = None
    #: Wall time of the entry in milliseconds.
    wall_ms: int = 0
    #: Size of the details in bytes. With their encoding, if another node has sent them.
    size: int = 0


class PeerStatus(msgspec.Struct):
    """A member, as this node or its leader sees it."""

    id: str
    api_url: str
    peer_address: str
    role: Literal["leader", "follower", "candidate", "learner", "unknown"]
    voter: bool
    #: This node is connected to it, and it was heard within the last 3 seconds.
    reachable: bool
    match_index: int | None
    applied_index: int | None
    version: str | None
    #: For how long it has not answered, at least: this node may have started later. None: it answers.
    silent_seconds: float | None = None
    #: It said that it stops, and has not started again. None: its version is older, and may not say that.
    stopping: bool | None = False
    #: How often a node has started on its data folder. None: it was not met yet.
    starts: int | None = None


ProblemKind = Literal["disk-low", "disk-near", "clock", "ahead", "lag", "behind"]


class MemberProblem(msgspec.Struct, frozen=True):
    """Trouble of a member that answers, as its leader sees it."""

    kind: ProblemKind
    #: None: all nodes.
    node: str | None
    #: For how long, at least: a new leader counts from its election.
    seconds: float
    #: Free bytes on a disk, entries that it is behind, or milliseconds that a clock is ahead.
    amount: int
    #: Says of a disk that is low how much it has and needs.
    text: str = ""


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
    #: This node leads and a majority confirmed it within the last election timeout, or it hears such a leader.
    ready: bool
    peers: list[PeerStatus]
    #: Milliseconds that this node's clock is ahead of the cluster's. None before it is known.
    clock_offset_ms: float | None
    #: For how long this node has neither led nor heard a leader.
    leaderless_seconds: float = 0.0
    #: Leader: what is wrong with members that answer.
    troubles: list[MemberProblem] = []


def entries_behind(last: int, committed: int, match: int | None, applied: int | None) -> int:
    """Return how many entries of its leader a member lacks, or has on disk but has not applied, whichever is more."""
    return max(last - (match or 0), committed - (applied or 0))


class Token(Protocol):
    """The token of a client, as the state machine stores it."""

    @property
    def id(self) -> str: ...

    @property
    def digest(self) -> bytes: ...


class Replica(Protocol[View]):
    def propose(self, command: Any, client: str = "", token: Token | None = None) -> asyncio.Future[Committed]:
        """Add a command to the log, in the next entry with room for it. Nothing in it may change from here on.

        While more commands wait than an entry can hold, the clients take turns; the commands of one `client` keep their
        order. When a follower sends the command on, the leader checks the `token` again.

        Raises ReplicaError at once, or through the future, which always ends. The command certainly was not applied,
        unless the error is OutcomeUnknown."""
        ...

    def accepts_commands(self) -> bool:
        """Return whether this node leads, or has a leader to which it can send commands."""
        ...

    @property
    def forwards(self) -> int:
        """Commands and reads that wait for the leader."""
        ...

    def read(self) -> asyncio.Future[View]:
        """Return a linearizable view. Use it before the next await.

        Raises NotLeader or Stopping, at once or through the future."""
        ...

    def stale(self) -> View:
        """Return a view of what this node has applied. Use it before the next await.

        Raises NotLeader while a snapshot replaces the tables, and when they are closed."""
        ...

    def wall_ms(self) -> int:
        """Return the cluster's wall time as far as this node knows it, never earlier than in applied entries."""
        ...

    def ahead_ms(self) -> int:
        """Return how far the cluster's wall time is ahead of the nodes' clocks, because these were ahead. Subtract it
        from a time that is compared with a client's. 0 up to one second: clocks always differ a little."""
        ...

    def status(self) -> Status: ...

    def notify(self, node: str | None, message: dict[str, Any]) -> None:
        """Send a message of `wire` to the API of `node`, or of the leader. It may be lost; then that API hears of a new
        role."""
        ...

    async def call_peer(self, node: str, name: str, data: bytes, within: float = 10.0) -> bytes:
        """Return what the API of `node` answers. Raises ReplicaError."""
        ...

    @property
    def stages(self) -> Stages:
        """How long each stage of replication takes on this node."""
        ...

    async def transfer(self, target: str | None = None, *, token: Token | None = None) -> str:
        """Make `target` the leader, or the most advanced follower. Return the id of the new leader.

        For a follower, the leader does this and the following, and checks the `token` again.

        Raises NotLeader, ChangeRefused, or OutcomeUnknown when no node took over in time."""
        ...

    async def add(
        self, node: str, peer_address: str, *, replaces: str | None = None, token: Token | None = None
    ) -> int:
        """Add `node` as a learner, and return the index of the committed change.

        When it has caught up it becomes a voter, and then `replaces` is removed. If `replaces` is its own name, it
        returns with a new, empty folder. Raises NotLeader, Stopping, ChangeRefused (not applied), or OutcomeUnknown."""
        ...

    async def remove(self, node: str, *, token: Token | None = None) -> int:
        """Like `add`. If `node` is this leader, it hands over leadership and raises NotLeader: ask the new leader."""
        ...

    async def digest(self, *, token: Token | None = None) -> tuple[int, dict[str, str | None]]:
        """Return (index, node id -> digest of its tables at that index, or None if it did not answer in time)."""
        ...
