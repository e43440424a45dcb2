"""Pauses and resumes one message group, for the routes `pause`, `resume` and `release`."""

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


async def resume(ctx: RequestContext, group: str) -> None:
    """Lift the pause of a group, if it has one. Raises Problem 404, 409 or 422."""
    await _in_all_partitions(ctx, PauseGroup(ctx.queue, group, "resume"))
    ctx.activity = RequestActivity("group resumed", {"group": group})


async def skip_failed(ctx: RequestContext, group: str, failed_message: str | None) -> int:
    """Remove the stop of `failed_message`, or else all stops of the group together with its pause.

    Return the number of removed stops. Raises Problem 404, 409 or 422.
    """
    identifiers.checked_id("group", group)
    failed = None if failed_message is None else identifiers.parse_message_id(failed_message)
    if failed_message is not None and failed is None:
        raise problems.invalid("failed_message", "must be a message id")

    count = await _remove_stops(ctx, SkipFailed(ctx.queue, group, failed))
    if failed is not None and not count:
        ctx.changed = False  # the commands have had no effect
        raise problems.Problem("conflict", f"The group is not stopped at {failed_message}, so nothing was skipped.")

    if failed is None:
        await resume(ctx, group)
    named = {} if failed_message is None else {"failed_message": failed_message}
    action = "group resumed" if failed is None else "failed job skipped"
    ctx.activity = RequestActivity(action, {"group": group, "skip_failed": True, **named})
    return count


async def _remove_stops(ctx: RequestContext, command: SkipFailed) -> int:
    view = await up_to_date_view(ctx)
    count = 0
    for key in _partition_keys(view, ctx.queue):
        has_more = True
        while has_more:
            reply, _ = await propose(ctx, replace(command, queue=key), replies.FailedSkipped, ctx.queue)
            has_more = reply.has_more
            count += reply.count
    return count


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
