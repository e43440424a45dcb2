"""The first and last steps of an undo, which give the target its definition, its limits and its subscriptions."""

from raftq.api.repairs import undo_signals
from raftq.api.repairs.purge_cache import PurgedQueue
from raftq.api.repairs.queue_copy import DefinitionCopier
from raftq.api.repairs.targets import Target
from raftq.api.repairs.undo_runs import UndoRun
from raftq.api.repairs.undo_step import NOT_KEPT, UndoStep
from raftq.api.request.audit import RequestActivity
from raftq.api.request.reads import up_to_date_view
from raftq.queues.views.view import QueueInfo, View

#: Each pause is a command, so a step that paused all stopped groups could outlast its request.
STEP_PAUSES_MAX = 500


async def prepare(step: UndoStep, run: UndoRun, queue: PurgedQueue, definition: DefinitionCopier) -> None:
    """Define the queue, or complete the definition of a queue that a running program has created again."""
    info = step.target_info()
    replica = step.ctx.node.replica
    # An earlier attempt of this step may have created the queue.
    run.defines_queue = run.defines_queue or info is None or step.restores_definition

    if info is None:
        if not await _create_target(step, run, definition):
            return
    elif run.defines_queue:
        view = replica.stale()
        mode = view.archive_mode(info.key).mode
        has_dead_letters = _has_implicit_dead_letters(view, info)
        notes = view.metadata(info.key)
        await definition.restore_defaults(info, mode, replica.wall_ms(), has_dead_letters=has_dead_letters, notes=notes)

    if run.defines_queue:
        step.ctx.changed = True
        await definition.copy_metadata()

    if await _pause_next_groups(step, run, queue, definition):
        run.is_prepared = True
        await step.store.save(run)


async def _pause_next_groups(step: UndoStep, run: UndoRun, queue: PurgedQueue, definition: DefinitionCopier) -> bool:
    """Return whether all groups are paused that were paused, or whose copies would run before their failed job.

    The progress is not saved. Another node starts again, which is harmless.
    """
    target = step.target_info()
    if target is None:
        return False

    stopped = queue.source.stopped_groups | _stops_left_behind(step, queue)
    held = _held_groups(step, queue) - stopped
    groups = stopped | held
    paused = queue.paused_groups.setdefault((run.start_index, target.created_index), set())
    page = sorted(groups - paused)[:STEP_PAUSES_MAX]
    await definition.pause_groups(page)
    paused.update(page)

    is_complete = groups <= paused
    if is_complete:
        definition.report_pauses(stopped, held)
    return is_complete


def _stops_left_behind(step: UndoStep, queue: PurgedQueue) -> frozenset[str]:
    """Return the groups whose stops have stayed in the purged queue.

    If that queue is the target, a stop keeps the order, unless newer messages wait ahead of the copies.
    """
    view = step.ctx.node.replica.stale()
    source = queue.source.info
    target = step.target_info()
    if target is not None and (target.key, target.created_index) == (source.key, source.created_index):
        return frozenset(view.stopped_groups_with_messages(source.key))

    purged = view.queue(source.key)
    if purged is None or purged.created_index != source.created_index:  # the stops were deleted with that queue
        return queue.source.possibly_stopped_groups
    return frozenset(view.stopped_groups(source.key))


def _held_groups(step: UndoStep, queue: PurgedQueue) -> frozenset[str]:
    """Return the groups whose pauses go with the copies. While the purged queue exists, its present pauses count."""
    view = step.ctx.node.replica.stale()
    source = queue.source
    purged = view.queue(source.info.key)
    if purged is None or purged.created_index != source.info.created_index:
        return frozenset(source.held_groups)
    if step.to_key == purged.key:
        return frozenset()

    held = frozenset(view.held_groups(purged.key))
    return held if source.purged_groups is None else held & source.purged_groups


def _has_implicit_dead_letters(view: View, info: QueueInfo) -> bool:
    key = None if info.settings.dead_letter_queue else view.dead_letters_to(info.key)
    dead = view.queue(key) if key else None
    return dead is not None and dead.ready + dead.delayed + dead.leased > 0


async def _create_target(step: UndoStep, run: UndoRun, definition: DefinitionCopier) -> bool:
    """Create the queue, and save at once that it is this undo's. Return False if another step has saved first.

    A later step cannot tell who has created the queue. So after an interruption here, the undo does not own it.
    """
    has_created = await definition.create(step.ctx.node.replica.wall_ms())

    await up_to_date_view(step.ctx)
    target = Target(step.ctx, step.to_key)
    run.created_index = target.created_index if has_created else None
    run.is_prepared = False
    run.has_signals = False
    if not run.may_have_enqueued:  # otherwise the old mark must show the next step that those copies are gone
        run.target = target.mark
    return await step.store.save(run)


async def finish(step: UndoStep, run: UndoRun, queue: PurgedQueue, definition: DefinitionCopier) -> None:
    if run.takes != "parts":
        await _complete_definition(step, run, queue, definition)
        _report_left_out(step, run, queue)

    run.is_done = True
    step.drop_rebuilt_queue()
    if await step.store.save(run):
        action = "undid a purge" if step.event.kind == "purged" else "undid a deletion"
        step.ctx.activity = RequestActivity(action, {"messages": run.report.messages, "purge": step.event.purge_id})


async def _complete_definition(step: UndoStep, run: UndoRun, queue: PurgedQueue, definition: DefinitionCopier) -> None:
    if run.defines_queue and (info := step.target_info()) is not None:
        await definition.restore_size_limits(info)

    if run.defines_queue or step.event.kind == "queue-deleted":
        await definition.copy_subscriptions()
        definition.report_history()
    else:
        run.report.leave_out("redrive", queue.source.is_redriving)


def _report_left_out(step: UndoStep, run: UndoRun, queue: PurgedQueue) -> None:
    if queue.source.info.options.get("result_ms"):
        run.report.leave_out("result", detail="all, because the archive does not keep them")
    undo_signals.report_unarchived(step, run, queue)

    missing = max(step.purge.messages - run.passed, 0)
    run.report.leave_out("body" if step.purge.state in NOT_KEPT else "gap", missing)

    by_others = run.report.counts.pop("repeated", 0) - run.enqueued_before
    run.report.leave_out("repeated", max(by_others, 0))
