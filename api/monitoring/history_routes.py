"""Routes for the statistics history of queues (`/history`) and for the log of operator actions (`/v1/activity`)."""

import asyncio
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from raftq.api.diagnosis.cause_history import as_action
from raftq.api.history import version_marks
from raftq.api.history.action_aggregation import merge_actions
from raftq.api.history.activity_log import ACTIONS_MAX
from raftq.api.history.stats_history import MINUTE_MS, HistoryMark, Samples
from raftq.api.history.time_series import HOUR_MS
from raftq.api.http import identifiers, problems
from raftq.api.http.response_schemas import Action, Count, Milliseconds, ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.monitoring.monitoring_state import MonitoringState, monitoring_state
from raftq.api.request.context import RequestContext
from raftq.api.request.peer_client import STANDBY_TIMEOUT_SECONDS, query_peers
from raftq.api.request.reads import (
    PAGE_MAX,
    bool_parameter,
    int_parameter,
    local_view,
    require_unpartitioned_queue,
    seconds_parameter,
)
from raftq.replication.replica import NotLeader

_MS_MAX = 10**13
#: Number of recent operator actions on a queue that are searched for pauses and resumes, to show them in the queue's
#: history.
_ACTIONS_MAX = 200


class HistoryResponse(ResponseStruct):
    """The last hour as the responding node saw it: one value per minute, the last one for `until_ms`. null stands for a
    time for which the node has no data, because it was down or the queue did not exist.
    """

    until_ms: Milliseconds
    #: Number of messages in each state.
    ready: list[Count | None]
    leased: list[Count | None]
    delayed: list[Count | None]
    #: Messages counted within the minute. `failed` are nacks and expired leases. Add `rejected` to get all
    #: attempts that did not succeed.
    enqueued: list[Count | None]
    acked: list[Count | None]
    failed: list[Count | None]
    dead_lettered: list[Count | None]
    rejected: list[Count | None]
    #: Only present if the query has `range`: the time between two values, and the events in that period, such as leader
    #: changes and pauses.
    step_seconds: Count | UnsetType = UNSET
    marks: list[HistoryMark] | UnsetType = UNSET


class ActivityResponse(ResponseStruct):
    """The most recent actions of operators, newest first."""

    actions: list[Action]
    #: Nodes that did not respond. Their actions are missing.
    silent_nodes: list[str]


