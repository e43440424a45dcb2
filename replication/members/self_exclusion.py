"""Decides when this node must exclude itself, that is, leave the cluster permanently with its current data folder.

That happens once the cluster has removed or replaced the node, or has found that its data was wiped or rolled back. The
node learns this from its own log, or from peers that refuse its connections.
"""

from collections.abc import Callable

from raftq.replication.members.peer_admission import ADD_AGAIN, PERMANENT, confirmed_reason, is_other_folder
from raftq.replication.network.wire import Refusal
from raftq.replication.raft.journal import FIRST_INDEX
from raftq.replication.raft.membership import Configuration
from raftq.replication.raft.raft import Raft
from raftq.replication.replica_config import ReplicaConfig


class SelfExclusion:
    def __init__(self, config: ReplicaConfig, raft: Raft, on_excluded: Callable[[str], None]) -> None:
        """`on_excluded` is called with the reason when this node's data folder is permanently excluded
        from the cluster.
        """
        self._node = config.node_id
        self._uuid = config.node_uuid
        self._raft = raft
        self._on_excluded = on_excluded
        #: True if this data folder is or was a member. False while the node waits to be added.
        self._was_member = raft.folder.is_founder or any(map(self.is_named, raft.memberships.all()))
        #: If set, this is called instead of `on_excluded` when the folder has no entries, and was refused only because
        #: the member had another folder. Such a folder has promised nothing, so it can still join as a learner.
        self.on_empty_folder: Callable[[], None] | None = None
        #: Peers that have sent this node a final refusal, and have not admitted it since.
        self._refused_by: set[str] = set()

    def is_named(self, configuration: Configuration) -> bool:
        """Return whether the configuration lists this node with the uuid of its data folder."""
        own = configuration.members.get(self._node)
        return own is not None and own.uuid == self._uuid

    def on_configuration(self, configuration: Configuration) -> None:
        """Called when `configuration` takes effect, to remember whether this node has become a member."""
        self._was_member |= self.is_named(configuration)

    def check_removed(self, before: Configuration) -> None:
        """Exclude this node if it was in the configuration `before`, and a committed entry has just removed it.

        A node that catches up also applies old configurations in which another data folder had its name. Those are
        ignored.
        """
        members = self._raft.memberships.base.members
        if self.is_named(before) and self._node not in members:
            self._on_excluded(f"{self._node} was removed from the cluster ({', '.join(members)}). {ADD_AGAIN}")

    def on_admitted(self, node: str) -> None:
        """Called when the peer `node` has admitted this node, which cancels its earlier refusal."""
        self._refused_by.discard(node)

    def on_refused(self, node: str, refusal: Refusal) -> None:
        """Handle a peer's refusal to connect. If it is final and credible, exclude this node from the cluster
        permanently.

        The refusal is ignored if a later configuration includes this node's data folder, or if this node waits to be
        added: the peer may not know that yet. A refusal because the data folder is an old copy always counts.
        """
        memberships = self._raft.memberships
        if 0 < refusal.acknowledged <= self._raft.journal.durable_index:
            # False alarm: this node does have the entries that the peer says it lost. The peer compared an old
            # handshake with what this node acknowledged later.
            return
        if not refusal.final or (self.is_named(memberships.current) and memberships.index > refusal.config_index):
            return
        self._refused_by.add(node)
        is_credible = self._was_member and (self._is_removed() or self._has_lost_majority())
        is_empty = self._raft.journal.last_index == FIRST_INDEX and is_other_folder(refusal)
        if is_credible and is_empty and self.on_empty_folder is not None:
            self.on_empty_folder()
        elif is_credible or refusal.config_index == PERMANENT:
            self._on_excluded(f"{node} says: {confirmed_reason(refusal)}")

    def _is_removed(self) -> bool:
        """Return whether the active configuration excludes this node's data folder.

        A member without a recorded uuid counts as included.
        """
        own = self._raft.configuration.members.get(self._node)
        return own is None or own.uuid not in (None, self._uuid)

    def _has_lost_majority(self) -> bool:
        """Return whether so many voters have refused this node that the remaining ones are no majority.

        A single peer may be wrong: it may have started its own cluster, with a different `members` setting. But a
        majority knows about every removal.
        """
        configuration = self._raft.configuration
        return len(set(configuration.voters) - self._refused_by) < configuration.majority()
