"""Decides when a leader steps down because its disk is slow.

Raft may not be stepped during a log write, so all proposals wait for the leader's disk. If the other nodes are faster,
one of them should lead instead. If all disks are slow, as on a busy machine, another leader would be no better, and an
election would take seconds. So the leader also remembers which followers were slow.
"""

from collections.abc import Iterable

from raftq.replication.peer_messages import Incoming
from raftq.replication.raft.raft import Raft

#: Fractions of the `slow_commit` time limit. A log write that takes more than the fraction `_SLOW` counts as slow. Once
#: writing has taken the fraction `_HAND_OVER`, the leader transfers leadership to a faster node. The durations of
#: consecutive slow writes are added up for this, because one command can wait for two writes: the one running when it
#: arrives, and its own.
_SLOW = 0.25
_HAND_OVER = 0.6
#: A follower counts as fast if this node has been the leader for this long, and has not found the follower slow in that
#: time.
_MEMORY_SECONDS = 5.0


class SlowDiskDetector:
    def __init__(self, raft: Raft, slow_commit: float) -> None:
        self._raft = raft
        self._limit = slow_commit
        #: When the running log write started, and when the first of a series of slow writes did.
        self._started_at = 0.0
        self._since: float | None = None
        self._elected_at = 0.0
        #: Voter -> when it was last found to be slow.
        self._slow_at: dict[str, float] = {}

    def on_elected(self, now: float) -> None:
        """Called when this node becomes the leader."""
        self._elected_at = now

    def on_write_start(self, now: float) -> None:
        self._started_at = now
        if self._since is None:
            self._since = now

    def on_write_end(self, now: float) -> None:
        if now - self._started_at < _SLOW * self._limit:
            self._since = None

    def discount(self, elapsed: float, now: float) -> None:
        """Do not count `elapsed` seconds in which the event loop was blocked, and could not see a write complete."""
        self._started_at = min(self._started_at + elapsed, now)
        if self._since is not None:
            self._since = min(self._since + elapsed, now)

    def too_slow(self, now: float, inbox: Iterable[tuple[str, Incoming]]) -> tuple[bool, str | None]:
        """Leader, during a log write: return (whether to step down, follower that should campaign at once or None).

        `inbox` has the messages that have arrived during the write.
        """
        raft = self._raft
        elapsed = now - self._started_at
        is_late = self._since is not None and now - self._since > _HAND_OVER * self._limit
        if elapsed <= _SLOW * self._limit and not is_late:
            return False, None

        caught_up = self._caught_up_voters(inbox)
        if elapsed > _SLOW * self._limit:
            self._slow_at |= {node: now for node in raft.voters if node != raft.id and node not in caught_up}

        if elapsed > self._limit:
            return True, self._successor(caught_up)
        if not is_late:
            return False, None

        # Before the limit, step down only for a successor that is known to be fast.
        since = now - _MEMORY_SECONDS
        fast = {node for node in caught_up if max(self._slow_at.get(node, 0.0), self._elected_at) < since}
        successor = None
        if raft.journal.durable_index < raft.journal.last_index:
            successor = self._successor(fast)
        return successor is not None, successor

    def _successor(self, nodes: set[str]) -> str | None:
        """Return one of `nodes` as the next leader if they form a majority without this node, else None."""
        if len(nodes) < self._raft.majority():
            return None
        return max(nodes)

    def _caught_up_voters(self, inbox: Iterable[tuple[str, Incoming]]) -> set[str]:
        """Return the other voters that have this node's whole log on disk."""
        raft = self._raft
        last = raft.journal.last_index
        others = {node for node in raft.voters if node != raft.id}
        acknowledged = {
            node
            for node, message in inbox
            if message["type"] == "append_answer"
            and message["term"] == raft.term
            and message["ok"]
            and message["match"] >= last
        }
        matched = {node for node in others if (raft.match_index(node) or 0) >= last}
        return others & (acknowledged | matched)
