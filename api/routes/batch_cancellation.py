"""The route that cancels a batch: one command stops its growth, and then a scan cancels each of its parts.

The leader runs the same scan, in larger steps and whatever happens to the client (`part_canceller.py`). The scan here
tells the client when no part is left.

Parts can move behind the scan, by a redrive or as dead letters. So the scan is repeated until the batch
is done, or until a whole pass finds nothing to cancel. The passes end because a cancelled batch gets no further parts.
Parts in a quarantined queue cannot be cancelled. They fail the request only after all other parts are cancelled.
"""

import asyncio
import re
from enum import IntEnum
from functools import partial
from time import monotonic
from typing import Final, NamedTuple

from raftq.api.http import identifiers, problems, request_schemas, response_schemas
from raftq.api.http.response_schemas import ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.request.audit import RequestActivity
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose, read_before_change
from raftq.api.request.reads import up_to_date_view
from raftq.api.routes.batches import to_detailed_response
from raftq.queues import commands, keys, replies
from raftq.queues.features.batches.batches import PARTS
from raftq.queues.features.batches.part_reads import PendingPart
from raftq.replication.replica import Quarantined

#: Number of parts that are read and cancelled together.
PAGE_PARTS: Final = 200
#: A request responds with a cursor after this many pages, or after this time, so that no client warns of a silent node.
PAGES_MAX: Final = 50
_SECONDS_MAX: Final = 1.0
_CURSOR: Final = re.compile(rf"([0-3])((?:[0-9a-f]{{2}}){{{keys.POSITION_KEY_BYTES - len(PARTS)}}})?", re.ASCII)


class BatchCancellation(ResponseStruct):
    """One step of the cancellation of a batch."""

    batch: response_schemas.Batch
    #: Pass this as `cursor` to continue. null when no part is left to cancel.
    cursor: str | None


class _Pass(IntEnum):
    """What the current pass has met so far. The highest value applies."""

    NOTHING = 0
    #: Parts in a quarantined queue. The last pass must follow.
    QUARANTINED = 1
    #: A part to cancel. Another pass must follow.
    PARTS = 2
    #: Only quarantined parts were left when this pass began. It fails at the first of them.
    LAST = 3


class _Cursor(NamedTuple):
    current: _Pass = _Pass.NOTHING
    #: Where the pass continues. None: at the beginning.
    key: bytes | None = None

    @classmethod
    def parse(cls, text: str) -> _Cursor:
        """Raises Problem 422."""
        match = _CURSOR.fullmatch(text)
        if match is None:
            raise problems.invalid("query.cursor", "give the cursor of an earlier response, unchanged")
        return cls(_Pass(int(match[1])), PARTS + bytes.fromhex(match[2]) if match[2] else None)

    def text(self) -> str:
        return f"{self.current:d}{(self.key or PARTS).removeprefix(PARTS).hex()}"


async def cancel(ctx: RequestContext) -> Response:
    """POST /v1/batches/{batch}/cancel?cursor=: Cancel a batch: refuse further parts, remove its waiting parts, and tell
    the workers of its running parts to stop. Of its follow-ups, it then sends only error callbacks.

    Repeat the request with the cursor of its response until the cursor is null. A batch that is done stays as it is.
    """
    key = identifiers.queue_key(ctx.parameters[0], "batch")
    by = "" if ctx.token is None else ctx.token.name
    await ctx.decode(request_schemas.EMPTY)
    cursor: _Cursor | None = _Cursor.parse(ctx.query.get("cursor", "0"))
    was_cancelled = read_before_change(ctx, lambda view: view.batch_cancelled_by(key)) is not None
    with ctx.shared.scanner.permit(ctx):
        batch, _ = await propose(ctx, commands.CancelBatch(key, by), replies.BatchState, key)
        deadline = monotonic() + _SECONDS_MAX
        view = await up_to_date_view(ctx)
        if was_cancelled or view.batch_cancelled_by(key) is None:
            ctx.activity = RequestActivity("")
        for _ in range(PAGES_MAX):
            if cursor is None or batch.state == "done" or monotonic() > deadline:
                break
            cursor = await _cancel_page(ctx, batch.number, by, cursor)
            view = await up_to_date_view(ctx)
            batch = view.batch(key) or batch
    following = None if cursor is None or batch.state == "done" else cursor.text()
    return ctx.respond(BatchCancellation(to_detailed_response(ctx, view, batch), following))


async def _cancel_page(ctx: RequestContext, batch: int, by: str, cursor: _Cursor) -> _Cursor | None:
    """Cancel the next parts. Return the next cursor, or None after a pass that has found nothing."""
    parts, key = await ctx.shared.scanner.step(partial(_read_page, ctx, batch, cursor.key))
    current = cursor.current
    for error in await asyncio.gather(*[_cancel_part(ctx, part, by) for part in parts], return_exceptions=True):
        if error is not None and (current is _Pass.LAST or not _is_quarantined(error)):
            raise error
        current = max(current, _Pass.PARTS if error is None else _Pass.QUARANTINED)
    if key is not None:
        return _Cursor(current, key)
    if current is _Pass.NOTHING:
        return None
    return _Cursor(_Pass.LAST if current is _Pass.QUARANTINED else _Pass.NOTHING)


def _is_quarantined(error: BaseException) -> bool:
    return isinstance(error, Quarantined) or (isinstance(error, problems.Problem) and error.kind == "quarantined")


def _read_page(ctx: RequestContext, batch: int, key: bytes | None) -> tuple[list[PendingPart], bytes | None]:
    return ctx.node.replica.stale().parts_to_cancel(batch, PAGE_PARTS, key)


async def _cancel_part(ctx: RequestContext, part: PendingPart, by: str) -> None:
    try:
        await propose(ctx, commands.CancelMessageBy(part.queue, *part.position, by), replies.Cancelled, part.queue)
    except problems.Problem as problem:
        if problem.status != 404:  # 404: the part has finished or moved since it was read
            raise
