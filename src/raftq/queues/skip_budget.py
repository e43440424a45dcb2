"""Limits the work of leases whose selected messages a feature removes (`Feature.skip_selected`).

A lease that has lost all its messages selects again. All leases of a log entry share one budget for that, because their
weights cover only the first selection. The budget is not stored, since a restart replays the whole entry.
"""

from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Each skipped message costs one unit, and so do this many bytes of them.
BYTES_PER_UNIT = 16 * 1024
UNITS_PER_ENTRY_MAX = 200


class SkipBudget:
    def __init__(self, _state: State | None = None) -> None:
        self._index = self._used = 0
        self._stopped: tuple[int, int] | None = None

    def charge(self, meta: Meta, count: int, size: int) -> None:
        """Count `count` skipped messages of `size` bytes in total."""
        if meta.index != self._index:
            self._index = meta.index
            self._used = 0
        self._used += count + size // BYTES_PER_UNIT
        if self._used >= UNITS_PER_ENTRY_MAX:
            self._stopped = meta.index, meta.position

    def has_stopped(self, meta: Meta) -> bool:
        """Return whether this command has skipped messages, and must not select any further."""
        return self._stopped == (meta.index, meta.position)
