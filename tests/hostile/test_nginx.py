"""nginx in front of nodes: the reverse proxy of docs/operating/proxies.md, and a cache."""

import asyncio
import io
import socket
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from raftq.common.free_ports import free_port
from raftq.node.credentials.certificate_authority import CertificateAuthority
from tests.api.fake_node import LocalNode
from tests.docs import blocks
from tests.hostile.nginx_helpers import nginx

#: Requests that an address may send at once: `burst` in the documents.
BURST = 400


CACHE = """
    proxy_cache_path {folder}/cache keys_zone=all:1m;
    server {{
        listen 127.0.0.1:{port};
        location / {{
            proxy_pass http://127.0.0.1:{node};
            proxy_cache all;
            proxy_cache_methods GET POST;
            proxy_cache_key $request_method$request_uri;
            proxy_cache_valid any 1h;
            add_header Cached $upstream_cache_status;
        }}
    }}
"""


@pytest.fixture
async def nodes() -> AsyncIterator[tuple[LocalNode, LocalNode]]:
    """A leader and a follower."""
    leader, follower = LocalNode("n1"), LocalNode("n2")
    await leader.start()
    await follower.start()
    follower.follow(leader.url, leader)
    yield leader, follower
    for node in (follower, leader):
        await node.api.stop(1.0)


@pytest.fixture
def authority(tmp_path: Path) -> CertificateAuthority:
    made = CertificateAuthority(tmp_path / "tls")
    made.issue("queue", [])
    return made


@pytest.fixture
def proxy(nodes: tuple[LocalNode, LocalNode], authority: CertificateAuthority, tmp_path: Path) -> Iterator[str]:
    with documented_proxy([node.port for node in nodes], authority, tmp_path) as url:
        yield url


@contextmanager
def documented_proxy(upstreams: list[int], authority: CertificateAuthority, tmp_path: Path) -> Iterator[str]:
    """Start nginx with the documented configuration, and return its URL. Its nodes have no TLS."""
    [site] = [block.text for block in blocks.of(blocks.ROOT / "docs/operating/proxies.md") if "limit_req" in block.text]
    port = free_port()
    for documented, here in {
        "server 10.0.0.1:7701 fail_timeout=3s;": "".join(f"server 127.0.0.1:{each};" for each in upstreams),
        "server 10.0.0.2:7701 fail_timeout=3s;": "",
        "server 10.0.0.3:7701 fail_timeout=3s;": "",
        "https://raftq": "http://raftq",  # tests/cluster/test_proxies.py has nodes with TLS
        "/etc/nginx/raftq-ca.crt": str(authority.certificate),
        "rate=200r/s": "rate=1r/s",  # so that a slow machine reaches it
        "listen 443 ssl": f"listen 127.0.0.1:{port} ssl",
        "/etc/nginx/queue.crt": str(authority.certificate_path("queue")),
        "/etc/nginx/queue.key": str(authority.key_path("queue")),
    }.items():
        assert documented in site
        site = site.replace(documented, here)
    with nginx(site, port, tmp_path):
        yield f"https://127.0.0.1:{port}"


@pytest.fixture
def cache(nodes: tuple[LocalNode, LocalNode], tmp_path: Path) -> Iterator[str]:
    """Start nginx as a cache that stores all that it may, also answers to POST, and return its URL."""
    port = free_port()
    with nginx(CACHE.format(folder=tmp_path, port=port, node=nodes[0].port), port, tmp_path):
        yield f"http://127.0.0.1:{port}"


@pytest.fixture
async def session(authority: CertificateAuthority) -> AsyncIterator[aiohttp.ClientSession]:
    """A client with an address of its own."""
    trusting = ssl.create_default_context(cafile=authority.certificate)
    connector = aiohttp.TCPConnector(ssl=trusting, limit=50, local_addr=("127.0.0.2", 0))
    async with aiohttp.ClientSession(connector=connector) as session:
        yield session


