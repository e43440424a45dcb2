"""Serves the web dashboard: the HTML page at `/`, and its scripts and styles.

The page contains no data, so loading it needs no token. It prompts the user for a token, and sends that token with its
API requests. Its content security policy forbids inline scripts and styles, and allows requests only to the nodes of
this cluster.
"""

from functools import cache
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from aiohttp import hdrs

from raftq.api.http import static_files, token_format
from raftq.api.http.problems import Problem
from raftq.api.http.responses import Response
from raftq.api.request import advertised_urls
from raftq.api.request.context import RequestContext
from raftq.api.routes import cluster

#: Read at the start, because an upgrade replaces the files while the node still runs.
_FILES = {file.name: file.read_bytes() for file in Path(__file__).with_name("page").iterdir() if file.is_file()}
_CONTENT_TYPES = {
    ".css": "text/css; charset=utf-8",
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
_PAGE_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self' {0}; "
    "base-uri 'none'; form-action {0}; frame-ancestors 'none'"
)
_NO_REFERRER = ("Referrer-Policy", "no-referrer")
#: Referrer policy that makes the browser send the `Origin` header with a form, so the receiving node can check which
#: page posted it.
_ORIGIN_REFERRER = ("Referrer-Policy", "strict-origin")
_HANDOVER_POLICY = "default-src 'none'; script-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
_HANDOVER_PAGE = """<!doctype html>
<title>raftq</title>
<meta name="token" content="{}">
<script type="module" src="token_handover.js"></script>
"""
_FORM_BYTES_MAX = 1024


async def read(ctx: RequestContext) -> Response:
    """GET /: Open the dashboard in a browser. Other clients get a text that says what this is."""
    if "text/html" not in ctx.request.headers.get(hdrs.ACCEPT, ""):
        return await cluster.welcome(ctx)
    # Allow the page to connect to the other nodes, so that it can fail over when this node dies.
    host = ctx.request.headers.get(hdrs.HOST)
    status = ctx.node.replica.status()
    own_urls = advertised_urls.own_urls(status)
    urls = [advertised_urls.url_for_client(peer.api_url, own_urls, host) for peer in status.peers]
    peer_sources = " ".join(url for url in urls if url.isascii() and ";" not in url and " " not in url)
    policy = _PAGE_POLICY.format(peer_sources or "'none'")
    return static_files.respond(
        ctx.request, _index_page(), _CONTENT_TYPES[".html"], _ORIGIN_REFERRER, ("Content-Security-Policy", policy)
    )


async def arrive(ctx: RequestContext) -> Response:
    """POST /dashboard/arrival: Take over the token from the dashboard of another node that no longer responds.

    The token is never part of a URL, so neither logs nor the browser's history keep it. Pages from outside this cluster
    cannot sign a user in.
    """
    text = parse_qs((await ctx.read(_FORM_BYTES_MAX)).decode("ascii", "replace")).get("token", [""])[0]
    token = token_format.parse(text)
    if token is None or not _is_cluster_origin(ctx, ctx.request.headers.get(hdrs.ORIGIN, "")):
        # Open the dashboard without signing in. The browser keeps the URL's `#fragment` across the redirect.
        return Response(status=303, content_type="", headers=[("Location", "../")])
    page = _HANDOVER_PAGE.format(token_format.text(token)).encode()
    return Response(
        page,
        content_type=_CONTENT_TYPES[".html"],
        headers=[_NO_REFERRER, ("Content-Security-Policy", _HANDOVER_POLICY)],
    )


def _is_cluster_origin(ctx: RequestContext, origin: str) -> bool:
    host = urlsplit(origin).netloc
    urls = [url for peer in ctx.node.replica.status().peers for url in peer.api_url.split(",")]
    return any(advertised_urls.matches_host(url, host) for url in urls)


async def asset(ctx: RequestContext) -> Response:
    """GET /dashboard/{asset}: Load a file of the dashboard."""
    name = ctx.parameters[0]
    if name not in _FILES:
        raise Problem("not-found", "The dashboard has no such file.")
    return static_files.respond(ctx.request, _FILES[name], _CONTENT_TYPES[name[name.rindex(".") :]], _NO_REFERRER)


@cache
def _index_page() -> bytes:
    """Return index.html with a preload link for each script, so that the browser loads all modules in parallel."""
    modules = sorted(name for name in _FILES if name.endswith(".js"))
    links = "\n".join(f'<link rel="modulepreload" href="dashboard/{name}">' for name in modules)
    return _FILES["index.html"].replace(b"<!-- modules -->", links.encode())
