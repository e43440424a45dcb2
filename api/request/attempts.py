"""The header `Rq-Attempt`, with which a repeated write revokes its earlier attempts. See `queues/features/attempts.py`.

`proposals.propose` guards each command of such a request. This module covers what a request does without a command.

Invariant: when a client gets a handler's verdict on a repeated write, the earlier attempts are revoked.
"""

import re
from contextlib import suppress
from functools import lru_cache
from typing import Final

from xxhash import xxh3_64_intdigest

from raftq.api.http import problems
from raftq.api.http.headers import ATTEMPT
from raftq.api.http.responses import Response
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose
from raftq.api.request.routing import Handler
from raftq.queues.commands import Attempt, CheckAttempts
from raftq.queues.replies import AttemptsValid
from raftq.replication.replica import Halted

_FORMAT: Final = re.compile(r"([0-9]{1,15})-([0-9a-f]{16})-([0-9]{1,15})")


@lru_cache(1024)
def parse(text: str) -> Attempt:
    """Raises Problem 422."""
    if (match := _FORMAT.fullmatch(text)) is None:
        raise problems.invalid(ATTEMPT, "give an epoch, 16 hexadecimal digits and a number, as 0-5f2c9a01d4e7b368-0")
    return Attempt(int(match[1]), int(match[2], 16), int(match[3]))


def named(ctx: RequestContext, name: str, number: int) -> Attempt:
    """Return an attempt of the current epoch, for a client that sends no `Rq-Attempt`. Raises NotLeader."""
    epoch = max(ctx.shared.attempt_epoch, ctx.node.replica.stale().attempt_epoch())
    return Attempt(epoch, xxh3_64_intdigest(name.encode(errors="replace")), number)


async def run_repetition(handler: Handler, ctx: RequestContext) -> Response:
    """Run the handler of a repeated write, and revoke the earlier attempts even if it proposes no command.

    A revocation before the handler would double the latency of every repetition, which a slow cluster cannot afford.
    """
    try:
        response = await handler(ctx)
    except problems.Problem as problem:
        if problem.status in (404, 409, 410):  # to a client, these may mean that the work is already done
            await revoke_earlier(ctx)
        raise
    await revoke_earlier(ctx)
    return response


async def revoke_earlier(ctx: RequestContext) -> None:
    """Revoke the request's earlier attempts, unless that has happened. Raises ReplicaError."""
    if ctx.attempt is not None and ctx.attempt.number and not ctx.is_attempt_checked:
        await propose(ctx, CheckAttempts([ctx.attempt]), AttemptsValid, "")


async def check(ctx: RequestContext) -> None:
    """Check the request's attempt before a change that is no command of the state machine. Raises ReplicaError."""
    if (attempt := ctx.attempt) is None:
        return
    if ctx.node.replica.status().halt is None:  # a halted cluster applies nothing, but may need another leader
        with suppress(Halted):
            view = await ctx.node.replica.read()
            if not view.is_attempt_current(attempt):
                await propose(ctx, CheckAttempts([attempt]), AttemptsValid, "")
    ctx.is_attempt_checked = True
