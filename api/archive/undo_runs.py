"""The saved states that belong to one purge or deletion."""

from __future__ import annotations

from typing import Literal

from raftq.api.archive.reader import Purge
from raftq.api.archive.runs import R, Run, RunStore
from raftq.api.request.context import RequestContext


class UndoRun(Run, kw_only=True):
    #: Which messages this pass enqueues. A pass with only the parts follows a plain pass if they are requested later.
    takes: Literal["plain", "all", "parts"]
    #: Whether the undo gives the queue its old settings, and whether that step is behind it.
    defines_queue: bool
    is_prepared: bool = False
    keeps_dedup_ids: bool
    #: Only nodes of 0.5.0 read this field, and they require it.
    keeps_replace_keys: bool
    #: The name of the queue that gets the messages, if it is another one.
    to: str | None = None
    #: True if an undo of this or an earlier purge has run since this purge. Its copies look newer than they are, so
    #: they must not count as replacements.
    follows_undo: bool = False
    #: Number of messages that this pass has read.
    passed: int = 0
    #: The wall time that decides which messages of the saved page have expired.
    page_ms: int = 0
    #: Whether the step that copies the stored signals is behind it.
    has_signals: bool = False


class Refill(Run, kw_only=True):
    """Exists if the purge has removed messages of an undo, a replay or a restore, which has enqueued them again."""


def store_of_purge(ctx: RequestContext, kind: type[R], key: str, purge: Purge) -> RunStore[R]:
    event = purge.events[0]
    return RunStore(ctx, ctx.node.replica.stale(), kind, [key, event.purge_id, event.index])
