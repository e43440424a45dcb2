"""Checks Raft's rules for membership changes (Ongaro's thesis, 4.1) at every step of every node.

A node's active configuration is the newest one in its own log, committed or not. A truncated configuration is no longer
active. A leader changes the membership only after its previous change is committed, and for the first time only after
an entry of its own term is committed. Otherwise two majorities need not overlap.
"""

from raftq.chaos.simulation.checkers.raft import RaftChecker
from raftq.chaos.simulation.history import History, NodeView, Violation
from raftq.replication.raft import membership
from raftq.replication.raft.journal import CONFIGURATION
from raftq.replication.raft.membership import Configuration


class MembershipChecker:
    """Checks membership changes. Must receive each event after the `RaftChecker`, whose view of the logs it uses."""

    def __init__(self, raft: RaftChecker, history: History) -> None:
        self._raft = raft
        self._history = history
        #: Cache that avoids repeating a comparison. Node -> ((index, term) of the newest configuration entry in its
        #: log, the configuration that the node was using), as of the last time that the two were found equal.
        self._compared: dict[str, tuple[tuple[int, int], Configuration]] = {}
        #: Log indexes of the committed configuration entries, up to the index `_scanned`.
        self._committed: list[int] = []
        self._scanned = 1

    def stepped(self, view: NodeView) -> None:
        if view.role == "leader":
            self._check_changes(view)
        newest = self._newest_configuration(view)
        if newest is None:
            return
        index, term, command = newest
        active = view.configuration
        compared = self._compared.get(view.id)
        if compared is not None and compared[0] == (index, term) and compared[1] is active:
            return
        if membership.decode(memoryview(command)[1:]) != active:
            raise Violation(
                "the configuration in force",
                f"on {view.id} {active} is in force, but the newest of its log is entry {index} of term {term}: "
                f"{membership.decode(memoryview(command)[1:])}",
            )
        self._compared[view.id] = (index, term), active

    def _newest_configuration(self, view: NodeView) -> tuple[int, int, bytes] | None:
        """Return (index, term, command) of the node's newest configuration entry.

        Return None for the cluster's initial configuration, and if the entry is not in the collected history yet.
        """
        found = self._raft.configurations(view.id)
        first = view.first_index
        index = max(found, default=0)
        if index > first:
            return index, *found[index]
        history = self._history
        if first > history.known:
            return None
        while self._scanned < history.known:
            self._scanned += 1
            if history.log[self._scanned].command[:1] == CONFIGURATION:
                self._committed.append(self._scanned)
        index = next((entry_index for entry_index in reversed(self._committed) if entry_index <= first), 0)
        return (index, history.log[index].term, history.log[index].command) if index else None

    def _check_changes(self, view: NodeView) -> None:
        """Check the leader's uncommitted membership changes: at most one, and only after an entry of its term is
        committed.

        Checking after the fact is valid because the commit index only grows: an entry that is uncommitted now was also
        uncommitted when the leader made its change.
        """
        term = view.term
        commit = view.commit_index
        uncommitted = [
            entry_index
            for entry_index, found in self._raft.configurations(view.id).items()
            if entry_index > commit and found[0] == term
        ]
        if not uncommitted:
            return
        what = f"{view.id}, leader of term {term}, changed the members with entries {uncommitted}"
        if len(uncommitted) > 1:
            raise Violation("one change at a time", f"{what}, but only {commit} is committed")
        if view.term_at(commit) != term:
            raise Violation("the first change of a term", f"{what}, but no entry of the term is committed ({commit})")
