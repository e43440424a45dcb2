"""Lets a follower catch up with the leader before its stale tables wrongly deny permission for a stream operation.

Enqueues must keep their order, so no single operation can wait for the leader. Instead, the stream waits before it
dispatches the operations of a frame.
"""

from collections.abc import Sequence
from typing import Any

from raftq.api.http.problems import Problem
from raftq.api.request import auth
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import try_to_catch_up
from raftq.api.routes.messages import batch_access, message_options
from raftq.api.streams.frames import Enqueue
from raftq.replication.replica import NotLeader


async def catch_up_if_refused(handshake_ctx: RequestContext, operations: Sequence[Any]) -> None:
    """Catch up with the leader if this follower would otherwise deny permission for one of the operations.

    `handshake_ctx` is the HTTP request that opened the stream. It must have a token.
    """
    if not handshake_ctx.node.leads() and _is_any_refused(handshake_ctx, operations):
        await try_to_catch_up(handshake_ctx)


def _is_any_refused(handshake_ctx: RequestContext, operations: Sequence[Any]) -> bool:
    """Return whether an operation may be refused only because this node does not know a partition or a batch yet."""
    enqueues = [operation for operation in operations if type(operation) is Enqueue]
    messages = [message for operation in enqueues for message in operation.messages or [operation]]
    consumed = {
        operation.queue for operation in operations if type(operation) is not Enqueue and hasattr(operation, "queue")
    }
    produced = {operation.queue for operation in enqueues} | set(message_options.target_queues(messages))
    try:
        batch_access.authorize_locally(handshake_ctx, messages)
        return auth.lacks_partition(handshake_ctx, "produce", produced) or auth.lacks_partition(
            handshake_ctx, "consume", consumed
        )
    except Problem, NotLeader:
        return True
