"""Collects from all nodes which handlers the workers have reported as failing only there.

Such a worker leaves the handler's jobs to others. Its failures are then too rare for the trackers to notice.
Nor do they see a job that has timed out while it keeps its lock, so workers report those too.
"""

from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import NamedTuple

import msgspec

from raftq.api.interfaces import Node
from raftq.api.request.peer_client import query_peers
from raftq.api.trackers.failing_workers import PEER_CALL, FailingHandler, FailingWorkers, FailureReport, LockReport

#: A node that hangs must not delay the diagnosis for long.
_TIMEOUT_SECONDS = 0.5

#: Worker -> its failing handlers in one queue.
type WorkerReports = Mapping[str, Sequence[FailingHandler]]


class AllReports(NamedTuple):
    """By queue key. The reports for a partition count for its partitioned queue."""

    failing: Mapping[str, WorkerReports]
    #: Queue key -> worker -> its locks.
    locks: Mapping[str, Mapping[str, LockReport]]


async def query_worker_reports(node: Node, own: FailingWorkers) -> AllReports:
    responses = await query_peers(node, PEER_CALL, msgspec.msgpack.encode(None), seconds=_TIMEOUT_SECONDS)
    reports = own.recent(node.replica.wall_ms())
    for data in responses.payloads:
        reports += msgspec.msgpack.decode(data, type=list[FailureReport])

    view = node.replica.stale()
    by_queue: dict[str, dict[str, Sequence[FailingHandler]]] = {}
    locks_by_queue: dict[str, dict[str, LockReport]] = {}
    for report in sorted(reports, key=attrgetter("at_ms")):  # a worker's latest report replaces its others
        key = view.names(report.queue)[-1]
        if view.settings(key) is None:
            continue

        # Like the texts of past causes, an error from before `raftq archive forget` must not be shown again.
        erased_ms = view.forgotten(key).wall_ms
        handlers = [each if each.last_ms > erased_ms else each._replace(error="") for each in report.handlers()]
        if handlers:
            by_queue.setdefault(key, {})[report.worker] = handlers
        if (locks := report.locks()) is not None:
            locks_by_queue.setdefault(key, {})[report.worker] = locks
    return AllReports(by_queue, locks_by_queue)
