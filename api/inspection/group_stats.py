"""Lists the group keys of a queue, with each group's message counts and the worker that holds its oldest lease."""

from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from msgspec import UNSET, UnsetType

from raftq.api.http import identifiers, response_schemas
from raftq.api.http.problems import Problem, invalid
from raftq.api.http.response_schemas import Count, Milliseconds, ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import PAGE_MAX, bool_parameter, int_parameter, requested_view, require_unpartitioned_queue
from raftq.api.routes.queues import describe_pause
from raftq.api.state.incremental_scans import RECORDS_PER_STEP
from raftq.queues.active_leases import LeasedMessageInfo
from raftq.queues.features.groups.group_reads import sort_key
from raftq.queues.features.groups.tables import GroupRecord
from raftq.queues.features.pauses import Pause
from raftq.queues.views.view import View

#: Maximum number of leased messages that are scanned to find the leases of the listed groups.
_LEASED_MAX: Final = 10_000
#: A listing has two phases: first the blocked groups, in which no message can be leased, then the others. With
#: `each_once`, it has one phase for all groups. A cursor is the letter of its phase, followed by the last group key.
_BLOCKED = "b"
_OTHERS = "o"
_ALL = "a"

#: Group key, the group's counts, when its next ready message was enqueued, and its pause.
_GroupRow = tuple[str, GroupRecord, int | None, Pause | None]


class _Leases(NamedTuple):
    """The result of a scan of leased messages, by group key."""

    oldest: dict[str, LeasedMessageInfo]
    counts: Counter[str]


class Group(ResponseStruct):
    """The messages of one group key."""

    #: The group key. In a fair queue, "" stands for the messages without a key.
    group: str
    #: Number of ready messages.
    ready: Count
    #: How many of the ready messages wait for earlier messages of the group, or for the end of its pause.
    blocked: Count
    #: Number of leased messages. Without `max_leased_per_group`, only the queue's first 10,000 are counted.
    leased: Count
    #: Number of messages that were returned with a delay, and wait for their next attempt. They are counted only in a
    #: queue with `max_leased_per_group`.
    delayed: Count
    #: When the group's next ready message was enqueued, or its initial delay ended. null if none is ready.
    oldest_ready_ms: Milliseconds | None
    #: Id of the group's message with the oldest lease. null if no message is leased.
    message: str | None
    #: The worker that has the oldest lease, if it is known.
    worker: str | None
    #: When the oldest lease began.
    leased_at_ms: Milliseconds | None
    #: When the oldest lease expires.
    deadline_ms: Milliseconds | None
    #: Omitted unless the group is paused, or has stopped at a failure. Such a group is listed even without messages.
    pause: response_schemas.Pause | UnsetType = UNSET


class GroupPage(ResponseStruct):
    """The group keys of a queue. Within a page, groups in which no message can be leased come first."""

    groups: list[Group]
    #: Cursor of the next page. null on the last page.
    cursor: str | None


