"""The route that undoes a purge or a deletion, with the code of `raftq restore --queue` (`api.repairs.queue_copy`).

An undo first defines a deleted queue again, and copies its stored signals. Then it enqueues the messages as `runs`
explains, and subscribes the queue last.

This module has the order of a step's reads, waits and refusals. The modules `undo_*` do its work.
"""

from typing import Final

from raftq.api.archive.reader import ArchiveReader, Purge
from raftq.api.archive.routes import archived_name
from raftq.api.http import identifiers, problems
from raftq.api.http.problems import Problem
from raftq.api.http.responses import Response
from raftq.api.repairs import (
    decisions,
    run_schemas,
    runs,
    undo_definition,
    undo_forecast,
    undo_pages,
    undo_passes,
    undo_reports,
    undo_signals,
)
from raftq.api.repairs.decisions import PhaseFacts
from raftq.api.repairs.purge_cache import PurgedQueue
from raftq.api.repairs.queue_copy import DefinitionCopier
from raftq.api.repairs.run_schemas import UndoProgress, UndoRequest
from raftq.api.repairs.undo_runs import UndoRun
from raftq.api.repairs.undo_step import NOT_KEPT, UndoStep
from raftq.api.request import auth
from raftq.api.request.audit import RequestActivity
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import PAGE_MAX, linearizable_view
from raftq.queues.archive.queries import Span
from raftq.queues.archive.records import PURGED
from raftq.queues.features.queue_export import MessageCopy

#: How long the client should wait while the purge is being archived or rebuilt.
_POLL_SECONDS: Final = 0.25


