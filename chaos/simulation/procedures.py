"""The weather "procedures": a cluster that usually begins with one node goes through the manual's procedures.

An operator grows and shrinks the cluster, replaces nodes under the same or another name, and changes addresses, in
random order and beside a few faults. The seed decides how far back the logs reach, so that a new folder replays all
earlier configurations, some of them, or none.
"""

from collections import deque
from random import Random
from typing import Final

from raftq.chaos.simulation.faults import Fault, FaultGenerator
from raftq.chaos.simulation.nemesis import Nemesis, NemesisTarget
from raftq.chaos.simulation.node import SimNode

#: The numbers of nodes with which a cluster begins.
FOUNDERS: Final = (1, 1, 1, 2, 3)
#: These runs take longer than the other short runs, because each procedure waits for the previous one.
TIME_FACTOR: Final = 1.5
_PROCEDURES: Final = ("grow", "shrink", "new disk", "new disk", "new name", "new address")
#: Logs are compacted by segments, so a log with the largest segments keeps its first entry.
_SEGMENT_BYTES: Final = (1 << 10, 1 << 14, 1 << 20, 1 << 20)
_POLL_SECONDS: Final = 0.1
_WEIGHTS: Final = {"crash": 3.0, "crash_at": 2.0, "pause": 1.0, "isolate": 3.0, "reset": 1.0, "transfer": 2.0}


def schedule(rng: Random, names: list[str], seconds: float) -> list[Fault]:
    generator = FaultGenerator(rng, names, _WEIGHTS, 1.0)
    faults = [generator.fault(seconds * rng.random(), seconds) for _ in range(rng.randint(0, 6))]
    for at in range(1, int(seconds)):
        node = rng.choice(("leader", "follower", names[0]))
        faults.append(Fault(float(at), "procedure", {"name": rng.choice(_PROCEDURES), "node": node}))
    return sorted(faults, key=lambda fault: fault.at)


class ProcedureOperator:
    """Begins each procedure once the cluster has completed the previous one, as the manual demands."""

    def __init__(self, target: NemesisTarget, nemesis: Nemesis) -> None:
        self._target = target
        self._nemesis = nemesis
        self._waiting: deque[tuple[str, str]] = deque()
        nemesis.injectors["procedure"] = lambda name, node: self._waiting.append((name, node))
        segment_bytes = target.scheduler.rng_for("log reach").choice(_SEGMENT_BYTES)
        for node in target.nodes.values():
            node.device.segment_bytes = segment_bytes
        self._poll()

    def _poll(self) -> None:
        if self._waiting and self._is_settled():
            name, which = self._waiting.popleft()
            node = self._nemesis.resolve_node(which)
            self._begin(name, node if node.id in self._target.members() else self._nemesis.resolve_node("leader"))
        self._nemesis.later(_POLL_SECONDS, self._poll)

    def _is_settled(self) -> bool:
        """Return whether all members vote, run at their recorded addresses, and have applied all changes."""
        leader = self._target.leader()
        if leader is None or self._nemesis.pending_tasks:
            return False
        return all(
            (node := self._target.nodes[name]).replica is not None
            and node.applied_configuration[1] == leader.configuration
            and (member.voter, member.uuid, member.replaces) == (True, node.uuid, None)
            and (member.peer_address == node.address or len(leader.configuration.members) == 1)
            for name, member in leader.configuration.members.items()
        )

    def _begin(self, name: str, node: SimNode) -> None:
        nemesis = self._nemesis
        members = self._target.members()
        if len(members) < {"shrink": 2, "new disk": 3}.get(name, 1):
            name = "grow"
        # Prefer the name of a founder, which the oldest configurations list.
        spare = next((other for other in self._target.nodes.values() if other.id not in members), None)
        if name == "new disk":
            nemesis.join(node, replaces=node.id)
        elif name == "new address":
            node.kill()
            node.address = f"{node.id}:{node.starts + 1}"
            self._target.scheduler.after(_POLL_SECONDS, node.start)
        elif name == "shrink" or spare is None:
            name = "shrink"
            nemesis.remove(node)
        else:
            nemesis.join(spare, replaces=node.id if name == "new name" else None)
        nemesis.fault_counts[name] += 1
        self._target.trace.line("----", f"the operator begins: {name}, {node.id}")
