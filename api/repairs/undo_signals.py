"""Copies the stored signals of an undo's queue, before its messages, which may wait for them."""

from copy import deepcopy
from functools import partial

from raftq.api.repairs import signal_copy
from raftq.api.repairs.purge_cache import PurgedQueue, SignalProgress
from raftq.api.repairs.undo_runs import UndoRun
from raftq.api.repairs.undo_step import NOT_KEPT, UndoStep
from raftq.queues import records, versions
from raftq.queues.features.signal_copies import STEP_SIGNALS_MAX
from raftq.queues.views.view import QueueInfo


def has_live_signals(step: UndoStep) -> bool:
    """Return whether the old name stores signals that the restored messages would miss in another queue."""
    return step.request.to is not None and step.ctx.node.replica.stale().has_signals(step.ctx.queue)


async def copy_page(step: UndoStep, run: UndoRun, queue: PurgedQueue, target: QueueInfo) -> None:
    """Copy the next page of signals. The archived signals are older than the live signals, so they go first."""
    view = step.ctx.node.replica.stale()
    key = run.start_index, target.number
    progress = deepcopy(queue.signal_progress.get(key) or SignalProgress(run.report))
    send = partial(step.requests.copy_signals, step.to, partial=step.request.partial)

    if progress.archived < len(queue.source.signals):
        archived = await signal_copy.send_page(send, queue.source.signals, progress.archived, progress.report)
        queue.signal_progress[key] = progress._replace(archived=archived)
        return

    if run.to and (live := view.signals(step.ctx.queue, "", progress.last_live_name, STEP_SIGNALS_MAX)):
        count = await signal_copy.send_page(send, live, 0, progress.report)
        queue.signal_progress[key] = progress._replace(last_live_name=live[count - 1].name)
        return

    run.report = progress.report
    run.has_signals = True
    await step.store.save(run)


def report_unarchived(step: UndoStep, run: UndoRun, queue: PurgedQueue) -> None:
    definition = step.event.definition
    if step.event.kind != "queue-deleted" or definition is None or definition.has_signals is False:
        return
    version = records.decode_cluster(definition.cluster).version
    if version < versions.SIGNALS:
        return

    if version < versions.SIGNAL_COPIES:
        run.report.leave_out("signal", detail="any that it had: the archive keeps them only from version 0.9.0 on")
    elif step.purge.state in NOT_KEPT:
        run.report.leave_out("signal", detail=f"all, because {NOT_KEPT[step.purge.state]}")
    elif step.event.omits_signals:
        run.report.leave_out("signal", detail="all, because the archive's budget for purges had no room for them")
    elif queue.has_gap or queue.missing:
        run.report.leave_out("signal", detail="any that are in a gap of the archive")
