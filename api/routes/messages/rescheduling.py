"""The route handler that gives a delayed message another due time."""

from raftq.api.http import identifiers, request_schemas
from raftq.api.http.response_schemas import RescheduleResponse
from raftq.api.http.responses import Response
from raftq.api.request import auth, grants, moved_jobs
from raftq.api.request.audit import activity_for_ids
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose, request_key
from raftq.api.request.reads import linearizable_view, require_queue
from raftq.api.routes.messages import job_status
from raftq.queues import commands, replies

#: The token needs `admin`, or must be able to cancel the message and to enqueue another.
_SCOPES: tuple[grants.Required, ...] = ("admin or produce", "admin, consume or cancel")


async def reschedule(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/messages/{id}/reschedule: Give a delayed message another due time, atomically. It keeps
    its id, next steps, batch, keys and failures. The token also needs the scopes on the queue that holds the message
    now."""
    payload = await ctx.decode(request_schemas.RESCHEDULE)
    request = request_key(payload.request_id, payload.request_seconds)
    delay_ms = request_schemas.milliseconds(payload.delay_seconds)

    view = await linearizable_view(ctx)
    for scope in _SCOPES:
        auth.require(ctx, scope, identifiers.queue_name(ctx.queue))
    key, position = job_status.locate(ctx, view)
    command = commands.RescheduleMessage(key, position, key, position, delay_ms, request)
    is_retry = request is not None and view.has_cached_reply(command)

    outcome = None if is_retry else view.outcome(position)
    if outcome is not None and outcome.state == "moved" and outcome.position is not None:
        command.target, priority, number = outcome.position
        for scope in _SCOPES:
            moved_jobs.require(ctx, scope, command.target)
        command.target_position = require_queue(view, command.target).number, priority, number

    reply, _ = await propose(ctx, command, replies.MessageRescheduled, key)
    ctx.activity = activity_for_ids([] if is_retry else [ctx.parameters[1]])
    return ctx.respond(RescheduleResponse(reply.due_ms))
