"""Long polling for completion: lets a request wait until a message or a batch has completed."""

import asyncio
from collections.abc import Callable

from raftq.api.request import auth
from raftq.api.request.context import WAITS_LIMIT, RequestContext
from raftq.queues.records import MessagePosition


async def wait[Position: MessagePosition | str](
    ctx: RequestContext,
    position: Position,
    wait_seconds: float,
    poll_seconds: float,
    is_live: Callable[[Position], bool],
) -> None:
    """Wait until the message or batch at `position` completes, for at most `wait_seconds`. Raises Problem.

    It has completed when `is_live(position)` returns False. Applying the completing log entry wakes this wait. The wait
    also polls every `poll_seconds`, because a follower that receives the completion as part of a snapshot applies no
    such entry.

    A string as `position` is the key of a queue. The request then waits for a new message in that queue.
    """
    now = asyncio.get_running_loop().time
    waits = ctx.shared.admission.long_polls
    deadline = now() + wait_seconds
    if not waits.try_acquire(ctx.client):
        detail = f"Your share of the {ctx.node.limits.waits:,} requests that may wait is used: ask without `wait`."
        raise ctx.limit_problem(WAITS_LIMIT, detail, retry_after=1)
    ctx.release_permit()
    ctx.release_held_bytes()
    try:
        while (left := deadline - now()) > 0 and not ctx.node.stopping:
            with ctx.shared.completions.watching(position) as completed:
                if not is_live(position):
                    break
                waited = asyncio.ensure_future(asyncio.wait([completed], timeout=min(left, poll_seconds)))
                await ctx.cancel_on_disconnect(waited)
    finally:
        waits.release(ctx.client)
    auth.check_token_still_valid(ctx)
