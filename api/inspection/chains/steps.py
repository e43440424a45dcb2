"""Finds the steps of a chain, and the step that stands for the whole chain.

Invariant: a chain has succeeded only if each of its steps is known to have succeeded, and to have sent all its next
steps. That never changes afterwards, so the steps may be read at different log indexes.
"""

import asyncio
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Final

from raftq.api.http import identifiers
from raftq.api.request import moved_jobs
from raftq.api.request.context import RequestContext
from raftq.api.request.moved_jobs import may_read
from raftq.api.routes.messages import job_status
from raftq.queues import message_format
from raftq.queues.features.batches.sent_steps import MarkedStep, SentRecord
from raftq.queues.features.message_history import Move
from raftq.queues.features.redrives import EDITED, REDRIVEN
from raftq.queues.message_format import DeadLetter
from raftq.queues.records import MessagePosition
from raftq.queues.views.view import MessageOutcome, PeekedMessage, View

#: Maximum number of lookups for a step that keeps moving between queues.
_LOOKUPS_MAX: Final = 10
#: One text for both cases, because a token must not learn that a queue was purged unless it may read that queue.
_OUT_OF_REACH: Final = "a step is in a queue that was purged or deleted, or for which the token lacks the scope `read`"
_NOT_KEPT: Final = "a step has left {}, and its outcome is not kept. Give each step result_seconds to outlast the chain"
_TOO_OLD: Final = "a step has ended before all nodes were upgraded to a release that records next steps"
_CANCELLED: Final = "cancelled: this step has succeeded, although it was cancelled while it ran"
_BATCH_CANCELLED: Final = "cancelled: this step has succeeded, but it or its next step is a part of a cancelled batch"


class Verdict(IntEnum):
    """The state of a step. The first step with the lowest value determines the state of its chain."""

    FAILED = 0
    UNFINISHED = 1
    UNKNOWN = 2
    #: The step has succeeded, and has no next step.
    LAST = 3
    #: The step has succeeded, and has sent its next steps.
    CONTINUED = 4


@dataclass(frozen=True)
class Step:
    link: MarkedStep
    depth: int
    verdict: Verdict
    #: Why the verdict is FAILED or UNKNOWN.
    reason: str = ""
    #: The queue or partition, and the position there, under which a client finds the step. None if it is unknown.
    place: tuple[str, MessagePosition] | None = None
    outcome: MessageOutcome | None = None
    #: The position and the content of the step's message, if that is still in a queue.
    live: tuple[MessagePosition, PeekedMessage] | None = None
    sent: tuple[MarkedStep, ...] = ()


async def walk(ctx: RequestContext, position: MessagePosition) -> list[Step]:
    """Return the step with this id, and all that were sent after it, depth first.

    The size limit of `then` bounds their number.
    """
    moves = _moves(ctx.node.replica.stale(), position)
    first = (moves[0].queue_number, moves[0].priority, moves[0].number) if moves else position

    steps = [await _read(ctx, MarkedStep(first), 0)]
    pending = [(link, 1) for link in reversed(steps[0].sent)]
    while pending:
        await asyncio.sleep(0)
        step = await _read(ctx, *pending.pop())
        steps.append(step)
        pending += [(link, step.depth + 1) for link in reversed(step.sent)]
    return steps


def deciding_step(steps: list[Step]) -> Step:
    return min(steps, key=lambda step: step.verdict)


def has_succeeded_although_cancelled(ctx: RequestContext, step: Step) -> bool:
    if step.place is None or step.outcome is None or step.outcome.state != "acked":
        return False
    return job_status.was_cancelled(ctx.node.replica.stale(), step.place[1], step.outcome)


def queue_name(view: View, key: str) -> str:
    """Return the name that clients use for a queue, or for the queue of a partition."""
    return identifiers.queue_name(view.names(key)[-1])


