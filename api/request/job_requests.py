"""Recognizes the requests that a running job sends, which full dead letters do not hold back.

A route first proposes a producer's command, which concurrent requests can share. Only if full dead letters refuse that
command does the route propose the variant for accepted work.
"""

from raftq.api.http import headers
from raftq.api.request import grants
from raftq.api.request.context import RequestContext


def is_from_job(ctx: RequestContext) -> bool:
    """Return whether the request says that a job has sent it, and its token could run a job.

    Such a token gains nothing: its transactions that settle a message pass too.
    """
    is_claimed = ctx.request.headers.get(headers.FROM_JOB) == "1"
    return is_claimed and (ctx.token is None or grants.may_consume(ctx.token))
