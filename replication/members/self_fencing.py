"""Decides whether this node's own data folder may still take part.

It may not once the cluster has removed or replaced it, or has found that it forgot something. The node learns that from
its log, or from the peers that refuse it.
"""

from __future__ import annotations

from collections.abc import Callable

from raftq.replication.members.peer_admission import ADD_AGAIN, PERMANENT
from raftq.replication.network.wire import Refusal
from raftq.replication.raft.membership import Configuration
from raftq.replication.raft.raft import Raft
from raftq.replication.replica_config import ReplicaConfig


class SelfFencing:
    def __init__(self, config: ReplicaConfig, raft: Raft, on_fenced: Callable[[str], None]) -> None:
        """`on_excluded` is called with the reason when this folder must never take part again."""
        self._node, self._uuid, self._raft, self._on_fenced = config.node_id, config.node_uuid, raft, on_fenced
        #: This folder is or was a member. One that waits to be added was not.
        self._was_member = not config.join or any(map(self.is_named, raft.memberships.all()))
        #: Peers that refused this folder for good and have not admitted it since.
        self._refused_by: set[str] = set()

    def is_named(self, configuration: Configuration) -> bool:
        """Return whether the configuration has this folder as a member."""
        own = configuration.members.get(self._node)
        return own is not None and own.uuid == self._uuid

    def on_configuration(self, configuration: Configuration) -> None:
        """This configuration is in force."""
        self._was_member |= self.is_named(configuration)

    def check_removed(self, before: Configuration) -> None:
        """Exclude this folder if a committed entry removed it from the configuration `before`.

        A node that catches up also applies old configurations, in which another folder had its name: those say
        nothing."""
        members = self._raft.memberships.base.members
        if self.is_named(before) and self._node not in members:
            self._on_fenced(f"{self._node} was removed from the cluster ({', '.join(members)}). {ADD_AGAIN}")

    def on_admitted(self, node: str) -> None:
        """A peer has admitted this folder."""
        self._refused_by.discard(node)

    def on_refused(self, node: str, refusal: Refusal) -> None:
        """A peer refused this folder. Exclude it if the refusal is final and can be believed.

        It is ignored if a later configuration names this folder, or if this folder waits to be added: the peer may not
        know that yet. But an old copy of a folder is never accepted again."""
        memberships = self._raft.memberships
        if 0 < refusal.acknowledged <= self._raft.journal.durable_index:
            return  # the peer compared an old hello with what this node acknowledged later
        if not refusal.final or (self.is_named(memberships.current) and memberships.index > refusal.config_index):
            return
        self._refused_by.add(node)
        is_credible = self._was_member and (self._is_removed() or self._has_lost_majority())
        if is_credible or refusal.config_index == PERMANENT:
            self._on_fenced(f"{node} says: {refusal.reason}")

    def _is_removed(self) -> bool:
        """Return whether this node's own log says that this folder is not a member. A missing uuid says nothing."""
        own = self._raft.configuration.members.get(self._node)
        return own is None or own.uuid not in (None, self._uuid)

    def _has_lost_majority(self) -> bool:
        """Return whether the peers that did not refuse this folder are no majority.

        A single peer may be wrong: it may have started a cluster of its own, with other `members`. But a majority knows
        of each removal."""
        configuration = self._raft.configuration
        return len(set(configuration.voters) - self._refused_by) < configuration.majority()
