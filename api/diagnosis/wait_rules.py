"""Diagnostic rules for long waits in a queue whose workers succeed: a large backlog, and a priority that starves."""

from collections.abc import Container, Mapping
from typing import Final, NamedTuple

from raftq.api.diagnosis import release_rules
from raftq.api.diagnosis.cause_types import Finding, format_duration, format_time, make_finding, shorten
from raftq.api.diagnosis.queue_rules import format_rate, format_waiting, paused_count, throughput_advice
from raftq.api.history.stats_history import MINUTE_MS, StatsHistory
from raftq.api.http import identifiers
from raftq.queues.records import MessagePosition
from raftq.queues.views.backlog_order import BacklogOrderReads, LowestPriority
from raftq.queues.views.diagnostics import QueueDiagnostics
from raftq.queues.views.view import View

#: A wait is long from this duration on, as in the alert RaftqMessagesWait.
_LONG_MS: Final = 600_000
#: How long a state must last before it is reported for one queue, and in the list of all queues. The longer time lets
#: an autoscaler react first.
_DETAILED_MS = 20_000
_LISTED_MS = 120_000
#: A backlog without a new message for this long is a bulk job that delays nothing else.
_ARRIVAL_MS: Final = 300_000
#: With fewer acks in the last minute, the rates are taken from up to `_HISTORY_MINUTES` minutes.
_ACKS_MIN = 10
_HISTORY_MINUTES = 30
#: Size of the sample beyond its first probes. A fair queue gets no further probes, because they are expensive there.
_PROBES: Final = 12


class _Flow(NamedTuple):
    """The activity of a queue within `ms`."""

    enqueued: int
    acked: int
    failed: int
    ms: int


class _Front(NamedTuple):
    """The first message of a queue's lowest priority, and the queue's counts when it was first seen there."""

    message: MessagePosition
    since_ms: int
    ready: int
    delivered: int


def has_backlog(queue: QueueDiagnostics) -> bool:
    """Return whether messages wait for the queue's workers."""
    is_idle = queue.settings.paused or queue.holds_dead_letters or queue.is_celery_queue
    return queue.ready > paused_count(queue) and not is_idle


