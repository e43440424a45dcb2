"""Route handlers that cancel a message, and that tell workers of cancellations."""

import asyncio
import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from raftq.api.http import identifiers, problems, request_schemas
from raftq.api.http.problems import Problem
from raftq.api.http.response_schemas import CancellationList, CancellationsByQueue, CancelResponse, QueueCancellations
from raftq.api.http.responses import Response
from raftq.api.request import grants, moved_jobs
from raftq.api.request.audit import activity_for_ids
from raftq.api.request.context import WAITS_LIMIT, RequestContext
from raftq.api.request.proposals import propose
from raftq.api.request.reads import int_parameter, linearizable_view, require_queue, seconds_parameter
from raftq.api.routes.messages import job_status
from raftq.api.state import cancellation_notices
from raftq.api.state.loop_throttle import wake
from raftq.queues import commands, replies
from raftq.requests import POLLED_QUEUES_MAX

_WAIT_SECONDS_MAX = 3600
_LOG_INDEX_MAX = 2**53
_CURSOR_DIGITS_MAX = 16
_CURSORS = "query.cursors"
#: A waiting request needs memory for each of its queues, so it counts once in the budget for this many.
_QUEUES_PER_WAIT = 50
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
    after = int_parameter(ctx, "after", 0, minimum=0, maximum=_LOG_INDEX_MAX)
    for found in await _poll(ctx, {ctx.queue: after}):
        return ctx.respond(CancellationList(found.ids, found.cursor))
    return ctx.respond(CancellationList([], after))


async def watch_queues(ctx: RequestContext) -> Response:
    """GET /v1/cancellations?cursors=&wait=: List the leased messages of several queues that were cancelled lately.

    With `wait`, the response is sent when there is one, or after that time. It omits the queues without news, and those
    that the token may not read. The lists are hints: confirm them with `extend`.
    """
    return ctx.respond(CancellationsByQueue(await _poll(ctx, _cursors_parameter(ctx))))


def _cursors_parameter(ctx: RequestContext) -> dict[str, int]:
    """Return queue key -> cursor. Raises Problem 422."""
    entries = ctx.query.get("cursors", "").split(",")
    if len(entries) > POLLED_QUEUES_MAX:
        raise problems.invalid(_CURSORS, f"give at most {POLLED_QUEUES_MAX} queues")

    cursors = {}
    for entry in entries:
        name, _, cursor = entry.partition(":")
        if not (cursor.isascii() and cursor.isdigit() and len(cursor) <= _CURSOR_DIGITS_MAX):
            raise problems.invalid(_CURSORS, "give each queue with its cursor, which is 0 at first: mail:0,jobs:17")
        cursors[identifiers.queue_key(name, _CURSORS)] = int(cursor)
    return cursors


async def _poll(ctx: RequestContext, cursors: dict[str, int]) -> list[QueueCancellations]:
    """Return the notices after each queue's cursor. If there are none, wait as long as the query allows."""
    wait_seconds = seconds_parameter(ctx, "wait", minimum=0, maximum=_WAIT_SECONDS_MAX) or 0.0
    keys = _readable_news(ctx, cursors)
    if wait_seconds and not keys:
        with _admitted_to_wait(ctx, len(cursors)):
            keys = await _wait_for_news(ctx, cursors, min(wait_seconds, ctx.node.limits.wait_seconds))

    # A response has about as many ids as one queue can have. Each further queue gets only its newest id.
    found = []
    room = cancellation_notices.NOTICES_PER_QUEUE_MAX
    for key in keys:
        notices = ctx.shared.cancellations.after(key, cursors[key], room)
        ids = [identifiers.message_id(*notice.position) for notice in notices]
        found.append(QueueCancellations(identifiers.queue_name(key), ids, notices[0].log_index, len(ids) == room))
        room = max(room - len(ids), 1)
    return found


def _readable_news(ctx: RequestContext, cursors: Mapping[str, int]) -> list[str]:
    """Return the keys of the queues that have new notices, and that the token may read.

    The scope is checked only once there is a notice, since a follower may not have known a new partition before.
    """
    keys = ctx.shared.cancellations.queues_with_news(cursors)
    token = ctx.token
    if token is None:
        return keys
    namespace = identifiers.namespace()
    return [key for key in keys if grants.allows(ctx.node, token, "read", namespace, identifiers.queue_name(key))]


@contextmanager
def _admitted_to_wait(ctx: RequestContext, queue_count: int) -> Iterator[None]:
    """Exchange the request's permit for a share of the budget of waiting requests. Raises Problem 429."""
    watches = ctx.shared.admission.cancellation_watches
    weight = math.ceil(queue_count / _QUEUES_PER_WAIT)
    if not watches.try_acquire(ctx.client, weight):
        detail = f"Your share of the {ctx.node.limits.waits:,} requests that may wait for cancellations is used."
        raise ctx.limit_problem(WAITS_LIMIT, detail, retry_after=10)

    ctx.release_permit()
    ctx.shared.cancellations.waiting_requests += 1
    try:
        yield
    finally:
        ctx.shared.cancellations.waiting_requests -= 1
        watches.release(ctx.client, weight)


async def _wait_for_news(ctx: RequestContext, cursors: dict[str, int], wait_seconds: float) -> list[str]:
    """Return what `_readable_news` returns, once it is not empty, or else when the time is up or the node stops."""
    notices = ctx.shared.cancellations
    loop = asyncio.get_running_loop()
    deadline = loop.time() + wait_seconds
    while not ctx.node.stopping:
        with notices.waiters.watching(*cursors) as noticed:
            timer = loop.call_at(deadline, wake, noticed)
            try:
                await ctx.cancel_on_disconnect(noticed)
            finally:
                timer.cancel()

        await ctx.shared.throttle.wait_turn()  # one cancellation may wake thousands of requests
        keys = _readable_news(ctx, cursors)
        forbidden = set() if keys else set(notices.queues_with_news(cursors))
        if not forbidden:
            return keys

        # An early response would reveal the cancellation in a forbidden queue.
        cursors = {key: cursor for key, cursor in cursors.items() if key not in forbidden}
    return []
