"""Repeats single commands and reads that certainly had no effect, because no leader took them.

Invariant: only the command or the read is repeated, never a handler, whose first command may have been committed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftq.api.request import leader_redirect
from raftq.api.request.context import RequestContext
from raftq.replication.replica import NotLeader

T = TypeVar("T")

#: How long a request waits for a leader if its client cannot repeat it well. Newer SDKs of AWS send a request again
#: only twice, within 0.15 seconds: an election may last longer. The shortest time that a client waits for an answer is
#: 5 s (Celery, when it ends).
LEADER_WAIT_SECONDS = 4.0
_PAUSE_SECONDS = 0.01


async def run_with_retry(ctx: RequestContext, operation: Callable[[], Awaitable[T]]) -> T:
    """Return what `question` returns. Raises the errors of `again`."""
    try:
        return await operation()
    except NotLeader as error:
        return await retry(ctx, operation, error)


async def retry(ctx: RequestContext, operation: Callable[[], Awaitable[T]], error: NotLeader) -> T:
    """Repeat a question that ended with `error`, and return what it returns. Raises NotLeader when no leader took it.

    A client that can follow a redirect gets one instead, unless the request has done a part of its work."""
    seconds = ctx.leader_wait_seconds
    if seconds is None or (not seconds and not ctx.changed and leader_redirect.should_redirect(ctx)):
        raise error
    deadline = asyncio.get_running_loop().time() + (LEADER_WAIT_SECONDS if ctx.changed else seconds)
    immediately = ctx.node.replica.accepts_commands()
    while immediately or await _wait_for_leader(ctx, deadline):
        immediately = False
        try:
            return await operation()
        except NotLeader as retry_error:
            error = retry_error
    raise error


async def _wait_for_leader(ctx: RequestContext, deadline: float) -> bool:
    """Wait until loop time `until` for a leader that takes commands, and return whether there is one."""
    loop, waits, replica = asyncio.get_running_loop(), ctx.shared.admission.long_polls, ctx.node.replica
    if loop.time() >= deadline or not waits.try_acquire(ctx.client):
        return False
    had_permit = not ctx.changed and ctx.release_permit()  # one that did a part of its work must not be refused
    try:
        async with asyncio.timeout_at(deadline):
            await asyncio.sleep(_PAUSE_SECONDS)  # a deposed leader may not know it yet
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
