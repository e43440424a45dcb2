"""Corrects the report of an undo for the messages that have got a copy, and still are not in the target.

`cli.backups.copy_tracker` does the same for a restore, in memory. The steps of an undo share only their saved state.
"""

from collections.abc import Sequence

from raftq.api.repairs.page_sender import Outgoing
from raftq.api.repairs.undo_runs import UndoRun
from raftq.api.routes.messages.copies import CopyResult
from raftq.queues.views.view import View


def find_rivals(view: View, target: str, run: UndoRun, page: Sequence[Outgoing | None]) -> dict[str, list[int]]:
    """Return `UndoRun.page_rivals`. Call this before the page is enqueued, which removes the rivals.

    Several partitions of the source can have one replace key. Where their copies meet, only the newest stays.
    """
    rivals = {}
    for item in page:
        if item is None or item.fields["replace_key"] is None:
            continue
        if numbers := view.queues_with_recent_key(target, item.fields["replace_key"], run.started_ms):
            rivals[item.id] = numbers
    return rivals


def count_replaced(run: UndoRun, results: Sequence[tuple[Outgoing, CopyResult]]) -> None:
    """Count the copies of earlier pages that this page has replaced."""
    for item, result in results:
        has_replaced = result.outcome == "enqueued" and "replace_key" not in (result.without or ())
        if not has_replaced or result.takes_key or result.id is None:
            continue
        queue_number = int(result.id.partition("-")[0])
        if queue_number in run.page_rivals.get(item.id, ()):
            run.report.messages -= 1
            run.report.leave_out("replaced")


def count_gone(view: View, target: str, run: UndoRun, results: Sequence[tuple[Outgoing, CopyResult]]) -> None:
    """Count the skipped messages whose copy from another repair has left the target as `gone`, not as `repeated`."""
    if run.enqueued_before:  # this pass also skips the undo's own copies, and cannot tell them from the others
        return

    skipped = [item for item, result in results if result.outcome == "repeated"]
    copies = [(bytes.fromhex(item.fields["identity"]), item.fields["priority"]) for item in skipped]
    for item, is_live in zip(skipped, view.live_copies(target, copies), strict=True):
        if not is_live:
            run.report.leave_out("gone", detail=item.id)
            run.report.leave_out("repeated", run.report.counts.pop("repeated") - 1)
