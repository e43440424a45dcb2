"""The backlog of batches that have ended, and whose `then` messages are not enqueued yet.

One ack can end 1,000 batches with 10 messages each, which is too much work for one step. So an entry enqueues about
`FOLLOW_UPS_PER_ENTRY_MAX` of these messages, and steps of `expiry` enqueue the rest directly afterwards. The backlog is first in, first
out, and later batches wait behind it, so messages are enqueued in the order in which their batches ended.

Owns the table BACKLOG. Invariant: each record has one moment in WALL, at the time when its batch ended.
"""

from __future__ import annotations

from typing import Final

from raftq.queues.keys import table
from raftq.queues.state import State
from raftq.queues.timer_index import FirstKeyCache

#: sequence number -> BatchRecord
BACKLOG = table(b"\x84")
_END: Final = BACKLOG + b"\xff" * 9

#: From this machine version on, there is a backlog. Before, a command enqueues all messages.
BACKLOG_VERSION: Final = 11
#: An entry starts no further batch after it has enqueued or dropped this many messages.
FOLLOW_UPS_PER_ENTRY_MAX: Final = 200
#: Each of these messages uses up this much of the limit of a step.
FOLLOW_UP_COST: Final = 5


class FollowUpBacklog:
    def __init__(self, state: State) -> None:
        self._txn, self._wall_timers = state.txn, state.wall_timers
        self._first = FirstKeyCache(state.txn, BACKLOG, _END)
        #: Sequence number of the last record, or None if it was not read yet. An empty backlog starts again at 1.
        self._last: int | None = None
        #: Messages that the commands of the entry at `_index` have enqueued or dropped. A restart replays it whole.
        self.sent = self._index = 0

    def may_send(self, index: int) -> bool:
        """Return whether the entry at this index may enqueue the messages of another batch."""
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