@pytest.mark.sweep
async def test_clients_reach_the_leader_through_the_proxy(
    nodes: tuple[LocalNode, LocalNode], proxy: str, session: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, _ = nodes
    clients: Counter[str] = Counter()
    propose = leader.replica.propose
    monkeypatch.setattr(
        leader.replica,
        "propose",
        lambda command, client="", *_: clients.update([client]) or propose(command, client),
    )
    for number in range(4):  # by turns to the leader and to the follower
        async with session.post(f"{proxy}/v1/queues/jobs/messages", json={"body": number}) as answer:
            assert answer.status == 201
    assert clients == {"127.0.0.2": 4}
    for _ in range(2):
        async with session.ws_connect(f"{proxy}/v1/stream", protocols=("raftq.v1.json",)) as stream:
            await stream.send_json({"op": "enqueue", "id": 1, "queue": "jobs", "body": "more"})
            [item] = await stream.receive_json()
            assert item["answer"]["messages"][0]["id"]
    large = io.BytesIO(bytes(8 * 1024 * 1024 + 1))
    async with session.post(f"{proxy}/v1/queues/jobs/messages", data=large, expect100=True) as answer:
        assert answer.status == 413


async def test_queue_urls_lead_to_the_proxy(
    nodes: tuple[LocalNode, LocalNode], proxy: str, session: aiohttp.ClientSession
) -> None:
    for node in nodes:
        node.replica.machine = nodes[0].replica.machine
    for _ in nodes:
        form = {"Action": "CreateQueue", "QueueName": "jobs"}
        async with session.post(proxy, data=form) as answer:
            assert f"<QueueUrl>{proxy}/000000000000/jobs</QueueUrl>" in await answer.text()


@pytest.mark.extended
async def test_the_proxy_refuses_an_address_that_floods_it(proxy: str, session: aiohttp.ClientSession) -> None:
    statuses: Counter[int] = Counter()

    async def flood() -> None:
        while not statuses[503]:
            async with session.get(f"{proxy}/healthz") as answer:
                statuses[answer.status] += 1
                if answer.status == 503:
                    assert answer.headers["Retry-After"] == "1"

    async with asyncio.timeout(60):
        await asyncio.gather(*(flood() for _ in range(50)))
    assert statuses[200] >= BURST
    assert set(statuses) == {200, 503}


@pytest.mark.sweep
@pytest.mark.parametrize("method", ["GET", "POST", "PUT", "DELETE"])
@pytest.mark.parametrize("states", ["down down up", "dies up up", "down dies up", "down down down"])
@pytest.mark.parametrize("body", [b"", b"0123456789" * 10_000], ids=["empty", "large"])
async def test_the_proxy_fails_over_but_never_repeats_a_sent_write(authority, session, tmp_path, method, states, body):
    received = []

    async def respond(request):
        received.append((request.method, request.path_qs, await request.read()))
        return web.Response(status=201)

    async def die(request):
        response = await respond(request)
        request.transport.abort()
        return response

    async with RawTestServer(respond) as up, RawTestServer(die) as dies:
        with socket.socket() as down:
            down.bind(("127.0.0.1", 0))
            ports = {"up": up.port, "dies": dies.port, "down": down.getsockname()[1]}
            with documented_proxy([ports[state] for state in states.split()], authority, tmp_path) as url:
                async with session.request(method, f"{url}/v1/queues/a?b=c", data=body) as response:
                    await response.read()
    expected = {"down down up": (201, 1), "down down down": (502, 0)}
    assert (response.status, len(received)) == expected.get(states, (201, 2) if method == "GET" else (502, 1))
    assert set(received) <= {(method, "/v1/queues/a?b=c", body)}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "path"), [("GET", "/q/jobs"), ("POST", "/q/jobs/take"), ("POST", "/v1/queues/jobs/lease")]
)
async def test_workers_behind_a_cache_never_get_the_same_message(
    nodes: tuple[LocalNode, LocalNode], cache: str, method: str, path: str
) -> None:
    async with aiohttp.ClientSession() as first, aiohttp.ClientSession() as second:
        for body in (b"1", b"2"):
            async with first.post(f"{nodes[0].url}/q/jobs", data=body) as answer:
                assert answer.status == 201
        got = []
        for worker in (first, second):
            async with worker.request(method, cache + path) as answer:
                assert (answer.status, answer.headers["Cached"]) == (200, "MISS")
                got.append(await answer.read())
        assert got[0] != got[1]


async def test_counts_behind_a_cache_are_fresh(nodes: tuple[LocalNode, LocalNode], cache: str) -> None:
    async with aiohttp.ClientSession() as session:
        for count in (1, 2):
            async with session.post(f"{cache}/v1/queues/jobs/messages", json={"body": "x"}) as answer:
                assert answer.status == 201
            async with session.get(f"{cache}/v1/queues/jobs/stats") as answer:
                assert (await answer.json())["ready"] == count
