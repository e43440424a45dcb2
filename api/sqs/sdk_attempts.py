"""Identifies the call of an SDK, and lets its retry revoke the earlier attempts, as `Rq-Attempt` does for raftq's
own clients.

AWS's SDKs number the attempts of a call in the header `amz-sdk-request`. Without a revocation, an attempt that a frozen
node handles late could delete a queue that was created again, or shorten a visibility timeout that was extended.
"""

import re
from typing import Any, Final

import msgspec
from xxhash import xxh3_128_hexdigest

from raftq.api.http.problems import Problem, StaleAttempt
from raftq.api.request import attempts
from raftq.api.sqs.errors import SqsError, from_problem
from raftq.api.sqs.operation import Operation
from raftq.api.sqs.request import SqsRequest
from raftq.api.state.admission import LARGE_BYTES

#: Header whose value is the same in all attempts of one call. Forked processes may send the same values.
_INVOCATION_HEADER: Final = "amz-sdk-invocation-id"
#: Name of the invocation header in the PHP SDK and in older Java SDKs.
_OLD_INVOCATION_HEADER: Final = "aws-sdk-invocation-id"
_NUMBER: Final = re.compile(r"\battempt=([0-9]{1,9})\b")
_RUBY: Final = re.compile(r"aws-sdk-ruby3/3\.([0-9]{1,9})")
#: The newest minor version of Ruby's SDK that is known to count attempts from 0. Some later version counts from 1.
_RUBY_FROM_ZERO_MAX: Final = 168
_MAP_ITEMS_MAX: Final = 1000

_encode = msgspec.json.Encoder(order="deterministic").encode  # MessagePack has no integers beyond 64 bits


def _has_huge_map(params: msgspec.Struct) -> bool:
    """Return whether sorting a map would block the event loop. No operation accepts a map of that size."""
    return any(isinstance(value, dict) and len(value) > _MAP_ITEMS_MAX for value in msgspec.structs.astuple(params))


async def run_revocable(operation: Operation, request: SqsRequest, params: Any) -> msgspec.Struct | None:
    """Run the operation's handler. When the SDK gets its verdict, the earlier attempts can have no more effect."""
    ctx = request.ctx
    headers = ctx.request.headers
    if not (invocation := headers.get(_INVOCATION_HEADER) or headers.get(_OLD_INVOCATION_HEADER)):
        return await operation.handler(request, params)
    request.invocation = f"sqs {invocation:.100}"
    # The body is no use for the hash, because it may contain a new signature.
    encode = msgspec.json.encode if len(ctx.body) > LARGE_BYTES and _has_huge_map(params) else _encode
    request.content_hash = xxh3_128_hexdigest(encode((ctx.pattern, params)))
    found = _NUMBER.search(headers.get("amz-sdk-request", ""))
    if found is None:
        return await operation.handler(request, params)
    ruby = _RUBY.match(ctx.user_agent)
    counts_from_zero = ruby is not None and int(ruby[1]) <= _RUBY_FROM_ZERO_MAX
    number = max(int(found[1]) + counts_from_zero, 1)
    # In later versions of Ruby's SDK, attempt 1 may be a retry. Its ids are random UUIDs, so they are enough.
    request.attempt = number if ruby is None or counts_from_zero else 0
    ctx.attempt = attempts.named(ctx, request.invocation, number - 1)
    try:
        try:
            result = await operation.handler(request, params)
        except (SqsError, Problem) as error:
            if (error if isinstance(error, SqsError) else from_problem(error)).is_sender_fault:
                await attempts.revoke_earlier(ctx)
            raise
        await attempts.revoke_earlier(ctx)
        if not ctx.is_attempt_checked and not ctx.node.replica.stale().is_attempt_current(ctx.attempt):
            raise StaleAttempt(ctx.attempt.epoch)  # an empty receive proposes no command
    except StaleAttempt:
        detail = "This attempt is outdated, or a later one had the same invocation id: send the request again."
        raise Problem("stale-attempt", detail) from None
    return result
