"""Pauses and resumes one message group, for the routes `pause`, `resume` and `release`."""

from __future__ import annotations

from http import HTTPStatus

from msgspec.structs import replace

from raftq.api.http import identifiers, problems
from raftq.api.http.request_schemas import milliseconds
from raftq.api.request.audit import RequestActivity, operator_name
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose
from raftq.api.request.reads import require_queue, up_to_date_view
from raftq.queues import replies
from raftq.queues.commands import PauseGroup, SkipFailed
from raftq.queues.views.view import View
from raftq.requests import WORKER_PAUSE_SECONDS_MAX, ReleaseRequest


async def pause(ctx: RequestContext, group: str, seconds: float | None) -> None:
    """Replace the pause of a group, as an operator. Raises Problem 404, 409 or 422."""
    duration_ms = None if seconds is None else milliseconds(seconds)
    await _in_all_partitions(ctx, PauseGroup(ctx.queue, group, "pause", duration_ms, operator_name(ctx)))
    ctx.activity = RequestActivity("group paused", {"group": group} | ({"seconds": seconds} if seconds else {}))


async def resume(ctx: RequestContext, group: str, *, skips_failed: bool) -> None:
    """Lift the pause of a group, if it has one, and with `skips_failed` its stops. Raises Problem 404, 409 or 422."""
    await _in_all_partitions(ctx, PauseGroup(ctx.queue, group, "resume"))
    if skips_failed:
        await _skip_failed(ctx, group)
    ctx.activity = RequestActivity("group resumed", {"group": group} | ({"skip_failed": True} if skips_failed else {}))


async def _skip_failed(ctx: RequestContext, group: str) -> None:
    view = await up_to_date_view(ctx)
    for key in _partition_keys(view, ctx.queue):
        has_more = view.version >= SkipFailed.since  # before that version, no group has stopped
        while has_more:
            reply, _ = await propose(ctx, SkipFailed(key, group), replies.FailedSkipped, ctx.queue)
            has_more = reply.has_more


def _partition_keys(view: View, key: str) -> list[str]:
    partitions = require_queue(view, key).partitions
    return [f"{key}.{index}" for index in range(partitions)] if partitions else [key]


async def _in_all_partitions(ctx: RequestContext, command: PauseGroup) -> None:
    """Any partition can contain the group, because a producer may address a partition directly.

    The commands are proposed one after the other, so that each log entry changes only one partition.
    """
    identifiers.checked_id("group", command.group)
    for key in _partition_keys(await up_to_date_view(ctx), ctx.queue):
        await propose(ctx, replace(command, queue=key), replies.GroupPaused, ctx.queue)


async def pause_for_worker(ctx: RequestContext, release: ReleaseRequest) -> str | None:
    """Start or lengthen the pause that a release asks for, in the partitions of its receipts.

    Call this before the release, so that no worker can lease the released messages in between. Return why the group
    cannot be paused, or None. The release is not refused then, because its messages would stay leased, and count a
    failure later. Raises Problem 404 or 422.
    """
    group = identifiers.checked_id("pause_group", release.pause_group or "")
    if release.pause_seconds is None:
        raise problems.invalid("pause_group", "needs pause_seconds")
    duration_ms = milliseconds(min(release.pause_seconds, WORKER_PAUSE_SECONDS_MAX))
    for number, leases in identifiers.parse_receipts(release.receipts).items():
        command = PauseGroup(ctx.queue, group, "extend", duration_ms, "", number, leases)
        try:
            await propose(ctx, command, replies.GroupPaused, ctx.queue)
        except problems.Problem as problem:
            if problem.status != HTTPStatus.UNPROCESSABLE_ENTITY:
                raise
            return "the queue has no max_leased_per_group"
    return None
