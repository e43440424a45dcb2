"""Detects members that do not respond although their connections may be open: a hung process closes no connection.

The detector sends no messages of its own. A node judges only the peers that must send to it anyway: a leader and its
followers exchange messages many times a second, and without a leader all voters request votes. About other peers it
believes the leader, whose AppendEntries list the silent members. So a healthy node never counts as silent.

Invariant: time during which this process was stalled and could not read does not count as a peer's silence.
"""

from collections.abc import Callable
from typing import Final

from raftq.replication.peer_messages import AppendEntries, OptionalAppendFields
from raftq.replication.raft.raft import Raft

#: A member that sends nothing for this long counts as unreachable. A busy machine may pause for a second or two.
SILENT_SECONDS: Final = 3.0
#: Minimum interval between updates. An update waits for the node's next tick, which adds up to 0.1 s.
UPDATE_SECONDS: Final = 0.1
#: A longer gap between two updates means that this process was stalled. The excess does not count as a peer's silence.
_PAUSE_SECONDS_MAX: Final = 0.5


class FailureDetector:
    def __init__(self, raft: Raft, connected: Callable[[str], bool]) -> None:
        """`connected` returns whether messages can be sent to a node."""
        self._raft = raft
        self._connected = connected
        self._updated_at = 0.0
        #: Seconds that this process has been running without stalls, as of the last update. The times below use this
        #: clock.
        self._now = 0.0
        #: Nodes from which bytes have arrived since the last update.
        self._recently_heard: set[str] = set()
        #: Member -> when bytes last arrived from it.
        self._heard_at: dict[str, float] = {}
        #: Member -> time up to which its silence does not count, because it had no reason to send, or this node was not
        #: listening yet.
        self._exempt_until: dict[str, float] = {}
        #: Member -> milliseconds for which it has been silent, according to the leader's last AppendEntries.
        self._leader_report: dict[str, int] = {}
        #: When this node last heard from a leader, or was itself a leader with a quorum.
        self._leader_seen_at = 0.0
        #: Extra field for the leader's AppendEntries that lists the silent members. Usually empty.
        self.append_fields: OptionalAppendFields = {}

    def on_bytes(self, node: str) -> None:
        """Called when bytes have arrived from `node`."""
        self._recently_heard.add(node)
        self._raft.contact(node)

    def on_append(self, message: AppendEntries) -> None:
        """Take the list of silent members from the leader's AppendEntries."""
        self._leader_report = message.get("silent", {})

    def due(self, now: float) -> bool:
        return now - self._updated_at >= UPDATE_SECONDS

    def update(self, now: float) -> None:
        """Update the silence of each member.

        Call this often, except while a stalled log write keeps this node from taking part.
        """
        self._now += min(now - self._updated_at, _PAUSE_SECONDS_MAX)
        self._updated_at = now
        if self._raft.has_active_leader():
            self._leader_seen_at = self._now
        members = self._raft.others
        self._heard_at |= dict.fromkeys(self._recently_heard.intersection(members), self._now)
        self._recently_heard.clear()
        self._exempt_until = {node: self._exemption_end(node) for node in members}
        silent = {
            node: int(1000 * seconds) for node in members if (seconds := self.silent_seconds(node)) >= SILENT_SECONDS
        }
        self.append_fields = {"silent": silent} if silent else {}

    def _exemption_end(self, node: str) -> float:
        """Return the time from which the silence of `node` is counted, unless bytes have arrived from it later.

        The time is taken from the leader's report, if that lists the node. Otherwise it advances for as long as the
        node is connected and has no reason to send to this one.
        """
        raft = self._raft
        if node in self._leader_report and raft.leader not in (None, raft.id, node):
            return self._now - self._leader_report[node] / 1000
        if raft.leader is None:
            expects_messages = node in raft.voters and raft.is_voter
        else:
            expects_messages = raft.leader in (raft.id, node)
        if expects_messages or not self._connected(node):
            return self._exempt_until.get(node, self._now)
        return self._now

    @property
    def leaderless_seconds(self) -> float:
        return self._now - self._leader_seen_at

    def silent_seconds(self, node: str) -> float:
        """Return for how many seconds a member has been silent, as far as this node knows."""
        if node in self._recently_heard or node not in self._exempt_until:
            return 0.0
        return self._now - max(self._heard_at.get(node, float("-inf")), self._exempt_until[node])

    def connected_members(self) -> list[str]:
        return [node for node in self._raft.others if self._connected(node)]

    def reachable(self, node: str) -> bool:
        return self._connected(node) and self.silent_seconds(node) < SILENT_SECONDS