async def history_of_queue(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/history: Read a queue's stats for each minute of the last hour. `range` selects another
    period."""
    info = require_unpartitioned_queue(await local_view(ctx), ctx.queue)
    range_ms = _range_ms(ctx)
    shared = monitoring_state(ctx)
    if range_ms is None:
        return _respond(ctx, shared.history.queue_samples(info, HOUR_MS, MINUTE_MS))
    versions, activity = await asyncio.gather(
        version_marks.of_queue(ctx), _query_actions(shared, _ACTIONS_MAX, info.key)
    )
    marks = [*versions, *filter(None, map(_pause_mark, activity.actions))]
    return _respond_with_marks(ctx, shared.history.queue_samples(info, range_ms), range_ms, marks)


async def history_of_all(ctx: RequestContext) -> Response:
    """GET /v1/history: Read the sums over all queues for each minute of the last hour. `range` selects another
    period."""
    history = monitoring_state(ctx).history
    range_ms = _range_ms(ctx)
    if range_ms is None:
        return _respond(ctx, history.cluster_samples(HOUR_MS, MINUTE_MS))
    marks = await version_marks.of_namespace(ctx)
    return _respond_with_marks(ctx, history.cluster_samples(range_ms), range_ms, marks)


def _range_ms(ctx: RequestContext) -> int | None:
    range_seconds = seconds_parameter(ctx, "range", minimum=60, maximum=86_400)
    return None if range_seconds is None else round(range_seconds * 1000)


def _respond_with_marks(ctx: RequestContext, samples: Samples, range_ms: int, marks: list[HistoryMark]) -> Response:
    since_ms = samples.until_ms - range_ms
    marks = [mark for mark in [*monitoring_state(ctx).history.marks, *marks] if mark.at_ms > since_ms]
    marks.sort(key=lambda mark: mark.at_ms)
    return _respond(ctx, samples, step_seconds=samples.step_ms // 1000, marks=marks)


def _respond(ctx: RequestContext, samples: Samples, **extra: Any) -> Response:
    fields: dict[str, Any] = extra | samples.values
    return ctx.respond(HistoryResponse(samples.until_ms, **fields))


def _pause_mark(action: Action) -> HistoryMark | None:
    """If the operator action paused or resumed a queue, return it as an event to show in the history, else None."""
    if "paused" not in action.changes:
        return None
    return HistoryMark(action.at_ms, "pause" if action.changes["paused"] else "resume", by=action.by)


async def activity(ctx: RequestContext) -> Response:
    """GET /v1/activity?limit=&queue=&since_ms=&until_ms=&nodes=&causes=: List what operators did, in all namespaces,
    the newest first. Each node remembers its last 1,000 actions. With `queue`, list only what was done to that queue.
    `nodes=true` adds the leader changes and restarts that this node saw, and `causes=true` adds the causes of stuck
    work that it saw."""
    limit = int_parameter(ctx, "limit", 100, minimum=1, maximum=PAGE_MAX)
    queue = ctx.query.get("queue")
    key = None if queue is None else identifiers.queue_key(queue, "query.queue")
    since_ms = _time_parameter_ms(ctx, "since_ms", 0)
    until_ms = _time_parameter_ms(ctx, "until_ms", _MS_MAX)
    shared = monitoring_state(ctx)
    has_time_range = "since_ms" in ctx.query or "until_ms" in ctx.query
    result = await _query_actions(shared, ACTIONS_MAX if has_time_range else limit, key)
    if bool_parameter(ctx, "nodes"):
        result.actions += filter(None, map(_node_action, shared.history.marks))
    result.actions = [action for action in result.actions if since_ms <= action.at_ms <= until_ms]
    if bool_parameter(ctx, "causes"):
        result.actions += map(as_action, shared.cause_history.between(since_ms, until_ms, key))
    listed = {(action.did, action.name, action.at_ms) for action in result.actions}  # a quarantine is also a cause
    result.actions += [
        action
        for action in (*_quarantine_actions(shared, key), *(_recovery_actions(shared) if key is None else ()))
        if since_ms <= action.at_ms <= until_ms and (action.did, action.name, action.at_ms) not in listed
    ]
    result.actions.sort(key=lambda action: -action.at_ms)
    del result.actions[limit:]
    return ctx.respond(result)


def _time_parameter_ms(ctx: RequestContext, name: str, default: int) -> int:
    """Return a query parameter that is a wall time in milliseconds. Raises Problem 422."""
    text = ctx.query.get(name)
    if text is None:
        return default
    if not (text.isascii() and text.isdigit() and int(text[:20]) <= _MS_MAX):
        raise problems.invalid(f"query.{name}", "give a time in milliseconds since 1970")
    return int(text)


def _quarantine_actions(shared: MonitoringState, queue: str | None) -> list[Action]:
    """Return an entry for each current quarantine, with "-" as the operator. With a queue key, only for that queue."""
    try:
        found = shared.node.replica.stale().quarantines()
    except NotLeader:  # a snapshot is replacing the tables
        return []
    changes = [{"entry": info.entry, "error": info.error} for info in found]
    return [
        Action(info.since_ms, "-", None, "quarantined", info.kind, info.namespace, info.name, change)
        for info, change in zip(found, changes, strict=True)
        if queue is None or (info.kind, info.key) == ("queue", queue)
    ]


def _recovery_actions(shared: MonitoringState) -> Iterator[Action]:
    """Yield an entry for each recovery from which the cluster descends, with "-" as the operator."""
    for item in shared.members.recoveries:
        point = datetime.fromtimestamp(item.point_ms / 1000, UTC).isoformat(" ", "milliseconds")
        changes = {"old_cluster": item.old_cluster_id, "recovery_point": point}
        yield Action(item.at_ms, "-", None, "recovered", "node", None, item.node, changes)


def _node_action(mark: HistoryMark) -> Action | None:
    """Convert a leader change or a node's restart to an entry of the log of operator actions, with "-" as the operator.

    Return None for any other event.
    """
    if mark.node is None:
        return None
    if mark.kind == "leader":
        did = "became leader"
        changes = {"before": mark.before}
    else:
        did = "started"
        changes = {}
    return Action(mark.at_ms, "-", None, did, "node", None, mark.node, changes)


async def _query_actions(shared: MonitoringState, limit: int, queue: str | None) -> ActivityResponse:
    """Return the recent actions of all nodes that respond, newest first.

    With a queue key, return only actions about that queue.
    """
    # A standby that was a voter still has the actions that it served.
    request = msgspec.msgpack.encode((queue, limit))
    responses = await query_peers(shared.node, "activity", request, standby_seconds=STANDBY_TIMEOUT_SECONDS)
    actions = shared.activity.recent(limit, queue)
    for data in responses.payloads:
        actions += msgspec.msgpack.decode(data, type=list[Action])
    return ActivityResponse(
        sorted(merge_actions(actions), key=lambda action: -action.at_ms)[:limit], sorted(responses.silent)
    )
