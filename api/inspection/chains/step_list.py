"""Lists the later steps of a chain for a message's history, each as its call and with its state."""

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Any, Final, Literal

from msgspec import UNSET

from raftq.api.http import identifiers
from raftq.api.http.problems import Problem
from raftq.api.http.response_schemas import Count, ResponseStruct
from raftq.api.inspection.archived_messages import find_record
from raftq.api.inspection.chains.calls import CUT, UNNAMED, call_of
from raftq.api.inspection.chains.steps import Step, Verdict, deciding_step, has_succeeded_although_cancelled, queue_name
from raftq.api.request.context import RequestContext
from raftq.api.request.moved_jobs import may_read, may_read_content
from raftq.api.routes.messages import job_status, message_content
from raftq.queues import message_format
from raftq.queues.blocks import Block
from raftq.queues.features.batches.part_reads import NextStep
from raftq.queues.records import MessagePosition

#: The arguments of a finished step are only in the archive. A request searches it for at most this many steps.
_ARCHIVED_MAX: Final = 10
#: Maximum number of unsent steps that are listed after a step.
_UNSENT_MAX: Final = 20
#: How the reason of a step begins whose chain has ended by a cancellation.
_CANCELLED: Final = "cancelled"
_CONDITIONS: Final = {"succeeded": "succeeds", "failed": "fails", "always": "finishes"}

_State = Literal["unsent", "ready", "delayed", "leased", "acked", "dead", "unknown"]


class ChainStep(ResponseStruct, kw_only=True):
    """A later step or an error callback of a message's chain."""

    #: null if the step is unsent or unknown.
    id: str | None = None
    queue: str | None = None
    #: 0 if the step follows the message. Otherwise it follows the last listed step of a lower depth.
    depth: Count
    #: The task and its arguments, as far as they are stored. null if the step is unknown.
    call: str | None = None
    #: `dead` if the chain has failed at this step, unless the step was cancelled and has succeeded anyway. `unknown`
    #: also if the token may not read its queue.
    state: _State
    #: The state, described in words.
    text: str
    #: The result of a chain that has succeeded, in one of its steps, or of a step that was cancelled and acked.
    result: Any = UNSET


async def list_steps(ctx: RequestContext, steps: list[Step]) -> list[ChainStep]:
    """Return the entries for all steps but the first. The history has the first step, and its unsent follow-ups."""
    deciding = deciding_step(steps)
    entries = []
    for number, step in enumerate(steps[1:]):
        if step.place is None:
            entries.append(ChainStep(depth=step.depth - 1, state="unknown", text=f"unknown: {step.reason}"))
            continue

        state, text = _state_of(ctx, step)
        is_late_success = has_succeeded_although_cancelled(ctx, step)
        entry = ChainStep(
            id=identifiers.message_id(*step.place[1]),
            queue=queue_name(ctx.node.replica.stale(), step.place[0]),
            depth=step.depth - 1,
            call=await _call(ctx, step, searches_archive=number < _ARCHIVED_MAX),
            state="acked" if is_late_success else state,
            text=text,
        )

        shows_result = is_late_success or (step is deciding and step.verdict is Verdict.LAST)
        result = step.outcome.result if step.outcome and shows_result else b""
        if result and result not in job_status.MISSING_RESULTS:
            entry.result = message_content.response_value(result, ctx.response_type)
        entries += [entry, *_unsent(ctx, step)]
    return entries


def summary(ctx: RequestContext, steps: list[Step]) -> str:
    """Return a sentence about the whole chain."""
    step = deciding_step(steps)
    name = "this step" if step is steps[0] else step.link.kind or "a later step"
    if step.verdict is Verdict.FAILED and step.reason.startswith(_CANCELLED):
        return f"Its chain was cancelled at {name}{step.reason.removeprefix(_CANCELLED)}."
    if step.verdict is Verdict.FAILED:
        return f"Its chain has failed at {name}: {_failure_text(step)}."
    if step.live is not None and is_cancelled(ctx, step.live[0]):
        return f"Its chain is not finished: {name} was cancelled, but is still leased."
    if step.verdict is Verdict.UNKNOWN:
        return f"Its chain may not be finished: {step.reason}."
    return "Its chain is not finished." if step.verdict is Verdict.UNFINISHED else "Its chain has succeeded."


def is_cancelled(ctx: RequestContext, position: MessagePosition) -> bool:
    """Return whether a message was cancelled while it is leased."""
    job = ctx.node.replica.stale().job(position)
    return job is not None and job.cancelled


def find_dropped(steps: list[NextStep]) -> Iterator[bool]:
    """Yield for each follow-up of a cancelled message whether it can no longer be sent.

    That holds for the ordinary steps of its chain, but not for those behind an error callback, or behind its batch.
    """
    #: For each depth up to the current step: whether the step of that depth is dropped.
    path: list[bool] = []
    for step in steps:
        del path[step.depth :]
        has_lost_its_cause = path[-1] if path else step.after == "message"
        path.append(has_lost_its_cause and step.when == "succeeded")
        yield path[-1]


def _state_of(ctx: RequestContext, step: Step) -> tuple[_State, str]:
    if step.verdict is Verdict.FAILED:
        has_succeeded = step.outcome is not None and step.outcome.state == "acked"
        if step.reason == _CANCELLED and not has_succeeded:
            return "dead", _CANCELLED
        return "dead", f"{'done, but its chain has stopped' if has_succeeded else 'failed'}: {_failure_text(step)}"
    if step.live is not None:
        position, message = step.live
        cancellation = ", and cancelled: its worker is told to stop" if is_cancelled(ctx, position) else ""
        return message.state, message.state + cancellation
    if step.verdict is Verdict.UNFINISHED:
        return "acked", "done, and its next steps are being sent"
    return "acked", f"done, but {step.reason}" if step.reason else "done"


def _failure_text(step: Step) -> str:
    last = (step.outcome and step.outcome.nack_reason) or (step.live and step.live[1].nack_reason)
    return f"{step.reason}, last with {last}" if last and last not in step.reason else step.reason


async def _call(ctx: RequestContext, step: Step, *, searches_archive: bool) -> str:
    if step.live is not None and may_read_content(ctx, step.live[0], step.live[1].data):
        return call_of(step.live[1].data)

    assert step.place is not None, step
    history = ctx.node.replica.stale().finished_history(step.place[1])
    key, position = (history and history.final_position) or step.place
    with suppress(Problem):  # too many scans run
        if searches_archive and (archived := await find_record(ctx, key, 1, message=position)) is not None:
            return call_of(Block(archived.record.block).messages(0, 1)[0], has_body=archived.record.has_bodies)
    return f"{step.link.kind or UNNAMED}({CUT})"


def _unsent(ctx: RequestContext, step: Step) -> Iterator[ChainStep]:
    if step.live is None:
        return

    pairs = list(islice(ctx.node.replica.stale().unsent_steps(step.live[0]), _UNSENT_MAX))
    was_cancelled = is_cancelled(ctx, step.live[0])
    for (unsent, follow_up), is_dropped in zip(pairs, find_dropped([unsent for unsent, _ in pairs]), strict=True):
        text = f"is sent if the previous step {_CONDITIONS[unsent.when]}"
        if was_cancelled and is_dropped:
            text = "is not sent, because the chain was cancelled"
        entry = ChainStep(depth=step.depth + unsent.depth, state="unsent", text=text)
        if may_read(ctx, unsent.queue):
            entry.queue = identifiers.queue_name(unsent.queue)
            entry.call = call_of(message_format.unpack(follow_up.part.blob)[0], has_body=not follow_up.takes_result)
        yield entry
