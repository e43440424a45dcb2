"""Route handlers for operator actions on selected messages: delete, make ready, redrive, and end the leases of hung
workers.

To end leases, the node finds them in its tables and proposes to release them, in bounded steps. Invariant: a lease that
began after the request is never ended, so the worker that takes the messages next keeps them.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable
from itertools import accumulate
from typing import Final, Literal

from msgspec.structs import replace

from raftq.api.http import identifiers, problems, request_schemas
from raftq.api.http.response_schemas import BulkActionResponse, BulkActionResult, EndLeasesResponse
from raftq.api.http.responses import Response
from raftq.api.request import auth, leader_retries
from raftq.api.request.audit import activity_for_ids, activity_for_messages
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose, request_key
from raftq.api.request.reads import catch_up_for_targets, linearizable_view, require_queue, up_to_date_view
from raftq.api.state.incremental_scans import RECORDS_PER_STEP
from raftq.queues import commands, message_format, replies
from raftq.queues.records import MessagePosition
from raftq.queues.views.view import LeasedMessage, View

_STATUS: dict[int, Literal["done", "gone", "leased", "stays", "waiting"]] = {
    replies.DONE: "done",
    replies.GONE: "gone",
    replies.LEASED: "leased",
    replies.NO_TARGET: "stays",
    replies.WAITS: "waiting",
}
#: Maximum number of message ids in the response of `leases/end`.
IDS_MAX: Final = 1_000

#: Maximum total size of the storage records, each holding many messages, that one command reads to find its messages. A
#: node that has just restarted must read them all without a pause, which takes 10 ms. A larger request is split into
#: several commands.
_READ_BYTES_MAX: Final = 16 * 1024 * 1024
#: Maximum number of messages in one command, which bounds the time to apply it. Moving one message out of a queue that
#: serves its groups round robin (`fair`) takes about 0.1 ms.
_MESSAGES_MAX: Final = 200

#: Takes a queue number and a leased message, and returns whether to end that lease.
LeasePredicate = Callable[[int, LeasedMessage], bool]


async def delete_message(ctx: RequestContext) -> Response:
    """DELETE /v1/queues/{queue}/messages/{id}: Delete a message that is ready or delayed."""
    queue = ctx.queue
    parsed = identifiers.parse_message_id(ctx.parameters[1])
    if parsed is None:
        raise problems.message_not_in_queue()
    await propose(ctx, commands.DeleteMessage(queue, *parsed), replies.MessageDeleted, queue)
    ctx.activity = activity_for_ids([ctx.parameters[1]])
    return Response(status=204, content_type="")


async def delete(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/messages/delete: Delete the messages with these ids."""
    return await _run_bulk_action(ctx, "delete", await ctx.decode(request_schemas.IDS))


