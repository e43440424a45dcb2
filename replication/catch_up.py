"""Measures a member's lag in the log, and decides when this node has caught up after its start or a snapshot."""

from raftq.common.restart_safety import Lag
from raftq.replication.raft.journal import Journal
from raftq.replication.raft.raft import Raft


def measure_lag(journal: Journal, committed: int, received: int, applied: int) -> Lag:
    """Return the lag of a member that has the log up to the index `received`. `journal` must reach `committed`."""
    entries = max(committed - min(received, applied), 0)
    if received < journal.first_index:
        return Lag(entries, None)  # the member may need a snapshot
    return Lag(entries, max(journal.bytes_after(received) - journal.bytes_after(committed), 0))


def follower_lags(raft: Raft) -> dict[str, Lag]:
    """Leader: return the lag of each other member."""
    # A new leader does not know yet how much of its log is committed.
    committed = max(raft.commit_index, raft.no_op_index)
    return {
        node: measure_lag(raft.journal, committed, raft.match_index(node) or 0, raft.applied_index_of(node) or 0)
        for node in raft.others
    }


class CatchUp:
    """A follower does not know the size of the entries that it lacks. So it notes its position and the leader's commit
    index, and measures that lag once it has the entries. This works under a leader of any release.
    """

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        #: The arguments of `measure_lag`, as of the start of the running measurement.
        self._noted: tuple[int, int, int] | None = None
        #: Stays true until `reset`, so that a busy follower does not flap.
        self.is_done = False

    def reset(self) -> None:
        self.is_done = False
        self._noted = None

    def update(self) -> None:
        raft = self._raft
        # A new leader's commit index may be outdated, but its own first entry comes after all committed ones.
        if self.is_done or raft.leader_commit is None or raft.journal.last_term != raft.term:
            self._noted = None
            return
        self._noted = self._noted or (raft.leader_commit, raft.commit_index, raft.applied_index)
        if min(raft.commit_index, raft.journal.durable_index) >= self._noted[0]:
            self.is_done = measure_lag(raft.journal, *self._noted).is_small
            self._noted = None
