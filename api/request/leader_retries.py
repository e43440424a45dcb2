"""Retries single commands and reads that failed with NotLeader, and therefore certainly had no effect.

Invariant: only the command or the read is retried, never the whole handler, whose first command may have been
committed.
"""

import asyncio
from collections.abc import Awaitable, Callable

from raftq.api.reference_cycles import drop_tracebacks
from raftq.api.request import leader_redirect
from raftq.api.request.context import RequestContext
from raftq.replication.replica import NotLeader

#: How long a request waits for a leader if its client is poor at retrying. Newer AWS SDKs retry only twice, within 0.15
#: seconds, and an election may take longer. The value stays below the shortest known client timeout, which is 5 s
#: (Celery, during its shutdown).
LEADER_WAIT_SECONDS = 4.0
_PAUSE_SECONDS = 0.01


async def run_with_retry[T](ctx: RequestContext, operation: Callable[[], Awaitable[T]]) -> T:
    """Run `operation` and return its result. If it raises NotLeader, pass it to `retry`, whose errors propagate."""
    try:
        return await operation()
    except NotLeader as error:
        return await retry(ctx, operation, error)


async def retry[T](ctx: RequestContext, operation: Callable[[], Awaitable[T]], error: NotLeader) -> T:
    """Retry an operation that failed with `error`, and return its result. Raises NotLeader if no leader accepts it in
    time.

    A client that can follow a redirect is redirected instead, unless the request has already changed something.
    """
    seconds = ctx.leader_wait_seconds
    drop_tracebacks(error)
    try:
        if seconds is None or (not seconds and not ctx.changed and leader_redirect.should_redirect(ctx)):
            raise error
        deadline = asyncio.get_running_loop().time() + (LEADER_WAIT_SECONDS if ctx.changed else seconds)
        immediately = ctx.node.replica.accepts_commands()
        while immediately or await _wait_for_leader(ctx, deadline):
            immediately = False
            try:
                return await operation()
            except NotLeader as retry_error:
                drop_tracebacks(retry_error)
                error = retry_error
        raise error
    finally:
        del error  # a raised error refers to this frame, and some callers suppress it


async def _wait_for_leader(ctx: RequestContext, deadline: float) -> bool:
    """Wait until event loop time `deadline` for a leader that accepts commands, and return whether there is one."""
    loop = asyncio.get_running_loop()
    waits = ctx.shared.admission.long_polls
    replica = ctx.node.replica
    if loop.time() >= deadline or not waits.try_acquire(ctx.client):
        return False
    # While waiting, stop counting against the limit on requests in flight. A request that has already changed something
    # is an exception, because it could be refused with 429 when it is admitted again.
    had_permit = not ctx.changed and ctx.release_permit()
    try:
        async with asyncio.timeout_at(deadline):
            # Pause before retrying, because a deposed leader may not know yet that it is deposed.
            await asyncio.sleep(_PAUSE_SECONDS)
            while not replica.accepts_commands() and not ctx.node.stopping:
                await ctx.shared.leader_changed.next()
            if ctx.disconnected:
                raise ConnectionResetError("the client closed the connection")
            if had_permit:
                await ctx.acquire_permit()
    except TimeoutError:
        return False
    finally:
        waits.release(ctx.client)
    return replica.accepts_commands()
