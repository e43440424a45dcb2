"""Lets the retry of an SDK revoke its earlier attempts, as `Rq-Attempt` does for raftq's own clients.

AWS's SDKs number the attempts of a call in the header `amz-sdk-request`. Without a revocation, an attempt that a frozen
node handles late could delete a queue that was created again, or shorten a visibility timeout that was extended.
"""

from __future__ import annotations

import re
from typing import Any, Final

import msgspec

from raftq.api.http.problems import Problem
from raftq.api.request import attempts
from raftq.api.sqs.errors import SqsError, from_problem
from raftq.api.sqs.operation import Operation
from raftq.api.sqs.request import SqsRequest
from raftq.queues import versions

_NUMBER: Final = re.compile(r"\battempt=([1-9][0-9]{0,8})\b")


async def run_revocable(operation: Operation, request: SqsRequest, params: Any) -> msgspec.Struct | None:
    """Run the operation's handler. When the SDK gets its verdict, the earlier attempts can have no more effect."""
    ctx, invocation = request.ctx, request.idempotency_key
    number = _NUMBER.search(ctx.request.headers.get("amz-sdk-request", ""))
    if invocation is None or number is None or ctx.node.replica.stale().version < versions.REVOKED_ATTEMPTS:
        return await operation.handler(request, params)
    ctx.attempt = attempts.named(ctx, invocation.id, int(number[1]) - 1)
    try:
        result = await operation.handler(request, params)
    except (SqsError, Problem) as error:
        if (error if isinstance(error, SqsError) else from_problem(error)).is_sender_fault:
            await attempts.revoke_earlier(ctx)
        raise
    await attempts.revoke_earlier(ctx)
    return result
