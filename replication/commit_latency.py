"""Notices on the leader that entries wait for seconds until a majority has stored them.

The end of the log is sampled once a second, so a commit costs nothing extra, and each duration is a lower bound.
The samples outlast the leadership, because a network that delays commits also causes elections.
"""

from collections import deque
from typing import Final

from raftq.replication.raft.raft import Raft
from raftq.replication.replica import CommitWait

#: Commits are slow if this many of the latest samples have found an entry of an earlier sample still uncommitted.
_SLOW_SAMPLES: Final = 5
_SAMPLES: Final = 30


class CommitLatency:
    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._term = raft.term
        #: (last index of the log, time) of the samples whose index is not known to be committed.
        self._pending: deque[tuple[int, float]] = deque()
        self._waits: deque[CommitWait | None] = deque(maxlen=_SAMPLES)

    def update(self, now: float) -> None:
        """Take a sample. Call this every second."""
        raft = self._raft
        pending = self._pending
        if not raft.is_leader or raft.term != self._term:
            pending.clear()
            self._term = raft.term
        while pending and pending[0][0] <= raft.commit_index:
            pending.popleft()

        wait = None
        if pending:
            index, seen_at = pending[0]
            awaited = sorted(node for node in raft.voters if (raft.match_index(node) or 0) < index)
            wait = CommitWait(now - seen_at, awaited)
        self._waits.append(wait)

        if raft.is_leader:
            pending.append((raft.journal.last_index, now))

    def longest_wait(self) -> CommitWait | None:
        """Return the longest recent wait if commits are slow, and otherwise None."""
        waits = [wait for wait in self._waits if wait is not None]
        return max(waits) if len(waits) >= _SLOW_SAMPLES else None
