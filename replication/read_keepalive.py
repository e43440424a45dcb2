"""Sends keepalives while the event loop is blocked by reads of the tables, so that a cold disk causes no election.

LMDB reads through a memory map. If its pages are not in the page cache, one command can wait for the disk hundreds of
times. All nodes apply that command, so another leader would not help. The tables therefore call `on_read` after each
read, and the node tells its peers from there that it is alive, as it does during a slow log write.

This affects only timeouts: a keepalive acknowledges no entry and confirms no read. A disk that hangs completes no read,
so its node falls silent at once.
"""

from typing import Final

from raftq.replication.network.peers import Peers
from raftq.replication.raft.raft import Raft
from raftq.replication.raft.slow_disk_detector import SlowDiskDetector

#: Keepalives end when the event loop has been blocked for this long, because the disk is then probably faulty.
BLOCKED_SECONDS_MAX: Final = 10.0
_NEVER: Final = float("inf")


class ReadKeepalive:
    def __init__(self, raft: Raft, peers: Peers, slow_disk: SlowDiskDetector) -> None:
        self._raft = raft
        self._peers = peers
        self._slow_disk = slow_disk
        self._clock = raft.clock
        #: When the next keepalive is due, when keepalives end, and up to when the timeouts have been extended.
        self._due_at = self._ends_at = self._extended_to = _NEVER

    def on_tick(self, now: float, *, may_send: bool) -> None:
        """Record that the event loop is running."""
        # The beginning of each stall counts towards the timeouts. So a node that stalls again and again still notices
        # that its peers are gone.
        self._extended_to = now + 2 * self._raft.timing.heartbeat
        self._due_at = self._extended_to if may_send else _NEVER
        self._ends_at = now + BLOCKED_SECONDS_MAX

    def on_read(self) -> None:
        now = self._clock()
        if now < self._due_at:
            return
        raft = self._raft
        elapsed = now - self._extended_to
        if now > self._ends_at or elapsed > raft.timing.election_max:  # after such a gap, the peers have moved on
            self._due_at = _NEVER
            return
        self._due_at = now + raft.timing.heartbeat
        self._extended_to = now
        # The peers' messages and the result of a log write cannot be received now, so their timeouts are extended.
        if raft.is_leader:
            raft.discount_blocked_time(elapsed)
            self._slow_disk.discount(elapsed, now)
            self._peers.send(raft.others, {"type": "ping"})
        elif raft.leader is not None:
            raft.election_at += elapsed
            self._peers.send([raft.leader], {"type": "echo", "term": raft.term, "round": 0})
