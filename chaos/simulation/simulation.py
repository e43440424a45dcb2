"""Performs one simulated run, by connecting the cluster, its clients, its faults and its checkers.

The nodes start, and clients work while faults are injected. Then the faults end: within ten election timeouts a write
must succeed, and all nodes must converge. Next, one fault persists, and clients must still make progress. Finally
everything is checked once more. A run with a defect or damage first recovers with it, and then once more after its
repair. The short runs that concentrate on those faults have no persistent fault.

Safety is checked after every step of every node, and the first violation ends the run.
"""

import asyncio
import gc
import logging
import traceback
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, MutableMapping, Sequence
from contextlib import contextmanager
from operator import itemgetter
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog

from raftq.chaos.simulation import ageing, containment_faults, procedures, standby_faults
from raftq.chaos.simulation.checkers import Checkers, RecoveryChecker, StabilityChecker
from raftq.chaos.simulation.checkers.liveness import converged
from raftq.chaos.simulation.clients import BYSTANDER, JOBS, Clients
from raftq.chaos.simulation.containment_nemesis import ContainmentNemesis
from raftq.chaos.simulation.disk import folder_in_memory
from raftq.chaos.simulation.event_loop import Clock, NodeLoop, Scheduler
from raftq.chaos.simulation.faults import (
    COMPRESSED,
    FAULT_PROFILES,
    MIXED,
    SATURATION_BYTES,
    Fault,
    FaultProfile,
    choose_profile,
    clocks_ahead,
    persistent_fault,
    schedule,
    storm,
)
from raftq.chaos.simulation.history import NodeView, Op, ReadResult, Violation
from raftq.chaos.simulation.nemesis import Nemesis
from raftq.chaos.simulation.network import Network
from raftq.chaos.simulation.node import OLDER_VERSION, SimNode
from raftq.chaos.simulation.pairs import copies
from raftq.chaos.simulation.pairs import faults as pair_faults
from raftq.chaos.simulation.pairs.run import PairNemesis
from raftq.chaos.simulation.run_results import Failure, Options, Result
from raftq.chaos.simulation.trace import Trace
from raftq.queues.commands import Command
from raftq.queues.versions import VERSION_MAX
from raftq.queues.views.view import View
from raftq.replication.halts.failures import EntryFailed
from raftq.replication.peer_messages import PeerMessage
from raftq.replication.raft import membership
from raftq.replication.raft.membership import Configuration
from raftq.replication.raft.progress import Flow, Timing
from raftq.replication.replica import Committed, Excluded
from raftq.replication.snapshots.load_failures import FAILED_SECONDS_MIN
from raftq.storage.errors import StorageFailed

ELECTION_SECONDS: Final = 0.6
#: Simulated time between two polls of the liveness checkers.
_POLL_SECONDS: Final = 0.05
#: Share of seeds whose message bodies have many megabytes. These seeds use the product's default size limits; all
#: others use small limits.
_LARGE_BODY_SHARE: Final = 0.04
_NON_SIZE_SETTINGS: Final = (
    "timing",
    "tick",
    "checkpoint_pause",
    "checkpoint_quiet_factor",
    "disk_reserve_bytes",
    "slow_commit",
)
#: Length of the phase in which one fault persists while clients write, as a share of the run's time. In a default run
#: of 60 s that is 12 s, twice the 6 s (ten election timeouts) for which the checker lets writes stall.
_PERSISTENT_FAULT_SHARE: Final = 0.2
#: `ReplicaConfig` limits with which a few clients can saturate slow links.
_SATURATION_LIMITS: Final = {
    "flow": Flow(
        window_appends=256,
        append_entries=256,
        bytes=SATURATION_BYTES,
        append_bytes=SATURATION_BYTES // 4,
        lag_bytes=10 * SATURATION_BYTES,
    ),
    "entry_bytes": SATURATION_BYTES // 4,
    "uncommitted_bytes": 4 * SATURATION_BYTES,
    "waiting_commands": 200,
}
#: `ReplicaConfig` fields of runs with a defect or damage: frequent verifications, and fast snapshots for a re-seed.
_CONTAINMENT_LIMITS: Final = {"verify_interval": 5.0, "verify_settle": 1.0, "chunk_bytes": 20_000}
#: Time that the cluster may need to find and repair damage, in addition to the usual time for recovery.
_REPAIR_SECONDS: Final = 20.0
#: Write loads as (concurrent writers per client, body bytes, longest pause between writes in seconds). The first
#: saturates slow links, and the second only shows that writes still succeed.
_SATURATING_LOAD: Final = (4, 8_000, 0.2)
_LIGHT_LOAD: Final = (1, 100, 1.0)
#: Number of spare machines, which are not members at first. They are named m1, m2, ... to sort before the members n1,
#: n2, ...: a leader that hands over to one of several equally up-to-date nodes picks the last name, so not a spare.
_SPARES: Final = 2
_NEMESES: Final[dict[str | None, type[ContainmentNemesis]]] = {
    containment_faults.PAIRS: PairNemesis,
    containment_faults.COPIES: copies.CopyNemesis,
    containment_faults.AGEING: ageing.AgeingNemesis,
}


