"""Generates the fault schedule of a simulated run: plain values that are derived from the seed before the run begins.

Each fault includes its own repair, so that any fault can be left out (see `minimise`). A fault names its node, or gives
a role (`leader`, `follower`) that is resolved when the fault begins.

Crashes, pauses and network cuts may hit all nodes at once: Raft stays safe, and continues when they end. Faults that
destroy data must stay within what Raft tolerates: a minority of nodes that forgot votes or acknowledged entries. Such a
fault therefore comes alone, in a quiet period in which all other nodes are up and connected. The period is long enough
before the fault for the peers to know the node, and long enough after it for the cluster to exclude the node
and for an operator to replace it.
"""

from random import Random
from typing import Any, Final

import msgspec

#: Simulated seconds without faults at the beginning and at the end of a run.
CALM_SECONDS: Final = 1.5
QUIET_SECONDS: Final = 9.0
#: Time from the start of a quiet period (one without other faults) to its data-loss fault.
SETTLE_SECONDS: Final = 3.0
FAULTS_MIN: Final = 20
#: Maximum duration of most faults, in simulated seconds.
DURATION_SECONDS_MAX: Final = 6.0
#: Bytes that a leader may send unacknowledged under the fault `full_links`, which limits the bandwidth so much that
#: transmitting them takes one or two seconds.
SATURATION_BYTES: Final = 80_000
#: `MIXED` names the default fault profile, which mixes many kinds of fault. `STORM_SHARE` is the share of seeds that
#: get a "storm" instead: a profile from FAULT_PROFILES, with frequent faults of only a few kinds.
MIXED: Final = "mixed"
#: The default mix of faults, with clients whose large bodies are compressed.
COMPRESSED: Final = "compressed"
STORM_SHARE: Final = 0.2


class Fault(msgspec.Struct, frozen=True):
    at: float
    kind: str
    arguments: dict[str, Any] = {}

    def __str__(self) -> str:
        arguments = ", ".join(f"{name}={value}" for name, value in self.arguments.items())
        return f"{self.at:7.3f} {self.kind}({arguments})"


def schedule(rng: Random, names: list[str], seconds: float) -> list[Fault]:
    """Return the default fault schedule: at least FAULTS_MIN faults per minute, sorted by time.

    A fault that destroys a node's data gets a period to itself, in which no other fault occurs.
    """
    faults: list[Fault] = []
    generator = FaultGenerator(rng, names)
    quiet = _quiet_periods(rng, seconds)
    for begin, end in _busy_periods(quiet, seconds):
        count = max(2, int((end - begin) * (0.45 + 0.35 * rng.random())))
        faults += [generator.fault(begin + (end - begin) * rng.random(), end) for _ in range(count)]
    faults += [generator.data_loss(begin) for begin, _ in quiet]
    if rng.random() < 0.5:
        faults += [generator.bad_network(begin, end) for begin, end in _busy_periods(quiet, seconds)]
    while len(faults) < FAULTS_MIN and (periods := _busy_periods(quiet, seconds)):
        begin, end = rng.choice(periods)
        faults.append(generator.fault(begin + (end - begin) * rng.random(), end))
    return sorted(faults, key=lambda fault: fault.at)


def clocks_ahead(rng: Random, seconds: float) -> list[Fault]:
    """For a third of the seeds, return a fault that starts all clocks up to an hour ahead.

    The clocks are corrected one after another, before any fault destroys data. The wall time that the leader stamps on
    log entries must never go back, so it then advances at half speed to let the clocks catch up, for most of the run.
    """
    if rng.random() > 1 / 3:
        return []
    ahead = round(3600 ** rng.random(), 3)
    apart = round(rng.random() ** 2 / 2, 3)
    return [Fault(0.0, "clocks_ahead", {"seconds": ahead, "lasts": round(0.1 * seconds, 3), "apart": apart})]


