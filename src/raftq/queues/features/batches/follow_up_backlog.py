"""A backlog of completed batches whose follow-up messages (`then`) are not enqueued yet.

One ack can complete 1,000 batches with 10 follow-ups each, which is too much work for one step. So a log entry enqueues
about `FOLLOW_UPS_PER_ENTRY_MAX` follow-ups, and `Expire` steps enqueue the rest directly afterwards. The backlog is
first in, first out, and later batches wait behind it, so follow-ups are enqueued in the order in which their batches
completed.

Owns the tables BACKLOG and BACKLOG_STEP. Invariants: each record in BACKLOG has one timer in WALL_TIMER, at the time
when its batch completed. Each record in BACKLOG_STEP belongs to a record in BACKLOG.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from raftq.queues import records
from raftq.queues.keys import table
from raftq.queues.records import MessagePosition
from raftq.queues.state import State
from raftq.queues.timer_index import FirstKeyCache

#: Table of the completed batches whose follow-up messages are not sent yet: running number, in order of completion ->
#: BatchRecord.
BACKLOG = table(b"\x84")
_END: Final = BACKLOG + b"\xff" * 9
#: Table: running number in BACKLOG -> the position under which `sent_steps` records the follow-ups, if it does.
BACKLOG_STEP = table(b"\xf7")

#: Once a log entry has enqueued or dropped this many follow-up messages, those of further batches are postponed to
#: later `Expire` commands.
FOLLOW_UPS_PER_ENTRY_MAX: Final = 200
#: Cost of one follow-up message in the work budget of an `Expire` command, where expiring one message costs 1.
FOLLOW_UP_COST: Final = 5

_decode_position: Callable[[bytes], MessagePosition] = msgspec.msgpack.Decoder(MessagePosition).decode


class FollowUpBacklog:
    def __init__(self, state: State) -> None:
        self._txn = state.txn
        self._wall_timers = state.wall_timers
        self._first = FirstKeyCache(state.txn, BACKLOG, _END)
        #: Number in the key of the table's last record, or None if it was not read yet. Numbering starts again at 1
        #: whenever the table is empty.
        self._last: int | None = None
        #: `sent` counts the follow-ups enqueued or dropped by the log entry at `_index`. It need not be stored, because
        #: a restart replays the whole entry.
        self.sent = self._index = 0

    def may_send(self, index: int) -> bool:
        """Return whether the log entry at this index may still enqueue the follow-ups of another batch."""
        if index != self._index:
            self.sent = 0
            self._index = index
        return self.sent < FOLLOW_UPS_PER_ENTRY_MAX

    def first(self) -> bytes | None:
        """Return the encoded `BatchRecord` that has waited longest to send its follow-ups, or None if no batch is
        waiting.
        """
        key = self._first.get()
        return None if key is None else self._txn.get(key)

    def append(self, ended_ms: int, value: bytes, step: MessagePosition | None) -> None:
        if self._first.get() is None:
            self._last = 0
        elif self._last is None:
            self._last = int.from_bytes(next(iter(self._txn.keys(BACKLOG, _END, reverse=True)))[1:], "big")
        self._last += 1
        key = BACKLOG + self._last.to_bytes(8, "big")
        self._txn.put(key, value)
        self._first.on_add(key)
        self._wall_timers.add(ended_ms, key)
        if step is not None:
            self._txn.put(BACKLOG_STEP + key[1:], records.encode(step))

    def remove_first(self, ended_ms: int) -> MessagePosition | None:
        """Remove the oldest record, and return the `step` with which it was appended."""
        key = self._first.get()
        assert key is not None
        self._txn.delete(key)
        self._first.on_remove(key)
        self._wall_timers.remove(ended_ms, key)

        step = self._txn.get(BACKLOG_STEP + key[1:])
        if step is None:
            return None
        self._txn.delete(BACKLOG_STEP + key[1:])
        return _decode_position(step)
