"""A take without `lease`: leases one message, and acks it as late as possible, just before the response.

A command that both leases and acks would lose its message if a failover hid its reply, or if the client left before
its commit. A lease merely expires then, and an ack can be repeated.
"""

import asyncio
from functools import partial
from time import monotonic
from typing import Final

from msgspec.structs import replace

from raftq.api.http import identifiers
from raftq.api.http.problems import Problem
from raftq.api.reference_cycles import drop_tracebacks
from raftq.api.request.context import RequestContext
from raftq.api.routes.messages.leases import acquire
from raftq.api.routes.messages.pending_lease import PendingLease, release_undelivered
from raftq.api.routes.messages.settlements import settle
from raftq.queues import commands, replies
from raftq.replication.replica import Committed, NotLeader, OutcomeUnknown, Overloaded

#: The queue's own `lease_seconds` may be too short for a failover, or hide the message for hours after a crash.
LEASE_SECONDS: Final = 10
#: A node whose acks all fail, as with damaged tables, must not lease the whole queue for one request.
_LEASES_MAX: Final = 3
_RETRY_SECONDS: Final = 0.1


async def take(request: PendingLease) -> Committed | None:
    """Like `acquire`, but the message of the returned lease is acked. Raises ReplicaError or Problem."""
    deadline = monotonic() + request.wait_seconds
    for _ in range(_LEASES_MAX):
        committed = await acquire(request)
        if committed is None or not committed.details:
            return None

        try:
            if await _ack(request.ctx, committed.reply):
                return committed
        except Exception:
            release_undelivered(request.ctx, request.command, committed.reply)
            raise
        request = replace(request, wait_seconds=max(deadline - monotonic(), 0.0))
    raise Problem("overloaded", "Each lease of this take has ended before its ack. Retry.", applied="no", retry_after=1)


async def _ack(ctx: RequestContext, lease: replies.Leased) -> bool:
    """Return False if the lease has certainly ended in another way, as by a purge.

    Raises ConnectionResetError if the client has left, and OutcomeUnknown if an ack may have been applied.
    """
    receipt = f"{identifiers.receipt_prefix(lease)}.0"
    deadline = monotonic() + LEASE_SECONDS
    may_be_acked = False
    while not ctx.disconnected:
        try:
            outcome = await settle(ctx, [receipt], partial(commands.Ack, ctx.queue))
        except (OutcomeUnknown, NotLeader, Overloaded) as error:
            if monotonic() >= deadline:
                raise
            may_be_acked = may_be_acked or isinstance(error, OutcomeUnknown)
            drop_tracebacks(error)
        else:
            # Until the lease's deadline, a repeated ack is `DONE` too. Later, another client may have the message.
            is_done = outcome.statuses[0] == replies.DONE
            if may_be_acked and not is_done:
                raise OutcomeUnknown
            return is_done
        await asyncio.sleep(_RETRY_SECONDS)
    raise ConnectionResetError("the client closed the connection")
