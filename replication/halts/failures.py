"""Describes, logs and counts the exceptions of the state machine.

The message of an exception may quote a message body, so it is never stored, sent or logged. Only its class and the
places in the code are.
"""

import traceback
from collections import Counter
from typing import Any, Final

import structlog

from raftq.replication.commands import UnknownCommand
from raftq.replication.raft.follower import Diverged
from raftq.replication.replica import CheckFailed
from raftq.replication.state_machine import Meta, StateMachine
from raftq.storage.errors import StorageError

#: Faults of one node, not of an entry. They shut the node down, and never lead to a promise.
NODE_FAULTS: Final = (StorageError, OSError, UnknownCommand, Diverged)

_log = structlog.get_logger("raftq.replica")


class EntryFailed(Exception):
    """The state machine raised `error` while it applied a log entry. No client has had a reply from that entry."""

    def __init__(self, machine: StateMachine[Any], meta: Meta, command: Any, error: Exception) -> None:
        """Create this while `error` is being handled. `command` is None if the end of the entry has failed."""
        super().__init__(f"entry {meta.index} raised {type(error).__name__} at {place_of(error)}")
        self.index = meta.index
        self.position = meta.position
        self.command = command
        self.error = error
        try:
            self.owner = machine.owner_of_failure(command)
        except NODE_FAULTS:
            raise
        except Exception:  # the state machine is broken, and may well fail again
            self.owner = None
        if isinstance(error, MemoryError):
            traceback.clear_frames(error.__traceback__)  # the second run needs the memory of their variables

    def log_fields(self) -> dict[str, Any]:
        command = getattr(self.command, "command", self.command)  # an envelope's name would say nothing
        step = "end of entry" if command is None else type(command).__name__
        return {"entry": self.index, "position": self.position, "command": step, **_log_fields(self.error)}


def _places(error: BaseException) -> list[str]:
    return [
        f"{'/'.join(frame.f_code.co_filename.split('/')[-2:])}:{line} in {frame.f_code.co_name}"
        for frame, line in traceback.walk_tb(error.__traceback__)
    ]


def place_of(error: BaseException) -> str:
    """Return the two innermost places of the traceback. The last may be only a helper that raises."""
    return ", from ".join(_places(error)[:-3:-1])


def _log_fields(error: BaseException) -> dict[str, Any]:
    return {"error": type(error).__name__, "traceback": " > ".join(_places(error))}


class MachineErrors:
    """Counts the exceptions of the state machine in this process, by the method that raised them."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()

    def record(self, method: str, error: Exception) -> CheckFailed:
        """Count an exception that involves no log entry, and return the error for a client that waits.

        Raises `error` again if it is one of `NODE_FAULTS`.
        """
        if isinstance(error, NODE_FAULTS):
            raise error
        self.counts[method] += 1
        count = self.counts[method]
        if count.bit_count() == 1:  # the 1st, 2nd, 4th, 8th and so on, because every request may fail in this way
            _log.error("state machine failed", method=method, count=count, **_log_fields(error))
        return CheckFailed(f"{type(error).__name__} at {place_of(error)}")
