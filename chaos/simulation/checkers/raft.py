"""Checks Raft's safety properties (Ongaro's thesis, figure 3.2) after each step of each node, that is, after each
iteration of its replication loop and each disk commit.

Each check examines only what changed since the previous step: the end of the log, the commit index and the applied
index. The whole log is read when a node starts, and at the end of the run.

There is one leader per term, one entry per (index, term) with the same entries before it, and one command per applied
index. A leader has all committed entries, and a node never retracts a vote or an acknowledgement.
"""

from typing import Final, NamedTuple

from raftq.chaos.simulation.history import History, NodeView, Violation, describe_entry
from raftq.replication.peer_messages import PeerMessage
from raftq.replication.raft.journal import CONFIGURATION

#: When the end of a node's log changes, this many entries before the change are compared again.
_RECHECKED_ENTRIES: Final = 3


class _FirstCopy(NamedTuple):
    """The first copy of a log entry that the checker saw, and the node that had it."""

    previous_term: int
    command: bytes
    node: str


class _NodeState:
    """A node's Raft state when the checker last examined it."""

    def __init__(self, view: NodeView) -> None:
        self.view = view
        self.disk = view.disk
        self.incarnation = view.incarnation
        self.term = self.commit = self.applied = 0
        self.first = view.first_index
        #: The node's entries up to this index were compared with the committed log in `History`.
        self.compared = 0
        #: The index at which the node's log began when the checker last compared the log's first entry with the
        #: committed log. That comparison is repeated only when the first index changes.
        self.compared_first = 0
        #: `end`: (last index, last term) of the node's log. `terms`: index -> term of each entry seen in that log.
        self.end = (0, 0)
        self.terms: dict[int, int] = {}
        #: Index -> (term, command) of each configuration entry in the node's log.
        self.configurations: dict[int, tuple[int, bytes]] = {}
        self.votes: dict[int, str] = {}
        #: The highest term that the node has sent to another node.
        self.sent_term = 0
        #: The highest (term, match index) that the node has acknowledged to the leader of that term.
        self.acknowledged = (0, 0)
        #: The term in which the node was leader when the checker last examined it, or 0 if it was not leader.
        self.led_term = 0


