"""Injects and repairs the faults of a simulated run's schedule, and plays the role of the cluster's operators.

The nemesis tracks which faults are active, and how to repair each. It uses random numbers only to choose the node for
`follower`, or for `leader` when there is none. As an operator it adds and removes nodes, and replaces a machine that
lost its data.
"""

from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol

from raftq.chaos.simulation.disk import FREE_BYTES
from raftq.chaos.simulation.event_loop import Scheduler
from raftq.chaos.simulation.faults import SETTLE_SECONDS, Fault
from raftq.chaos.simulation.network import MessageFaultRates, Network
from raftq.chaos.simulation.node import CrashTrigger, SimNode
from raftq.chaos.simulation.trace import Trace
from raftq.queues.commands import VERSION_MAX
from raftq.replication.disk_space import min_free_bytes
from raftq.replication.raft_replica import RaftReplica
from raftq.replication.replica import Status

#: An operator's request, as a function that is called with the leader's replica.
Request = Callable[[RaftReplica[Any]], Coroutine[Any, Any, Any]]

#: Time that an operator waits before retrying a request.
_OPERATOR_SECONDS: Final = 0.4
#: Interval at which a simulated operator polls whether the cluster has excluded a node that lost data.
_EXCLUDED_WITHIN_SECONDS: Final = 2.0
#: Maximum number of times that a simulated operator polls whether the cluster has excluded a node that lost data.
_FENCE_POLLS: Final = 5
_VOTERS_MIN: Final = 3
#: Time that a node needs to detect that its wall clock is wrong.
_CLOCK_KNOWN_SECONDS: Final = 2.0
_FOREVER: Final = float("inf")


class NemesisTarget(Protocol):
    """The interface of the simulation that the nemesis uses."""

    scheduler: Scheduler
    network: Network
    trace: Trace
    folder: Path
    nodes: dict[str, SimNode]

    def leader(self) -> SimNode | None:
        """Return the running leader with the highest term, or None."""
        ...

    def members(self) -> list[str]:
        """Return the names of the members in the newest configuration that a leader has applied."""
        ...

    def voters(self) -> list[str]:
        """Return the names of the members that are voters."""
        ...

    def standbys(self) -> list[str]:
        """Return the names of the members that are standbys."""
        ...

    def is_member(self, name: str, uuid: str) -> bool:
        """Return whether the node `name`, with the data folder `uuid`, is a member."""
        ...

    def read_for(self, seconds: float) -> None:
        """Make the clients send reads continuously for `seconds`."""
        ...


