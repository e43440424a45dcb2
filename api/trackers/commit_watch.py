"""Detects a cluster that has a leader, but commits nothing.

A leader stays in office if its majority needs a voter that responds but stores nothing, such as a voter without room
for its copy of the data.
"""

import asyncio
from time import monotonic
from typing import Final

from raftq.api.interfaces import Node
from raftq.replication.replica import Status

STALL_SECONDS: Final = 10.0
_POLL_SECONDS: Final = 2.0


class CommitWatch:
    def __init__(self, node: Node) -> None:
        self._node = node
        #: The index of the oldest uncommitted entry, and the time at which it was first seen.
        self._pending: tuple[int, float] | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Poll in the background, so that even the first probe finds a stall."""
        self._timer = asyncio.get_running_loop().call_later(_POLL_SECONDS, self.start)
        self.is_stalled(self._node.replica.status())

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def is_stalled(self, status: Status) -> bool:
        """Return whether the commit index has not moved for STALL_SECONDS, although this node has a later entry."""
        index = status.commit_index + 1
        if index > status.last_index:
            self._pending = None
            return False
        if self._pending is None or self._pending[0] != index:
            self._pending = index, monotonic()
        return monotonic() - self._pending[1] >= STALL_SECONDS
