"""Collects from all nodes which handlers the workers have reported as failing only there.

Such a worker leaves the handler's jobs to others. Its failures are then too rare for the trackers to notice.
"""

from collections.abc import Mapping, Sequence
from operator import attrgetter

import msgspec

from raftq.api.interfaces import Node
from raftq.api.request.peer_client import query_peers
from raftq.api.trackers.failing_workers import PEER_CALL, FailingHandler, FailingWorkers, FailureReport

#: A node that hangs must not delay the diagnosis for long.
_TIMEOUT_SECONDS = 0.5

#: Worker -> its failing handlers in one queue.
type WorkerReports = Mapping[str, Sequence[FailingHandler]]


async def query_worker_reports(node: Node, own: FailingWorkers) -> dict[str, WorkerReports]:
    """Return the reports by queue key. Those for a partition count for its partitioned queue."""
    responses = await query_peers(node, PEER_CALL, msgspec.msgpack.encode(None), seconds=_TIMEOUT_SECONDS)
    reports = own.recent(node.replica.wall_ms())
    for data in responses.payloads:
        reports += msgspec.msgpack.decode(data, type=list[FailureReport])

    view = node.replica.stale()
    by_queue: dict[str, dict[str, Sequence[FailingHandler]]] = {}
    for report in sorted(reports, key=attrgetter("at_ms")):  # a worker's latest report replaces its others
        key = view.names(report.queue)[-1]
        if view.settings(key) is None:
            continue

        # Like the texts of past causes, an error from before `raftq archive forget` must not be shown again.
        erased_ms = view.forgotten(key).wall_ms
        handlers = [each if each.last_ms > erased_ms else each._replace(error="") for each in report.handlers()]
        if handlers:
            by_queue.setdefault(key, {})[report.worker] = handlers
    return {**by_queue}
