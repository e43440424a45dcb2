"""Route handlers that create, list, read and revoke API tokens."""

import re
from typing import Any

from raftq.api.http import identifiers, problems, request_schemas, token_format
from raftq.api.http.problems import Problem
from raftq.api.http.request_schemas import milliseconds
from raftq.api.http.response_schemas import CreateTokenResponse, GrantInfo, Rights, TokenInfo, TokenPage
from raftq.api.http.responses import Response
from raftq.api.request.audit import RequestActivity
from raftq.api.request.context import RequestContext
from raftq.api.request.grants import ALL
from raftq.api.request.proposals import propose, read_before_change
from raftq.api.request.reads import PAGE_MAX, int_parameter, requested_view
from raftq.queues import commands, replies
from raftq.queues.commands import Grant
from raftq.queues.features.tokens import GRANTS_MAX, TokenRecord
from raftq.replication.replica import OutcomeUnknown

_ID = re.compile(r"[0-9a-f]{12}", re.ASCII)


async def create(ctx: RequestContext) -> Response:
    """POST /v1/tokens: Create a token. Only this response contains its secret: the cluster stores just a digest."""
    payload = await ctx.decode(request_schemas.TOKEN)
    name = identifiers.checked_name("name", payload.name)
    grants = _grants(payload.grants)
    namespace = (
        payload.namespace if payload.namespace == ALL else identifiers.checked_name("namespace", payload.namespace)
    )
    if any(grant.scope == "backup" and (grant.names, namespace) != (ALL, ALL) for grant in grants):
        raise problems.invalid("grants", "a backup contains all queues, so grant backup on * in the namespace *")
    lifetime = payload.expires_seconds
    expires_ms = None if lifetime is None else ctx.node.replica.wall_ms() + milliseconds(lifetime)
    token = token_format.new()
    command = commands.CreateToken(token.id, token_format.digest(token.secret), name, namespace, grants, expires_ms)
    # Set before the proposal, because the audit log must also describe a token whose creation has an unknown outcome.
    rights = {"namespace": namespace, "grants": [f"{grant.scope}:{grant.names}" for grant in grants]}
    expiry = {} if lifetime is None else {"expires_seconds": lifetime}
    ctx.activity = RequestActivity(name=name, changes={"id": token.id, **rights, **expiry})
    try:
        _, committed = await propose(ctx, command, replies.TokenCreated, "")
    except OutcomeUnknown as error:
        detail = (
            f"The token may exist, with the id {token.id}: if GET /v1/tokens lists it, revoke it. Then create another."
        )
        raise Problem("outcome-unknown", detail, applied="unknown", retry_after=1) from error
    record = TokenRecord(
        token.id, command.digest, name, namespace, grants, committed.wall_ms, committed.index, expires_ms
    )
    return ctx.respond(CreateTokenResponse(token=token_format.text(token), **_fields(record)), 201)


def _grants(payload: list[request_schemas.GrantRequest]) -> list[Grant]:
    """Validate the grants of a new token. Raises Problem 422."""
    if not 1 <= len(payload) <= GRANTS_MAX:
        raise problems.invalid("grants", f"give 1 to {GRANTS_MAX}")
    return [Grant(grant.scope, _names(f"grants[{index}].names", grant.names)) for index, grant in enumerate(payload)]


def _names(field: str, text: str) -> str:
    """Validate the `names` of a grant: one name, or a prefix that ends in `*`. Raises Problem 422."""
    if text.endswith(ALL):
        # Append a character before validating: `.` and `..` are invalid names, but valid prefixes.
        identifiers.checked_name(field, f"{text[:-1]}_")
    else:
        identifiers.checked_name(field, text)
    return text


async def list_all(ctx: RequestContext) -> Response:
    """GET /v1/tokens?limit=&cursor=: List the tokens by id, including expired ones, without their secrets."""
    limit = int_parameter(ctx, "limit", 100, minimum=1, maximum=PAGE_MAX)
    cursor = ctx.query.get("cursor")
    if cursor is not None and not _ID.fullmatch(cursor):
        raise problems.invalid("query.cursor", "give the cursor of an earlier page, unchanged")
    records, cursor = (await requested_view(ctx)).tokens(limit, cursor)
    return ctx.respond(TokenPage([_to_response(record) for record in records], cursor))


async def read_own(ctx: RequestContext) -> Response:
    """GET /v1/token: Read the details of the token that this request uses."""
    token_name = None if ctx.token is None else ctx.token.name
    ctx.shared.producers.record_heartbeat(ctx.worker, token_name, ctx.node.replica.wall_ms())
    return ctx.respond(Rights(None if ctx.token is None else _to_response(ctx.token)))


async def read(ctx: RequestContext) -> Response:
    """GET /v1/tokens/{id}: Read the grants of a token, and when it expires."""
    token_id = _id(ctx)
    record = (await requested_view(ctx)).token(token_id)
    if record is None:
        raise problems.unknown_token()
    return ctx.respond(_to_response(record))


async def revoke(ctx: RequestContext) -> Response:
    """DELETE /v1/tokens/{id}: Revoke a token. Its open streams are closed."""
    token_id = _id(ctx)
    previous = read_before_change(ctx, lambda view: view.token(token_id))
    await propose(ctx, commands.RevokeToken(token_id), replies.TokenRevoked, "")
    ctx.activity = RequestActivity(name=token_id if previous is None else previous.name, changes={"id": token_id})
    return Response(status=204, content_type="")


def _id(ctx: RequestContext) -> str:
    """Return the token id in the path. Raises Problem 404 if it is malformed."""
    token_id = ctx.parameters[0]
    if not _ID.fullmatch(token_id):
        raise problems.unknown_token()
    return token_id


def _to_response(record: TokenRecord) -> TokenInfo:
    return TokenInfo(**_fields(record))


def _fields(record: TokenRecord) -> dict[str, Any]:
    return {
        "id": record.id,
        "name": record.name,
        "namespace": record.namespace,
        "grants": [GrantInfo(grant.scope, grant.names) for grant in record.grants],
        "created_at_ms": record.created_ms,
        "expires_at_ms": record.expires_ms,
    }
