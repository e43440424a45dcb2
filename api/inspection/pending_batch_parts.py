"""Lists the jobs (parts) that a batch workflow still waits for, with their queues, message ids and workers."""

from functools import partial
from itertools import islice
from typing import Final, Literal

from raftq.api.http import identifiers, problems
from raftq.api.http.response_schemas import Count, Milliseconds, ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.inspection.message_holds import MessageHold, describe_holds
from raftq.api.request import moved_jobs
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import requested_view
from raftq.api.routes.messages import job_status
from raftq.queues.features.batches import part_reads

#: Maximum number of unfinished jobs of a batch that one response lists.
_PARTS_MAX: Final = 10
#: Limits of one request: queues scanned, records scanned in total, and records scanned before yielding to the event
#: loop.
_QUEUES_MAX: Final = 100
RECORDS_MAX: Final = 20_000
_STEP_RECORDS: Final = 200


class PendingPart(ResponseStruct):
    """A job of a batch that has not completed, or a dead letter that is an earlier step of such a job."""

    queue: str
    id: str
    state: Literal["ready", "delayed", "leased"]
    #: The message is a dead letter: the batch waits until it is redriven or removed.
    dead_letter: bool
    #: Number of failed attempts in this queue.
    failures: Count
    #: The worker that has leased the message, and since when. null if it is not leased, or the worker is unknown.
    worker: str | None
    leased_at_ms: Milliseconds | None
    #: When a delayed message becomes ready.
    due_ms: Milliseconds | None
    #: What keeps a lease from delivering the message. Empty for a ready message that needs only a worker.
    holds: list[MessageHold]


class PendingParts(ResponseStruct):
    """Up to 10 jobs of a batch that have not completed: leased jobs first, then dead letters."""

    parts: list[PendingPart]
    #: Whether the list is complete. If false, there may be more unfinished jobs, also in queues that the token has no
    #: permission on. If true, any other jobs that the batch counts in `left` are follow-ups that will be sent only
    #: after another message completes.
    complete: bool


async def pending(ctx: RequestContext) -> Response:
    """GET /v1/batches/{batch}/pending?consistency=: List up to 10 parts that a batch waits for, with their queues and
    workers. Only queues that the token has a scope on are searched, and only 20,000 records. If parts may be missing,
    `complete` is false."""
    key = identifiers.queue_key(ctx.parameters[0], "batch")
    view = await requested_view(ctx)
    batch = view.batch(key)
    if batch is None:
        raise problems.unknown("batch", key)
    if batch.ended_ms is not None or not batch.left:
        return ctx.respond(PendingParts([], complete=True))
    queues = list(islice(view.queues_to_search(batch.number), _QUEUES_MAX + 1))
    queues += [key for key in view.dead_letter_queues_of_batch(batch.number, _QUEUES_MAX + 1) if key not in queues]
    visible = [queue for queue in queues[:_QUEUES_MAX] if moved_jobs.is_visible(ctx, queue)]
    complete = len(visible) == len(queues)
    candidates = list[tuple[tuple[bool, bool], part_reads.PendingPart]]()
    with ctx.shared.scanner.permit(ctx):
        for queue in visible:
            parts, is_complete = await _scan_queue(ctx, batch.number, queue, RECORDS_MAX // len(visible))
            view = ctx.node.replica.stale()
            complete = complete and is_complete
            candidates += [
                ((view.state_of(item.position) != "leased", not item.is_dead_letter), item) for item in parts
            ]
        candidates.sort(key=lambda item: item[0])
        described = [
            item for _, part in candidates[:_PARTS_MAX] if (item := await _describe_part(ctx, part)) is not None
        ]
    return ctx.respond(PendingParts(described, complete and len(described) == len(candidates)))


async def _scan_queue(
    ctx: RequestContext, batch: int, queue: str, records_max: int
) -> tuple[list[part_reads.PendingPart], bool]:
    """Return the batch's first unfinished jobs in one queue, and whether the scan reached the end of the queue."""
    candidates: list[part_reads.PendingPart] = []

    def read(cursor: bytes | None) -> tuple[list[part_reads.PendingPart], bytes | None]:
        return ctx.node.replica.stale().pending_parts(
            batch, queue, _PARTS_MAX + 1 - len(candidates), _STEP_RECORDS, cursor
        )

    cursor = None
    for _ in range(0, records_max, _STEP_RECORDS):
        parts, cursor = await ctx.shared.scanner.step(partial(read, cursor))
        candidates += parts
        if cursor is None or len(candidates) > _PARTS_MAX:
            break
    return candidates, cursor is None


async def _describe_part(ctx: RequestContext, part: part_reads.PendingPart) -> PendingPart | None:
    """Build the response entry for an unfinished job of a batch. Return None if it has completed since the scan."""
    if ctx.node.replica.stale().key_of(part.position[0]) != part.queue:
        return None
    message = await job_status.find(ctx, part.queue, part.position)
    if message is None:
        return None
    return PendingPart(
        queue=identifiers.queue_name(part.queue),
        id=identifiers.message_id(*part.position),
        state=message.state,
        dead_letter=part.is_dead_letter,
        failures=message.failures,
        worker=message.worker,
        leased_at_ms=message.leased_at_ms,
        due_ms=message.due_ms,
        holds=describe_holds(ctx, part.queue, message),
    )
