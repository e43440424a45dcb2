"""Defines the Prometheus metrics of `/metrics`: their names, help texts, and where their values come from.

`make docs` writes these tables into the manual. The values are running totals that the state machine and the API
maintain, so a scrape costs the same for any number of queues.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import accumulate
from typing import Any, Literal, NamedTuple

from prometheus_client import CollectorRegistry, Metric, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

from raftq.api.diagnosis.cause_types import TEMPLATES, CauseType, Level
from raftq.api.diagnosis.muting import muted_types
from raftq.api.http import identifiers
from raftq.api.request.shared_state import SharedState
from raftq.api.routes.stats import age_seconds
from raftq.queues.commands import Ack, Enqueue, LeaseBy
from raftq.queues.views.trackers.discards import RECENT_MINUTES
from raftq.queues.views.trackers.incidents import IncidentReads
from raftq.queues.views.trackers.job_timings import Timings
from raftq.replication.replica import NotLeader, Status
from raftq.replication.stage_metrics import BOUNDS, Histogram


class Scrape(NamedTuple):
    """The data from which one `/metrics` response is rendered."""

    shared: SharedState
    status: Status
    #: Counters summed over all queues, and the age of the oldest ready message. None while a snapshot replaces the
    #: tables.
    sums: dict[str, int] | None
    oldest_seconds: float | None
    #: (type, level) -> number of causes of stuck work. None if the causes are unknown.
    causes: Mapping[tuple[CauseType, Level], int] | None
    #: The only namespace that the response may name. None: all.
    namespace: str | None
    timings: Timings = Timings(None, None)

    def may_name(self, namespace: str | None) -> bool:
        return self.namespace is None or namespace in (None, self.namespace)


#: Limit settings for which `raftq_limits_met_total` counts how often they were hit.
LIMITS = (
    "connections_max",
    "connections_per_client_max",
    "requests_max",
    "held_bytes_max",
    "streams_max",
    "waits_max",
    "forwards_max",
    "target_bytes_max",
    "field_bytes_max",
    "fields_max",
    "head_bytes_max",
    "head_seconds_max",
    "body_seconds_max",
    "write_seconds_max",
    "idle_seconds_max",
)

#: One sample of a metric: (the values of its labels, its value).
Sample = tuple[tuple[str, ...], Any]


class Family(NamedTuple):
    name: str
    kind: Literal["counter", "gauge", "histogram"]
    help: str
    samples: Callable[[Scrape], Iterable[Sample]]
    labels: tuple[str, ...] = ()

    def collect(self, scrape: Scrape) -> Metric | None:
        """Return the metric with its current samples, or None if it has no samples."""
        samples = list(self.samples(scrape))
        if not samples:
            return None
        metric: Any = _METRIC_CLASSES[self.kind](self.name, self.help, labels=self.labels)
        for labels, value in samples:
            sample = (_buckets(value), value.sum) if isinstance(value, Histogram) else (value,)
            metric.add_metric(labels, *sample)
        return metric  # type: ignore[no-any-return]


_METRIC_CLASSES: dict[str, Any] = {
    "counter": CounterMetricFamily,
    "gauge": GaugeMetricFamily,
    "histogram": HistogramMetricFamily,
}
_BOUNDS = [*(f"{bound:g}" for bound in BOUNDS), "+Inf"]


def _buckets(histogram: Histogram) -> list[tuple[str, int]]:
    return list(zip(_BOUNDS, accumulate(histogram.counts), strict=True))


def _coalesced(command: type[Any]) -> Callable[[Scrape], Iterator[Sample]]:
    return _unlabelled(lambda s: s.shared.coalescers[command].coalesced)


def _unlabelled(value: Callable[[Scrape], Any]) -> Callable[[Scrape], Iterator[Sample]]:
    """Wrap `value` in a function that yields one sample without labels, or no sample if `value` returns None."""

    def samples(scrape: Scrape) -> Iterator[Sample]:
        sample = value(scrape)
        if sample is not None:
            yield (), sample

    return samples


def _roles(scrape: Scrape) -> Iterator[Sample]:
    status = scrape.status
    for role in ("leader", "follower", "candidate"):
        yield (status.node_id, role), float(status.role == role)


def _peer_lag_entries(scrape: Scrape) -> Iterator[Sample]:
    status = scrape.status
    if status.role == "leader":
        for peer in status.peers:
            if peer.id != status.node_id and peer.match_index is not None:
                yield (peer.id,), max(status.last_index - peer.match_index, 0)


def _peer_lag_seconds(scrape: Scrape) -> Iterator[Sample]:
    return (((peer,), lag) for peer, lag in sorted(scrape.shared.node.replica.stages.peer_lags.items()))


def _standby_lags(scrape: Scrape) -> Iterator[Sample]:
    for peer in scrape.status.peers:
        if peer.lag_seconds is not None:
            yield (peer.id,), peer.lag_seconds
        elif peer.standby and peer.recovery_point_ms is None:
            yield (peer.id,), float("inf")


def _reachable(scrape: Scrape) -> Iterator[Sample]:
    return (((peer.id,), peer.reachable) for peer in scrape.status.peers if peer.id != scrape.status.node_id)


def _halted(scrape: Scrape) -> Iterator[Sample]:
    status = scrape.status
    halt = scrape.status.halt
    own = next((other for other in status.halts if other.node == status.node_id), None)
    if halt is None or own is None:
        yield ("", "", "", ""), 0
    elif halt.index != own.index:  # the summary is about the halt of another node
        yield (str(own.index), own.error, "", ""), 1
    else:
        yield (str(halt.index), halt.error, ",".join(halt.missing), halt.command), 1


def _machine_errors(scrape: Scrape) -> Iterator[Sample]:
    counts = scrape.shared.node.replica.machine_errors
    return (((method,), counts.get(method, 0)) for method in ("apply", "admit", "due", "weight_of"))


def _stages(scrape: Scrape) -> Iterator[Sample]:
    stages = scrape.shared.node.replica.stages
    yield ("turn",), scrape.shared.admission.refusal_delays
    yield ("parse",), scrape.shared.counters.parse_seconds
    yield ("wait",), stages.waited
    yield ("replicate",), stages.replicated
    yield ("commit",), stages.committed
    yield ("apply",), stages.applied


def _requests(scrape: Scrape) -> Iterator[Sample]:
    for (method, pattern, status), count in scrape.shared.counters.responses.items():
        yield (method, pattern, str(status)), count


def _limits_met(scrape: Scrape) -> Iterator[Sample]:
    return (((limit,), scrape.shared.counters.limit_hits[limit]) for limit in LIMITS)


def _clock_offset(scrape: Scrape) -> float | None:
    offset_ms = scrape.status.clock_offset_ms
    return None if offset_ms is None else offset_ms / 1000


def _cluster_sum(name: str) -> Callable[[Scrape], Iterator[Sample]]:
    return _unlabelled(lambda scrape: None if scrape.sums is None else scrape.sums[name])


#: Gauges that exist per queue and for all queues together: counter name in the tables -> (metric name, help).
QUEUE_COUNTS = {
    "ready": (
        "raftq_queue_messages_ready",
        "Messages that wait for a worker, including those that `max_leased_per_group` holds back.",
    ),
    "leased": ("raftq_queue_messages_leased", "Messages that are leased."),
    "delayed": ("raftq_queue_messages_delayed", "Messages whose delay has not expired yet."),
    "bytes": ("raftq_queue_messages_bytes", "Total size of the messages, including their attributes."),
}
QUEUE_TOTALS = {
    "enqueued": "Messages enqueued.",
    "delivered": "Deliveries. Each lease of a message counts as one.",
    "acked": "Messages acked.",
    "nacked": "Messages nacked, or released with the reason of a failure.",
    "released": "Messages released without a reason.",
    "expired": "Messages whose lease expired.",
    "duplicates": "Messages dropped as duplicates because an earlier message had the same dedup id.",
    "rejected": "Messages rejected. All failed attempts are the sum of rejected, nacked and expired.",
    "dead_lettered": "Messages moved to a dead-letter queue.",
    "discarded": "Expired messages that were discarded, because the queue has no `dead_letter_queue`.",
    "removed": "Messages purged, replaced, or deleted by id.",
    "redriven": "Messages moved by a redrive or an edit, usually out of a dead-letter queue.",
}
OLDEST = (
    "raftq_queue_oldest_ready_age_seconds",
    "Age of the oldest ready message, not counting the delay with which it was enqueued. 0 if no message is ready.",
)
#: (metric name, help) of the percentiles, in the order of `timing_values`.
TIMINGS = tuple(
    (
        f"raftq_queue_{kind}_{percentile}_seconds",
        f"{title} of the time {span}, in the last 5 minutes. Absent if there were no {events}.",
    )
    for kind, span, events in (
        ("wait", "until a message's first lease", "leases"),
        ("run", "from lease to ack", "acks"),
    )
    for percentile, title in (("p50", "Median"), ("p99", "99th percentile"))
)


def timing_values(timings: Timings) -> list[float | None]:
    """Return the value of each metric in `TIMINGS`."""
    return [None if ms is None else ms / 1000 for found in timings for ms in found or (None, None)]


def _timing(index: int) -> Callable[[Scrape], float | None]:
    return lambda scrape: timing_values(scrape.timings)[index]


def total_name(total: str) -> str:
    return f"raftq_queue_messages_{total}_total"


def _gauge(name: str, text: str, value: Callable[[Scrape], float | None]) -> Family:
    return Family(name, "gauge", text, _unlabelled(value))


def _node_families() -> Iterator[Family]:
    yield Family(
        "raftq_build_info",
        "gauge",
        "Always 1. The label contains the version of raftq.",
        lambda s: [((s.shared.node.version,), 1)],
        ("version",),
    )
    yield _gauge(
        "raftq_ready",
        "1 if this node can serve writes: it is the leader, or it can forward them to the leader.",
        _is_ready,
    )
    text = "1 if a bug has halted this node at a log entry. `entry` is the index of that entry, and `error` is the "
    text += "exception. `command` is the command that makes the cluster skip the entry. `missing` lists the nodes "
    text += "that have not yet agreed to skip it."
    yield Family("raftq_halted", "gauge", text, _halted, ("entry", "error", "missing", "command"))
    text = "Exceptions in the state machine of this node. The label `method` shows the effect. With `apply`, a log "
    text += "entry failed. With `admit` or `weight_of`, a request was refused. With `due`, timers run late."
    yield Family("raftq_machine_errors_total", "counter", text, _machine_errors, ("method",))
    yield Family(
        "raftq_role", "gauge", "1 for the current role of this node, 0 for the others.", _roles, ("node", "role")
    )
    yield Family(
        "raftq_requests_total", "counter", "Completed HTTP requests.", _requests, ("method", "route", "status")
    )
    text = "WebSocket operations that were refused because the token does not allow them. Refused HTTP requests are "
    text += "counted in `raftq_requests_total`."
    yield Family("raftq_stream_forbidden_total", "counter", text, _unlabelled(lambda s: s.shared.counters.forbidden))
    text = "Requests for one message that were stored by one command, together with concurrent requests."
    yield Family("raftq_coalesced_enqueues_total", "counter", text, _coalesced(Enqueue))
    text = "Requests to lease one message that shared a command with concurrent requests."
    yield Family("raftq_coalesced_leases_total", "counter", text, _coalesced(LeaseBy))
    text = "Acks of one message that shared a command with concurrent requests."
    yield Family("raftq_coalesced_acks_total", "counter", text, _coalesced(Ack))
    yield _gauge("raftq_requests_in_flight", "HTTP requests in progress.", lambda s: s.shared.counters.in_flight)
    yield _gauge("raftq_waiters", "Long polls that are waiting for a message.", lambda s: s.shared.waiters.waiting())
    text = "Long polls that are waiting for a cancellation."
    yield _gauge("raftq_cancellation_waiters", text, lambda s: s.shared.cancellations.waiting_requests)
    yield _gauge("raftq_connections", "Open client connections.", lambda s: s.shared.counters.connections)
    text = "Maximum number of connections: `connections_max`, or less if the system allows fewer open files."
    yield _gauge("raftq_connections_limit", text, lambda s: s.shared.node.limits.connections)
    yield _gauge("raftq_streams", "Open WebSockets.", lambda s: len(s.shared.websockets))
    text = "Writes and reads that this node has forwarded to the leader, and that are waiting for its response."
    yield _gauge("raftq_forwards", text, lambda s: s.shared.node.replica.forwards)
    text = "Number of times that a limit made this node refuse a request or close a connection. The label names the "
    text += "setting of the limit."
    yield Family("raftq_limits_met_total", "counter", text, _limits_met, ("limit",))
    text = "Time that requests spend in each stage. `parse` lasts from receiving the headers until the command is "
    text += "proposed to Raft. `wait` lasts until the command is in a log entry, and is measured for the first "
    text += "command of each entry. `replicate` lasts until a majority has the entry. Only the leader measures `wait` "
    text += "and `replicate`. `commit` is the time to write a log record to this node's disk. `apply` is the time to "
    text += "apply a group of committed entries. `turn` is the time by which an overloaded node delays a 429 "
    text += "response."
    yield Family("raftq_request_stage_seconds", "histogram", text, _stages, ("stage",))
    text = "Time to write one record of the Raft log to disk."
    yield Family(
        "raftq_commit_seconds", "histogram", text, _unlabelled(lambda s: s.shared.node.replica.stages.committed)
    )
    text = "Time to write a checkpoint, which saves the recent changes to the node's database on disk. Checkpoints "
    text += "run in the background."
    yield Family(
        "raftq_checkpoint_seconds", "histogram", text, _unlabelled(lambda s: s.shared.node.replica.stages.checkpointed)
    )
    text = "Event loop lag, measured as the delay of a timer that is due at least once per heartbeat."
    yield Family("raftq_loop_lag_seconds", "histogram", text, _unlabelled(lambda s: s.shared.node.replica.stages.lag))
    yield _gauge(
        "raftq_clock_offset_seconds",
        "Difference between this node's clock and the median of all nodes' clocks.",
        _clock_offset,
    )
    text = "How far cluster time (the clock for delays and schedules) is ahead of the nodes' clocks. This happens if "
    text += "the nodes' clocks are set back. Cluster time then runs at half speed until they catch up."
    yield _gauge("raftq_cluster_time_ahead_seconds", text, lambda s: s.shared.node.replica.ahead_ms() / 1000)


def _raft_families() -> Iterator[Family]:
    yield _gauge("raftq_raft_term", "Current Raft term.", lambda s: s.status.term)
    text = "Index of the last log entry that is known to be committed."
    yield _gauge("raftq_raft_commit_index", text, lambda s: s.status.commit_index)
    yield _gauge(
        "raftq_raft_applied_index",
        "Index of the last entry that this node has applied.",
        lambda s: s.status.applied_index,
    )
    yield _gauge("raftq_raft_last_index", "Index of the last entry in the log.", lambda s: s.status.last_index)
    yield _gauge(
        "raftq_raft_first_index", "Index of the oldest entry that is still in the log.", lambda s: s.status.first_index
    )
    yield _gauge("raftq_raft_log_bytes", "Approximate size of the Raft log.", lambda s: s.status.log_bytes)
    text = "Time from proposing the first command of a log entry until a majority has the entry on disk. Leader "
    text += "only."
    latency = _unlabelled(lambda s: s.shared.node.replica.stages.latency)
    yield Family("raftq_raft_commit_latency_seconds", "histogram", text, latency)
    text = "Number of log entries that the peer has not confirmed yet. Leader only."
    yield Family("raftq_raft_peer_lag_entries", "gauge", text, _peer_lag_entries, ("peer",))
    text = "Time until the peer confirms that it has written new entries to disk. Leader only."
    yield Family("raftq_raft_peer_lag_seconds", "histogram", text, _peer_lag_seconds, ("peer",))
    text = "1 if this node is connected to the peer, and has heard from it in the last 3 seconds."
    yield Family("raftq_raft_peer_reachable", "gauge", text, _reachable, ("peer",))
    text = "How far the standby's data is behind the cluster, in seconds. The value is +Inf while the standby has no "
    text += "data yet."
    yield Family("raftq_standby_lag_seconds", "gauge", text, _standby_lags, ("standby",))


def _queue_families() -> Iterator[Family]:
    suffix = " All queues together"
    yield Family("raftq_queues", "gauge", "Number of queues.", _cluster_sum("queues"))
    for count, (name, text) in QUEUE_COUNTS.items():
        yield Family(name, "gauge", f"{text}{suffix}.", _cluster_sum(count))
    text = f"{OLDEST[1]}{suffix}. With more than 100 queues, the value may be temporarily out of date."
    yield _gauge(OLDEST[0], text, lambda s: s.oldest_seconds)
    for index, (name, text) in enumerate(TIMINGS):
        yield _gauge(name, f"{text}{suffix}.", _timing(index))
    for total, text in QUEUE_TOTALS.items():
        yield Family(total_name(total), "counter", f"{text}{suffix}, including deleted ones.", _cluster_sum(total))
    yield _gauge(
        "raftq_recently_discarded_messages",
        f"Messages discarded in the last {RECENT_MINUTES} minutes, without Celery's expired events and commands. A "
        "node forgets them when it restarts.",
        _recently_discarded,
    )


def _recently_discarded(scrape: Scrape) -> int | None:
    replica = scrape.shared.node.replica
    return None if scrape.sums is None else IncidentReads(replica.stale()).recently_discarded(replica.wall_ms())


def _is_ready(scrape: Scrape) -> bool:
    shared = scrape.shared
    status = scrape.status
    # A follower that cannot load its copy gets no entries, and so cannot see whether the leader commits any.
    is_stalled = shared.commit_watch.is_stalled(status) or status.node_id in status.copy_problems
    return status.ready and not (shared.node.replica.is_standby or shared.is_replaced or is_stalled)


def _causes(scrape: Scrape) -> Iterator[Sample]:
    """Yield the number of current causes of stuck work for each type and level, with 0 for types that have none."""
    if scrape.causes is not None:
        counts = dict.fromkeys(((kind, template.level) for kind, template in TEMPLATES.items()), 0)
        yield from {**counts, **scrape.causes}.items()


def _quarantines(scrape: Scrape) -> Iterator[Sample]:
    if scrape.sums is not None:
        for info in scrape.shared.node.replica.stale().quarantines():
            if scrape.may_name(info.namespace):
                yield (info.kind, info.namespace or "", info.name, str(info.entry), info.error), 1


def _waiting_workers(scrape: Scrape) -> Iterator[Sample]:
    if scrape.sums is None:
        return

    replica = scrape.shared.node.replica
    view = replica.stale()
    for wait in scrape.shared.members.waiting_workers.summary():
        namespace, name = identifiers.split_key(wait.queue)
        is_listed = view.settings(wait.queue) is not None and "waiting-worker" not in muted_types(view, wait.queue)
        if is_listed and scrape.may_name(namespace):
            yield (namespace, name, " ".join(wait.missing), wait.reason), (replica.wall_ms() - wait.since_ms) / 1000


def _signal_stores(scrape: Scrape) -> Iterator[Sample]:
    if scrape.sums is None:
        return
    view = scrape.shared.node.replica.stale()
    for namespace in filter(scrape.may_name, view.signal_namespaces()):
        usage = view.signal_usage(namespace)
        yield (namespace, "all"), usage.stored
        yield (namespace, "undelivered"), usage.undelivered


#: Name and help of the causes metric, used by both `/metrics` and `/metrics/detailed`.
CAUSES = (
    "raftq_causes",
    "Number of problems that `raftq why` currently reports, by type and level. A long job counts after 5 minutes.",
)

#: The metrics of `/metrics`, except those that the node measures itself (such as disk space) and the process metrics.
FAMILIES = (
    *_node_families(),
    *_raft_families(),
    *_queue_families(),
    Family(CAUSES[0], "gauge", CAUSES[1], _causes, ("type", "level")),
    Family(
        "raftq_signal_store_ratio",
        "gauge",
        "How full the signal store of a namespace is, from 0 to 1, with `all` signals and with the `undelivered` "
        "signals. When the undelivered signals fill it, a signal for which no job waits is refused.",
        _signal_stores,
        ("signal_namespace", "signals"),
    ),
    Family(
        "raftq_quarantined",
        "gauge",
        "1 for each queue, topic, batch, schedule or background task that is quarantined (stopped because of a bug in "
        "raftq). The labels `entry` and `error` show the log entry that failed, and its exception.",
        _quarantines,
        ("kind", "owner_namespace", "name", "entry", "error"),
    ),
    Family(
        "raftq_worker_waiting_seconds",
        "gauge",
        "For each queue that lacks a setting which a worker declares: how long its workers have waited, without taking "
        "jobs. `missing` lists the settings. `obstacle` is `forbidden`, `leased` or `conflict`.",
        _waiting_workers,
        ("owner_namespace", "name", "missing", "obstacle"),
    ),
)


def render(shared: SharedState, causes: Mapping[tuple[CauseType, Level], int] | None, namespace: str | None) -> bytes:
    """Return the body of `/metrics`.

    causes: (type, level) -> number of causes, or None if they are unknown.
    namespace: leave out the series that name another namespace. None keeps all.
    """
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_NodeCollector(_take_scrape(shared, causes, namespace)))
    ProcessCollector(registry=registry)
    return generate_latest(registry)


class _NodeCollector(Collector):
    def __init__(self, scrape: Scrape) -> None:
        self._scrape = scrape

    def describe(self) -> Iterable[Metric]:
        return ()

    def collect(self) -> Iterator[Metric]:
        scrape = self._scrape
        for family in FAMILIES:
            metric = family.collect(scrape)
            if metric is not None:
                yield metric
        for name, text, kind, value in scrape.shared.node.measures():
            metric = _METRIC_CLASSES[kind](name, text)
            metric.add_metric((), value)
            yield metric


def _take_scrape(
    shared: SharedState, causes: Mapping[tuple[CauseType, Level], int] | None, namespace: str | None
) -> Scrape:
    replica = shared.node.replica
    status = replica.status()
    try:
        sums = replica.stale().sums()
        timings = replica.stale().timings(None, replica.wall_ms())
        since_ms = shared.oldest.ready_ms(replica)
    except NotLeader:
        return Scrape(shared, status, None, None, causes, namespace)
    if since_ms is None:
        return Scrape(shared, status, sums, None if sums["ready"] else 0.0, causes, namespace, timings)
    return Scrape(shared, status, sums, age_seconds(since_ms, replica.wall_ms()), causes, namespace, timings)
