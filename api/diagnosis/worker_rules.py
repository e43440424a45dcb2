"""Diagnostic rules for workers: report workers that hold leases without a sign of life, or much longer than usual."""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Final, Literal, NamedTuple

from raftq.api.diagnosis.cause_types import (
    RESTARTED_JOB_HELP,
    EarlyFinding,
    Finding,
    Level,
    format_count,
    format_duration,
    format_time,
    make_finding,
)
from raftq.api.diagnosis.consumer_activity import ConsumerActivity
from raftq.api.diagnosis.job_progress import Progress
from raftq.api.http import identifiers
from raftq.api.trackers.lease_sampler import HandlerPace
from raftq.queues.active_leases import ActiveLease
from raftq.queues.features.message_history import DeliveryAttempt
from raftq.queues.views.view import View

#: Minimum time without a sign of life before a worker is reported as silent, however short its lease is.
SILENT_MS: Final = 300_000
#: A lease is slow if it has lasted `_SLOW_FACTOR` times the queue's average, and at least `SLOW_MS_MIN`.
_SLOW_FACTOR: Final = 10
SLOW_MS_MIN: Final = 60_000
#: A job must also have lasted this many times as long as its own handler's jobs.
_HANDLER_FACTOR: Final = 3
#: Replaces `SLOW_MS_MIN` for a handler without a known run time, unless long jobs have stalled the whole queue.
_NEW_HANDLER_MS_MIN: Final = 300_000
#: Replaces `SLOW_MS_MIN` in the list of all queues while no message waits. The cause still precedes its alert.
_HARMLESS_MS_MIN: Final = 240_000
#: A message that has been ready for less than this time may be on its way to a free worker.
_BACKLOG_MS_MIN: Final = 10_000
#: Replaces `SLOW_MS_MIN` in metrics, so that an ordinary job of a few minutes raises no alert.
_ALERT_MS_MIN: Final = 300_000
#: The report about a silent worker names the start of its lease, and the time of its last sign of life. If they are
#: closer than this, the report omits the second time.
_SAME_TIME_MS: Final = 60_000
#: A shorter attempt is no sign of an interrupted job: workers also release messages that they have only prefetched.
_INTERRUPTED_MS_MIN: Final = 20_000
_RESTART: Final = "Restart that worker."
_MAY_HANG: Final = "The handler may be hanging. Check the log of that worker, and restart the worker."
_CANCELLED_JOB_HELP: Final = (
    "The job {message} was cancelled, and keeps its slot and its group until its code has ended. A Python worker "
    "abandons it at its timeout, or 10 minutes after the cancellation. `raftq leases end {queue} --message {message}` "
    "frees both now, but the code may still be running. To stop sooner, a job in a thread must check `delivery.lost`."
)
_CHECK_PROGRESS: Final = "The job reports its progress. Restart the worker only if that progress no longer changes."


class LeaseFacts(NamedTuple):
    """One lease of a worker, with the number of messages that wait behind it."""

    lease: ActiveLease
    #: Number of ready messages in the same group as the lease's first message.
    waiting: int
    #: None if the lease's first message has no progress.
    progress: Progress | None = None
    #: None if the lease's first message names no handler.
    handler: HandlerPace | None = None
    #: How often the lease's first message was interrupted before.
    restarts: int = 0
    #: Whether the lease's first message was cancelled, and so only waits for the end of its job's code.
    is_cancelled: bool = False

    @property
    def message_id(self) -> str:
        return identifiers.message_id(self.lease.queue_number, self.lease.priority, self.lease.number)


class Workload(NamedTuple):
    """The queue's backlog and usual processing time, against which leases are judged."""

    #: Average lease duration of recently acked messages. None if there were no acks.
    average_lease_ms: int | None
    #: Number of ready messages whose groups have not reached their lease limit.
    waiting: int
    #: When the oldest ready message became ready.
    oldest_ms: int | None


