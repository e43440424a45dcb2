"""Route handlers that create, close, read and list batches: workflows in which many jobs (parts) complete together."""

from base64 import b64encode
from typing import NamedTuple

from raftq.api.http import identifiers, problems, request_schemas, response_schemas
from raftq.api.http.request_schemas import milliseconds
from raftq.api.http.responses import Response
from raftq.api.request import completion_wait, moved_jobs
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose, read_before_change
from raftq.api.request.reads import (
    PAGE_MAX,
    bool_parameter,
    catch_up_for_targets,
    int_parameter,
    name_parameter,
    requested_view,
    seconds_parameter,
    up_to_date_view,
)
from raftq.api.routes import batch_traces
from raftq.api.routes.messages import batch_access, message_content, message_options
from raftq.queues import commands, message_format, replies
from raftq.queues.features.batches.fail_fast import FailureRecord
from raftq.queues.features.batches.part_reads import flatten_follow_ups
from raftq.queues.records import MessagePosition
from raftq.queues.replies import BatchState
from raftq.queues.views.view import View
from raftq.requests import CODEC_MARK

#: Interval at which a request that waits for a batch polls its state, in case a notification was missed.
_POLL_SECONDS = 5.0


class _Cancellation(NamedTuple):
    by: str
    #: The failure that has cancelled the batch, if it was no request.
    failure: FailureRecord | None


def _key(ctx: RequestContext) -> str:
    """Return the key of the batch named in the path. Raises Problem 422."""
    return identifiers.queue_key(ctx.parameters[0], "batch")


async def create(ctx: RequestContext) -> Response:
    """PUT /v1/batches/{batch}: Create a batch, or return the existing batch if its definition is the same.

    Its name can be reused a day after it completes, or after a longer `result_seconds`. This needs `produce` on each
    queue of `then`, too.
    """
    key = _key(ctx)
    payload = await ctx.decode(request_schemas.BATCH)
    message_options.check_follow_up_count([payload.then])
    await catch_up_for_targets(
        ctx, [*(item.queue for item in payload.then), *message_options.target_queues(payload.then)]
    )
    then = message_options.build_follow_ups(ctx, payload.then, "then")
    for position, message in enumerate(payload.then):
        if message.takes_result:
            raise problems.invalid(f"then[{position}].takes_result", "a batch has many results: read them from it")
    if ctx.token is not None:
        await batch_access.authorize(ctx, payload.then)
    before = read_before_change(ctx, lambda view: _cancellation(view, key))
    try:
        reply = await _create(ctx, key, payload, then)
    except problems.Problem as problem:
        if problem.fields.get("reason") == "batch_exists" and (bodies := await _encoded_bodies(ctx, key, then)):
            problem.fields["encoded_bodies"] = bodies
        raise
    if reply.created:
        return ctx.respond(_to_response(ctx, reply, None), 201)
    return await _respond_to_change(ctx, reply, before)


async def _create(
    ctx: RequestContext, key: str, payload: request_schemas.BatchRequest, untraced: list[commands.FollowUp]
) -> BatchState:
    """Propose the batch with the request's tracing context.

    If the batch already exists or the trace does not fit, propose it again with the stored trace, or without a trace.
    """
    times = milliseconds(payload.open_seconds), milliseconds(payload.result_seconds)

    async def attempt(trace: dict[str, str]) -> BatchState:
        then = (
            message_options.build_follow_ups(ctx, batch_traces.with_trace(ctx, payload.then, trace), "then")
            if trace
            else untraced
        )
        kind = commands.CreateFailFastBatch if payload.dead == "cancel" else commands.CreateBatch
        command = kind(key, then, *times, dead_letter_ends_part=payload.dead != "wait")
        return (await propose(ctx, command, replies.BatchState, key))[0]

    trace = batch_traces.requested_trace(payload)
    try:
        return await attempt(trace)
    except problems.Problem as problem:
        if (
            problem.status not in (409, 413, 422)
            or (stored := await batch_traces.stored_trace(ctx, key, untraced)) == trace
        ):
            raise
    return await attempt(stored)


async def _encoded_bodies(ctx: RequestContext, key: str, then: list[commands.FollowUp]) -> list[str | None]:
    """Return, in base64, those follow-up bodies of the existing batch that a client-side codec has encoded.

    The node cannot tell whether two encoded bodies have the same content, so the client must compare them. A body that
    is not encoded gives None, so that no plain body is revealed. The list is empty unless the request (`then`) also has
    encoded bodies, and names the same queues.
    """
    requested = list(flatten_follow_ups(then))
    if not any(map(_encoded_body, requested)):
        return []
    stored = (await up_to_date_view(ctx)).follow_ups(key)
    if [later.queue for later in stored] != [later.queue for later in requested]:
        return []
    return [_encoded_body(later) for later in stored]


def _encoded_body(later: commands.FollowUp) -> str | None:
    [message] = map(message_format.unpack_message, message_format.unpack(later.part.blob))
    return b64encode(message.body).decode() if message.body.startswith(CODEC_MARK.encode()) else None


async def close(ctx: RequestContext) -> Response:
    """POST /v1/batches/{batch}/close: Close a batch, so that it completes when all of its parts have completed.

    You can still add parts until the batch completes.
    """
    key = _key(ctx)
    await ctx.decode(request_schemas.EMPTY)
    before = read_before_change(ctx, lambda view: _cancellation(view, key))
    reply, _ = await propose(ctx, commands.CloseBatch(key), replies.BatchState, key)
    return await _respond_to_change(ctx, reply, before)


def _cancellation(view: View, key: str) -> _Cancellation | None:
    by = view.batch_cancelled_by(key)
    return None if by is None else _Cancellation(by, view.batch_failure(key))


