"""Checks that the automatic actions of a cluster do no harm. Each method may raise Violation.

1. A scan for corruption never takes away the majority, and a node that has found corruption sends no snapshot.
2. A node gives up data with valid checksums only if it has two other voters.
3. A halt fails no job of another queue.
4. A halt waits for a person only for a true reason, and a MemoryError leads to no automatic void.

`operator` checks that the advice of `raftq why` works.
"""

import traceback
from typing import Final

from raftq.chaos.simulation.containment_operator import ContainmentTarget
from raftq.chaos.simulation.history import Violation
from raftq.chaos.simulation.node import SimNode
from raftq.chaos.simulation.pairs.bystander import LEASE_MS
from raftq.replication.peer_messages import PeerMessage
from raftq.storage import damage_record
from raftq.storage.errors import EnvironmentDamaged, TablesDiffer

#: The functions in whose call a digest or a snapshot reads all tables.
_SCANS: Final = {"_hash_in_steps", "_create"}


def has_stopped_as_damaged(node: SimNode) -> bool:
    return damage_record.read(node.folder) is not None


class PairChecks:
    def __init__(self, target: ContainmentTarget) -> None:
        self._target = target
        self._serving_seconds = 0.0
        self._sampled_at = 0.0
        self._is_serving = False
        #: Uuid of a folder -> for each of its starts, the commit index and the terms of the entries after it.
        self._logs_at_start: dict[str, list[tuple[int, dict[int, int | None]]]] = {}
        #: Node -> the voters that it knew at its last step.
        self._voters: dict[str, tuple[str, ...]] = {}

    def serving_seconds(self) -> float:
        """Return for how long there has been a leader that was not halted."""
        return self._serving_seconds + self._is_serving * (self._target.scheduler.now - self._sampled_at)

    def lease_lost(self, serving_seconds: float) -> None:
        if serving_seconds < LEASE_MS / 1000:
            details = f"a lease of {LEASE_MS} ms ended after only {serving_seconds:.3f} s with a serving leader"
            raise Violation("a halt fails no other job", details)

    def started(self, node: SimNode) -> None:
        tail = {index: node.term_at(index) for index in range(node.commit_index + 1, node.last_index + 1)}
        self._logs_at_start.setdefault(node.uuid, []).append((node.commit_index, tail))

    def stepped(self, node: SimNode) -> None:
        self._serving_seconds = self.serving_seconds()
        self._sampled_at = self._target.scheduler.now
        running = (each for each in self._target.nodes.values() if each.replica is not None)
        self._is_serving = any(each.role == "leader" and each.halt is None for each in running)
        self._voters[node.id] = node.voters()
        if (halt := node.halt) is not None and halt.maybe_applied:
            term = self._target.checkers.history.log[halt.index].term
            starts = self._logs_at_start[node.uuid]
            if not any(halt.index <= commit or tail.get(halt.index) == term for commit, tail in starts):
                details = f"{node.id} claims a doubt about entry {halt.index}, which it got after its last start"
                raise Violation("no halt waits for a false doubt", details)

    def sent(self, node: SimNode, target: str, message: PeerMessage) -> None:
        if message["type"] == "snapshot_offer" and node.has_found_corruption:
            raise Violation("a corrupt node sends no snapshot", f"{node.id} offers {target} a snapshot")

    def ended(self, node: SimNode, error: BaseException) -> None:
        voters = self._voters.get(node.id, ())
        others = [voter for voter in voters if voter != node.id]
        if isinstance(error, TablesDiffer):
            if len(others) < 2:
                raise Violation("two voters overrule a node", f"{node.id} gives up its data, outvoted only by {others}")
        elif isinstance(error, EnvironmentDamaged) and node.id in voters:
            is_from_scan = any(frame.f_code.co_name in _SCANS for frame, _ in traceback.walk_tb(error.__traceback__))
            left = [voter for voter in others if not has_stopped_as_damaged(self._target.nodes[voter])]
            if is_from_scan and 2 * len(left) <= len(voters) and len(self._target.members()) > 1:
                details = f"{node.id} stops over a record that only a scan has read, which leaves {left} of {voters}"
                raise Violation("a scan keeps the majority", details)

    def void_appended(self, leader: SimNode, *, is_requested: bool) -> None:
        if is_requested or leader.halt is None or leader.replica is None:
            return
        for halt in leader.replica.status().halts:
            if (halt.index, halt.error) == (leader.halt.index, "MemoryError"):
                raise Violation("a lack of memory voids nothing", f"{leader.id} voids entry {halt.index}")
