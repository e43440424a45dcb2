"""The saved state of the undo of one purge or deletion."""

from __future__ import annotations

from typing import Literal

from raftq.api.archive.reader import Purge
from raftq.api.repairs.runs import Run, RunStore
from raftq.api.request.context import RequestContext


class UndoRun(Run, kw_only=True):
    #: Which messages this pass enqueues. A pass with only the parts follows a plain pass if they are requested later.
    takes: Literal["plain", "all", "parts"]
    #: Whether the undo gives the queue its old settings, and whether that step is behind it.
    defines_queue: bool
    is_prepared: bool = False
    #: The name of the queue that gets the messages, if it is another one.
    to: str | None = None
    #: Whether this undo creates the queue that gets the messages.
    is_target_new: bool = False
    #: The cluster's id at the start, so that a recovery changes no identity, and the wall time of the start.
    cluster_id: str = ""
    started_ms: int = 0
    #: Number of messages that were enqueued before a pass that completes a partial undo.
    enqueued_before: int = 0
    #: Number of messages that this pass has read.
    passed: int = 0
    #: The wall time that decides which messages of the saved page have expired.
    page_ms: int = 0
    #: Whether the step that copies the stored signals is behind it.
    has_signals: bool = False

    @property
    def has_other_producers(self) -> bool:
        """Whether the target's producers may use the same dedup ids and replace keys for other jobs."""
        return self.to is not None and not self.is_target_new


def store_of_purge(ctx: RequestContext, key: str, purge: Purge) -> RunStore[UndoRun]:
    event = purge.events[0]
    return RunStore(ctx, ctx.node.replica.stale(), UndoRun, [key, event.purge_id, event.index])
