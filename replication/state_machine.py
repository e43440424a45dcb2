"""The interface of a replicated state machine. `examples/counter.py` is a small one.

All nodes apply the same commands in the same order. So a state machine reads no clock, no random numbers and no
unordered set, and keeps everything in its tables: memory is only a cache of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, Generic, NamedTuple, Protocol

import msgspec

from raftq.replication.commands import Control
from raftq.replication.entries import Clocks
from raftq.replication.replica import ReplicaError, View

#: Version of a state machine whose rules never changed. Nodes of lower ones take no commands of each other's clients.
FIRST_VERSION: Final = 5


class Tables(Protocol):
    """An ordered map of bytes to bytes. A state machine reads and writes only through it."""

    def get(self, key: bytes) -> bytes | None: ...

    def put(self, key: bytes, value: bytes) -> None: ...

    def delete(self, key: bytes) -> None:
        """Remove `key`, if it exists."""

    def scan(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the items with low <= key < high in order.

        The map may change meanwhile: each step searches again from the last key.
        """

    def keys(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[bytes]:
        """Yield the same keys, and read no value. So damage is not noticed: use it only where values are large."""


class Meta(msgspec.Struct, gc=False):
    """Position and clocks of a command. Equal on every node."""

    #: Log index of the entry, and position of the command in it.
    index: int
    position: int
    term: int
    #: Lease time: the sum of the time that leaders measured on monotonic clocks. It never decreases.
    lease_ms: int
    #: Wall time since 1970: the median clock of a majority of nodes. It never decreases.
    wall_ms: int


class DetailedReply(NamedTuple):
    """A reply with details that only the client who asked gets, such as the bodies of leased messages."""

    reply: Any
    details: list[Any]
    #: Their size in bytes.
    size: int


class RemoteClient(NamedTuple):
    """The client of another node: the token with which that node admitted it, or "", and the time now."""

    token: str
    digest: bytes
    wall_ms: int


class NextEntry(NamedTuple):
    """The entry that the leader is about to make."""

    term: int
    entry_index: int
    #: Index of the last entry that it has applied.
    applied_index: int


#: Whether a command may be in that entry. If not, it waits for a later one. Raises ReplicaError to refuse it.
AppendGuard = Callable[[NextEntry], bool]


class DueWork(NamedTuple):
    """Commands that are due now, and when to ask again, by lease time and by wall time. None: no more by that time."""

    commands: Sequence[Any] = ()
    lease_ms: int | None = None
    wall_ms: int | None = None


class StateMachine(Generic[View]):
    """Only `decode`, `apply` and `view` must be written.

    A command is a `msgspec.Struct` with `array_like` and an integer as its `tag`; 10 to 12 are the engine's. It equals
    what its encoded form decodes to, with the same types: the node that was asked applies the command as it was given,
    and the others decode it."""

    #: Types of the replies and their details, which one node decodes when another one sends them.
    reply_type: Any = Any
    details_type: Any = Any

    @property
    def version(self) -> int:
        """Version of the rules that apply now, see `commands.SetVersion`."""
        return FIRST_VERSION

    # On every node

    def decode(self, data: bytes | memoryview) -> Any:
        """Decode a command of the log. Raises UnknownCommand."""
        raise NotImplementedError

    def apply(self, meta: Meta, command: Any, *, asked: bool) -> Any:
        """Apply a command of the log without changing it, and return its reply: a value that msgspec can encode.

        asked: a client may wait for the reply, which may be `DetailedReply` then. An invalid command gets a reply that says
        so. An exception ends the node: use it for broken invariants, and UnknownCommand."""
        raise NotImplementedError

    def control(self, meta: Meta, command: Control) -> Any:
        """Apply a command of the engine, and return its reply."""

    def end_entry(self, meta: Meta) -> None:
        """The last command of an entry was applied: write everything that waits in memory to the tables."""

    def view(self) -> View:
        """Return what reads get. It is used before the next entry is applied."""
        raise NotImplementedError

    def weight_of(self, command: Any) -> int:
        """Return the estimated work of applying a command, in units of about 20 µs."""
        return 1

    # On the leader

    def admit(self, command: Any, sender: RemoteClient | None, full: ReplicaError | None) -> AppendGuard | None:
        """Check a command before it can enter the log. Raises ReplicaError to refuse it.

        command: None if the sender asks for something else, such as another leader. sender: None for a client of this
        node, which has checked it. full: why no command may add data now."""

    def due(self, clocks: Clocks, *, has_room: bool) -> DueWork:
        """Return the commands that time has made due. The next question comes when they are applied."""
        return DueWork()
