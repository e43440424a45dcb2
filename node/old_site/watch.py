"""Notices in peer handshakes that a recovered cluster and its old site both run, and stops the old site if asked to.

The old nodes keep dialing the recovered node, because it is still one of their members. The recovered cluster refuses
them, and adds its `Recovery` to the refusal. So both sides learn of each other.

An old node that cannot reach the recovered node learns of the stop from the reports of its own members.

Invariant: a node stops serving only for a refusal or a report that the cluster secret authenticates. It keeps its data
and its place in Raft, so an operator can undo the stop, and a node that serves again can use a stopped leader.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import structlog
from msgspec.structs import replace

from raftq.api.trackers.member_reports import MemberReport, OtherNode
from raftq.node.old_site import records
from raftq.replication.network.peers import Peers
from raftq.replication.network.wire import Hello, Recovery, Refusal
from raftq.replication.raft.journal import FIRST_INDEX

#: A node of another cluster counts as running for this long after its last handshake. It redials every 2 seconds.
SEEN_SECONDS: Final = 15.0
#: Without a cluster secret, anyone can send a handshake.
_OTHER_NODES_MAX: Final = 32
_STEP_SECONDS: Final = 1.0

_log = structlog.get_logger("raftq.node")


class OldSiteWatch:
    def __init__(
        self,
        folder: Path,
        cluster_id: str,
        *,
        has_secret: bool,
        on_stopped: Callable[[bool], None],
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        """`on_stopped` is called with True when this node must stop serving clients, and with False when it may serve
        again.
        """
        self._folder = folder
        self._cluster_id = cluster_id
        self._has_secret = has_secret
        self._on_stopped = on_stopped
        self._monotonic = monotonic
        self.recoveries = records.read_recoveries(folder, cluster_id)
        #: The recovery because of which this node serves no clients.
        self.stopped_by: Recovery | None = None
        #: (cluster id, node id) -> the node, and when it was last seen.
        self._seen: dict[tuple[str, str], tuple[OtherNode, float]] = {}
        for item in self.recoveries[-1:]:
            point = datetime.fromtimestamp(item.point_ms / 1000, UTC).isoformat(" ", "milliseconds")
            _log.info("this cluster was recovered", old_cluster=item.old_cluster_id, recovery_point=point)
        if (recovery := records.read_replaced(folder, cluster_id)) is not None:
            self._stop(recovery)

    def other_nodes(self) -> list[OtherNode]:
        """Return the nodes of other clusters that this node has met recently."""
        oldest = self._monotonic() - SEEN_SECONDS
        self._seen = {key: seen for key, seen in self._seen.items() if seen[1] > oldest}
        return [node for node, _ in self._seen.values()]

    def on_report(self, report: MemberReport) -> None:
        """Learn from another member of this cluster. A stopped leader still commits what this node forwards."""
        self.adopt(report.recoveries)
        if report.stopped_by is not None and report.stopped_by.old_cluster_id == self._cluster_id:
            self._obey(report.stopped_by)

    def adopt(self, recoveries: Sequence[Recovery]) -> None:
        """Store the recoveries that another member knows, so that they outlast the recovered node."""
        if len(recoveries) > len(self.recoveries) and recoveries[-1].cluster_id == self._cluster_id:
            self.recoveries = list(recoveries)
            self._write(lambda: records.write_recoveries(self._folder, recoveries))

    def on_other_cluster(self, hello: Hello) -> Recovery | None:
        """Note the handshake of another cluster's node. Return the recovery that has replaced that cluster, if any."""
        if hello.last_index <= FIRST_INDEX:  # a new node with an outdated `cluster_id` has nothing to deliver
            return None
        self._note(OtherNode(hello.cluster_id, hello.node_id, is_stopped=hello.replaced))
        return next((item for item in self.recoveries if item.old_cluster_id == hello.cluster_id), None)

    def on_refused(self, node: str, refusal: Refusal) -> None:
        recovery = refusal.recovery
        if recovery is None or recovery.old_cluster_id != self._cluster_id:
            return
        self._note(OtherNode(recovery.cluster_id, node, recovery=recovery))
        self._obey(recovery)

    def _obey(self, recovery: Recovery) -> None:
        # A node that has a secret accepts no frame without a MAC from that secret.
        if recovery.stops_old_site and self._has_secret and self.stopped_by is None and self._stop(recovery):
            self._write(lambda: records.write_replaced(self._folder, recovery))

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_STEP_SECONDS)
            self.step()

    def step(self) -> None:
        if self.stopped_by is not None and records.may_serve_again(self._folder, self.stopped_by):
            _log.warning("this node serves clients again, as an operator has decided")
            self.stopped_by = None
            self._on_stopped(False)

    def _stop(self, recovery: Recovery) -> bool:
        """Stop serving clients, unless an operator has ruled that out. Return whether the node has stopped."""
        if records.may_serve_again(self._folder, recovery):
            return False
        _log.error(
            f"this node serves no clients, because {recovery.node} was recovered as the cluster {recovery.cluster_id} "
            "with --stop-old-site. Its data is kept. To let it serve again: raftq recover --serve-again "
            f"--data {self._folder}"
        )
        self.stopped_by = recovery
        self._on_stopped(True)
        return True

    def _note(self, node: OtherNode) -> None:
        key = node.cluster_id, node.node
        if key in self._seen or len(self.other_nodes()) < _OTHER_NODES_MAX:
            self._seen[key] = node, self._monotonic()

    def _write(self, write: Callable[[], None]) -> None:
        """Write a record. Each is written once, so the event loop can wait for it."""
        try:
            write()
        except OSError as error:
            _log.warning("the record of a recovery is not kept on disk", folder=str(self._folder), reason=str(error))


class WatchedPeers(Peers):
    """The replica's network layer, with the watch in its handshakes."""

    def __init__(
        self,
        watch: OldSiteWatch,
        hello: Callable[[], Hello],
        listen: str,
        *,
        on_refused: Callable[[str, Refusal], None],
        **options: Any,
    ) -> None:
        def own_hello() -> Hello:
            return replace(hello(), replaced=watch.stopped_by is not None)

        def on_refusal(node: str, refusal: Refusal) -> None:
            watch.on_refused(node, refusal)
            on_refused(node, refusal)

        super().__init__(own_hello, listen, on_refused=on_refusal, **options)
        self._watch = watch

    def refusal(self, hello: Hello) -> Refusal | None:
        refusal = super().refusal(hello)
        if refusal is None or hello.cluster_id == self.hello().cluster_id:
            return refusal
        return replace(refusal, recovery=self._watch.on_other_cluster(hello))