async def _read(ctx: RequestContext, link: MarkedStep, depth: int) -> Step:
    """Read a step by its first id. Its outcome and its record are read at one log index, since they expire together."""
    position = link.position
    for _ in range(_LOOKUPS_MAX):
        view = ctx.node.replica.stale()
        key = view.key_of(position[0])
        if key is None or not may_read(ctx, key):
            break

        outcome = moved_jobs.outcome(ctx, position)
        record = view.sent_by(position)
        now = view.moved_to(position) or (key, position)
        # As in a history: without a stored outcome, a message that has moved belongs to its new queue.
        place = now if outcome is None else (key, position)
        if not may_read(ctx, place[0]):
            break

        step = Step(link, depth, Verdict.UNKNOWN, place=place, outcome=outcome)
        if not view.is_live(now[1]):
            if outcome is None or outcome.state == "moved":
                return Step(link, depth, Verdict.UNKNOWN, _NOT_KEPT.format(queue_name(view, key)))
            return _judged(ctx, step, record)

        message = await job_status.find(ctx, *now)
        if message is not None and ctx.node.replica.stale().key_of(now[1][0]) == now[0]:
            if not may_read(ctx, now[0]):
                message = message._replace(nack_reason=None)
            return _judged(ctx, replace(step, live=(now[1], message)), record)
    else:
        return Step(link, depth, Verdict.UNKNOWN, "a step could not be read while it was being processed")
    return Step(link, depth, Verdict.UNKNOWN, _OUT_OF_REACH)


def _judged(ctx: RequestContext, step: Step, record: SentRecord[MarkedStep] | None) -> Step:
    """Add the verdict and the sent steps to a step that is live, or has an outcome."""
    view = ctx.node.replica.stale()
    step = replace(step, sent=tuple((record and record.steps) or ()))
    if (reason := _failure(ctx, step, record)) is not None:
        return replace(step, verdict=Verdict.FAILED, reason=reason)

    is_sending = record is not None and record.steps is None
    if step.outcome is None or step.outcome.state != "acked" or is_sending:
        return replace(step, verdict=Verdict.UNFINISHED)

    # A dead letter may have sent its error callbacks long before a redrive let the step succeed.
    earliest_ms = min([step.outcome.ended_ms, *[move.dead_at_ms for move in _dead_letterings(view, step)]])
    if record is None and not view.recorded_steps_at(earliest_ms):
        return replace(step, reason=_TOO_OLD)
    return replace(step, verdict=Verdict.CONTINUED if step.sent else Verdict.LAST)


def _failure(ctx: RequestContext, step: Step, record: SentRecord[MarkedStep] | None) -> str | None:
    """Return why the chain has failed at this step, or None if it has not."""
    if step.outcome is not None and step.outcome.state == "dead":
        return step.outcome.reason
    if step.live is not None and (dead := message_format.extension_of(step.live[1].data).dead) is not None:
        return _reason_of(ctx, dead)
    if record is None or record.stop is None:
        return None
    if record.stop == "cancelled":
        return _CANCELLED if has_succeeded_although_cancelled(ctx, step) else _BATCH_CANCELLED

    earlier = [_reason_of(ctx, move) for move in _dead_letterings(ctx.node.replica.stale(), step)]
    return f"{earlier[0] if earlier else 'failed'} (the step was redriven, but its chain had stopped by then)"


def _reason_of(ctx: RequestContext, dead: DeadLetter) -> str:
    return dead.reason if may_read(ctx, dead.queue) else moved_jobs.without_error(dead.reason)


def _dead_letterings(view: View, step: Step) -> list[DeadLetter]:
    moves = _moves(view, step.link.position)
    return [move for move in moves if move.reason not in (REDRIVEN, EDITED)]


def _moves(view: View, position: MessagePosition) -> list[DeadLetter]:
    """Return where the message that is or was at this position has come from, oldest first."""
    moved = view.moved_to(position)
    if moved is None and (finished := view.finished_history(position)) is not None:
        history = finished.history
    else:
        history = view.history(position if moved is None else moved[1])
    return [entry.origin for entry in history.entries if isinstance(entry, Move)]
