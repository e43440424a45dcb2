"""The saved state of the undo of one purge or deletion."""

from typing import Literal

import msgspec

from raftq.api.archive.reader import Purge
from raftq.api.repairs.runs import Run, RunStore
from raftq.api.request.context import RequestContext

Takes = Literal["plain", "all", "parts"]


class UndoRun(Run, kw_only=True):
    #: Which messages this pass enqueues. A pass with only the parts follows a plain pass if they are requested later.
    takes: Takes
    #: Whether the undo gives the queue its old settings, and whether that step is behind it.
    defines_queue: bool
    is_prepared: bool = False
    #: The name of the queue that gets the messages, if it is another one.
    to: str | None = None
    #: The `created_index` of the queue that this undo has created. None in doubt, as after a step of 0.13.0 or older.
    created_index: int | None = None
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
    #: Old id of a message of the saved page -> the numbers of the queues in which this undo's copy has its replace key.
    page_rivals: dict[str, list[int]] = msgspec.field(default_factory=dict)


def store_of_purge(ctx: RequestContext, key: str, purge: Purge) -> RunStore[UndoRun]:
    event = purge.events[0]
    return RunStore(ctx, ctx.node.replica.stale(), UndoRun, [key, event.purge_id, event.index])
