"""The page `/docs`, which shows the OpenAPI document with Swagger UI.

The node serves every file of the page, so it works offline. The page has no inline script, as its content security
policy demands. Requests that users try out go to this node, which proxies them to the leader, because a browser would
not follow a redirect to another origin.
"""

import os
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path

from raftq.api.http import static_files
from raftq.api.http.headers import FORWARD
from raftq.api.http.problems import Problem
from raftq.api.http.responses import Response
from raftq.api.request.context import RequestContext

_PACKAGE = "openapi_ui_bundles.swagger_ui"
#: File name in the Swagger UI package -> its content type.
ASSETS = {
    "swagger-ui.css": "text/css; charset=utf-8",
    "swagger-ui-bundle.js": "text/javascript; charset=utf-8",
    "favicon-32x32.png": "image/png",
}
_POLICY = (
    "default-src 'none'; script-src 'self'; script-src-elem 'self' blob:; style-src 'self' blob: 'unsafe-inline'; "
    "img-src 'self' data:; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
_PAGE = b"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<title>raftq: the HTTP API</title>
<link rel="icon" href="docs/favicon-32x32.png">
<link rel="stylesheet" href="docs/swagger-ui.css">
</head>
<body>
<div id="page"><noscript>This page needs JavaScript; the document itself is <a href="openapi.json">openapi.json</a>.
</noscript></div>
<script src="docs/swagger-ui-bundle.js"></script>
<script src="docs/begin.js"></script>
</body>
</html>
"""
#: The script that starts Swagger UI. If the node requires tokens, the browser cannot load the page's files by itself.
#: The script then takes the token that the dashboard stored in this tab, or prompts for one. It loads the files with
#: that token, and sends it with every request that the user tries out.
_START_SCRIPT = f"""const show = (token) => SwaggerUIBundle({{
  dom_id: "#page",
  url: "openapi.json",
  deepLinking: true,
  validatorUrl: null,
  requestInterceptor: (request) => {{
    request.headers["{FORWARD}"] = "proxy";
    if (token) request.headers.Authorization ??= `Bearer ${{token}}`;
    return request;
  }},
}});

const load = async (path, token) => {{
  const answer = await fetch(path, {{headers: {{Authorization: `Bearer ${{token}}`}}}});
  if (!answer.ok) throw new Error((await answer.json()).detail);
  return URL.createObjectURL(await answer.blob());
}};

const unlock = async () => {{
  const known = sessionStorage.getItem("raftq-token");
  const token = (known || prompt("This cluster needs a token (rq_...):") || "").trim();
  const style = document.createElement("link");
  style.rel = "stylesheet";
  style.href = await load("docs/swagger-ui.css", token);
  const script = document.createElement("script");
  script.src = await load("docs/swagger-ui-bundle.js", token);
  script.onload = () => show(token);
  document.head.append(style, script);
}};

if (window.SwaggerUIBundle) show("");
else unlock().catch((error) => {{
  document.getElementById("page").textContent = `${{error.message}} Reload the page to try again.`;
}});
""".encode()


async def read(ctx: RequestContext) -> Response:
    """GET /docs: Browse this API, and try it out."""
    return static_files.respond(ctx.request, _PAGE, "text/html; charset=utf-8", ("Content-Security-Policy", _POLICY))


async def begin(ctx: RequestContext) -> Response:
    """GET /docs/begin.js: Load the script that starts the API browser."""
    return static_files.respond(ctx.request, _START_SCRIPT, "text/javascript; charset=utf-8")


async def asset(ctx: RequestContext) -> Response:
    """GET /docs/{asset}: Load a static file of the API browser."""
    name = ctx.parameters[0]
    if name not in ASSETS:
        raise Problem("not-found", f"The page has no such file: it has {', '.join(ASSETS)}.")
    return static_files.respond(ctx.request, _content(name), ASSETS[name])


def open_assets() -> None:
    """Open the files of Swagger UI, so that they stay readable after an upgrade. Unread, they take no memory."""
    with suppress(ImportError, OSError):  # a node works without this page
        for name in ASSETS:
            _descriptor(name)


@cache
def _descriptor(name: str) -> int:
    return os.open(Path(import_module(_PACKAGE).__path__[0], "vendor", name), os.O_RDONLY)


@cache
def _content(name: str) -> bytes:
    descriptor = _descriptor(name)
    return os.pread(descriptor, os.fstat(descriptor).st_size, 0)
