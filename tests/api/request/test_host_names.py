"""A node without tokens on loopback serves no public host name, which a web page could have pointed at it."""

import socket

import aiohttp
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.api.request import host_names
from tests.api.conftest import Client, Connect, Serve
from tests.api.fake_node import LocalNode
from tests.api.token_helpers import ALL, bearer, guarded

FOREIGN = {"Host": "page.example.org:7701"}
LABELS = st.lists(st.sampled_from(["localhost", "local", "internal", "test", "127", "0", "a-b", "Page"]), min_size=1)
ENDINGS = st.sampled_from(["", ".", ":", ":80", ".:7701"])


@pytest.mark.sweep
@pytest.mark.parametrize(
    "host",
    [
        *("localhost:9000", "LOCALHOST.", "queue.localhost", "mac.local:7701", "host.docker.internal", "queue.test"),
        *("localhost.localdomain", "nas.home.arpa"),
        *("127.0.0.1", "127.1:7701", "192.168.1.5:7701", "[::1]", "[::ffff:127.0.0.1]:7701", "sqs:7701"),
    ],
)
async def test_addresses_and_local_names_are_served(client: Client, host: str) -> None:
    assert (await client("GET", "/v1/queues", headers={"Host": host})).status == 200


async def test_the_names_in_api_url_are_served(client: Client) -> None:
    client.node.api_url = "http://127.0.0.1:7701,https://Queue.example.org:8443/raftq"
    for host, status in ("queue.example.org", 200), ("QUEUE.example.org.:1", 200), ("a.queue.example.org", 403):
        assert (await client("GET", "/v1/queues", headers={"Host": host})).status == status, host


async def test_a_node_with_tokens_serves_any_name(serve: Serve) -> None:
    client = await guarded(serve)
    assert (await client("GET", "/v1/queues", headers=FOREIGN | bearer(client, *ALL))).status == 200


async def test_a_node_on_all_addresses_serves_any_name() -> None:
    node = LocalNode()
    bound = socket.socket()
    bound.bind(("0.0.0.0", 0))  # noqa: S104 - as in a container
    await node.api.start(bound)
    node.url = f"http://127.0.0.1:{bound.getsockname()[1]}"
    async with aiohttp.ClientSession() as session:
        reply = await Client(node, session)("GET", "/v1/queues", headers=FOREIGN)
    await node.api.stop()
    assert reply.status == 200


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("line", "headers"),
    [
        ("GET /v1/queues/jobs/messages", ""),
        ("POST /v1/queues/jobs/purge", "Origin: http://page.example.org\r\n"),
        ("POST /q/jobs/take", "Expect: 100-continue\r\n"),  # the fast parser leaves this to aiohttp
        ("GET /", "Accept: text/html\r\n"),
        ("GET /v1/events", ""),
        ("GET /v1/stream", "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"),
        ("GET /000000000000/jobs?Action=ReceiveMessage", ""),
        ("POST /", "X-Amz-Target: AmazonSQS.ListQueues\r\n"),
        ("POST /?Action=ListTopics", ""),
    ],
)
async def test_a_public_name_is_refused(client: Client, connect: Connect, line: str, headers: str) -> None:
    await client.enqueue("card 4111")
    for _ in range(2):  # the second request finds a cached plan
        raw = await connect(client)
        response = await raw.ask(f"{line} HTTP/1.1\r\nHost: page.example.org\r\n{headers}\r\n".encode())
        assert response.status == (400 if "X-Amz-Target" in headers else 403)  # AWS's JSON protocol has no 403
        assert b"api_url" in response.body
    assert client.replica.stale().ready("default/jobs") == 1


async def test_an_aws_client_gets_the_refusal_in_its_own_format(client: Client) -> None:
    async with client.session.post(f"{client.node.url}/?Action=ListQueues", headers=FOREIGN) as response:
        assert "<Code>AccessDenied" in await response.text()


@pytest.mark.sweep
@given(LABELS, st.sampled_from(["org", "COM", "localhosts", "xn--p1ai"]), ENDINGS)
def test_only_the_last_label_makes_a_name_local(labels: list[str], domain: str, ending: str) -> None:
    name = ".".join([*labels, domain])
    assert host_names.public_name(name + ending) == name.lower()
    assert host_names.public_name(f"{name}.localhost{ending}") is None
