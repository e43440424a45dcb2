"""Cancels the steps of a chain that wait or run, and spares its error callbacks and dead letters.

A step may finish between the walk and its cancellation, so both are repeated. That ends, because a cancelled step sends
no ordinary step, even if it is acked.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from http import HTTPStatus
from typing import Final

from raftq.api.http import request_schemas
from raftq.api.http.problems import Problem
from raftq.api.http.response_schemas import CancelResponse
from raftq.api.http.responses import Response
from raftq.api.inspection.chains.steps import Step, Verdict, walk
from raftq.api.request import moved_jobs
from raftq.api.request.audit import activity_for_ids
from raftq.api.request.context import WAITS_LIMIT, RequestContext
from raftq.api.request.proposals import propose
from raftq.api.request.reads import bool_parameter, linearizable_view
from raftq.api.routes.messages import cancellations, job_status
from raftq.queues import commands, message_format, replies
from raftq.queues.records import MessagePosition

#: How often a request walks a chain that keeps advancing, or whose next steps are still being sent.
WALKS_MAX: Final = 100
#: The pause between two walks while next steps are being sent, which nothing signals.
PAUSE_SECONDS: Final = 0.05
_TOO_OLD: Final = "a step was sent before all nodes were upgraded, and may be a callback. Cancel it by its own id"


async def cancel(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/messages/{id}/cancel?chain=: Remove a waiting message, even if it is a dead letter, or
    tell the worker of a leased message to stop. The message is never delivered again. The token also needs the scope on
    the queue that holds the message now.

    With `chain`, cancel all steps of the message's chain that wait or run, except error callbacks and dead letters.
    """
    if not bool_parameter(ctx, "chain"):
        return await cancellations.cancel(ctx)

    await ctx.decode(request_schemas.EMPTY)
    _, first = job_status.locate(ctx, await linearizable_view(ctx))
    return ctx.respond(await _cancel_chain(ctx, first))


async def _cancel_chain(ctx: RequestContext, first: MessagePosition) -> CancelResponse:
    """Cancel the chain from the step with this id on. Raises Problem, with 404 if a step is unknown."""
    #: The first position of each step that this request has cancelled -> whether the step was leased.
    cancelled: dict[MessagePosition, bool] = {}

    for _ in range(WALKS_MAX):
        steps = [step for step in _own_steps(await walk(ctx, first)) if step.link.position not in cancelled]
        if unknown := next((step for step in steps if step.verdict is Verdict.UNKNOWN), None):
            raise Problem("unknown-message", f"The chain cannot be cancelled, and may continue: {unknown.reason}.")

        if pending := [step for step in steps if _waits_or_runs(step)]:
            cancelled |= await _cancel_steps(ctx, pending)
        elif any(step.verdict is Verdict.UNFINISHED for step in steps):
            await asyncio.sleep(PAUSE_SECONDS)
        else:
            return _response(cancelled)
        await linearizable_view(ctx)

    raise ctx.limit_problem(WAITS_LIMIT, "The chain's next steps are still being sent: retry.", retry_after=1)


def _own_steps(steps: list[Step]) -> Iterator[Step]:
    """Yield the steps of a walk, without the error callbacks and their successors.

    A step that may be one of these is yielded as unknown, unless it has finished.
    """
    #: For each step from the first to the current one: the step, and whether it is spared. None: that is unknown.
    path: list[tuple[Step, bool | None]] = []
    for step in steps:
        del path[step.depth :]
        is_spared = _is_spared(step, *path[-1]) if path else False
        path.append((step, is_spared))

        is_unfinished = step.verdict is Verdict.UNFINISHED or _waits_or_runs(step)
        if is_spared is None and is_unfinished:
            yield replace(step, verdict=Verdict.UNKNOWN, reason=_TOO_OLD)
        elif not is_spared:
            yield step


def _is_spared(step: Step, previous: Step, is_previous_spared: bool | None) -> bool | None:
    if is_previous_spared or step.link.is_callback:
        return True
    if step.link.is_callback is None:  # recorded under an older machine version
        has_failed = previous.outcome is not None and previous.outcome.state == "dead"
        return True if has_failed else None
    return is_previous_spared


def _waits_or_runs(step: Step) -> bool:
    """This includes a redriven step, although its chain may have failed."""
    return step.live is not None and message_format.extension_of(step.live[1].data).dead is None


async def _cancel_steps(ctx: RequestContext, steps: list[Step]) -> dict[MessagePosition, bool]:
    """Return whether each step was leased, by its first position. A step that has left its place is omitted."""
    view = ctx.node.replica.stale()
    by = "" if ctx.token is None else ctx.token.name
    requests = {}
    for step in steps:
        assert step.live is not None, step
        position = step.live[0]
        if (key := view.key_of(position[0])) is not None:
            moved_jobs.require(ctx, "consume or cancel", key)
            requests[step.link.position] = commands.CancelMessageBy(key, *position, by)

    cancelled = {}
    for first_position, command in requests.items():
        try:
            reply, _ = await propose(ctx, command, replies.Cancelled, command.queue)
        except Problem as problem:
            if problem.status != HTTPStatus.NOT_FOUND:
                raise
        else:
            cancelled[first_position] = reply.leased
            ctx.activity = activity_for_ids([ctx.parameters[1]])
    return cancelled


def _response(cancelled: dict[MessagePosition, bool]) -> CancelResponse:
    if not cancelled:
        return CancelResponse("finished")
    return CancelResponse("leased" if any(cancelled.values()) else "dead")