def persistent_fault(rng: Random) -> Fault:
    """Return a fault that persists after all others have ended, and under which the cluster must make progress."""
    choice = rng.random()
    if 0.35 <= choice < 0.65:
        return Fault(0.0, "slow_disks", {"seconds": 0.5})
    if choice < 0.5:
        return Fault(0.0, "full_links", {"bytes_per_second": round(SATURATION_BYTES / (1.0 + rng.random()))})
    seconds = rng.choice((1, -1)) * (2 + 30 * rng.random())
    return Fault(0.0, "wrong_clocks", {"seconds": round(seconds, 3)})


class FaultProfile(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a storm: a run with a few kinds of faults, none of which loses data, and with settings that make them
    matter.
    """

    weights: dict[str, float]
    #: Maximum duration of most faults, in simulated seconds.
    lasts: float = DURATION_SECONDS_MAX
    #: Overrides for the settings that the seed chose: `flow` for the replication flow control (`Flow`), and `limits`
    #: for `ReplicaConfig`. The profiles use them to speed up snapshot transfers, since many nodes are far behind when
    #: the faults end.
    flow: dict[str, int] = {}
    limits: dict[str, Any] = {}
    #: Maximum share of network messages that are "lost", "repeated" or "overtaken" throughout the run.
    chances: dict[str, float] = {}
    #: Maximum factor by which all links are slowed down throughout the run.
    slow: float = 1.0
    #: If true, the largest possible minority of nodes stays down when the faults end.
    dying: bool = False


def storm(rng: Random, names: list[str], seconds: float, profile: FaultProfile) -> list[Fault]:
    """Return a schedule with only the profile's kinds of fault: one per second on average, without any break.

    It covers 1.5 times `seconds`, the longest time that a run may take.
    """
    generator = FaultGenerator(rng, names, profile.weights, profile.lasts)
    longest = 1.5 * seconds
    count = max(int(longest), FAULTS_MIN)
    faults = [generator.fault(CALM_SECONDS + longest * rng.random(), 2 * longest) for _ in range(count)]
    if profile.chances:
        chances = {name: round(most * rng.random(), 4) for name, most in profile.chances.items()}
        faults.append(Fault(CALM_SECONDS, "lossy", {"lasts": 2 * longest, **chances}))
    if profile.slow > 1.0:
        factor = round(profile.slow ** rng.random(), 1)
        faults.append(Fault(CALM_SECONDS, "slow_network", {"lasts": 2 * longest, "factor": factor}))
    return sorted(faults, key=lambda fault: fault.at)


def choose_profile(rng: Random) -> str:
    """Return the name of a seed's fault profile: usually the default MIXED, sometimes a key of FAULT_PROFILES."""
    return rng.choice(sorted(FAULT_PROFILES)) if rng.random() < STORM_SHARE else MIXED


def _quiet_periods(rng: Random, seconds: float) -> list[tuple[float, float]]:
    """Return up to two (begin, end) periods that are reserved for a single data-loss fault."""
    begins = [seconds * (0.2 + 0.2 * rng.random()), seconds * (0.6 + 0.2 * rng.random())]
    fitting = [(begin, begin + QUIET_SECONDS) for begin in begins if begin + QUIET_SECONDS < seconds - CALM_SECONDS]
    return [period for period in fitting if rng.random() < 0.75]


def _busy_periods(quiet: list[tuple[float, float]], seconds: float) -> list[tuple[float, float]]:
    edges = [CALM_SECONDS, *(edge for period in quiet for edge in period), seconds - CALM_SECONDS]
    return [(begin, end) for begin, end in zip(edges[::2], edges[1::2], strict=True) if end - begin > 1.0]


class FaultGenerator:
    """Generates random faults. The weights of the fault kinds vary from seed to seed."""

    def __init__(
        self,
        rng: Random,
        names: list[str],
        weights: dict[str, float] | None = None,
        lasts: float = DURATION_SECONDS_MAX,
    ) -> None:
        self._rng = rng
        self._names = names
        self._duration_max = lasts
        #: Seconds from the start of the fault being generated to the time by which it must have ended.
        self._seconds_left = lasts
        self._weights = {kind: weight * (0.2 + rng.random() * 2) for kind, weight in (weights or _WEIGHTS).items()}

    def fault(self, at: float, end: float) -> Fault:
        rng = self._rng
        kind = rng.choices(list(self._weights), list(self._weights.values()))[0]
        self._seconds_left = max(end - at, 0.05)
        lasts = round(min(0.05 + rng.random() ** 2 * self._duration_max, self._seconds_left), 3)
        return Fault(round(at, 3), kind, getattr(self, f"_{kind}")(lasts))

    def bad_network(self, begin: float, end: float) -> Fault:
        """Return a fault that loses, duplicates and reorders messages at a low rate from `begin` to `end`."""
        chances = {name: round(0.04 * self._rng.random() ** 2, 4) for name in ("lost", "repeated", "overtaken")}
        return Fault(round(begin + 0.01, 3), "lossy", {"lasts": round(end - begin, 3), **chances})

    def data_loss(self, at: float) -> Fault:
        """Return a fault that destroys one node's data. `at` is the start of the period reserved for this fault."""
        kind = self._rng.choice(["wipe", "old_copy", "exchange"])
        age = {"age": round(SETTLE_SECONDS * self._rng.random(), 3)} if kind == "old_copy" else {}
        return Fault(round(at, 3), kind, {"node": self._pick_node(), **age})

    def _pick_node(self) -> str:
        """Choose a node to hit. The leader is preferred, since its faults matter most."""
        return self._rng.choice(["leader", "leader", "follower", *self._names])

    def _pick_nodes(self, least: int = 1) -> list[str]:
        return sorted(self._rng.sample(self._names, self._rng.randint(least, len(self._names))))

    def _down(self) -> float:
        return round(0.02 + self._rng.random() ** 3 * 4, 3)

    # Random arguments for each fault kind. `Nemesis` has a method of the same name that injects the fault

    def _crash(self, lasts: float) -> dict[str, Any]:
        return {"node": self._pick_node(), "down": lasts, "power": self._rng.random() < 0.3}

    def _crash_at(self, lasts: float) -> dict[str, Any]:
        writes = [f"{what} {stage}" for what in ("log", "tables") for stage in ("begin", "written", "durable")]
        points = [*writes, "log written", "log durable", "send", "install"]
        point = self._rng.choice(points)
        again = round(0.3 * self._rng.random() ** 3, 4) if self._coin() else 0.0
        # If a second crash follows (`again`), cut the power the first time only between a log write and its sync, where
        # a power cut may tear the record. Otherwise choose at random between a power cut and a process crash.
        power = point == "log written" if again else self._coin()
        return {
            "node": self._pick_node(),
            "point": point,
            "count": self._rng.randint(1, 6),
            "down": min(lasts, 2.0),
            "power": power,
            "again": again,
        }

    def _crash_many(self, lasts: float) -> dict[str, Any]:
        return {"nodes": self._pick_nodes(), "down": lasts, "apart": round(self._rng.random() ** 3, 3)}

    def _restart(self, lasts: float) -> dict[str, Any]:
        return {"node": self._pick_node(), "down": min(lasts, 1.0)}

    def _pause(self, lasts: float) -> dict[str, Any]:
        return {"node": self._pick_node(), "lasts": lasts}

    def _busy(self, lasts: float) -> dict[str, Any]:
        return {"node": self._pick_node(), "lasts": lasts, "seconds": round(0.01 * 60 ** self._rng.random(), 3)}

    def _cut(self, lasts: float) -> dict[str, Any]:
        """Return the arguments for cutting one direction of a network link."""
        return {
            "source": self._pick_node(),
            "target": self._rng.choice(self._names),
            "lasts": lasts,
            "keep": self._coin(),
        }

    def _isolate(self, lasts: float) -> dict[str, Any]:
        way = self._rng.choice(["in", "out", "both"])
        return {"node": self._pick_node(), "lasts": lasts, "keep": self._coin(), "way": way}

    def _partition(self, lasts: float) -> dict[str, Any]:
        return {"side": self._pick_nodes()[: (len(self._names) + 1) // 2], "lasts": lasts, "keep": self._coin()}

    def _reset(self, _lasts: float) -> dict[str, Any]:
        return {"node": self._pick_node(), "other": self._rng.choice(self._names)}

    def _slow_link(self, lasts: float) -> dict[str, Any]:
        factor = round(10 ** (1 + 1.6 * self._rng.random()), 1)
        return {"source": self._pick_node(), "target": self._rng.choice(self._names), "lasts": lasts, "factor": factor}

    def _late_answers(self, lasts: float) -> dict[str, Any]:
        """Return the arguments for delaying all messages to a node by `late` seconds.

        `late` is at most a quarter of the fault's duration, because the nemesis cuts the node's outgoing links after
        twice that delay. This leaves at least half of the duration for another leader to take over, while earlier
        responses still arrive.
        """
        late = 0.4 + 0.8 * self._rng.random()
        lasts = min(4 * late + lasts, self._seconds_left)
        return {"node": self._pick_node(), "late": round(min(late, lasts / 4), 3), "lasts": round(lasts, 3)}

    def _lossy(self, lasts: float) -> dict[str, Any]:
        most = {"lost": 0.15, "repeated": 0.6, "overtaken": 0.4}
        chances = {name: round(chance * self._rng.random() ** 2, 4) for name, chance in most.items()}
        return {"lasts": lasts, **chances}

    def _slow_disk(self, lasts: float) -> dict[str, Any]:
        return {"node": self._pick_node(), "lasts": lasts, "factor": round(10 ** (0.5 + 1.5 * self._rng.random()), 1)}

    def _hang_disk(self, lasts: float) -> dict[str, Any]:
        return {"node": self._pick_node(), "seconds": min(lasts, 4.0)}

    def _fail_disk(self, lasts: float) -> dict[str, Any]:
        return {"node": self._pick_node(), "failure": self._rng.choice(["lost", "written"]), "down": lasts}

    def _full_disk(self, lasts: float) -> dict[str, Any]:
        """Return the arguments for filling a disk until its free space is below the reserve."""
        return {"node": self._pick_node(), "lasts": lasts}

    def _fill_disk(self, lasts: float) -> dict[str, Any]:
        return {"node": self._pick_node(), "lasts": lasts, "room": int(100 * 1_000 ** self._rng.random())}

    def _step_clock(self, lasts: float) -> dict[str, Any]:
        seconds = (1 if self._coin() else -1) * 10 ** (3 * self._rng.random() - 1.5)
        return {"node": self._pick_node(), "seconds": round(seconds, 3), "lasts": lasts}

    def _drift_clock(self, lasts: float) -> dict[str, Any]:
        return {"node": self._pick_node(), "rate": round(1 + 0.2 * (self._rng.random() - 0.5), 4), "lasts": lasts}

    def _transfer(self, _lasts: float) -> dict[str, Any]:
        targets = [self._rng.choice([None, *self._names]) for _ in range(self._rng.choice([1, 1, 2, 4]))]
        return {"targets": targets, "apart": round(0.05 + self._rng.random(), 3)}

    def _grow(self, _lasts: float) -> dict[str, Any]:
        return {}

    def _shrink(self, _lasts: float) -> dict[str, Any]:
        return {"node": self._pick_node()}

    def _swap(self, _lasts: float) -> dict[str, Any]:
        return {"node": self._pick_node()}

    def _backup(self, _lasts: float) -> dict[str, Any]:
        return {"node": self._pick_node()}

    def _inspect(self, _lasts: float) -> dict[str, Any]:
        return {"node": self._pick_node()}

    def _upgrade(self, _lasts: float) -> dict[str, Any]:
        return {"apart": round(0.3 + 2 * self._rng.random(), 3)}

    def _digest(self, lasts: float) -> dict[str, Any]:
        count = self._rng.choice([1, 4, 8, 16])
        silent = round(min(lasts, 0.1 + 0.4 * self._rng.random()), 3) if count > 1 else 0.0
        return {"count": count, "apart": round(0.03 * self._rng.random(), 3), "silent": silent}

    def _crowd(self, lasts: float) -> dict[str, Any]:
        """Return the arguments for several concurrent operator actions.

        In half of the cases the leader is isolated right afterwards.
        """
        changes = self._rng.sample(["grow", "shrink", "swap", "transfer"], self._rng.randint(1, 4))
        after = round(0.02 * self._rng.random() ** 2, 4)
        return {"changes": changes, "node": self._pick_node(), "after": after, "lasts": lasts if self._coin() else 0.0}

    def _coin(self) -> bool:
        return self._rng.random() < 0.5


_WEIGHTS: Final = {
    "crash": 3.0,
    "crash_at": 4.0,
    "crash_many": 1.0,
    "restart": 1.0,
    "pause": 2.0,
    "cut": 2.5,
    "isolate": 2.5,
    "partition": 1.5,
    "reset": 1.5,
    "slow_link": 1.5,
    "late_answers": 1.0,
    "lossy": 2.0,
    "slow_disk": 1.0,
    "hang_disk": 1.0,
    "fail_disk": 0.7,
    "full_disk": 0.5,
    "step_clock": 0.7,
    "drift_clock": 0.7,
    "transfer": 1.5,
    "grow": 1.0,
    "shrink": 1.0,
    "swap": 1.0,
    "crowd": 1.0,
    "upgrade": 0.7,
    "backup": 0.3,
    "inspect": 0.3,
    "digest": 1.0,
}

FAULT_PROFILES: Final = {
    # Machines crash and lose power between the steps of a write, and again soon after they have restarted.
    "outages": FaultProfile(
        weights={"crash_at": 10.0, "crash": 2.0, "hang_disk": 1.0, "slow_disk": 1.0, "fail_disk": 1.0, "isolate": 1.0},
        lasts=1.0,
    ),
    # Operators change the membership while leaders are isolated, so some changes reach only a minority and are undone.
    "operators": FaultProfile(
        weights={"crowd": 8.0, "grow": 1.0, "shrink": 1.0, "isolate": 2.0, "partition": 1.0, "crash": 1.0},
        lasts=1.5,
        limits={"chunk_bytes": 20_000},
    ),
    # Leaders fail and votes are lost: few elections succeed at the first attempt, and a minority is down at the end.
    "elections": FaultProfile(
        weights={"crash": 3.0, "crash_many": 1.0, "pause": 1.0, "isolate": 6.0, "partition": 2.0, "slow_disk": 2.0},
        limits={"chunk_bytes": 20_000},
        chances={"lost": 0.4, "repeated": 0.6, "overtaken": 0.3},
        dying=True,
    ),
    # Event loops are busy while disk commits complete, and disks are almost full.
    "overload": FaultProfile(
        weights={"busy": 8.0, "fill_disk": 4.0, "slow_disk": 2.0, "hang_disk": 1.0, "transfer": 1.0, "isolate": 1.0},
        limits={"chunk_bytes": 20_000},
    ),
    # Responses are so slow that their sender or receiver is in a later term when they arrive.
    "stalls": FaultProfile(
        weights={
            "transfer": 6.0,
            "late_answers": 6.0,
            "cut": 3.0,
            "isolate": 4.0,
            "slow_link": 3.0,
            "slow_disk": 2.0,
            "partition": 2.0,
        },
        lasts=1.5,
        limits={"chunk_bytes": 20_000},
        chances={"repeated": 0.2, "overtaken": 0.4},
        slow=100.0,
    ),
    # A leader is isolated with entries that are only partly replicated, and the logs are repaired in small steps.
    "divergence": FaultProfile(
        weights={"isolate": 6.0, "cut": 3.0, "partition": 2.0, "pause": 1.0, "crash": 1.0},
        flow={"append_bytes": 100},
        limits={
            "chunk_bytes": 20_000,
            "entry_bytes": 300,
            "uncommitted_bytes": 100_000,
            "waiting_commands": 200,
            "checkpoint_pause": 0.0,
        },
        slow=100.0,
    ),
}
