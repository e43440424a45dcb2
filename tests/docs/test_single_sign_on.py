"""The single sign-on of proxies.md, with nginx and a node. Only addresses and files differ from the page.

A stand-in for oauth2-proxy responds to `/oauth2/auth` as the real one does: 202 with a session, and 401 without.
The same test runs with a route of the reader's application in its place.
"""

import asyncio
import os
import re
import ssl
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from raftq.api.http import token_format
from raftq.common.free_ports import free_port
from raftq.node.credentials.certificate_authority import CertificateAuthority
from tests.api.conftest import Client
from tests.api.fake_node import LocalNode
from tests.api.token_helpers import ALL, made
from tests.docs.blocks import ROOT, of
from tests.hostile.nginx_helpers import nginx

pytestmark = pytest.mark.slow

#: The last block in each language: single sign-on is the last section of the page.
BLOCKS = {block.language: block.text for block in of(ROOT / "docs/operating/proxies.md")}
SIGNED_IN = {"Cookie": "_oauth2_proxy=ada"}
FROM_DASHBOARD = {"Sec-Fetch-Site": "same-origin"}


async def check_session(request: web.BaseRequest) -> web.Response:
    if request.path != "/oauth2/auth" or request.cookies.get("_oauth2_proxy") != "ada":
        return web.Response(status=401)
    return web.Response(status=202, headers={"X-Auth-Request-Email": "ada@example.com"})


async def create_token(node: LocalNode, session: aiohttp.ClientSession, ca_file: Path, folder: Path) -> None:
    """Run the commands of the page, which write `raftq-token.conf`."""
    first = token_format.text(made(Client(node, session), *ALL, namespace="*"))
    environment = os.environ | {"RAFTQ_URL": node.url, "RAFTQ_TOKEN": first, "RAFTQ_CA": str(ca_file)}
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    shell = await asyncio.create_subprocess_exec("sh", "-ec", BLOCKS["sh"], cwd=folder, env=environment)
    assert await shell.wait() == 0


async def check_login(request: web.BaseRequest) -> web.Response:
    if request.path != "/may-see-jobs" or request.cookies.get("_oauth2_proxy") != "ada":
        return web.Response(status=401)
    return web.Response(headers={"X-Auth-Request-Email": "ada@example.com"})


def with_own_login(site: str) -> str:
    """Change the configuration as "Use your application's login" says."""
    page = (ROOT / "docs/operating/proxies.md").read_text(encoding="utf-8")
    [directive] = re.findall(r"write\s+`(proxy_pass .*?;)`", page)
    site = re.sub(r"location /oauth2/ \{.*?\}", "", site, flags=re.DOTALL).replace("/oauth2/start", "/login")
    return site.replace("proxy_pass http://127.0.0.1:4180;", directive.replace(":8000", ":4180"))


@pytest.fixture(params=[check_session, check_login])
async def browser(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[aiohttp.ClientSession]:
    authority = CertificateAuthority(tmp_path / "tls")
    authority.issue("n1", [])
    files = str(authority.certificate_path("n1")), str(authority.key_path("n1"))
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(*files)
    node, port, site = LocalNode(), free_port(), BLOCKS["nginx"]
    if request.param is check_login:
        site = with_own_login(site)
    await node.start(serving)
    node.tokens_required = True
    connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=authority.certificate), force_close=True)
    async with (
        RawTestServer(request.param) as oauth2_proxy,
        aiohttp.ClientSession(f"https://127.0.0.1:{port}", connector=connector) as session,
    ):
        await create_token(node, session, authority.certificate, tmp_path)
        for documented, here in {
            "10.0.0.1:7701": f"127.0.0.1:{node.port}",
            "    server 10.0.0.2:7701;\n    server 10.0.0.3:7701;\n": "",
            "127.0.0.1:4180": f"127.0.0.1:{oauth2_proxy.port}",
            "listen 443": f"listen 127.0.0.1:{port}",
            "proxy_connect_timeout 2s": "proxy_connect_timeout 60s",  # for a slow machine
            "/etc/nginx/queue.crt": files[0],
            "/etc/nginx/queue.key": files[1],
            "/etc/nginx/raftq-ca.crt": str(authority.certificate),
            "/etc/nginx/": f"{tmp_path}/",
            "/var/log/nginx/": f"{tmp_path}/",
        }.items():
            assert documented in site
            site = site.replace(documented, here)
        with nginx(site, port, tmp_path):
            yield session
    await node.api.stop(1.0)


async def test_only_the_dashboard_of_a_signed_in_user_can_use_the_token(
    browser: aiohttp.ClientSession, tmp_path: Path
) -> None:
    token = (tmp_path / "raftq-token.conf").read_text().split()[-1].rstrip("';")

    async def status(path: str, headers: dict[str, str], method: str = "GET") -> int:
        async with browser.request(method, path, headers=headers, allow_redirects=False) as response:
            assert token not in f"{response.headers}{await response.text()}"
            return response.status

    assert await status("/", {}) == 302
    assert await status("/v1/queues", FROM_DASHBOARD) == 401
    assert await status("/", SIGNED_IN | {"Accept": "text/html", "Sec-Fetch-Site": "cross-site"}) == 200  # a link
    assert await status("/v1/queues", SIGNED_IN | FROM_DASHBOARD) == 200
    assert await status("/v1/token", SIGNED_IN | FROM_DASHBOARD) == 200
    async with browser.ws_connect(
        "/v1/events", protocols=["raftq.v1.json"], headers=SIGNED_IN, origin="https://queue.example.com"
    ) as events:
        assert await events.receive_json()

    assert await status("/v1/token/aws", SIGNED_IN | FROM_DASHBOARD) == 403
    assert await status("/v1/queues/jobs", SIGNED_IN | FROM_DASHBOARD, "DELETE") == 403
    for other_page in (
        {},
        {"Sec-Fetch-Site": "cross-site"},
        {"Sec-Fetch-Site": "same-site", "Origin": "https://blog.example.com"},
        {"Origin": "https://queue.example.com.example.org"},
    ):
        assert await status("/v1/queues", SIGNED_IN | other_page) == 403
    assert await status("/q/jobs", SIGNED_IN) == 401  # this GET would lease a message, so it gets no token
    assert 'ada@example.com "GET /v1/queues HTTP/1.1" 200' in (tmp_path / "raftq.log").read_text()
