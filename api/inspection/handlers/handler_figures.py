"""The route that reports a queue's backlog and its workers' time by handler."""

from collections.abc import Sequence
from urllib.parse import unquote_plus

from raftq.api.http.response_schemas import Count, ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.inspection.handlers.backlog import sample_backlog
from raftq.api.inspection.jobs.job_reader import partition_keys, query_handlers, query_kinds
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import requested_view, require_queue
from raftq.queues.views.handler_samples import PROBES, BacklogSample

_HANDLERS_MAX = 100
_PARTITION_PROBES_MIN = 6


class HandlerFigures(ResponseStruct):
    """The estimates for one handler."""

    #: The messages' attribute `kind`, or their Celery or Django task, or else the only handler of their queue.
    handler: str | None
    #: Estimated number of ready messages.
    ready: Count
    #: The handler's share of the time for which workers held messages in the last 5 minutes, from 0 to 1.
    time_share: float


class HandlerList(ResponseStruct):
    """The handlers that were found in samples of a queue's ready and leased messages."""

    #: At most 100. The handlers with the largest share of the backlog or of the time are first.
    handlers: list[HandlerFigures]
    #: The sum of the estimates of all handlers, and the number of ready messages that were examined.
    ready: Count
    ready_sampled: Count
    #: False if the handlers' numbers of ready messages are exact.
    estimated: bool
    #: Number of observations of leased messages from which `time_share` is computed.
    time_samples: Count
    #: The tasks that the queue's workers have reported, in alphabetical order. A worker reports about 50.
    tasks: list[str]


async def by_handler(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/handlers?consistency=: Estimate from samples which handlers make up the backlog, and which
    have taken the workers' time in the last 5 minutes. A rare handler may be missing."""
    view = await requested_view(ctx)
    scanner = ctx.shared.scanner
    require_queue(view, ctx.queue)
    keys = partition_keys(view, ctx.queue)
    whole = view.names(ctx.queue)[-1]
    shares, time_samples = ctx.shared.lease_sampler.shares([view.number_of(key) for key in keys])
    probes = max(PROBES // len(keys), _PARTITION_PROBES_MIN)

    def read(chunk: Sequence[str]) -> list[BacklogSample]:
        return [sample_backlog(ctx.node.replica.stale(), key, probes=probes) for key in chunk]

    with scanner.permit(ctx):
        samples = await scanner.share(ctx, ("handlers", ctx.queue), lambda: scanner.map_in_steps(keys, read, 1))
        parts = [(name, count, 0.0) for sample in samples for name, count in sample.handlers.items()]
        parts += [(name, 0, share) for name, share in shares.items()]
        only_handler = (await query_handlers(ctx)).get(whole) if any(part[0] is None for part in parts) else None
        kinds = (await query_kinds(ctx)).get(whole, "")
    rows: dict[str | None, HandlerFigures] = {}
    for name, count, share in parts:
        handler = only_handler if name is None else name
        row = rows.setdefault(handler, HandlerFigures(handler, 0, 0.0))
        row.ready += count
        row.time_share = min(round(row.time_share + share, 4), 1.0)
    ready = sum(row.ready for row in rows.values())
    handlers = sorted(rows.values(), key=lambda row: -max(row.ready / (ready or 1), row.time_share))[:_HANDLERS_MAX]
    sampled = sum(sample.sampled for sample in samples)
    is_exact = all(sample.is_exact for sample in samples)
    return ctx.respond(HandlerList(handlers, ready, sampled, not is_exact, time_samples, _tasks_in(kinds)))


def _tasks_in(kinds: str) -> list[str]:
    """Return the tasks in joined `Rq-Kinds` headers. A name at which a header was cut lacks its `=`."""
    return sorted({unquote_plus(item.removesuffix("=")) for item in kinds.split("&") if item.endswith("=")})
