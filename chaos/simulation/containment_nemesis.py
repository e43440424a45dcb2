"""Injects the faults of `containment_faults`, and follows each node through the steps that contain them.

Until a damaged data folder is replaced, its node may raise any exception, and exit. At most one node of a run may also
give wrong replies. On all other nodes, only a planted defect may raise. Without damage, no verification may fail.
"""

from typing import Any, Final, NamedTuple

from raftq.chaos.simulation.checkers import table_digests
from raftq.chaos.simulation.containment_operator import ContainmentOperator, ContainmentTarget
from raftq.chaos.simulation.defects import Defect, Place, PlantedDefect
from raftq.chaos.simulation.faults import Fault
from raftq.chaos.simulation.history import Op, Violation
from raftq.chaos.simulation.node import SimNode
from raftq.queues import keys
from raftq.replication.halts.failures import EntryFailed
from raftq.replication.peer_messages import PeerMessage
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
#: Interval at which the operator checks for a difference between nodes that only a person can decide.
_DISPUTE_SECONDS: Final = 2.0
#: A queue that no client reads, and the body of one of its messages. Only a scan finds "cold" damage there.
COLD: Final = "healthy/cold"
COLD_BODY: Final = b"nobody reads this"
_DAMAGED_TABLES: Final = (keys.RETURNED, keys.BLOCK, keys.LEASE, keys.DELAYED)


def _overwrite(node: SimNode, old: bytes, new: bytes) -> None:
    """Replace these bytes in the node's database file, in place, because the node may have mapped it."""
    with (node.folder / DATA).open("r+b") as file:
        data = file.read().replace(old, new)
        file.seek(0)
        file.write(data)


class _Aim(NamedTuple):
    step: str
    after: float
    kind: str
    arguments: dict[str, Any]


