"""The audit log: a line for each admin operation and each refusal, and one line for a flood of refusals."""

import asyncio
import math
import time
from collections.abc import Iterator, MutableMapping
from typing import Any

import pytest
from structlog.testing import capture_logs

from raftq.api.http import token_format
from raftq.api.request import audit
from raftq.api.request.routing import Permission
from raftq.api.route_table import ROUTES
from tests.api.conftest import Client, Serve
from tests.api.request.auth_helpers import BODIES, ask, name_of, open_stream
from tests.api.streams.stream_handler_helpers import put
from tests.api.token_helpers import ALL, bearer, guarded, header, made
from tests.support.waiting import until

Lines = list[MutableMapping[str, Any]]


@pytest.fixture
async def client(serve: Serve) -> Client:
    return await guarded(serve)


@pytest.fixture
def lines() -> Iterator[Lines]:
    with capture_logs() as logs:
        yield logs


def told(lines: Lines, event: str = "operation") -> Lines:
    return [line for line in lines if line["event"] == event]


async def test_a_line_names_the_token_the_operation_and_its_status(client: Client, lines: Lines) -> None:
    mine = made(client, *ALL, namespace="team")
    await client("PUT", "/v1/queues/jobs", {}, headers=header(mine))
    await client("DELETE", "/v1/queues/none", headers=header(mine))
    await client("PUT", "/v1/topics/news/subscriptions/jobs", {}, headers=header(mine))
    [defined, removed, subscribed] = told(lines)
    assert defined == {
        "event": "operation",
        "log_level": "info",
        "token": mine.id,
        "token_name": "tests",
        "remote": "127.0.0.1",
        "method": "PUT",
        "route": "/v1/queues/{queue}",
        "namespace": "team",
        "resource": "jobs",
        "status": 201,
    }
    assert (removed["resource"], removed["status"]) == ("none", 404)
    assert (subscribed["resource"], subscribed["status"]) == ("news/jobs", 404)


async def test_the_line_of_a_new_token_has_its_rights_but_not_its_secret(client: Client, lines: Lines) -> None:
    grants = [{"scope": "consume", "names": "mails"}, {"scope": "admin", "names": "shop*"}]
    request = {"name": "mailer", "namespace": "team", "grants": grants, "expires_seconds": 60}
    token = (await client("POST", "/v1/tokens", request, headers=bearer(client, *ALL, namespace="*"))).json
    [line] = told(lines)
    rights = {"namespace": "team", "grants": ["consume:mails", "admin:shop*"], "expires_seconds": 60}
    assert (line["name"], line["changes"]) == ("mailer", {"id": token["id"], **rights})
    assert token["token"][-20:] not in repr(lines)


@pytest.mark.parametrize(
    ("path", "old", "new", "rest"),
    [
        ("/v1/topics/news", {"partitions": 2}, {"partitions": 4}, {}),
        ("/v1/queues/jobs", {"rate_limit": 5}, {"rate_limit": 50}, {"lease_seconds": 7}),
        ("/v1/queues/jobs", {"dead_letter_queue": "dead"}, {"dead_letter_queue": "failed"}, {}),
        (
            "/v1/schedules/daily",
            {"cron": "0 9 * * *"},
            {"cron": "0 8 * * *"},
            {"queue": "jobs", "message": {"body": 1}},
        ),
    ],
)
async def test_a_line_has_the_old_and_the_new_value_of_each_changed_setting(serve, lines, path, old, new, rest):
    client = await serve()
    for settings in old, new, new:
        assert (await client("PUT", path, settings | rest)).status < 300
    _, changed, unchanged = told(lines)
    assert (changed["previous"], changed["changes"]) == (old, new)
    assert not unchanged.keys() & {"previous", "changes"}


async def test_a_changed_value_cannot_put_a_secret_or_a_line_break_into_the_log(serve: Serve, lines: Lines) -> None:
    client, token = await serve(), token_format.new()
    await client("PUT", "/v1/queues/jobs", {"max_leased_per_group": 1})
    await client("POST", "/v1/queues/jobs/pause", {"group": f"{token_format.text(token)}\u2028x"})
    assert told(lines)[-1]["changes"] == {"group": f"rq_{token.id}_***\\u2028x"}


async def test_operations_are_logged_on_nodes_without_tokens(serve: Serve, lines: Lines) -> None:
    client = await serve()
    await client("PUT", "/v1/queues/jobs", {}, headers={"Raftq-Namespace": "team"})
    [line] = told(lines)
    assert (line["token"], line["token_name"], line["namespace"]) == ("-", "-", "team")


@pytest.mark.sweep
async def test_what_operators_do_is_logged_and_nothing_else(client: Client, lines: Lines) -> None:
    headers = bearer(client, *ALL, namespace="*")
    for route in ROUTES:
        before = len(told(lines))
        await ask(client, route, headers)
        logged = route.needs in (Permission.ADMIN, Permission.CLUSTER, Permission.BACKUP) or (
            route.activity is not None and not route.activity.is_routine
        )
        assert len(told(lines)) - before == logged, name_of(route)
    assert set(BODIES) <= {name_of(route) for route in ROUTES}


