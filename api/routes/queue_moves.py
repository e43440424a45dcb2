"""The route that moves all messages of a queue to another queue, for example out of a quarantined queue."""

from raftq.api.http import identifiers, problems, request_schemas
from raftq.api.http.response_schemas import MoveStep
from raftq.api.http.responses import Response
from raftq.api.request import auth
from raftq.api.request.audit import activity_for_messages
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose, read_before_change, request_key
from raftq.api.request.reads import up_to_date_view
from raftq.api.routes.signals import explain_refusal
from raftq.queues import commands, replies
from raftq.queues.features.quarantine.quarantines import holding_queue
from raftq.queues.features.queue_moves import cannot_pause
from raftq.queues.views.view import View

#: Number of pauses that a request examines. The state machine refuses a step for any other.
_PAUSES_MAX = 500


async def step(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/move: Move the next messages of a queue to another queue. Repeat the request until `done`
    is true: no message is moved twice. Stored signals are copied first. The queue must be quarantined, or have no
    leased messages. Also needs `admin` and `produce` on the target."""
    queue = ctx.queue
    payload = await ctx.decode(request_schemas.MOVE)
    auth.require(ctx, "admin", payload.to)
    auth.require(ctx, "produce", payload.to)
    request = request_key(payload.request_id, payload.request_seconds)
    command = commands.MoveMessages(queue, identifiers.queue_key(payload.to, "to"), request)
    view = await up_to_date_view(ctx)
    if payload.partial:
        command = commands.MoveSkippingSignals(queue, command.target, request)
    # The usual refusal of a quarantined queue is temporary, and would make the client wait.
    if view.queue_quarantine(command.target) is not None:
        raise problems.invalid("to", f"{payload.to} is quarantined: name another queue, or lift its quarantine first")
    if view.has_signals(queue):  # the signals of a partition belong to its whole queue
        auth.require(ctx, "admin", identifiers.queue_name(view.names(queue)[-1]))
        auth.require(ctx, "produce", identifiers.queue_name(view.names(command.target)[-1]))
    _check_pauses(view, command)
    lost_keys = read_before_change(ctx, lambda view: view.next_lost_replace_keys(queue, command.target)) or []
    paused = read_before_change(ctx, lambda view: view.next_paused_groups(queue, command.target)) or []
    try:
        reply, _ = await propose(ctx, command, replies.MessagesMoved, queue)
    except problems.Problem as problem:
        explain_refusal(problem, [])
        raise
    ctx.activity = activity_for_messages(reply.moved)
    signals = 0
    lost_signals = 0
    if isinstance(reply, replies.MovedWithSignals):
        signals = reply.signals
        lost_signals = reply.lost_signals
    held = holding_queue(queue)
    is_holding = held != command.target and read_before_change(ctx, lambda view: view.message_count(held) > 0)
    return ctx.respond(
        MoveStep(
            moved=reply.moved,
            left=reply.left,
            done=reply.done,
            quarantined=bool(read_before_change(ctx, lambda view: view.queue_quarantine(queue))),
            created=reply.created_target,
            missing=reply.missing,
            unreadable=[identifiers.message_id(*position) for position in reply.unreadable],
            holding_queue=identifiers.queue_name(held) if is_holding else None,
            lost_replace_keys=sum(lost_keys[: reply.moved]),
            signals=signals,
            lost_signals=lost_signals,
            paused_groups=sorted(set(paused[: reply.moved]) - {""}),
        )
    )


def _check_pauses(view: View, command: commands.MoveMessages) -> None:
    """Raises Problem 409 before the move begins, if a later step would be refused for a ready message.

    The indexes of a quarantined queue may be corrupt, and the pauses of a strict queue have their own refusal.
    """
    target = view.settings(command.target)
    if target is None or target.max_leased_per_group is not None:
        return
    if view.queue_quarantine(command.queue) is not None or "strict_order" in view.options(command.queue):
        return

    if (group := view.held_group_with_ready(command.queue, _PAUSES_MAX)) is not None:
        raise problems.Problem("conflict", f"{cannot_pause(command, group).detail}.")
