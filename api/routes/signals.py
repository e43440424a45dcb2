"""The routes that send a signal to the messages that wait for it, and that list, delete and copy stored signals."""

import asyncio
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from raftq.api.http import identifiers, problems
from raftq.api.http.request_schemas import Schema, milliseconds
from raftq.api.http.response_schemas import Count, Milliseconds, ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.request import auth
from raftq.api.request.audit import RequestActivity
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose, request_key
from raftq.api.request.reads import PAGE_MAX, int_parameter, requested_view, require_queue
from raftq.api.routes.messages import copies, message_content, value_conversion
from raftq.queues import commands, replies
from raftq.queues.commands import Scope
from raftq.queues.features.signal_copies import STEP_SIGNALS_MAX
from raftq.queues.features.signals import SignalCopy
from raftq.requests import PERIOD_SECONDS_MAX, SIGNAL_BYTES_MAX, SIGNAL_KEEP_SECONDS, Id, Name, Period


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


class CopiedSignal(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """A signal that was stored before."""

    name: Id
    #: The JSON text of its value.
    value_json: Annotated[str, Meta(min_length=1, max_length=SIGNAL_BYTES_MAX)]
    #: A signal that has expired is ignored. No signal is stored for more than 30 days.
    expires_at_ms: copies.Time
    #: 0 if the time is unknown.
    sent_at_ms: copies.Time = 0
    #: Whether a message has received it.
    delivered: bool = False


class SignalCopyRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Signals to copy into a queue."""

    signals: Annotated[list[CopiedSignal], Meta(min_length=1, max_length=STEP_SIGNALS_MAX)]
    #: Waiting messages that were enqueued before this time get the signals. A later waiting message refuses its signal.
    shared_until_ms: copies.Time = 0
    #: Leave out the signals that are refused, instead of failing with status 409.
    partial: bool = False
    #: The queue that stored the signals. Waiting messages that were moved or restored from it get them too.
    source: Name | None = None


class SignalCopyResponse(ResponseStruct):
    """The result of a copy. It may cover only the first signals of the request."""

    #: Number of signals that were handled. Send the remaining signals again.
    taken: Count
    #: Number of signals that are new in the queue.
    copied: Count
    #: Number of signals that the queue stores with another value, which it keeps.
    different: Count
    #: Number of signals that `partial` has left out.
    refused: Count


#: Number of values that are converted before other tasks get a turn.
_STEP_SIGNALS: Final = 20
SIGNAL: Final = Schema(SignalRequest)
SIGNAL_NAME: Final = Schema(SignalName)
SIGNAL_COPY: Final = Schema(SignalCopyRequest)


async def send(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/signals: Wake the messages that wait for a name. A missing queue is created."""
    payload = await ctx.decode(SIGNAL)
    _require_whole_queue(ctx, "produce")
    name = identifiers.checked_id("name", payload.name)
    value = b"true"
    if len(payload.value):
        value = value_conversion.convert_value(payload.value, ctx.content_type, "value", SIGNAL_BYTES_MAX)
    _check_value(value, "value")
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


async def copy(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/signals/copies: Store signals from a backup, as `raftq restore --queue` does. The queue
    must exist. A signal for which a message of the queue waits is refused."""
    payload = await ctx.decode(SIGNAL_COPY)
    _require_whole_queue(ctx, "produce")
    latest_ms = ctx.node.replica.wall_ms() + milliseconds(PERIOD_SECONDS_MAX)
    signals = []
    for index, item in enumerate(payload.signals):
        if index % _STEP_SIGNALS == 0:
            await asyncio.sleep(0)
        name = identifiers.checked_id(f"signals[{index}].name", item.name)
        field = f"signals[{index}].value_json"
        value = copies.json_value(item.value_json.encode(), field, SIGNAL_BYTES_MAX)
        _check_value(value, field)
        signals.append(SignalCopy(name, value, min(item.expires_at_ms, latest_ms), item.sent_at_ms, item.delivered))
    source = "" if payload.source is None else identifiers.queue_key(payload.source, "source")
    command = commands.CopySignals(ctx.queue, signals, payload.shared_until_ms, payload.partial, source)
    try:
        reply, _ = await propose(ctx, command, replies.SignalsCopied, ctx.queue)
    except problems.Problem as problem:
        explain_refusal(problem, signals)
        raise
    ctx.activity = RequestActivity(None if reply.copied else "", {"signals": reply.copied})
    return ctx.respond(SignalCopyResponse(reply.taken, reply.copied, reply.different, reply.refused))


def explain_refusal(problem: problems.Problem, signals: list[SignalCopy]) -> None:
    """Add the value of a refused signal, which no command lists in a backup or an archive, and the other way on."""
    if problem.fields.get("reason") not in ("signal_awaited", "signals_full"):
        return
    problem.detail = problem.detail.removesuffix(" Nothing was changed.")
    problem.detail += " To go on without the refused signals, add --partial (in the API, `partial`)."
    if refused := [item for item in signals if item.name == problem.fields.get("signal")]:
        problem.detail += f" The value of the signal is {refused[0].value.decode()}"


async def list_stored(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/signals?prefix=&limit=&cursor=&consistency=: List the stored signals."""
    queue = ctx.queue
    replica = ctx.node.replica
    prefix = _name_parameter(ctx, "prefix")
    limit = int_parameter(ctx, "limit", 100, minimum=1, maximum=PAGE_MAX)

    def read_page(count: int, cursor: str | None) -> tuple[list[StoredSignal], str | None]:
        count = min(count, _STEP_SIGNALS)
        found = replica.stale().signals(queue, prefix, cursor or "", count)
        page = [
            StoredSignal(
                record.name,
                message_content.response_value(record.value, ctx.response_type),
                record.due_ms,
                record.is_delivered if record.is_delivered or record.sent_ms else None,
            )
            for record in found
        ]
        return page, page[-1].name if len(page) == count else None

    require_queue(await requested_view(ctx), queue)
    _require_whole_queue(ctx, "read")
    return ctx.respond(
        SignalPage(*await ctx.shared.scanner.page(ctx, limit, _name_parameter(ctx, "cursor"), read_page))
    )


def _check_value(value: bytes, field: str) -> None:
    """Refuse null, and a number that msgpack cannot carry: the job would get the value as text. Raises Problem 422."""
    if not value:
        raise problems.invalid(field, "null stands for a timeout: give another value")
    try:
        msgspec.msgpack.encode(msgspec.json.decode(value))
    except (msgspec.DecodeError, OverflowError) as error:
        raise problems.invalid(field, "a number does not fit in 64 bits: send it as text") from error


def _name_parameter(ctx: RequestContext, name: str) -> str:
    return (text := ctx.query.get(name, "")) and identifiers.checked_id(name, text)


def _require_whole_queue(ctx: RequestContext, scope: Scope) -> None:
    """A signal for a partition reaches its whole queue, so the token needs the scope on that. Raises Problem 403."""
    auth.require(ctx, scope, identifiers.queue_name(ctx.node.replica.stale().names(ctx.queue)[-1]))
