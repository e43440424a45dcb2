"""Where the components of a replica register their peer messages and their stored state, so that `Cycle` need not know
them.
"""

from collections.abc import Callable
from typing import Any

from raftq.replication.peer_messages import Incoming, kind_of
from raftq.storage.log_format import Record

#: Called with (sender, message). The registration has checked that the handler accepts the messages of its kind.
_Handler = Callable[[str, Any], None]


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
    """The handlers of a message class are called in the order of their registration.

    `peer_messages.Incoming` lists the classes: the peer messages, and the events of the connections to a peer.
    """

    def __init__(self) -> None:
        self.arrival_handlers: dict[str, list[_Handler]] = {}
        self.cycle_handlers: dict[str, list[_Handler]] = {}
        #: The states that have changes for the next log record.
        self.unsaved: list[StoredState] = []

    def on_arrival[Message: Incoming](
        self, handler: Callable[[str, Message], None], message_class: type[Message]
    ) -> None:
        """Handle these messages at once, even during a log write. So `handler` must not step Raft."""
        self.arrival_handlers.setdefault(kind_of(message_class), []).append(handler)

    def in_cycle[Message: Incoming](
        self, handler: Callable[[str, Message], None], message_class: type[Message]
    ) -> None:
        """Handle these messages in the next cycle, in order with Raft's own messages."""
        self.cycle_handlers.setdefault(kind_of(message_class), []).append(handler)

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