def run(seed: int, options: Options | None = None, write: Callable[[str], None] | None = None) -> Result:
    """Run one seed. The same seed and Git commit always give the same result.

    `write` receives the lines of the trace.
    """
    with folder_in_memory() as folder, _capture_logs() as add_log_sink:
        simulation = Simulation(seed, options or Options(), Path(folder), write)
        add_log_sink(simulation.log)
        gc.disable()  # There are few reference cycles, and finalizers must not run at nondeterministic times.
        try:
            simulation.run()
        except Exception:
            simulation.fail("the simulator itself works", traceback.format_exc())
        finally:
            simulation.close()
            gc.enable()
        return simulation.result()


class Simulation:
    """The state and phases of one simulated run. Implements `node.NodeHost` and `ContainmentTarget`."""

    def __init__(self, seed: int, options: Options, folder: Path, write: Callable[[str], None] | None) -> None:
        self.options = options
        self.folder = folder
        self._is_short = options.weather in containment_faults.WEATHERS
        self._has_standbys = options.weather == containment_faults.STANDBYS
        self._is_ageing = options.weather == containment_faults.AGEING
        has_procedures = options.weather == containment_faults.PROCEDURES
        has_copies = options.weather == containment_faults.COPIES
        has_pairs = has_copies or options.weather == containment_faults.PAIRS
        share = containment_faults.SHORT_SHARE if self._is_short else 1.0
        self._seconds = share * options.seconds
        self._operations = share * options.operations
        if has_procedures:
            self._seconds = procedures.TIME_FACTOR * self._seconds
            self._operations = self._operations / 2
        self.scheduler = scheduler = Scheduler(seed)
        self.trace = Trace(scheduler, write)
        self.trace.state = self._state
        rng = scheduler.rng_for("cluster")
        self.network = Network(scheduler, self.trace)
        self.network.bytes_per_second = rng.choice([50e6, 1e6, 200e3])
        usual_sizes = (3, 3, 3, 5) if self._is_short else (3, 3, 3, 5, 5, 7)
        sizes: Sequence[int] = pair_faults.VOTERS if has_pairs else usual_sizes
        if has_procedures:
            sizes = procedures.FOUNDERS
        size = options.nodes or (3 if has_copies else rng.choice(sizes))
        self._names = [f"n{number}" for number in range(1, size + 1)]
        self._profile = _choose_profile(scheduler, options)
        self._limits = _choose_limits(scheduler, self._profile)
        self._large = large = scheduler.rng_for("bodies").random() < _LARGE_BODY_SHARE and not self._is_short
        kind_rng = scheduler.rng_for("added faults")
        own_rng = scheduler.rng_for("containment")
        may_lose_data = self._profile is None and not self._is_short
        #: `containment_faults.DEFECTS` or `DAMAGE` if the run has such faults.
        self._contained = (
            None if large else containment_faults.choose_kind(kind_rng, options.weather, may_lose_data=may_lose_data)
        )
        if self._contained is not None:
            self._limits |= _CONTAINMENT_LIMITS
        if has_procedures:
            self._limits["chunk_bytes"] = 20_000
        if has_copies:
            self._limits["verify_interval"] = 0
        if self._is_ageing:
            self._limits["flow"] = msgspec.structs.replace(self._limits["flow"], lag_bytes=5_000)
        if large:
            self.network.bytes_per_second = 1e9
            self._limits = {name: self._limits[name] for name in _NON_SIZE_SETTINGS}
        true_clock = Clock(scheduler, monotonic=0.0, wall=0.0)
        self.clients = NodeLoop(scheduler, true_clock, rng, self._unexpected)  # type: ignore[abstract]
        spares = [f"m{number}" for number in range(1, 1 + _SPARES + has_procedures)]
        self.nodes = {name: SimNode(self, name, folder / name) for name in (*self._names, *spares)}
        # Half of the seeds begin with older rules, so that an upgrade can be among their faults.
        version = OLDER_VERSION if rng.random() < 0.5 else VERSION_MAX
        # Runs that aim at one subject mostly test today's rules.
        is_aimed = (
            self._contained == containment_faults.DAMAGE
            or (self._contained and own_rng.random() < 0.8)
            or self._has_standbys
            or has_pairs
            or large
        )
        for name in self._names:
            self.nodes[name].version = VERSION_MAX if is_aimed else version
        # Slow down the disks, the first node's most. Commands then pile up during a write, so that several share a log
        # entry, and the first node often lacks the last entry.
        if large:
            for name in self._names:
                self.nodes[name].device.seconds_min = 0.05 if name == self._names[0] else 0.01
        for name in spares:
            self.nodes[name].name_in_use = False
        self._configuration = 0, membership.bootstrap({name: self.nodes[name].address for name in self._names})
        self.checkers = Checkers()
        self.workload = Clients(
            _ClientCluster(self),
            _OperationListener(self),
            rate=1.1 * self._operations / self._seconds,
            clients=3 if self._is_short else 6,
            large=large,
            compresses=options.weather == COMPRESSED,
            checks_receipts=self._contained is not None,
        )
        self.nemesis = Nemesis(self)
        self._containment = _NEMESES.get(options.weather, ContainmentNemesis)(self)
        rng = scheduler.rng_for("faults")
        if self._is_short:
            self.faults = []
        elif self._profile is None:
            ahead = clocks_ahead(scheduler.rng_for("clocks"), options.seconds)
            self.faults = ahead + schedule(rng, self._names, options.seconds)
        else:
            self.faults = storm(rng, self._names, options.seconds, self._profile)
        if has_copies:
            self.faults = copies.schedule(own_rng)
        elif has_procedures:
            procedures.ProcedureOperator(self, self.nemesis)
            self.faults = procedures.schedule(own_rng, self._names, self._seconds)
        elif self._is_ageing:
            self.faults = ageing.schedule(own_rng, self._names)
        elif has_pairs:
            standby_faults.StandbyOperator(self)
            self.faults = pair_faults.schedule(own_rng, self._names, self._seconds)
        elif self._contained is not None:
            added = containment_faults.schedule(
                own_rng, self._names, self._seconds, self._contained, is_short=self._is_short
            )
            self.faults = sorted(self.faults + added, key=lambda fault: fault.at)
        if self._has_standbys:
            standby_faults.StandbyOperator(self)
            self.faults = standby_faults.schedule(
                scheduler.rng_for("standbys"), self._names, self._seconds, self.faults
            )
        self.failure: Failure | None = None

    def run(self) -> None:
        for name in self._names:
            self.scheduler.after(self.nodes[name].rng.random() * 0.3, self.nodes[name].start)
        self.nemesis.plan(self._selected_faults())
        self.clients.call_soon(self.workload.start)
        if self._contained == containment_faults.DEFECTS:
            self._containment.operator.start()
        elif self._contained == containment_faults.DAMAGE:
            self._containment.decide_disputes()
        self.scheduler.run(self._seconds)
        while self.workload.operations.total() < self._operations and not self.scheduler.stopped:
            self.scheduler.run(self.scheduler.now + 1.0)
        self._heal_and_verify()

    def _selected_faults(self) -> list[Fault]:
        options = self.options
        return self.faults if options.keep is None else [self.faults[index] for index in options.keep]

    def _heal_and_verify(self) -> None:
        """End the faults, and check that the cluster recovers in time and converges."""
        if self.scheduler.stopped:
            return
        self.trace.line("----", "faults end")
        self.workload.stop()
        if self._contained is not None:
            self._recover([], BYSTANDER)
        elif self._is_short:
            self._recover([])
        if self._contained == containment_faults.DEFECTS and not self.scheduler.stopped:
            self._containment.operator.finish()
            self._recover([])
        if not self._is_short and not self.scheduler.stopped:
            self._verify_under_fault()
        if not self.scheduler.stopped:
            self.run_check(self.checkers.at_rest, self._live_members())

    def _verify_under_fault(self) -> None:
        """Check that the cluster recovers and keeps working under one persistent fault, and converges after it.

        In half of the runs, the persistent fault is a minority of nodes that stays down.
        """
        dying = self._profile is not None and self._profile.dying
        dead = self._choose_minority(dying) if dying or self.scheduler.rng_for("dead").random() < 0.5 else []
        fault = None if dead or self._large else persistent_fault(self.scheduler.rng_for("staying"))
        if fault is not None and fault.kind == "full_links":
            self._limits |= _SATURATION_LIMITS
            for node in self.nodes.values():  # Restart the nodes, so that they use the new limits.
                node.kill()
        self._recover(dead)
        self._run_under_fault(fault)
        if not self.scheduler.stopped:
            self._recover([])

    def _choose_minority(self, largest: bool) -> list[SimNode]:
        """Choose voters that stay down for the final phase, as many as possible if `largest` is true.

        Together with the voters that lost their data and are not replaced yet, they must be a minority. During a
        membership change, that must hold both before and after the change, even if the leader has yet to begin it.
        """
        committed = self._known_configuration()
        leaving = {*self.nemesis.leaving, *(member.replaces for member in committed.members.values() if member.voter)}
        after = Configuration({name: member for name, member in committed.members.items() if name not in leaving})
        known = (committed, after, *(node.configuration for node in self._live_members()))
        most = min(self._tolerable_failures(configuration) for configuration in known)
        rng = self.scheduler.rng_for("minority")
        return rng.sample(self._intact_voters(committed), most if largest else rng.randint(0, most))

    def _tolerable_failures(self, configuration: Configuration) -> int:
        """Return how many more voters of `configuration` may fail without losing the quorum."""
        voters = len(configuration.voters)
        return max((voters - 1) // 2 - (voters - len(self._intact_voters(configuration))), 0)

    def _intact_voters(self, configuration: Configuration) -> list[SimNode]:
        """Return the voters of `configuration` that still have their data folder."""
        named = {name: member.uuid for name, member in configuration.members.items()}
        voters = [self.nodes[name] for name in configuration.voters]
        return [
            node
            for node in voters
            if node.name_in_use and node.exclusion is None and named[node.id] in (None, node.uuid)
        ]

    def _recover(self, dead: list[SimNode], probed_queue: str = JOBS) -> None:
        """Repair all faults, leave the `dead` nodes down, and run until the other nodes have converged or a checker
        reports a violation.
        """
        self.trace.line("----", f"all is mended but {', '.join(node.id for node in dead) or 'nothing'}")
        self.nemesis.heal(dead)
        liveness = self.checkers.liveness = RecoveryChecker(self.scheduler.now, ELECTION_SECONDS)
        if self.checkers.damaged or self._is_ageing:
            liveness.extend(self.scheduler.now, _REPAIR_SECONDS)
        if self._has_standbys and self.nemesis.fault_counts["full_disk"]:
            liveness.extend(self.scheduler.now, FAILED_SECONDS_MIN)  # the pause after a snapshot that did not fit
        self.clients.call_soon(self.workload.probe, probed_queue)
        reached = False
        while not reached and not self.scheduler.stopped:
            self.scheduler.run(self.scheduler.now + _POLL_SECONDS)
            reached = bool(self.run_check(self._has_recovered, liveness, len(dead)))

    def _run_under_fault(self, fault: Fault | None) -> None:
        """Let clients write while `fault` persists or a minority stays down, and check that the cluster
        remains stable.
        """
        if self.scheduler.stopped:
            return
        if fault is not None:
            self.nemesis.inject_persistent(fault)
        seconds = _PERSISTENT_FAULT_SHARE * self.options.seconds
        until = self.scheduler.now + seconds
        sync_seconds = fault.arguments["seconds"] if fault is not None and fault.kind == "slow_disks" else 0.0
        stability = self.checkers.liveness = StabilityChecker(
            self.scheduler.now, max(ELECTION_SECONDS, 2 * sync_seconds), self._live_members()
        )
        fills = fault is not None and fault.kind == "full_links"
        self.clients.call_soon(self.workload.write_for, seconds, *(_SATURATING_LOAD if fills else _LIGHT_LOAD))
        while self.scheduler.now < until and not self.scheduler.stopped:
            self.scheduler.run(self.scheduler.now + _POLL_SECONDS)
            self.run_check(stability.check, self.scheduler.now, self._live_members())

    def _has_recovered(self, liveness: RecoveryChecker, dead: int) -> bool:
        live = self._live_members()
        members = self.members()
        is_complete = bool(dead) or (self.nemesis.pending_tasks is None and len(live) == len(members))
        if self._contained is not None and is_complete and converged(live):
            nodes = [self.nodes[node.id] for node in live]
            is_complete = self._containment.operator.is_done and self._containment.is_repaired(nodes)
        try:
            return liveness.has_recovered(self.scheduler.now, live, idle=self.workload.idle and is_complete)
        except Violation as late:
            waiting = (
                f"members {', '.join(members)}, operator at {self.nemesis.pending_tasks!r}, "
                f"clients idle {self.workload.idle}"
            )
            raise Violation(late.invariant, f"{late.details}; {waiting}") from None

    def _live_members(self) -> list[NodeView]:
        return [self.nodes[name] for name in self.members() if self.nodes[name].replica is not None]

    def close(self) -> None:
        for node in self.nodes.values():
            node.kill()
        self.clients.close()

    def result(self) -> Result:
        scheduler = self.scheduler
        network = self.network
        counted = Counter(self.nemesis.fault_counts)
        counted += Counter(self.checkers.event_counts())
        counted.update({"messages lost": network.lost, "repeated": network.repeated, "overtaken": network.overtaken})
        return Result(
            seed=scheduler.seed,
            options=self.options,
            trace_hash=scheduler.trace.hexdigest(),
            seconds=scheduler.now,
            steps=scheduler.steps,
            operations=self.workload.operations.total(),
            schedule=self.faults,
            faults=dict(sorted(counted.items())),
            failure=self.failure,
        )

    # Implementation of `NemesisTarget`

    def leader(self) -> SimNode | None:
        leaders = [node for node in self.nodes.values() if node.replica is not None and node.role == "leader"]
        return max(leaders, key=lambda node: node.term, default=None)

    def members(self) -> list[str]:
        return list(self._known_configuration().members)

    def voters(self) -> list[str]:
        return list(self._known_configuration().voters)

    def standbys(self) -> list[str]:
        return list(self._known_configuration().standbys)

    def is_member(self, name: str, uuid: str) -> bool:
        member = self._known_configuration().members.get(name)
        return member is not None and member.uuid == uuid

    def read_for(self, seconds: float) -> None:
        self.clients.call_soon(self.workload.read_for, seconds)

    def _known_configuration(self) -> Configuration:
        """Return the newest configuration that a leader has applied.

        A membership change that is not applied yet may still fail.
        """
        leader = self.leader()
        if leader is not None:
            self._configuration = max(self._configuration, leader.applied_configuration, key=itemgetter(0))
        return self._configuration[1]

    # Implementation of `NodeHost`: settings and events of the nodes

    def settings(self, node: SimNode) -> dict[str, Any]:
        members = {name: f"{name}:1" for name in self._names}
        return {"members": members, "peer_address": node.address, **self._limits}

    def started(self, node: SimNode) -> None:
        self._containment.started(node)
        self.run_check(self.checkers.started, node)

    def stepped(self, node: SimNode) -> None:
        if node.up:
            self.run_check(self.checkers.stepped, node)
            self.run_check(self._containment.stepped, node)
            if self._has_standbys and not self.nemesis.fault_counts["step_clock"]:
                point = node.recovery_point_ms / 1000
                now = node.true_wall_time()
                self.run_check(self.checkers.standbys.check_recovery_point, node, point, now)

    def sent(self, node: SimNode, target: str, message: PeerMessage) -> None:
        self.run_check(self.checkers.sent, node.id, target, message)
        self.run_check(self._containment.sent, node, target, message)

    def entry_applied(self, node: SimNode, index: int, term: int, command: bytes) -> None:
        self.run_check(self.checkers.entry_applied, node.id, index, term, command)

    def entry_failed(self, node: SimNode, failure: EntryFailed) -> None:
        self.run_check(self._containment.entry_failed, node, failure)

    def before_reseed(self, node: SimNode) -> None:
        self.run_check(self._containment.before_reseed, node)

    def may_be_wrong(self, op: Op) -> bool:
        return self._containment.may_be_wrong(op)

    def ended(self, node: SimNode, error: BaseException) -> None:
        if isinstance(error, Excluded):
            node.exclusion = error
        elif not self._containment.excuses_exit(node, error) and not isinstance(error, StorageFailed):
            self.fail("no node ends by itself", f"{node.id}: {error!r}")

    def _unexpected(self, error: BaseException) -> None:
        raise error

    # Running checkers and recording the first failure

    def run_check(self, call: Callable[..., Any], *arguments: Any) -> Any:
        if self.failure is not None:
            return None
        try:
            return call(*arguments)
        except Violation as violation:
            self.fail(violation.invariant, violation.details)
        return None

    def fail(self, invariant: str, details: str) -> None:
        if self.failure is None:
            self.failure = Failure(invariant, details, self.scheduler.now, self.scheduler.steps)
            self.trace.line("----", f"VIOLATION of {invariant}: {details}")
            self.scheduler.stopped = True

    # Callbacks for the trace output

    def _state(self, name: str) -> tuple[str, int | str]:
        node = self.nodes.get(name)
        if node is None:
            return "", ""
        if node.replica is None:
            return "down", ""
        return ("paused" if node.paused else node.role), node.term

    def log(self, line: str) -> None:
        self.trace.line("log", line.replace(str(self.folder), ""))


class _OperationListener:
    """Forwards the clients' operations to the checkers and to the trace."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation

    def invoked(self, op: Op) -> None:
        simulation = self._simulation
        if simulation.trace.on:
            simulation.trace.line(op.client, f"asks {op.node}: {op.kind} {op.command[:1000]!r}")
        simulation.run_check(simulation.checkers.invoked, op)

    def returned(self, op: Op) -> None:
        simulation = self._simulation
        simulation.scheduler.add_to_hash(repr((op.id, op.outcome, op.index, op.position)).encode())
        simulation.trace.line(op.client, f"is told {op.outcome} by {op.node}: {op.reply or op.view!r} at {op.index}")
        op.may_be_wrong = simulation.may_be_wrong(op)
        simulation.run_check(simulation.checkers.returned, op)


class _ClientCluster:
    """The simulated cluster as clients see it. Implements `clients.Cluster`."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self.rng_for = simulation.scheduler.rng_for

    def nodes(self) -> Sequence[str]:
        return list(self._simulation.nodes)

    def now(self) -> float:
        return self._simulation.scheduler.now

    def submit(self, node: str, command: Command) -> asyncio.Future[Committed]:
        return self._simulation.nodes[node].propose(command)

    def read(self, node: str, reader: Callable[[View], Any]) -> asyncio.Future[ReadResult]:
        return self._simulation.nodes[node].read(reader)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        self._simulation.clients.create_task(coroutine)


def _choose_profile(scheduler: Scheduler, options: Options) -> FaultProfile | None:
    """Return the profile that restricts this run to a few kinds of fault, or None for the default mix of faults."""
    name = options.weather or choose_profile(scheduler.rng_for("weather"))
    return None if name in (MIXED, COMPRESSED, *containment_faults.WEATHERS) else FAULT_PROFILES[name]


def _choose_limits(scheduler: Scheduler, profile: FaultProfile | None) -> dict[str, Any]:
    """Return `ReplicaConfig` fields with small limits that differ between seeds, so that runs reach each
    limit often.
    """
    rng = scheduler.rng_for("limits")

    def between(low: float, high: float) -> int:
        return int(low * (high / low) ** rng.random())

    limits: dict[str, Any] = {
        "timing": Timing(election_min=0.3, election_max=ELECTION_SECONDS, heartbeat=0.1),
        "tick": 0.05,
        "checkpoint_pause": rng.choice([0.0, 0.05, 0.2]),
        "checkpoint_quiet_factor": scheduler.rng_for("quiet checkpoints").choice([1, 1, 20]),
        "checkpoint_bytes": between(200, 100_000),
        "flow": Flow(
            window_appends=(count := between(2, 64)),
            append_entries=count,
            bytes=between(300, 100_000),
            append_bytes=between(100, 20_000),
            lag_bytes=between(5_000, 500_000),
        ),
        "disk_reserve_bytes": 1,
        "entry_bytes": between(100, 20_000),
        "entry_weight": between(2, 1_000),
        "waiting_commands": between(2, 200),
        "uncommitted_bytes": between(300, 100_000),
        "tail_bytes": between(500, 100_000),
        "chunk_bytes": between(100, 20_000),
        "apply_bytes": between(200, 100_000),
        "slow_commit": 1.0,
    }
    if profile is not None:
        limits |= profile.limits | {"flow": msgspec.structs.replace(limits["flow"], **profile.flow)}
    return limits


@contextmanager
def _capture_logs() -> Iterator[Callable[[Callable[[str], None]], None]]:
    """Redirect the nodes' log lines to the trace. Yields a function that registers the callback for those lines."""
    sinks: list[Callable[[str], None]] = []

    def keep(_logger: Any, _method: str, event: MutableMapping[str, Any]) -> str:
        if sinks:
            sinks[0](" ".join(f"{name}={value}" for name, value in event.items()))
        raise structlog.DropEvent

    before = structlog.get_config()
    structlog.configure(processors=[keep], wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    try:
        yield sinks.append
    finally:
        structlog.configure(**before)
