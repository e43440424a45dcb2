"""Tells the dry run of an undo which messages the undo will skip, by the rule that the undo itself applies."""

import asyncio
from collections import Counter
from typing import Final, NamedTuple

from raftq.api.archive.routes import describe_purge
from raftq.api.repairs import purge_cache, undo_pages
from raftq.api.repairs.purge_cache import position_of
from raftq.api.repairs.undo_runs import UndoRun
from raftq.api.repairs.undo_step import UndoStep

#: A forecast reads the whole purge, so a larger purge gets none.
MESSAGES_MAX = 20_000
_BYTES_MAX: Final = 32 * 1024 * 1024


class Forecast(NamedTuple):
    """What happens to the messages that a run has not passed yet."""

    #: Number of messages that the undo sends to the queue. The queue may still leave some out, such as duplicates.
    returning: int
    #: Kind of `LEFT_OUT` -> number of skipped messages.
    skipped: Counter[str]


async def forecast(step: UndoStep, run: UndoRun) -> Forecast | None:
    """Return None if the purge is too large, or the archive lacks a part of it."""
    purge = describe_purge(step.purge)
    if purge.state != "complete" or purge.messages > MESSAGES_MAX or purge.bytes > _BYTES_MAX:
        return None

    # A rebuilt queue is read only once, so the one in the cache is left to the steps of the undo.
    cursor = run.cursor
    queue = await purge_cache.load(step.reader, step.purge, cursor)
    if queue.has_gap or queue.missing:
        return None

    now_ms = step.ctx.node.replica.wall_ms()
    reasons = Counter[str | None]()
    while copies := queue.read(cursor):
        page = await queue.with_content(step.reader, queue.about_one_page(copies))
        if page is None:
            return None

        reasons.update(undo_pages.skip_reason(step, run.takes, copy, now_ms) for copy in page)
        cursor = position_of(page[-1])
        await asyncio.sleep(0)

    return Forecast(reasons[None], Counter({kind: count for kind, count in reasons.items() if kind}))
