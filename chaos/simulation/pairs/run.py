"""Connects the nemesis, the bystander, the checks and the operator of the weather "pairs"."""

from functools import partial

from raftq.chaos.simulation.containment_nemesis import ContainmentNemesis
from raftq.chaos.simulation.containment_operator import ContainmentTarget
from raftq.chaos.simulation.node import SimNode
from raftq.chaos.simulation.pairs.bystander import Bystander
from raftq.chaos.simulation.pairs.checks import PairChecks
from raftq.chaos.simulation.pairs.operator import PairOperator
from raftq.replication.peer_messages import PeerMessage
from raftq.storage.errors import TablesDiffer

#: For how long an isolated leader takes writes before it crashes. Its followers start an election only later.
_ISOLATED_SECONDS = 0.25


class PairNemesis(ContainmentNemesis):
    def __init__(self, target: ContainmentTarget) -> None:
        super().__init__(target)
        self.operator = PairOperator(target, self._damaged)
        self._checks = checks = PairChecks(target)
        #: The nodes that have given up their data after a halt. A real node does that only once a day.
        self._gave_up: set[str] = set()
        self._nemesis.injectors["crash_isolated"] = self._crash_isolated
        bystander = Bystander(target.workload, checks.serving_seconds, partial(target.run_check, checks.lease_lost))
        target.clients.call_soon(lambda: target.workload.cluster.spawn(bystander.run()))

    def _crash_isolated(self, down: float) -> None:
        """Crash the leader with entries that no other node has, and that it must drop after its restart."""
        node = self._nemesis.resolve_node("leader").id
        arguments = {"node": node, "lasts": 2 * _ISOLATED_SECONDS, "keep": False, "way": "both"}
        self._inject("isolate", arguments)
        self._target.clients.call_soon(self._target.workload.write_at, node, _ISOLATED_SECONDS)
        self._nemesis.later(_ISOLATED_SECONDS, self._inject, "crash", {"node": node, "down": down, "power": False})

    def _reached(self, step: str, node: SimNode) -> None:
        if step == "void appended":
            self._checks.void_appended(node, is_requested=self.operator.is_voiding)
        super()._reached(step, node)

    def started(self, node: SimNode) -> None:
        super().started(node)
        self._checks.started(node)
        if node not in self._damaged and node.id not in self._gave_up:
            node.loop.create_task(node.give_up_if_halted_alone())

    def stepped(self, node: SimNode) -> None:
        super().stepped(node)
        self._checks.stepped(node)

    def sent(self, node: SimNode, target: str, message: PeerMessage) -> None:
        self._checks.sent(node, target, message)
        super().sent(node, target, message)

    def excuses_exit(self, node: SimNode, error: BaseException) -> bool:
        self._target.run_check(self._checks.ended, node, error)
        is_halted_alone = isinstance(error, TablesDiffer) and "only on this node" in str(error)
        if is_halted_alone and any(not defect.memory for defect in node.defects):
            self._gave_up.add(node.id)
            self._damaged.setdefault(node, "defect")
        return super().excuses_exit(node, error)
