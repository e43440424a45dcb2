"""Redirects a request to the leader, for clients that can follow: those without a token that did not ask for a proxy.

A follower serves all other requests itself: their commands and reads go to the leader between the nodes. It does the
same when all nodes are behind one URL, since a redirect would lead the client to where it already is."""

from __future__ import annotations

from urllib.parse import quote

from aiohttp import hdrs

from raftq.api.http import problems
from raftq.api.http.headers import FORWARD, FORWARDED, LEADER
from raftq.api.http.problems import Problem
from raftq.api.http.responses import Response
from raftq.api.request import advertised_urls
from raftq.api.request.context import RequestContext

#: Characters of a target that are not escaped in a Location header.
_SAFE = "/?&=%:;,+!$'()*@~-._[]"


def should_redirect(ctx: RequestContext) -> bool:
    """Return whether the client gets a redirect when this node does not lead. Older nodes, which pass requests on by
    HTTP, cannot follow one."""
    headers = ctx.request.headers
    if ctx.proxied or headers.get(FORWARD) == "proxy" or hdrs.AUTHORIZATION in headers or FORWARDED in headers:
        return False
    url = ctx.node.leader_url(headers.get(hdrs.HOST))
    return url is None or not _points_to_this_node(ctx, url)


def _points_to_this_node(ctx: RequestContext, url: str) -> bool:
    """Return whether `url`, of the leader, is also the URL of this node, or the one that the client used."""
    if advertised_urls.matches_host(url, ctx.request.headers.get(hdrs.HOST, "")):
        return True
    return url in ctx.node.api_url.split(",")


def redirect(ctx: RequestContext) -> Response:
    """Raises Problem 503 when no leader is known."""
    ctx.redirected = True
    url = ctx.node.leader_url(ctx.request.headers.get(hdrs.HOST))
    if url is None:
        raise problems.no_leader()
    # The target stays as it came, except for characters that a header cannot hold.
    location = url + quote(ctx.target.encode("utf-8", "surrogateescape"), safe=_SAFE)
    detail = f"The leader is at {url}: follow Location (curl -L), or send {FORWARD}: proxy."
    problem = Problem("not-leader", detail)
    return Response(problem.body(), problem.status, problems.CONTENT_TYPE, [(hdrs.LOCATION, location)])


def add_leader_header(ctx: RequestContext, response: Response) -> None:
    """Tell the client in a header which node it can ask directly next time, if that is another one."""
    url = ctx.node.leader_url(ctx.request.headers.get(hdrs.HOST))
    if url is not None and not _points_to_this_node(ctx, url):
        response.headers = [*response.headers, (LEADER, url)]
