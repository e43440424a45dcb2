"""The route that counts what the purge or deletion of a queue would do to chains and batches."""

from functools import partial
from time import monotonic

from raftq.api.http import response_schemas
from raftq.api.http.responses import Response
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import requested_view, require_queue
from raftq.api.state.incremental_scans import RECORDS_PER_STEP
from raftq.queues.features.batches.part_reads import PurgeEffects

#: How long a request counts. A purge takes constant time, so its prompt must not wait for a million steps either.
COUNT_SECONDS_MAX = 3.0


async def preview(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/purge: Count the error callbacks and the parts of batches that a purge or a deletion
    would affect now. The request changes nothing, and counts for at most 3 seconds.
    """
    info = require_queue(await requested_view(ctx), ctx.queue)
    queues = [ctx.queue] if info.partitions is None else [f"{ctx.queue}.{index}" for index in range(info.partitions)]

    effects = PurgeEffects()
    with ctx.shared.scanner.permit(ctx):
        is_complete = await _count(ctx, queues, effects)

    return ctx.respond(
        response_schemas.PurgePreview(
            dropped_callbacks=effects.dropped_callbacks,
            sent_callbacks=effects.sent_callbacks,
            parts=effects.parts,
            returning_parts=effects.returning_parts,
            finished_batches=effects.finished_batches,
            complete=is_complete,
        )
    )


async def _count(ctx: RequestContext, queues: list[str], effects: PurgeEffects) -> bool:
    """Add the steps and parts of these queues to `effects`. Return whether all were counted."""
    replica = ctx.node.replica
    deadline = monotonic() + COUNT_SECONDS_MAX

    def read(queue: str, cursor: bytes | None) -> bytes | None:
        return replica.stale().add_purge_effects(effects, queue, RECORDS_PER_STEP, cursor)

    for queue in queues:
        if replica.stale().queue_quarantine(queue) is not None:  # its records may be unreadable
            return False

        cursor = None
        while (cursor := await ctx.shared.scanner.step(partial(read, queue, cursor))) is not None:
            if monotonic() >= deadline:
                return False
    return True
