"""Authentication and authorization: verifies the token of a request, and that it has the permission that the route
needs.

The dispatcher checks the head of each request. Handlers call `require` for resources that are named in the body: the
dead-letter queue of a queue, the target of a redrive, and each operation of a transaction or a stream.

Invariant: a node that requires tokens reads, does and reveals nothing for a request until its token is verified. A node
that requires no tokens only refuses requests from web pages of other origins.
"""

import hmac
from collections.abc import Iterable
from functools import lru_cache

from aiohttp import hdrs

from raftq.api.http import headers, identifiers, problems, token_format
from raftq.api.http.problems import Problem
from raftq.api.request import grants
from raftq.api.request.context import RequestContext
from raftq.api.request.grants import ALL, Required
from raftq.api.request.routing import FETCH_SITE, Permission, Route
from raftq.queues.commands import Scope
from raftq.queues.features.tokens import TokenRecord
from raftq.replication.replica import NotLeader

#: Values of the `Sec-Fetch-Site` header for requests from pages of other origins.
OTHER_SITES = ("cross-site", "same-site")
#: Prefix of a WebSocket subprotocol name that carries a token.
PROTOCOL = "raftq.token."
#: Digest to compare with when the token id is unknown, to keep the timing constant. No known secret has this digest.
_DUMMY_DIGEST = bytes(32)

#: Routes with these permissions may be served without a bearer token.
_EXEMPT = (Permission.NOTHING, Permission.HEALTH, Permission.SIGNATURE)
_SCOPES: dict[Permission, Required | None] = {
    Permission.PRODUCE: "produce",
    Permission.CONSUME: "consume",
    Permission.READ: "read",
    Permission.ADMIN: "admin",
    Permission.CANCEL_MESSAGE: "consume or cancel",
    Permission.CANCEL_BATCH: "admin or cancel",
    Permission.RESCHEDULE: "admin or produce",  # the handler checks the second scope
    Permission.ANY: None,
}


def authenticate(ctx: RequestContext, route: Route) -> None:
    """Verify the request's token and set `ctx.token`.

    `ctx.token` stays None if the route needs no token, or if this node does not know the token's id. Raises Problem
    401, or 503 while a snapshot replaces the tables.
    """
    if route.needs in _EXEMPT and _is_exempt(ctx, route):
        return
    token_id, digest = _token_from_headers(ctx, route)
    try:
        record = ctx.node.replica.stale().token(token_id)
    except NotLeader:
        raise problems.no_leader() from None
    # Always compare a digest, so that timing does not reveal whether the token id exists.
    same = hmac.compare_digest(digest, _DUMMY_DIGEST if record is None else record.digest)
    if record is None:
        return
    if not same:
        raise problems.unknown_credentials()
    if record.expires_ms is not None:
        ctx.shared.members.expiring_tokens.record_use(record, ctx.node.replica.wall_ms())
        if grants.has_expired(ctx.node, record):
            raise _unauthorized(grants.EXPIRED)
    ctx.token = record


def refuse_cross_origin(ctx: RequestContext, route: Route) -> None:
    """Raises Problem 403 for a request from a web page whose origin is not this node.

    If no token is required, any page could otherwise use the browser to change queues, and read their messages over a
    WebSocket. Requests for images and scripts have no `Origin` header, so `Sec-Fetch-Site` is checked for them. A user
    may still follow a link to this node.
    """
    request_headers = ctx.request.headers
    origin = request_headers.get(hdrs.ORIGIN)
    if origin is None:
        cross_origin = (
            request_headers[FETCH_SITE] in OTHER_SITES and request_headers.get("Sec-Fetch-Mode") != "navigate"
        )
    else:
        cross_origin = origin.partition("://")[2] != request_headers.get(hdrs.HOST)
    if cross_origin and not _needs_nothing(ctx, route):
        raise Problem(
            "forbidden", "A web page of another origin sent this. Require tokens, or use the node's own page."
        )


async def authorize(ctx: RequestContext, route: Route, *, needs_leader: bool) -> None:
    """Check that the token has the permission that the route needs, and select the token's namespace.

    Raises Problem 401 or 403. Raises 503 if the token's id is unknown and no leader confirms that, and before the
    cluster has created its first token.
    """
    if route.needs in _EXEMPT and _is_exempt(ctx, route):
        return
    if ctx.token is None:
        try:
            await ctx.shared.token_lookups.catch_up()  # also on a leader, which may be deposed without knowing it
        except Problem:
            if _awaits_first_token(ctx, route):  # by this response, commands recognize a node that waits to be added
                raise problems.not_formed() from None
            raise
        authenticate(ctx, route)
    record = ctx.token
    if record is None:
        raise _missing_token_problem(ctx, route)
    enter_namespace(ctx, record)
    needs = route.needs
    if needs in _SCOPES:
        scope = _SCOPES[needs]
        name = ctx.parameters[0]
        try:
            _require(ctx, record, scope, name)
        except Problem:
            if not (needs_leader and grants.partitioned_name(record, scope, name)):
                raise
            await ctx.node.replica.read()  # catch up: this follower may not know the partitions of a new queue yet
            _require(ctx, record, scope, name)
    elif needs is Permission.LISTED or needs is Permission.HEALTH:
        _require_listed(ctx, record)
    elif needs is Permission.SUMS:
        if record.namespace != ALL or not grants.covers_all(record, None):
            raise _forbidden("a grant on * in the namespace *: the sums are over all namespaces")
    elif needs is Permission.BACKUP:
        if record.namespace != ALL or not grants.covers_all(record, "backup"):
            raise _forbidden("backup or admin on * in the namespace *")
    elif needs is Permission.CLUSTER:
        if record.namespace != ALL or not grants.covers_all(record, "admin"):
            raise _forbidden("admin on * in the namespace *")
    else:
        assert needs is Permission.TOKEN or needs is Permission.EACH, needs


