"""Commands on their way into the log, and their replies back: refusals become problems here."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any, TypeVar

from msgspec.structs import replace

from raftq.api.http import identifiers, problems
from raftq.api.http.request_schemas import milliseconds
from raftq.api.request import leader_retries
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import up_to_date_view
from raftq.api.state.admission import LARGE_BYTES
from raftq.api.state.producer_records import Producer
from raftq.queues import commands, replies
from raftq.queues.views.view import View
from raftq.replication.replica import Committed, NotLeader, ReplicaError

Reply = TypeVar("Reply")
T = TypeVar("T")

#: How long the first answer to a `request_id` is kept for retries.
REQUEST_SECONDS = 300.0


async def propose(
    ctx: RequestContext, command: commands.QueueCommand, kind: type[Reply], queue: str
) -> tuple[Reply, Committed]:
    """Propose the command. When a majority has it on disk, return its reply, which is of type `kind`.

    Raises ReplicaError and, for a refusal, Problem."""
    if command.since > ctx.shared.version:
        await confirm_version(ctx, command.since)
        command = downgrade_command(ctx, command)
    if ctx.arrived_at:
        ctx.shared.counters.parse_seconds.observe(monotonic() - ctx.arrived_at)
        ctx.arrived_at = 0.0
    commit: Callable[[], Awaitable[Committed]] = partial(ctx.node.replica.propose, command, ctx.client, ctx.token)
    if len(ctx.body) > LARGE_BYTES:
        commit = partial(_commit_large, ctx, command, commit)
    else:
        ctx.shared.admission.large_commands.small_commands += 1
    try:
        committed = await commit()
    except NotLeader as error:
        committed = await leader_retries.retry(ctx, commit, error)
    reply = committed.reply
    if isinstance(reply, replies.Refused):
        raise problems.from_refusal(reply.reason, reply.detail, reply.queue or queue)
    assert isinstance(reply, kind), reply
    if isinstance(reply, replies.Enqueued):
        ctx.changed = True
        record_producer(ctx, queue, reply, committed.wall_ms)
    else:
        ctx.changed = ctx.changed or _has_changed(reply)
    return reply, committed


def record_producer(ctx: RequestContext, queue: str, reply: replies.Enqueued, wall_ms: int) -> None:
    """Remember which program has enqueued these messages."""
    producer = Producer(queue, ctx.worker, None if ctx.token is None else ctx.token.name)
    ctx.shared.producers.record(producer, reply.count, wall_ms)


def _has_changed(reply: object) -> bool:
    """Return whether the command of this reply may have changed something."""
    match reply:
        case replies.Leased():
            return bool(reply.ranges)
        case replies.Settled():
            return replies.DONE in b"".join(reply.results)
        case replies.Transacted():
            return not reply.failures
        case _:
            return True


def read_before_change(ctx: RequestContext, read: Callable[[View], T]) -> T | None:
    """Return what this node knows before a change, to find what the change does. None while it loads a snapshot.

    read: returns a value that the change does not alter, not a record."""
    with suppress(ReplicaError):
        return read(ctx.node.replica.stale())
    return None


async def confirm_version(ctx: RequestContext, min_version: int) -> None:
    """Make sure that this node's machine version is lower than `least` only if the cluster's is. A follower that is
    catching up has a lower one, down to 1 if its folder was empty. Raises like `reads.newest`."""
    shared = ctx.shared
    if shared.version < min_version:
        shared.version = read_before_change(ctx, lambda view: view.version) or shared.version
    if shared.version < min_version:
        shared.version = (await up_to_date_view(ctx)).version


def downgrade_command(ctx: RequestContext, command: Any) -> Any:
    """Return the command, or the older one that it extends while the cluster runs an older version. Raises Problem 409
    if users must wait for that version. Call `confirm_version` first."""
    shared = ctx.shared
    if command.since > shared.version:
        shared.version = ctx.node.replica.stale().version
    if command.since <= shared.version:
        return command
    if command.feature_name:
        check_version(ctx, command.since, command.feature_name)
    older: Any = type(command).__base__
    return downgrade_command(ctx, older(*[getattr(command, name) for name in older.__struct_fields__]))


async def _commit_large(
    ctx: RequestContext, command: commands.QueueCommand, commit: Callable[[], Awaitable[Committed]]
) -> Committed:
    """Commit a large command. Raises ReplicaError, and ConnectionResetError if the client left before its turn.

    A client that got no answer in time sends the request again. So the log must not get those that nobody waits for,
    nor the messages of a request a second time: under load, nodes would do nothing else."""
    probe = _reply_cache_probe(command)

    def is_known() -> bool:
        return probe is not None and bool(read_before_change(ctx, lambda view: view.has_cached_reply(probe)))

    with ctx.suspended():
        async with ctx.shared.admission.large_commands.turn(lambda: not (ctx.disconnected or is_known())):
            if ctx.disconnected:
                raise ConnectionResetError("the client closed the connection")
            if probe is not None and is_known():
                committed = await ctx.node.replica.propose(probe, ctx.client, ctx.token)
                if not isinstance(committed.reply, replies.Refused):
                    return committed
            return await commit()


def _reply_cache_probe(command: commands.QueueCommand) -> commands.Enqueue | commands.Publish | None:
    """Return a small command that gets the first reply to the same request, and is refused if there is none."""
    if isinstance(command, commands.Enqueue | commands.Publish) and command.request is not None:
        return replace(command, parts=[commands.EnqueuePart(0, None, b"")])
    return None


def check_version(ctx: RequestContext, min_version: int, feature: str) -> None:
    """Raises Problem 409 while the cluster runs an older version of the state machine's rules than `least`.
    Call `confirm_version` first, unless the route has `catches_up`.

    what: names, in the plural, what needs that version."""
    if ctx.node.replica.stale().version < min_version:
        detail = (
            f"{feature} need this version on every node: upgrade the older nodes, and start the nodes that are down."
        )
        raise problems.Problem("conflict", detail, reason="version", retry_after=1)


def request_key(request_id: str | None, request_seconds: float | None) -> commands.RequestKey | None:
    """Raises Problem 422."""
    if request_id is None:
        if request_seconds is not None:
            raise problems.invalid("request_seconds", "says how long a request_id is kept: give one")
        return None
    keep_seconds = REQUEST_SECONDS if request_seconds is None else request_seconds
    return commands.RequestKey(identifiers.checked_id("request_id", request_id), milliseconds(keep_seconds))
