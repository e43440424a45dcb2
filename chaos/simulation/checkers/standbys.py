"""Checks that a standby neither votes nor leads, applies only what the voters have applied, and has the data that its
recovery point claims. `History` checks that no node, standby or not, applies a voided entry.
"""

from bisect import bisect_left
from typing import Final

from raftq.chaos.simulation.checkers.raft import RaftChecker
from raftq.chaos.simulation.history import History, NodeView, Violation
from raftq.replication.peer_messages import PeerMessage
from raftq.replication.raft import membership
from raftq.replication.raft.journal import CONFIGURATION, REGULAR
from raftq.replication.raft.membership import Configuration

#: Cluster time is estimated from round trips, so it can differ from the true time by this many seconds.
_CLOCK_ERROR_SECONDS: Final = 0.1


class StandbyChecker:
    """Must receive each event after the `RaftChecker`, whose view of the nodes it uses."""

    def __init__(self, raft: RaftChecker, history: History) -> None:
        self._raft = raft
        self._history = history
        #: (log index, configuration) of the committed configurations, up to the index `_scanned`.
        self._committed: list[tuple[int, Configuration]] = []
        self._scanned = 1
        #: Node -> the highest applied index that it has had.
        self._applied: dict[str, int] = {}
        #: The voters under which a leader has sent entries -> its highest commit index at such a time.
        self._voter_sets: dict[tuple[str, ...], int] = {}
        #: (true wall time, index) for each time at which the highest committed index has grown.
        self._commit_times: list[tuple[float, int]] = [(0.0, 1)]

    def stepped(self, view: NodeView) -> None:
        self._applied[view.id] = max(self._applied.get(view.id, 0), view.applied_index)
        if view.role != "follower" and view.id in view.configuration.standbys:
            newest = max(self._raft.configurations(view.id), default=0)
            if newest <= view.commit_index:  # until then, its log may be needed to complete its own demotion
                raise Violation("a standby never leads", f"the standby {view.id} is {view.role} in term {view.term}")

    def sent(self, node: str, target: str, message: PeerMessage) -> None:
        view = self._raft.view(node)
        kind = message["type"]
        if kind in ("prevote", "vote", "timeout_now") and target in view.configuration.standbys:
            raise Violation("a standby never votes", f"{node} sends {kind} to the standby {target}")
        if kind == "append":
            voters = view.voters()
            self._voter_sets[voters] = max(self._voter_sets.get(voters, 0), view.commit_index)

    def entry_applied(self, node: str, index: int, command: bytes) -> None:
        self._applied[node] = max(self._applied.get(node, 0), index)
        if command[:1] != REGULAR or not self._is_standby_from(node, index):
            return
        if max(self._voter_sets.values()) > self._history.known:
            return  # a leader may have committed a promotion that the history lacks
        for voters, commit in self._voter_sets.items():
            if commit >= index and 2 * sum(self._applied.get(voter, 0) >= index for voter in voters) > len(voters):
                return
        raise Violation(
            "a standby follows the voters",
            f"the standby {node} applied entry {index} before a majority of the voters: {self._applied}",
        )

    def _is_standby_from(self, node: str, index: int) -> bool:
        """Return whether `node` has been nothing but a standby since the entry `index`."""
        history = self._history
        while self._scanned < history.known:
            self._scanned += 1
            if (command := history.log[self._scanned].command)[:1] == CONFIGURATION:
                self._committed.append((self._scanned, membership.decode(memoryview(command)[1:])))
        roles = []
        for at, configuration in reversed(self._committed):
            if node in configuration.members:
                roles.append(configuration.members[node].standby)
            if at <= index:
                break
        return bool(roles) and all(roles)

    def check_recovery_point(self, view: NodeView, point: float, now: float) -> None:
        """Check that the node has every entry that was committed before `point`. Both times are Unix seconds.

        Call this after each step of every node, and only while all wall clocks have been right.
        """
        if self._history.last > self._commit_times[-1][1]:
            self._commit_times.append((now, self._history.last))
        index = self._commit_times[max(bisect_left(self._commit_times, (point - _CLOCK_ERROR_SECONDS, 0)) - 1, 0)][1]
        if index > view.first_index and view.term_at(index) != self._history.log[index].term:
            raise Violation(
                "the recovery point is true",
                f"{view.id} claims all data until {point:.3f}, but lacks entry {index}, which was committed by then",
            )
