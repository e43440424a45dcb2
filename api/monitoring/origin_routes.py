"""The route that counts the dead letters of a shared dead-letter queue for each of its source queues."""

from raftq.api.http.responses import Response
from raftq.api.monitoring.monitoring_state import monitoring_state
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import requested_view


async def count_origins(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/origins?consistency=: Count the dead letters in a queue by the queue that they came from.
    The node caches the counts. They are estimates for more than 10,000 messages, and shortly after a change."""
    await requested_view(ctx)
    return ctx.respond(await monitoring_state(ctx).origins.count(ctx, ctx.queue))
