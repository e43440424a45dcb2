"""Serves GET /metrics and GET /metrics/detailed for Prometheus.

The detailed route scans every queue, in small steps.
"""

import asyncio
from collections import Counter
from collections.abc import Container, Iterable
from functools import partial
from operator import attrgetter
from typing import NamedTuple

import structlog
from prometheus_client.exposition import CONTENT_TYPE_LATEST

from raftq.api.diagnosis.cause_types import CauseType, Level
from raftq.api.diagnosis.metrics_summary import CauseLabels
from raftq.api.http import identifiers
from raftq.api.http.problems import Problem
from raftq.api.http.responses import Response, StreamedResponse
from raftq.api.monitoring import metric_families
from raftq.api.monitoring.diagnosis_routes import cause_labels
from raftq.api.monitoring.metric_families import OLDEST, QUEUE_COUNTS, QUEUE_TOTALS, TIMINGS, timing_values, total_name
from raftq.api.monitoring.monitoring_state import MonitoringState, monitoring_state
from raftq.api.request import auth, grants
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import name_parameter
from raftq.api.routes.stats import age_seconds
from raftq.api.state.incremental_scans import RECORDS_PER_STEP, Scanner
from raftq.queues.counters import COUNTS, TOTALS
from raftq.queues.views.view import QueueCounters, View
from raftq.replication.replica import NotLeader, Replica

#: Maximum number of queues in one response of `/metrics/detailed`.
QUEUES_MAX = 10_000
#: How long a scrape waits for the diagnosis of why work is stuck. After that, it reports the previous diagnosis.
_CAUSES_TIMEOUT_SECONDS = 0.25
#: Number of output lines that are rendered before yielding to the event loop.
_LINES_PER_STEP = 1_000
_TYPE_AND_LEVEL = attrgetter("type", "level")

_log = structlog.get_logger("raftq.api")


async def scrape(ctx: RequestContext) -> Response:
    """GET /metrics: Return the metrics of this node, for Prometheus."""
    shared = monitoring_state(ctx)
    namespace = None if ctx.token is None or ctx.token.namespace == grants.ALL else ctx.token.namespace
    text = await shared.scanner.share(ctx, ("metrics", namespace), lambda: _render(shared, namespace))
    return Response(text, content_type=CONTENT_TYPE_LATEST)


async def _render(shared: MonitoringState, namespace: str | None) -> bytes:
    causes = await cause_labels(shared, _CAUSES_TIMEOUT_SECONDS)
    counts: Counter[tuple[CauseType, Level]] | None = None
    if causes is not None:
        counts = Counter()
        for kind, count in await shared.scanner.map_in_steps(
            causes, lambda page: Counter(map(_TYPE_AND_LEVEL, page)).items()
        ):
            counts[kind] += count
    return await shared.scanner.step(partial(metric_families.render, shared, counts, namespace))


# `/metrics/detailed` formats its text itself, because prometheus-client renders everything in one call, which would
# block the event loop.


class _Row(NamedTuple):
    queue: str
    #: None: the queue has no series of that metric.
    values: tuple[float | None, ...]


#: (metric name, kind, help) for each element of `_Row.values`.
DETAILED = (
    *((name, "gauge", text) for name, text in QUEUE_COUNTS.values()),
    *((total_name(total), "counter", text) for total, text in QUEUE_TOTALS.items()),
    (OLDEST[0], "gauge", OLDEST[1]),
    *((name, "gauge", text) for name, text in TIMINGS),
)
#: (name, kind, help) of the two metrics that follow the per-queue counts in the output. The metric for causes of stuck
#: work has the labels `type` and `level` in addition to `queue`.
CAUSES = (metric_families.CAUSES[0], "gauge", metric_families.CAUSES[1])
TRUNCATED = ("raftq_detailed_cut", "gauge", f"1 when the answer has only the first {QUEUES_MAX:,} queues.")

assert tuple(QUEUE_COUNTS) == COUNTS
assert tuple(QUEUE_TOTALS) == TOTALS


async def scrape_detailed(ctx: RequestContext) -> Response:
    """GET /metrics/detailed?queue=&prefix=: Return the counts of each queue, for Prometheus. At most 10,000 queues are
    shown, ordered by name."""
    prefix = name_parameter(ctx, "prefix") or ""
    queue = ctx.query.get("queue")
    if queue is not None:
        identifiers.queue_key(queue, "query.queue")
    key = ("detailed", identifiers.namespace(), prefix, queue)
    scanner = ctx.shared.scanner
    try:
        with scanner.permit(ctx):
            chunks = await scanner.share(ctx, key, lambda: _render_detailed(monitoring_state(ctx), prefix, queue))
    except NotLeader:
        detail = "This node is replacing its data with a snapshot, and has no counts now. Retry."
        raise Problem("no-leader", detail, retry_after=1) from None
    auth.check_token_still_valid(ctx)
    response = StreamedResponse(content_type=CONTENT_TYPE_LATEST)
    size = sum(map(len, chunks))
    with ctx.connection.holding_bytes(size):
        await response.begin(ctx.connection, ctx.request, size)
        try:
            for chunk in chunks:
                async with asyncio.timeout(ctx.node.limits.read_seconds):
                    await response.send(chunk)
        except Exception as error:  # Part of the body was already sent, so it is too late for an error response.
            _log.warning("a metrics response was cut off", reason=str(error) or type(error).__name__)
    return response