async def of_queue(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/groups?limit=&cursor=&each_once=&consistency=: List the group keys of a queue with
    `fair` or `max_leased_per_group`. Groups in which no message can be leased come first, so a group that changes
    meanwhile can be missing or repeated. `each_once` prevents that, and sorts only within a page. A page ends
    after a few thousand keys, and may be empty although there are more: continue with its cursor.
    """
    queue = ctx.queue
    replica = ctx.node.replica
    limit = int_parameter(ctx, "limit", 100, minimum=1, maximum=PAGE_MAX)
    cursor = _parse_cursor(ctx)
    view = _require_groups(await requested_view(ctx), queue)
    info = require_unpartitioned_queue(view, queue)
    if cursor == _BLOCKED and view.ready(queue) == info.ready and not view.paused_groups(queue, 1):
        cursor = _OTHERS
    # Only a queue that limits its groups stores their numbers of leased messages.
    leases = await _scan_leases(ctx, None) if info.settings.max_leased_per_group is None else None
    leased_groups = sorted(leases.counts, key=sort_key) if leases else []

    def read(count: int, cursor: str | None) -> tuple[list[_GroupRow], str | None]:
        return _read_page(_require_groups(replica.stale(), queue), queue, count, cursor or _BLOCKED, leased_groups)

    rows, next_cursor = await ctx.shared.scanner.page(ctx, limit, cursor, read)
    leases = leases or await _scan_leases(ctx, {group for group, record, *_ in rows if record.leased})
    groups = [_describe_group(ctx, item, leases) for item in rows]
    groups.sort(
        key=lambda item: (item.pause is UNSET, not _is_blocked(item), item.leased_at_ms is None, item.leased_at_ms)
    )
    return ctx.respond(GroupPage(groups, next_cursor))


def _parse_cursor(ctx: RequestContext) -> str:
    """Return the request's cursor. Raises Problem 422 if it is invalid."""
    first_phase = _ALL if bool_parameter(ctx, "each_once") else _BLOCKED
    cursor = ctx.query.get("cursor") or first_phase
    if cursor[0] not in (_BLOCKED, _OTHERS, _ALL):
        raise invalid("query.cursor", "give the cursor of an earlier page, unchanged")
    if len(cursor) > 1:
        identifiers.checked_id("query.cursor", cursor[1:])
    return cursor


def _require_groups(view: View, queue: str) -> View:
    """Return the view. Raises Problem 404 for an unknown queue, and 409 for a queue in which group keys
    have no effect.
    """
    info = require_unpartitioned_queue(view, queue)
    if info.settings.max_leased_per_group is None and "fair" not in info.options:
        detail = (
            f"{identifiers.queue_name(queue)} has neither fair nor max_leased_per_group, so group keys have no effect: "
        )
        detail += "set one of them first."
        raise Problem("conflict", detail, reason="no-groups")
    return view


def _read_page(
    view: View, queue: str, count: int, cursor: str, leased_groups: Sequence[str]
) -> tuple[list[_GroupRow], str | None]:
    """Return the next rows and their cursor. `leased_groups` is sorted, and is listed even without ready messages."""
    phase = cursor[0]
    after = cursor[1:] or None
    rows: list[_GroupRow] = []
    start = 0 if after is None else bisect_right(leased_groups, sort_key(after), key=sort_key)
    records = {group: GroupRecord() for group in leased_groups[start : start + RECORDS_PER_STEP]}
    pauses = view.paused_groups(queue, RECORDS_PER_STEP, after)
    records.update({group: GroupRecord() for group in pauses})
    records.update(view.groups(queue, RECORDS_PER_STEP, after))
    page = [(group, records[group]) for group in sorted(records, key=sort_key)[:RECORDS_PER_STEP]]
    for group, record in page:
        own_phase = _BLOCKED if _is_blocked(record) or group in pauses else _OTHERS
        if phase in (own_phase, _ALL):
            rows.append((group, record, view.oldest_of_group(queue, group), pauses.get(group)))
            # Never end a page on the empty group key: its cursor would be just the phase letter, which means "from the
            # beginning".
            if len(rows) >= count and group:
                return rows, phase + group
    if len(page) == RECORDS_PER_STEP:
        return rows, phase + page[-1][0]
    return rows, _OTHERS if phase == _BLOCKED else None


def _is_blocked(group: GroupRecord | Group) -> bool:
    """Return whether the group has waiting messages, and none of them can be leased."""
    ready = group.eligible if isinstance(group, GroupRecord) else group.ready - group.blocked
    return group.blocked > 0 and not ready


async def _scan_leases(ctx: RequestContext, groups: set[str] | None) -> _Leases:
    """Scan the leased messages whose worker is known, until each of `groups` is found. None scans for all groups."""
    oldest: dict[str, LeasedMessageInfo] = {}
    counts = Counter[str]()
    after = (0, -1)
    scanned = 0
    with ctx.shared.scanner.permit(ctx):
        while (groups is None or len(oldest) < len(groups)) and scanned < _LEASED_MAX:
            page = await ctx.shared.scanner.step(partial(_leased_page, ctx, after))
            if not page:
                break
            for message in page:
                if groups is None or message.group in groups:
                    oldest.setdefault(message.group, message)
                    counts[message.group] += 1
            after = (page[-1].lease_id, page[-1].slot)
            scanned += len(page)
    return _Leases(oldest, counts)


def _leased_page(ctx: RequestContext, after: tuple[int, int]) -> list[LeasedMessageInfo]:
    return ctx.node.replica.stale().leased_message_infos(ctx.queue, RECORDS_PER_STEP, after)


def _describe_group(ctx: RequestContext, row: _GroupRow, leases: _Leases) -> Group:
    group, record, oldest_ms, pause = row
    leased = leases.oldest.get(group)
    return Group(
        group=group,
        ready=record.eligible + record.blocked,
        blocked=record.blocked,
        leased=record.leased or leases.counts[group],
        delayed=record.held_back,
        oldest_ready_ms=oldest_ms,
        message=None if leased is None else identifiers.message_id(leased.queue_number, leased.priority, leased.number),
        worker=None if leased is None else leased.worker,
        leased_at_ms=None if leased is None else leased.since_ms,
        deadline_ms=None if leased is None else leased.deadline_ms - ctx.node.replica.ahead_ms(),
        pause=describe_pause(ctx, ctx.queue, pause),
    )
