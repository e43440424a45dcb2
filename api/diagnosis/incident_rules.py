"""Diagnostic rules for incidents in a queue that still works: a share of failures, a crash loop, slower jobs, and waits
that time out. The trackers in `queues/views/` decide what is unusual, and these rules describe it.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from raftq.api.diagnosis.applications import Application
from raftq.api.diagnosis.cause_types import (
    DISCARDED_HELP,
    EXPIRED_TASK_HELP,
    INVALID_BODY_HELP,
    SHORT_LEASE_HELP,
    CauseType,
    Finding,
    format_count,
    format_duration,
    format_list,
    format_time,
    make_finding,
    shorten,
)
from raftq.api.diagnosis.worker_reports import WorkerReports
from raftq.api.http import identifiers
from raftq.queues.views.trackers.discards import QueueDiscards
from raftq.queues.views.trackers.failure_shares import QueueShares, Tally
from raftq.queues.views.trackers.incidents import CrashLoop, IncidentReads
from raftq.queues.views.trackers.run_time_trends import Slowdown
from raftq.queues.views.trackers.wait_outcomes import QueueWaits
from raftq.requests import EXPIRED_TASK, INVALID_BODY

_OTHER_HANDLERS_MAX: Final = 3
#: Workers that report a handler explain its incident if it has this many acks for each failure in other workers.
_ACKS_PER_OTHER_FAILURE: Final = 10


class IncidentFacts(NamedTuple):
    key: str
    now_ms: int
    application: Application
    #: The queue's causes of the types `failing-queue` and `failing-worker` that follow from streaks.
    outages: Sequence[Finding]
    reports: WorkerReports


def find(view: IncidentReads, facts: IncidentFacts) -> Iterator[Finding]:
    if (shares := view.shares(facts.key)) is not None:
        yield from _failing_jobs(facts, shares, view.discards().get(facts.key))
        if loops := view.crash_loops(shares):
            yield _crash_loop(facts, loops, describe_late_acks(shares))
    if (slowdown := view.slowdown(facts.key)) is not None and facts.now_ms < slowdown.until_ms:
        yield _slower_jobs(facts, slowdown)
    if (waits := view.waits(facts.key)) is not None:
        yield from _timed_out_waits(facts, waits)


def describe_late_acks(shares: QueueShares | None) -> str:
    """Return a sentence if the queue's attempts mostly fail because the lease is too short, else "".

    The late acks lag behind the expired leases, because some of these jobs are still running.
    """
    tally = None if shares is None else shares.total
    if tally is None or 2 * tally.expired <= tally.failed or tally.late_acks < max(2, tally.expired / 4):
        return ""
    return f" {tally.late_acks:,} acks came after their lease had expired."


def _failing_jobs(facts: IncidentFacts, shares: QueueShares, discards: QueueDiscards | None) -> Iterator[Finding]:
    """Yield at most one cause: for the handler with the most failures, or else for the whole queue."""
    names = [name for name, tally in shares.handlers.items() if tally.is_incident(facts.now_ms)]
    names = [name for name in names if not _is_explained(shares.handlers[name], facts.reports, name)]
    names.sort(key=lambda name: -shares.handlers[name].failed)
    handler = facts.application.only_handler
    if names:
        handler = names.pop(0)
        tally = shares.handlers[handler]
    elif (
        shares.total is not None
        and shares.total.is_incident(facts.now_ms)
        and not _is_explained(shares.total, facts.reports)
    ):
        tally = shares.total
    else:
        return
    # A streak that began later is part of this incident, which must not seem to end whenever such a streak is reported.
    if any((outage.cause.since_ms or 0) <= tally.onset_ms for outage in facts.outages):
        return
    attempts = f"{tally.failed:,} of {tally.failed + tally.acked:,}" if tally.acked else f"All {tally.failed:,}"
    details = ""
    if tally.group and 2 * tally.group_lead > tally.failed:
        details = f" Most of the failures are in the group `{tally.group}`."
    if names:
        others = [f"`{shorten(name)}`" for name in names[:_OTHER_HANDLERS_MAX]]
        if len(names) > _OTHER_HANDLERS_MAX:
            others.append("other handlers")
        details += f" Jobs of {format_list(others)} fail too."
    expired = format_count(tally.expired, "attempt was", "attempts were")
    late = describe_late_acks(shares) if tally.expired else ""
    advice = None
    if INVALID_BODY in tally.reason:
        advice = INVALID_BODY_HELP["failing-queue"]
    elif EXPIRED_TASK in tally.reason:
        advice = EXPIRED_TASK_HELP
    elif late:
        advice = SHORT_LEASE_HELP
    elif discards and discards.last_ms >= tally.since_ms and 2 * (discards.rejected + discards.failed) > tally.failed:
        advice = DISCARDED_HELP
    yield _make_finding(
        "failing-jobs",
        facts,
        tally.since_ms,
        tally.onset_ms,
        advice,
        attempts=f"{attempts} sampled" if tally.is_sample else attempts,
        of_handler=_of_handler(handler),
        reason=tally.reason or None,
        latest=format_time(tally.last_ms, facts.now_ms),
        last=f' with "{shorten(tally.reason)}"' if tally.reason else "",
        how=f" {expired} not acked before the lease expired.{late}" if tally.expired else "",
        details=details,
    )


def _is_explained(tally: Tally, reports: WorkerReports, name: str | None = None) -> bool:
    """Return whether the tally of a handler, or of the whole queue, would be healthy without the reporting workers."""
    reported = sum(each.failures for handlers in reports.values() for each in handlers if name in (None, each.name))
    return reported > 0 and (tally.failed - reported) * _ACKS_PER_OTHER_FAILURE <= tally.acked


def _crash_loop(facts: IncidentFacts, loops: Sequence[CrashLoop], late: str) -> Finding:
    loop = min(loops, key=lambda item: (-len(item.attempts), item.position))
    workers = {attempt.worker for attempt in loop.attempts if attempt.worker}
    since_ms = loop.attempts[-1].began_ms or loop.attempts[-1].ended_ms
    others = " Other messages keep losing their leases too, so the culprit may be among them." if loops[1:] else ""
    return _make_finding(
        "crash-loop",
        facts,
        since_ms,
        since_ms,
        SHORT_LEASE_HELP if late else None,
        message=identifiers.message_id(*loop.position),
        of_handler=_of_handler(loop.handler or facts.application.only_handler),
        verdict="seems to outlast its lease" if late else "may be crashing its workers",
        attempts=len(loop.attempts),
        workers=f", on {format_count(len(workers), 'worker', 'workers')}" if workers else "",
        others=late or others,
    )


def _slower_jobs(facts: IncidentFacts, slowdown: Slowdown) -> Finding:
    return _make_finding(
        "slower-jobs",
        facts,
        slowdown.since_ms,
        slowdown.since_ms,
        length=format_duration(slowdown.run_ms),
        usual=format_duration(slowdown.usual_ms),
    )


def _timed_out_waits(facts: IncidentFacts, waits: QueueWaits) -> Iterator[Finding]:
    names = f" The last wait was for `{waits.awaited_name}`"
    if (missed := waits.missed(facts.now_ms)) is not None:
        found = [missed]
        state = f"and the last {waits.unused:,} new signals have woken no job"
        if waits.unused_name:
            names += f", and the last signal was `{waits.unused_name}`"
    elif found := waits.surging(facts.now_ms):
        state = "far more than usual"
    else:
        return
    since_ms = min(timeouts.since_ms for timeouts in found)
    count = sum(timeouts.count for timeouts in found)
    names = f"{names}." if waits.awaited_name else ""  # the names may have been erased
    yield _make_finding("timed-out-waits", facts, since_ms, since_ms, count=f"{count:,}", state=state, names=names)


def _of_handler(handler: str | None) -> str:
    return f" of `{shorten(handler)}`" if handler else ""


def _make_finding(
    kind: CauseType, facts: IncidentFacts, since_ms: int, onset_ms: int, advice: str | None = None, **more: object
) -> Finding:
    return make_finding(
        kind,
        facts.key,
        since_ms,
        level="look",
        help_template=advice,
        queue=identifiers.queue_name(facts.key),
        since=format_time(since_ms, facts.now_ms),
        version=facts.application.describe_version(onset_ms, facts.now_ms),
        **more,
    )