async def _render_detailed(shared: MonitoringState, prefix: str, queue: str | None) -> list[bytes]:
    """Return the body of `/metrics/detailed` in chunks, ordered by metric."""
    replica = shared.node.replica
    scanner = shared.scanner
    async with scanner.exclusive():
        if queue is None:
            rows, truncated = await _read_queues(replica, scanner, prefix)
        else:
            rows = _read_one_queue(replica, queue, prefix)
            truncated = False
        chunks = []
        for column, (name, kind, text) in enumerate(DETAILED):
            chunks.append(f"# HELP {name} {text}\n# TYPE {name} {kind}\n".encode())
            for start in range(0, len(rows), _LINES_PER_STEP):
                lines = await scanner.step(partial(_metric_lines, name, column, rows[start : start + _LINES_PER_STEP]))
                chunks.append(lines)
    causes = await cause_labels(shared, _CAUSES_TIMEOUT_SECONDS) or ()
    name, kind, text = CAUSES
    chunks.append(f"# HELP {name} {text}\n# TYPE {name} {kind}\n".encode())
    key_prefix = f"{identifiers.namespace()}/"
    listed = {row.queue for row in rows}
    labels = await scanner.map_in_steps(causes, partial(_filter_causes, key_prefix, listed))
    chunks.append(await scanner.step(partial(_cause_lines, labels)))
    name, kind, text = TRUNCATED
    return [*chunks, f"# HELP {name} {text}\n# TYPE {name} {kind}\n{name} {truncated:d}\n".encode()]


def _metric_lines(name: str, column: int, rows: list[_Row]) -> bytes:
    # Queue names contain no character that needs escaping in a label.
    return "".join(
        [f'{name}{{queue="{queue}"}} {values[column]}\n' for queue, values in rows if values[column] is not None]
    ).encode()


def _filter_causes(key_prefix: str, queues: Container[str], causes: Iterable[CauseLabels]) -> list[CauseLabels]:
    """Return the causes that concern `queues`, which are names within the namespace that `key_prefix` selects."""
    in_namespace = [cause for cause in causes if cause.queue is not None and cause.queue.startswith(key_prefix)]
    names = ((cause, identifiers.queue_name(cause.queue or "")) for cause in in_namespace)
    # A finding may concern a partitioned queue as a whole, but `queues` lists only its partitions (`name.0`, `name.1`,
    # ...). So also look for the first partition.
    return [cause for cause, name in names if name in queues or f"{name}.0" in queues]


def _cause_lines(causes: Iterable[CauseLabels]) -> bytes:
    """Return one metric line for each combination of queue, cause type and level."""
    return "".join(
        f'{CAUSES[0]}{{queue="{identifiers.queue_name(cause.queue or "")}",'
        f'type="{cause.type}",level="{cause.level}"}} {count}\n'
        for cause, count in Counter(causes).items()
    ).encode()


def _read_one_queue(replica: Replica[View], queue: str, prefix: str) -> list[_Row]:
    view = replica.stale()
    info = view.queue(identifiers.queue_key(queue))
    if info is None or not queue.startswith(prefix):
        return []
    values = tuple(view.counter_values(info.key).values())
    return [_to_row(view, QueueCounters(info.key, values, info.oldest_ready_ms, info.created_index), replica.wall_ms())]


async def _read_queues(replica: Replica[View], scanner: Scanner, prefix: str) -> tuple[list[_Row], bool]:
    """Return the metric values of up to `QUEUES_MAX` queues, one `_Row` for each, and whether there are more queues."""
    rows: list[_Row] = []
    cursor: str | None = None
    while len(rows) < QUEUES_MAX:
        count = min(RECORDS_PER_STEP, QUEUES_MAX - len(rows))
        page, cursor = await scanner.step(partial(_read_page, replica, prefix, count, cursor))
        rows += page
        if cursor is None:
            return rows, False
    return rows, True


def _read_page(replica: Replica[View], prefix: str, count: int, cursor: str | None) -> tuple[list[_Row], str | None]:
    view = replica.stale()
    now_ms = replica.wall_ms()
    page, cursor = view.counters_page(identifiers.namespace(), prefix, count, cursor)
    return [_to_row(view, counters, now_ms) for counters in page], cursor


def _to_row(view: View, counters: QueueCounters, now_ms: int) -> _Row:
    age = age_seconds(counters.oldest_ready_ms, now_ms) or 0.0
    return _Row(
        identifiers.queue_name(counters.key),
        (*counters.values, age, *timing_values(view.timings(counters.key, now_ms))),
    )
