"""Plays a person who reads `raftq why`, and waits wherever it promises that the cluster continues.

So the liveness checker fails if that promise is false, or if a printed command does not work. The operator's own
knowledge of the faults serves only to take no risk, because a run must lose nothing.
"""

import re
from collections.abc import Collection
from typing import Any, Final

from raftq.api.diagnosis import node_rules
from raftq.api.diagnosis.cause_types import Cause
from raftq.chaos.simulation.containment_operator import ContainmentOperator, ContainmentTarget
from raftq.chaos.simulation.history import Violation
from raftq.chaos.simulation.nemesis import Request
from raftq.chaos.simulation.node import SimNode
from raftq.chaos.simulation.pairs.checks import has_stopped_as_damaged
from raftq.replication.replica import HaltSummary, Status

#: The operator lets the cluster try to repair itself for this long, and waits as long after each command.
_REPAIR_PATIENCE_SECONDS: Final = 4.0
#: A cluster without a majority is left alone for this long, so that `raftq why` reports that.
_LEADERLESS_SECONDS: Final = node_rules.LEADERLESS_SECONDS + 3.0
_REPAIR_SECONDS: Final = 20.0
#: The time for the texts of `raftq why`, which only changes how long ago things seem to have happened.
_LATER_MS: Final = 1_800_000_000_000
_REPLACE: Final = re.compile(r"`raftq cluster replace (\w+) \1 --peer-address (\S+)`")
_PROMOTE: Final = re.compile(r"`raftq cluster promote ([\w ]+)`")


def _why(status: Status) -> list[Cause]:
    return [finding.cause for finding in node_rules.find(status, _LATER_MS)]


class PairOperator(ContainmentOperator):
    def __init__(self, target: ContainmentTarget, damaged: Collection[SimNode]) -> None:
        """`damaged` always has the nodes whose data is damaged, whether they have noticed that or not."""
        super().__init__(target)
        self._damaged = damaged
        self._repair_at = self._lost_at = float("inf")

    # Halts

    def _is_impatient(self, status: Status, halt: HaltSummary) -> bool:
        return not self._target.nemesis.has_healed and super()._is_impatient(status, halt)

    def _needs_person(self, _leader: SimNode, status: Status, halt: HaltSummary) -> bool:
        [advice] = [cause.help for cause in _why(status) if cause.type == "halted"]
        if halt.command and "It discards" not in advice:
            raise Violation("a risky command says so", advice)
        if halt.command and "are lost" not in advice and halt.index in self._target.checkers.history.applied_by:
            raise Violation("a risky command says so", f"entry {halt.index} was applied, but: {advice}")
        if advice.startswith("Wait"):
            if "raftq cluster void" in advice:
                raise Violation("no risky command is offered needlessly", advice)
            return False
        if (start := re.match(r"Start ((?:\w+, )*\w+)(?=[:,])", advice)) is not None:
            nodes = [self._target.nodes[name] for name in start[1].split(", ")]
            return any(not node.name_in_use or node.exclusion is not None for node in nodes)
        if "a release that fixes it" not in advice:
            raise Violation("raftq why has a way out", advice)
        return True

    # Damage

    def _on_inspected(self, leader: SimNode, result: tuple[Status, list[str]] | Exception) -> None:
        super()._on_inspected(leader, result)
        if isinstance(result, Exception) or leader is not self._target.leader() or self.is_voiding:
            return
        status = result[0]
        now = self._scheduler.now
        causes = [cause for cause in _why(status) if cause.type in ("damaged-node", "differing-nodes", "halted")]
        causes += [cause for cause in _why(status) if cause.type == "reseed" and "waits" in cause.text]
        if not causes or not self._target.nemesis.has_healed:
            self._repair_at = float("inf")
        elif now >= self._repair_at:
            self._repair_at = now + _REPAIR_PATIENCE_SECONDS
            self._repair(leader, " ".join(cause.help for cause in causes))
        else:
            self._repair_at = min(self._repair_at, now + _REPAIR_PATIENCE_SECONDS)

    def _repair(self, leader: SimNode, advice: str) -> None:
        configuration = leader.configuration
        members = [self._target.nodes[name] for name in configuration.members]
        intact = [node for node in members if node not in self._damaged and node.replica is not None]
        voters = [node.id for node in intact if node.id in configuration.voters]
        standbys = [node.id for node in intact if node.id in configuration.standbys]
        if leader.halt is not None:
            if leader in self._damaged and not voters and not leader.defects:
                self._end_run("needs a backup")  # the damage makes the entry fail, and no fix can help
        elif (promote := _PROMOTE.search(advice)) is not None:
            self._run(leader, promote[0], lambda replica: replica.promote(promote[1].split()))
        elif not any(step in advice for step in ("replace ", "promote ", "a release that fixes it")):
            if "`raftq cluster verify`" in advice:  # nothing else is asked of a person
                self._run(leader, "verify", lambda replica: replica.verify())
        elif leader in self._damaged and voters:
            self._run(leader, "transfer", lambda replica: replica.transfer(voters[0]))
        elif leader in self._damaged and standbys:
            self._run(leader, "promote", lambda replica: replica.promote(standbys))
        elif (replace := _REPLACE.search(advice)) is not None:
            self._run(leader, replace[0], lambda replica: replica.add(replace[1], replace[2], replaces=replace[1]))
        elif "a third voter" in advice and standbys:
            self._run(leader, "promote", lambda replica: replica.promote(standbys))
        elif node := next((node for node in members if node in self._damaged and node.replica is not None), None):
            self._run(
                leader, f"replace {node.id}", lambda replica: replica.add(node.id, node.address, replaces=node.id)
            )
            self._target.nemesis.wipe_once_replaced(node, node.uuid)

    def _run(self, leader: SimNode, command: str, request: Request) -> None:
        def on_result(result: Any) -> None:
            self._target.trace.line("----", f"operator: {command}: {result!r}")
            if not isinstance(result, Exception):
                self._counts["repair by hand"] += 1
                self._target.checkers.extend_recovery(self._scheduler.now, _REPAIR_SECONDS)

        leader.send_admin_request(request, on_result)

    # A lost majority

    def start(self) -> None:
        super().start()
        self._target.run_check(self._check_majority)

    def _check_majority(self) -> None:
        """End the run if clients have met damage on so many voters that no leader can be elected."""
        nodes = self._target.nodes
        now = self._scheduler.now
        running = [nodes[name] for name in self._target.members() if nodes[name].replica is not None]
        voter_sets = [node.voters() for node in running] or [tuple(self._target.voters())]
        is_lost = any(
            2 * sum(has_stopped_as_damaged(nodes[name]) for name in each) >= len(each) > 0 for each in voter_sets
        )
        if not is_lost or not self._target.nemesis.has_healed or self._target.leader() is not None:
            self._lost_at = float("inf")
            return
        self._lost_at = min(self._lost_at, now)
        self._target.checkers.extend_recovery(now)
        if now >= self._lost_at + _LEADERLESS_SECONDS:
            for node in running:
                assert node.replica is not None
                advice = " ".join(cause.help for cause in _why(node.replica.status()))
                if "raftq backup" not in advice and "raftq recover" not in advice:
                    raise Violation("raftq why has a way out", f"{node.id}: {advice}")
            self._end_run("needs a backup")

    def _end_run(self, reason: str) -> None:
        self._counts[reason] += 1
        self._target.trace.line("----", f"the run ends: {reason}")
        self._scheduler.stopped = True
