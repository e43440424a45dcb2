"""Route handlers that list quarantines and lift them."""

from typing import get_args

from raftq.api.http import identifiers, problems
from raftq.api.http.response_schemas import Count, Milliseconds, ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.request import grants
from raftq.api.request.audit import RequestActivity
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose, read_before_change
from raftq.api.request.reads import requested_view
from raftq.queues import commands, replies
from raftq.queues.features.quarantine.owners import OwnerKind
from raftq.queues.views.view import QuarantineInfo


class Quarantine(ResponseStruct):
    """A queue, topic, batch or schedule that is stopped, because a defect of raftq occurred in it."""

    #: task: background work that belongs to none of the others, such as the cleanup of a deleted queue.
    kind: OwnerKind
    name: str
    #: Index of the log entry that failed.
    entry: Count
    #: Class of the exception, and where in raftq it was raised.
    error: str
    place: str
    #: The release of raftq in which the entry failed.
    release: str
    since_ms: Milliseconds
    #: The queue that has received dead letters, follow-ups, published messages or ticks in place of the quarantined
    #: queue. null if there is no such message.
    holding_queue: str | None
    held_messages: Count


class QuarantineList(ResponseStruct):
    """The quarantines, the oldest first."""

    quarantines: list[Quarantine]


async def list_all(ctx: RequestContext) -> Response:
    """GET /v1/quarantines?consistency=: List the quarantines of the namespace, and quarantined background tasks. A
    token sees only the names on which it has a scope."""
    view = await requested_view(ctx)
    return ctx.respond(QuarantineList([_to_response(info) for info in view.quarantines() if _is_visible(ctx, info)]))


def _is_visible(ctx: RequestContext, info: QuarantineInfo) -> bool:
    if info.namespace is None:
        return True
    return info.namespace == identifiers.namespace() and (
        ctx.token is None or grants.allows(ctx.node, ctx.token, None, info.namespace, info.name)
    )


async def lift(ctx: RequestContext) -> Response:
    """DELETE /v1/quarantines/{kind}/{name}: Lift a quarantine, after an upgrade that fixes its defect. If the defect
    occurs again, all queues pause briefly, and a new quarantine begins."""
    kind, name = ctx.parameters
    if kind not in get_args(OwnerKind):
        raise problems.invalid("kind", f"give one of {', '.join(get_args(OwnerKind))}")
    key = identifiers.queue_key(name, "name")
    command = commands.LiftQuarantine(f"{kind} {name if kind == 'task' else key}")
    reply, _ = await propose(ctx, command, replies.QuarantineLifted, key)
    info = read_before_change(ctx, lambda view: view.describe_quarantine(reply.quarantine))
    info = info or QuarantineInfo.of(reply.quarantine)
    ctx.activity = RequestActivity(None, {"entry": info.entry, "error": info.error}, name, info.kind)
    return ctx.respond(_to_response(info))


def _to_response(info: QuarantineInfo) -> Quarantine:
    return Quarantine(
        kind=info.kind,
        name=info.name,
        entry=info.entry,
        error=info.error,
        place=info.place,
        release=info.release,
        since_ms=info.since_ms,
        holding_queue=info.holding_queue,
        held_messages=info.held_messages,
    )
