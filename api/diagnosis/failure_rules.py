"""Diagnostic rules for failing jobs: report a queue in which all jobs fail, or else the workers that fail alone.

The input is streaks: runs of consecutive jobs without an ack, for a queue and for each of its workers. A few bad
messages that fail again and again must not be blamed on the queue or on a worker. So the rules count only messages that
had never failed before, and compare a worker with the other workers of its queue.

A worker that stands back from a handler reports that itself. Its report replaces its streak, and names the handler.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from raftq.api.diagnosis.applications import Application
from raftq.api.diagnosis.cause_types import (
    EXPIRED_TASK_HELP,
    INVALID_BODY_HELP,
    RELEASED_HELP,
    SHORT_LEASE_HELP,
    CauseType,
    Finding,
    Level,
    format_count,
    format_list,
    format_time,
    make_finding,
    shorten,
)
from raftq.api.diagnosis.worker_reports import WorkerReports
from raftq.api.http import identifiers
from raftq.api.trackers.failing_workers import FailingHandler, LockReport
from raftq.common import chance
from raftq.queues.views.trackers.failure_shares import QueueShares
from raftq.queues.views.trackers.failure_streaks import (
    QUEUE_IDLE_MS,
    SPAN_MS_MIN,
    WORKER_IDLE_MS,
    WORKERS_MAX,
    QueueStreaks,
    Streak,
)
from raftq.requests import EXPIRED_TASK, INVALID_BODY

#: A streak (a run of consecutive jobs without an ack) is reported once it includes this many messages that had never
#: failed before.
_MESSAGES_MIN: Final = 5
#: How many of those messages must really have failed, and not only been released. The number is low because a worker's
#: circuit breaker lets only four jobs fail, and releases the rest.
_FAILED_MIN: Final = 3
#: If fewer than `_FAILED_MIN` messages failed, the worker may be releasing messages on purpose. Such a run of jobs
#: without an ack is reported only once it has this many releases, and has lasted this long.
_RELEASES_MIN: Final = 50
_RELEASES_SPAN_MS_MIN: Final = 60_000
#: After its last job, a run of failed jobs is still reported for twice the longest gap between its jobs, and at least
#: for this time. The longer time applies to a queue that still has messages, which may be waiting for their retries.
_LINGER_MS = 60_000
_LINGER_LONG_MS = 300_000
#: A worker is blamed for a run of failed jobs only if the other workers have acked this many jobs meanwhile, and if
#: such a run is unlikely at the failure rate of the others.
_OTHERS_ACKED_MIN: Final = 5


class FailureFacts(NamedTuple):
    streaks: QueueStreaks
    now_ms: int
    #: Number of ready and delayed messages.
    waiting: int
    #: Returns the nack reason stored with a waiting message, or "". Called only if the failures may have begun before
    #: this node started, so that the node has not seen their reason.
    stored_reason: Callable[[], str]
    application: Application
    #: The handlers that have failed lately, with the time of their last failure.
    handlers: Mapping[str, int]
    #: A sentence on the acks that came too late, if they explain the failures.
    late_acks: str


def find(facts: FailureFacts, reports: WorkerReports) -> list[Finding]:
    """Return the findings of the streaks. `reports` only adds to the number of failing workers."""
    streaks = facts.streaks
    streak = facts.streaks.streak
    linger_ms = _LINGER_LONG_MS if facts.waiting else _LINGER_MS
    if streak is not None and _is_reportable(streak, facts.now_ms, linger_ms, QUEUE_IDLE_MS):
        return [_failing_queue_cause(facts, streak)]
    failing = {
        worker: item
        for worker, item in streaks.workers.items()
        if _is_reportable(item, facts.now_ms, _LINGER_MS, WORKER_IDLE_MS) and _others_succeed(streaks, item)
    }
    count = len({*failing, *reports})
    return [
        _make_finding("failing-worker", facts, item, "look", worker=worker, who=_who(worker, count), of_handler="")
        for worker, item in failing.items()
    ]


def credible_reports(reports: WorkerReports, shares: QueueShares | None) -> WorkerReports:
    """Leave out the handlers that fail so often in other workers that a run of failures may be chance."""
    credible = {worker: [each for each in items if _is_credible(each, shares)] for worker, items in reports.items()}
    return {worker: handlers for worker, handlers in credible.items() if handlers}


def _is_credible(handler: FailingHandler, shares: QueueShares | None) -> bool:
    if shares is None:
        return True
    tally = shares.handlers.get(handler.name) if shares.handlers else shares.total
    return tally is None or not chance.may_be_chance(handler.failures, tally.failed - handler.failures, tally.acked)


def add_reports(key: str, outages: Sequence[Finding], reports: WorkerReports, now_ms: int) -> list[Finding]:
    """Return the findings of `find`, with one for each worker that has sent a report."""
    if any(outage.cause.type == "failing-queue" for outage in outages):
        return list(outages)

    findings = {outage.cause.worker: outage for outage in outages}
    count = len({*findings, *reports})
    for worker, (handler, *others) in reports.items():
        names = format_list([f"`{shorten(other.name)}`" for other in others]) if others else ""
        findings[worker] = make_finding(
            "failing-worker",
            key,
            handler.since_ms,
            queue=identifiers.queue_name(key),
            worker=worker,
            who=_who(worker, count),
            attempts=f"{handler.failures:,}",
            of_handler=f" of `{shorten(handler.name)}`",
            failed="failed",
            since=f"since {format_time(handler.since_ms, now_ms)}",
            reason=handler.error or None,
            last=f', last with "{shorten(handler.error)}"' if handler.error else "",
            how=" It leaves such jobs to the others, except for a trial now and then.",
            details=f" Jobs of {names} fail there too." * bool(names),
        )
    return list(findings.values())


def find_kept_locks(key: str, reports: Mapping[str, LockReport], now_ms: int) -> list[Finding]:
    return [
        make_finding(
            "kept-lock",
            key,
            report.since_ms,
            queue=identifiers.queue_name(key),
            worker=worker,
            locks=format_count(report.locks, "lock", "locks"),
            handler=shorten(report.name),
            since=format_time(report.since_ms, now_ms),
            timeout=f": {shorten(report.error)}" if report.error else "",
        )
        for worker, report in reports.items()
    ]


def _who(worker: str, count: int) -> str:
    return f"Only `{worker}`" if count == 1 else f"`{worker}`, as one of {count} workers,"


def _has_failures(streak: Streak) -> bool:
    return sum(streak.new_messages.values()) >= _FAILED_MIN


def _is_reportable(streak: Streak, now_ms: int, linger_ms_min: int, linger_ms_max: int) -> bool:
    if len(streak.new_messages) < _MESSAGES_MIN or streak.span_ms < SPAN_MS_MIN:
        return False
    if now_ms - streak.last_ms >= min(max(linger_ms_min, 2 * streak.longest_gap_ms), linger_ms_max):
        return False
    if _has_failures(streak):
        return True
    return streak.released >= _RELEASES_MIN and (streak.is_partial or streak.span_ms >= _RELEASES_SPAN_MS_MIN)


def _others_succeed(queue: QueueStreaks, streak: Streak) -> bool:
    """Return whether the other workers did so well during one worker's run of failed jobs (`streak`) that bad messages
    cannot explain that run.
    """
    acked = streak.acked_meanwhile
    failed = queue.failed_between_acks - streak.failed_before
    return acked >= max(_OTHERS_ACKED_MIN, failed) and chance.is_unlikely(len(streak.new_messages), failed, acked)


def _failing_queue_cause(facts: FailureFacts, streak: Streak) -> Finding:
    count = sum(item.last_ms >= streak.since_ms for item in facts.streaks.workers.values())
    workers = f", on {'at least ' if count >= WORKERS_MAX else ''}{format_count(count, 'worker', 'workers')}"
    # A worker whose circuit breaker is open only releases messages, without a reason. A node that started during that
    # time has not seen the failures that opened the breaker, so read their reason from a stored message.
    stored_reason = facts.stored_reason() if streak.is_partial and not streak.reason else ""
    return _make_finding(
        "failing-queue",
        facts,
        streak,
        "stuck" if _has_failures(streak) or stored_reason else "look",
        stored_reason,
        workers=workers if count else "",
        waiting=facts.waiting,
    )


def _describe_application(facts: FailureFacts, streak: Streak) -> str:
    names = [name for name, last_ms in facts.handlers.items() if last_ms >= streak.since_ms]
    handler = names[0] if len(names) == 1 else facts.application.only_handler
    text = f" The failing handler is `{shorten(handler)}`." if handler else ""
    return text + facts.application.describe_version(streak.since_ms, facts.now_ms)


def _make_finding(
    kind: CauseType, facts: FailureFacts, streak: Streak, level: Level, stored_reason: str = "", **more: object
) -> Finding:
    reason = streak.reason or stored_reason
    how = ""
    if streak.released:
        how += f" {format_count(streak.released, 'attempt was', 'attempts were')} released with a delay"
        how += ", which uses no retry."
    if streak.expired:
        how += f" {format_count(streak.expired, 'attempt was', 'attempts were')} not acked before the lease expired."
        how += facts.late_acks
    advice = SHORT_LEASE_HELP if streak.expired and facts.late_acks else None
    failed = "failed or been released" if streak.released else "failed"
    if streak.released == streak.jobs and not reason:
        failed = "been released"
        if kind == "failing-queue":
            advice = RELEASED_HELP
    if EXPIRED_TASK in reason:
        advice = EXPIRED_TASK_HELP
    return make_finding(
        kind,
        facts.streaks.key,
        streak.since_ms,
        level=level,
        help_template=INVALID_BODY_HELP[kind] if INVALID_BODY in reason else advice,
        queue=identifiers.queue_name(facts.streaks.key),
        attempts=f"{streak.jobs:,}",
        failed=failed,
        since=f"{'at least ' if streak.is_partial else ''}since {format_time(streak.since_ms, facts.now_ms)}",
        reason=reason or None,
        last=f', last with "{shorten(reason)}"' if reason else "",
        how=how,
        details=_describe_application(facts, streak),
        **more,
    )
