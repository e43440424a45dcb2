"""What a token may learn through the id of a job that has moved, as a dead letter, by a redrive or by an edit.

The state, the progress and the result follow the id. Names of queues, workers, errors and the content need `read` on
the queue in which they arose. A dead letter's error and content arose in the queue that it has left.
"""

from raftq.api.http import identifiers
from raftq.api.http.problems import Problem
from raftq.api.request import auth, grants
from raftq.api.request.context import RequestContext
from raftq.queues import message_format
from raftq.queues.features.message_history import Move
from raftq.queues.records import MessagePosition
from raftq.queues.views.view import MessageOutcome, View


def may_read(ctx: RequestContext, key: str) -> bool:
    """Return whether the client may read the queue. If it may not, the caller must not reveal that the queue exists."""
    return _allows(ctx, "read", key)


def is_visible(ctx: RequestContext, key: str) -> bool:
    """Return whether the client has any scope on the queue, and so may learn its name."""
    return _allows(ctx, None, key)


def _allows(ctx: RequestContext, scope: grants.Required | None, key: str) -> bool:
    namespace, name = identifiers.split_key(key)
    if namespace != identifiers.namespace():
        return False
    return ctx.token is None or grants.allows(ctx.node, ctx.token, scope, namespace, name)


def may_read_at(ctx: RequestContext, position: MessagePosition) -> bool:
    """Like `may_read`, for the queue of a position."""
    if ctx.token is None:
        return True
    key = ctx.node.replica.stale().key_of(position[0])
    return key is not None and may_read(ctx, key)


def may_read_content(ctx: RequestContext, position: MessagePosition, data: bytes) -> bool:
    """Return whether the client may see this stored message. In another queue, it may have been edited."""
    if may_read_at(ctx, position):
        return True
    dead = message_format.extension_of(data).dead
    return dead is not None and may_read(ctx, dead.queue)


def without_error(reason: str) -> str:
    """Return the reason for a job's end without the worker's text, which only a reject has."""
    return "rejected" if reason.startswith("rejected") else reason


def outcome(ctx: RequestContext, position: MessagePosition) -> MessageOutcome | None:
    """Like `View.outcome`, but without the errors of queues that the client may not read."""
    view = ctx.node.replica.stale()
    end = view.outcome(position)
    if ctx.token is None or end is None or end.state == "acked":
        return end

    key = view.error_queue(position) or _origin_of_dead_letter(view, position, end)
    if key is None or may_read(ctx, key):
        return end
    return end._replace(reason=without_error(end.reason), nack_reason=None)


def _origin_of_dead_letter(view: View, position: MessagePosition, end: MessageOutcome) -> str | None:
    """An outcome from before `versions.ERROR_QUEUES` names no queue, and stays as long as its dead letter."""
    if end.state != "dead" or (moved := view.moved_to(position)) is None:
        return None
    return [entry.origin.queue for entry in view.history(moved[1]).entries if isinstance(entry, Move)][-1]


def require(ctx: RequestContext, scope: grants.Required, key: str) -> None:
    """Like `auth.require`, for the queue to which a job has moved. Raises Problem 403, which may omit that queue."""
    name = identifiers.queue_name(key)
    try:
        auth.require(ctx, scope, name)
    except Problem as problem:
        if problem.kind != "forbidden" or may_read(ctx, key):
            raise
        detail = f"This token lacks {scope} on the queue to which the message has moved. Use one that has it."
        raise Problem("forbidden", detail) from None
