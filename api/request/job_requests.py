"""Recognizes the requests that a running job sends, which full dead letters do not hold back.

A route first proposes a producer's command, which concurrent requests can share. Only if full dead letters refuse that
command does the route propose the variant for accepted work.
"""

from raftq.api.http import headers
from raftq.api.request import grants
from raftq.api.request.context import RequestContext


def is_from_job(ctx: RequestContext) -> bool:
    return ctx.request.headers.get(headers.FROM_JOB) == "1" and may_run_jobs(ctx)


def may_run_jobs(ctx: RequestContext) -> bool:
    """A token that may consume gains nothing by a false claim: its transactions that settle a message pass too."""
    return ctx.token is None or grants.may_consume(ctx.token)