class ContainmentNemesis:
    def __init__(self, target: ContainmentTarget) -> None:
        self._target = target
        self._scheduler = target.scheduler
        self._nemesis = target.nemesis
        self._rng = target.scheduler.rng_for("containment nemesis")
        self.operator = ContainmentOperator(target)
        self._aims: list[_Aim] = []
        #: Node -> its halt, and the index of the last `Void` that it knew as leader, when it was last seen.
        self._seen: dict[str, tuple[Halt | None, int]] = {}
        #: The nodes whose data folder is damaged now -> how it was damaged.
        self._damaged: dict[SimNode, str] = {}
        self._had_damage = False
        #: The node that may give wrong replies in this run, whether it has led since, and when its folder was moved.
        self._suspect = ""
        self._suspect_led = False
        self._repaired_at = float("inf")
        self._nemesis.injectors |= {
            "defect": self._defect,
            "damage": self._damage,
            "aim": lambda **arguments: self._aims.append(_Aim(**arguments)),
            "install_fix": lambda node, down: self.operator.install_fix(self._nemesis.resolve_node(node), down),
        }

    # Faults

    def _defect(
        self, node: str, place: Place, queue: str | None, command: str | None, once: bool, memory: bool = False
    ) -> None:
        defect = Defect(place, queue, command, self._target.checkers.history.last + 1, once, memory)
        spared = self._target.standbys() if node == "voters" else []
        everywhere = [machine for machine in self._target.nodes.values() if machine.id not in spared]
        for machine in everywhere if node in ("all", "voters") else [self._nemesis.resolve_node(node)]:
            machine.defects.append(defect)

    def _inject(self, kind: str, arguments: dict[str, Any]) -> None:
        self._nemesis.inject(Fault(self._scheduler.now, kind, arguments))

    def _damage(self, node: str, how: str, queue: str) -> None:
        self._target.clients.call_soon(self._target.workload.fill, queue, _FILL_DELAY_MS)
        self._nemesis.later(_FILL_SECONDS, self._damage_now, node, how, queue)

    def _damage_now(self, name: str, how: str, queue: str) -> None:
        """Hide or change a record so that its checksum stays valid, or flip a bit of it in the file of a stopped node.

        Unless the damage is cold, the first record of a table is chosen, because the next commands read it. If there is
        none, try again later.
        """
        node = self._nemesis.resolve_node(name)
        key = None
        if node in self._damaged:
            name = "follower"
        elif node.id in self._target.standbys() and not how.startswith("cold"):
            name = "leader"
        elif node.has_tables and node.id in (*self._target.voters(), *self._target.standbys()):
            key = self._cold_record(node) if how.startswith("cold") else self._first_record(node, queue)
        if key is None:
            self._damage(name, how, queue)
            return
        self._damaged[node] = how
        self._had_damage = True
        if not how.startswith("cold") and not self._suspect:
            self._suspect = node.id
        self._target.checkers.damaged.add(node.id)
        self._target.trace.line(node.id, f"has a damaged record ({how}): {key!r}")
        value = node.tables().get(key) or b"\0"
        changed = value[:-1] + bytes([value[-1] ^ 1])
        if how.startswith("cold"):  # each node gets another wrong body
            changed = value.replace(COLD_BODY, COLD_BODY[: -len(node.id)] + node.id.encode())
        if how == "flip":
            node.kill()
            _overwrite(node, value, changed)
            node.start()
        elif how == "cold flip":
            _overwrite(node, value, changed)
        else:
            node.alter_record(key, None if how == "hide" else changed)
        if node.replica is not None:
            node.loop.create_task(node.give_up_if_halted_alone())
        self._target.clients.call_soon(self._target.workload.work_at, node.id, queue)
        self._reached("damaged", node)

    @staticmethod
    def _cold_record(node: SimNode) -> bytes | None:
        if (info := node.view().queue(COLD)) is None or COLD_BODY not in (node.folder / DATA).read_bytes():
            return None
        bounds = keys.queue_prefix(keys.BLOCK, info.number), keys.queue_prefix(keys.BLOCK, info.number + 1)
        return next((key for key, value in node.tables().scan(*bounds) if COLD_BODY in value), None)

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

    def decide_disputes(self) -> None:
        """Play the operator who replaces the damaged node if the others are too few witnesses to overrule it."""
        self._scheduler.after(_DISPUTE_SECONDS, self.decide_disputes)
        leader = self._target.leader()
        if leader is None or leader.replica is None or not self._nemesis.has_healed or self._nemesis.pending_tasks:
            return
        status = leader.replica.status().verification
        if status.copies_in_halt or (status.last is not None and status.last.copies):
            for node in [node for node in self._damaged if node.id in self._target.members()]:
                self._nemesis.fault_counts["repair by hand"] += 1
                self._nemesis.join(node, replaces=node.id)
                self._target.checkers.extend_recovery(self._scheduler.now)

    # Events of the nodes. Those that check something raise Violation.

    def stepped(self, node: SimNode) -> None:
        if node in self._damaged:
            self._suspect_led |= node.role == "leader" and node.id == self._suspect
        elif alarm := node.alarm(after_damage=self._had_damage):
            raise Violation("no false alarm", f"{node.id}: {alarm}")
        halt = node.halt
        void_index = node.void_index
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

    def sent(self, node: SimNode, target: str, message: PeerMessage) -> None:
        """End the run if a snapshot copies damage, because the checkers allow wrong replies from only one node.

        The weather "copies" covers what follows.
        """
        if message["type"] == "snapshot_offer" and self._damaged.get(node) in ("hide", "change", "cold change"):
            self._nemesis.fault_counts["damage copied"] += 1
            self._target.trace.line("----", f"the run ends: {target} copies the damage of {node.id}")
            self._scheduler.stopped = True

    def entry_failed(self, node: SimNode, failure: EntryFailed) -> None:
        if node not in self._damaged and not isinstance(failure.error, PlantedDefect):
            raise Violation("no node ends by itself", f"{node.id}: {failure.error!r}, {failure.log_fields()}")
        self._reached("entry failed", node)

    def excuses_exit(self, node: SimNode, error: BaseException) -> bool:
        """Return whether `error` may be a result of the node's damage. If so, restart the node if it has exited."""
        if node not in self._damaged:
            return False
        self._scheduler.after(_RESTART_SECONDS, lambda: node.start() if node.name_in_use else None)
        if (damage := damage_record.damage_of(error, 0)) is not None:
            self._had_damage = True
            self._nemesis.fault_counts[f"found by {damage.cause}"] += 1
            self._reached("damage found", node)
        return True

    def before_reseed(self, node: SimNode) -> None:
        self._target.checkers.before_folder_moved(node.id, node.uuid)
        self._reached("re-seed approved", node)

    def started(self, node: SimNode) -> None:
        """Notice that the damaged folder was replaced, by a re-seed or by an operator."""
        self._seen.pop(node.id, None)
        if node in self._damaged and node.boot == 1:
            del self._damaged[node]
            self._target.checkers.damaged.discard(node.id)
            if node.id == self._suspect:
                self._repaired_at = min(self._repaired_at, self._scheduler.now)
        elif node in self._damaged:
            node.loop.create_task(node.give_up_if_halted_alone())

    def may_be_wrong(self, op: Op) -> bool:
        """Return whether the damaged replica may have made the reply. A leader also replies for lagging followers."""
        return (op.node == self._suspect or self._suspect_led) and op.invoked_at <= self._repaired_at

    def is_repaired(self, nodes: list[SimNode]) -> bool:
        """Return whether no member among the converged `nodes` is damaged. A later write may have undone the damage."""
        if not any(node in self._damaged for node in nodes):
            return True
        try:
            return len({table_digests.digest(node.tables()) for node in nodes}) == 1
        except StorageError:
            return False
