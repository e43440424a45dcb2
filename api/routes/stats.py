"""Route handlers for message counts and rates, of one queue and of all queues.

The state machine maintains the sums over all queues, so no request has to read every queue.
"""

from functools import partial
from typing import Any

from raftq.api.http import identifiers, problems, response_schemas
from raftq.api.http.responses import Response
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import (
    PAGE_MAX,
    bool_parameter,
    int_parameter,
    name_parameter,
    requested_view,
    require_queue,
)
from raftq.queues.counters import COUNTS, TOTALS
from raftq.queues.views.view import QueueCounters, QueueInfo, View

#: The periods in seconds over which rates are measured, in the order of the fields of `Rates`.
PERIODS = (10, 60)


async def of_queue(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/stats: Count the messages of a queue."""
    queue = ctx.queue
    view = await requested_view(ctx)
    info = require_queue(view, queue)
    counts = _fields(view, info.key, _values(info), info.oldest_ready_ms, ctx.node.replica.wall_ms())
    return ctx.respond(
        response_schemas.QueueStats(**counts, name=identifiers.queue_name(queue), paused=info.settings.paused)
    )


async def of_all(ctx: RequestContext) -> Response:
    """GET /v1/stats: Count the messages of all queues together."""
    await requested_view(ctx)
    return ctx.respond(await ctx.shared.scanner.step(partial(_total_stats, ctx)))


def _total_stats(ctx: RequestContext) -> response_schemas.AllStats:
    replica = ctx.node.replica
    view = replica.stale()
    sums = view.sums()
    counts = _fields(view, None, sums, ctx.shared.oldest.ready_ms(replica), replica.wall_ms())
    return response_schemas.AllStats(**counts, queues=sums["queues"])


async def queue_counts_page(ctx: RequestContext) -> Response:
    """GET /healthz?queues=true: a page of queues with the number of their messages, as this node has applied them."""
    prefix = name_parameter(ctx, "prefix")
    cursor = name_parameter(ctx, "cursor")
    limit = int_parameter(ctx, "limit", 100, minimum=1, maximum=PAGE_MAX)
    replica = ctx.node.replica

    def read(count: int, cursor: str | None) -> tuple[list[QueueCounters], str | None]:
        return replica.stale().counters_page(identifiers.namespace(), prefix or "", count, cursor, oldest=False)

    page, cursor = await ctx.shared.scanner.page(ctx, limit, cursor, read)
    queues = {}
    for counters in page:
        ready, leased, delayed, _ = counters.values[: len(COUNTS)]
        counts = {"messages": ready + leased + delayed, "ready": ready, "leased": leased, "delayed": delayed}
        queues[identifiers.queue_name(counters.key)] = counts
    return ctx.respond({"status": "ok", "queues": queues, "cursor": cursor})


def queue_counts(view: View, info: QueueInfo, now_ms: int) -> response_schemas.Counts:
    return response_schemas.Counts(**_fields(view, info.key, _values(info), info.oldest_ready_ms, now_ms))


def _values(info: QueueInfo) -> dict[str, int]:
    return {name: getattr(info, name) for name in COUNTS + TOTALS}


def _fields(view: View, key: str | None, values: dict[str, int], oldest_ms: int | None, now_ms: int) -> dict[str, Any]:
    """Return the fields of `Counts`. `key` is None for all queues together."""
    wait, run = (
        found and response_schemas.Percentiles(found.p50_ms / 1000, found.p99_ms / 1000)
        for found in view.timings(key, now_ms)
    )
    return {name: values[name] for name in COUNTS} | {
        "oldest_ready_seconds": age_seconds(oldest_ms, now_ms),
        "wait_seconds": wait,
        "run_seconds": run,
        "totals": response_schemas.Totals(**{name: values[name] for name in TOTALS}),
        "rates": response_schemas.Rates(*(_rate(view, key, seconds, now_ms) for seconds in PERIODS)),
    }


def _rate(view: View, key: str | None, seconds: int, now_ms: int) -> response_schemas.Rate:
    """Return the rates per second over roughly the last `seconds`, together with the exact period measured."""
    growth, took_ms = view.growth(key, seconds * 1000, now_ms)
    rates = {name: round(count * 1000 / took_ms, 3) if count else 0.0 for name, count in growth.items()}
    return response_schemas.Rate(seconds=took_ms / 1000, **rates)


def age_seconds(since_ms: int | None, now_ms: int) -> float | None:
    """Return the seconds since `since_ms`. `now_ms` is from the cluster's shared clock, so all nodes roughly agree."""
    return None if since_ms is None else max(0, now_ms - since_ms) / 1000


def wants_queues(ctx: RequestContext) -> bool:
    """Return whether the query has `queues=true`, or a parameter that implies it. Raises Problem 422."""
    wanted = bool_parameter(ctx, "queues", default=bool(ctx.query))
    if not wanted and len(ctx.query) > 1:
        raise problems.invalid("query.queues", "is true with prefix, limit or cursor")
    return wanted
