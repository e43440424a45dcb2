"""Types that the simulation passes to the checkers, and the log that the cluster committed.

The simulation calls an `Observer`, with nodes as `NodeView`s and client operations as `Op`s. `History` holds the
committed log, and checks that there is only one.
"""

from __future__ import annotations

from typing import Any, Final, Literal, NamedTuple, Protocol

import msgspec

from raftq.queues import commands
from raftq.replication import entries
from raftq.replication.commands import UnknownCommand
from raftq.replication.entries import Clocks
from raftq.replication.raft.journal import REGULAR
from raftq.replication.raft.membership import Configuration
from raftq.replication.state_machine import Tables

Outcome = Literal["ok", "no", "unknown"]

_SHOWN_BYTES: Final = 120


class Violation(Exception):
    """A rule was broken. `details` name the nodes, indexes and terms."""

    def __init__(self, invariant: str, details: str) -> None:
        super().__init__(f"{invariant}: {details}")
        self.invariant, self.details = invariant, details


class Op(msgspec.Struct):
    """One attempt of a client at one node. A retry is another operation with the same command."""

    id: int
    client: str
    kind: Literal["write", "read"]
    #: Write: encoded by `queues.commands`. Read: the query, encoded by `queries`.
    command: bytes
    node: str
    invoked_at: float
    returned_at: float | None = None
    #: no: it was certainly not applied. unknown: it may have been applied, or still be. None: in progress.
    outcome: Outcome | None = None
    #: Place in the log. Only for an acknowledged write.
    index: int | None = None
    position: int | None = None
    reply: Any = None
    #: Only for a lease: `queues.views.Delivery` by slot.
    messages: Any = None
    #: Only for an answered read.
    view: ReadResult | None = None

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
    """A live node, as checkers see it."""

    @property
    def id(self) -> str: ...
    @property
    def incarnation(self) -> int:
        """Changes with every start of the process."""
        ...

    @property
    def disk(self) -> int:
        """Changes when the folder is emptied or exchanged, so that the node forgot something."""
        ...

    @property
    def role(self) -> str: ...
    @property
    def term(self) -> int: ...
    @property
    def vote(self) -> str | None:
        """The vote in the current term."""
        ...

    @property
    def commit_index(self) -> int: ...
    @property
    def applied_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def durable_index(self) -> int:
        """End of the log on disk."""
        ...

    @property
    def synced_commit(self) -> int:
        """The commit index that its log has on disk."""
        ...

    @property
    def received_bytes(self) -> int:
        """Bytes received of a snapshot."""
        ...

    @property
    def first_index(self) -> int:
        """Index of the first entry of the log. Only its term is known: it may stand for a snapshot."""
        ...

    def term_at(self, index: int) -> int | None: ...
    def entries(self, first: int, last: int) -> list[tuple[int, bytes]]:
        """Return (term, command with its type byte) of the entries from `first` to `last` that are in the log."""
        ...

    def match(self, node: str) -> int:
        """Return the index up to which this leader knows that `node` has its log, or 0."""
        ...

    def voters(self) -> tuple[str, ...]: ...
    @property
    def configuration(self) -> Configuration:
        """The configuration in force."""
        ...

    def digest(self) -> tuple[int, str]:
        """Return (applied index, hexadecimal digest of the tables)."""
        ...

    def tables(self) -> Tables:
        """Return the tables, to be read only."""
        ...


class Observer(Protocol):
    """Receives the events of a run. Each method may raise Violation, which ends the run."""

    def started(self, node: NodeView) -> None:
        """A process has opened its folder and done nothing else yet."""
        ...

    def stepped(self, node: NodeView) -> None:
        """A cycle of a node or a commit has ended."""
        ...

    def entry_applied(self, node: str, index: int, term: int, command: bytes) -> None:
        """A node applied an entry of any kind. Its replies have not left yet."""
        ...

    def invoked(self, op: Op) -> None: ...
    def returned(self, op: Op) -> None: ...
    def at_rest(self, nodes: list[NodeView]) -> None:
        """Faults are over, clients have ended, and all live members agree."""
        ...


class Entry(msgspec.Struct, gc=False):
    """A committed entry, and the node that first knew that it is committed."""

    term: int
    command: bytes
    node: str
    #: Term of that node: the entry was committed in this term or an earlier one.
    known_in: int


class History:
    """The committed log, collected from all nodes. Entries may arrive in any order."""

    def __init__(self) -> None:
        self.log: dict[int, Entry] = {}
        #: The highest index known to be committed. Every log begins with a no-op.
        self.last = 1
        #: All entries up to here are known.
        self.known = 1

    def commit(self, index: int, term: int, command: bytes, node: str, known_in: int) -> None:
        """Add an entry. Raises Violation if another entry was committed at this index."""
        existing = self.log.get(index)
        if existing is None:
            self.log[index] = Entry(term, command, node, known_in)
            self.last = max(self.last, index)
            while self.known + 1 in self.log:
                self.known += 1
        elif existing.term != term or existing.command != command:
            raise Violation(
                "state machine safety",
                f"{node} committed {describe_entry(index, term, command)}, "
                f"but {existing.node} committed {describe_entry(index, existing.term, existing.command)}",
            )


def decode_entry(command: bytes) -> tuple[Clocks, list[memoryview]] | None:
    """Return the clocks and commands of an entry, or None for a no-op and a configuration."""
    return entries.decode(command, 1) if command[:1] == REGULAR else None


def describe_entry(index: int, term: int, command: bytes) -> str:
    """Describe an entry for people."""
    payload = decode_entry(command)
    if payload is None:
        return f"entry {index} of term {term} (kind {command[0]}, {len(command)} bytes)"
    return f"entry {index} of term {term} [{', '.join(describe_command(bytes(data)) for data in payload[1])}]"


def describe_command(command: bytes) -> str:
    """Describe a client's command for people."""
    try:
        text = repr(commands.decode(command))
    except UnknownCommand:
        text = command.hex()
    return text if len(text) <= _SHOWN_BYTES else f"{text[:_SHOWN_BYTES]}..."
