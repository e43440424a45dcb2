"""Connects this node with the members: which nodes to dial, whose messages count, and what connected nodes can do.

Votes and acknowledgements count only if they come from the data folder that the configuration in force names. Another
node may be connected as a guest: it may lead by a configuration that this node has not received yet.

`folders` decides which folders may connect, by what `roster` remembers of them, and `own_folder` whether this node's
own may still take part. `first_election` decides whether an empty folder may help to start a new cluster.
"""

from __future__ import annotations

from collections.abc import Callable

from raftq.replication.dependencies import Dependencies
from raftq.replication.members import peer_admission
from raftq.replication.members.bootstrap_guard import BootstrapGuard
from raftq.replication.members.failure_detector import FailureDetector
from raftq.replication.members.peer_admission import ActiveConfiguration
from raftq.replication.members.peer_roster import Roster
from raftq.replication.members.self_fencing import SelfFencing
from raftq.replication.network.wire import PROTOCOL, Hello, Refusal
from raftq.replication.raft.raft import Raft
from raftq.replication.raft.state import PeerMessage
from raftq.replication.replica_config import ReplicaConfig
from raftq.replication.state_machine import FIRST_VERSION

#: Messages that count towards a majority.
_QUORUM_MESSAGES = ("append_answer", "echo", "prevote_answer", "vote_answer")


