"""Generates the faults that a cluster must contain: defects of the state machine, and a damaged replica.

The steps from a failure to its repair take milliseconds, so random faults rarely fall between them. The fault `aim`
therefore waits for one of these steps, and then injects another fault. `containment_nemesis` injects them all.
"""

from random import Random
from typing import Any, Final

from raftq.chaos.simulation.faults import CALM_SECONDS, Fault, FaultGenerator

DEFECTS: Final = "defects"
DAMAGE: Final = "damage"
#: Defects in a cluster with standbys, see `standby_faults`.
STANDBYS: Final = "standbys"
#: Two faults at a time, see `pairs`.
PAIRS: Final = "pairs"
#: Damage that a snapshot copies to a second node, see `pairs.copies`.
COPIES: Final = "copies"
#: Outdated data that leaves no room for a copy, and clocks that jump, see `ageing`.
AGEING: Final = "ageing"
#: A cluster that begins with one node, and goes through the procedures of the manual, see `procedures`.
PROCEDURES: Final = "procedures"
#: The weathers of short runs that concentrate on these faults. With "containment", the seed picks defects or damage.
WEATHERS: Final = ("containment", DEFECTS, DAMAGE, STANDBYS, PAIRS, COPIES, AGEING, PROCEDURES)
#: A short run has this share of the usual time and operations.
SHORT_SHARE: Final = 0.15
#: Share of the other seeds that get these faults in addition to their own.
ADDED_SHARE: Final = 0.1

#: The steps that `aim` can wait for.
STEPS: Final = {
    DEFECTS: ("entry failed", "halted", "promised", "void appended", "resumed"),
    DAMAGE: ("damaged", "damage found", "re-seed approved"),
}
#: The faults that accompany a defect or damage, with their weights. None of them loses data.
_WEIGHTS: Final = {
    "crash": 3.0,
    "crash_at": 3.0,
    "crash_many": 0.5,
    "restart": 1.0,
    "pause": 1.0,
    "isolate": 3.0,
    "partition": 1.0,
    "slow_disk": 1.0,
    "transfer": 2.0,
    "grow": 1.5,
    "shrink": 1.0,
    "swap": 1.0,
    "digest": 0.5,
}
_LASTS_SECONDS_MAX: Final = 4.0
_QUEUES: Final = tuple(f"default/{name}" for name in ("hot", "jobs", "jobs", "ids", "grouped", "fair", "parted"))
#: Commands that name a queue, and commands that name several queues, something else, or nothing.
_QUEUE_COMMANDS: Final = (None, None, "Enqueue", "Lease", "Settle", "Ack")
_OTHER_COMMANDS: Final = ("Transact", "Publish", "Tick", "Expire", "Nack", "DefineQueue", "Redrive", "TakeDigest")


def choose_kind(rng: Random, weather: str | None, *, may_lose_data: bool) -> str | None:
    """Return DEFECTS, DAMAGE, or None for a run without either. Damage never adds to another loss of data."""
    if weather in (DEFECTS, DAMAGE):
        return weather
    if weather == PROCEDURES:
        return None
    if weather == AGEING:
        return DAMAGE  # the checks of a re-seed apply
    if weather in (STANDBYS, PAIRS, COPIES):
        return DEFECTS
    if weather not in WEATHERS and rng.random() >= ADDED_SHARE:
        return None
    return DAMAGE if rng.random() < 0.35 and not may_lose_data else DEFECTS


def schedule(rng: Random, names: list[str], seconds: float, kind: str, *, is_short: bool) -> list[Fault]:
    """Return one damage or a few defects, and the faults aimed at them. A short run also gets a few random faults."""
    generator = FaultGenerator(rng, names, _WEIGHTS, _LASTS_SECONDS_MAX)
    faults: list[Fault] = []
    for _ in range(1 if kind == DAMAGE else rng.choice((1, 2, 3))):
        at = round(CALM_SECONDS + 0.6 * seconds * rng.random(), 3)
        faults.append(damage(rng, at) if kind == DAMAGE else defect(rng, at))
        faults += [_aim(rng, generator, at, kind) for _ in range(rng.choice((0, 1, 2, 3)))]
    for _ in range(rng.choice((0, 1, 2, 4)) if is_short else 0):
        faults.append(generator.fault(CALM_SECONDS + (seconds - CALM_SECONDS) * rng.random(), seconds))
    return faults


def defect(rng: Random, at: float) -> Fault:
    place = rng.choice(("command", "command", "command", "timer", "timer", "end_entry", "deliveries"))
    queue: str | None = rng.choice(_QUEUES)
    command = rng.choice(_QUEUE_COMMANDS) if place == "command" else None
    if place == "command" and rng.random() < 0.3:
        queue = None
        command = rng.choice(_OTHER_COMMANDS)
    node = rng.choice(("all", "all", "all", "all", "leader", "follower"))
    arguments = {"node": node, "place": place, "queue": queue, "command": command, "once": rng.random() < 0.15}
    return Fault(at, "defect", arguments)


def damage(rng: Random, at: float) -> Fault:
    arguments = {
        "node": rng.choice(("leader", "follower")),
        "how": rng.choice(("hide", "hide", "hide", "change", "flip")),
        "queue": rng.choice(_QUEUES),
    }
    return Fault(at, "damage", arguments)


def _aim(rng: Random, generator: FaultGenerator, at: float, kind: str) -> Fault:
    """Return a fault that waits for a step. The node "same" is the one that has reached the step."""
    fault = generator.fault(at, at + _LASTS_SECONDS_MAX)
    if kind == DEFECTS and rng.random() < 0.3:
        fault = Fault(at, "install_fix", {"node": "follower", "down": round(rng.random() ** 3, 3)})
    arguments: dict[str, Any] = dict(fault.arguments)
    if "node" in arguments and rng.random() < 0.6:
        arguments["node"] = "same"
    if "count" in arguments and fault.kind == "crash_at":
        arguments["count"] = 1
    step = rng.choice(STEPS[kind])
    after = rng.choice((0.0, 0.0, round(0.05 * rng.random() ** 2, 4)))
    return Fault(at, "aim", {"step": step, "after": after, "kind": fault.kind, "arguments": arguments})
