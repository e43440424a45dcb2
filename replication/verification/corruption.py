"""Handles a wrong checksum that a scan has found: a digest, a snapshot, a backup, or a listing for monitoring.

No command needs that record yet, and every read verifies it again. So a voter does not give up its vote at once. It
sends no snapshot or backup, tells the other members, and stops only when a re-seed is possible.

Invariant: a scan never takes away the majority. Of two voters that find corruption, neither stops, because each needs
an intact digest from the other. Nothing is stored: after a restart, the next scan finds the corruption again.
"""

from collections.abc import Callable

import msgspec
import structlog

from raftq.replication.extended_raft import ExtendedRaft
from raftq.replication.halts.halt_state import Halts
from raftq.replication.members.members import Members
from raftq.replication.peer_messages import Connected, CorruptionReport, Disconnected
from raftq.replication.registry import Registry
from raftq.replication.verification_results import AGREEING_VOTERS_MIN, Verification
from raftq.storage.errors import EnvironmentDamaged

_log = structlog.get_logger("raftq.replica")


class Finding(msgspec.Struct, frozen=True):
    #: The log index of the tables in the last scan that failed, and the cluster time of the first.
    index: int
    since_ms: int
    #: Why the member's own machine rules out a re-seed, or "".
    obstacle: str = ""


class Corruption:
    def __init__(
        self,
        raft: ExtendedRaft,
        members: Members,
        halts: Halts,
        wall_ms: Callable[[], int],
        fail: Callable[[BaseException], None],
    ) -> None:
        self._raft = raft
        self._members = members
        self._halts = halts
        self._wall_ms = wall_ms
        self._fail = fail
        #: What this node has found, or None.
        self.error: EnvironmentDamaged | None = None
        #: The members that keep running with corrupt data, including this node.
        self.findings: dict[str, Finding] = {}
        #: Returns this node's `Finding.obstacle`.
        self.find_obstacle: Callable[[], str] = str

    def register(self, registry: Registry) -> None:
        registry.in_cycle(self._on_report, CorruptionReport)
        registry.in_cycle(lambda node, _message: self._report_to([node]), Connected)
        registry.in_cycle(self._on_disconnected, Disconnected)

    def on_scan_failed(self, error: BaseException, index: int) -> None:
        """Called when a scan of the tables at `index` has raised `error`."""
        raft = self._raft
        if not isinstance(error, EnvironmentDamaged) or not raft.others or not raft.is_voter:
            self._fail(error)
            return
        if self.error is None:
            _log.error(f"the data is damaged, and this node keeps voting until it can be repaired: {error}")
        self.error = error
        self._record(raft.id, index, self.obstacles().get(raft.id, ""))
        self._report_to(raft.others)

    def on_digest(self, node: str, index: int) -> None:
        """Called when `node` has read all its data without an error. The corrupt record may have been deleted."""
        if node in self.findings and self.findings[node].index <= index:
            del self.findings[node]
            if node == self._raft.id:
                self.error = None

    def on_snapshot_installed(self) -> None:
        self.error = None
        self.findings.pop(self._raft.id, None)

    def obstacles(self) -> dict[str, str]:
        return {node: finding.obstacle for node, finding in self.findings.items() if finding.obstacle}

    def has_failed(self, node: str, index: int) -> bool:
        """Return whether no digest at `index` is to be expected from `node`."""
        return node in self.findings and self.findings[node].index >= index

    def needs_verification(self, last: Verification | None) -> bool:
        """Return whether a member has found corruption since the `last` verification, and so waits for another."""
        return any(last is None or finding.index > last.index for finding in self.findings.values())

    def act(self, last: Verification | None) -> None:
        """Stop this node if it is corrupt and can be re-seeded. Until then, let another voter send the snapshots."""
        raft = self._raft
        if self.error is None:
            return
        own = self.findings[raft.id]
        obstacle = self.find_obstacle()
        if obstacle != own.obstacle:
            if not own.obstacle:
                _log.error(f"this damaged node keeps voting, because it cannot copy the data again: {obstacle}")
            self._record(raft.id, own.index, obstacle)
            self._report_to(raft.others)
        if not raft.is_voter or (not obstacle and last is not None and self._are_others_intact(last)):
            self._fail(self.error)
        elif raft.snapshot_candidates() and not raft.transferring and (successor := self._successor()):
            raft.transfer(successor)

    def _are_others_intact(self, last: Verification) -> bool:
        raft = self._raft
        halted = {halt.node for halt in self._halts.members()}
        others = [node for node in raft.others if node not in raft.standbys]
        return (
            last.index >= self.findings[raft.id].index
            and len(others) >= AGREEING_VOTERS_MIN
            and all(
                node in raft.voters
                and last.nodes.get(node) == "equal"
                and self._members.failure_detector.reachable(node)
                and node not in halted
                and node not in self.findings
                for node in others
            )
        )

    def _successor(self) -> str | None:
        """Return an intact voter that would not hand the leadership back, as one that has halted earlier would."""
        raft = self._raft
        halted_at = {halt.node: halt.index for halt in self._halts.members()}
        lagging = raft.snapshot_candidates()
        intact = (node for node in raft.active_nodes() if node not in self.findings and node not in lagging)
        able = (node for node in intact if raft.can_succeed(node))
        return next((node for node in able if halted_at.get(node) == halted_at.get(raft.id)), None)

    def _record(self, node: str, index: int, obstacle: str) -> None:
        known = self.findings.get(node, Finding(index, self._wall_ms()))
        self.findings[node] = Finding(max(index, known.index), known.since_ms, obstacle)

    def _report_to(self, nodes: list[str]) -> None:
        if self.error is not None:
            own = self.findings[self._raft.id]
            self._members.peers.send(nodes, {"type": "corrupt", "index": own.index, "obstacle": own.obstacle})

    def _on_report(self, node: str, message: CorruptionReport) -> None:
        if node in self._raft.configuration.members:
            self._record(node, message["index"], message.get("obstacle", ""))

    def _on_disconnected(self, node: str, _message: Disconnected) -> None:
        self.findings.pop(node, None)
