"""The audit log: which token changed queues, topics, schedules, members and tokens, and which requests were refused.

The log has one line for each operation, on the node that executed or refused that operation. A node that only
redirected the request writes none. A line contains the method, the route, names and changed values, but never the
secret of a token, even if a client put one into a path. Operations that succeeded and changed something are also added
to the node's activity log, which `GET /v1/activity` returns.

Invariant: a client without a token cannot flood the log. For each status, at most LINES_PER_SECOND refusals in a second
get their own line. The other refusals of that second share one summary line.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any, Literal, NamedTuple, Protocol

from aiohttp import hdrs

from raftq.api.http import identifiers, token_format
from raftq.api.http.fast_parser import Request
from raftq.api.http.response_schemas import Action
from raftq.api.interfaces import ClientConnection, Node
from raftq.common import dual_stack
from raftq.queues.features.tokens import TokenRecord

REFUSALS = (401, 403)
LINES_PER_SECOND = 10
#: Maximum number of client addresses in the summary line for suppressed refusals.
ADDRESSES_MAX = 5
#: Maximum number of message ids in one entry of the activity log.
ACTION_IDS_MAX = 5
_TEXT_MAX = 128
#: Enough for a grant on the longest name.
_VALUE_MAX = 256
_ADMIN_KINDS = ("task", "token", "node")


@cache
def _log() -> Any:
    import structlog  # `node/dry_run.py` imports this module, also where only the client is installed

    return structlog.get_logger("raftq.audit")


Kind = Literal["queue", "topic", "schedule", "batch", "task", "token", "node"]


class RouteActivity(NamedTuple):
    """The default activity log entry for a successful request to a route.

    An example is `RouteActivity("messages deleted", "queue")`.
    """

    action: str
    #: Kind of the resource that the first path parameter names.
    kind: Kind
    #: True for an operation that workers do all the time. It gets no line in the audit log.
    is_routine: bool = False


class RequestActivity(NamedTuple):
    """The activity log entry for one request, if it differs from the default entry of the request's route."""

    #: The action to record, such as "paused". None means the route's default action, and "" means record nothing.
    action: str | None = None
    changes: Mapping[str, Any] = {}
    #: Name of the affected queue or other resource. None means the name in the request's first path parameter.
    name: str | None = None
    #: Kind of the affected resource. None means the kind of the route.
    kind: Kind | None = None
    #: The settings before the request. The audit log shows the ones that are in `changes`.
    previous: Mapping[str, Any] = {}


def activity_for_ids(ids: Sequence[str]) -> RequestActivity:
    """Build the activity log entry for a request that changed these messages. Without any, nothing is logged."""
    return RequestActivity(None if ids else "", {"messages": len(ids), "ids": list(ids[:ACTION_IDS_MAX])})


def activity_for_messages(messages: int) -> RequestActivity:
    """Build the operator log entry for a request that deleted or moved this many messages.

    With 0, nothing is logged.
    """
    return RequestActivity(None if messages else "", {"messages": messages})


class Deletion(NamedTuple):
    """A deletion or a cancellation that has a request id."""

    command: object
    #: True if it gets the cached reply of an earlier attempt.
    is_retry: bool


class AuditedRequest(Protocol):
    """The members of `RequestContext` that the audit log reads."""

    node: Node
    request: Request
    connection: ClientConnection
    #: Path pattern of the request's route. Empty if no route matched.
    pattern: str
    parameters: list[str]
    token: TokenRecord | None
    changed: bool
    activity: RequestActivity | None
    deletion: Deletion | None


