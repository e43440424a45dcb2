"""Checkers that verify a simulated run. They observe every step of every node and every operation of every client.

Start with `Checkers`, which forwards each event to the others: `raft`, `majority`, `members` and `standbys` check the
nodes, `linearizable` checks what clients see, `table_digests` compares the nodes' tables, and `liveness` checks
recovery after the faults. `containment` checks acks and re-seeds, which matter when a replica is damaged.
Invariants that need the whole log or all tables are checked at the end of the run.
"""

from typing import Final

from raftq.chaos.simulation import batch_workload
from raftq.chaos.simulation.checkers import table_digests
from raftq.chaos.simulation.checkers.containment import FolderChecker
from raftq.chaos.simulation.checkers.linearizable import LinearizabilityChecker
from raftq.chaos.simulation.checkers.liveness import RecoveryChecker, StabilityChecker, converged, describe_node
from raftq.chaos.simulation.checkers.majority import MajorityChecker
from raftq.chaos.simulation.checkers.members import MembershipChecker
from raftq.chaos.simulation.checkers.raft import RaftChecker
from raftq.chaos.simulation.checkers.standbys import StandbyChecker
from raftq.chaos.simulation.history import History, NodeView, Op, Violation
from raftq.replication.peer_messages import PeerMessage

__all__ = ["Checkers", "RecoveryChecker", "StabilityChecker", "Violation"]

#: Each time a node has applied this many log entries, a hash of its state machine tables is compared with the hashes
#: that other nodes had at the same index.
_DIGEST_EVERY: Final = 128


class Checkers:
    """Forwards each event of a run to the individual checkers. Implements `history.Observer`."""

    def __init__(self, history: History | None = None) -> None:
        self.history = history or History()
        #: The active liveness checker. Set once all faults have ended, or only one persistent fault remains.
        self.liveness: RecoveryChecker | StabilityChecker | None = None
        self._raft = RaftChecker(self.history)
        self._majorities = MajorityChecker(self._raft, self.history)
        self._members = MembershipChecker(self._raft, self.history)
        self.standbys = StandbyChecker(self._raft, self.history)
        self._linearizable = LinearizabilityChecker(self.history)
        self._folders = FolderChecker(self.history)
        #: The nodes whose data folder is damaged. Their tables are compared only at the end of the run.
        self.damaged: set[str] = set()
        self._digests = table_digests.Digests()
        self._last_digest_interval: dict[str, int] = {}

    def started(self, node: NodeView) -> None:
        self._raft.started(node)
        self._majorities.started(node)
        self._members.stepped(node)

    def stepped(self, node: NodeView) -> None:
        known = self.history.known
        self._raft.stepped(node)
        self._majorities.stepped(node)
        self._members.stepped(node)
        self.standbys.stepped(node)
        if self.history.known != known:
            self._linearizable.advance()
        self._folders.advance()
        if (
            node.id not in self.damaged
            and self._last_digest_interval.get(node.id) != node.applied_index // _DIGEST_EVERY
        ):
            self._last_digest_interval[node.id] = node.applied_index // _DIGEST_EVERY
            self._digests.record(node.id, *node.digest())

    def sent(self, node: str, target: str, message: PeerMessage) -> None:
        """Called when `node` sends a Raft message to `target`."""
        self._raft.sent(node, target, message)
        self._majorities.sent(node, target, message)
        self.standbys.sent(node, target, message)

    def entry_applied(self, node: str, index: int, term: int, command: bytes) -> None:
        self._raft.entry_applied(node, index, term, command)
        self.standbys.entry_applied(node, index, command)

    def before_folder_moved(self, node: str, uuid: str) -> None:
        """Called when a damaged node is about to give up its data folder, which has this uuid."""
        self._folders.check_excluded(node, uuid)
        self._majorities.check_other_copy(node)

    def extend_recovery(self, now: float, seconds: float = 0.0) -> None:
        """Called when an operator has done something that the cluster needed in order to recover."""
        if isinstance(self.liveness, RecoveryChecker):
            self.liveness.extend(now, seconds)

    def event_counts(self) -> dict[str, int]:
        return {
            "void": len(self.history.voided),
            "retry": len(self.history.retries),
            "wrong reply": self._linearizable.wrong_replies,
        }

    def invoked(self, op: Op) -> None:
        self._linearizable.invoked(op)
        self._majorities.invoked(op)

    def returned(self, op: Op) -> None:
        self._linearizable.returned(op)
        self._majorities.returned(op)
        if self.liveness is not None:
            self.liveness.returned(op)

    def at_rest(self, nodes: list[NodeView]) -> None:
        if not converged(nodes):
            raise Violation("convergence", ", ".join(describe_node(node) for node in nodes))
        self._raft.at_rest(nodes)
        self._linearizable.at_rest()
        view = table_digests.check_final_tables(self.history, self._digests, nodes)
        self._linearizable.check_contents(view)
        batch_workload.check(view)
