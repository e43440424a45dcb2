"""Collects what only each member knows about itself: its certificates, and the other clusters that it has met.

The leader polls all members in the background, so `raftq why` never waits for a distant standby. The other nodes poll
only the leader, from which they learn of the cluster's recoveries, that a recovery has stopped the cluster, and which
workers wait for a setting.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from time import monotonic
from typing import Final

import msgspec
from msgspec.structs import replace

from raftq.api.interfaces import Node
from raftq.api.trackers.expiring_tokens import ExpiringTokens
from raftq.api.trackers.waiting_workers import Wait, WaitingWorkers
from raftq.replication.network.wire import Recovery
from raftq.replication.replica import CommitWait, ReplicaError

PEER_CALL: Final = "member-report"
_POLL_SECONDS: Final = 3.0
#: The first request to a standby opens two connections, which takes ten round trips.
_TIMEOUT_SECONDS: Final = 5.0
#: The other clusters in a report that is older than this may be gone.
_FRESH_SECONDS: Final = 20.0


class OtherNode(msgspec.Struct, frozen=True):
    """A running node of another cluster."""

    cluster_id: str
    node: str
    #: True if the node serves no clients, because its cluster has been replaced.
    is_stopped: bool = False
    #: Set if the node's cluster has replaced this one.
    recovery: Recovery | None = None


class CertificateExpiry(msgspec.Struct, frozen=True):
    """The certificate that expires first among all that a node depends on."""

    #: Names the certificate and its file.
    description: str
    expires_ms: int


class MemberReport(msgspec.Struct, frozen=True, kw_only=True):
    """Nodes send this to each other, so later versions may add fields."""

    #: The recoveries from which the cluster descends, the oldest first.
    recoveries: Sequence[Recovery] = ()
    other_nodes: Sequence[OtherNode] = ()
    #: The recovery because of which the member serves no clients.
    stopped_by: Recovery | None = None
    certificate: CertificateExpiry | None = None
    #: The lines that the member has dropped since its stderr was last read.
    dropped_log_lines: int = 0
    #: The ids of the tokens that expire soon, and that were used on the member.
    expiring_tokens: Sequence[str] = ()
    #: True if the member's settings would let it create the cluster alone on an empty data folder.
    bootstraps_alone: bool = False
    #: See `Status.slow_commit`. This is how a new leader learns of the slow commits of the previous one.
    slow_commit: CommitWait | None = None
    #: Only from the leader: see `WaitingWorkers.summary`.
    waiting_workers: Sequence[Wait] = ()


class MemberReports:
    def __init__(self, node: Node) -> None:
        self._node = node
        #: The node sets these three before the API starts. `own` returns this node's report.
        self.own: Callable[[], MemberReport] = MemberReport
        self.on_report: Callable[[MemberReport], None] = lambda _report: None
        #: Returns member -> why this node cannot connect to it, for the members that run.
        self.handshake_failures: Callable[[], Mapping[str, str]] = dict
        #: Member -> its last report, and when that arrived.
        self._reports: dict[str, tuple[MemberReport, float]] = {}
        self._is_due = asyncio.Event()
        self.expiring_tokens = ExpiringTokens()
        self.waiting_workers = WaitingWorkers(lambda: node.replica.wall_ms())

    def full_own_report(self) -> MemberReport:
        """Return this node's report, with the fields that the API and the replica know."""
        replica = self._node.replica
        tokens = self.expiring_tokens.in_use(replica.wall_ms())
        return replace(self.own(), expiring_tokens=tokens, slow_commit=replica.status().slow_commit)

    def report_for_peer(self) -> MemberReport:
        waits = self.waiting_workers.summary() if self._node.leads() else ()
        return replace(self.full_own_report(), waiting_workers=waits)

    @property
    def recoveries(self) -> Sequence[Recovery]:
        return self.own().recoveries

    @property
    def is_leader_stopped(self) -> bool:
        """On a follower, which polls only the leader: whether a recovery has stopped the leader from serving."""
        return any(report.stopped_by is not None for report, _ in self._reports.values())

    def all(self) -> dict[str, MemberReport]:
        """Return member -> its last report."""
        now = monotonic()
        reports = {
            node: report if now - at < _FRESH_SECONDS else MemberReport(certificate=report.certificate)
            for node, (report, at) in self._reports.items()
        }
        return reports | {self._node.replica.status().node_id: self.full_own_report()}

    def poll_soon(self) -> None:
        """Poll without the usual delay, so that a node which has found its leader learns of a stop at once."""
        self._is_due.set()

    async def run(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(_POLL_SECONDS):
                    await self._is_due.wait()
            self._is_due.clear()
            await self.poll()

    async def poll(self) -> None:
        status = self._node.replica.status()
        leads = self._node.leads()
        peers = {peer.id: peer for peer in status.peers if peer.id != status.node_id}
        polled = [node for node in peers if leads or node == status.leader]
        self._reports = {node: self._reports[node] for node in polled if node in self._reports}
        await asyncio.gather(*(self._fetch(node) for node in polled if peers[node].reachable))

    async def _fetch(self, node: str) -> None:
        try:
            data = await self._node.replica.call_peer(node, PEER_CALL, b"", _TIMEOUT_SECONDS)
        except ReplicaError:
            return
        report = msgspec.msgpack.decode(data, type=MemberReport)
        self._reports[node] = report, monotonic()
        if node == self._node.replica.status().leader:
            self.waiting_workers.copy_from_leader(report.waiting_workers)
        self.on_report(report)
