"""Responds with the status of a message, or of the step that stands for its chain."""

import asyncio
from typing import Final

from msgspec import UNSET, structs

from raftq.api.http import identifiers
from raftq.api.http.problems import Problem
from raftq.api.http.response_schemas import MessageStatus
from raftq.api.http.responses import Response
from raftq.api.inspection.chains.steps import Step, Verdict, deciding_step, queue_name, walk
from raftq.api.request import completion_wait
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import bool_parameter, requested_view, seconds_parameter
from raftq.api.routes.messages import job_status

#: A request watches one unfinished step. It notices within this time that another branch has failed.
_POLL_SECONDS: Final = 1.0


async def read_one(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/messages/{id}?wait=&body=&chain=&consistency=: Read one message without leasing it.

    With `wait`, which may be 0, the response is sent when the message completes, or after that time, and reports its
    outcome. A queue stores outcomes for its `result_seconds`; the original id also finds a message that was
    dead-lettered or redriven. With `chain`, it describes the chain's failed step, or else an unfinished step, or else
    the last. An unknown chain gets 404.
    """
    if not bool_parameter(ctx, "chain"):
        return await job_status.read_one(ctx)

    wait_seconds = seconds_parameter(ctx, "wait", minimum=0, maximum=ctx.node.limits.wait_seconds) or 0.0
    bool_parameter(ctx, "body")  # refuse an invalid value before the wait
    now = asyncio.get_running_loop().time
    deadline = now() + wait_seconds
    _, position = job_status.locate(ctx, await requested_view(ctx))

    def may_wait() -> bool:
        return now() < deadline and not ctx.node.stopping

    steps = await walk(ctx, position)
    while (step := deciding_step(steps)).verdict is Verdict.UNFINISHED and may_wait():
        await _wait_for_change(ctx, step, min(deadline - now(), _POLL_SECONDS))
        if _may_have_changed(ctx, steps) or not may_wait():
            steps = await walk(ctx, position)

    if step.verdict is Verdict.UNKNOWN:
        raise Problem("unknown-message", f"The state of the chain is unknown: {step.reason}.")
    return ctx.respond(await _status_of(ctx, step))


def _may_have_changed(ctx: RequestContext, steps: list[Step]) -> bool:
    """This is much cheaper than a walk, which searches the leases of each step's queue."""
    unfinished = (step for step in steps if step.verdict is Verdict.UNFINISHED)
    return any(step.live is None or not job_status.is_live(ctx, step.live[0]) for step in unfinished)


async def _wait_for_change(ctx: RequestContext, step: Step, seconds: float) -> None:
    """Wait until the step completes. If its next steps are being sent, nothing signals that, so wait the whole time."""
    assert step.place is not None, step
    is_unchanged = lambda position: step.live is None or job_status.is_live(ctx, position)  # noqa: E731
    await completion_wait.wait(ctx, step.place[1], seconds, seconds, is_unchanged)


async def _status_of(ctx: RequestContext, step: Step) -> MessageStatus:
    """Build the status from what the walk has read. A new lookup could find that an unfinished step has succeeded."""
    assert step.place is not None, step
    key, position = step.place
    message_id = identifiers.message_id(*position)
    queue = queue_name(ctx.node.replica.stale(), key)

    if step.outcome is not None and step.outcome.state != "moved":
        status = await job_status.outcome_status(ctx, position, step.outcome, step.live)
    else:
        assert step.live is not None, step
        status = await job_status.live_status(ctx, message_id, *step.live)

    if step.verdict is Verdict.FAILED:
        status = structs.replace(status, state="dead", reason=step.reason, result=UNSET)
    elif step.verdict is Verdict.UNFINISHED and step.live is None:
        status = MessageStatus(id=message_id, state="ready")

    if status.attributes is UNSET:
        marks = {"kind": step.link.kind, "raftq_keeps_result": step.link.keeps_result}
        status.attributes = {name: value for name, value in marks.items() if value}
    return structs.replace(status, queue=queue)
