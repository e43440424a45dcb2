"""Recognises requests from AWS clients and routes them to the SQS endpoint. Also serves a token's AWS keys."""

from collections.abc import Container
from typing import Final

from aiohttp import hdrs

from raftq.api.http.content_types import FORM
from raftq.api.http.fast_parser import Request
from raftq.api.http.problems import Problem
from raftq.api.http.response_schemas import AwsKeys
from raftq.api.http.responses import Response
from raftq.api.request.context import RequestContext
from raftq.api.request.routing import Permission, Route
from raftq.api.sqs import endpoint, signature
from raftq.api.sqs.request import TARGET_HEADER


async def read_aws(ctx: RequestContext) -> Response:
    """GET /v1/token/aws: Read the keys with which AWS clients sign requests as this token."""
    secrets = ctx.node.secrets
    if ctx.token is None:
        raise Problem("conflict", "This node requires no token: AWS clients may use any keys.", reason="tokens")
    if secrets is None:
        detail = "The cluster has no secret to make keys from: give all nodes a peer_secret_file."
        raise Problem("conflict", detail, reason="secret")
    return ctx.respond(AwsKeys(ctx.token.id, signature.secret_key(secrets.aws_key, ctx.token)))


def is_aws_request(request: Request, native_segments: Container[str]) -> bool:
    """Return whether the request comes from an AWS client.

    native_segments: first path segments of raftq's own routes, which therefore cannot be AWS accounts.
    """
    headers = request.headers
    if TARGET_HEADER in headers:
        return True
    path, _, query = request.raw_path.partition("?")
    first, _, name = path[1:].partition("/")
    if (first and first in native_segments) or "/" in name:
        return False
    if request.method == "POST":
        return headers.get(hdrs.CONTENT_TYPE, "").startswith(FORM) or "Action=" in query
    has_aws_query = "Action=" in query or "X-Amz-Signature=" in query
    return request.method == "GET" and (bool(name) or not first) and has_aws_query


ROUTE: Final = Route("POST", "/", endpoint.handle, Permission.SIGNATURE, None, {}, proxied=True, large_body=True)