def find(
    queue: str,
    leases: Sequence[LeaseFacts],
    consumers: ConsumerActivity,
    workload: Workload,
    now_ms: int,
    *,
    detailed: bool,
) -> Iterator[Finding]:
    """Yield causes for blocked groups, for silent workers (one cause for all leases of a worker), and
    for slow workers.

    Invariant: `detailed` adds only causes of the level `look`, so the list of all queues omits nothing that is stuck.
    """
    evaluate = partial(_find, queue, leases, consumers, workload, now_ms, detailed=detailed)
    if findings := list(evaluate(SLOW_MS_MIN)):
        levels = {_subject(finding): finding.cause.level for finding in evaluate(_ALERT_MS_MIN)}
        for finding in findings:
            yield EarlyFinding(finding.key, finding.cause, finding.redacted, levels.get(_subject(finding)))


def _subject(finding: Finding) -> tuple[str, str | None, str | None]:
    cause = finding.cause
    return cause.type, cause.worker, cause.message if cause.type == "blocked-group" else None


def _find(
    queue: str,
    leases: Sequence[LeaseFacts],
    consumers: ConsumerActivity,
    workload: Workload,
    now_ms: int,
    slow_ms_min: int,
    *,
    detailed: bool,
) -> Iterator[Finding]:
    if consumers.workers is None:
        return
    silent: dict[str, list[LeaseFacts]] = {}
    slow: dict[str, tuple[LeaseFacts, bool]] = {}
    is_stalled = workload.waiting > 0 and all(now_ms - item.lease.since_ms >= SLOW_MS_MIN for item in leases)
    minimums_ms = [max(slow_ms_min, _handler_slow_ms(item, is_stalled=is_stalled)) for item in leases]
    paces = [_pace(item, workload, now_ms, ms, detailed=detailed) for item, ms in zip(leases, minimums_ms, strict=True)]
    has_average = workload.average_lease_ms is not None
    for item, pace in zip(leases, paces, strict=True):
        lease = item.lease
        may_progress = pace == "may-progress"
        # The user expects a cancelled job to be gone, however long its handler usually takes.
        delays_after_cancellation = detailed and item.is_cancelled and bool(item.waiting or workload.waiting)
        is_reported = pace != "normal" or delays_after_cancellation
        if not is_silent(lease, consumers.workers.get(lease.worker, 0), now_ms):
            if is_reported and item.waiting:
                level: Level = "stuck" if has_average and pace == "slow" else "look"
                advice = _RESTART if has_average else _MAY_HANG
                if may_progress:
                    advice = _CHECK_PROGRESS
                yield _blocked_group_cause(queue, item, now_ms, "and still extends its lease", level, advice)
            elif is_reported and (workload.waiting or has_average):
                slow.setdefault(lease.worker, (item, may_progress))
        elif item.waiting:
            until = f"until {format_time(lease.deadline_ms, now_ms)}"
            yield _blocked_group_cause(queue, item, now_ms, until, "stuck", _RESTART)
        else:
            silent.setdefault(lease.worker, []).append(item)
    for worker, items in silent.items():
        worker_leases = [item.lease for item in items]
        oldest = items[0]
        since_ms = min(item.since_ms for item in worker_leases)
        seen_ms = max(_last_seen_ms(item, consumers.workers) for item in worker_leases)
        seen = " then" if seen_ms - since_ms < _SAME_TIME_MS else f" {format_time(seen_ms, now_ms)}"
        yield make_finding(
            "silent-worker",
            queue,
            since_ms,
            queue=identifiers.queue_name(queue),
            help_template=RESTARTED_JOB_HELP if oldest.restarts else None,
            message=oldest.message_id if oldest.restarts else None,
            worker=worker,
            leased=format_count(sum(item.messages for item in worker_leases), "message", "messages"),
            since=format_time(since_ms, now_ms),
            seen=seen,
        )
    if slow:
        waited_ms = now_ms - workload.oldest_ms if workload.waiting and workload.oldest_ms is not None else 0
        is_stuck = has_average and all(pace == "slow" for pace in paces) and waited_ms >= SILENT_MS
        for item, may_progress in slow.values():
            advice = _CHECK_PROGRESS if may_progress else _MAY_HANG
            yield _long_lease_cause(queue, item, workload, now_ms, "stuck" if is_stuck else "look", advice)


def _handler_slow_ms(item: LeaseFacts, *, is_stalled: bool) -> int:
    """Return for how long a job of this handler is normal, however short the queue's other jobs are."""
    if item.handler is None:
        return 0
    if item.handler.usual_ms is None:
        return 0 if is_stalled else _NEW_HANDLER_MS_MIN
    return _HANDLER_FACTOR * item.handler.usual_ms