class AuditLog:
    def __init__(self, add_action: Callable[[Action], None]) -> None:
        """`add_action` adds an action to the node's activity log."""
        self._add_action = add_action
        self._refused = {status: _RefusalRateLimiter(status) for status in REFUSALS}
        self._recorded_deletions: deque[object] = deque(maxlen=1000)

    def record(
        self,
        ctx: AuditedRequest,
        status: int,
        operation: str | None = None,
        name: str = "",
        route_activity: RouteActivity | None = None,
    ) -> None:
        """Log a request whose response has this `status`, and record its effect in the activity log.

        For an operation of a stream, `operation` is its type and `name` is its queue.
        """
        if status not in REFUSALS:
            if route_activity is None or not route_activity.is_routine:
                _log().info("operation", **_log_fields(ctx, status, operation, name), **_change_fields(ctx.activity))
            if route_activity is not None and status < 300 and (ctx.changed or ctx.activity is not None):
                self._record_activity(ctx, route_activity, ctx.activity or RequestActivity())
        elif self._refused[status].allows_line(_remote(ctx)):
            _log().info("refused", **_log_fields(ctx, status, operation, name))

    def _record_activity(self, ctx: AuditedRequest, route_activity: RouteActivity, activity: RequestActivity) -> None:
        action_name = route_activity.action if activity.action is None else activity.action
        if not action_name:
            return
        if ctx.deletion is not None:
            # A retry is recorded unless this node has recorded an earlier attempt, whose outcome may have been unknown.
            if ctx.deletion.is_retry and ctx.deletion.command in self._recorded_deletions:
                return
            self._recorded_deletions.append(ctx.deletion.command)
        kind = activity.kind or route_activity.kind
        action = Action(
            at_ms=ctx.node.replica.wall_ms(),
            by=operator_name(ctx),
            token=None if ctx.token is None else ctx.token.id,
            did=action_name,
            kind=kind,
            namespace=None if kind in _ADMIN_KINDS else identifiers.namespace(),
            name=ctx.parameters[0] if activity.name is None else activity.name,
            changes={name: _truncate(value) for name, value in activity.changes.items()},
        )
        self._add_action(action)

    def close(self) -> None:
        for limiter in self._refused.values():
            limiter.flush()


class _RefusalRateLimiter:
    """Rate-limits the audit lines for refusals with one HTTP status, in windows of one second."""

    def __init__(self, status: int) -> None:
        self._status = status
        self._lines = 0
        self._suppressed = 0
        self._addresses: dict[str, None] = {}
        self._timer: asyncio.TimerHandle | None = None

    def allows_line(self, remote: str) -> bool:
        """Return whether the next refusal gets its own log line. Otherwise, count it for the summary line."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(1.0, self.flush)
        if self._lines < LINES_PER_SECOND:
            self._lines += 1
            return True
        self._suppressed += 1
        if len(self._addresses) < ADDRESSES_MAX:
            self._addresses[remote] = None
        return False

    def flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._suppressed:
            _log().info("more refused", status=self._status, requests=self._suppressed, addresses=list(self._addresses))
        self._lines = self._suppressed = 0
        self._addresses = {}


def _log_fields(ctx: AuditedRequest, status: int, operation: str | None, name: str) -> dict[str, Any]:
    request = ctx.request
    token = ctx.token
    line = {
        "token": "-" if token is None else token.id,
        "token_name": "-" if token is None else token.name,
        "remote": _remote(ctx),
        "method": operation or request.method,
        "route": ctx.pattern,
        "namespace": identifiers.namespace(),
        "resource": _sanitize(name or "/".join(ctx.parameters)),
        "status": status,
    }
    if token is None and (
        claimed := token_format.parse(request.headers.get(hdrs.AUTHORIZATION, "").rpartition(" ")[2])
    ):
        line["claims"] = claimed.id  # the token id that the client sent, which was not verified
    return line


def _change_fields(activity: RequestActivity | None) -> dict[str, Any]:
    if activity is None or activity.action == "":
        return {}
    previous = {name: activity.previous[name] for name in activity.changes if name in activity.previous}
    fields = {"name": activity.name, "changes": activity.changes, "previous": previous}
    return {name: _loggable(value) for name, value in fields.items() if value}


def _loggable(value: Any) -> Any:
    """Sanitize every text in a setting's value."""
    if isinstance(value, Mapping):
        return {_sanitize(name): _loggable(each) for name, each in value.items()}
    if isinstance(value, list):
        return [_loggable(each) for each in value]
    return _sanitize(value, _VALUE_MAX) if isinstance(value, str) else value


def operator_name(ctx: AuditedRequest) -> str:
    """Return who sent a request: the name of its token, or the address of a client without a token."""
    return _remote(ctx) if ctx.token is None else ctx.token.name


def _remote(ctx: AuditedRequest) -> str:
    # `remote` is None once the client has disconnected.
    return dual_stack.unmapped(ctx.request.remote or ctx.connection.address)


def _truncate(value: Any) -> Any:
    return f"{value[:_TEXT_MAX]}…" if isinstance(value, str) and len(value) > _TEXT_MAX else value


def _sanitize(text: str, characters: int = _TEXT_MAX) -> str:
    """Make client-supplied text safe to log: truncated, on one line, in ASCII, and without token secrets."""
    return token_format.redacted(text[:characters]).encode("unicode_escape").decode("ascii")
