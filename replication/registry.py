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

    #: True if the state must be stored now, with a log record of its own if necessary.
    dirty = False
    #: True if the state has changes that can wait for the next log record.
    changed = False

    def add_to(self, record: Record) -> None:
        """Put the state into the log record that is written next, and clear `dirty` and `changed`."""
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
        self.stored: list[StoredState] = []

    def on_arrival(self, handler: Handler, *kinds: str) -> None:
        """Handle these messages at once, even during a log write. So `handler` must not step Raft."""
        for kind in kinds:
            self.arrival_handlers.setdefault(kind, []).append(handler)

    def in_cycle(self, handler: Handler, *kinds: str) -> None:
        """Handle these messages in the next cycle, in order with Raft's own messages."""
        for kind in kinds:
            self.cycle_handlers.setdefault(kind, []).append(handler)

    def store(self, state: StoredState) -> None:
        self.stored.append(state)
