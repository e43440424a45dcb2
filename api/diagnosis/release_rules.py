"""The diagnostic rule for consumers that release every message at once, so that nothing fails and nothing is done."""

from itertools import pairwise
from typing import Final

from raftq.api.diagnosis.cause_types import Finding, make_finding
from raftq.api.diagnosis.queue_rules import format_waiting
from raftq.api.history.stats_history import MINUTE_MS
from raftq.api.http import identifiers
from raftq.queues.views.diagnostics import QueueDiagnostics
from raftq.queues.views.trackers.failure_streaks import FailureReads
from raftq.queues.views.view import View

_RELEASES_MIN: Final = 20
#: Each period of this length must have a release, because a worker that stops releases many messages only once.
_PERIOD_MS: Final = 15_000
#: An older lease is a running job, and workers with long jobs release the messages that they have prefetched.
_LEASE_MS_MAX: Final = 5_000


def find(view: View, queue: QueueDiagnostics, now_ms: int) -> Finding | None:
    """Call this for queues that have a backlog."""
    has_held_groups = queue.paused_groups is not None or queue.stopped_groups is not None
    if queue.oldest_ready_ms is None or now_ms - queue.oldest_ready_ms < MINUTE_MS or has_held_groups:
        return None
    released = view.growth(queue.key, MINUTE_MS, now_ms)[0]["released"]
    if released < max(_RELEASES_MIN, 2 * queue.delayed):
        return None
    whole = view.names(queue.key)[-1]
    streaks = FailureReads(view).failure_streaks().get(whole)
    if streaks and streaks.streak and now_ms - streaks.streak.last_ms < MINUTE_MS:
        return None  # `failure_rules` judges failures, and releases with a delay
    totals = [view.growth(whole, ms, now_ms)[0] for ms in range(_PERIOD_MS, MINUTE_MS + 1, _PERIOD_MS)]
    is_steady = all(fewer < more for fewer, more in pairwise([0, *(total["released"] for total in totals)]))
    if totals[-1]["acked"] or not is_steady:
        return None
    keys = [f"{whole}.{offset}" for offset in range(view.partitions(whole) or 0)] or [whole]
    if any(now_ms - lease.since_ms > _LEASE_MS_MAX for key in keys for lease in view.active_leases(key, 1)):
        return None
    return make_finding(
        "release-loop",
        queue.key,
        None,
        queue=identifiers.queue_name(queue.key),
        partitioned_queue=None if whole == queue.key else identifiers.queue_name(whole),
        count=f"{released:,}",
        waiting=queue.ready,
        wait=format_waiting(queue.ready),
    )
