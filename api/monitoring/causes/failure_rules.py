"""Diagnostic rules for failing jobs: report a queue in which all jobs fail, or else the workers that fail alone.

Bad messages are neither. So the rules count only messages that had never failed before, and compare a worker with the
other workers of its queue.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from raftq.api.http import identifiers
from raftq.api.monitoring.causes.cause_types import (
    CauseType,
    Finding,
    Level,
    format_count,
    format_time,
    make_finding,
    shorten,
)
from raftq.queues.views.failure_streaks import (
    QUEUE_IDLE_MS,
    SPAN_MS_MIN,
    WORKER_IDLE_MS,
    WORKERS_MAX,
    QueueStreaks,
    Streak,
)

#: A streak is reported once it has this many new messages.
_MESSAGES_MIN: Final = 5
#: How many of the new messages must have failed. A circuit breaker lets four fail, and releases the rest.
_FAILED_MIN: Final = 3
#: With fewer failures, the releases may be intended. Such a streak needs this many of them, for this long.
_RELEASES_MIN: Final = 50
_RELEASES_SPAN_MS_MIN: Final = 60_000
#: Without further jobs, a streak is reported for twice its longest gap, and at least for this time. The longer time
#: applies to a queue that still has messages, which may be waiting for their retries.
_LINGER_MS, _LINGER_LONG_MS = 60_000, 300_000
#: A worker is blamed only if the other workers have acked this many jobs during its streak, and the streak is less
#: likely than `_CHANCE_MAX` at their failure rate.
_OTHERS_ACKED_MIN: Final = 5
_CHANCE_MAX: Final = 1e-4


class FailureFacts(NamedTuple):
    streaks: QueueStreaks
    now_ms: int
    #: Number of ready and delayed messages.
    waiting: int
    #: Returns the nack reason of a waiting message, or "". Called only if this node has missed a streak's beginning.
    stored_reason: Callable[[], str]


def find(facts: FailureFacts) -> list[Finding]:
    streaks, streak = facts.streaks, facts.streaks.streak
    linger_ms = _LINGER_LONG_MS if facts.waiting else _LINGER_MS
    if streak is not None and _is_reportable(streak, facts.now_ms, linger_ms, QUEUE_IDLE_MS):
        return [_failing_queue_cause(facts, streak)]
    failing = {
        worker: item
        for worker, item in streaks.workers.items()
        if _is_reportable(item, facts.now_ms, _LINGER_MS, WORKER_IDLE_MS) and _others_succeed(streaks, item)
    }
    return [
        _make_finding(
            "failing-worker",
            facts,
            item,
            "look",
            worker=worker,
            who=f"Only `{worker}`" if len(failing) == 1 else f"`{worker}`, as one of {len(failing)} workers,",
        )
        for worker, item in failing.items()
    ]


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
    """Return whether other workers did so well during a worker's streak that bad messages cannot explain it."""
    acked, failed = streak.acked_meanwhile, queue.failed_between_acks - streak.failed_before
    failure_rate = (failed + 1) / (failed + acked + 2)
    return acked >= max(_OTHERS_ACKED_MIN, failed) and failure_rate ** len(streak.new_messages) < _CHANCE_MAX


def _failing_queue_cause(facts: FailureFacts, streak: Streak) -> Finding:
    count = sum(item.last_ms >= streak.since_ms for item in facts.streaks.workers.values())
    workers = f", on {'at least ' if count >= WORKERS_MAX else ''}{format_count(count, 'worker', 'workers')}"
    # A node that started while a circuit breaker was open sees only releases. The earlier failures are in the tables.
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


def _make_finding(
    kind: CauseType, facts: FailureFacts, streak: Streak, level: Level, stored_reason: str = "", **more: object
) -> Finding:
    reason, how = streak.reason or stored_reason, ""
    if streak.released:
        how += f" {format_count(streak.released, 'job was', 'jobs were')} released with a delay, which uses no retry."
    if streak.expired:
        how += f" {format_count(streak.expired, 'job was', 'jobs were')} not acked before the lease expired."
    return make_finding(
        kind,
        facts.streaks.key,
        streak.since_ms,
        level=level,
        queue=identifiers.queue_name(facts.streaks.key),
        jobs=f"{streak.jobs:,}",
        failed="failed" if reason or streak.released < streak.jobs else "been released",
        since=f"{'at least ' if streak.is_partial else ''}since {format_time(streak.since_ms, facts.now_ms)}",
        reason=reason or None,
        last=f', last with "{shorten(reason)}"' if reason else "",
        how=how,
        **more,
    )
