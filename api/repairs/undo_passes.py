"""Builds the state of the pass that a request of an undo works on. Nothing here waits or saves."""

from typing import Final

import msgspec

from raftq.api.repairs import decisions
from raftq.api.repairs.decisions import PassFacts
from raftq.api.repairs.undo_runs import UndoRun
from raftq.api.repairs.undo_step import UndoStep
from raftq.queues.features.copy_records import KEEP_MS

_START: Final = (-1, 0)
#: How long a partial undo can be completed. The records of its first part must outlast the second pass.
_COMPLETION_MS: Final = KEEP_MS - 86_400_000


def current_run(step: UndoStep) -> UndoRun:
    """Return the saved run, a further pass of that run, or a new run."""
    saved = step.store.latest
    if saved is None:
        return new_run(step, step.request.run)

    match decisions.choose_pass(_facts(step, saved)):
        case "saved":
            return saved
        case "gap":
            return _gap_pass(step, saved)
        case "parts":
            return _parts_pass(saved)
        case "new":
            return new_run(step, step.request.run)


def lacks_parts(step: UndoStep, run: UndoRun) -> bool:
    """Return whether the request wants the parts of batches that this finished run has left out."""
    is_same_run = step.request.run <= run.number
    return run.is_done and is_same_run and step.request.with_parts and "part" in run.report.counts


def _facts(step: UndoStep, run: UndoRun) -> PassFacts:
    request = step.request
    return PassFacts(
        is_done=run.is_done,
        again=request.run > run.number,
        partial=request.partial,
        lacks_parts=lacks_parts(step, run),
        has_left_gap="gap" in run.report.counts,
        is_archive_complete=step.purge.state == "complete",
        is_recent=step.ctx.node.replica.wall_ms() < run.started_ms + _COMPLETION_MS,
        is_target_kept=step.target_of(run).is_kept_since(run.target),
    )


def _gap_pass(step: UndoStep, earlier: UndoRun) -> UndoRun:
    run = msgspec.structs.replace(earlier, is_done=False, cursor=_START, passed=0, has_signals=False)
    run.takes = "plain" if earlier.takes == "plain" and not step.request.with_parts else "all"
    run.report = msgspec.structs.replace(earlier.report, counts={}, details={})
    run.enqueued_before = earlier.report.messages
    return run


def _parts_pass(earlier: UndoRun) -> UndoRun:
    run = msgspec.structs.replace(earlier, takes="parts", is_done=False, cursor=_START, passed=0)
    del run.report.counts["part"]
    return run


def new_run(step: UndoStep, number: int) -> UndoRun:
    replica = step.ctx.node.replica
    return UndoRun(
        number=number,
        salt=step.salt(number),
        cluster_id=replica.status().cluster_id,
        started_ms=replica.wall_ms(),
        start_index=step.reader.whole.last,
        cursor=_START,
        takes="all" if step.request.with_parts else "plain",
        to=step.request.to,
        defines_queue=step.target_info() is None or step.restores_definition,
    )


def started_again(step: UndoStep, earlier: UndoRun) -> UndoRun:
    """Return the run that refills the target of an unfinished run, after the target was purged or deleted."""
    run = new_run(step, max(earlier.number, step.request.run))
    run.takes = run.takes if earlier.takes == "plain" else "all"
    return run
