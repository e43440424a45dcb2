"""Where the components of a replica register their peer messages and their stored state, so that `Cycle` need not know
them.
"""

from __future__ import annotations

from collections.abc import Callable

from raftq.replication.raft.state import PeerMessage
from raftq.storage.log_format import Record

#: Called with (sender, message).
Handler = Callable[[str, PeerMessage], None]


class StoredState:
    """State that is stored in the named values of the log, in the same record as Raft's own changes."""

    #: True if the state has changes that are in no log record yet, and whether these need a record of their own.
    changed = dirty = False
    #: `Registry.unsaved`, once the state is registered.
    unsaved: list[StoredState] | None = None

    def save(self, *, now: bool) -> None:
        """Store the state with the next log record. With `now`, the next cycle writes a record in any case."""
        if not self.changed and self.unsaved is not None:
            self.unsaved.append(self)
        self.changed = True
        self.dirty = self.dirty or now

    def add_to(self, record: Record) -> None:
        """Put the state into the log record that is written next."""
        raise NotImplementedError

    def on_synced(self) -> None:
        """Called when the record from `add_to` is on disk."""


class Registry:
    """The handlers of a message type are called in the order of their registration.

    Besides the types of `wire.MESSAGES`, there are three for the connections to a peer: `connected`, `disconnected`,
    and `work_lost` if only the connection for forwarded commands broke.
    """

    def __init__(self) -> None:
        self.arrival_handlers: dict[str, list[Handler]] = {}
        self.cycle_handlers: dict[str, list[Handler]] = {}
        #: The states that have changes for the next log record.
        self.unsaved: list[StoredState] = []

    def on_arrival(self, handler: Handler, *kinds: str) -> None:
        """Handle these messages at once, even during a log write. So `handler` must not step Raft."""
        for kind in kinds:
            self.arrival_handlers.setdefault(kind, []).append(handler)

    def in_cycle(self, handler: Handler, *kinds: str) -> None:
        """Handle these messages in the next cycle, in order with Raft's own messages."""
        for kind in kinds:
            self.cycle_handlers.setdefault(kind, []).append(handler)

    def store(self, state: StoredState) -> None:
        state.unsaved = self.unsaved

    def add_unsaved_to(self, record: Record) -> list[StoredState]:
        """Put the changed states into `record`, and return them."""
        states = self.unsaved[:]
        self.unsaved[:] = []
        for state in states:
            state.changed = state.dirty = False
            state.add_to(record)
        return states