async def undo(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/archive/undo: Take the next step of undoing a purge or a deletion. Repeat the request
    until `done` is true: no message is enqueued twice. Also needs `read`, and the rights of each enqueue.

    A deleted queue gets its settings, signals and subscriptions back. The cluster remembers the progress for 7 days.
    """
    request = await ctx.decode(run_schemas.UNDO)
    ctx.activity = RequestActivity("")
    view = await linearizable_view(ctx)
    if request.to == ctx.parameters[0]:
        request.to = None
    if request.to is not None:
        auth.require(ctx, "admin", request.to)
        auth.require(ctx, "produce", request.to)
    archive = runs.check_preconditions(ctx, view, request.to)
    key, partition = archived_name(view, ctx.queue)
    if partition is not None:
        raise problems.invalid("queue", f"is a partition: name {identifiers.queue_name(key)}, which has their purges")
    reader = ArchiveReader(ctx.node, archive, view, key)
    mode = view.archive_mode(key)
    with ctx.shared.scanner.permit(ctx):
        purges = await reader.purges(PAGE_MAX)
        purge = _choose(ctx.parameters[0], purges, reader.gaps([PURGED]), request)
        event = purge.events[0]
        was_off = mode.mode == "off" or mode.off_until_ms > event.at_ms
        is_named = request.purge is not None or request.at_ms is not None
        if not is_named and (was_off or any(gap.after >= event.index for gap in reader.gaps([PURGED]))):
            detail = f"The latest purge in the archive is from {runs.time_text(event.at_ms)}, but the archive may lack "
            raise Problem(
                "conflict", f"{detail}a later one. To undo it, name it: --purge {event.purge_id}.", reason="archive-gap"
            )
        return ctx.respond(await _take(UndoStep(ctx, request, reader, purge, purges)))


def _choose(name: str, purges: list[Purge], gaps: list[Span], request: UndoRequest) -> Purge:
    """Return the purge that the request means. Raises Problem 409 if there is none, or more than one."""
    if request.purge is not None:
        found = [purge for purge in purges if purge.events[0].purge_id == request.purge]
    elif (at_ms := request.at_ms) is not None:
        end_ms = at_ms + (1000 if at_ms % 60_000 else 60_000)
        found = [purge for purge in purges if at_ms <= purge.events[0].at_ms < end_ms]
    else:
        found = [purge for purge in purges if purge.messages or purge.events[0].kind == "queue-deleted"][:1]
    if len(found) == 1:
        return found[0]
    if not purges:
        detail = f"The archive has no purge or deletion of {name}. "
        if gaps:
            detail += f"It is complete only since {runs.time_text(gaps[-1].last_ms)}: if nodes are down, start them. "
        detail += f"A backup may have the queue: raftq restore FILE --queue {name}."
    else:
        listed = [
            f"--purge {purge.events[0].purge_id} ({runs.time_text(purge.events[0].at_ms)}, "
            f"{purge.messages:,} {'message' if purge.messages == 1 else 'messages'})"
            for purge in (found or purges)[:10]
        ]
        detail = f"{'Several purges' if found else 'No purge'} of {name} matched. Choose one: {', '.join(listed)}."
    raise Problem("conflict", detail, reason="unknown-purge")


async def _take(step: UndoStep) -> UndoProgress:
    run = undo_passes.current_run(step)
    target = step.target_of(run)
    if run.is_done:
        return undo_reports.progress(step, run, 0.0, target.finished_run_warnings(run))

    warnings = []
    if await target.must_start_again(run, step.request):
        earlier = run
        run = undo_passes.started_again(step, earlier)
        if earlier.report.messages:
            warnings.append(target.refill_warning(keeps_identities=run.salt == earlier.salt))

    if run.to != step.request.to:
        has_begun = run.passed > 0 or run.may_have_enqueued or run.takes == "parts"
        if has_begun:
            raise undo_reports.other_target(step, run)
        run = undo_passes.new_run(step, step.request.run)

    _check_possible(step, run)
    if step.request.dry_run:
        return undo_reports.progress(step, run, _POLL_SECONDS, warnings, await undo_forecast.forecast(step, run))

    run, wait_seconds = await _work_on(step, run)
    return undo_reports.progress(step, run, wait_seconds, warnings)


def _check_possible(step: UndoStep, run: UndoRun) -> None:
    """Raise Problem 409 if the undo would leave something out, unless the request allows that."""
    if step.request.partial:
        return
    if not run.is_prepared and (names := step.unaddable_settings()):
        raise undo_reports.needs_new_queue(step, names)
    if step.purge.state in NOT_KEPT:
        raise undo_reports.not_kept(step)
    _check_complete(step, has_gap=step.purge.state == "incomplete")


def _check_complete(step: UndoStep, *, has_gap: bool) -> None:
    if has_gap and not step.request.partial:
        step.drop_rebuilt_queue()
        raise runs.incomplete(f"The archive lacks a part of what {step.name} had at {runs.time_text(step.event.at_ms)}")


async def _work_on(step: UndoStep, run: UndoRun) -> tuple[UndoRun, float]:
    """Advance the run if the purged queue is rebuilt. Return the state to report, and the client's pause in seconds."""
    if step.purge.state == "recording":
        return run, _POLL_SECONDS

    queue = await step.cache.get(step.reader, step.purge, run.cursor)
    if queue is None:
        return run, _POLL_SECONDS
    _check_complete(step, has_gap=queue.has_gap or queue.missing > 0)

    copies = queue.read(run.cursor)
    if copies is None:  # other nodes have taken steps meanwhile
        step.drop_rebuilt_queue()
        return run, 0.0

    before = run.report.messages
    await _advance(step, run, queue, copies)
    assert step.store.latest is not None
    return step.store.latest, runs.pause_seconds(step.request, run.report.messages - before)


async def _advance(step: UndoStep, run: UndoRun, queue: PurgedQueue, copies: list[MessageCopy]) -> None:
    # The target may have been deleted during the rebuild. So it is read only now, with no wait before its use.
    target = step.target_info()
    saved = step.store.latest
    facts = PhaseFacts(
        is_saved=saved is not None and not saved.is_done and saved.start_index == run.start_index,
        is_prepared=run.is_prepared,
        has_target=target is not None,
        lacks_signals=not run.has_signals and (bool(queue.source.signals) or undo_signals.has_live_signals(step)),
        has_open_page=run.page_end is not None,
        has_more_messages=bool(copies),
    )

    definition = DefinitionCopier(step.requests, Problem, queue.source, step.to, run.report)
    match decisions.choose_phase(facts):
        case "begin":
            if await step.store.save(run):
                step.ctx.activity = RequestActivity("undo started", {"purge": step.event.purge_id})
        case "prepare":
            await undo_definition.prepare(step, run, queue, definition)
        case "signals":
            assert target is not None
            await undo_signals.copy_page(step, run, queue, target)
        case "page":
            await undo_pages.send_page(step, run, queue, copies)
        case "finish":
            await undo_definition.finish(step, run, queue, definition)
