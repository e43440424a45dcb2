"""Decides whether a node with an empty log may help to bootstrap a new cluster by electing its first leader.

Nodes that lost their disks look like the first nodes of a new cluster. If they are a majority, Raft lets them elect a
leader among themselves, and the member that still has the data is left out. So a node with an empty log first waits to
hear from the other members.

The guard only withholds candidacies and votes, so it cannot break Raft's safety. It never withholds a vote from a
candidate that has entries: a node that was absent at the first start must be able to join the others.
"""

from collections.abc import Callable

import structlog

from raftq.replication.network.wire import Hello, Refusal
from raftq.replication.raft.follower import Diverged
from raftq.replication.raft.journal import FIRST_INDEX
from raftq.replication.raft.raft import Raft
from raftq.replication.replica_config import ReplicaConfig

_REMINDER_SECONDS = 60.0

_log = structlog.get_logger("raftq.replica")


class SecondCluster(Diverged):
    """This data folder has founded a cluster that existed already."""


class BootstrapGuard:
    def __init__(
        self,
        config: ReplicaConfig,
        raft: Raft,
        connected_hello: Callable[[str], Hello | None],
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        """`connected_hello` returns a peer's handshake message, or None if the peer is not connected."""
        self._config = config
        self._raft = raft
        self._connected_hello = connected_hello
        self._on_fatal = on_fatal
        self._absent_until = raft.clock() + config.bootstrap_wait
        self._data_seen_until = float("-inf")
        #: Peers that have refused this node for good, because their cluster does not include its data folder. While
        #: there is one, this node does not start a new cluster. A peer stays in the set while it is down, because an
        #: operator stops such a peer to recover the cluster from its data.
        self._refused_by: set[str] = set()

    def is_allowed(self) -> bool:
        """Return whether this node may campaign with an empty log, or vote for a candidate with an empty log."""
        now = self._raft.clock()
        if self._refused_by or now < self._data_seen_until:
            return False
        hellos = [self._connected_hello(node) for node in self._raft.others]
        if any(hello is not None and hello.last_index > FIRST_INDEX for hello in hellos):
            return False
        if None in hellos and self._config.bootstrap_needs_all and now >= self._absent_until:
            self._absent_until = now + _REMINDER_SECONDS
            absent = ", ".join(node for node, hello in zip(self._raft.others, hellos, strict=True) if hello is None)
            _log.warning(
                f"this node has an empty data folder, and does not start a new cluster without {absent}, which may "
                "have the data. Start all members"
            )
        return None not in hellos or now >= self._absent_until

    def on_hello(self, hello: Hello) -> None:
        """Note the handshake of a peer of this cluster.

        If the peer has log entries, the cluster exists already, so do not bootstrap a new one for `bootstrap_wait`
        seconds. A peer that refuses this node keeps redialing, and each handshake restarts that period.
        """
        if hello.last_index > FIRST_INDEX:
            self._data_seen_until = self._raft.clock() + self._config.bootstrap_wait

    def check_founded_again(self, hello: Hello) -> None:
        """Stop a node that has founded its cluster a second time, because its settings name no member to wait for.

        A founder is the first folder of its name. While it is the only member, no peer can know a later one.
        """
        raft = self._raft
        uuid = self._config.node_uuid
        is_alone = raft.folder.is_founder and raft.is_voter and not raft.others
        # The folder of an older release may only seem to be a founder, and a removed peer may know its predecessor.
        if is_alone and hello.config_index >= raft.memberships.index and hello.folders.get(raft.id, uuid) != uuid:
            self._on_fatal(
                SecondCluster(
                    f"this node has started a second cluster on an empty data folder: {hello.node_id} knows {raft.id} "
                    "with another folder. Keep this folder if it holds messages. Start the node on its old folder, or "
                    f"on an empty one with `join` and `members`, and run: raftq cluster replace {raft.id} {raft.id}"
                )
            )

    def on_admitted(self, node: str) -> None:
        self._refused_by.discard(node)

    def on_refused(self, node: str, refusal: Refusal) -> None:
        if not refusal.final or node in self._refused_by:
            return
        self._refused_by.add(node)
        if self._raft.journal.last_index == FIRST_INDEX and self._raft.is_voter:
            _log.error(
                f"this node has an empty data folder, and does not start a new cluster: {node} already belongs to "
                f"cluster {self._config.cluster_id}. Start this node on its own folder. If that is lost, replace the "
                f"node (raftq cluster replace), or if a majority is lost, recover from {node} (raftq recover)"
            )