class RaftChecker:
    def __init__(self, history: History) -> None:
        self._history = history
        self._nodes: dict[str, _NodeState] = {}
        #: Term -> (name of that term's leader, a number that identifies which start of the node's process it was).
        self._leaders: dict[int, tuple[str, int]] = {}
        self._entries: dict[tuple[int, int], _FirstCopy] = {}

    def started(self, view: NodeView) -> None:
        state = self._nodes.get(view.id)
        if state is None or state.disk != view.disk:
            state = self._nodes[view.id] = _NodeState(view)
        elif view.applied_index > state.applied and not self._installed_snapshot(view, state):
            raise Violation(
                "applied once",
                f"{view.id} starts with applied index {view.applied_index}, but had only applied {state.applied}",
            )
        state.view = view
        state.incarnation = view.incarnation
        state.term = view.term
        state.commit = view.commit_index
        state.applied = view.applied_index
        if view.term < state.sent_term:
            raise Violation("term", f"{view.id} starts in term {view.term}, but had sent term {state.sent_term}")
        if view.commit_index < view.synced_commit:
            raise Violation(
                "commit index",
                f"{view.id} starts with commit index {view.commit_index}, but its log has {view.synced_commit}",
            )
        state.led_term = 0
        state.compared = min(state.compared, view.commit_index)
        state.compared_first = 0
        self.stepped(view)
        self._check_log_matching(view, state, view.first_index + 1)

    def stepped(self, view: NodeView) -> None:
        state = self._nodes[view.id]
        term = view.term
        commit = view.commit_index
        if term < state.term:
            raise Violation("term", f"{view.id} is in term {term}, but was in term {state.term}")
        state.term = term
        self._check_vote(view, state)
        self._check_log(view, state)
        self._check_acknowledged(view, state)
        if commit < state.commit:
            raise Violation("commit index", f"the commit index of {view.id} went from {state.commit} to {commit}")
        if commit > state.end[0]:
            raise Violation("commit index", f"{view.id} committed {commit}, but its log ends at {state.end[0]}")
        if commit > state.commit and view.role == "leader" and state.led_term == term and view.term_at(commit) != term:
            raise Violation(
                "commit of the own term",
                f"{view.id} leads term {term} and committed entry {commit} of term {view.term_at(commit)} by counting",
            )
        state.commit = commit
        state.led_term = term if view.role == "leader" else 0
        if commit > state.compared:
            self._compare_committed(view, state, commit)
        self._check_applied(view, state)
        self._check_applied_on_disk(view)
        state.first = view.first_index
        if view.role == "leader":
            self._check_leader(view)

    def sent(self, node: str, target: str, message: PeerMessage) -> None:
        """Record the term, vote or acknowledgement in an outgoing message.

        The node must honour it from now on, even after a crash.
        """
        state = self._nodes[node]
        kind = message["type"]
        term = message.get("term")
        if message["type"] == "snapshot_offer":
            self._check_offer(state.view, message["index"], target)
        if kind not in ("vote", "vote_answer", "append", "append_answer") or not isinstance(term, int):
            return
        state.sent_term = max(state.sent_term, term)
        commit = message.get("commit")
        if isinstance(commit, int) and commit > state.view.commit_index:
            raise Violation(
                "commit index",
                f"{node} told {target} that {commit} is committed, but knows of {state.view.commit_index}",
            )
        if kind == "vote":
            self._record_vote(state, node, term, node)
        elif kind == "vote_answer" and message.get("granted"):
            vote_term = message.get("asked")
            assert isinstance(vote_term, int)
            self._record_vote(state, node, vote_term, target)
        elif kind == "append_answer" and message.get("ok"):
            match = message.get("match")
            assert isinstance(match, int)
            state.acknowledged = max(state.acknowledged, (term, match))

    @staticmethod
    def _check_offer(view: NodeView, index: object, target: str) -> None:
        assert isinstance(index, int)
        if index < view.first_index:
            raise Violation(
                "an offered snapshot is gone on from",
                f"{view.id} offers {target} a snapshot at {index}, but its log begins at {view.first_index}",
            )

    def _record_vote(self, state: _NodeState, node: str, term: int, candidate: str) -> None:
        first = state.votes.setdefault(term, candidate)
        if first != candidate:
            raise Violation("one vote a term", f"{node} voted for {first} and for {candidate} in term {term}")

    def _check_vote(self, view: NodeView, state: _NodeState) -> None:
        """Check that the node still has a vote that it has sent, also after a restart.

        A vote that was never sent may be lost in a crash.
        """
        sent_vote = state.votes.get(state.term)
        vote = view.vote
        if sent_vote is not None and vote != sent_vote:
            raise Violation(
                "one vote a term", f"{view.id} votes for {vote} in term {state.term}, but had voted for {sent_vote}"
            )

    @staticmethod
    def _check_acknowledged(view: NodeView, state: _NodeState) -> None:
        """Check that the node still has the entries that it acknowledged in this term, also after a restart."""
        term, index = state.acknowledged
        if term == view.term and index > view.last_index:
            raise Violation(
                "acknowledged entries stay",
                f"{view.id} acknowledged entry {index} in term {term}, but its log ends at {view.last_index}",
            )

    @staticmethod
    def _check_applied_on_disk(view: NodeView) -> None:
        """Otherwise a checkpoint could get ahead of the log, which only a crash at just that moment would show."""
        # A new log begins with a placeholder, which counts as applied before the first write.
        if view.applied_index > max(view.durable_index, view.first_index):
            raise Violation(
                "applied entries are on disk",
                f"{view.id} has applied entry {view.applied_index}, but its log is synced up to {view.durable_index}",
            )

    def view(self, node: str) -> NodeView:
        return self._nodes[node].view

    def terms(self, node: str) -> dict[int, int]:
        """Return index -> term for the entries in a node's log."""
        return self._nodes[node].terms

    def term_at(self, view: NodeView, index: int) -> int | None:
        """Return the term of an entry in the node's log, without reading the log if that entry was compared before."""
        # Installing a snapshot replaces the log's first entry with a placeholder, whose term may differ from the cached
        # one. So always read that entry's term from the log.
        compared = view.first_index < index <= view.last_index
        cached_term = self._nodes[view.id].terms.get(index) if compared else None
        return view.term_at(index) if cached_term is None else cached_term

    def configurations(self, node: str) -> dict[int, tuple[int, bytes]]:
        """Return index -> (term, command) of the configuration entries in a node's log, including some that were
        compacted.
        """
        return self._nodes[node].configurations

    def at_rest(self, views: list[NodeView]) -> None:
        """Final check: read each node's whole log, and compare it with the other logs and the committed log."""
        for view in views:
            state = self._nodes[view.id]
            self.stepped(view)
            self._check_log_matching(view, state, view.first_index + 1)
            state.compared = state.compared_first = 0
            self._compare_committed(view, state, view.commit_index)

    # Raft's Log Matching property

    def _check_log(self, view: NodeView, state: _NodeState) -> None:
        last = view.last_index
        end = (last, view.term_at(last) or 0)
        if end == state.end:
            return
        same = min(last, state.end[0])
        terms = state.terms
        first = view.first_index
        while same > first and terms.get(same) != view.term_at(same):
            same -= 1
        state.compared = min(state.compared, same)
        for cut in [entry_index for entry_index in state.configurations if entry_index > same]:
            del state.configurations[cut]
        self._check_log_matching(view, state, max(same - _RECHECKED_ENTRIES, first) + 1)
        state.end = end

    def _check_log_matching(self, view: NodeView, state: _NodeState, index: int) -> None:
        """Compare the node's entries from `index` on with the copies of the same (index, term) seen on other nodes."""
        known = self._entries
        terms = state.terms
        node = view.id
        previous = self.term_at(view, index - 1)
        last = view.last_index
        entries = view.entries(index, last)
        if previous is None or len(entries) <= last - index:
            raise Violation(
                "log matching", f"the log of {node} ends at {last}, but has {len(entries)} entries from {index} on"
            )
        for entry_index, (term, command) in enumerate(entries, index):
            if term < previous:
                raise Violation(
                    "log matching", f"{node} has entry {entry_index} of term {term} after one of term {previous}"
                )
            first_copy = known.get((entry_index, term))
            if first_copy is None:
                known[entry_index, term] = _FirstCopy(previous, command, node)
            elif first_copy.command != command or first_copy.previous_term != previous:
                raise Violation(
                    "log matching",
                    f"{node} has {describe_entry(entry_index, term, command)} after one of term {previous}, "
                    f"but {first_copy.node} had {describe_entry(entry_index, term, first_copy.command)} "
                    f"after one of term {first_copy.previous_term}",
                )
            terms[entry_index] = previous = term
            if command[:1] == CONFIGURATION:
                state.configurations[entry_index] = (term, command)

    # Checks of committed entries

    def _compare_committed(self, view: NodeView, state: _NodeState, commit: int) -> None:
        first = view.first_index
        history = self._history
        boundary = history.log.get(first) if first != state.compared_first else None
        if boundary is not None and view.term_at(first) != boundary.term:
            raise Violation(
                "state machine safety",
                f"the log of {view.id} begins with entry {first} of term {view.term_at(first)}, but {boundary.node} "
                f"committed {describe_entry(first, boundary.term, boundary.command)}",
            )
        start = max(state.compared, first) + 1
        entries = view.entries(start, commit)
        if len(entries) <= commit - start:
            missing = start + len(entries)
            raise Violation("commit index", f"{view.id} committed entry {missing}, which is not in its log")
        for index, entry in enumerate(entries, start):
            history.commit(index, *entry, view.id, state.term)
        state.compared = commit
        if boundary is not None:
            state.compared_first = first

    def _check_leader(self, view: NodeView) -> None:
        who = view.id, view.incarnation
        first = self._leaders.get(view.term)
        if first is None:
            self._leaders[view.term] = who
            self._check_complete(view)
        elif first != who:
            raise Violation(
                "election safety",
                f"{view.id} (start {view.incarnation}) leads term {view.term}, as {first[0]} (start {first[1]}) did",
            )

    def _check_complete(self, view: NodeView) -> None:
        """Check Leader Completeness: a new leader has every entry that was committed before its election.

        Entries committed in a later term may be missing, because delayed votes can elect a leader after that term has
        begun.
        """
        for index in range(max(self._nodes[view.id].compared, view.first_index) + 1, self._history.last + 1):
            entry = self._history.log.get(index)
            if entry is not None and entry.known_in <= view.term and view.term_at(index) != entry.term:
                raise Violation(
                    "leader completeness",
                    f"{view.id} leads term {view.term} with a log that ends at {view.last_index} and without "
                    f"{describe_entry(index, entry.term, entry.command)}, which {entry.node} knew to be committed",
                )

    # Checks of applied entries

    def entry_applied(self, node: str, index: int, term: int, command: bytes) -> None:
        state = self._nodes[node]
        self._history.commit(index, term, command, node, state.view.term)
        self._history.record_applied(node, index)
        is_next = index == state.applied + 1 or range(state.applied + 1, index) in self._history.voided
        if not is_next and not (
            index > state.applied
            and self._installed_snapshot(state.view, state)
            and index - 1 - state.view.first_index < 2
        ):
            raise Violation("applied once", f"{node} applied entry {index} after entry {state.applied}")
        state.applied = index

    @staticmethod
    def _installed_snapshot(view: NodeView, state: _NodeState) -> bool:
        """Return whether the node has installed a snapshot since the checker last examined it.

        That is the case if its log now begins after the last index that it was seen to apply, or has just moved up to
        that index. Normal log compaction never goes that far.
        """
        first = view.first_index
        return first > state.applied or (first == state.applied and first != state.first)

    def _check_applied(self, view: NodeView, state: _NodeState) -> None:
        applied = view.applied_index
        if applied > state.commit:
            raise Violation("applied once", f"{view.id} applied {applied}, beyond its commit index {state.commit}")
        if applied == state.applied:
            return
        has_skipped = range(state.applied + 1, applied + 1) in self._history.voided
        if applied < state.applied or not (has_skipped or self._installed_snapshot(view, state)):
            raise Violation(
                "applied once",
                f"the applied index of {view.id} went from {state.applied} to {applied} without applying",
            )
        state.applied = applied
