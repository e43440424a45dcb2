"""Knows which members do not answer, although their connections may be open: a process that hangs closes none.

Nothing is sent for this. A node judges only those that would have to speak to it: the leader's followers and its own
leader do so many times a second, and without a leader all voters ask for votes. About the others it believes the
leader, whose appends name the silent members. So a healthy node of an older version never counts as silent.

Invariant: time in which this process could not read is not the silence of another.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftq.replication.raft.raft import Raft
from raftq.replication.raft.state import PeerMessage

#: A member that says nothing for this long is not reachable. A busy machine may pause for a second or two.
SILENT_SECONDS: Final = 3.0
UPDATE_SECONDS: Final = 0.25
#: Longer from one look to the next: this process stood still.
_PAUSE_SECONDS_MAX: Final = 0.5


class FailureDetector:
    def __init__(self, raft: Raft, connected: Callable[[str], bool]) -> None:
        """`connected` returns whether messages can be sent to a node."""
        self._raft, self._connected = raft, connected
        self._updated_at = 0.0
        #: Seconds that this process has been awake, at the last look. The following times are of this clock.
        self._now = 0.0
        #: Nodes that were heard since the last look.
        self._recently_heard: set[str] = set()
        #: Member -> when it was heard.
        self._heard_at: dict[str, float] = {}
        #: Member -> until when it counts as heard anyway: it had no reason to speak, or this node did not listen yet.
        self._exempt_until: dict[str, float] = {}
        #: Member -> milliseconds of its silence, by the leader's last append.
        self._leader_report: dict[str, int] = {}
        #: When this node heard a leader, or led with a majority.
        self._leader_seen_at = 0.0
        #: Field of appends that names the silent members. Usually empty.
        self.append_fields: PeerMessage = {}

    def on_bytes(self, node: str) -> None:
        """Bytes of `node` have arrived."""
        self._recently_heard.add(node)
        self._raft.contact(node)

    def on_append(self, message: PeerMessage) -> None:
        """The leader sent this append."""
        self._leader_report = message.get("silent", {})

    def due(self, now: float) -> bool:
        return now - self._updated_at >= UPDATE_SECONDS

    def update(self, now: float) -> None:
        """Note who was heard. Call it often, except while this node cannot take part."""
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
        """Return until when `node` counts as heard, whatever this node has heard of it."""
        raft = self._raft
        if node in self._leader_report and raft.leader not in (None, raft.id, node):
            return self._now - self._leader_report[node] / 1000
        if raft.leader is None:
            expects_messages = node in raft.voters and raft.id in raft.voters
        else:
            expects_messages = raft.leader in (raft.id, node)
        if expects_messages or not self._connected(node):
            return self._exempt_until.get(node, self._now)
        return self._now

    @property
    def leaderless_seconds(self) -> float:
        return self._now - self._leader_seen_at

    def silent_seconds(self, node: str) -> float:
        """Return for how long a member has not answered, as far as this node knows."""
        if node in self._recently_heard or node not in self._exempt_until:
            return 0.0
        return self._now - max(self._heard_at.get(node, float("-inf")), self._exempt_until[node])

    def reachable(self, node: str) -> bool:
        return self._connected(node) and self.silent_seconds(node) < SILENT_SECONDS
