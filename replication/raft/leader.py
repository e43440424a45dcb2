"""The leader's side of Raft: AppendEntries, commits by counting, and check-quorum.

A round is one AppendEntries to each follower. An answer echoes its number, which shows that this node still led when
the round began: linearizable reads count such echoes. For check-quorum, any answer of this term shows that a follower
lives. On a busy link, the answer to a heartbeat waits behind entries for longer than check-quorum does.

Sources: Ongaro's thesis (3.6.2 commit only entries of the own term, 3.10 transfer of leadership, 4.2.3 check-quorum,
6.4 ReadIndex), and etcd's raft for flow control.
"""

from __future__ import annotations

from raftq.replication.raft.journal import CONFIGURATION
from raftq.replication.raft.membership import Configuration
from raftq.replication.raft.progress import Progress
from raftq.replication.raft.pysyncobj_base import InvariantBroken
from raftq.replication.raft.state import PeerMessage, State
from raftq.replication.replica import ChangeUnderway

#: No proposals are accepted during a transfer. So a node that does not take over is not asked again for this time.
_DECLINED_SECONDS = 30.0


class Leader(State):
    def _become_leader(self) -> None:
        """This node has won the election."""
        self._elected_at = now = self.clock()
        self._progress = {node: Progress(now, self.journal.last_index + 1) for node in self.others}
        self._rounds.clear()
        # Numbers go on from one term to the next: late answers of older followers may name a round of an earlier term.
        self.round = self._last_own_round
        self._transfer = None
        self._declined.clear()
        super()._become_leader()

    # AppendEntries

    def broadcast(self) -> None:
        """Begin a round: send each follower the entries that it lacks, or a heartbeat.

        An entry is sent once per connection, without waiting for earlier answers. Followers that lack the same entries
        share one message, which is encoded once."""
        now = self.clock()
        self._heartbeat_due = now + self.timing.heartbeat
        self.round = self._last_own_round = self.round + 1
        self._rounds.append(now)
        while len(self._rounds) > 8192:
            self._rounds.popleft()
        shared: dict[int, PeerMessage] = {}
        for node in self.others:
            if node in self._connected:
                self._send_append(node, shared)
        if self._transfer is not None:
            self._try_transfer()

    def _send_append(self, node: str, shared: dict[int, PeerMessage] | None = None) -> None:
        progress = self._progress[node]
        # The log may be cut beyond this index: the follower has more than it said in this term, or it lags too far.
        next_index = progress.next = max(progress.next, self.journal.first_index + 1)
        message = (shared or {}).get(next_index)
        if not self._may_send_entries(progress):
            message = self._append_message(next_index, 0)
        elif message is None:
            message = self._append_message(next_index, self.flow.append_bytes)
            if shared is not None:
                shared[next_index] = message
        self._send([node], message, after_sync=False)
        entries = message["entries"]
        if entries or not progress.in_flight:
            progress.probe_prev = next_index - 1
        if entries:
            size = sum([len(command) for _, command in entries])
            progress.in_flight.append((next_index + len(entries) - 1, size))
            progress.in_flight_bytes += size
            progress.next = next_index + len(entries)
            if progress.next <= self.journal.last_index:
                self._send_more(node, shared)

    def _send_more(self, node: str, shared: dict[int, PeerMessage] | None = None) -> None:
        """Send entries that were not sent yet, if the window has room.

        Call it only if there are some. The answer to an empty append would call it again, without end."""
        if self._may_send_entries(self._progress[node]):
            self._send_append(node, shared)

    def _may_send_entries(self, progress: Progress) -> bool:
        full = progress.in_flight_bytes >= self.flow.bytes or len(progress.in_flight) >= self.flow.entries
        return not (full or progress.needs_snapshot or (progress.probing and progress.in_flight))

    def _append_message(self, next_index: int, bytes_max: int) -> PeerMessage:
        journal = self.journal
        if next_index <= journal.first_index:
            raise InvariantBroken(
                f"a follower needs entry {next_index}, but the log begins at {journal.first_index}: it was cut too far"
            )
        entries = []
        if bytes_max and next_index <= journal.last_index:
            entries = [
                (term, command) for command, _, term in journal.entries(next_index, bytes_max, self.flow.entries)
            ]
        return {
            "type": "append",
            "term": self.term,
            "round": self.round,
            "prev_index": next_index - 1,
            "prev_term": journal.term_at(next_index - 1),
            "commit": self.commit_index,
            "compact": self.compactable,
            "entries": entries,
            **self.append_extra(),
        }

    def _on_append_response(self, node: str, message: PeerMessage) -> None:
        """Only answers of this term count."""
        if not self.is_leader or message["term"] != self.term or node not in self._progress:
            return
        progress = self._progress[node]
        progress.applied = message["applied"]
        sent_at = self._record_response(progress, message["round"])
        self.on_append_response(node, message, sent_at, progress.contact_at)
        if message["ok"]:
            self._on_append_accepted(node, progress, message["match"])
        else:
            self._on_append_rejected(node, progress, message)

    def can_wait(self, node: str, response: PeerMessage) -> bool:
        """Leader: return whether nothing follows from this answer to an append: no commit, no further entries for the
        node, and no transfer. A read may still wait for it."""
        progress = self._progress.get(node)
        return (
            progress is not None
            and response["ok"]
            and response["term"] == self.term
            and response["match"] <= self.commit_index
            and progress.next > self.journal.last_index
            and self._transfer is None
            and self.is_leader
        )

    def _on_append_accepted(self, node: str, progress: Progress, match: int) -> None:
        progress.free_in_flight(match)
        progress.needs_snapshot = False
        progress.match = max(progress.match, match)
        # Answers to earlier appends must not move the next index back, or entries on their way are sent again.
        progress.next = max(progress.next, match + 1)
        if progress.probing and not progress.in_flight:
            progress.probing = False
        if progress.next <= self.journal.last_index:
            self._send_more(node)
        if self._transfer is not None:
            self._try_transfer()

    def _on_append_rejected(self, node: str, progress: Progress, message: PeerMessage) -> None:
        """The follower lacks the entry before the append: go back to where the logs may agree."""
        rejected = message["prev_index"]
        if progress.probing and rejected not in (progress.probe_prev, progress.next - 1):
            return  # it answers an append from before this probe
        progress.reset()
        wanted = min(rejected, message["hint"] + 1)
        progress.next = max(wanted, progress.match + 1, self.journal.first_index + 1)
        if progress.next <= rejected:
            self._send_append(node)
        else:  # the log holds nothing older. Heartbeats continue to probe.
            progress.needs_snapshot = True

    # Commit

    def maybe_commit(self) -> None:
        """Leader: commit entries of this term that a majority has on disk (thesis, 3.6.2)."""
        if not self.is_leader:
            return
        journal, progress = self.journal, self._progress
        matches = sorted([journal.durable_index if node == self.id else progress[node].match for node in self.voters])
        index = matches[-self.majority()]
        if index > self.commit_index and journal.term_at(index) == self.term:
            self.commit_index = index
            if self.id not in self.voters and self.memberships.index <= index:
                self._become_follower(self.term, None)  # its own removal is committed (thesis, 4.2.2)
                return
        if self._transfer is not None:
            self._try_transfer()

    # Proposals

    def propose(self, command: bytes) -> int:
        """Leader: append `command` (type byte and payload) to the log and return its index."""
        if not self.is_leader or self.transferring:
            raise InvariantBroken("a proposal reached a node that does not lead")
        index = self.journal.last_index + 1
        self.journal.add(command, index, self.term)
        return index

    def change(self, configuration: Configuration) -> int:
        """Leader: append `configuration`, act on it, and return the index of its entry. Raises ChangeUnderway.

        The last change must be committed, and so must an entry of this term. Otherwise changes of two leaders could
        both be in force (Ongaro's erratum to thesis 4.1)."""
        if not self.own_term_committed or self.memberships.index > self.commit_index or self.transferring:
            raise ChangeUnderway("another change of the members is on its way: try again in a moment")
        index = self.propose(CONFIGURATION + configuration.encode())
        self.memberships.push(index, configuration)
        self._reconfigure()
        return index

    # Transfer

    def transfer(self, target: str) -> None:
        """Leader: accept no proposals, wait until `target` has the whole log, and let it campaign (thesis, 3.10).

        Calling it again does not extend the time that `target` has."""
        if self.is_leader and target in self.voters and target != self.id and not self.transferring:
            self._transfer = (target, self.clock() + self.timing.election_max)
            self._try_transfer()

    def _try_transfer(self) -> None:
        """Let the target campaign once everything is committed, so that every client gets an answer."""
        if self._transfer is None or not self.is_leader:
            return
        target = self._transfer[0]
        if self.match_index(target) == self.journal.last_index == self.commit_index:
            self._send([target], {"type": "timeout_now", "term": self.term}, after_sync=False)

    def most_advanced(self) -> str | None:
        """Leader: return the connected follower with the longest log that can lead, or None.

        One that answers comes before one that hangs."""
        if not self.is_leader:
            return None
        active, now = self.active_nodes(), self.clock()
        candidates = [
            (node in active, self._progress[node].match, node)
            for node in self._other_voters()
            if node in self._connected and self.has_valid_clock(node) and self._declined.get(node, now) <= now
        ]
        return max(candidates)[2] if candidates else None

    # Reads and check-quorum

    def _on_echo(self, node: str, message: PeerMessage) -> None:
        """A follower in a long commit confirms that it still follows in this term. It promises nothing else."""
        if self.is_leader and message["term"] == self.term and node in self._progress:
            self._record_response(self._progress[node], message["round"])

    def _record_response(self, progress: Progress, number: int) -> float | None:
        """The follower has echoed round `number`. Return when that was sent, or None if it was too long ago.

        The answer may have waited for a commit of this node, so the time counts at which its bytes came."""
        progress.responded_at = max(progress.responded_at, progress.contact_at)
        progress.round = max(progress.round, number)
        return self._round_sent_at(number)

    def _round_sent_at(self, number: int) -> float | None:
        position = number - 1 - (self.round - len(self._rounds))
        return self._rounds[position] if 0 <= position < len(self._rounds) else None

    def _quorum_active_at(self, now: float) -> float:
        """Return since when a majority has answered, this node included."""
        progress = self._progress
        times = [now if voter == self.id else progress[voter].responded_at for voter in self.voters]
        return sorted(times, reverse=True)[self.majority() - 1]

    def confirmed_round(self) -> int:
        """Return the latest round that a majority has echoed, this node included. It confirms earlier reads."""
        progress = self._progress
        rounds = [self.round if voter == self.id else progress[voter].round for voter in self.voters]
        return sorted(rounds, reverse=True)[self.majority() - 1]

    def discount_write_time(self, elapsed: float) -> None:
        """A commit of this node took `took` seconds, in which it could not take in answers.

        For check-quorum, which judges the others, that time does not count. Reads get no confirmation from it."""
        now = self.clock()
        for progress in self._progress.values():
            progress.responded_at = min(progress.responded_at + elapsed, now)

    def resign(self) -> None:
        if self.is_leader:
            self._become_follower(self.term, None)

    def _tick_leader(self, now: float) -> None:
        self._quorum_due = now + self.timing.heartbeat
        if now - self._quorum_active_at(now) > self.timing.check_quorum:
            self._become_follower(self.term, None)
            return
        if self._transfer is not None and now > self._transfer[1]:
            self._declined[self._transfer[0]] = now + _DECLINED_SECONDS
            self._transfer = None
        if now >= self._heartbeat_due:
            self.broadcast()

    # Cutting the log

    def update_compactable(self) -> None:
        """Leader: note up to where the log may be cut. Call it now and then."""
        if self.is_leader:
            self.compactable = max(self.compactable, self._replicated_index())

    def _replicated_index(self) -> int:
        """Return the index up to which all members have the log.

        If the log is too large, members that lack more than half of its bytes do not count: they get a snapshot."""
        journal = self.journal
        least = journal.middle if journal.log_bytes > min(self.flow.lag_bytes, self.log_bytes_max) else 0
        matches = [self.match_index(node) or 0 for node in self.configuration.members]
        return min([match for match in matches if match >= least] + self.pinned, default=0)

    # Queries

    @property
    def own_term_committed(self) -> bool:
        """Leader: an entry of this term is committed, so the commit index is current (thesis, 6.4)."""
        return self.is_leader and self.commit_index >= self.no_op_index

    @property
    def accepts_proposals(self) -> bool:
        """Leader: whether commands may enter the log: the commit index is current, and no other node is to lead."""
        return self.is_leader and self.commit_index >= self.no_op_index and self._transfer is None

    @property
    def transferring(self) -> bool:
        return self._transfer is not None

    def match_index(self, node: str) -> int | None:
        if node == self.id:
            return self.journal.durable_index
        progress = self._progress.get(node) if self.is_leader else None
        return None if progress is None else progress.match

    def is_sent(self, node: str, index: int) -> bool:
        """Leader: return whether the entry at `index` is on its way to `node`, or there."""
        progress = self._progress.get(node) if self.is_leader and node in self._connected else None
        return progress is not None and progress.next > index

    def snapshot_candidates(self) -> list[str]:
        """Leader: return the nodes that need a snapshot, because the log no longer holds what they lack."""
        return [node for node, progress in self._progress.items() if progress.needs_snapshot] if self.is_leader else []

    @property
    def awaits_first_responses(self) -> bool:
        """Whether this node began to lead so recently that a member which has not answered may be well."""
        since = self.clock() - self.timing.check_quorum
        return self._elected_at > since and any(progress.round == 0 for progress in self._progress.values())

    def active_nodes(self) -> list[str]:
        """Leader: return itself and the connected nodes that answered within the time of check-quorum."""
        if not self.is_leader:
            return []
        since = self.clock() - self.timing.check_quorum
        responsive = (
            node for node, progress in self._progress.items() if progress.round and progress.responded_at > since
        )
        return [self.id, *(node for node in responsive if node in self._connected)]

    def applied_index_of(self, node: str) -> int | None:
        progress = self._progress.get(node)
        return progress.applied if progress is not None and self.is_leader else None
