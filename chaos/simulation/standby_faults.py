"""Generates and injects the faults of the weather "standbys": operators add, promote, demote and replace standbys.

The weather is a short run with defects, as in `containment_faults`. Most of its defects spare the standbys, so that a
standby could apply an entry that the voters void. Promotions and demotions are also aimed at the steps of a halt.
"""

from random import Random
from typing import Any, Final

from raftq.chaos.simulation.containment_faults import DEFECTS, STEPS
from raftq.chaos.simulation.containment_operator import ContainmentTarget
from raftq.chaos.simulation.faults import CALM_SECONDS, Fault, FaultGenerator

#: The faults that hit a standby, and those that hit any node, with their weights.
_STANDBY_WEIGHTS: Final = {
    "crash": 2.0,
    "crash_at": 3.0,
    "pause": 2.0,
    "isolate": 2.0,
    "late_answers": 0.5,
    "slow_disk": 1.0,
    "full_disk": 1.0,
    "step_clock": 0.5,
}
_OTHER_WEIGHTS: Final = {"crash": 1.0, "isolate": 2.0, "partition": 2.0, "transfer": 1.0, "lossy": 1.0, "digest": 0.5}
_LASTS_SECONDS_MAX: Final = 3.0
#: The operator sends a promotion or demotion this often, this many seconds apart, because it may be refused at first.
_ATTEMPTS = 3
_ATTEMPT_SECONDS = 0.4


def schedule(rng: Random, names: list[str], seconds: float, defects: list[Fault]) -> list[Fault]:
    """Return the faults of a run. `defects` is its schedule from `containment_faults`."""

    def some_time() -> float:
        return round(CALM_SECONDS + (seconds - CALM_SECONDS) * rng.random(), 3)

    faults = [Fault(round(0.5 + rng.random(), 3), "add_standby") for _ in range(rng.choice((1, 1, 2)))]
    for fault in defects:
        spares_standbys = fault.kind == "defect" and fault.arguments["node"] == "all" and rng.random() < 0.7
        faults.append(Fault(fault.at, "defect", fault.arguments | {"node": "voters"}) if spares_standbys else fault)
        if fault.kind == "defect" and rng.random() < 0.5:
            kind, arguments = _role_change(rng)
            aim = {"step": rng.choice(STEPS[DEFECTS]), "after": 0.0, "kind": kind, "arguments": arguments}
            faults.append(Fault(fault.at, "aim", aim))
    faults += [Fault(some_time(), *_role_change(rng)) for _ in range(rng.choice((0, 1, 2, 4)))]
    on_standby = FaultGenerator(rng, names, _STANDBY_WEIGHTS, _LASTS_SECONDS_MAX)
    for _ in range(rng.choice((0, 1, 2))):
        fault = on_standby.fault(some_time(), seconds)
        faults.append(Fault(fault.at, fault.kind, fault.arguments | {"node": "standby"}))
    on_any = FaultGenerator(rng, names, _OTHER_WEIGHTS, _LASTS_SECONDS_MAX)
    faults += [on_any.fault(some_time(), seconds) for _ in range(rng.choice((0, 1, 2)))]
    return sorted(faults, key=lambda fault: fault.at)


def _role_change(rng: Random) -> tuple[str, dict[str, Any]]:
    kind = rng.choice(("promote", "promote", "demote", "demote", "demote", "renew_standby"))
    if kind == "demote":
        return kind, {"nodes": [rng.choice(("leader", "follower")) for _ in range(rng.choice((1, 1, 2, 3)))]}
    return kind, {}


class StandbyOperator:
    def __init__(self, target: ContainmentTarget) -> None:
        self._target = target
        self._nemesis = target.nemesis
        self._nemesis.injectors |= {
            "add_standby": self._add,
            "renew_standby": self._renew,
            "promote": lambda: self._change_roles("promote", target.standbys()),
            "demote": lambda nodes: self._change_roles("demote", [self._nemesis.resolve_node(n).id for n in nodes]),
        }

    def _add(self) -> None:
        if (spare := self._nemesis.spare()) is not None:
            self._nemesis.join(spare, replaces=None, standby=True)

    def _renew(self) -> None:
        """Remove a standby, and add it again with an empty data folder."""
        leader = self._target.leader()
        standbys = self._target.standbys()
        if leader is not None and standbys and not self._nemesis.pending_tasks:
            node = self._target.nodes[standbys[0]]
            leader.send_admin_request(
                lambda replica: replica.add_standby(node.id, node.address, replaces=node.id),
                lambda result: self._target.trace.line("----", f"renew {node.id}: {result!r}"),
            )
            self._nemesis.wipe_once_replaced(node, node.uuid)

    def _change_roles(self, change: str, nodes: list[str], attempts: int = _ATTEMPTS) -> None:
        def on_result(result: Any) -> None:
            self._target.trace.line("----", f"{change} {', '.join(nodes)}: {result!r}")
            self._nemesis.fault_counts[f"{change}d"] += isinstance(result, int)

        if nodes and (leader := self._target.leader()) is not None:
            leader.send_admin_request(lambda replica: getattr(replica, change)(sorted(set(nodes))), on_result)
        if attempts > 1:
            self._nemesis.later(_ATTEMPT_SECONDS, self._change_roles, change, nodes, attempts - 1)