def require(ctx: RequestContext, scope: Required | None, name: str) -> None:
    """Check that the token has `scope` (None: any scope) on a queue or topic named in the body. Raises Problem 403."""
    if not ctx.node.tokens_required:
        return
    if ctx.token is None:
        raise problems.unknown_credentials()
    _require(ctx, ctx.token, scope, name)


def lacks_partition(ctx: RequestContext, scope: Scope, queues: Iterable[str]) -> bool:
    """Return whether the token may lack the permission `scope` on one of the queues only because this node is behind.

    This is the case if the name looks like a partition (`jobs.3`) of a queue that the token has the permission on, but
    this node does not know that partition yet.
    """
    token = ctx.token
    return token is not None and any(
        grants.partitioned_name(token, scope, name)
        and not grants.allows(ctx.node, token, scope, identifiers.namespace(), name)
        for name in queues
    )


def check_partition_grant(ctx: RequestContext, queue: str) -> None:
    """Raises Problem 403 if a consumer's token covered a partition, whose name another queue has taken since."""
    if ctx.token is None:
        return
    name = identifiers.queue_name(queue)
    if lacks_partition(ctx, "consume", [name]) and ctx.node.replica.stale().queue(queue) is not None:
        require(ctx, "consume", name)


def check_token_still_valid(ctx: RequestContext) -> None:
    """Raises Problem 401 if the token was revoked or has expired while the request was waiting."""
    grants.check_valid(ctx.node, ctx.token)


def _missing_token_problem(ctx: RequestContext, route: Route) -> Problem:
    """Return 401, or 503 if the client should retry. A restored cluster has other tokens before its first token."""
    return problems.not_formed() if _awaits_first_token(ctx, route) else problems.unknown_credentials()


def _awaits_first_token(ctx: RequestContext, route: Route) -> bool:
    is_pending = ctx.shared.is_first_token_pending(*_token_from_headers(ctx, route))
    return is_pending or not ctx.node.replica.stale().had_tokens()


def _is_exempt(ctx: RequestContext, route: Route) -> bool:
    return _needs_nothing(ctx, route) or route.needs is Permission.SIGNATURE


def _needs_nothing(ctx: RequestContext, route: Route) -> bool:
    return route.needs is Permission.NOTHING or (route.needs is Permission.HEALTH and "?" not in ctx.target)


def _token_from_headers(ctx: RequestContext, route: Route) -> tuple[str, bytes]:
    """Return the id and the digest of the token in the Authorization header. Raises Problem 401.

    A browser cannot set that header for a WebSocket, so there the token may also be sent as a subprotocol.
    """
    request_headers = ctx.request.headers
    scheme, _, text = request_headers.get(hdrs.AUTHORIZATION, "").partition(" ")
    if not text and route.needs is Permission.EACH:
        offered = [name.strip() for name in request_headers.get(hdrs.SEC_WEBSOCKET_PROTOCOL, "").split(",")]
        text = next((name.removeprefix(PROTOCOL) for name in offered if name.startswith(PROTOCOL)), "")
        scheme = "bearer"
    return _id_and_digest(text.strip() if scheme.lower() == "bearer" else "")


@lru_cache(1024)
def _id_and_digest(text: str) -> tuple[str, bytes]:
    """Raises Problem 401. The result depends only on the text: rights, revocation and expiry are never cached."""
    token = token_format.parse(text)
    if token is None:
        raise _unauthorized(
            "Send a token, as Authorization: Bearer rq_... A cluster token makes them: POST /v1/tokens."
        )
    return token.id, token_format.digest(token.secret)


def enter_namespace(ctx: RequestContext, record: TokenRecord) -> None:
    """If the token is limited to one namespace, select it. Raises Problem 403 if the header names another namespace."""
    if record.namespace == ALL:
        return
    if headers.NAMESPACE in ctx.request.headers:
        if identifiers.namespace() != record.namespace:
            raise _forbidden(f"the namespace {identifiers.namespace()}: it is limited to {record.namespace}")
    else:
        identifiers.set_namespace(record.namespace)


def _require(ctx: RequestContext, record: TokenRecord, scope: Required | None, name: str) -> None:
    if not grants.allows(ctx.node, record, scope, identifiers.namespace(), name):
        may_cancel = grants.allows(ctx.node, record, "cancel", identifiers.namespace(), name)
        lacks = scope or ("a scope other than cancel" if may_cancel else "any scope")
        raise _forbidden(f"{lacks} on {name[:200]} in the namespace {identifiers.namespace()}")


def _require_listed(ctx: RequestContext, record: TokenRecord) -> None:
    queue = ctx.query.get("queue")
    if queue is not None:
        return _require(ctx, record, None, queue)
    prefix = ctx.query.get("prefix", "")
    if not grants.covers_prefix(record, prefix):
        raise _forbidden(f"a grant on {prefix[:200]}* in the namespace {identifiers.namespace()}; or give a prefix")
    return None


def _unauthorized(detail: str) -> Problem:
    return Problem("unauthorized", detail)


def _forbidden(lacks: str) -> Problem:
    return Problem("forbidden", f"This token lacks {lacks}. Use one that has it.")