async def test_refused_requests_are_logged(client: Client, lines: Lines) -> None:
    lacks, unknown = made(client, "produce:other"), token_format.new()
    await client("POST", "/v1/queues/jobs/messages", {"body": 1}, headers=header(lacks))
    await client("GET", "/v1/queues/jobs", headers=header(unknown))
    await client("DELETE", "/v1/queues/jobs")
    forbidden, wrong, none = told(lines, "refused")
    assert (forbidden["token"], forbidden["token_name"], forbidden["status"]) == (lacks.id, "tests", 403)
    assert (wrong["token"], wrong["claims"], wrong["status"]) == ("-", unknown.id, 401)
    assert (none["token"], none["status"], "claims" in none) == ("-", 401, False)
    assert (none["method"], none["route"], none["resource"]) == ("DELETE", "/v1/queues/{queue}", "jobs")
    assert not told(lines)


async def test_refused_operations_of_a_stream_are_logged(client: Client, lines: Lines) -> None:
    mine = made(client, "produce:jobs")
    stream = await open_stream(client, header(mine))
    await stream.ask(put(1), put(2, queue="other"))
    await stream.socket.close()
    [line] = told(lines, "refused")
    assert (line["token"], line["method"], line["route"]) == (mine.id, "enqueue", "/v1/stream")
    assert (line["resource"], line["status"]) == ("other", 403)


async def test_the_node_that_a_client_reached_logs_its_request_once(serve: Serve, lines: Lines) -> None:
    follower, leader = await guarded(serve), await guarded(serve)
    follower.node.follow(leader.node.url, leader.node)
    mine = made(leader, *ALL)
    assert (await follower("PUT", "/v1/queues/jobs", {}, headers=header(mine))).status == 201
    assert (await follower("PUT", "/v1/queues/jobs", {}, headers=header(token_format.new()))).status == 401
    [line] = told(lines)
    assert (line["token"], line["remote"]) == (mine.id, "127.0.0.1")
    assert len(told(lines, "refused")) == 1


async def test_a_flood_of_refusals_shares_one_line(client: Client, lines: Lines) -> None:
    lacks = bearer(client, "produce:other")
    began = time.monotonic()
    for _ in range(50):
        await client("GET", "/v1/cluster")
    await client("GET", "/q/jobs", headers=lacks)
    refused = told(lines, "refused")
    seconds = 1 + math.ceil(time.monotonic() - began)
    assert len([line for line in refused if line["status"] == 401]) <= seconds * audit.LINES_PER_SECOND
    assert [line["status"] for line in refused].count(403) == 1, "one kind of refusal does not hide the other"
    client.node.api.shared.audit.close()
    joined = told(lines, "more refused")
    assert sum(line["requests"] for line in joined) + len(refused) == 51
    assert joined[0] == {
        "event": "more refused",
        "log_level": "info",
        "status": 401,
        "requests": joined[0]["requests"],
        "addresses": ["127.0.0.1"],
    }
    await client("GET", "/v1/cluster")
    assert len(told(lines, "refused")) == len(refused) + 1, "the next second begins anew"


async def test_the_shared_line_is_written_after_a_second(client: Client, lines: Lines) -> None:
    refused = client.node.api.shared.audit._refused[401]
    while not refused._suppressed:  # on a slow machine, the first refusals may take more than a second
        await client("GET", "/v1/cluster")
    async with asyncio.timeout(10):
        while not told(lines, "more refused"):
            await asyncio.sleep(0.01)
    assert sum(line["requests"] for line in told(lines, "more refused")) <= 1


async def test_a_name_cannot_forge_a_line(client: Client, lines: Lines) -> None:
    headers = bearer(client, *ALL)
    await client("DELETE", "/v1/queues/a%0Astatus=200%1B%5B2J%E2%80%AE" + "y" * 500, headers=headers)
    [line] = told(lines)
    assert line["status"] == 422
    assert line["resource"].startswith(r"a\nstatus=200\x1b[2J\u202e")
    assert len(line["resource"]) < 200


async def test_a_line_does_not_show_the_namespace_of_the_previous_request(client: Client, lines: Lines) -> None:
    await client("GET", "/v1/cluster", headers=bearer(client, *ALL, namespace="team"))
    await client("GET", "/v1/cluster")
    assert told(lines, "refused")[0]["namespace"] == "default"


async def test_an_operation_is_logged_even_if_its_connection_has_forgotten_the_peer(serve, lines, monkeypatch):
    """uvloop's TLS transport does that before it reports the lost connection."""
    client = await serve()
    client.replica.gate = asyncio.Event()
    request = asyncio.create_task(client("PUT", "/v1/queues/jobs", {}))
    await until(lambda: client.replica.withheld)
    [connection] = client.node.api.listener.open.all
    monkeypatch.setitem(connection.transport._extra, "peername", None)
    client.replica.gate.set()
    assert (await request).status == 201
    assert [line["remote"] for line in told(lines)] == ["127.0.0.1"]
