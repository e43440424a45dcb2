"""Helpers for handlers that read: views of the tables at several consistency levels, and query parameter parsing."""

import asyncio
import re
from collections.abc import Iterable
from contextlib import suppress

from raftq.api.http import identifiers, problems
from raftq.api.http.responses import Response
from raftq.api.request import auth, leader_retries
from raftq.api.request.context import RequestContext
from raftq.api.request.routing import Route
from raftq.common import units
from raftq.queues.views.view import QueueInfo, View
from raftq.replication.replica import ReplicaError

PAGE_MAX = 500
#: A page of messages is cut off once it has this many bytes.
PAGE_BYTES_MAX = 8 * 1024 * 1024
#: How long a response with data of other nodes waits for this node to catch up.
_CATCH_UP_SECONDS = 1.0


async def requested_view(ctx: RequestContext) -> View:
    """Return a view of the tables: linearizable, unless the query has `consistency=stale`.

    Use the view before the next await. Raises what `Replica.read` raises, and Problem 422.
    """
    consistency = ctx.query.get("consistency", "linearizable")
    if consistency == "stale":
        return ctx.node.replica.stale()
    if consistency != "linearizable":
        raise problems.invalid("query.consistency", "give linearizable or stale")
    return await linearizable_view(ctx)


async def linearizable_view(ctx: RequestContext) -> View:
    """Return a linearizable view of the tables.

    Raises what `Replica.read` raises, and Problem 401, because a follower may learn only now that the token was
    revoked.
    """
    view = await leader_retries.run_with_retry(ctx, ctx.node.replica.read)
    auth.check_token_still_valid(ctx)
    return view


async def up_to_date_view(ctx: RequestContext) -> View:
    """Return a view with all acknowledged changes, for a request that goes on to propose a command.

    Only a follower needs a round trip for this. A deposed leader may return a stale view, but then its command fails.
    Raises like `linearizable_view`.
    """
    return ctx.node.replica.stale() if ctx.node.leads() else await linearizable_view(ctx)


async def catch_up_for_targets(ctx: RequestContext, queues: Iterable[str]) -> None:
    """Catch up with the leader if one of the queues may be a partition that this follower does not know yet.

    Call this before checking the token's `produce` permission on the queues, because a permission on a partitioned
    queue covers only the partitions that the node knows. Raises like `up_to_date_view`.
    """
    if auth.lacks_partition(ctx, "produce", queues):
        await up_to_date_view(ctx)


async def try_to_catch_up(ctx: RequestContext) -> None:
    """Wait until this node has applied all acknowledged changes. If no leader is available, just return."""
    with suppress(ReplicaError):
        await ctx.node.replica.read()


async def run_read(route: Route, ctx: RequestContext) -> Response:
    """Run the handler of a GET or HEAD request with a token, and check the token again afterwards.

    The handler may have waited, and so have read what happened after a revocation. Raises Problem 401 then.
    """
    try:
        response = await route.handler(ctx)
    except problems.Problem:
        if not ctx.changed:
            auth.check_token_still_valid(ctx)
        raise
    # The other types of responses are already sent. A lease that was committed is delivered.
    if type(response) is Response and not ctx.changed:
        if route.asks_peers and not ctx.node.leads():  # the peers may have applied a revocation that this node has not
            with suppress(TimeoutError):
                async with asyncio.timeout(_CATCH_UP_SECONDS):
                    await try_to_catch_up(ctx)
        auth.check_token_still_valid(ctx)
    return response


async def apply_earlier_terms(ctx: RequestContext) -> None:
    """Wait until this newly elected leader has applied everything that earlier leaders acknowledged, or is deposed."""
    shared = ctx.shared
    term = shared.elected_term
    with suppress(ReplicaError):
        await ctx.node.replica.read()
        if shared.elected_term == term:
            shared.elected_term = 0


async def local_view(ctx: RequestContext) -> View:
    """Return this node's possibly stale view, for a route that also works without a leader.

    If the view lacks the queue in the path, the node first tries to catch up, since the queue may be new. Raises
    NotLeader while a snapshot replaces the tables.
    """
    if ctx.node.replica.stale().settings(ctx.queue) is None:
        await try_to_catch_up(ctx)
    return ctx.node.replica.stale()


def require_queue(view: View, queue: str) -> QueueInfo:
    """Return the queue's information. Raises Problem 404 if the queue does not exist."""
    info = view.queue(queue)
    if info is None:
        raise problems.unknown("queue", queue)
    return info


def require_unpartitioned_queue(view: View, queue: str) -> QueueInfo:
    """Like `require_queue`, for a route that reads a single partition. Raises Problem 409 for a partitioned queue."""
    info = require_queue(view, queue)
    if info.partitions is not None:
        name = identifiers.queue_name(queue)
        detail = f"{name} has {info.partitions} partitions: name one of them, as {name}.0."
        raise problems.Problem("conflict", detail, reason="partitioned")
    return info


def name_parameter(ctx: RequestContext, parameter: str) -> str | None:
    """Return a query parameter that is a queue name or a prefix of one, or None. Raises Problem 422."""
    text = ctx.query.get(parameter)
    if text:
        # `.` and `..` are invalid names, but valid prefixes of names, so append a character before validating them.
        identifiers.queue_key(f"{text}_" if text in (".", "..") else text, f"query.{parameter}")
    return text or None


def int_parameter(ctx: RequestContext, name: str, default: int, *, minimum: int, maximum: int) -> int:
    """Return an integer query parameter between `minimum` and `maximum`. Raises Problem 422."""
    text = ctx.query.get(name)
    if text is None:
        return default
    if not (text.isascii() and text.isdigit() and len(text) < 20 and minimum <= int(text) <= maximum):
        raise problems.invalid(f"query.{name}", f"give a whole number from {minimum} to {maximum:,}")
    return int(text)


def bool_parameter(ctx: RequestContext, name: str, *, default: bool = False) -> bool:
    """Return a boolean query parameter, written as `true` or `yes`, for example. Raises Problem 422."""
    try:
        return units.switch(ctx.query.get(name, default))
    except ValueError as error:
        raise problems.invalid(f"query.{name}", str(error)) from error


def seconds_parameter(ctx: RequestContext, name: str, *, minimum: float, maximum: float) -> float | None:
    """Return a query parameter such as `10` or `10s` in seconds, or None if it is absent. Raises Problem 422."""
    text = ctx.query.get(name)
    if text is None:
        return None
    try:
        value = units.seconds(_parse_decimal(text)) if text.isascii() and "_" not in text else -1.0
    except ValueError:
        value = -1.0
    if not minimum <= value <= maximum:
        detail = f"{text[:40]!r} is not a duration from {minimum:g} to {maximum:,.0f} seconds: write 10 or 10s"
        raise problems.invalid(f"query.{name}", detail)
    return value


def _parse_decimal(text: str) -> str | float:
    """Parse a plain decimal number as a float, and return any other text unchanged.

    This bypasses the parser for durations that people type, in which a point could be a thousands separator. Query
    parameters come from programs, which send any number of decimals and never use such a separator.
    """
    return float(text) if re.fullmatch(r"\d+\.\d+", text) else text
