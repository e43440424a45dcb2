"""Creates the parts of a replica, and connects them to each other.

Nothing runs here. The subclass `Cycle` decides when each part runs, and `RaftReplica` starts and stops the whole.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable

from raftq.replication.absent_members import AbsentMembers
from raftq.replication.administration import Administration
from raftq.replication.applier import Applier
from raftq.replication.clock_and_io_providers import REAL, Dependencies
from raftq.replication.disk_latency import DiskLatency
from raftq.replication.disk_space import DiskSpace
from raftq.replication.extended_raft import ExtendedRaft
from raftq.replication.health_checks import Health
from raftq.replication.maintenance import Maintenance
from raftq.replication.members.folder_origin import FolderOrigin
from raftq.replication.members.member_health import MemberHealth
from raftq.replication.members.members import Members
from raftq.replication.peer_messages import (
    Connected,
    Disconnected,
    Incoming,
    Notification,
    WaitingPolls,
    WakePolls,
    WorkLaneLost,
)
from raftq.replication.piggyback import Piggyback
from raftq.replication.raft import membership, metadata_keys
from raftq.replication.raft.cluster_clock import ClusterClock
from raftq.replication.raft.journal import Journal
from raftq.replication.raft.leadership_transfer import LeadershipTransfer
from raftq.replication.raft.membership import Configuration
from raftq.replication.raft.slow_disk_detector import SlowDiskDetector
from raftq.replication.read_keepalive import ReadKeepalive
from raftq.replication.registry import Registry
from raftq.replication.replica import ChangeRefused, Excluded
from raftq.replication.replica_config import ReplicaConfig
from raftq.replication.snapshots.snapshots import Snapshots
from raftq.replication.standby.lag import Lags
from raftq.replication.standby.recovery_point import RecoveryPoint
from raftq.replication.state_machine import StateMachine, Tables
from raftq.replication.stored_clock_jump import StoredClockJump
from raftq.replication.verification.lineage import Lineage
from raftq.replication.verification.verifier import Verifier
from raftq.storage.environment import Environment


async def _refuse_unknown_call(name: str, _data: bytes) -> bytes:
    raise ChangeRefused(f"this node does not know {name}")


class Assembly[View](ABC):
    def __init__(
        self,
        config: ReplicaConfig,
        environment: Environment,
        state_machine: Callable[[Tables], StateMachine[View]],
        *,
        on_role: Callable[[str, str | None, int], None] = lambda _role, _leader, _term: None,
        on_fatal: Callable[[BaseException], None] = lambda _error: None,
        on_notification: Callable[[str, Notification], None] = lambda _node, _message: None,
        on_call: Callable[[str, bytes], Awaitable[bytes]] = _refuse_unknown_call,
        on_halt: Callable[[], None] = lambda: None,
        has_polls: Callable[[], bool] = lambda: False,
        dependencies: Dependencies = REAL,
    ) -> None:
        """Create a replica on the opened data folder `environment`. Raises Excluded if that folder has left the
        cluster.

        - `state_machine` is called with the tables at startup, and again after each snapshot and rollback.
        - `on_role` is called with (role, leader, term) when any of them changes, or `is_standby` does.
        - `on_fatal` is called once, with the error that shuts the node down.
        - `on_notification` receives the messages that other nodes send with `notify`. It also receives `disconnected`
          when a node is gone, and `missed` when notifications may have been lost or a snapshot has skipped entries.
        - `on_call` handles the RPCs that other nodes send with `call_peer`.
        - `on_halt` is called when the node halts or resumes (see `halts`), and after a rollback.
        - `has_polls` returns whether clients wait for the effects of entries, which a follower then applies at once.
        """
        exclusion_reason = environment.log.named.get(metadata_keys.EXCLUDED)
        if exclusion_reason:
            raise Excluded(exclusion_reason.decode())

        self.config = config
        self.environment = environment
        self._on_role = on_role
        self._on_fatal = on_fatal
        self._on_notification = on_notification
        self._has_polls = has_polls
        self._dependencies = dependencies
        self._monotonic = dependencies.monotonic
        #: Messages from peers, buffered for the next iteration of the replication loop, because Raft may not process
        #: messages while the log is being written.
        self._inbox: list[tuple[str, Incoming]] = []

        # Each part uses only the parts before it.
        self._create_raft()
        self._create_clock_and_disk_checks()
        self._create_members()
        self._create_snapshots()
        self._create_applier(state_machine, on_halt)
        self._create_verification_and_standbys()
        self._create_administration(on_call)
        self._create_maintenance()

        self._hook_into_raft()
        self._register_components()
        self._bind_replica_methods()

    # The parts of a node

    def _create_raft(self) -> None:
        """Create the Raft state machine from the stored log, and the thread that writes the log."""
        config = self.config
        self.writer = self._dependencies.log_writer(self.environment)
        self._origin = FolderOrigin(config, self.environment)
        self._raft = ExtendedRaft(
            config.node_id,
            self._stored_configuration(),
            self._new_journal(),
            applied=self.environment.applied(),
            clock=self._monotonic,
            rand=self._dependencies.rand,
            timing=config.timing,
            flow=config.flow,
            folder=self._origin.folder,
        )
        #: Whether this node is a standby, as of the last call of `on_role`.
        self.is_standby = self._raft.is_standby

    def _create_clock_and_disk_checks(self) -> None:
        """Create the cluster's clock, and the parts that watch the clocks and the disks of all nodes."""
        config = self.config
        self._stored_jump = StoredClockJump(self.environment.log.named, self._monotonic)
        self.clock_jump = self._stored_jump.jump
        self._clock = ClusterClock(self._monotonic, self._dependencies.wall, config.timing.heartbeat, self.clock_jump)

        self._disks = DiskSpace(config.node_id, self.environment, config.disk_reserve_bytes, self._monotonic)
        self._slow_disk = SlowDiskDetector(self._raft, config.slow_commit)
        self.disk_latency = DiskLatency(self._raft)
        self._health = Health(config, self._disks, self._clock, self._monotonic)

    def _create_members(self) -> None:
        """Create the connections to the other members, and the parts that send to them."""
        self._members = Members(
            self.config,
            self._raft,
            self.environment.log.named,
            self._dependencies,
            on_message=self._on_message,
            on_excluded=self._exclude_folder,
            on_fatal=self.fail,
        )
        self._peers = self._members.peers
        self._roster = self._members.roster

        reachable = self._members.failure_detector.reachable
        self._leadership = LeadershipTransfer(self._raft, reachable, self._monotonic, self._schedule)
        self._read_keepalive = ReadKeepalive(self._raft, self._peers, self._slow_disk)

    def _create_snapshots(self) -> None:
        """Create the parts that help a member that lags: a longer log, or else a snapshot (section 7 of the paper)."""
        failure_detector = self._members.failure_detector
        self._absent_members = AbsentMembers(self._raft, self._disks, self.environment.tables_bytes)
        self._lineage = Lineage(self._raft, self._members, self.environment.log.named)
        self._snapshots = Snapshots(
            self.config,
            self.environment,
            self._raft,
            self._peers,
            reachable=failure_detector.reachable,
            offer_fields=self._lineage.fields,
            low_disks=self._disks.low_nodes,
            on_ready=self._schedule,
            on_failure=self.fail,
            on_scan_failed=self.on_scan_failed,
        )
        self._member_health = MemberHealth(
            self._raft, failure_detector, self._disks, self.disk_latency, self._clock, self._snapshots.is_loaded_by
        )

    def _create_applier(
        self, state_machine: Callable[[Tables], StateMachine[View]], on_halt: Callable[[], None]
    ) -> None:
        """Create the state machine, and the part that proposes commands and applies entries to it."""
        self._applier: Applier[View] = Applier(
            config=self.config,
            environment=self.environment,
            new_machine=state_machine,
            raft=self._raft,
            members=self._members,
            clock=self._clock,
            disks=self._disks,
            dependencies=self._dependencies,
            schedule=self._schedule,
            fail=self.fail,
            on_halt=on_halt,
            on_read=self._read_keepalive.on_read,
        )

    def _create_verification_and_standbys(self) -> None:
        """Create the parts that measure how far other members lag, and whether their data equals this node's."""
        named = self.environment.log.named
        self._lags = Lags(self._raft, self._members, named, self._applier.wall_ms)
        self._applier.changes.lacks_room = lambda node: node in self._lags.low_disks
        self._recovery_point = RecoveryPoint(named, self._monotonic)

        self._verifier = Verifier(
            config=self.config,
            applier=self._applier,
            raft=self._raft,
            members=self._members,
            lags=self._lags,
            lineage=self._lineage,
            stored=named.get(metadata_keys.VERIFICATION),
            monotonic=self._monotonic,
            fail=self.fail,
        )

    def _create_administration(self, on_call: Callable[[str, bytes], Awaitable[bytes]]) -> None:
        """Create the part that carries out an operator's commands."""
        self._administration = Administration(
            applier=self._applier,
            raft=self._raft,
            members=self._members,
            leadership=self._leadership,
            lags=self._lags,
            clock=self._clock,
            schedule=self._schedule,
            on_call=on_call,
        )

    def _create_maintenance(self) -> None:
        """Create the part that runs the periodic work of all the others."""
        self._maintenance = Maintenance(
            config=self.config,
            raft=self._raft,
            applier=self._applier,
            members=self._members,
            clock=self._clock,
            disks=self._disks,
            disk_latency=self.disk_latency,
            health=self._health,
            lags=self._lags,
            verifier=self._verifier,
            snapshots=self._snapshots,
            absent_members=self._absent_members,
            member_health=self._member_health,
            monotonic=self._monotonic,
            rand=self._dependencies.rand,
        )

    # Connecting the parts

    def _hook_into_raft(self) -> None:
        """Let the parts add their fields to AppendEntries and its response, and read the other nodes' fields."""
        piggyback = Piggyback(
            raft=self._raft,
            applier=self._applier,
            members=self._members,
            clock=self._clock,
            disks=self._disks,
            disk_latency=self.disk_latency,
            health=self._health,
            lags=self._lags,
            verifier=self._verifier,
        )

        raft = self._raft
        raft.append_extra = piggyback.append_extra
        raft.response_extra = piggyback.response_extra
        raft.on_append = piggyback.on_append
        raft.on_append_response = piggyback.on_append_response
        raft.on_standby_append = self._recovery_point.on_append

        raft.has_valid_clock = self._clock.is_in_sync
        raft.wall_ms = self._applier.wall_ms

    def _register_components(self) -> None:
        """Route the peers' messages, and name the state that is stored with the log. Handlers run in this order."""
        registry = self._registry = Registry()
        registry.in_cycle(lambda node, _message: self._raft.connected(node), Connected)

        self._verifier.register(registry)
        self._administration.rpc.register(registry)
        self._applier.register(registry)
        self._members.register(registry)
        self._snapshots.register(registry)
        self._lags.register(registry)
        self._origin.register(registry)
        registry.store(self._recovery_point)
        registry.store(self._stored_jump)

        registry.on_arrival(self._on_notification, WaitingPolls)
        registry.on_arrival(self._on_notification, WakePolls)
        registry.on_arrival(self._on_work_lost, WorkLaneLost)
        registry.in_cycle(self._on_disconnected, Disconnected)

    def _bind_replica_methods(self) -> None:
        """Bind the methods of `replica.Replica` directly. Wrappers would add a function call for every message."""
        applier = self._applier
        self.propose = applier.propose
        self.read = applier.read
        self.stale = applier.stale
        self.accepts_commands = applier.accepts_commands
        self.wall_ms = applier.wall_ms
        self.ahead_ms = applier.ahead_ms
        self.stages = applier.stages
        self.machine_errors = applier.proposals.errors.counts

        administration = self._administration
        self.transfer = administration.transfer
        self.add = administration.add
        self.remove = administration.remove
        self.digest = administration.digest
        self.verify = administration.verify
        self.call_peer = administration.call_peer
        self.void = administration.void
        self.add_standby = administration.add_standby
        self.promote = administration.promote
        self.demote = administration.demote
        self.accept_clocks = administration.accept_clocks

    # Stored state, which is read again after a snapshot

    def _new_journal(self) -> Journal:
        return Journal(self.environment.log, tail_bytes=self.config.tail_bytes)

    def _stored_configuration(self) -> tuple[int, Configuration]:
        """Return (log index, configuration) of the cluster configuration as of the applied index."""
        stored = self.environment.value(metadata_keys.MEMBERSHIP)
        if stored is not None:
            return membership.decode_base(stored)
        return 0, self._origin.founders

    # The callbacks through which the parts reach the replication loop

    @abstractmethod
    def _schedule(self) -> None: ...

    @abstractmethod
    def _on_message(self, node: str, message: Incoming) -> None: ...

    @abstractmethod
    def _on_work_lost(self, node: str, _message: WorkLaneLost) -> None: ...

    @abstractmethod
    def _on_disconnected(self, node: str, message: Disconnected) -> None: ...

    @abstractmethod
    def _exclude_folder(self, reason: str) -> None: ...

    @abstractmethod
    def on_scan_failed(self, error: BaseException) -> None: ...

    @abstractmethod
    def fail(self, error: BaseException) -> None: ...
