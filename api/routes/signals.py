"""The routes that send a signal to the messages that wait for it, and that list and delete stored signals."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from raftq.api.http import identifiers, problems
from raftq.api.http.request_schemas import Schema, milliseconds
from raftq.api.http.response_schemas import Milliseconds, ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.request import auth
from raftq.api.request.audit import RequestActivity
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose, request_key
from raftq.api.request.reads import PAGE_MAX, int_parameter, requested_view, require_queue
from raftq.api.routes.messages import message_content, value_conversion
from raftq.queues import commands, replies
from raftq.queues.commands import Scope
from raftq.requests import PERIOD_SECONDS_MAX, SIGNAL_BYTES_MAX, SIGNAL_KEEP_SECONDS, Id, Period


class SignalRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """A signal for the messages of a queue whose `wait_for` is `name`."""

    name: Id
    #: Any JSON value except null, up to 4 KiB. The default is true.
    value: msgspec.Raw = msgspec.field(default_factory=msgspec.Raw)
    #: How long the queue stores the signal, for messages that arrive later, and to ignore repetitions.
    keep_seconds: Annotated[float, Meta(ge=1, le=PERIOD_SECONDS_MAX)] = SIGNAL_KEEP_SECONDS
    request_id: Id | None = None
    request_seconds: Period | None = None


class SignalResponse(ResponseStruct):
    """What became of a signal."""

    #: `delivered`: a message was waiting. `stored`: none was, so the signal is early or late. `duplicate`: an earlier
    #: signal has the name, and this one is ignored.
    outcome: Literal["delivered", "stored", "duplicate"]


class SignalName(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """The stored signal to delete."""

    name: Id


class SignalDeletion(ResponseStruct):
    """The queue no longer stores the signal."""

    #: False if the queue stored no such signal.
    existed: bool


class StoredSignal(ResponseStruct):
    """A signal that a queue stores."""

    name: str
    value: Any
    expires_at_ms: Milliseconds
    #: Whether a message has received the signal. null: unknown, because an older release stored it.
    delivered: bool | None


class SignalPage(ResponseStruct):
    """Stored signals, sorted by name."""

    signals: list[StoredSignal]
    #: Pass it as `cursor` to get the next page. null after the last page.
    cursor: str | None


#: Number of values that are converted before other tasks get a turn.
_STEP_SIGNALS: Final = 20
SIGNAL: Final = Schema(SignalRequest)
SIGNAL_NAME: Final = Schema(SignalName)


async def send(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/signals: Wake the messages that wait for a name. A missing queue is created."""
    payload = await ctx.decode(SIGNAL)
    _require_whole_queue(ctx, "produce")
    name, value = identifiers.checked_id("name", payload.name), b"true"
    if len(payload.value):
        value = value_conversion.convert_value(payload.value, ctx.content_type, "value", SIGNAL_BYTES_MAX)
    if not value:
        raise problems.invalid("value", "null stands for a timeout: give another value")
    _check_numbers(value)
    request = request_key(payload.request_id, payload.request_seconds)
    command = commands.SendSignal(ctx.queue, name, value, milliseconds(payload.keep_seconds), request)
    reply, _ = await propose(ctx, command, replies.SignalSent, ctx.queue)
    ctx.activity = RequestActivity("" if reply.outcome == "duplicate" else None, {"signals": 1})
    return ctx.respond(SignalResponse(reply.outcome))


async def delete(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/signals/delete: Delete a stored signal, so that its name can be used again. The messages
    that it has reached keep its value."""
    name = identifiers.checked_id("name", (await ctx.decode(SIGNAL_NAME)).name)
    _require_whole_queue(ctx, "admin")
    reply, _ = await propose(ctx, commands.DeleteSignal(ctx.queue, name), replies.SignalDeleted, ctx.queue)
    return ctx.respond(SignalDeletion(reply.existed))


async def list_stored(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/signals?prefix=&limit=&cursor=&consistency=: List the stored signals."""
    queue, replica, prefix = ctx.queue, ctx.node.replica, _name_parameter(ctx, "prefix")
    limit = int_parameter(ctx, "limit", 100, minimum=1, maximum=PAGE_MAX)

    def read_page(count: int, cursor: str | None) -> tuple[list[StoredSignal], str | None]:
        count = min(count, _STEP_SIGNALS)
        found = replica.stale().signals(queue, prefix, cursor or "", count)
        page = [
            StoredSignal(
                name,
                message_content.response_value(record.value, ctx.response_type),
                record.due_ms,
                record.is_delivered if record.is_delivered or record.sent_ms else None,
            )
            for name, record in found
        ]
        return page, page[-1].name if len(page) == count else None

    require_queue(await requested_view(ctx), queue)
    _require_whole_queue(ctx, "read")
    return ctx.respond(
        SignalPage(*await ctx.shared.scanner.page(ctx, limit, _name_parameter(ctx, "cursor"), read_page))
    )


def _check_numbers(value: bytes) -> None:
    """Refuse a number that msgpack cannot carry: the job would get the whole value as text. Raises Problem 422."""
    try:
        msgspec.msgpack.encode(msgspec.json.decode(value))
    except (msgspec.DecodeError, OverflowError) as error:
        raise problems.invalid("value", "a number does not fit in 64 bits: send it as text") from error


def _name_parameter(ctx: RequestContext, name: str) -> str:
    return (text := ctx.query.get(name, "")) and identifiers.checked_id(name, text)


def _require_whole_queue(ctx: RequestContext, scope: Scope) -> None:
    """A signal for a partition reaches its whole queue, so the token needs the scope on that. Raises Problem 403."""
    auth.require(ctx, scope, identifiers.queue_name(ctx.node.replica.stale().names(ctx.queue)[-1]))
