"""A backlog of completed batches whose follow-up messages (`then`) are not enqueued yet.

One ack can complete 1,000 batches with 10 follow-ups each, which is too much work for one step. So a log entry enqueues
about `FOLLOW_UPS_PER_ENTRY_MAX` follow-ups, and `Expire` steps enqueue the rest directly afterwards. The backlog is
first in, first out, and later batches wait behind it, so follow-ups are enqueued in the order in which their batches
completed.

Owns the table BACKLOG. Invariant: each record has one timer in WALL_TIMER, at the time when its batch completed.
"""

from __future__ import annotations

from typing import Final

from raftq.queues.keys import table
from raftq.queues.state import State
from raftq.queues.timer_index import FirstKeyCache

#: Table: backlog sequence number -> BatchRecord of a completed batch.
BACKLOG = table(b"\x84")
_END: Final = BACKLOG + b"\xff" * 9

#: The backlog is used from this machine version on. In older versions, a command enqueues all follow-ups itself.
BACKLOG_VERSION: Final = 11
#: Once a log entry has enqueued or dropped this many follow-ups, further batches go to the backlog.
FOLLOW_UPS_PER_ENTRY_MAX: Final = 200
#: Units of an `Expire` step's budget that each follow-up message uses.
FOLLOW_UP_COST: Final = 5


class FollowUpBacklog:
    def __init__(self, state: State) -> None:
        self._txn, self._wall_timers = state.txn, state.wall_timers
        self._first = FirstKeyCache(state.txn, BACKLOG, _END)
        #: Sequence number of the last record, or None if it was not read yet. An empty backlog starts again at 1.
        self._last: int | None = None
        #: `sent` counts the follow-ups enqueued or dropped by the log entry at `_index`. It need not be stored, because
        #: a restart replays the whole entry.
        self.sent = self._index = 0

    def may_send(self, index: int) -> bool:
        """Return whether the log entry at this index may still enqueue the follow-ups of another batch."""
        if index != self._index:
            self.sent, self._index = 0, index
        return self.sent < FOLLOW_UPS_PER_ENTRY_MAX

    def first(self) -> bytes | None:
        """Return the oldest record, or None if the backlog is empty."""
        key = self._first.get()
        return None if key is None else self._txn.get(key)

    def append(self, ended_ms: int, value: bytes) -> None:
        if self._first.get() is None:
            self._last = 0
        elif self._last is None:
            self._last = int.from_bytes(next(iter(self._txn.keys(BACKLOG, _END, reverse=True)))[1:], "big")
        self._last += 1
        key = BACKLOG + self._last.to_bytes(8, "big")
        self._txn.put(key, value)
        self._first.on_add(key)
        self._wall_timers.add(ended_ms, key)

    def remove_first(self, ended_ms: int) -> None:
        key = self._first.get()
        assert key is not None
        self._txn.delete(key)
        self._first.on_remove(key)
        self._wall_timers.remove(ended_ms, key)
