"""The state of one Raft server, and the rules that hold in every role.

This is the box "State" in figure 2 of the Raft paper, and the configuration of the cluster (chapter 4 of Ongaro's
thesis). Messages to others wait in `outbox` (may leave at once) or in `promises` (may leave only when everything in the
journal is on disk). Invariant: a vote, a match index or a term of this node is on disk before another node can learn
of it.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from typing import Any

from raftq.replication.raft import membership
from raftq.replication.raft.journal import CONFIGURATION, Journal
from raftq.replication.raft.membership import Configuration, Memberships
from raftq.replication.raft.progress import Flow, Progress, Timing
from raftq.replication.raft.pysyncobj_base import InvariantBroken, PysyncobjBase

PeerMessage = dict[str, Any]
#: Messages, each with the nodes to which it goes.
Outbox = list[tuple[list[str], PeerMessage]]


class State(PysyncobjBase):
    def __init__(
        self,
        node_id: str,
        base: tuple[int, Configuration],
        journal: Journal,
        *,
        applied: int,
        clock: Callable[[], float],
        rand: Callable[[], float] = random.random,
        timing: Timing | None = None,
        flow: Flow | None = None,
    ) -> None:
        """`base` is (index, configuration) of the configuration at the applied index. Later ones are read from the log.
        `clock` returns monotonic seconds, `dice` random numbers in [0, 1)."""
        self.id = node_id
        self.clock, self.rand = clock, rand
        self.timing, self.flow = timing or Timing(), flow or Flow()
        self.outbox: Outbox = []
        self.after_sync: Outbox = []

        # Every server
        #: Indexes of the last committed and of the last applied entry.
        self.commit_index = self.applied_index = 0
        self.memberships = Memberships(base)
        self.voters: tuple[str, ...] = ()
        #: The other members, including learners.
        self.others: list[str] = []
        self._connected: set[str] = set()
        #: False while the clock of this node is too far off, or while it stops: it does not campaign.
        self.may_lead = True
        #: The log may be cut below this index: by the leader's word, the members have these entries or get a snapshot.
        self.compactable = 0

        # Followers
        #: When this node heard its leader last.
        self._leader_contact_at = float("-inf")
        #: When the last whole append came.
        self._last_append_at = float("-inf")
        #: The commit index that the leader told outside an append, and the end of what its appends verified.
        self._leader_commit = self._verified_index = 0

        # Candidates
        #: None: no pre-vote is under way.
        self._prevotes: set[str] | None = None
        self._votes: set[str] = set()
        self._rejections: set[str] = set()

        # Leaders, from the election on
        #: Next and match index of each follower.
        self._progress: dict[str, Progress] = {}
        #: Number of the latest round of appends, also of the leader that this node follows.
        self.round = 0
        #: Number of the last round that this node began, in any term.
        self._last_own_round = 0
        #: When each of the last rounds was sent.
        self._rounds: deque[float] = deque()
        self._elected_at = 0.0
        self._heartbeat_due = self._quorum_due = 0.0
        #: The node that is to lead, and until when this one waits for that.
        self._transfer: tuple[str, float] | None = None
        #: Node -> until when it is not chosen to lead, since it has not taken over in time.
        self._declined: dict[str, float] = {}
        #: A shorter limit than `flow.lag_bytes`, while a disk is almost full.
        self.log_bytes_max = float("inf")
        #: The indexes of snapshots that are being sent. The log after them must stay.
        self.pinned: list[int] = []

        # Given by the caller
        #: Return whether the clock of a node is right enough to lead, as far as this leader knows.
        self.has_valid_clock: Callable[[str], bool] = lambda _node: True
        #: Return whether a candidate with an empty log may be elected, which starts a new cluster.
        self.may_bootstrap: Callable[[], bool] = lambda: True
        #: Return fields that go with appends and with their answers (clock, free disk).
        self.append_extra: Callable[[], PeerMessage] = dict
        self.response_extra: Callable[[], PeerMessage] = dict
        self.on_append: Callable[[str, PeerMessage], None] = lambda _node, _message: None
        #: Called with an answer, when its append was sent if that is known, and when the answer came.
        self.on_append_response: Callable[[str, PeerMessage, float | None, float], None] = lambda *_: None
        super().__init__(node_id)
        self._load_journal(journal, applied, base)

    def _load_journal(self, journal: Journal, applied: int, base: tuple[int, Configuration]) -> None:
        """Use `journal`: at the start, or instead of the one before a snapshot.

        The entries after the applied index are applied again, as far as they are known to be committed."""
        self.journal = journal
        self.term = max(journal.term, journal.last_term)
        self.vote = journal.vote if journal.term >= journal.last_term else None
        if applied > journal.last_index:
            raise InvariantBroken(f"applied index {applied} is behind the end of the log {journal.last_index}")
        self.applied_index, self.commit_index = applied, max(applied, journal.committed)
        self._leader_commit = self._verified_index = 0
        self.election_at = self.clock() + self._election_timeout()
        self.memberships = Memberships(base)
        self._load_configurations(applied + 1)
        self._reconfigure()
        if self.voters == (self.id,):  # no other node can lead or take votes
            self.election_at = self.clock()

    # Terms and roles

    def _set_term_and_vote(self, term: int, vote: str | None) -> None:
        self.term, self.vote = term, vote
        self.journal.set_term_and_vote(term, vote)

    def _become_follower(self, term: int, leader: str | None) -> None:
        """Become a follower in `term`. The next commit writes that, before any answer leaves."""
        if term > self.term:
            self._set_term_and_vote(term, None)
            self._leader_commit = self._verified_index = 0
        if self.role != "follower":
            self.election_at = self.clock() + self._election_timeout()
        self._become("follower")
        self._prevotes = None
        self._transfer = None
        self.leader = leader

    def _reset_election_timer(self) -> None:
        """The leader is alive."""
        self._leader_contact_at = self.clock()
        self.election_at = self._leader_contact_at + self._election_timeout()

    def _election_timeout(self) -> float:
        return self.timing.election_min + (self.timing.election_max - self.timing.election_min) * self.rand()

    # Members

    @property
    def configuration(self) -> Configuration:
        """The configuration in force: the newest in the log, committed or not."""
        return self.memberships.current

    def majority(self) -> int:
        return len(self.voters) // 2 + 1

    def _other_voters(self) -> list[str]:
        return [node for node in self.voters if node != self.id]

    def _load_configurations(self, first: int) -> None:
        """Collect the configurations in the log from index `first` on."""
        while first <= self.journal.last_index:
            entries = self.journal.entries(first, 1 << 20, 1 << 10)
            for command, index, _ in entries:
                if command[:1] == CONFIGURATION:
                    self.memberships.push(index, membership.decode(memoryview(command)[1:]))
            first += len(entries)

    def _reconfigure(self) -> None:
        """Act on the configuration in force. A member with a new folder starts as one that has no entries."""
        current = self.configuration
        self.voters = current.voters
        self.others = [node for node in current.members if node != self.id]
        for node in {**self._progress, **dict.fromkeys(self.others)}:
            if node not in current.members:
                del self._progress[node]
            elif self.is_leader and (node not in self._progress or self._has_new_folder(node)):
                self._progress[node] = Progress(self.clock(), self.journal.last_index + 1)

    def _has_new_folder(self, node: str) -> bool:
        """Whether a voter has become a learner. Then its folder is a new one, and the old one no longer counts."""
        before = self.memberships.before.members.get(node)
        return before is not None and before.voter and node not in self.voters

    # Messages

    def _send(self, nodes: list[str], message: PeerMessage, *, after_sync: bool) -> None:
        queue = self.after_sync if after_sync else self.outbox
        if queue and queue[-1][1] is message:
            queue[-1][0].extend(nodes)
        elif nodes:
            queue.append((nodes, message))
