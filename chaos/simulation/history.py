"""Defines the types that the simulation passes to the checkers, and collects the log that the cluster committed.

The simulation calls an `Observer`, with nodes as `NodeView`s and client operations as `Op`s. `History` holds the
committed log, and checks that all nodes agree on it.
"""

from typing import Any, Final, Literal, NamedTuple, Protocol

import msgspec

from raftq.queues import commands
from raftq.replication import entries
from raftq.replication.commands import Retry, UnknownCommand, Void
from raftq.replication.entries import Clocks
from raftq.replication.halts.promises import decision_in
from raftq.replication.raft.journal import REGULAR
from raftq.replication.raft.membership import Configuration
from raftq.replication.state_machine import Tables

Outcome = Literal["ok", "no", "unknown"]

_SHOWN_BYTES: Final = 120


class Violation(Exception):
    """A checker found a broken invariant. `details` names the nodes, indexes and terms involved."""

    def __init__(self, invariant: str, details: str) -> None:
        super().__init__(f"{invariant}: {details}")
        self.invariant = invariant
        self.details = details


class Op(msgspec.Struct):
    """One attempt of a client at one node. A retry is a new operation with the same command."""

    id: int
    client: str
    kind: Literal["write", "read"]
    #: For a write, the command as encoded by `queues.commands`. For a read, the query as encoded by `queries`.
    command: bytes
    node: str
    invoked_at: float
    returned_at: float | None = None
    #: "no": certainly not applied. "unknown": may have been applied, or may still be. None: still pending.
    outcome: Outcome | None = None
    #: Log index of the command's entry, and the command's position in that entry. Set only for an acknowledged write.
    index: int | None = None
    position: int | None = None
    reply: Any = None
    #: The leased messages, as one `queues.views.Delivery` each, in the lease's order. Set only for a lease command.
    messages: Any = None
    #: The result of the query. Set only for a successful read.
    view: ReadResult | None = None
    #: True if a damaged replica may have made the reply or the result, which then need not match the reference model.
    may_be_wrong: bool = False

    @property
    def log_position(self) -> tuple[int, int]:
        assert self.index is not None
        assert self.position is not None
        return self.index, self.position


class ReadResult(NamedTuple):
    """The result of a read, and the applied index that it saw."""

    applied_index: int
    value: Any


class NodeView(Protocol):
    """Read-only view of a running node's Raft state and tables, for the checkers."""

    @property
    def id(self) -> str: ...
    @property
    def incarnation(self) -> int:
        """A number that changes with every start of the node's process."""
        ...

    @property
    def disk(self) -> int:
        """A number that changes when the node's data folder is wiped or replaced, which means that the node may have
        lost state.
        """
        ...

    @property
    def role(self) -> str: ...
    @property
    def term(self) -> int: ...
    @property
    def vote(self) -> str | None:
        """The candidate for which the node voted in its current term."""
        ...

    @property
    def commit_index(self) -> int: ...
    @property
    def applied_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def durable_index(self) -> int:
        """Index of the last log entry that is synced to disk."""
        ...

    @property
    def synced_commit(self) -> int:
        """The commit index that is stored in the node's log on disk."""
        ...

    @property
    def received_bytes(self) -> int:
        """Bytes received so far of the snapshot that the node is downloading."""
        ...

    @property
    def first_index(self) -> int:
        """Index of the first entry of the log.

        Only its term is known, because it may be a placeholder for a snapshot.
        """
        ...

    def term_at(self, index: int) -> int | None: ...
    def entries(self, first: int, last: int) -> list[tuple[int, bytes]]:
        """Return (term, command with its type byte) of the entries from `first` to `last` that are in the log."""
        ...

    def match(self, node: str) -> int:
        """Return this leader's match index for `node`: the index up to which it knows that the node has
        its log, or 0.
        """
        ...

    def voters(self) -> tuple[str, ...]: ...
    @property
    def configuration(self) -> Configuration:
        """The node's active cluster configuration."""
        ...

    def digest(self) -> tuple[int, str]:
        """Return (applied index, hexadecimal digest of the tables)."""
        ...

    def tables(self) -> Tables:
        """Return the node's state machine tables. The caller must not modify them."""
        ...