async def _respond_to_change(ctx: RequestContext, batch: BatchState, before: _Cancellation | None) -> Response:
    """Respond with the reply to a command, which cannot say whether the batch is cancelled.

    `before` is what this node knew before the command. A part that was lost meanwhile may have cancelled the batch.
    """
    cancellation = before
    if cancellation is None and batch.lost:
        cancellation = _cancellation(await up_to_date_view(ctx), batch.key)
    return ctx.respond(_to_response(ctx, batch, cancellation))


def _failed_part(ctx: RequestContext, failure: FailureRecord) -> response_schemas.FailedPart:
    """Anyone with a scope on the batch gets this, so leave out what the token may not learn of the part's queue."""
    if not moved_jobs.is_visible(ctx, failure.queue):
        return response_schemas.FailedPart(queue=None, id=None, reason=None)

    return response_schemas.FailedPart(
        queue=identifiers.queue_name(failure.queue),
        id=identifiers.message_id(*failure.position),
        reason=failure.reason if moved_jobs.may_read(ctx, failure.queue) else None,
    )


def _to_response(ctx: RequestContext, batch: BatchState, cancellation: _Cancellation | None) -> response_schemas.Batch:
    cancelled_by, failure = cancellation or (None, None)
    return response_schemas.Batch(
        name=identifiers.queue_name(batch.key),
        state=batch.state,
        parts=batch.parts,
        left=batch.left,
        dead_letters=batch.dead,
        acked=batch.acked,
        cancelled=batch.cancelled,
        lost=batch.lost,
        created_at_ms=batch.created_ms,
        fails_at_ms=batch.fails_ms,
        ended_at_ms=batch.ended_ms,
        cancelled_by=cancelled_by,
        failed_part=None if failure is None else _failed_part(ctx, failure),
    )


def to_detailed_response(ctx: RequestContext, view: View, batch: BatchState) -> response_schemas.Batch:
    """Return the response for a batch, including the visible queues that contain its dead letters."""
    response = _to_response(ctx, batch, _cancellation(view, batch.key))
    keys = view.dead_letter_queues_of_batch(batch.number) if batch.dead else []
    response.dead_letter_queues = [identifiers.queue_name(key) for key in keys if moved_jobs.is_visible(ctx, key)]
    return response


async def _require_batch(ctx: RequestContext) -> BatchState:
    """Return the state of the batch named in the path. Raises Problem 404."""
    key = _key(ctx)
    batch = (await requested_view(ctx)).batch(key)
    if batch is None:
        raise problems.unknown("batch", key)
    return batch


async def read(ctx: RequestContext) -> Response:
    """GET /v1/batches/{batch}?wait=&consistency=: Read how many parts of a batch have completed.

    With `wait`, the response is sent when the batch completes, or after that time.
    """
    wait_seconds = seconds_parameter(ctx, "wait", minimum=0, maximum=ctx.node.limits.wait_seconds) or 0.0
    batch = await _require_batch(ctx)
    if wait_seconds and batch.ended_ms is None:

        def lives(_: MessagePosition) -> bool:
            latest = ctx.node.replica.stale().batch(batch.key)
            return latest is not None and latest.ended_ms is None

        await completion_wait.wait(ctx, (0, 0, batch.number), wait_seconds, _POLL_SECONDS, lives)
        batch = ctx.node.replica.stale().batch(batch.key) or batch
    return ctx.respond(to_detailed_response(ctx, ctx.node.replica.stale(), batch))


async def results(ctx: RequestContext) -> Response:
    """GET /v1/batches/{batch}/results?limit=&cursor=&consistency=: Read the results of the parts of a batch that is
    done. They are stored for the batch's `result_seconds`.
    """
    first = int_parameter(ctx, "cursor", 0, minimum=0, maximum=commands.PARTS_MAX)
    limit = int_parameter(ctx, "limit", 100, minimum=1, maximum=PAGE_MAX)
    batch = await _require_batch(ctx)
    if batch.state != "done":
        path = f"/v1/batches/{identifiers.queue_name(batch.key)}"
        advice = "it has no results" if batch.state == "failed" else f"wait with GET {path}?wait=10"
        detail = f"The batch is {batch.state}, not done: {advice}."
        raise problems.Problem("conflict", detail, reason="not_done")
    view = ctx.node.replica.stale()
    if not view.keeps_results(batch.number, ctx.node.replica.wall_ms()):
        detail = "The results are not kept any more: give the batch longer result_seconds."
        raise problems.Problem("conflict", detail, reason="results_expired")
    texts = view.batch_results(batch.number, first, limit)
    ctx.hold_response_bytes(sum(map(len, texts)))
    values = [message_content.response_value(text, ctx.response_type) for text in texts]
    after = first + len(texts)
    return ctx.respond(response_schemas.BatchResults(values, str(after) if after < batch.parts else None))


async def list_all(ctx: RequestContext) -> Response:
    """GET /v1/batches?prefix=&undone=&limit=&cursor=&consistency=: List the batches by name.

    With `undone=true`, list only batches that are running or have failed.
    """
    prefix = name_parameter(ctx, "prefix")
    cursor = name_parameter(ctx, "cursor")
    limit = int_parameter(ctx, "limit", 100, minimum=1, maximum=PAGE_MAX)
    replica = ctx.node.replica
    undone = bool_parameter(ctx, "undone")

    def read_page(count: int, cursor: str | None) -> tuple[list[response_schemas.Batch], str | None]:
        view = replica.stale()
        page, cursor = view.batches(identifiers.namespace(), prefix or "", count, cursor, unfinished=undone)
        return [to_detailed_response(ctx, view, item) for item in page], cursor

    await requested_view(ctx)
    return ctx.respond(response_schemas.BatchPage(*await ctx.shared.scanner.page(ctx, limit, cursor, read_page)))
