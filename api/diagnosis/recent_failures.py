"""Counts the failed attempts that are too few or too new to be a cause, so that `raftq why` does not hide them."""

from typing import Final

from raftq.api.http import identifiers
from raftq.api.http.response_schemas import Count, Milliseconds, ResponseStruct
from raftq.queues.views.trackers.failure_shares import linger_ms
from raftq.queues.views.trackers.incidents import IncidentReads
from raftq.queues.views.view import View

_WINDOW_MS: Final = 60_000


class RecentFailures(ResponseStruct):
    """How many attempts of a queue have failed in about the last minute, or in a longer time if its jobs are rare."""

    queue: str
    failed: Count
    attempts: Count
    since_ms: Milliseconds


def count_failures(view: View, key: str, now_ms: int) -> RecentFailures | None:
    if view.settings(key) is None:
        return None
    name = identifiers.queue_name(key)
    growth, elapsed_ms = view.growth(key, _WINDOW_MS, now_ms)
    failed = growth["nacked"] + growth["expired"] + growth["rejected"]
    shares = IncidentReads(view).shares(key)
    tally = None if shares is None else shares.total
    if tally is not None and tally.failed > failed and now_ms - tally.last_ms < linger_ms(tally.longest_gap_ms):
        return RecentFailures(name, tally.failed, tally.failed + tally.acked, tally.since_ms)
    if failed:
        return RecentFailures(name, failed, failed + growth["acked"], now_ms - elapsed_ms)
    return None