class Observer(Protocol):
    """Receives the events of a run. Each method may raise Violation, which ends the run."""

    def started(self, node: NodeView) -> None:
        """Called when a node's process has opened its data folder, before it does anything else."""
        ...

    def stepped(self, node: NodeView) -> None:
        """Called after a node has finished an iteration of its replication loop, or a disk commit."""
        ...

    def entry_applied(self, node: str, index: int, term: int, command: bytes) -> None:
        """Called when a node has applied an entry of any kind, before the entry's replies are sent."""
        ...

    def invoked(self, op: Op) -> None: ...
    def returned(self, op: Op) -> None: ...
    def at_rest(self, nodes: list[NodeView]) -> None:
        """Called at the end of the run: the faults are over, the clients have finished, and all live members have
        converged.
        """
        ...


class Entry(msgspec.Struct, gc=False):
    """A committed log entry, and the first node that knew it to be committed."""

    term: int
    command: bytes
    node: str
    #: Term of `node` when it knew of the commit. The entry was committed in this term or an earlier one.
    known_in: int


class History:
    """The committed log, collected from all nodes. Entries may arrive in any order."""

    def __init__(self) -> None:
        self.log: dict[int, Entry] = {}
        #: The highest index known to be committed. It starts at 1, because every log begins with a no-op.
        self.last = 1
        #: `log` contains every entry up to this index, without gaps.
        self.known = 1
        #: The ranges of entries that a committed `Void` has voided, and the indexes of the `Retry` entries.
        self.voided: list[range] = []
        self.retries: set[int] = set()
        #: Index of an entry with commands -> the first node that applied it.
        self.applied_by: dict[int, str] = {}

    def is_skipped(self, index: int) -> bool:
        """Return whether the state machine does not get the commands of this entry."""
        return index in self.retries or any(index in voided for voided in self.voided)

    def record_applied(self, node: str, index: int) -> None:
        """Record that `node` has applied a committed entry. Raises Violation if the entry is voided."""
        if self.log[index].command[:1] == REGULAR and index not in self.retries:
            self.applied_by.setdefault(index, node)
            self._check_not_applied([voided for voided in self.voided if index in voided])

    def _check_not_applied(self, ranges: list[range]) -> None:
        """Only a node that has applied an entry can reply to its commands, or show them to a read."""
        for voided in ranges:
            for index in self.applied_by.keys() & voided:
                details = f"{self.applied_by[index]} applied entry {index}, which entry {voided.stop} voids"
                raise Violation("no voided entry is applied", details)

    def _record_decision(self, index: int, command: bytes) -> None:
        decision = decision_in(command)
        if isinstance(decision, Retry):
            self.retries.add(index)
        elif isinstance(decision, Void):
            self.voided.append(range(decision.index, index))
            self._check_not_applied(self.voided[-1:])

    def commit(self, index: int, term: int, command: bytes, node: str, known_in: int) -> None:
        """Record a committed entry. Raises Violation if a different entry was committed at this index."""
        existing = self.log.get(index)
        if existing is None:
            self.log[index] = Entry(term, command, node, known_in)
            self.last = max(self.last, index)
            while self.known + 1 in self.log:
                self.known += 1
            self._record_decision(index, command)
        elif existing.term != term or existing.command != command:
            raise Violation(
                "state machine safety",
                f"{node} committed {describe_entry(index, term, command)}, "
                f"but {existing.node} committed {describe_entry(index, existing.term, existing.command)}",
            )


def decode_entry(command: bytes) -> tuple[Clocks, list[memoryview]] | None:
    """Decode a log entry into (its timestamps, its encoded commands).

    Return None for a no-op or a configuration entry.
    """
    return entries.decode(command, 1) if command[:1] == REGULAR else None


def describe_entry(index: int, term: int, command: bytes) -> str:
    """Return a readable description of a log entry, for violation reports."""
    payload = decode_entry(command)
    if payload is None:
        return f"entry {index} of term {term} (kind {command[0]}, {len(command)} bytes)"
    return f"entry {index} of term {term} [{', '.join(describe_command(bytes(data)) for data in payload[1])}]"


def describe_command(command: bytes) -> str:
    """Return a short readable description of an encoded client command, for violation reports."""
    try:
        text = repr(commands.decode(command))
    except UnknownCommand:
        text = command.hex()
    return text if len(text) <= _SHOWN_BYTES else f"{text[:_SHOWN_BYTES]}..."
