"""Plays the person who looks after a halted cluster: installs a fix, voids an entry by hand, and lifts quarantines.

The operator leaves alone what the cluster must resolve by itself, so that the liveness checker notices if it does not.
Unlike a real person, the operator knows whether a node has applied the failed entry, and never takes a risk: a run
must lose nothing.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol

from raftq.chaos.simulation.checkers import Checkers
from raftq.chaos.simulation.clients import Clients
from raftq.chaos.simulation.event_loop import NodeLoop
from raftq.chaos.simulation.nemesis import Nemesis, NemesisTarget
from raftq.chaos.simulation.node import SimNode
from raftq.replication.halts.obstacles import VOIDS_PER_HOUR_MAX
from raftq.replication.raft_replica import RaftReplica
from raftq.replication.replica import HaltSummary, Status

_POLL_SECONDS: Final = 0.3
#: The operator waits at least this long after a halt has begun, and after each action.
_PATIENCE_SECONDS: Final = 1.0
#: Probability at each poll of lifting a quarantine although the defect may still be there.
_EARLY_LIFT_CHANCE: Final = 0.08


class ContainmentTarget(NemesisTarget, Protocol):
    """The interface of the simulation that the operator and `containment_nemesis` use."""

    nemesis: Nemesis
    checkers: Checkers
    clients: NodeLoop
    workload: Clients

    def run_check(self, call: Callable[..., Any], *arguments: Any) -> Any:
        """Return the result of `call`, or end the run if it raises Violation."""
        ...


class ContainmentOperator:
    def __init__(self, target: ContainmentTarget) -> None:
        self._target = target
        self._scheduler = target.scheduler
        self._counts = target.nemesis.fault_counts
        self._rng = target.scheduler.rng_for("containment operator")
        #: Index of the entry at which the cluster was last seen halted, and when the operator may act on that halt.
        self._halt_index = 0
        self._act_at = 0.0
        #: The leader, and the number of its start, while it works on this operator's request to void an entry.
        self._request: tuple[SimNode, int] | None = None
        #: Nodes named in such a request -> the uuid of their folder. With a fix, they would apply the voided entries.
        self._written_off: dict[SimNode, str] = {}
        self._is_finishing = False
        self._has_quarantines = False

    def start(self) -> None:
        self._scheduler.after(_POLL_SECONDS, self.start)
        if (leader := self._target.leader()) is not None:
            leader.send_admin_request(_inspect, partial(self._on_response, leader))

    def _on_response(self, leader: SimNode, result: Any) -> None:
        """Continue outside the leader's event loop, because the operator may kill that process."""
        self._scheduler.after(0.0, self._target.run_check, self._on_inspected, leader, result)

    def finish(self) -> None:
        """From now on, install the fix on every node, and then lift all quarantines."""
        self._is_finishing = self._has_quarantines = True
        for spare in self._target.nodes.values():
            if not spare.name_in_use:
                spare.defects.clear()

    @property
    def is_done(self) -> bool:
        members = [self._target.nodes[name] for name in self._target.members()]
        if self._written_off or any(node.replica is not None and node.halt is not None for node in members):
            return False
        return not self._is_finishing or not (self._has_quarantines or any(node.defects for node in members))

    def _on_inspected(self, leader: SimNode, result: tuple[Status, list[str]] | Exception) -> None:
        if isinstance(result, Exception) or leader is not self._target.leader() or self.is_voiding:
            return
        status, quarantined = result
        self._has_quarantines = bool(quarantined)
        self._take_back(leader, is_halted=status.halt is not None)
        if self._is_finishing and any(self._target.nodes[name].defects for name in leader.configuration.members):
            self._install_fix_everywhere(leader)
        elif status.halt is not None:
            self._on_halt(leader, status, status.halt)
        elif quarantined and (self._is_finishing or self._rng.random() < _EARLY_LIFT_CHANCE):
            self._counts["lift"] += 1
            self._target.clients.call_soon(self._target.workload.lift, self._rng.choice(quarantined))
            self._extend_recovery()

    def _on_halt(self, leader: SimNode, status: Status, halt: HaltSummary) -> None:
        now = self._scheduler.now
        nodes = self._target.nodes
        if halt.index != self._halt_index:
            self._halt_index = halt.index
            self._act_at = now + _PATIENCE_SECONDS
        if now < self._act_at:
            return
        needs_person = self._needs_person(leader, status, halt)
        is_impatient = self._is_impatient(status, halt)
        if not (needs_person or is_impatient):
            return
        self._act_at = now + 2 * _PATIENCE_SECONDS
        lasting = [defect for defect in leader.defects if not defect.once]
        is_safe = halt.index not in self._target.checkers.history.applied_by and all(
            lasting and all(defect in nodes[name].defects for defect in lasting) for name in halt.missing
        )
        if halt.command and is_safe and (is_impatient or self._rng.random() < 0.6):
            self._void(leader, halt)
        elif needs_person and any(nodes[name].defects for name in leader.configuration.members):
            self._install_fix_everywhere(leader)

    def _is_impatient(self, status: Status, halt: HaltSummary) -> bool:
        reachable = {peer.id for peer in status.peers if peer.reachable}
        return bool(halt.missing) and reachable.isdisjoint(halt.missing) and self._rng.random() < 0.3

    def _needs_person(self, leader: SimNode, status: Status, halt: HaltSummary) -> bool:
        """Return whether the manual says that this halt does not end by itself once all members are reachable."""
        members = leader.configuration.members
        nodes = self._target.nodes
        is_lost = any(
            name not in members
            or not nodes[name].name_in_use
            or nodes[name].exclusion is not None
            or members[name].uuid not in (None, nodes[name].uuid)
            or (members[name].void is not None and name in halt.halted)
            for name in halt.missing
        )
        return bool(
            is_lost
            or halt.passed
            or halt.owner is None
            or any(own.index < halt.index and own.node in halt.missing for own in status.halts)
            or len(self._target.checkers.history.voided) >= VOIDS_PER_HOUR_MAX
            or any(own.maybe_applied or own.quarantined or not own.voidable for own in status.halts)
        )

    # Voiding by hand

    @property
    def is_voiding(self) -> bool:
        return self._request is not None and self._request[0].up and self._request[0].starts == self._request[1]

    def _void(self, leader: SimNode, halt: HaltSummary) -> None:
        self._target.trace.line("----", f"operator: {halt.command}")
        self._request = leader, leader.starts
        for name in halt.missing:
            if name in leader.configuration.members:
                self._written_off[self._target.nodes[name]] = self._target.nodes[name].uuid
        leader.send_admin_request(
            lambda replica: replica.void(halt.index, halt.missing), partial(self._on_void_result, halt)
        )
        self._extend_recovery()

    def _on_void_result(self, halt: HaltSummary, result: Any) -> None:
        self._target.trace.line("----", f"{halt.command}: {result!r}")
        self._request = None
        if isinstance(result, int):
            self._counts["void --without" if halt.missing else "void by hand"] += 1
        self._extend_recovery()

    def _take_back(self, leader: SimNode, *, is_halted: bool) -> None:
        """Add the nodes that a void has removed again, with empty folders. Those that it has not removed just stay."""
        for node, uuid in list(self._written_off.items()):
            if node.id in leader.configuration.members or node.uuid != uuid:
                del self._written_off[node]
            elif not is_halted and node.id not in self._target.members():
                del self._written_off[node]
                self._target.nemesis.join(node, replaces=None)
                self._extend_recovery()

    # Upgrading

    def _install_fix_everywhere(self, leader: SimNode) -> None:
        for name in leader.configuration.members:
            if (node := self._target.nodes[name]).defects:
                self.install_fix(node, 0.3 * self._rng.random())
        self._extend_recovery()

    def install_fix(self, node: SimNode, down: float) -> None:
        """Restart the node after `down` seconds, with a release that has none of the defects."""
        leader = self._target.leader()
        was_removed = leader is not None and node.id not in leader.configuration.members
        if self.is_voiding or node in self._written_off or was_removed:
            return
        self._counts["fix installed"] += 1
        self._target.trace.line(node.id, "gets the fix")
        was_up = node.up
        node.kill()
        node.defects.clear()
        if was_up:
            self._scheduler.after(down, node.start)

    def _extend_recovery(self) -> None:
        self._target.checkers.extend_recovery(self._scheduler.now)


async def _inspect(replica: RaftReplica[Any]) -> tuple[Status, list[str]]:
    return replica.status(), [quarantine.owner for quarantine in replica.stale().quarantines()]
