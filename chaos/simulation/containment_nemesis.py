"""Injects the faults of `containment_faults`, and follows each node through the steps that contain them.

A run has at most one damaged data folder. Until that folder is replaced, its node may raise any exception, exit, and
give wrong replies. On all other nodes, only a planted defect may raise, and no verification may fail.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from raftq.chaos.simulation.checkers import table_digests
from raftq.chaos.simulation.containment_operator import ContainmentOperator, ContainmentTarget
from raftq.chaos.simulation.defects import Defect, Place, PlantedDefect
from raftq.chaos.simulation.faults import Fault
from raftq.chaos.simulation.history import Op, Violation
from raftq.chaos.simulation.node import SimNode
from raftq.queues import keys
from raftq.replication.halts.failures import EntryFailed
from raftq.replication.replica import Halt
from raftq.storage import damage_record
from raftq.storage.database import DATA
from raftq.storage.errors import StorageError

#: Time for which clients fill a queue before one of its records is damaged.
_FILL_SECONDS: Final = 0.4
#: Delay of those messages. They become ready just before the damage, so that workers have not taken them yet.
_FILL_DELAY_MS: Final = 300
#: Time after which a supervisor restarts a damaged node that has exited.
_RESTART_SECONDS: Final = 0.1
_DAMAGED_TABLES: Final = (keys.RETURNED, keys.BLOCK, keys.LEASE, keys.DELAYED)


class _Aim(NamedTuple):
    step: str
    after: float
    kind: str
    arguments: dict[str, Any]


class ContainmentNemesis:
    def __init__(self, target: ContainmentTarget) -> None:
        self._target, self._scheduler, self._nemesis = target, target.scheduler, target.nemesis
        self._rng = target.scheduler.rng_for("containment nemesis")
        self.operator = ContainmentOperator(target)
        self._aims: list[_Aim] = []
        #: Node -> its halt, and the index of the last `Void` that it knew as leader, when it was last seen.
        self._seen: dict[str, tuple[Halt | None, int]] = {}
        #: The node whose data folder is damaged now.
        self._damaged: SimNode | None = None
        #: The node that was damaged in this run, whether it has led since, and when its folder was moved.
        self._suspect, self._suspect_led, self._repaired_at = "", False, float("inf")
        self._nemesis.injectors |= {
            "defect": self._defect,
            "damage": self._damage,
            "aim": lambda **arguments: self._aims.append(_Aim(**arguments)),
            "install_fix": lambda node, down: self.operator.install_fix(self._nemesis.resolve_node(node), down),
        }

    # Faults

    def _defect(self, node: str, place: Place, queue: str | None, command: str | None, once: bool) -> None:
        defect = Defect(place, queue, command, self._target.checkers.history.last + 1, once)
        spared = self._target.standbys() if node == "voters" else []
        everywhere = [machine for machine in self._target.nodes.values() if machine.id not in spared]
        for machine in everywhere if node in ("all", "voters") else [self._nemesis.resolve_node(node)]:
            machine.defects.append(defect)

    def _damage(self, node: str, how: str, queue: str) -> None:
        self._target.clients.call_soon(self._target.workload.fill, queue, _FILL_DELAY_MS)
        self._nemesis.later(_FILL_SECONDS, self._damage_now, node, how, queue)

    def _damage_now(self, name: str, how: str, queue: str) -> None:
        """Hide or change a record so that its checksum stays valid, or flip a bit of it in the file of a stopped node.

        The first record of a table is chosen, because the next commands read it. If there is none, try again later.
        """
        node = self._nemesis.resolve_node(name)
        key = self._first_record(node, queue) if node.has_tables and node.id in self._target.voters() else None
        if key is None:
            self._damage(name, how, queue)
            return
        self._damaged, self._suspect = node, node.id
        self._target.checkers.damaged.add(node.id)
        self._target.trace.line(node.id, f"has a damaged record ({how}): {key!r}")
        value = node.tables().get(key) or b"\0"
        changed = value[:-1] + bytes([value[-1] ^ 1])
        if how != "flip":
            node.alter_record(key, changed if how == "change" else None)
        else:
            node.kill()
            file = node.folder / DATA
            file.write_bytes(file.read_bytes().replace(value, changed))
            node.start()
        if node.replica is not None:
            node.loop.create_task(node.give_up_if_halted_alone())
        self._target.clients.call_soon(self._target.workload.work_at, node.id, queue)
        self._reached("damaged", node)

    def _first_record(self, node: SimNode, queue: str) -> bytes | None:
        info = node.view().queue(f"{queue}.0") or node.view().queue(queue)
        if info is None:
            return None
        # Damage in RETURNED is preferred, because it leads to wrong replies. In the other tables it mostly raises.
        preferred = [keys.RETURNED] if self._rng.random() < 0.6 else []
        for table in preferred + self._rng.sample(_DAMAGED_TABLES, len(_DAMAGED_TABLES)):
            bounds = keys.queue_prefix(table, info.number), keys.queue_prefix(table, info.number + 1)
            if (key := next(iter(node.tables().keys(*bounds)), None)) is not None:
                return key
        return None

    def _reached(self, step: str, node: SimNode) -> None:
        """Count a step, and inject the faults that wait for it."""
        self._nemesis.fault_counts[step] += 1
        for aim in [aim for aim in self._aims if aim.step == step]:
            self._aims.remove(aim)
            arguments = {name: node.id if value == "same" else value for name, value in aim.arguments.items()}
            self._nemesis.fault_counts[f"aimed at {step}"] += 1
            self._nemesis.later(aim.after, self._nemesis.inject, Fault(self._scheduler.now, aim.kind, arguments))

    # Events of the nodes. Those that check something raise Violation.

    def stepped(self, node: SimNode) -> None:
        if node is self._damaged:
            self._suspect_led |= node.role == "leader"
        elif alarm := node.alarm(after_damage=bool(self._suspect)):
            raise Violation("no false alarm", f"{node.id}: {alarm}")
        halt, void_index = node.halt, node.void_index
        before, void_before = self._seen.get(node.id, (None, 0))
        if halt is before and void_index == void_before:
            return
        self._seen[node.id] = halt, void_index
        if halt is not None and (before is None or before.index != halt.index):
            self._reached("halted", node)
        if halt is not None and halt.promised and not (before is not None and before.promised):
            self._reached("promised", node)
        if halt is None and before is not None:
            self._reached("resumed", node)
        if void_index > max(void_before, node.commit_index):
            self._reached("void appended", node)

    def entry_failed(self, node: SimNode, failure: EntryFailed) -> None:
        if node is not self._damaged and not isinstance(failure.error, PlantedDefect):
            raise Violation("no node ends by itself", f"{node.id}: {failure.error!r}, {failure.log_fields()}")
        self._reached("entry failed", node)

    def excuses_exit(self, node: SimNode, error: BaseException) -> bool:
        """Return whether `error` may be a result of the node's damage. If so, restart the node if it has exited."""
        if node is not self._damaged:
            return False
        self._scheduler.after(_RESTART_SECONDS, lambda: node.start() if node.name_in_use else None)
        if (damage := damage_record.damage_of(error, 0)) is not None:
            self._nemesis.fault_counts[f"found by {damage.cause}"] += 1
            self._reached("damage found", node)
        return True

    def before_reseed(self, node: SimNode) -> None:
        self._target.checkers.before_folder_moved(node.id, node.uuid)
        self._reached("re-seed approved", node)

    def started(self, node: SimNode) -> None:
        """Notice that the damaged folder was replaced, by a re-seed or by an operator."""
        self._seen.pop(node.id, None)
        if node is self._damaged and node.boot == 1:
            self._damaged, self._repaired_at = None, self._scheduler.now
            self._target.checkers.damaged.clear()
        elif node is self._damaged:
            node.loop.create_task(node.give_up_if_halted_alone())

    def may_be_wrong(self, op: Op) -> bool:
        """Return whether the damaged replica may have made the reply. A leader also replies for lagging followers."""
        return (op.node == self._suspect or self._suspect_led) and op.invoked_at <= self._repaired_at

    def is_repaired(self, nodes: list[SimNode]) -> bool:
        """Return whether no member among the converged `nodes` is damaged. A later write may have undone the damage."""
        if self._damaged not in nodes:
            return True
        try:
            return len({table_digests.digest(node.tables()) for node in nodes}) == 1
        except StorageError:
            return False
