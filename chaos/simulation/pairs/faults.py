"""Generates the cluster and the two faults of a run. The second comes with the first, or at a step of its repair."""

from random import Random
from typing import Any, Final

from raftq.chaos.simulation import containment_faults
from raftq.chaos.simulation.containment_faults import DAMAGE, DEFECTS, STEPS
from raftq.chaos.simulation.faults import Fault, FaultGenerator

#: The numbers of voters to choose from. Fewer than three voters get two standbys.
VOTERS: Final = (3, 3, 3, 3, 3, 5, 2, 1, 1)
_KILL = "kill"
_MEMBERS = "members"
#: Kills and changes of members meet each other in all other weathers.
_PAIRS: Final = (
    (DEFECTS, DEFECTS),
    (DEFECTS, DAMAGE),
    (DEFECTS, _KILL),
    (DEFECTS, _KILL),
    (DEFECTS, _MEMBERS),
    (DAMAGE, DEFECTS),
    (DAMAGE, DAMAGE),
    (DAMAGE, DAMAGE),
    (DAMAGE, _KILL),
    (DAMAGE, _MEMBERS),
)
_KILLS: Final = {"crash": 3.0, "crash_at": 2.0, "crash_many": 1.0}
#: By then, the standbys have joined, and the cold records are on disk.
_FIRST_SECONDS: Final = 3.0


def schedule(rng: Random, names: list[str], seconds: float) -> list[Fault]:
    has_standbys = len(names) < 3
    first_kind, second_kind = rng.choice(_PAIRS)
    at = round(_FIRST_SECONDS + 0.2 * seconds * rng.random(), 3)
    first = _defect(rng, at) if first_kind == DEFECTS else _damage(rng, at, may_mislead=True)
    if second_kind == DEFECTS:
        second = _defect(rng, at)
    elif second_kind == DAMAGE:
        second = _damage(rng, at, may_mislead=first_kind != DAMAGE)
    elif second_kind == _KILL:
        second = _kill(rng, names, at)
    else:
        kind = rng.choice(("promote", "renew_standby") if has_standbys else ("grow", "shrink", "swap", "swap"))
        second = Fault(at, kind, {"node": rng.choice(("leader", "follower"))} if kind in ("shrink", "swap") else {})
    if second.kind != "crash_isolated" and rng.random() < 0.5:
        aim = {"step": rng.choice(STEPS[first_kind][:3]), "after": 0.0, "kind": second.kind}
        second = Fault(at, "aim", aim | {"arguments": second.arguments})
    return [Fault(0.5, "add_standby"), Fault(1.0, "add_standby")] * has_standbys + [second, first]


def _defect(rng: Random, at: float) -> Fault:
    arguments: dict[str, Any] = {"memory": rng.random() < 0.2}
    if rng.random() < 0.5:  # a defect that strikes within a few entries
        arguments |= {"place": "command", "queue": "default/", "command": rng.choice(("Lease", "Ack"))}
    return Fault(at, "defect", containment_faults.defect(rng, at).arguments | arguments)


def _damage(rng: Random, at: float, *, may_mislead: bool) -> Fault:
    """At most one node may give wrong replies. Two that are wrong in the same way would be a majority."""
    how = rng.choice(
        ("flip", "cold flip", "cold flip", "cold change") + ("cold change", "hide", "change") * may_mislead
    )
    return Fault(at, "damage", containment_faults.damage(rng, at).arguments | {"how": how})


def _kill(rng: Random, names: list[str], at: float) -> Fault:
    down = round(0.5 + 3 * rng.random(), 3)
    if rng.random() < 0.4:
        return Fault(at, "crash_isolated", {"down": down})
    fault = FaultGenerator(rng, names, _KILLS).fault(at, at + down)
    return Fault(at, fault.kind, fault.arguments | {"down": down})
