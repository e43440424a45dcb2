"""Authorizes adding jobs to a batch, which needs the `produce` permission on the batch, or being a worker of the batch.

A worker of the batch is a token with `consume` on a queue that holds or has held one of the batch's jobs. Such a token
can already delay the batch and write its results. Every route that accepts `batch` or `then` checks its messages here,
if the request has a token.
"""

from collections.abc import Iterable

from raftq.api.http import identifiers
from raftq.api.http.problems import Problem
from raftq.api.http.request_schemas import MessageRequest
from raftq.api.request import grants
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import up_to_date_view
from raftq.queues.views.view import View


async def authorize(ctx: RequestContext, messages: Iterable[MessageRequest]) -> None:
    """Raises Problem 403 unless the token may add these messages to their batches.

    A follower first catches up with the leader, since it may not know the batch or its jobs yet. Also raises like
    `up_to_date_view`.
    """
    if batches := _without_grant(ctx, messages):
        _require_worker(ctx, await up_to_date_view(ctx), batches)


def authorize_locally(ctx: RequestContext, messages: Iterable[MessageRequest]) -> None:
    """Like `authorize`, but using the local tables.

    Only for streams, which catch up beforehand (`follower_catch_up.py`).
    """
    if batches := _without_grant(ctx, messages):
        _require_worker(ctx, ctx.node.replica.stale(), batches)


def _without_grant(ctx: RequestContext, messages: Iterable[MessageRequest]) -> list[str]:
    """Return the batches, named by the messages or their follow-ups, on which the token lacks `produce`.

    Invalid names are skipped, because the handler refuses them.
    """
    batches = set[str]()
    pending = list(messages)
    for message in pending:
        if message.batch is not None:
            batches.add(message.batch)
        if message.then:
            pending += message.then
    token = ctx.token
    assert token is not None
    return sorted(
        name
        for name in batches
        if identifiers.is_name(name) and not grants.allows(ctx.node, token, "produce", identifiers.namespace(), name)
    )


def _require_worker(ctx: RequestContext, view: View, batches: list[str]) -> None:
    token = ctx.token
    namespace = identifiers.namespace()
    assert token is not None
    refused = set[str]()
    for batch in batches:
        queues = view.part_queues(identifiers.queue_key(batch))
        if queues is None:
            # This batch was created by an older version, which did not record the queues of its jobs, and let any
            # producer add jobs. Allow the request, so that the batch's workers keep working after the upgrade.
            continue
        for queue in queues:
            if queue not in refused and grants.allows(
                ctx.node, token, "consume", namespace, identifiers.queue_name(queue)
            ):
                break
            refused.add(queue)
        else:
            lacks = f"produce on the batch {batch} in the namespace {namespace}, or consume on a queue with its parts"
            raise Problem("forbidden", f"This token lacks {lacks}. Use one that has it.", batch=batch)
