"""The route handlers that find jobs by their external id."""

from collections.abc import Iterator
from functools import partial
from typing import Final, Literal

import msgspec

from raftq.api.http import identifiers, problems
from raftq.api.http.response_schemas import MessageStatus, Milliseconds, ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.inspection.chains.steps import queue_name
from raftq.api.request.context import RequestContext
from raftq.api.request.moved_jobs import may_read
from raftq.api.request.reads import bool_parameter, requested_view, require_queue
from raftq.api.routes.messages import bulk_job_status, job_status
from raftq.api.routes.messages.lease_search import SharedLeaseScan
from raftq.api.routes.messages.message_search import run_scan
from raftq.queues.features.external_ids import NamedJob
from raftq.queues.records import MessagePosition
from raftq.queues.views.view import View
from raftq.requests import EXTERNAL_IDS_MAX, UNKNOWN_EXTERNAL_ID

#: A job can move while its lease is searched.
_LOOKUPS_MAX: Final = 10
_QUEUES_PER_STEP: Final = 100
_JOBS_MAX: Final = 1000


class ExternalIdMatch(ResponseStruct):
    """A job that has the external id."""

    #: The queue that has given out `id`.
    queue: str
    id: str
    #: The first 200 characters of the job's attribute `kind`. null if it has none.
    task: str | None
    state: Literal["ready", "delayed", "leased", "acked", "dead"]
    #: When the job, or the original of a copy, was enqueued.
    enqueued_at_ms: Milliseconds
    #: The queue in which the job is now, or has finished. null if the token may not read that queue.
    now_queue: str | None


class ExternalIdMatches(ResponseStruct):
    """The jobs that have an external id, the newest first."""

    jobs: list[ExternalIdMatch]


class ExternalIdStatuses(ResponseStruct):
    """The newest job of each external id."""

    #: One item for each requested id, in the order of the request. null if the id is unknown.
    jobs: list[MessageStatus | None]


async def find_in_queue(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/jobs/external?external_id=&task=&body=&consistency=: Find the newest job with an external
    id, also as a dead letter or after it has finished. 404 does not mean that the job is done."""
    bool_parameter(ctx, "body")
    external_id = await _external_id(ctx)

    if status := await _newest_status(ctx, external_id):
        return ctx.respond(status)
    if ctx.node.replica.stale().queue(ctx.queue) is None:  # the first enqueue creates it
        name = identifiers.queue_name(ctx.queue)
        raise problems.Problem("unknown-queue", f"There is no queue {name}. {UNKNOWN_EXTERNAL_ID}", queue=name)
    raise problems.Problem("unknown-message", UNKNOWN_EXTERNAL_ID)


async def find_many(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/jobs/external/statuses?external_ids=&task=&consistency=: Read the newest job of each of up
    to 100 external ids, without its body. null does not mean that a job is done. Beyond about 1 MiB, the last ids are
    omitted: request them again."""
    external_ids = _external_ids(ctx)
    require_queue(await requested_view(ctx), ctx.queue)

    read_status = partial(_newest_status, ctx, omit_body=True, leases=SharedLeaseScan(ctx))
    statuses = await bulk_job_status.read_page(ctx, external_ids, read_status)
    return ctx.respond(ExternalIdStatuses(statuses))


def _external_ids(ctx: RequestContext) -> list[str]:
    """Return the ids in the query. They are JSON, because an id may contain any separator. Raises Problem 422."""
    try:
        external_ids = msgspec.json.decode(ctx.query.get("external_ids", ""), type=list[str])
    except msgspec.DecodeError:
        external_ids = []

    if not 1 <= len(external_ids) <= EXTERNAL_IDS_MAX:
        advice = f'give a JSON array of 1 to {EXTERNAL_IDS_MAX} strings, as ["7","8"]'
        raise problems.invalid("query.external_ids", advice)
    return [identifiers.checked_id(f"query.external_ids[{index}]", text) for index, text in enumerate(external_ids)]


async def _newest_status(
    ctx: RequestContext, external_id: str, *, omit_body: bool = False, leases: SharedLeaseScan | None = None
) -> MessageStatus | None:
    """Return None if the id or the queue is unknown. Raises Problem 429."""
    for _ in range(_LOOKUPS_MAX):
        view = ctx.node.replica.stale()
        if not (found := view.named_jobs(ctx.queue, external_id, ctx.query.get("task"))):
            return None

        position = found[0].position
        key = view.partition(ctx.queue, position[0])
        if status := await job_status.current_status(ctx, key, position, omit_body=omit_body, leases=leases):
            return status
    raise problems.Problem("overloaded", "The job keeps moving. Retry.", retry_after=1)


async def find_in_namespace(ctx: RequestContext) -> Response:
    """GET /v1/jobs/external?external_id=&consistency=: List the job of each task that has an external id, in all queues
    that the token may read. The list has at most 1,000 jobs. An empty list does not mean that a job is done."""
    external_id = await _external_id(ctx)
    #: The present position of each job -> the job. After a move, two queues know one job.
    found: dict[MessagePosition, ExternalIdMatch] = {}
    await run_scan(ctx, _scan(ctx, external_id, found))
    return ctx.respond(ExternalIdMatches(sorted(found.values(), key=lambda job: -job.enqueued_at_ms)))


async def _external_id(ctx: RequestContext) -> str:
    """Return the id in the query, once the node is up to date. Raises Problem 422."""
    external_id = identifiers.checked_id("query.external_id", ctx.query.get("external_id", ""))
    await requested_view(ctx)
    return external_id


def _scan(ctx: RequestContext, external_id: str, found: dict[MessagePosition, ExternalIdMatch]) -> Iterator[int]:
    namespace = identifiers.namespace()
    cursor = None
    while True:
        queues, cursor = ctx.node.replica.stale().counters_page(namespace, "", _QUEUES_PER_STEP, cursor, oldest=False)
        for key in [queue.key for queue in queues if may_read(ctx, queue.key)]:
            view = ctx.node.replica.stale()
            jobs = view.named_jobs(key, external_id)
            for job in jobs[: _JOBS_MAX - len(found)]:
                found.setdefault(*_describe(ctx, view, key, job))
            yield len(jobs)

        if cursor is None or len(found) >= _JOBS_MAX:
            return
        yield len(queues)


def _describe(ctx: RequestContext, view: View, key: str, job: NamedJob) -> tuple[MessagePosition, ExternalIdMatch]:
    """Return the present position of the job, and its entry in the response."""
    outcome = view.outcome(job.position)
    position = job.position
    now_key = view.key_of(position[0]) or key
    if outcome is not None and outcome.position is not None:
        now_key = outcome.position[0]
        queue = view.queue(now_key)
        assert queue is not None, outcome
        position = queue.number, *outcome.position[1:]
    elif (finished := view.finished_history(job.position)) is not None and finished.final_position is not None:
        now_key, position = finished.final_position

    state = view.state_of(position) if outcome is None or outcome.state == "moved" else outcome.state
    assert state is not None, job
    message_id = identifiers.message_id(*job.position)
    now_queue = queue_name(view, now_key) if may_read(ctx, now_key) else None
    return position, ExternalIdMatch(queue_name(view, key), message_id, job.kind or None, state, job.rank[0], now_queue)