class Members:
    def __init__(
        self,
        config: ReplicaConfig,
        raft: Raft,
        stored_roster: bytes | None,
        dependencies: Dependencies,
        *,
        on_message: Callable[[str, PeerMessage], None],
        on_fenced: Callable[[str], None],
    ) -> None:
        """`on_excluded` is called with the reason when this folder must never take part again."""
        self._config, self._raft, self._on_message = config, raft, on_message
        self.roster = Roster(stored_roster)
        self.self_fencing = SelfFencing(config, raft, on_fenced)
        self._bootstrap_guard = BootstrapGuard(config, raft, self._connected_hello)
        raft.may_bootstrap = self._bootstrap_guard.is_allowed
        #: A peer has reached this node at the address that this node announces.
        self._is_own_address_confirmed = False
        #: Node -> number of the start that it said to end.
        self._stopping: dict[str, int] = {}
        self.failure_detector = FailureDetector(raft, connected=lambda node: self.peers.reachable(node))
        self.peers = dependencies.peers(
            self._hello,
            config.peer_listen,
            on_message=self._receive,
            on_connected=self._on_connected,
            on_disconnected=lambda node: on_message(node, {"type": "disconnected"}),
            on_bytes=self.failure_detector.on_bytes,
            on_refused=self._on_refused,
            on_work_lost=lambda node: on_message(node, {"type": "work_lost"}),
            admit=self._on_hello,
            fallback_addresses=config.members,
            security=config.peer_security,
        )
        #: The configuration that `follow_configuration` last acted on.
        self._last_configuration = self._active_configuration()
        self.peers.set_members(self._addresses())

    def _active_configuration(self) -> ActiveConfiguration:
        memberships, commit_index = self._raft.memberships, self._raft.commit_index
        return ActiveConfiguration(
            memberships.index, memberships.current, memberships.index <= commit_index, commit_index
        )

    def _connected_hello(self, node: str) -> Hello | None:
        return self.peers.hello_of(node) if self.peers.reachable(node) else None

    def hello_of(self, node: str) -> Hello | None:
        """Return the last hello of a node, or this node's own."""
        return self._hello() if node == self._config.node_id else self.peers.hello_of(node)

    def is_stopping(self, node: str) -> bool | None:
        """Whether `node` said that it stops, and was not met after another start. None: it runs older rules, so it may
        not say that."""
        hello = self.peers.hello_of(node)
        if hello is None:
            return False
        if self._stopping.get(node) == hello.boot:
            return True
        return None if hello.machine_version < self._config.machine_version else False

    def uuid_of(self, node: str) -> str | None:
        """Return the uuid of the folder of this node, or of a node that is connected."""
        if node == self._config.node_id:
            return self._config.node_uuid
        hello = self._connected_hello(node)
        return hello.node_uuid if hello else None

    def confirmed_address(self, node: str) -> str | None:
        """Return the peer address that this node or a connected node announces, if a connection to it has succeeded.

        A node behind NAT may announce an address that no peer can reach, and work well at its configured one."""
        if node == self._config.node_id:
            return self._config.peer_address if self._is_own_address_confirmed else None
        hello = self._connected_hello(node)
        return hello.peer_address if hello and hello.peer_address == self.peers.dialed_address(node) else None

    def supports_forwarding(self, node: str) -> bool:
        """Whether this node can send commands of its clients to `node`."""
        hello = self.peers.hello_of(node) if self.peers.reachable(node) else None
        return hello is not None and hello.machine_version >= FIRST_VERSION

    def leader_is_older(self) -> bool:
        """Whether the leader takes no commands from followers, and this node would."""
        leader = self._raft.leader
        if leader is None or leader == self._config.node_id or not self.peers.reachable(leader):
            return False
        return self._config.machine_version >= FIRST_VERSION and not self.supports_forwarding(leader)

    def machine_version(self) -> int | None:
        """Return the newest machine version that every member runs, or None while one was never met."""
        versions = [self._config.machine_version]
        for node in self._raft.others:
            if (hello := self.peers.hello_of(node)) is None:
                return None
            versions.append(hello.machine_version)
        return min(versions)

    def sync_configuration(self) -> None:
        """Act on a configuration that is new in the log, was truncated, or is committed now.

        Guests, and nodes that come with another folder than the configuration names, must be admitted again."""
        before, memberships = self._last_configuration, self._raft.memberships
        is_committed = memberships.index <= self._raft.commit_index
        if before.configuration is memberships.current and before.committed == is_committed:
            return
        self._last_configuration = active = self._active_configuration()
        self.self_fencing.on_configuration(active.configuration)
        members, after, addresses = before.configuration.members, active.configuration.members, self._addresses()
        gone = [n for n, member in members.items() if n not in after or member.voter > after[n].voter]
        gone += [n for n in addresses if n not in gone and self._is_inadmissible(n)]
        self.roster.forget(gone)
        # First without the nodes that are gone: if one comes back with a new folder, its old connection must be cut.
        self.peers.set_members({node: address for node, address in addresses.items() if node not in gone})
        self.peers.set_members(addresses)

    def _hello(self) -> Hello:
        config = self._config
        index, configuration, *_ = self._active_configuration()
        return Hello(
            protocol=PROTOCOL,
            cluster_id=config.cluster_id,
            node_id=config.node_id,
            node_uuid=config.node_uuid,
            boot=config.boot,
            boot_id=config.boot_id,
            api_url=config.api_url,
            peer_address=config.peer_address,
            version=config.version,
            machine_version=config.machine_version,
            last_index=self._raft.journal.durable_index,
            term=self._raft.term,
            config_index=index,
            member=config.node_id in configuration.members,
            named=self.self_fencing.is_named(configuration),
        )

    def _addresses(self) -> dict[str, str]:
        """Return the addresses of the other members. A folder that waits to be added has those of its settings."""
        addresses = self._raft.configuration.addresses() or self._config.members
        return {node: address for node, address in addresses.items() if node != self._config.node_id}

    def _receive(self, node: str, message: PeerMessage) -> None:
        if message["type"] == "stopping":
            if (hello := self.peers.hello_of(node)) is not None:
                self._stopping[node] = hello.boot
        elif message["type"] not in _QUORUM_MESSAGES or self._is_member(node):
            self._on_message(node, message)

    def _on_connected(self, node: str, hello: Hello) -> None:
        self.self_fencing.on_admitted(node)
        self._bootstrap_guard.on_admitted(node)
        self.roster.on_hello(hello)
        self._on_message(node, {"type": "connected"})

    def _on_refused(self, node: str, refusal: Refusal) -> None:
        self._bootstrap_guard.on_refused(node, refusal)
        self.self_fencing.on_refused(node, refusal)

    def _on_hello(self, hello: Hello) -> Refusal | None:
        """A node of this cluster says `hello`. Return why it may not connect, or None."""
        self._bootstrap_guard.on_hello(hello)
        if hello.to_address and hello.to_address == self._config.peer_address:
            self._is_own_address_confirmed = True
        return self._admit(hello)

    def _is_member(self, node: str) -> bool:
        hello = self.peers.hello_of(node)
        return hello is not None and peer_admission.is_member(hello, self._raft.configuration)

    def _is_inadmissible(self, node: str) -> bool:
        """Whether the folder that is connected under this name would not be admitted any more."""
        hello = self._connected_hello(node)
        return hello is not None and not self._is_member(node) and self._admit(hello) is not None

    def _admit(self, hello: Hello) -> Refusal | None:
        """Return why a node may not connect, or None.

        A follower does not refuse a node because of an uncommitted change: a leader that the change leaves out may
        still undo it."""
        active = self._active_configuration()
        refusal = peer_admission.check_hello(hello, self._config.cluster_id, active, self.roster.get(hello.node_id))
        if refusal is None or refusal.final or self._raft.is_leader or active.committed or not hello.member:
            return refusal
        return None if hello.cluster_id == self._config.cluster_id else refusal
