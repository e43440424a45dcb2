"""Route handlers that start, read and cancel redrives, which move dead letters back into queues."""

from typing import Literal, cast

import msgspec

from raftq.api.http import identifiers, problems, request_schemas
from raftq.api.http.response_schemas import Redrive
from raftq.api.http.responses import Response
from raftq.api.request import auth
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import once, propose, request_key
from raftq.api.request.reads import (
    bool_parameter,
    requested_view,
    require_queue,
    require_unpartitioned_queue,
    up_to_date_view,
)
from raftq.api.routes import topics
from raftq.api.routes.messages.bulk_actions import check_target
from raftq.queues import commands, replies


async def begin(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/redrive: Start moving dead letters back to the queues that they came from, or to another
    queue."""
    queue = ctx.queue
    payload = await ctx.decode(request_schemas.REDRIVE)
    if payload.to is not None:
        auth.require(ctx, "produce", payload.to)
    command = commands.Redrive(
        queue,
        None if payload.to is None else identifiers.queue_key(payload.to, "to"),
        topics.filter_text(payload.filter),
        payload.messages_per_second,
        payload.max_redrives,
        payload.limit,
        request_key(payload.request_id, payload.request_seconds),
    )
    view = await up_to_date_view(ctx)
    if view.partitions(queue) is not None:
        # Raise 409 for a partitioned queue. The state machine would wrongly report that it does not exist.
        require_unpartitioned_queue(view, queue)
    check_target(view, command.target)
    reply, _ = await propose(ctx, command, replies.RedriveProgress, queue)
    return ctx.respond(_to_response(reply), 202)


async def read(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/redrive?if_any=&consistency=: Read the progress of the last redrive. Without one, the
    status is 204 if `if_any` is true, else 404."""
    queue = ctx.queue
    if_any = bool_parameter(ctx, "if_any")
    view = await requested_view(ctx)
    info = (require_queue if if_any else require_unpartitioned_queue)(view, queue)
    redrive = view.redrive(queue) if info.partitions is None else None
    if redrive is None and if_any:
        return Response(status=204, content_type="")
    if redrive is None:
        raise problems.unknown_redrive()
    return ctx.respond(_to_response(redrive))


async def cancel(ctx: RequestContext) -> Response:
    """DELETE /v1/queues/{queue}/redrive: Cancel the redrive. Messages that were already moved are not moved back."""
    queue = ctx.queue
    reply, _ = await propose(ctx, once(ctx, commands.CancelRedrive(queue)), replies.RedriveProgress, queue)
    return ctx.respond(_to_response(reply))


def _to_response(redrive: replies.RedriveProgress) -> Redrive:
    return Redrive(
        state=cast("Literal['running', 'done', 'cancelled', 'failed']", redrive.state),
        to=None if redrive.target is None else identifiers.queue_name(redrive.target),
        filter=msgspec.json.decode(redrive.filter),
        messages_per_second=redrive.per_second,
        max_redrives=redrive.redrives_max,
        limit=redrive.limit,
        moved=redrive.moved,
        skipped=redrive.skipped,
        left=redrive.left,
        begun_at_ms=redrive.begun_ms,
        ended_at_ms=redrive.ended_ms,
    )
