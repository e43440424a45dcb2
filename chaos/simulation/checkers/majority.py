"""Checks Raft's quorum invariants, which need the state of all nodes at once.

A leader must have the votes of a majority. Its match index for a member must not exceed what that member reported in
this term and has on disk. Committed entries must be on the disks of a majority. These invariants hold at every step,
and reveal a bug long before it loses data.

A read must see everything that any node knew to be committed when the read began. The set of voters may change within a
step, so a majority of the voters before the step is accepted too.
"""

from raftq.chaos.simulation.checkers.raft import RaftChecker
from raftq.chaos.simulation.history import History, NodeView, Op, Violation
from raftq.replication.peer_messages import PeerMessage


class _DiskState:
    """A node's state when the checker last saw it: which data folder it has, the first and last log index on its disk,
    its term, and the voters that it knows.
    """

    def __init__(self, view: NodeView) -> None:
        self.folder = view.disk
        self.first = view.first_index
        self.durable = view.durable_index
        self.term = view.term
        self.voters = view.voters()


class MajorityChecker:
    def __init__(self, raft: RaftChecker, history: History) -> None:
        self._raft = raft
        self._history = history
        #: Id of a pending read -> the highest committed index when the read began.
        self._committed: dict[int, int] = {}
        self._disks: dict[str, _DiskState] = {}
        #: Nodes whose data folder was wiped or replaced, and that have not responded to a leader since. The leader's
        #: match index for such a node describes the old folder.
        self._lost_folders: set[str] = set()
        #: (term, member) -> the highest match index that the member reported to the leader of that term.
        self._reported_match: dict[tuple[int, str], int] = {}
        #: (term, candidate) -> the nodes that voted for the candidate.
        self._votes: dict[tuple[int, str], set[str]] = {}
        #: Node that is leader -> (its term, the highest commit index that was verified to be on a majority of disks).
        self._leading: dict[str, tuple[int, int]] = {}

    def started(self, view: NodeView) -> None:
        before = self._disks.get(view.id)
        if before is not None and before.folder != view.disk:
            self._lost_folders.add(view.id)
        self._disks[view.id] = _DiskState(view)
        self._leading.pop(view.id, None)

    def stepped(self, view: NodeView) -> None:
        before = self._disks[view.id].voters
        disk = _DiskState(view)
        self._disks[view.id] = disk
        if view.role != "leader":
            self._leading.pop(view.id, None)
            return
        term = view.term
        commit = view.commit_index
        led_term, checked_commit = self._leading.get(view.id, (0, 0))
        if led_term != term:
            elected_by = self._votes.get((term, view.id), set()) | {view.id}
            self._require_majority(
                "elected by a majority", elected_by, disk.voters, before, f"{view.id} leads term {term}"
            )
        elif commit > checked_commit:
            self._check_commit(view, disk.voters, before)
        self._leading[view.id] = (term, commit)
        self._check_match_indexes(view, disk.voters)
        for node in before:
            if node in self._lost_folders and node not in disk.voters:
                self._check_forgotten(view, node)

    @staticmethod
    def _check_forgotten(view: NodeView, node: str) -> None:
        """Check that a voter that has lost its data folder begins as a learner without the old folder's match index."""
        match = view.match(node)
        if match and view.configuration.members[node].is_learner:
            raise Violation("a leader's beliefs", f"{view.id} believes that the new folder of {node} has entry {match}")

    def _check_commit(self, view: NodeView, voters: tuple[str, ...], before: tuple[str, ...]) -> None:
        commit = view.commit_index
        entry = view.term_at(commit)
        stored_by = {node for node in {*voters, *before} if self._has_on_disk(node, commit, entry)}
        # Also count a node that confirmed the entry to this leader and lost its data folder afterwards. The leader was
        # right to count it, and Raft tolerates such a loss on a minority of nodes.
        stored_by |= {node for node in self._lost_folders if self._reported_match.get((view.term, node), 0) >= commit}
        what = f"{view.id}, leader of term {view.term}, committed entry {commit} of term {entry}"
        self._require_majority("committed on a majority", stored_by, voters, before, what)

    def _check_match_indexes(self, view: NodeView, voters: tuple[str, ...]) -> None:
        """Check that each member has the log up to the leader's match index for it, and has reported so in this term.

        The log of a member that has moved to a later term or lost its data folder is not checked.
        """
        term = view.term
        leader = view.id
        first = view.first_index
        for node in voters:
            match = 0 if node == leader else view.match(node)
            if match == 0:
                continue
            reported = self._reported_match.get((term, node), 0)
            if match > reported:
                wrong = f"in this term it reported {reported}"
            elif node in self._lost_folders or match < first or self._disks[node].term > term:
                continue
            elif not self._has_on_disk(node, match, self._raft.term_at(view, match)):
                wrong = "its log there is another, or ends before"
            else:
                continue
            what = f"{leader}, leader of term {term}, believes that {node} has its log up to {match}"
            raise Violation("a leader's beliefs", f"{what}, but {wrong}")

    def sent(self, node: str, target: str, message: PeerMessage) -> None:
        if message["type"] == "append":
            self._check_sent_commit(self._raft.view(node))
        elif message["type"] == "append_answer":
            # Record the disk state now, because the node may crash before `stepped` is called.
            self._disks[node] = _DiskState(self._raft.view(node))
            self._lost_folders.discard(node)
            term = message["term"]
            match = message["match"]
            if message["ok"]:
                self._reported_match[term, node] = max(self._reported_match.get((term, node), 0), match)
        elif message["type"] == "vote":
            self._record_vote(message["term"], node, node)
        elif message["type"] == "vote_answer" and message["granted"]:
            self._record_vote(message["asked"], target, node)

    def _check_sent_commit(self, view: NodeView) -> None:
        """Check that the commit index that a leader is sending to followers is on the disks of a majority.

        The leader may send it in the middle of an iteration of its replication loop, before `stepped` has checked it.
        """
        led_term, checked_commit = self._leading.get(view.id, (0, 0))
        if view.role == "leader" and led_term == view.term and view.commit_index > checked_commit:
            before = self._disks[view.id].voters
            disk = _DiskState(view)
            self._disks[view.id] = disk
            self._check_commit(view, disk.voters, before)
            self._leading[view.id] = (led_term, view.commit_index)

    def invoked(self, op: Op) -> None:
        if op.kind == "read":
            self._committed[op.id] = self._history.last

    def returned(self, op: Op) -> None:
        committed = self._committed.pop(op.id, 0)
        if op.view is not None and op.view.applied_index < committed:
            raise Violation(
                "reads see what was committed",
                f"read {op.id} of {op.client} at {op.node}, {op.invoked_at:.6f} to {op.returned_at:.6f}, saw index "
                f"{op.view.applied_index}, but {committed} was committed when it was invoked",
            )

    def check_other_copy(self, node: str) -> None:
        """Check that a node other than `node` has the last committed entry on its disk, and so all committed data."""
        last = self._history.last
        term = self._history.log[last].term
        if not any(self._has_on_disk(other, last, term) for other in self._disks if other != node):
            raise Violation("no last copy is moved", f"{node} moves its folder, but no other node has entry {last}")

    def _record_vote(self, term: object, candidate: str, voter: str) -> None:
        assert isinstance(term, int)
        self._votes.setdefault((term, candidate), set()).add(voter)

    def _has_on_disk(self, node: str, index: int, term: int | None) -> bool:
        disk = self._disks.get(node)
        if disk is None:
            return False
        return index <= disk.first or (index <= disk.durable and self._raft.terms(node).get(index) == term)

    @staticmethod
    def _require_majority(
        invariant: str, nodes: set[str], voters: tuple[str, ...], before: tuple[str, ...], what: str
    ) -> None:
        if not any(2 * len(nodes.intersection(voter_set)) > len(voter_set) for voter_set in (voters, before)):
            raise Violation(invariant, f"{what}, by {sorted(nodes)} of {sorted(voters)}")
