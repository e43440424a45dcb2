"""The interface that a replicated state machine implements. `examples/counter.py` is a small example.

All nodes apply the same commands in the same order, and must reach the same state. So a state machine uses no clock, no
random numbers and no iteration over unordered sets, and stores everything in its tables: memory is only a cache of
them.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, Literal, NamedTuple, Protocol, Self

import msgspec

from raftq.replication.commands import Control
from raftq.replication.entries import Clocks
from raftq.replication.replica import ReplicaError

#: Version of a state machine whose rules have never changed.
FIRST_VERSION: Final = 5


class Tables(Protocol):
    """An ordered key-value map of bytes. A state machine reads and writes its state only through this interface."""

    def get(self, key: bytes) -> bytes | None: ...

    def put(self, key: bytes, value: bytes) -> None: ...

    def delete(self, key: bytes) -> None:
        """Remove `key`, if it exists."""

    def scan(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the items with low <= key < high, in key order.

        The map may be modified during the scan, because each step seeks again from the last key.
        """

    def keys(self, low: bytes, high: bytes, *, reverse: bool = False) -> Iterator[bytes]:
        """Yield the keys that `scan` would, without reading the values.

        Corrupt values then go unnoticed, so use this only where values are large or not needed.
        """


class Meta(msgspec.Struct, gc=False):
    """The log position and the timestamps of a command. They are the same on every node."""

    #: Log index of the entry, and position of the command within the entry.
    index: int
    position: int
    term: int
    #: The clock that measures lease durations: the total time that the leaders have measured on their monotonic clocks.
    #: It never decreases.
    lease_ms: int
    #: Wall time since the Unix epoch: the median clock of a majority of nodes. It never decreases.
    wall_ms: int


class DetailedReply(msgspec.Struct, frozen=True, gc=False):
    """A reply with details that only the client that proposed the command gets, such as the bodies of
    leased messages.
    """

    reply: Any
    details: list[Any]
    #: Size of `details` in bytes.
    size: int


class RemoteClient(NamedTuple):
    """The client behind a forwarded command: id and digest of the token with which the follower admitted it (empty
    without one), and the current wall time.
    """

    token: str
    digest: bytes
    wall_ms: int


class NextEntry(msgspec.Struct, frozen=True, gc=False):
    """Describes the log entry that the leader is about to append."""

    term: int
    entry_index: int
    #: Index of the last entry that the leader has applied.
    applied_index: int


#: Returns whether a queued command may go into the next log entry. If not, the command waits for a later entry. Raises
#: ReplicaError to refuse the command.
AppendGuard = Callable[[NextEntry], bool]


#: How fast the disks allow routine work to rewrite stored records. A rewrite takes new pages before it frees old ones.
RewritePace = Literal["full", "slow", "paused"]


class DueWork(NamedTuple):
    """The timer-driven commands that are due now, and when the next timers are due.

    `lease_ms` is a time on the monotonic clock that measures lease durations, and `wall_ms` is wall time. None means
    that no timer is set on that clock.
    """

    commands: Sequence[Any] = ()
    lease_ms: int | None = None
    wall_ms: int | None = None


class StateMachine[View]:
    """Base class of a replicated state machine. A subclass must implement only `decode`, `apply` and `view`.

    A command is an `array_like` `msgspec.Struct` with an integer `tag`; the tags 10 to 12 and 113 to 116 are reserved
    for control commands. A command must equal what its encoding decodes to, with the same types, because the node on
    which it was proposed applies the original object, and the other nodes decode it.
    """

    #: Types of the replies and of their details. A follower needs them to decode the replies that the leader sends.
    reply_type: Any = Any
    details_type: Any = Any

    @staticmethod
    def details_size(details: list[Any]) -> int:
        """Return the bytes that the details of a reply take in the response to a client."""
        return len(msgspec.msgpack.encode(details))

    @property
    def version(self) -> int:
        """The state machine version whose rules apply now, see `commands.SetVersion`."""
        return FIRST_VERSION

    # Called on every node

    def decode(self, data: bytes | memoryview) -> Any:
        """Decode a command from the log. Raises UnknownCommand."""
        raise NotImplementedError

    def apply(self, meta: Meta, command: Any, *, asked: bool) -> Any:
        """Apply a committed command without modifying it, and return its reply: a value that msgspec can encode.

        `asked` is true if a client may be waiting for the reply, which may then be a `DetailedReply`. An invalid
        command must get a reply that says so. An exception halts the node (see `halts`): raise one only for a broken
        invariant. UnknownCommand shuts the node down.
        """
        raise NotImplementedError

    def control(self, meta: Meta, command: Control) -> Any:
        """Apply a control command of the replication layer (see `commands`), and return its reply."""

    def end_entry(self, meta: Meta) -> None:
        """Called after the last command of an entry was applied.

        Flush all state that is buffered in memory to the tables.
        """

    def view(self) -> View:
        """Return the read-only view that reads receive. It is used before the next entry is applied."""
        raise NotImplementedError

    def weight_of(self, command: Any) -> int:
        """Return the estimated cost of applying a command, in units of about 20 µs."""
        return 1

    # Called after an exception in `apply`, `control` or `end_entry`

    @property
    def supports_void(self) -> bool:
        """Whether `control` accepts `commands.Void` at the current version. If not, a failed entry is never voided.

        It must be false for every version at which a node may respond to a command before `end_entry`.
        """
        return False

    def owner_of_failure(self, command: Any) -> str | None:
        """Return the name of what is at fault, such as a queue, or None if that is unknown.

        This is called on the object that raised the exception, before its changes are discarded. `command` is the
        command that failed, or None if `end_entry` did. The engine shows the name to operators, and passes it back
        in `commands.Void`.
        """
        return None

    def is_quarantined(self, owner: str) -> bool:
        """Return whether an earlier `commands.Void` has quarantined `owner`, so that another one would not help.

        This is called on a new object, with the state before the failed entry.
        """
        return False

    def take_over_views(self, failed: Self) -> None:
        """Called on a new object: make the views that `failed` has returned show this object's state.

        A read may have got its view before the failed entry, and must not see that entry's changes in a cache.
        """

    def mute(self, *, muted: bool) -> None:
        """Stop or resume all effects outside the tables, such as notifications.

        A new object is muted while it repeats entries that this process has already applied.
        """

    # Called only on the leader

    def admit(self, command: Any, sender: RemoteClient | None, full: ReplicaError | None) -> AppendGuard | None:
        """Check a command before it may enter the log. Raises ReplicaError to refuse it.

        - `command` is None if the client requests an administrative operation, such as a leadership transfer.
        - `sender` is None for a client of this node, whose token goes to `check_token` instead.
        - `full`, if not None, is the error for commands that add data, because a disk is almost full.
        """

    def check_token(self, token: str, digest: bytes, wall_ms: Callable[[], int]) -> None:
        """Raise TokenRefused unless the token with this id and digest is valid now."""

    def due(self, clocks: Clocks, *, has_room: bool, pace: RewritePace = "full") -> DueWork:
        """Return the timer-driven commands that are due at the time `clocks`.

        This is called again only after they are applied.
        """
        return DueWork()

    # Called on a node that stops

    def before_stop(self) -> Any:
        """Return a command that the leader commits so that the log has the current time, or None."""
