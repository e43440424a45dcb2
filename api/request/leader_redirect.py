"""Redirects requests from a follower to the leader, for clients that have no token and did not ask for a proxy.

A follower serves all other requests itself, and forwards their commands and reads to the leader over the peer
connection. It does the same if all nodes are behind one URL, since a redirect would send the client to where it already
is, and if a recovery has stopped the leader, which would refuse the client.
"""

from urllib.parse import quote

from aiohttp import hdrs

from raftq.api.http import problems
from raftq.api.http.headers import FORWARD, LEADER
from raftq.api.http.problems import Problem
from raftq.api.http.responses import Response
from raftq.api.request import advertised_urls
from raftq.api.request.context import RequestContext

#: Characters of the request target that are not percent-encoded in a Location header.
_SAFE = "/?&=%:;,+!$'()*@~-._[]"


def should_redirect(ctx: RequestContext) -> bool:
    """Return whether this request is to be redirected if this node is not the leader."""
    headers = ctx.request.headers
    if ctx.proxied or headers.get(FORWARD) == "proxy" or hdrs.AUTHORIZATION in headers:
        return False
    url = ctx.node.leader_url(headers.get(hdrs.HOST))
    return url is None or _is_useful(ctx, url)


def _is_useful(ctx: RequestContext, url: str) -> bool:
    """Return whether a client gains by going to the leader's `url`."""
    return not (_points_to_this_node(ctx, url) or ctx.shared.members.is_leader_stopped)


def _points_to_this_node(ctx: RequestContext, url: str) -> bool:
    """Return whether the leader's `url` is also a URL of this node, or the URL that the client has used."""
    if advertised_urls.matches_host(url, ctx.request.headers.get(hdrs.HOST, "")):
        return True
    return url in ctx.node.api_url.split(",")


def redirect(ctx: RequestContext) -> Problem:
    """Return the 307 redirect to the leader, or the problem 503 if no leader is known."""
    ctx.redirected = True
    url = ctx.node.leader_url(ctx.request.headers.get(hdrs.HOST))
    if url is None:
        return problems.no_leader()
    # Keep the original path and query, and escape only the characters that a header cannot contain.
    location = url + quote(ctx.target.encode("utf-8", "surrogateescape"), safe=_SAFE)
    detail = f"The leader is at {url}: follow Location (curl -L), or send {FORWARD}: proxy."
    return Problem("not-leader", detail, header=(hdrs.LOCATION, location))


def add_leader_header(ctx: RequestContext, response: Response) -> None:
    """Add the `Raftq-Leader` header, so that the client can go to the leader directly next time, if its URL differs."""
    url = ctx.node.leader_url(ctx.request.headers.get(hdrs.HOST))
    if url is not None and _is_useful(ctx, url):
        response.headers = [*response.headers, (LEADER, url)]
