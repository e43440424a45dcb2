"""The weather "copies": a snapshot spreads the leader's undetected damage to a follower's new disk.

Random faults rarely do that before a verification finds the damage, so here the first verification waits for the copy.
The healthy node must keep its data, which holds because no undamaged node may exit. The operator must then be able to
repair both other nodes.
"""

from collections.abc import Callable
from random import Random
from typing import Final

from raftq.chaos.simulation import containment_faults
from raftq.chaos.simulation.containment_operator import ContainmentTarget
from raftq.chaos.simulation.faults import Fault
from raftq.chaos.simulation.node import SimNode
from raftq.chaos.simulation.pairs.run import PairNemesis
from raftq.replication.peer_messages import PeerMessage

_POLL_SECONDS: Final = 0.5
_VERIFY_SECONDS: Final = 3.0


def schedule(rng: Random) -> list[Fault]:
    damage = containment_faults.damage(rng, 0.0).arguments | {"node": "leader", "how": "cold change"}
    return [Fault(3.0, "damage", damage), Fault(4.0, "copy_damage", {"restart": rng.random() < 0.5})]


class CopyNemesis(PairNemesis):
    def __init__(self, target: ContainmentTarget) -> None:
        super().__init__(target)
        self._nemesis.injectors["copy_damage"] = self._copy_damage
        for node in target.nodes.values():
            node.device.segment_bytes = 1024  # so that the log is compacted early

    def _copy_damage(self, restart: bool) -> None:
        follower = self._nemesis.resolve_node("follower")

        def on_joined() -> None:
            if restart:
                follower.kill(power=True)
                follower.start()
            self._scheduler.after(_POLL_SECONDS, self._verify)

        self._nemesis.join(follower, replaces=follower.id)
        self._when(lambda: not self._nemesis.pending_tasks and follower.id in self._target.voters(), on_joined)

    def _when(self, condition: Callable[[], bool], then: Callable[[], None]) -> None:
        self._scheduler.after(_POLL_SECONDS, lambda: then() if condition() else self._when(condition, then))

    def _verify(self) -> None:
        if (leader := self._target.leader()) is not None:
            leader.send_admin_request(lambda replica: replica.verify(), lambda _result: None)
        self._scheduler.after(_VERIFY_SECONDS, self._verify)

    def sent(self, node: SimNode, target: str, message: PeerMessage) -> None:
        receiver = self._target.nodes[target]
        if message["type"] != "snapshot_offer" or node not in self._damaged or not receiver.join:
            super().sent(node, target, message)
        elif receiver not in self._damaged:
            self._nemesis.fault_counts["damage copied"] += 1
            self._damaged[receiver] = self._damaged[node]
            self._target.checkers.damaged.add(target)
