"""`Cache-Control`: caches never store an API response, and always revalidate their copy of a page."""

import re

import pytest

from raftq.api.interfaces import Limits
from raftq.api.route_table import ROUTES
from tests.api.conftest import Client, Connect, Serve
from tests.api.raw_http_client import GET

FORM = "application/x-www-form-urlencoded"
HTML = {"Accept": "text/html"}
NO_STORE = b"\r\nCache-Control: no-store\r\n"
FILES = {"/docs/{asset}": "/docs/swagger-ui.css", "/dashboard/{asset}": "/dashboard/live_state.js"}


@pytest.mark.sweep
async def test_no_response_of_any_route_is_stored(client: Client) -> None:
    await client.enqueue("x")
    stored = []
    for route in ROUTES:
        if 304 in route.responses:
            continue
        for path in (re.sub(r"\{\w+\}", "jobs", route.pattern), re.sub(r"\{\w+\}", "%20", route.pattern)):
            reply = await client(route.method, path, {"wait": False} if path.endswith("/forget") else None)
            if reply.headers.getall("Cache-Control", []) != ["no-store"]:
                stored.append((route.method, path, reply.status))
    assert not stored


@pytest.mark.sweep
async def test_pages_and_their_files_are_sent_again_only_when_they_changed(client: Client) -> None:
    paths = [FILES.get(route.pattern, route.pattern) for route in ROUTES if 304 in route.responses]
    assert len(paths) == 6
    for path in paths:
        first = await client("GET", path, headers=HTML)
        assert (first.status, first.headers.getall("Cache-Control")) == (200, ["no-cache"]), path
        for tag in (first.headers["ETag"], f'"other", W/{first.headers["ETag"]}'):
            again = await client("GET", path, headers=HTML | {"If-None-Match": tag})
            assert (again.status, again.data, again.headers["ETag"]) == (304, b"", first.headers["ETag"]), path
            assert "Content-Length" not in again.headers
        assert (await client("GET", path, headers=HTML | {"If-None-Match": '"other"'})).data == first.data, path


async def test_redirects_and_answers_to_aws_clients_are_not_stored(serve: Serve) -> None:
    follower, leader = await serve(), await serve()
    for action in ("ListQueues", "ListTopics", "None"):
        reply = await leader("POST", "/", data=f"Action={action}".encode(), headers={"Content-Type": FORM})
        assert (reply.headers["Content-Type"], reply.headers["Cache-Control"]) == ("text/xml", "no-store")
    follower.node.follow(leader.node.url, leader.node)
    reply = await follower("GET", "/v1/queues")
    assert (reply.status, reply.headers["Cache-Control"]) == (307, "no-store")


async def test_handshakes_of_streams_are_not_stored(client: Client) -> None:
    for path in ("/v1/stream", "/v1/events"):
        async with client.session.ws_connect(client.node.url + path) as socket:
            assert socket._response.headers["Cache-Control"] == "no-store"


@pytest.mark.parametrize("data", [b"GET /a b HTTP/1.1\r\n\r\n", b"GET /" + b"a" * 3_000, GET.replace(b"1.1", b"1.2")])
async def test_refusals_of_what_is_no_request_are_not_stored(serve: Serve, connect: Connect, data: bytes) -> None:
    client = await serve(Limits(head_bytes=1_000))
    answered = await (await connect(client)).ask(data)
    assert answered.status in (400, 431)
    assert answered.head.count(NO_STORE) == 1


async def test_refusals_of_connections_are_not_stored(serve: Serve, connect: Connect) -> None:
    client = await serve(Limits(connections_per_client=1))
    assert (await (await connect(client)).ask(GET)).status == 200
    turned_away = await (await connect(client)).answer()
    assert turned_away.status == 503
    assert turned_away.head.count(NO_STORE) == 1


@pytest.mark.plants_defects
async def test_defects_are_not_stored(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the dispatcher itself fails, aiohttp generates the response."""
    monkeypatch.setattr(client.node.api.shared.audit, "record", None)
    async with client.session.put(f"{client.node.url}/v1/queues/jobs", json={}, expect100=True) as answer:
        assert (answer.status, answer.headers["Cache-Control"]) == (500, "no-store")
