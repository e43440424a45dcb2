"""The audit log: which token changed queues, topics, schedules, members and tokens, and which requests were refused.

The logger `raftq.audit` writes one line for each operation, on the node that did or refused it. A node that only passed
the request on writes none. A line holds the method, the route and names, but never the secret of a token, even when a
client wrote one into a path. Operations that succeeded and changed something also go into the activity of the node.
Invariant: a client without a token cannot fill the log. For each status, LINES_A_SECOND refusals have a line of their
own; the others of that second share one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple, Protocol

import structlog
from aiohttp import hdrs

from raftq.api.http import headers, identifiers, token_format
from raftq.api.http.fast_parser import Request
from raftq.api.http.response_schemas import Action
from raftq.api.interfaces import Node
from raftq.queues.features.tokens import TokenRecord

REFUSALS = (401, 403)
LINES_PER_SECOND = 10
#: Maximum number of addresses in the line that refusals share.
ADDRESSES_MAX = 5
_TEXT_MAX = 128
_ADMIN_KINDS = ("token", "node")

_log = structlog.get_logger("raftq.audit")


Kind = Literal["queue", "topic", "schedule", "token", "node"]


class RouteActivity(NamedTuple):
    """Effect of a successful request, as the activity shows it: `Does("messages deleted", "queue")`."""

    action: str
    #: Kind of the thing that the path names first.
    kind: Kind
    #: Programs do it all the time, so the audit log has no line for it.
    is_routine: bool = False


class RequestActivity(NamedTuple):
    """Effect of one request, where it differs from that of its route."""

    #: None: as the route says. Empty: nothing.
    action: str | None = None
    changes: Mapping[str, Any] = {}
    #: None: the path has the name.
    name: str | None = None


def activity_for_messages(messages: int) -> RequestActivity:
    """Return what a request did that deletes or moves messages: nothing, if there were none."""
    return RequestActivity(None if messages else "", {"messages": messages})


class AuditedRequest(Protocol):
    """A request that is logged."""

    node: Node
    request: Request
    #: Pattern of its route; empty when no route matched.
    pattern: str
    parameters: list[str]
    token: TokenRecord | None
    changed: bool
    activity: RequestActivity | None


class AuditLog:
    def __init__(self, add_action: Callable[[Action], None]) -> None:
        """keep: adds an action to the activity of the node."""
        self._add_action = add_action
        self._refused = {status: _RefusalRateLimiter(status) for status in REFUSALS}

    def record(
        self,
        ctx: AuditedRequest,
        status: int,
        operation: str | None = None,
        name: str = "",
        route_activity: RouteActivity | None = None,
    ) -> None:
        """Log a request that was answered with `status`.

        operation, name: for an operation of a stream, what it does and the queue that it names."""
        if status not in REFUSALS:
            if route_activity is None or not route_activity.is_routine:
                _log.info("operation", **_log_fields(ctx, status, operation, name))
            if route_activity is not None and status < 300 and (ctx.changed or ctx.activity is not None):
                self._record_activity(ctx, route_activity, ctx.activity or RequestActivity())
        elif self._refused[status].allows_line(_remote(ctx)):
            _log.info("refused", **_log_fields(ctx, status, operation, name))

    def _record_activity(self, ctx: AuditedRequest, route_activity: RouteActivity, activity: RequestActivity) -> None:
        action_name = route_activity.action if activity.action is None else activity.action
        if not action_name:
            return
        action = Action(
            at_ms=ctx.node.replica.wall_ms(),
            by=_remote(ctx) if ctx.token is None else ctx.token.name,
            token=None if ctx.token is None else ctx.token.id,
            did=action_name,
            kind=route_activity.kind,
            namespace=None if route_activity.kind in _ADMIN_KINDS else identifiers.namespace(),
            name=ctx.parameters[0] if activity.name is None else activity.name,
            changes={name: _truncate(value) for name, value in activity.changes.items()},
        )
        self._add_action(action)

    def close(self) -> None:
        for limiter in self._refused.values():
            limiter.flush()


class _RefusalRateLimiter:
    """The refusals with one status within a second."""

    def __init__(self, status: int) -> None:
        self._status = status
        self._lines = 0
        self._suppressed = 0
        self._addresses: dict[str, None] = {}
        self._timer: asyncio.TimerHandle | None = None

    def allows_line(self, remote: str) -> bool:
        """Return whether the next refusal gets a line of its own. Otherwise count it for the shared line."""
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
            _log.info("more refused", status=self._status, requests=self._suppressed, addresses=list(self._addresses))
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
        line["claims"] = claimed.id  # The client did not prove it.
    if headers.FORWARDED in request.headers:
        line["forwarded_by"] = _sanitize(request.headers[headers.FORWARDED])  # The client may have written it.
    return line


def _remote(ctx: AuditedRequest) -> str:
    return ctx.request.remote or "-"


def _truncate(value: Any) -> Any:
    return f"{value[:_TEXT_MAX]}…" if isinstance(value, str) and len(value) > _TEXT_MAX else value


def _sanitize(text: str) -> str:
    """Return the text on one line, in ASCII, without the secret of a token."""
    return token_format.redacted(text[:_TEXT_MAX]).encode("unicode_escape").decode("ascii")
