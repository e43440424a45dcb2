"""Raft as a value that is stepped and does no IO.

`Raft` uses only the clock and the random numbers that it was given, and writes to no disk or socket. A caller gives it
messages (`step`), time (`tick`) and commands (`propose`), and then does what `ready` returns. The parts follow figure 2
of the Raft paper: `State`, `Elections` (RequestVote), `Leader` and `Follower` (both sides of AppendEntries). Here are
the rules for all servers.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from raftq.replication.raft.elections import Elections
from raftq.replication.raft.follower import Follower
from raftq.replication.raft.journal import Journal
from raftq.replication.raft.leader import Leader
from raftq.replication.raft.membership import Configuration
from raftq.replication.raft.pysyncobj_base import InvariantBroken
from raftq.replication.raft.state import Outbox, PeerMessage
from raftq.storage.log_format import Record


class Ready(NamedTuple):
    """The next steps of the caller, like the `Ready` of etcd's raft."""

    #: Send at once: they promise nothing that is not on disk.
    messages: Outbox
    #: Write this, and then call `written`. None: there is nothing to write.
    record: Record | None
    #: Send when the record is on disk: votes, and confirmations of entries.
    after_sync: Outbox
    #: Apply the log up to this index.
    committed: int


class Raft(Elections, Leader, Follower):
    """The Raft of one node."""

    def step(self, node: str, message: PeerMessage) -> None:
        """Take in one message. Messages of an unknown type are ignored."""
        handler = _HANDLERS.get(message["type"])
        if handler is None:
            return
        term = message["term"]
        is_vote_request = message["type"] in ("prevote", "vote")
        if is_vote_request and self.leader == node:
            self.leader = None  # a leader does not ask for votes: it has stepped down
        if term > self.term and not is_vote_request:
            self._become_follower(term, None)
        handler(self, node, message)

    def tick(self) -> None:
        """Do what is due (`due_at`): elections, heartbeats, check-quorum. New entries do not wait for this."""
        now = self.clock()
        if self.is_leader:
            self._tick_leader(now)
        elif now >= self.election_at:
            self._start_prevote()

    def ready(self, *, write: bool = False) -> Ready:
        """Return what is to be done. If there is a record, Raft may not be stepped until `written` is called.

        `write`: the caller has something to add to the record, even if Raft has not."""
        messages, self.outbox = self.outbox, []
        after_sync, self.after_sync = self.after_sync, []
        if write or self.journal.dirty:
            return Ready(messages, self.journal.take_unstable(self.commit_index), after_sync, self.commit_index)
        messages += after_sync
        return Ready(messages, None, [], self.commit_index)

    def has_ready(self) -> bool:
        """Whether `ready` would return something to do."""
        return bool(self.outbox) or self.journal.dirty or self.commit_index > self.applied_index

    def on_synced(self) -> None:
        """The record is on disk. Only now count this node's own vote and match index."""
        self.journal.mark_stable()
        if self.role == "candidate":
            self._count_vote(self.id)
        self.maybe_commit()

    def applied_to(self, index: int) -> Configuration | None:
        """The caller has applied the entry at `index`. Return the configuration that it replaced, if any."""
        if not self.applied_index < index <= self.commit_index:
            raise InvariantBroken(f"applied {index} after {self.applied_index}, commit {self.commit_index}")
        self.applied_index = index
        return self.memberships.advance_base(index)

    def on_snapshot_installed(self, journal: Journal, applied: int, base: tuple[int, Configuration]) -> None:
        """A snapshot replaced tables and log. It must be newer than what is committed here. Term and vote stay."""
        if applied <= self.commit_index or self.is_leader:
            raise InvariantBroken(f"a snapshot at {applied} was installed over commit index {self.commit_index}")
        term, vote = self.term, self.vote
        self._become_follower(term, self.leader)  # votes by the old configuration no longer count
        self._load_journal(journal, applied, base)
        if (term, vote) != (self.term, self.vote):
            raise InvariantBroken(f"a snapshot at {applied} changed term or vote")

    # Connections

    def contact(self, node: str) -> None:
        """Bytes of `node` arrived. If it is the leader, it is alive, even if no whole message was read yet."""
        if self.is_leader:
            if (progress := self._progress.get(node)) is not None:
                progress.contact_at = self.clock()
        elif self.leader == node:
            self._reset_election_timer()

    @property
    def is_receiving(self) -> bool:
        """Whether this follower has received parts of one append for longer than a heartbeat."""
        heartbeat = self.timing.heartbeat
        is_new = (
            self._leader_contact_at - self._last_append_at > heartbeat
            and self.clock() - self._leader_contact_at < heartbeat
        )
        return is_new and self.leader is not None and not self.is_leader

    def connected(self, node: str) -> None:
        self._connected.add(node)
        if self.is_leader and node in self._progress:
            self._send_append(node)

    def disconnected(self, node: str) -> None:
        """Entries on their way to `node` may be lost: probe again what it has."""
        self._connected.discard(node)
        if self.is_leader:
            if (progress := self._progress.get(node)) is not None:
                progress.reset()  # keep the next index: a refused probe tells how far to go back
                if node not in self.voters:
                    progress.match = 0  # a learner may return with another folder
        elif self.leader == node:
            self.leader = None
            self._leader_contact_at = float("-inf")
            self.election_at = self.clock() + self.timing.lost_leader_jitter * self.rand()

    # Time

    @property
    def due_at(self) -> float:
        """When `tick` has something to do: a heartbeat or an election."""
        if self.is_leader:
            return min(self._heartbeat_due, self._quorum_due)
        return self.election_at

    @property
    def election_in(self) -> float:
        """Seconds until this follower campaigns if it hears nothing."""
        return float("inf") if self.is_leader else self.election_at - self.clock()

    def has_active_leader(self) -> bool:
        """Whether this node leads with a majority, or has heard its leader within the election timeout."""
        now = self.clock()
        if self.is_leader:
            return now - self._quorum_active_at(now) <= self.timing.check_quorum
        return self.leader is not None and now - self._leader_contact_at <= self.timing.election_max

    @property
    def caught_up(self) -> bool:
        """Follower: this node has every entry that the leader sent, and all that are committed."""
        return self.has_active_leader() and self._leader_commit <= self._verified_index == self.journal.last_index


_HANDLERS: dict[str, Callable[[Raft, str, PeerMessage], None]] = {
    "append": Raft._on_append,
    "append_answer": Raft._on_append_response,
    "prevote": Raft._on_prevote,
    "prevote_answer": Raft._on_prevote_response,
    "vote": Raft._on_vote,
    "vote_answer": Raft._on_vote_response,
    "timeout_now": Raft._on_timeout_now,
    "echo": Raft._on_echo,
    "committed": Raft._on_committed,
}
