"""Route handlers that cancel a message, and that tell workers of cancellations."""

import asyncio

from raftq.api.http import identifiers, request_schemas
from raftq.api.http.problems import Problem
from raftq.api.http.response_schemas import CancellationList, CancelResponse
from raftq.api.http.responses import Response
from raftq.api.request import auth, moved_jobs
from raftq.api.request.audit import activity_for_ids
from raftq.api.request.context import WAITS_LIMIT, RequestContext
from raftq.api.request.proposals import propose
from raftq.api.request.reads import int_parameter, linearizable_view, require_queue, seconds_parameter
from raftq.api.routes.messages import job_status
from raftq.queues import commands, replies

_WAIT_SECONDS_MAX = 3600
_LOG_INDEX_MAX = 2**53
_CHAIN_HINT = " To cancel the later steps of its chain, add `chain=True`, or `--chain` to the command."


async def cancel(ctx: RequestContext) -> Response:
    """Cancel the message in the path. `chain_cancellation.cancel` documents the route."""
    await ctx.decode(request_schemas.EMPTY)
    view = await linearizable_view(ctx)
    key, position = job_status.locate(ctx, view)
    end = view.outcome(position)
    if end is not None and end.state == "acked":
        sent = view.sent_by(position)
        hint = _CHAIN_HINT if sent is not None and sent.steps else ""
        raise Problem("conflict", f"The work on this message is done already.{hint}")
    if end is not None and end.state == "dead" and end.position is None:
        return ctx.respond(CancelResponse("dead"))
    # The message has moved to another queue, by a redrive or as a dead letter. Cancel it there, since even a dead
    # letter could be redriven and delivered again.
    if end is not None and end.position is not None:
        key, *new_position = end.position
        moved_jobs.require(ctx, "consume or cancel", key)
        position = require_queue(view, key).number, new_position[0], new_position[1]
    before = view.job(position)
    command = commands.CancelMessageBy(key, *position, "" if ctx.token is None else ctx.token.name)
    reply, _ = await propose(ctx, command, replies.Cancelled, key)
    ctx.activity = activity_for_ids([] if before is not None and before.cancelled else [ctx.parameters[1]])
    return ctx.respond(CancelResponse("leased" if reply.leased else "dead"))


async def watch(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/cancellations?after=&wait=: List the leased messages that were cancelled lately.

    With `wait`, the response is sent when there is one, or after that time. Pass its `cursor` as the next `after`. The
    list is a hint, and may be incomplete: confirm it with `extend`.
    """
    wait_seconds = seconds_parameter(ctx, "wait", minimum=0, maximum=_WAIT_SECONDS_MAX) or 0.0
    after = int_parameter(ctx, "after", 0, minimum=0, maximum=_LOG_INDEX_MAX)
    notices = ctx.shared.cancellations
    if wait_seconds and not notices.after(ctx.queue, after) and not ctx.node.stopping:
        await _wait_for_notice(ctx, min(wait_seconds, ctx.node.limits.wait_seconds))

    found = notices.after(ctx.queue, after)
    ids = [identifiers.message_id(*notice.position) for notice in found]
    return ctx.respond(CancellationList(ids, found[0].log_index if found else after))


async def _wait_for_notice(ctx: RequestContext, wait_seconds: float) -> None:
    watches = ctx.shared.admission.cancellation_watches
    if not watches.try_acquire(ctx.client):
        detail = f"Your share of the {ctx.node.limits.waits:,} requests that may wait for cancellations is used."
        raise ctx.limit_problem(WAITS_LIMIT, detail, retry_after=10)

    ctx.release_permit()
    try:
        with ctx.shared.cancellations.waiters.watching(ctx.queue) as noticed:
            await ctx.cancel_on_disconnect(asyncio.ensure_future(asyncio.wait([noticed], timeout=wait_seconds)))
    finally:
        watches.release(ctx.client)
    auth.check_token_still_valid(ctx)