class Nemesis:
    def __init__(self, target: NemesisTarget) -> None:
        self._target = target
        self._scheduler = target.scheduler
        self._network = target.network
        self._rng = target.scheduler.rng_for("nemesis")
        self.fault_counts: Counter[str] = Counter()
        #: Kind of fault -> the function that injects it, for the faults that other modules implement.
        self.injectors: dict[str, Callable[..., None]] = {}
        self.has_healed = False
        self._active_losses: list[MessageFaultRates] = []
        #: Number of each active fault -> the callback that repairs it.
        self._repairs: dict[int, Callable[[], None]] = {}
        self._number = 0
        #: Descriptions of the pending operator tasks, which are retried until they succeed. Used as an ordered set.
        self._operator_tasks: dict[str, None] = {}

    @property
    def pending_tasks(self) -> str | None:
        return ", ".join(self._operator_tasks) or None

    @property
    def leaving(self) -> list[str]:
        """Return the members that operators are currently removing."""
        return [task.removeprefix("remove ") for task in self._operator_tasks if task.startswith("remove ")]

    def plan(self, faults: list[Fault]) -> None:
        for fault in faults:
            self._scheduler.at(fault.at, self.inject, fault)

    def inject(self, fault: Fault) -> None:
        if self.has_healed:
            return
        self._target.trace.line("----", str(fault).strip())
        self.fault_counts[fault.kind] += 1
        (self.injectors.get(fault.kind) or getattr(self, f"_{fault.kind}"))(**fault.arguments)

    def inject_persistent(self, fault: Fault) -> None:
        """Inject a fault that persists until the next call of `heal`."""
        self.has_healed = False
        self.inject(fault)
        self.has_healed = True

    def heal(self, dead: Sequence[SimNode] = ()) -> None:
        """Repair all faults, and start every node except those in `dead`. No further scheduled faults are injected."""
        self.has_healed = True
        self._repair_all(dead)

    def _repair_all(self, dead: Sequence[SimNode] = ()) -> None:
        repairs = self._repairs
        self._repairs = {}
        for repair in repairs.values():
            repair()
        for node in self._target.nodes.values():
            node.crash_trigger = None
            node.device.failure = None
            node.device.hang = 0.0
            node.resume()
            if node.name_in_use and node not in dead:
                node.start()
        for node in dead:
            node.kill(power=True)

    def later(self, seconds: float, call: Callable[..., object], *arguments: Any) -> None:
        """Run `call` after `seconds`, unless `heal` has ended all faults by then."""
        self._scheduler.after(seconds, lambda: self.has_healed or call(*arguments))

    def _repair_after(self, lasts: float, repair: Callable[[], None]) -> None:
        self._number += 1
        number = self._number
        self._repairs[number] = repair
        self._scheduler.after(lasts, self._repair, number)

    def _repair(self, number: int) -> None:
        repair = self._repairs.pop(number, None)
        if repair is not None:
            repair()

    def resolve_node(self, which: str) -> SimNode:
        nodes = self._target.nodes
        leader = self._target.leader()
        if which == "leader" and leader is not None:
            return leader
        if which == "standby" and (standbys := self._target.standbys()):
            return nodes[self._rng.choice(standbys)]
        if which in nodes and nodes[which].name_in_use:
            return nodes[which]
        others = [node for name in self._target.members() if (node := nodes[name]) is not leader]
        return self._rng.choice(others or list(nodes.values()))

    # Process faults

    def _crash(self, node: str, down: float, power: bool) -> None:
        machine = self.resolve_node(node)
        machine.kill(power=power)
        self._repair_after(down, machine.start)

    def _crash_at(self, node: str, point: Any, count: int, down: float, power: bool, again: float) -> None:
        """Crash a node when it reaches `point` for the `count`th time.

        If `again` is not 0, cut its power that many seconds after it restarts.
        """
        machine = self.resolve_node(node)

        def struck() -> None:
            self._scheduler.after(down, machine.start)
            if again:
                self.later(down + again, self._crash, machine.id, down, True)

        machine.crash_trigger = CrashTrigger(point, count, power, struck)

    def _crash_many(self, nodes: list[str], down: float, apart: float) -> None:
        for name in nodes:
            machine = self.resolve_node(name)
            machine.kill(power=True)
            self._repair_after(down + apart * self._rng.random(), machine.start)

    def _restart(self, node: str, down: float) -> None:
        machine = self.resolve_node(node)
        machine.stop()
        self._repair_after(down + 1.0, lambda: self._force_restart(machine))

    def _pause(self, node: str, lasts: float) -> None:
        machine = self.resolve_node(node)
        machine.pause()
        self._repair_after(lasts, machine.resume)

    def _busy(self, node: str, lasts: float, seconds: float) -> None:
        """Let some callbacks block the node's event loop for up to `seconds`, while its disk writes continue."""
        machine = self.resolve_node(node)
        if machine.up:
            loop = machine.loop
            loop.busy_seconds = seconds
            self._repair_after(lasts, lambda: setattr(loop, "busy_seconds", 0.0))

    # Network faults

    def _cut(self, source: str, target: str, lasts: float, keep: bool) -> None:
        self._cut_links([(self.resolve_node(source).address, self.resolve_node(target).address)], lasts, keep)

    def _isolate(self, node: str, lasts: float, keep: bool, way: str) -> None:
        own = self.resolve_node(node).address
        others = [other.address for other in self._target.nodes.values() if other.address != own]
        into = [(other, own) for other in others] if way in ("in", "both") else []
        out = [(own, other) for other in others] if way in ("out", "both") else []
        self._cut_links(into + out, lasts, keep)

    def _partition(self, side: list[str], lasts: float, keep: bool) -> None:
        ours = [node.address for name, node in self._target.nodes.items() if name in side]
        theirs = [node.address for name, node in self._target.nodes.items() if name not in side]
        directions = [
            way for ours_address in ours for other in theirs for way in ((ours_address, other), (other, ours_address))
        ]
        self._cut_links(directions, lasts, keep)

    def _cut_links(self, directions: list[tuple[str, str]], lasts: float, keep: bool) -> None:
        for source, target in directions:
            if source != target:
                self._network.cut(source, target, keep=keep)
                self._repair_after(lasts, lambda source=source, target=target: self._network.restore(source, target))  # type: ignore[misc]

    def _reset(self, node: str, other: str) -> None:
        self._network.reset(self.resolve_node(node).address, self.resolve_node(other).address)

    def _slow_link(self, source: str, target: str, lasts: float, factor: float) -> None:
        link = self._network.link(self.resolve_node(source).address, self.resolve_node(target).address)
        link.slow = factor
        self._repair_after(lasts, lambda: setattr(link, "slow", 1.0))

    def _slow_network(self, lasts: float, factor: float) -> None:
        self._network.slow = factor
        self._repair_after(lasts, lambda: setattr(self._network, "slow", 1.0))

    def _full_links(self, bytes_per_second: float) -> None:
        network = self._network
        before = self._network.bytes_per_second
        network.bytes_per_second = bytes_per_second
        self._repair_after(_FOREVER, lambda: setattr(network, "bytes_per_second", before))

    def _late_answers(self, node: str, late: float, lasts: float) -> None:
        """Delay the messages to a node, usually the leader, and then cut its outgoing links.

        The other nodes then elect a new leader while their older responses are still on the way. So the node may learn
        that it won an election when another node already leads.
        """
        machine = self.resolve_node(node)
        links = [
            self._network.link(other.address, machine.address)
            for other in self._target.nodes.values()
            if other is not machine
        ]
        for link in links:
            link.late = late
            self._repair_after(lasts, lambda link=link: setattr(link, "late", 0.0))  # type: ignore[misc]
        self.later(2 * late, self._isolate, machine.id, lasts - 2 * late, True, "out")
        self.later(2 * late, self._target.read_for, lasts - 2 * late)

    def _lossy(self, lasts: float, **chances: float) -> None:
        loss = MessageFaultRates(**chances)
        self._active_losses.append(loss)
        self._repair_after(lasts, lambda: self._update_losses(loss))
        self._update_losses(None)

    def _update_losses(self, ended: MessageFaultRates | None) -> None:
        """Remove the `ended` loss rates, and give the network the highest rates among the `lossy` faults that are still
        active.
        """
        self._active_losses = [loss for loss in self._active_losses if loss is not ended]
        last = [MessageFaultRates(), *self._active_losses]
        self._network.chances = MessageFaultRates(
            lost=max(loss.lost for loss in last),
            repeated=max(loss.repeated for loss in last),
            overtaken=max(loss.overtaken for loss in last),
        )

    # Disk and clock faults

    def _slow_disk(self, node: str, lasts: float, factor: float) -> None:
        device = self.resolve_node(node).device
        device.slow = factor
        self._repair_after(lasts, lambda: setattr(device, "slow", 1.0))

    def _slow_disks(self, seconds: float) -> None:
        """Make every sync of every node take `seconds`, and restart the leader."""
        for node in self._target.nodes.values():
            for limit in ("seconds_min", "seconds_max"):
                self._repair_after(_FOREVER, partial(setattr, node.device, limit, getattr(node.device, limit)))
                setattr(node.device, limit, seconds)
        self._crash("leader", seconds, power=False)

    def _hang_disk(self, node: str, seconds: float) -> None:
        self.resolve_node(node).device.hang = seconds

    def _fail_disk(self, node: str, failure: Any, down: float) -> None:
        """Make the node's next disk commit fail. The node exits, and restarts when the disk is repaired."""
        machine = self.resolve_node(node)
        machine.device.failure = failure
        self._repair_after(down, lambda: self._repair_disk(machine))

    @staticmethod
    def _repair_disk(node: SimNode) -> None:
        node.device.failure = None
        node.start()

    def _full_disk(self, node: str, lasts: float) -> None:
        device = self.resolve_node(node).device
        device.free_bytes = 0
        self._repair_after(lasts, lambda: setattr(device, "free_bytes", FREE_BYTES))

    def _fill_disk(self, node: str, lasts: float, room: int) -> None:
        """Fill the node's disk so that the log can grow by only `room` bytes before free space drops below the required
        minimum.

        Space becomes free again when a checkpoint lets the node delete old log segments.
        """
        machine = self.resolve_node(node)
        if machine.up and machine.replica is not None:
            log_bytes = machine.replica.environment.log.used_bytes
            machine.device.free_bytes = min_free_bytes(1) + log_bytes + room
            self._repair_after(lasts, lambda: setattr(machine.device, "free_bytes", FREE_BYTES))

    def _step_clock(self, node: str, seconds: float, lasts: float) -> None:
        machine = self.resolve_node(node)
        machine.clock.step(seconds)
        self._repair_after(lasts, lambda: machine.clock.set_wall(machine.true_wall_time()))

    def _wrong_clocks(self, seconds: float) -> None:
        """Set the wall clocks of a minority wrong, and replace the leader once those nodes have detected it."""
        voters = self._target.voters()
        leader = self._target.leader()
        lacks_spare = self.spare() is None
        if lacks_spare:  # Remove a follower, so that its machine becomes the spare that replaces the leader.
            self._shrink("follower")
        followers = sorted(name for name in voters if leader is None or name != leader.id)
        wrong = (len(voters) - 1 - lacks_spare) // 2
        for machine in [
            self._target.nodes[name] for name in followers[len(followers) - wrong :]
        ]:  # The last names, because a leader picks the last name among equally up-to-date successors.
            machine.clock.step(seconds)
            self._repair_after(_FOREVER, lambda machine=machine: machine.clock.set_wall(machine.true_wall_time()))  # type: ignore[misc]
        self._replace_leader_after(_CLOCK_KNOWN_SECONDS)

    def _replace_leader_after(self, seconds: float) -> None:
        def replace() -> None:
            if self.spare() is None or self.pending_tasks:
                self._replace_leader_after(0.2)
            else:
                self._swap("leader")

        self._repair_after(_FOREVER, self._scheduler.after(seconds, replace).cancel)

    def _clocks_ahead(self, seconds: float, lasts: float, apart: float) -> None:
        for index, machine in enumerate(self._target.nodes.values()):
            machine.clock.step(seconds)
            self._repair_after(
                lasts + apart * index,
                lambda machine=machine: machine.clock.set_wall(machine.true_wall_time()),  # type: ignore[misc]
            )

    def _drift_clock(self, node: str, rate: float, lasts: float) -> None:
        machine = self.resolve_node(node)
        machine.clock.drift(rate)
        self._repair_after(lasts, lambda: machine.clock.drift(1.0))

    # Operator actions

    def _transfer(self, targets: list[str | None], apart: float) -> None:
        """Transfer leadership several times, so that a node may become leader again before its earlier messages have
        arrived.
        """
        for index, target in enumerate(targets):
            self.later(apart * index, self._transfer_now, target)

    def _transfer_now(self, target: str | None) -> None:
        leader = self._target.leader()
        if leader is not None:
            leader.send_admin_request(
                lambda replica: replica.transfer(target), self._result_tracer(f"transfer to {target}")
            )

    def _digest(self, count: int, apart: float, silent: float) -> None:
        """Ask the leader `count` times for a digest (hash) of the state machine's tables, while clients read.

        For `silent` seconds no message reaches the leader, so the digest commands pile up and then commit all at once.
        The leader's disk is slowed down too, and each digest needs a disk commit.
        """
        if silent and (leader := self._target.leader()) is not None:
            self._isolate(leader.id, silent, keep=True, way="in")
            self._slow_disk(leader.id, count * apart + silent + 0.3, 10.0)
        for index in range(count):
            self.later(apart * index, self._digest_now)
        self._target.read_for(count * apart + silent + 0.3)

    def _digest_now(self) -> None:
        leader = self._target.leader()
        if leader is not None:
            leader.send_admin_request(lambda replica: replica.digest(), self._result_tracer("digest"))

    def _backup(self, node: str) -> None:
        machine = self.resolve_node(node)
        self._number += 1
        path = self._target.folder / f"backup-{self._number}"
        machine.send_admin_request(lambda replica: replica.backup(path), self._result_tracer(f"backup of {machine.id}"))

    def _inspect(self, node: str) -> None:
        """Read a node's status and its list of queues, as an operator would."""
        self.resolve_node(node).send_admin_request(_read_status, self._result_tracer("status"))

    def _result_tracer(self, task: str) -> Callable[[Any], None]:
        def trace_result(result: Any) -> None:
            self._target.trace.line("----", f"{task}: {result!r}")

        return trace_result

    def _upgrade(self, apart: float) -> None:
        """Do a rolling upgrade: restart the nodes one after another, with the newest rules of the state machine."""
        for index, node in enumerate(self._target.nodes.values()):
            self.later(apart * index, self._upgrade_one, node)

    def _upgrade_one(self, node: SimNode) -> None:
        node.stop()
        node.version = VERSION_MAX
        if node.name_in_use:
            self._repair_after(1.5, lambda: self._force_restart(node))

    @staticmethod
    def _force_restart(node: SimNode) -> None:
        """Restart the node, and kill it first if it has not stopped yet."""
        node.kill()
        node.start()

    def _crowd(self, changes: list[str], node: str, after: float, lasts: float) -> None:
        """Let several operators act at once.

        If `lasts` is not 0, isolate the leader while its changes are in progress.
        """
        for change in changes:
            if change == "grow":
                self._grow(alone=False)
            elif change == "shrink":
                self._shrink(node, alone=False)
            elif change == "swap":
                self._swap(node, alone=False)
            else:
                self._transfer_now(None)
        if lasts:
            self.later(after, self._isolate, "leader", lasts, False, "both")

    def _grow(self, *, alone: bool = True) -> None:
        spare = self.spare()
        if spare is not None and not (alone and self.pending_tasks):
            self.join(spare, replaces=None)

    def _shrink(self, node: str, *, alone: bool = True) -> None:
        machine = self.resolve_node(node)
        # A learner may have joined to replace a voter, so counting all members would count that seat twice.
        voters = self._target.voters()
        if (
            len(voters) - len(self.leaving) > _VOTERS_MIN
            and machine.id in voters
            and not (alone and self.pending_tasks)
        ):
            self.remove(machine)

    def remove(self, machine: SimNode) -> None:
        """Remove a member, and switch its machine off."""
        # The machine may already have been wiped, and be waiting to be added again under the same name. Its data
        # folder's uuid then differs from the member's. Use "" in that case, so that `_retire` does not switch it off.
        uuid = machine.uuid if self._target.is_member(machine.id, machine.uuid) else ""
        self._start_operator_task(
            f"remove {machine.id}",
            lambda replica: replica.remove(machine.id),
            lambda: machine.id not in self._target.members(),
            lambda: self._scheduler.after(3 * self._rng.random(), self._retire, machine, uuid),
        )

    def _swap(self, node: str, *, alone: bool = True) -> None:
        """Replace a healthy node, often the leader, with a spare machine."""
        machine = self.resolve_node(node)
        spare = self.spare()
        if spare is not None and not (alone and self.pending_tasks) and machine.id in self._target.members():
            self.join(spare, replaces=machine.id)
            self._scheduler.after(4.0, self._retire, machine, machine.uuid)

    def spare(self) -> SimNode | None:
        """Return an unused machine, or None.

        A machine that was switched off may still be a member until it is replaced, so its name cannot be reused yet.
        """
        members = self._target.members()
        nodes = self._target.nodes.values()
        return next((node for node in nodes if not node.name_in_use and node.id not in members), None)

    def _retire(self, node: SimNode, uuid: str) -> None:
        """Switch off a machine that is no longer a member.

        Do nothing if its data folder is no longer the one with `uuid`, because the machine is then joining again.
        """
        if node.id not in self._target.members() and node.uuid == uuid:
            node.kill()
            node.name_in_use = False

    def join(self, node: SimNode, replaces: str | None, *, standby: bool = False) -> None:
        """Wipe the machine, and add it to the cluster under its name, optionally replacing the member `replaces`."""
        self.start_empty(node)
        self._start_operator_task(
            f"add {node.id} replacing {replaces}",
            lambda replica: (replica.add_standby if standby else replica.add)(
                node.id, node.address, replaces=self._name_if_member(replaces)
            ),
            lambda: self._target.is_member(node.id, node.uuid),
            lambda: None,
        )

    @staticmethod
    def start_empty(node: SimNode) -> None:
        node.kill()
        node.wipe()
        node.exclusion = None
        node.join = True
        node.name_in_use = True
        node.version = VERSION_MAX
        node.start()

    def wipe_once_replaced(self, node: SimNode, uuid: str) -> None:
        """Start the node with an empty folder when its replacement is committed, which may be at any time, or never."""
        if node.uuid != uuid or not node.name_in_use:
            return
        leader = self._target.leader()
        member = leader and leader.applied_configuration[1].members.get(node.id)
        if member and member.void == uuid:
            self.fault_counts["standby renewed" if member.standby else "voter renewed"] += 1
            self.start_empty(node)
        else:
            self._scheduler.after(_OPERATOR_SECONDS, self.wipe_once_replaced, node, uuid)

    def _name_if_member(self, name: str | None) -> str | None:
        """Return `name` if that node is still a member, and None otherwise."""
        return name if name in self._target.members() else None

    def _start_operator_task(
        self, task: str, call: Request, done: Callable[[], bool], then: Callable[[], object]
    ) -> None:
        """Send an operator's request to the current leader, and retry until it succeeds or `done` returns true.

        Then call `then`.
        """
        self._operator_tasks[task] = None
        self._attempt(task, call, done, then)

    def _attempt(self, task: str, call: Request, done: Callable[[], bool], then: Callable[[], object]) -> None:
        if task not in self._operator_tasks:
            return
        if done():
            del self._operator_tasks[task]
            then()
            return
        if (leader := self._target.leader()) is not None:
            leader.send_admin_request(call, partial(self._on_operator_result, task, then))
        self._scheduler.after(_OPERATOR_SECONDS, self._attempt, task, call, done, then)

    def _on_operator_result(self, task: str, then: Callable[[], object], result: Any) -> None:
        self._result_tracer(task)(result)
        if isinstance(result, int) and task in self._operator_tasks:
            del self._operator_tasks[task]
            then()

    # Faults that destroy data

    def _wipe(self, node: str) -> None:
        """Wipe the node's data folder.

        The cluster must exclude the node, and an operator then adds it again under the same name.
        """
        self._repair_all()
        self._scheduler.after(SETTLE_SECONDS, self._destroy_data, node, SimNode.wipe)

    def _old_copy(self, node: str, age: float) -> None:
        """Replace the node's data folder with a copy that is `age` seconds old."""
        self._repair_all()
        machine = self.resolve_node(node)
        self._number += 1
        copy = self._target.folder / f"copy-{self._number}"
        self._scheduler.after(SETTLE_SECONDS - age, self._copy, machine, copy, int(3 * age / SETTLE_SECONDS))
        self._scheduler.after(
            SETTLE_SECONDS, self._destroy_data, machine.id, lambda ruined: copy.exists() and ruined.restore_folder(copy)
        )

    def _copy(self, node: SimNode, copy: Path, starts: int) -> None:
        """Copy the node's data folder, and then restart the node `starts` times.

        The folder counts the node's starts, and peers remember that count. After these restarts, a node started from
        the copy reports a count that the peers have already seen, or a lower one.
        """
        if node.up and (node.folder / "data.mdb").exists():
            node.copy_folder(copy)
            for index in range(starts):
                self._scheduler.after(0.1 + 0.3 * index, self._force_restart, node)

    def _destroy_data(self, name: str, destroy: Callable[[SimNode], object]) -> None:
        node = self.resolve_node(name)
        if self._is_cluster_healthy() and node.up:
            self.fault_counts["data lost"] += 1
            node.kill(power=True)
            destroy(node)
            self._scheduler.after(0.2, node.start)
            self._scheduler.after(_EXCLUDED_WITHIN_SECONDS, self._replace, node, _FENCE_POLLS)

    def _replace(self, node: SimNode, polls: int) -> None:
        """Add a node again as a new member if it was wiped or the cluster has excluded it. Otherwise check again later,
        up to `polls` times in all, since the node may not have reached a leader yet.

        A node that was restored from an old copy may continue if the copy lacks nothing.
        """
        if node.exclusion is not None or not self._target.is_member(node.id, node.uuid):
            self.join(node, replaces=node.id)
        elif polls > 1:
            self._scheduler.after(_EXCLUDED_WITHIN_SECONDS, self._replace, node, polls - 1)

    def _exchange(self, node: str) -> None:
        """Lose a machine permanently, and replace it with a spare."""
        self._repair_all()
        self._scheduler.after(SETTLE_SECONDS, self._exchange_now, node)

    def _exchange_now(self, name: str) -> None:
        node = self.resolve_node(name)
        spare = self.spare()
        if self._is_cluster_healthy() and spare is not None:
            self.fault_counts["data lost"] += 1
            node.kill(power=True)
            node.name_in_use = False
            self._scheduler.after(1.0, self.join, spare, node.id)

    def _is_cluster_healthy(self) -> bool:
        """Return whether the cluster can tolerate losing a node's data: all members are up, there is a leader, no
        operator task is pending, and there are at least three voters.

        Three members are not enough: one may still be a learner, and losing one of two voters loses the quorum.
        """
        members = [self._target.nodes[name] for name in self._target.members()]
        settled = self._target.leader() is not None and self.pending_tasks is None
        return settled and len(self._target.voters()) > 2 and all(node.up and node.halt is None for node in members)


async def _read_status(replica: RaftReplica[Any]) -> tuple[Status, int]:
    return replica.status(), len(replica.stale().queues("default")[0])