def _pace(
    item: LeaseFacts, workload: Workload, now_ms: int, slow_ms_min: int, *, detailed: bool
) -> Literal["normal", "may-progress", "slow"]:
    """Judge a job by the time since its start or its latest progress.

    "may-progress" means that the job is long, and that the age of its progress is not known yet.
    """
    # Without an average lease duration to compare with, even hours per message may be normal. So report such a lease
    # only if the client queries this one queue (`detailed`).
    if workload.average_lease_ms is None and not detailed:
        return "normal"
    has_backlog = workload.waiting and now_ms - (workload.oldest_ms or 0) >= _BACKLOG_MS_MIN
    if not (detailed or has_backlog or item.waiting):  # the job delays nothing, and may be a rare large one
        slow_ms_min = max(slow_ms_min, _HARMLESS_MS_MIN)
    slow_before_ms = now_ms - max(slow_ms_min, _SLOW_FACTOR * (workload.average_lease_ms or 0))
    progress = item.progress
    if item.lease.since_ms > slow_before_ms:
        return "normal"
    if progress is None or progress.first_seen_ms <= slow_before_ms:
        return "slow"
    return "normal" if (progress.changed_after_ms or 0) > slow_before_ms else "may-progress"


def _long_lease_cause(
    queue: str, item: LeaseFacts, workload: Workload, now_ms: int, level: Level, advice: str
) -> Finding:
    lease = item.lease
    usual = "No other job was acked lately"
    if (average_ms := workload.average_lease_ms) is not None:
        usual = f"Other jobs take {f'about {format_duration(average_ms)}' if average_ms >= 1000 else 'less than 1 s'}"
    return make_finding(
        "long-lease",
        queue,
        lease.since_ms,
        level=level,
        help_template=_special_help(item),
        queue=identifiers.queue_name(queue),
        worker=lease.worker,
        message=item.message_id,
        waiting=workload.waiting,
        since=format_time(lease.since_ms, now_ms),
        usual=usual,
        advice=advice,
        wait=format_count(workload.waiting, "message waits", "messages wait")
        if workload.waiting
        else "No message waits for a worker",
    )


def _special_help(item: LeaseFacts) -> str | None:
    if item.is_cancelled:
        return _CANCELLED_JOB_HELP
    return RESTARTED_JOB_HELP if item.restarts else None


def is_cancelled(view: View, lease: ActiveLease) -> bool:
    job = view.job((lease.queue_number, lease.priority, lease.number))
    return job is not None and job.cancelled


def count_restarts(view: View, lease: ActiveLease) -> int:
    """Return how many attempts of the lease's first message were cut short by a stopped worker or an ended lease."""
    history = view.history((lease.queue_number, lease.priority, lease.number))
    return sum(map(_was_interrupted, history.entries))


def _was_interrupted(entry: object) -> bool:
    if not isinstance(entry, DeliveryAttempt) or entry.began_ms is None:
        return False
    return entry.outcome in ("released", "expired") and entry.ended_ms - entry.began_ms >= _INTERRUPTED_MS_MIN


def is_silent(lease: ActiveLease, last_request_ms: int, now_ms: int) -> bool:
    """Return whether the lease's worker is overdue with a sign of life: an extend, or a request for messages."""
    # Clients extend a lease when a third of its duration has passed, so an extend is overdue after half of it.
    timeout_ms = max(SILENT_MS, (lease.deadline_ms - lease.seen_ms) // 2)
    return now_ms - max(lease.seen_ms, last_request_ms) >= timeout_ms


def _last_seen_ms(lease: ActiveLease, last_requests: Mapping[str, int]) -> int:
    return max(lease.seen_ms, last_requests.get(lease.worker, 0))


def _blocked_group_cause(queue: str, item: LeaseFacts, now_ms: int, until: str, level: Level, advice: str) -> Finding:
    lease = item.lease
    waiting = item.waiting
    return make_finding(
        "blocked-group",
        queue,
        lease.since_ms,
        level=level,
        help_template=_special_help(item),
        advice=advice,
        queue=identifiers.queue_name(queue),
        message=item.message_id,
        group=lease.group,
        worker=lease.worker,
        waiting=waiting,
        since=format_time(lease.since_ms, now_ms),
        until=until,
        wait=format_count(waiting, "message waits", "messages wait"),
    )