class WaitWatch:
    def __init__(self, history: StatsHistory) -> None:
        self._history = history
        self._fronts: dict[str, _Front] = {}

    def retain(self, queues: Container[str]) -> None:
        self._fronts = {key: front for key, front in self._fronts.items() if key in queues}

    def find(self, view: View, queue: QueueDiagnostics, now_ms: int, *, detailed: bool) -> Finding | None:
        """Call this for queues that have a backlog."""
        if (loop := release_rules.find(view, queue, now_ms)) is not None:
            return loop
        reads = BacklogOrderReads(view)
        if queue.oldest_ready_ms is None or (lowest := reads.lowest_priority(queue.key)) is None:
            return None
        age_ms_min = _DETAILED_MS if detailed else _LISTED_MS
        if (starved := self._find_starved(view, queue, lowest, now_ms, age_ms_min)) is not None:
            return starved
        age_ms = now_ms - queue.oldest_ready_ms
        if age_ms < age_ms_min:
            return None
        flow = self._flow(view, queue, now_ms, age_ms)
        bound_ms = None
        if flow.acked <= max(flow.failed, 2):
            # Other rules report jobs that fail. The bound is too uncertain for the list of all queues.
            bound_ms = _ms_per_job_min(view, queue, now_ms) if detailed and not flow.failed else None
            if bound_ms is None:
                return None
        waiting = queue.ready - (paused_count(queue) if detailed else queue.blocked)
        wait_ms = waiting * flow.ms // flow.acked if bound_ms is None else waiting * bound_ms
        is_fair = bool(view.options(queue.key).get("fair"))
        if detailed:
            is_reported = wait_ms >= (MINUTE_MS if age_ms >= _LONG_MS and bound_ms is None else _LONG_MS)
        else:
            is_throttled = any(name != "max_leased_per_group" for name in queue.limits)
            has_arrivals = lowest.last_enqueue_ms >= max(queue.oldest_ready_ms + MINUTE_MS, now_ms - _ARRIVAL_MS)
            is_reported = wait_ms >= _LONG_MS and has_arrivals and not is_throttled and not is_fair
        if not is_reported:
            return None
        ahead, remedy = _describe_backlog(reads, queue.key, is_fair=is_fair)
        if lowest.higher is not None:
            ahead = f" Messages of priority {lowest.higher} go before those of priority {lowest.priority}.{ahead}"
        return make_finding(
            "long-wait",
            queue.key,
            None,
            queue=identifiers.queue_name(queue.key),
            waiting=waiting,
            wait=format_waiting(waiting),
            age=format_duration(age_ms),
            estimate=_describe_wait(waiting, wait_ms, flow if bound_ms is None else None),
            ahead=ahead,
            advice=throughput_advice(queue) + remedy,
        )

    def _find_starved(
        self, view: View, queue: QueueDiagnostics, lowest: LowestPriority, now_ms: int, age_ms_min: int
    ) -> Finding | None:
        if queue.blocked or lowest.higher is None:  # the first message may wait for its group, or is delivered next
            self._fronts.pop(queue.key, None)
            return None
        front = self._fronts.get(queue.key)
        delivered = view.counter_values(queue.key)["delivered"]
        if front is None or front.message != lowest.first:
            front = self._fronts[queue.key] = _Front(lowest.first, now_ms, queue.ready, delivered)
        elapsed_ms = now_ms - front.since_ms
        drained = front.ready - queue.ready
        ends_soon = queue.ready * elapsed_ms < drained * _LONG_MS
        if elapsed_ms < age_ms_min or delivered - front.delivered < _ACKS_MIN or ends_soon:
            return None
        return make_finding(
            "starved-priority",
            queue.key,
            front.since_ms,
            queue=identifiers.queue_name(queue.key),
            priority=lowest.priority,
            higher=lowest.higher,
            since=format_time(front.since_ms, now_ms),
            waiting=queue.ready,
            wait=format_waiting(queue.ready),
            end=_describe_end(queue.ready, drained, elapsed_ms),
            advice=throughput_advice(queue),
        )

    def _flow(self, view: View, queue: QueueDiagnostics, now_ms: int, age_ms: int) -> _Flow:
        """Measure only since the backlog began: before that, the workers were partly idle."""
        growth, ms = view.growth(queue.key, min(MINUTE_MS, age_ms - 10_000), now_ms)
        flow = _Flow(growth["enqueued"], growth["acked"], growth["nacked"] + growth["expired"], ms)
        minutes = min(age_ms // MINUTE_MS - 1, _HISTORY_MINUTES)
        if flow.acked >= _ACKS_MIN or minutes < 2 or not queue.leased:
            return flow
        values = self._history.queue_samples(queue, minutes * MINUTE_MS).values
        enqueued, acked, failed = (sum(filter(None, values[name])) for name in ("enqueued", "acked", "failed"))
        known_ms = sum(count is not None for count in values["acked"]) * MINUTE_MS
        return _Flow(enqueued, acked, failed, known_ms) if acked > flow.acked else flow


def _ms_per_job_min(view: View, queue: QueueDiagnostics, now_ms: int) -> int | None:
    """Return the time between two acks if every running job completed now, or None if the workers have just begun."""
    oldest = view.active_leases(queue.key, 1)
    if not oldest:
        return None
    growth, ms = view.growth(queue.key, MINUTE_MS, now_ms)
    jobs = growth["acked"] + queue.leased
    if jobs <= growth["delivered"]:  # no job was running a minute ago, so the workers may have been absent
        ms = min(ms, now_ms - oldest[0].since_ms)
    return ms // jobs if ms >= _DETAILED_MS else None


def _describe_wait(waiting: int, wait_ms: int, flow: _Flow | None) -> str:
    """Without `flow`, `wait_ms` is a lower bound."""
    length = _format_estimate(wait_ms)
    if flow is None:
        return f"If they take as long as the latest jobs, the last one waits at least another {length}"
    rate = format_rate(flow.acked * 1000 / flow.ms)
    end = _describe_end(waiting, flow.acked - flow.enqueued, flow.ms)
    period = format_duration(flow.ms)  # `slow-consumers` reports another rate, because it averages over a longer time
    return f"At {rate} acks a second, measured over {period}, the last one starts in about {length}. {end}"


def _describe_backlog(reads: BacklogOrderReads, key: str, *, is_fair: bool) -> tuple[str, str]:
    """Return sentences on the handler and the group that have most of the backlog, and advice that names neither."""
    text = remedy = ""
    handler, percent = _majority(reads.backlog(key, probes=0 if is_fair else _PROBES).handlers)
    if handler:
        text = f" In a sample, {percent} % are for `{shorten(handler)}`."
        remedy = " To let urgent jobs pass, enqueue them with a higher priority, or give them their own queue."
    # In a fair queue, no group is ahead of the others.
    group, percent = _majority({} if is_fair else reads.ready_by_group(key, _PROBES))
    if group:
        text += f" About {percent} % are in the group `{shorten(group)}`."
        remedy += " With the setting `fair`, the queue serves its groups in turn."
    return text, remedy


def _majority(counts: Mapping[str | None, float]) -> tuple[str | None, int]:
    """Return the name that has more than half of the total, and its share in percent."""
    total = sum(counts.values())
    return next(((name, round(100 * count / total)) for name, count in counts.items() if 2 * count > total), (None, 0))


def _describe_end(waiting: int, drained: int, within_ms: int) -> str:
    if drained <= 0:
        return "The backlog is not shrinking"
    return f"The backlog will be gone in about {_format_estimate(waiting * within_ms // drained)}"


def _format_estimate(ms: int) -> str:
    return format_duration(max(round(ms / MINUTE_MS), 1) * MINUTE_MS)
