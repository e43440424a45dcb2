"""Remembers which kinds of commands have raised an exception, among those that a quarantine does not refuse.

A purge, a deletion or a move passes the quarantine of its queue. If it has the defect itself, the client's retry would
fail again with nothing left to quarantine, and halt the whole cluster. So the leader refuses that kind of command for
that owner until the quarantine ends.

This is not replicated state, and only decides what enters the log. Every node has seen the failure, so a new leader
knows it too. A restart, which may bring a fix, forgets it.
"""

from typing import Any

from raftq.queues.features.quarantine import owners
from raftq.queues.features.quarantine.quarantines import Quarantines
from raftq.queues.state import State


class FailedCommands:
    def __init__(self) -> None:
        #: (owner, class of the command) -> index of the last log entry in which it failed.
        self._failed_at: dict[tuple[str, type], int] = {}

    def record(self, owner: str | None, command: Any, index: int) -> None:
        if owner is not None and getattr(command, "passes_quarantine", False):
            self._failed_at[owner, type(command)] = index

    def blocking_owner(self, state: State, command: Any) -> str | None:
        """Return an owner for which this kind of command has caused the current quarantine, or has failed during it."""
        if not self._failed_at:
            return None
        quarantined = state.component(Quarantines).by_owner
        for owner in owners.subjects(state, command):
            if owner in quarantined and self._failed_at.get((owner, type(command)), -1) >= quarantined[owner].index:
                return owner
        return None
