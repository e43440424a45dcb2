"""The route handler that finds a job by its dedup id or replace key."""

from typing import Final

from raftq.api.http import identifiers, problems
from raftq.api.http.response_schemas import JobLookup
from raftq.api.http.responses import Response
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import bool_parameter, requested_view, require_queue
from raftq.api.routes.messages import job_status
from raftq.api.routes.messages.enqueue_blobs import check_unreserved
from raftq.queues.features.unique_jobs import PREFIXES
from raftq.queues.records import MessagePosition
from raftq.queues.views.view import View

#: A job can finish while its lease is searched, and another job may hold the key by then.
_LOOKUPS_MAX: Final = 10


async def lookup(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/jobs/lookup?dedup_id=&dedup_until=&replace_key=&body=&consistency=: Find the unfinished
    job that holds a dedup id or a replace key, in any partition. A running job may hold no key any more."""
    _check_query(ctx)
    require_queue(await requested_view(ctx), ctx.queue)

    for _ in range(_LOOKUPS_MAX):
        view = ctx.node.replica.stale()
        position = _holder(ctx, view)
        if position is None:
            return ctx.respond(JobLookup(None))

        status = await job_status.current_status(ctx, view.partition(ctx.queue, position[0]), position)
        if status is not None and status.state not in ("acked", "dead"):
            return ctx.respond(JobLookup(status))
    raise problems.Problem("overloaded", "The key keeps passing to other jobs. Retry.", retry_after=1)


def _check_query(ctx: RequestContext) -> None:
    """Raises Problem 422."""
    query = ctx.query
    bool_parameter(ctx, "body")
    if ("dedup_id" in query) == ("replace_key" in query):
        raise problems.invalid("query.dedup_id", "give either dedup_id or replace_key")

    if "dedup_id" in query:
        identifiers.checked_id("query.dedup_id", query["dedup_id"])
        check_unreserved("query.dedup_id", query["dedup_id"])
    else:
        identifiers.checked_id("query.replace_key", query["replace_key"])

    is_valid_mode = "dedup_id" in query and query.get("dedup_until") in PREFIXES
    if "dedup_until" in query and not is_valid_mode:
        raise problems.invalid("query.dedup_until", "give done or leased, together with a dedup_id")


def _holder(ctx: RequestContext, view: View) -> MessagePosition | None:
    if "replace_key" in ctx.query:
        return view.replace_key_holder(ctx.queue, ctx.query["replace_key"])

    now_ms = max(ctx.node.replica.wall_ms(), view.wall_ms)
    wanted = ctx.query.get("dedup_until")
    for until, prefix in [(None, ""), *PREFIXES.items()]:
        if wanted not in (None, until):
            continue
        if position := view.dedup_id_holder(ctx.queue, prefix + ctx.query["dedup_id"], now_ms):
            return position
    return None