async def make_ready(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/messages/ready: Make delayed messages ready now."""
    return await _run_bulk_action(ctx, "make_ready", await ctx.decode(request_schemas.IDS))


async def redrive(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/messages/redrive: Move the messages with these ids back to the queues that they came
    from, or to another queue."""
    payload = await ctx.decode(request_schemas.REDRIVE_MESSAGES)
    if payload.to is not None:
        await catch_up_for_targets(ctx, [payload.to])
        auth.require(ctx, "produce", payload.to)
    return await _run_bulk_action(
        ctx, "redrive", payload, None if payload.to is None else identifiers.queue_key(payload.to, "to")
    )


async def _run_bulk_action(
    ctx: RequestContext,
    action: Literal["delete", "make_ready", "redrive"],
    payload: request_schemas.MessageIdsRequest,
    to: str | None = None,
) -> Response:
    positions = parse_message_ids(ctx, payload.ids)
    request = request_key(payload.request_id, payload.request_seconds)
    view = await up_to_date_view(ctx)
    check_target(view, to)
    status: dict[MessagePosition, int] = dict.fromkeys(positions.values(), replies.GONE)
    for queue, queue_positions in _by_partition(view, ctx.queue, positions.values()).items():
        command = commands.ManageMessages(queue, action, queue_positions, to, request)
        try:
            results = await _propose_in_chunks(ctx, command)
        except problems.Problem as problem:
            if problem.fields.get("reason") != replies.ID_REUSED or queue == ctx.queue:
                raise
            # The first attempt may have sent some ids to a partition that was purged since. Their messages are gone.
            view = await up_to_date_view(ctx)
            command = replace(command, messages=[at for at in queue_positions if view.key_of(at[0]) == queue])
            if command.messages == queue_positions:
                raise
            results = await _propose_in_chunks(ctx, command)
        status.update(zip(command.messages, results, strict=True))
    ctx.activity = activity_for_ids(
        [identifiers.message_id(*at) for at, code in status.items() if code == replies.DONE]
    )
    return ctx.respond(
        BulkActionResponse([BulkActionResult(name, _STATUS[status[positions[name]]]) for name in payload.ids])
    )


def check_target(view: View, target: str | None) -> None:
    """Raises Problem 422 if the target of a redrive is a partitioned queue, and not one of its partitions.

    Without this check, the state machine would wrongly report that the queue does not exist.
    """
    if target is not None and (count := view.partitions(target)) is not None:
        name = identifiers.queue_name(target)
        raise problems.invalid("to", f"{name} has {count} partitions: name one of them, as {name}.0")


def _by_partition(view: View, queue: str, positions: Iterable[MessagePosition]) -> dict[str, list[MessagePosition]]:
    """Group message positions by the key of their partition, or of the queue if it is not partitioned.

    Ids of other queues go to the first partition, which reports them as gone.
    """
    count = view.partitions(queue)
    keys = [queue] if count is None else [f"{queue}.{index}" for index in range(count)]
    by_queue: dict[str, list[MessagePosition]] = {}
    for position in positions:
        key = view.key_of(position[0])
        by_queue.setdefault(key if key is not None and key in keys else keys[0], []).append(position)
    return by_queue


async def _propose_in_chunks(ctx: RequestContext, full_command: commands.ManageMessages) -> bytes:
    """Propose the command, split into several if it has many or large messages.

    Return one status byte for each message.
    """
    rest = full_command.messages
    request = full_command.request
    results = b""
    sizes = await _record_sizes(ctx, full_command.queue, rest)
    while rest:
        count = max(bisect_right([*accumulate(sizes[len(results) :])], _READ_BYTES_MAX), 1)
        count = min(count, _MESSAGES_MAX)
        command = replace(full_command, messages=rest[:count], request=request)
        try:
            reply, _ = await propose(ctx, command, replies.Managed, command.queue)
        except problems.Problem as problem:
            if problem.fields.get("reason") != replies.ID_REUSED or count >= min(len(rest), _MESSAGES_MAX):
                raise
            # The first attempt may have had more messages in this command, because the sizes have changed since.
            command = replace(command, messages=rest[:_MESSAGES_MAX])
            reply, _ = await propose(ctx, command, replies.Managed, command.queue)
        if len(reply.results) > len(rest):  # a reply from before `versions.REQUEST_SUBJECTS`
            raise problems.from_refusal(replies.ID_REUSED, "This request_id was used before, with other ids", "")
        results += reply.results
        # Advance by the length of the reply, not by `count`. For a retried request id, the cached reply may cover more
        # or fewer messages.
        rest = rest[len(reply.results) :]
        if full_command.request is not None:
            request = commands.RequestKey(f"{full_command.request.id}\0{len(results)}", full_command.request.keep_ms)
    return results


async def _record_sizes(ctx: RequestContext, queue: str, positions: list[MessagePosition]) -> list[int]:
    """Return, for each message, the size of the storage record that a node must read to find it.

    All sizes are 0 if the whole queue is smaller than `_READ_BYTES_MAX`, because the command then needs no split by
    size.
    """
    view = ctx.node.replica.stale()
    info = view.queue(queue)
    if info is None or info.bytes <= _READ_BYTES_MAX:
        return [0] * len(positions)
    return await ctx.shared.scanner.map_in_steps(
        positions, lambda chunk: map(ctx.node.replica.stale().record_bytes, chunk), 1
    )


def parse_message_ids(ctx: RequestContext, ids: list[str]) -> dict[str, tuple[int, int, int]]:
    """Return message id -> (queue number, priority, sequence number). Raises Problem 422."""
    maximum = ctx.node.limits.lease_messages
    if not 1 <= len(ids) <= maximum:
        raise problems.invalid("ids", f"give 1 to {maximum:,} message ids")
    return {text: identifiers.checked_message_id(f"ids[{index}]", text) for index, text in enumerate(ids)}


async def end(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/leases/end: Return leased messages to the queue without counting a failure. Select them
    by `ids`, `group` or `worker`. Their receipts become `gone`, and the response lists the first 1,000 ids. The worker
    may still be running, so work may be done twice."""
    predicate = _lease_predicate(ctx, await ctx.decode(request_schemas.END_LEASES))
    view = await linearizable_view(ctx)
    partitions = require_queue(view, ctx.queue).partitions
    queues = [ctx.queue] if partitions is None else [f"{ctx.queue}.{index}" for index in range(partitions)]
    last_lease = view.last_lease
    ended = list[str]()
    ctx.leader_wait_seconds = leader_retries.LEADER_WAIT_SECONDS
    with ctx.shared.scanner.permit(ctx):
        for queue in queues:
            await _release_matching(ctx, queue, last_lease, predicate, ended)
    ctx.activity = activity_for_messages(len(ended))
    return ctx.respond(EndLeasesResponse(len(ended), ended[:IDS_MAX]))


def _lease_predicate(ctx: RequestContext, payload: request_schemas.EndLeasesRequest) -> LeasePredicate:
    """Return the predicate that selects the leases named by the request. Raises Problem 422."""
    if [payload.ids, payload.group, payload.worker].count(None) != 2:
        raise problems.invalid("request", "give exactly one of ids, group and worker")
    if payload.group is not None:
        group = identifiers.checked_id("group", payload.group)
        return lambda _, leased: message_format.unpack_message(leased.message.data).group == group
    if payload.worker is not None:
        return lambda _, leased: leased.message.worker == payload.worker
    positions = set(parse_message_ids(ctx, payload.ids or []).values())
    return lambda number, leased: (number, leased.message.priority, leased.message.number) in positions


async def _release_matching(
    ctx: RequestContext, queue: str, last_lease: int, predicate: LeasePredicate, ended: list[str]
) -> None:
    """Release the matching messages of leases with ids up to `last_lease`, and append their message ids to `ended`.

    Raises ReplicaError or Problem.
    """
    replica = ctx.node.replica
    cursor = None

    def read() -> tuple[int, list[LeasedMessage], str | None]:
        view = replica.stale()
        number = require_queue(view, queue).number
        page, after = view.leased(queue, RECORDS_PER_STEP, cursor)
        matching = [leased for leased in page if leased.lease_id <= last_lease and predicate(number, leased)]
        return number, matching, None if page and page[-1].lease_id > last_lease else after

    while True:
        number, matching, cursor = await ctx.shared.scanner.step(read)
        by_lease: dict[int, dict[int, int]] = {}
        for leased in matching:
            by_lease.setdefault(leased.lease_id, {})[leased.slot] = leased.message.number
        if by_lease:
            leases: list[commands.LeaseSlots] = [
                commands.CheckedSlots(lease_id, list(numbers), list(numbers.values()))
                for lease_id, numbers in by_lease.items()
            ]
            reply, _ = await propose(ctx, commands.Release(queue, number, leases), replies.Settled, queue)
            for leased, result in zip(matching, b"".join(reply.results), strict=True):
                if result == replies.DONE:
                    ended.append(identifiers.message_id(number, leased.message.priority, leased.message.number))
        if cursor is None:
            return
