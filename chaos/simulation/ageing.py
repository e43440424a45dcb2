"""The weather "ageing": a follower returns with outdated data that leaves no room for a copy, and the clocks jump.

A second fault is aimed at each. The follower must be re-seeded, and no entry may get the time of the wrong clocks.
"""

from random import Random
from typing import Final

from raftq.chaos.simulation.containment_nemesis import ContainmentNemesis
from raftq.chaos.simulation.containment_operator import ContainmentTarget
from raftq.chaos.simulation.faults import Fault, FaultGenerator
from raftq.chaos.simulation.history import Violation
from raftq.chaos.simulation.node import SimNode
from raftq.replication.raft.clock_jump import FOLLOWED_MS_MAX

_YEAR_SECONDS: Final = 365 * 86_400.0
_POLL_SECONDS: Final = 0.25
#: The second faults. Each stops at most one node: a majority that restarts at once cannot know that its clocks jumped.
_WEIGHTS: Final = {"crash": 3.0, "restart": 1.0, "pause": 1.0, "isolate": 2.0, "slow_disk": 1.0, "transfer": 2.0}


def schedule(rng: Random, names: list[str]) -> list[Fault]:
    generator = FaultGenerator(rng, names, _WEIGHTS, 2.0)

    def aim(step: str) -> Fault:
        fault = generator.fault(0.0, 2.0)
        target = {"node": rng.choice(("same", "leader", "follower"))} if "node" in fault.arguments else {}
        after = rng.choice((0.0, round(0.3 * rng.random() ** 2, 4)))
        return Fault(
            1.0, "aim", {"step": step, "after": after, "kind": fault.kind, "arguments": fault.arguments | target}
        )

    jump = Fault(round(3 + 4 * rng.random(), 3), "jump_clocks", {"lasts": rng.choice((0.5, 2.0, 30.0))})
    aims = [aim("clocks jumped"), aim(rng.choice(("outdated", "outdated", "re-seed approved")))]
    return [*aims, Fault(1.5, "outgrow"), jump]


class AgeingNemesis(ContainmentNemesis):
    def __init__(self, target: ContainmentTarget) -> None:
        super().__init__(target)
        self._nemesis.injectors |= {"outgrow": self._outgrow, "jump_clocks": self._jump_clocks}
        self._outdated: SimNode | None = None
        for node in target.nodes.values():
            node.device.segment_bytes = 1024  # so that the log is compacted early

    def _outgrow(self) -> None:
        """Stop a follower until the leader lacks its next entry. From then on, no snapshot fits on its disk."""
        node = self._nemesis.resolve_node("follower")
        last_index = node.last_index if node.replica is not None else 0
        node.kill()
        node.is_half_full = True

        def poll() -> None:
            if (leader := self._target.leader()) is not None and leader.first_index > last_index + 1:
                node.start()
            if not node.up:
                self._nemesis.later(_POLL_SECONDS, poll)

        poll()

    def _jump_clocks(self, lasts: float) -> None:
        self._inject("clocks_ahead", {"seconds": _YEAR_SECONDS, "lasts": lasts, "apart": 0.1})
        self._reached("clocks jumped", self._nemesis.resolve_node("leader"))

    def stepped(self, node: SimNode) -> None:
        super().stepped(node)
        if node.has_tables and (ahead_ms := node.view().wall_ms - 1000 * node.true_wall_time()) > FOLLOWED_MS_MAX:
            raise Violation("cluster time follows no large jump", f"{node.id} has applied an entry {ahead_ms} ms ahead")
        if node.is_outdated and self._outdated is None:
            self._outdated = node
            self._reached("outdated", node)
