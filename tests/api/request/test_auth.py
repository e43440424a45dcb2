"""The grants that every route, operation, stream and event needs."""

import asyncio
from typing import Any

import aiohttp
import msgspec
import pytest

from raftq.api.http import token_format
from raftq.api.request import open_websockets
from raftq.api.request.routing import Permission, Route
from raftq.api.route_table import ROUTES
from raftq.queues import commands
from raftq.replication.replica import NotLeader
from tests.api.conftest import Client, Reply, Serve
from tests.api.fake_node import LocalBackup
from tests.api.request.auth_helpers import ask, name_of, open_stream
from tests.api.streams.stream_handler_helpers import put, settle, take
from tests.api.token_helpers import ALL, bearer, guarded, header, made
from tests.support.waiting import until

pytestmark = pytest.mark.sweep

each_route = pytest.mark.parametrize("route", ROUTES, ids=lambda route: f"{route.method} {route.pattern}")

#: Grants that a route needs in addition to the permission in the route table.
BESIDE = {
    "PUT /v1/topics/{topic}/subscriptions/{queue}": ["produce:jobs"],
    "PUT /v1/schedules/{schedule}": ["produce:jobs"],
    "POST /v1/transactions": ["produce:jobs"],
    "GET /v1/queues/{queue}/archive/messages": ["read:jobs"],
    "GET /v1/queues/{queue}/archive/purges": ["read:jobs"],
    "POST /v1/queues/{queue}/archive/replay": ["read:jobs", "produce:jobs"],
    "POST /v1/queues/{queue}/archive/undo": ["read:jobs", "produce:jobs"],
    "POST /v1/queues/{queue}/copies": ["produce:jobs"],
    "POST /v1/queues/{queue}/restores": ["admin:jobs"],
    "POST /v1/queues/{queue}/move": ["admin:target", "produce:target"],
}
#: Permission -> (grants that are sufficient, their namespace), for the name `jobs`.
ENOUGH: dict[Permission, tuple[tuple[str, ...], str]] = {
    Permission.TOKEN: (("consume:other",), "default"),
    Permission.PRODUCE: (("produce:jobs",), "default"),
    Permission.CONSUME: (("consume:jobs",), "default"),
    Permission.READ: (("read:jobs",), "default"),
    Permission.ADMIN: (("admin:jobs",), "default"),
    Permission.CANCEL_MESSAGE: (("consume:jobs",), "default"),
    Permission.CANCEL_BATCH: (("admin:jobs",), "default"),
    Permission.RESCHEDULE: (("admin:jobs",), "default"),
    Permission.ANY: (("read:jobs",), "default"),
    Permission.LISTED: (("produce:*",), "default"),
    Permission.HEALTH: (("produce:*",), "default"),
    Permission.SUMS: (("read:*",), "*"),
    Permission.BACKUP: (("backup:*",), "*"),
    Permission.CLUSTER: (("admin:*",), "*"),
    Permission.EACH: (("produce:other",), "default"),
}
#: Permission -> grants that are not sufficient.
LACKING: dict[Permission, list[tuple[tuple[str, ...], str]]] = {
    Permission.PRODUCE: [
        (("consume:jobs", "read:*", "admin:jobs"), "default"),
        (("produce:job", "produce:jobs2*"), "default"),
    ],
    Permission.CONSUME: [
        (("produce:jobs", "read:*", "admin:jobs"), "default"),
        (("consume:job", "consume:jobs.*"), "default"),
    ],
    Permission.READ: [(("produce:jobs", "admin:jobs"), "default"), (("read:job", "consume:jobs.*"), "default")],
    Permission.ADMIN: [(("produce:jobs", "consume:jobs", "read:*"), "default"), (("admin:JOBS",), "default")],
    Permission.CANCEL_MESSAGE: [(("produce:jobs", "read:*", "admin:jobs"), "default")],
    Permission.CANCEL_BATCH: [(("produce:jobs", "read:*", "consume:jobs"), "default")],
    Permission.RESCHEDULE: [(("consume:jobs", "read:*", "produce:other"), "default")],
    Permission.ANY: [(("produce:other", "consume:job", "admin:j"), "default")],
    Permission.LISTED: [(("produce:jobs", "consume:j*"), "default")],
    Permission.HEALTH: [(("produce:jobs", "consume:j*"), "default")],
    Permission.SUMS: [(("consume:*", "admin:*"), "default"), (("consume:jobs*",), "*")],
    Permission.BACKUP: [((*ALL, "backup:*"), "default"), (("admin:a*", "backup:a*", "consume:*"), "*")],
    Permission.CLUSTER: [(("backup:*",), "*"), (ALL, "default"), (("admin:a*", "produce:*", "consume:*"), "*")],
}


@pytest.fixture
async def client(serve: Serve) -> Client:
    return await guarded(serve)


def kind(reply: Reply) -> str:
    if not reply.headers.get("Content-Type", "").startswith("application/problem"):
        return ""
    return str(reply.json["type"]).rpartition("/")[2] if reply.data else "?"


def other_text(given: dict[str, str]) -> dict[str, str]:
    """Return the headers of a token with the same id and another secret."""
    parsed = token_format.parse(given["Authorization"].partition(" ")[2])
    assert parsed is not None
    return header(token_format.Token(parsed.id, token_format.new().secret))


@each_route
async def test_each_route_refuses_a_request_without_a_valid_token(client: Client, route: Route) -> None:
    good = bearer(client, *ALL, namespace="*")
    expired = bearer(client, *ALL, namespace="*", expires_ms=client.replica.clock_ms + 1)
    revoked = made(client, *ALL, namespace="*")
    client.replica.apply(commands.RevokeToken(revoked.id))
    client.replica.clock_ms += 2
    text = good["Authorization"].partition(" ")[2]
    before = client.replica.index
    for headers in (
        {},
        {"Authorization": ""},
        {"Authorization": "Bearer"},
        {"Authorization": text},
        {"Authorization": f"Basic {text}"},
        {"Authorization": f"Bearer {text}x"},
        {"Authorization": f"Bearer {text[:-1]}"},
        {"Authorization": f"Bearer {text}, Bearer {text}"},
        {"Cookie": f"Authorization=Bearer {text}", "X-Authorization": f"Bearer {text}"},
        header(token_format.new()),
        other_text(good),
        expired,
        header(revoked),
    ):
        reply = await ask(client, route, headers)
        if route.needs is Permission.NOTHING:
            assert reply.status in (200, 303), headers
            continue
        assert reply.status == 401, headers
        assert reply.headers["WWW-Authenticate"] == "Bearer"
        assert text not in reply.data.decode()
        assert route.method == "HEAD" or (reply.json["applied"], kind(reply)) == ("no", "unauthorized")
    assert client.replica.index == before, "nothing was done"


@each_route
async def test_each_route_refuses_a_token_without_the_right_grant(client: Client, route: Route) -> None:
    if route.needs is Permission.NOTHING:
        return
    grants, namespace = ENOUGH[route.needs]
    lacking = [bearer(client, *lacks, namespace=of) for lacks, of in LACKING.get(route.needs, [])]
    lacking.append(bearer(client, *ALL) | {"Raftq-Namespace": "other"})
    if route.needs not in (Permission.TOKEN, Permission.EACH):
        lacking.append(bearer(client, "consume:other"))
    if namespace != "*":
        of_another = bearer(client, *ALL, namespace="other")
        lacking.append(of_another | {"Raftq-Namespace": "default"})
    if beside := BESIDE.get(name_of(route)):
        lacking.append(bearer(client, *grants))
        if route.needs is not Permission.EACH:
            lacking.append(bearer(client, *beside))
    before = client.replica.index
    for headers in lacking:
        reply = await ask(client, route, headers)
        assert reply.status == 403, headers
        assert "WWW-Authenticate" not in reply.headers
        if route.method != "HEAD":
            assert (reply.json["applied"], kind(reply)) == ("no", "forbidden")
            assert reply.json["detail"].startswith("This token lacks ")
    assert client.replica.index == before, "nothing was done"


@each_route
async def test_each_route_accepts_a_token_with_just_the_right_grant(client: Client, route: Route) -> None:
    grants, namespace = ENOUGH.get(route.needs, ((), ""))
    grants += tuple(BESIDE.get(name_of(route), ()))
    tokens = [{}] if route.needs is Permission.NOTHING else [bearer(client, *grants, namespace=namespace)]
    if namespace == "default":
        tokens.append(tokens[0] | {"Raftq-Namespace": "default"})
        tokens.append(bearer(client, *grants, namespace="*"))
        tokens.append(bearer(client, *grants, namespace="other"))
    for headers in tokens:
        reply = await ask(client, route, headers)
        assert reply.status not in (401, 403, 500), reply


async def test_before_the_first_token_clients_are_told_to_retry(client: Client) -> None:
    """The nodes are still starting, and the token may be valid."""
    first = header(token_format.new())
    for path in ("/v1/queues", "/v1/cluster", "/v1/tokens"):
        reply = await client("GET", path, headers=first)
        assert (reply.status, kind(reply), reply.headers["Retry-After"]) == (503, "not-formed", "1")
        assert (await client("GET", path)).status == 401, "without a token"
    client.replica.apply(commands.RevokeToken(made(client, *ALL).id))
    assert (await client("GET", "/v1/queues", headers=first)).status == 401


async def test_a_node_that_waits_to_be_added_says_that_it_has_not_formed(client: Client, monkeypatch) -> None:
    def without_leader():
        raise NotLeader(None)

    monkeypatch.setattr(client.replica, "read", without_leader)
    assert kind(await client("GET", "/v1/cluster", headers=header(token_format.new()))) == "not-formed"


async def test_after_a_restore_the_holder_of_the_new_first_token_is_told_to_retry(client: Client) -> None:
    made(client, *ALL)
    first = token_format.new()
    expected = first.id, token_format.digest(first.secret)
    client.node.api.shared.is_first_token_pending = lambda *token: token == expected
    for path in ("/v1/queues", "/v1/cluster"):
        assert kind(await client("GET", path, headers=header(first))) == "not-formed"
        assert (await client("GET", path, headers=header(token_format.new()))).status == 401


async def test_the_authorization_scheme_ignores_case_and_blanks(client: Client) -> None:
    text = bearer(client, "produce:jobs")["Authorization"].partition(" ")[2]
    for given in (f"bearer {text}", f"BEARER {text}", f"Bearer   {text}", f"Bearer {text} "):
        assert (await client("GET", "/v1/cluster", headers={"Authorization": given})).status == 200


async def test_a_node_without_tokens_ignores_the_authorization_header(serve: Serve) -> None:
    client = await serve()
    for headers in ({}, header(token_format.new()), {"Authorization": "Basic x"}):
        assert (await client("GET", "/v1/stats", headers=headers)).status == 200


@pytest.mark.parametrize("path", ["/v1/queues", "/v1/topics", "/v1/schedules", "/healthz", "/metrics/detailed"])
async def test_a_list_needs_a_grant_on_every_name_with_its_prefix(client: Client, path: str) -> None:
    headers = bearer(client, "consume:mail.*", "admin:mailing")
    for prefix, status in (("mail.", 200), ("mail.out", 200), ("mail", 403), ("mailing", 403), ("", 403), ("x", 403)):
        assert (await client("GET", f"{path}?prefix={prefix}", headers=headers)).status == status, prefix


async def test_a_scrape_of_one_queue_needs_a_grant_on_it(client: Client) -> None:
    headers = bearer(client, "consume:jobs")
    assert (await client("GET", "/metrics/detailed?queue=jobs", headers=headers)).status == 200
    for query in ("queue=other", "queue=other&prefix=jobs", "prefix=jobs"):
        assert (await client("GET", f"/metrics/detailed?{query}", headers=headers)).status == 403


async def test_a_problem_names_the_missing_grant(client: Client) -> None:
    reply = await client("GET", "/q/jobs", headers=bearer(client, "produce:jobs", namespace="team"))
    assert reply.json["detail"] == "This token lacks consume on jobs in the namespace team. Use one that has it."


# Namespaces


async def test_a_token_of_one_namespace_selects_it(client: Client) -> None:
    ours, every = bearer(client, *ALL, namespace="team"), bearer(client, *ALL, namespace="*")
    await client("POST", "/v1/queues/jobs/messages", {"body": "ours"}, headers=ours)
    await client("POST", "/v1/queues/jobs/messages", {"body": "default"}, headers=every)
    for headers, body in (
        (ours, "ours"),
        (ours | {"Raftq-Namespace": "team"}, "ours"),
        (every, "default"),
        (every | {"Raftq-Namespace": "team"}, "ours"),
    ):
        found = await client("GET", "/v1/queues/jobs/messages", headers=headers)
        assert [one["body"] for one in found.json["messages"]] == [body]
    for namespace in ("default", "teams", "*"):
        reply = await client("GET", "/v1/queues/jobs", headers=ours | {"Raftq-Namespace": namespace})
        assert reply.status == (422 if namespace == "*" else 403)


async def test_the_next_request_of_a_connection_does_not_inherit_the_namespace(client: Client) -> None:
    await client("PUT", "/v1/queues/theirs", headers=bearer(client, *ALL, namespace="team"))
    every = bearer(client, *ALL, namespace="*")
    assert (await client("GET", "/v1/queues/theirs", headers=every)).status == 404


# Names in bodies


async def test_a_dead_letter_queue_needs_produce_on_it(client: Client) -> None:
    lacks, has = bearer(client, "admin:*", "consume:dead"), bearer(client, "admin:jobs", "produce:dead")
    for method in ("PUT", "PATCH"):
        await client("PUT", "/v1/queues/jobs", {}, headers=lacks)
        given = {"dead_letter_queue": "dead"}
        reply = await client(method, "/v1/queues/jobs", given, headers=lacks)
        assert (reply.status, kind(reply)) == (403, "forbidden")
        assert "produce on dead" in reply.json["detail"]
        assert (await client(method, "/v1/queues/jobs", given, headers=has)).status == 200
    assert (await client("PATCH", "/v1/queues/jobs", {"lease_seconds": 5}, headers=lacks)).status == 200
    assert (await client("PATCH", "/v1/queues/jobs", {"dead_letter_queue": None}, headers=lacks)).status == 200


async def test_the_target_of_a_redrive_needs_produce_on_it(client: Client) -> None:
    client.replica.apply(commands.DefineQueue("default/dead", commands.QueueSettings()))
    client.replica.apply(commands.DefineQueue("default/jobs", commands.QueueSettings()))
    lacks, has = bearer(client, "admin:*", "consume:*"), bearer(client, "admin:dead", "produce:jobs")
    assert (await client("POST", "/v1/queues/dead/redrive", {"to": "jobs"}, headers=lacks)).status == 403
    assert (await client("POST", "/v1/queues/dead/redrive", {}, headers=lacks)).status == 202
    client.replica.later(60)
    assert (await client("POST", "/v1/queues/dead/redrive", {"to": "jobs"}, headers=has)).status == 202


async def test_a_move_needs_admin_on_both_queues_and_produce_on_the_target(client: Client) -> None:
    client.replica.apply(commands.DefineQueue("default/jobs", commands.QueueSettings()))
    needed = {"admin:jobs", "admin:new", "produce:new"}
    for lacking in [*sorted(needed), ""]:
        headers = bearer(client, *sorted(needed - {lacking}))
        response = await client("POST", "/v1/queues/jobs/move", {"to": "new"}, headers=headers)
        assert response.status == (403 if lacking else 200), lacking


async def test_subscribing_needs_produce_on_the_queue_and_publishing_does_not(client: Client) -> None:
    client.replica.apply(commands.DefineTopic("default/news"))
    path = "/v1/topics/news/subscriptions/victim"
    assert (await client("PUT", path, {}, headers=bearer(client, "admin:*", "consume:*"))).status == 403
    assert (await client("PUT", path, {}, headers=bearer(client, "produce:victim", "admin:victim"))).status == 403
    assert (await client("PUT", path, {}, headers=bearer(client, "admin:news", "produce:victim"))).status == 201
    publisher = bearer(client, "produce:news")
    reply = await client("POST", "/v1/topics/news/messages", {"body": 1}, headers=publisher)
    assert reply.json["messages"][0]["queues"] == 1
    assert (await client("POST", "/v1/queues/victim/messages", {"body": 1}, headers=publisher)).status == 403


@pytest.mark.parametrize("target", ["queue", "topic"])
async def test_a_schedule_needs_produce_on_its_target(client: Client, target: str) -> None:
    client.replica.apply(commands.DefineTopic("default/there"))
    given = {"interval_seconds": 5, "message": {"body": 1}, target: "there"}
    for grants, status in ((("admin:*", "consume:*"), 403), (("admin:daily", "produce:there"), 201)):
        assert (await client("PUT", "/v1/schedules/daily", given, headers=bearer(client, *grants))).status == status


async def test_an_enqueue_creates_its_queue_without_admin(client: Client) -> None:
    headers = bearer(client, "produce:jobs")
    assert (await client("POST", "/v1/queues/jobs/messages", {"body": 1}, headers=headers)).status == 201
    assert (await client("PUT", "/v1/queues/jobs", {}, headers=headers)).status == 403


async def test_each_operation_of_a_transaction_needs_its_own_grant(client: Client) -> None:
    headers = bearer(client, "produce:out", "consume:in")
    every = bearer(client, *ALL)
    await client("POST", "/v1/queues/in/messages", {"messages": [{"body": 1}, {"body": 2}]}, headers=every)
    leased = (await client("POST", "/v1/queues/in/lease", {"max": 2}, headers=headers)).json["messages"]
    one, other = ([message["receipt"]] for message in leased)
    put_out = {"enqueue": {"queue": "out", "messages": [{"body": 1}]}}
    for operations in (
        [put_out, {"enqueue": {"queue": "in", "messages": [{"body": 1}]}}],
        [{"ack": {"queue": "out", "receipts": one}}],
        [{"ack": {"queue": "in", "receipts": one}}, {"reject": {"queue": "other", "receipts": other}}],
    ):
        reply = await client("POST", "/v1/transactions", {"operations": operations}, headers=headers)
        assert (reply.status, kind(reply)) == (403, "forbidden")
    good = [put_out, {"ack": {"queue": "in", "receipts": one}}, {"nack": {"queue": "in", "receipts": other}}]
    assert (await client("POST", "/v1/transactions", {"operations": good}, headers=headers)).status == 200


async def test_a_request_id_of_a_transaction_belongs_to_its_queues(client: Client) -> None:
    """Otherwise a client that guesses the id could block another client's transaction, or read its response."""
    mine, theirs = bearer(client, "produce:mine"), bearer(client, "produce:theirs")

    async def transact(queue: str, headers: dict[str, str]) -> Reply:
        operation = {"enqueue": {"queue": queue, "messages": [{"body": 1}]}}
        given = {"operations": [operation], "request_id": "r"}
        return await client("POST", "/v1/transactions", given, headers=headers)

    first, other = await transact("mine", mine), await transact("theirs", theirs)
    assert first.json["operations"] != other.json["operations"]
    assert (await client("GET", "/v1/queues/theirs/stats", headers=theirs)).json["ready"] == 1
    assert (await transact("mine", mine)).json["operations"] == first.json["operations"]
    assert (await client("GET", "/v1/queues/mine/stats", headers=mine)).json["ready"] == 1


async def test_a_receipt_or_id_of_another_queue_does_nothing(client: Client) -> None:
    every, mine = bearer(client, *ALL), bearer(client, "consume:mine", "admin:mine", "produce:mine")
    for queue in ("mine", "theirs"):
        await client("POST", f"/v1/queues/{queue}/messages", {"messages": [{"body": queue}] * 2}, headers=every)
    leased = (await client("POST", "/v1/queues/theirs/lease", {}, headers=every)).json["messages"][0]
    receipt = {"receipts": [leased["receipt"]]}
    for verb in ("ack", "nack", "release", "reject", "extend"):
        reply = await client("POST", f"/v1/queues/mine/{verb}", receipt, headers=mine)
        assert reply.json["results"][0]["status"] == "gone", verb
    assert (await client("POST", f"/q/mine/ack/{leased['receipt']}", headers=mine)).status == 410
    operations = {"operations": [{"ack": {"queue": "mine"} | receipt}]}
    assert (await client("POST", "/v1/transactions", operations, headers=mine)).status == 409
    page = (await client("GET", "/v1/queues/theirs/messages", headers=every)).json["messages"]
    for method in ("GET", "DELETE"):
        assert (await client(method, f"/v1/queues/mine/messages/{page[0]['id']}", headers=mine)).status == 404
    assert (await client("POST", "/v1/queues/theirs/ack", receipt, headers=every)).json["results"][0][
        "status"
    ] == "done"


async def test_a_grant_on_a_name_covers_its_partitions(client: Client) -> None:
    every = bearer(client, *ALL)
    whole, part = bearer(client, "consume:jobs", "produce:jobs"), bearer(client, "consume:jobs.1", "produce:jobs.1")
    message = {"body": 1}
    await client("POST", "/v1/queues/jobs.0/messages", message, headers=every)
    assert (await client("POST", "/v1/queues/jobs.0/messages", message, headers=whole)).status == 403, "a plain queue"
    await client("DELETE", "/v1/queues/jobs.0", headers=every)
    await client("PUT", "/v1/queues/jobs", {"partitions": 2}, headers=every)
    for name, status in (("jobs", 201), ("jobs.0", 201), ("jobs.1", 201), ("jobs.2", 403), ("jobs.01", 403)):
        reply = await client("POST", f"/v1/queues/{name}/messages", message, headers=whole)
        assert reply.status == status, name
    for name, status in (("jobs", 403), ("jobs.0", 403), ("jobs.1", 200)):
        assert (await client("POST", f"/v1/queues/{name}/lease", {}, headers=part)).status == status, name


# Tokens that expire or are revoked


async def test_a_token_is_valid_until_it_expires(client: Client) -> None:
    headers = bearer(client, "produce:jobs", expires_ms=client.replica.clock_ms + 1000)
    assert (await client("GET", "/v1/cluster", headers=headers)).status == 200
    client.replica.clock_ms += 1000
    reply = await client("GET", "/v1/cluster", headers=headers)
    assert (reply.status, "expired" in reply.json["detail"]) == (401, True)


async def test_a_long_poll_gets_nothing_once_its_token_is_revoked(client: Client) -> None:
    client.replica.apply(commands.DefineQueue("default/jobs", commands.QueueSettings()))
    mine = made(client, "consume:jobs")
    polls = [
        asyncio.ensure_future(client("POST", "/v1/queues/jobs/lease", {"wait_seconds": 30}, headers=header(mine))),
        asyncio.ensure_future(client("GET", "/q/jobs?wait=30", headers=header(mine))),
    ]
    await until(lambda: client.node.api.shared.waiters.waiting() == 2)
    client.replica.apply(commands.RevokeToken(mine.id))
    every = bearer(client, *ALL)
    await client("POST", "/v1/queues/jobs/messages", {"messages": [{"body": 1}, {"body": 2}]}, headers=every)
    for poll in polls:
        assert (await poll).status == 401
    assert (await client("GET", "/v1/queues/jobs/stats", headers=every)).json["ready"] == 2


@pytest.mark.parametrize("is_revoked", [True, False])
async def test_a_long_poll_that_an_enqueue_wakes_early_needs_a_valid_token(client: Client, is_revoked: bool) -> None:
    client.replica.apply(commands.DefineQueue("default/jobs", commands.QueueSettings()))
    mine = made(client, "consume:jobs", expires_ms=client.replica.clock_ms + 1000)
    polls = []
    for headers in (header(mine), every := bearer(client, *ALL)):
        request = {"wait_seconds": 30, "request_id": f"r{len(polls)}"}
        polls.append(asyncio.ensure_future(client("POST", "/v1/queues/jobs/lease", request, headers=headers)))
        await until(lambda: client.node.api.shared.waiters.waiting() == len(polls))
    if is_revoked:
        client.replica.apply(commands.RevokeToken(mine.id))
    else:
        client.replica.clock_ms += 1000
    await client("POST", "/v1/queues/jobs/messages", {"body": 1}, headers=every)
    assert (await polls[0]).status == 401
    assert [message["body"] for message in (await polls[1]).json["messages"]] == [1]


async def test_a_token_that_is_revoked_while_its_poll_waits_for_a_turn_gets_no_message(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.replica.apply(commands.DefineQueue("default/jobs", commands.QueueSettings()))
    mine, every, shared = made(client, "consume:jobs"), bearer(client, *ALL), client.node.api.shared
    poll = asyncio.ensure_future(client("POST", "/v1/queues/jobs/lease", {"wait_seconds": 30}, headers=header(mine)))
    await until(shared.waiters.waiting)
    read = client.replica.read

    async def revoke_during_turn() -> None:
        client.replica.apply(commands.RevokeToken(mine.id))

    def read_before_turn() -> asyncio.Future[Any]:
        monkeypatch.setattr(shared.throttle, "wait_turn", revoke_during_turn)
        return read()

    monkeypatch.setattr(client.replica, "read", read_before_turn)
    await client("POST", "/v1/queues/jobs/messages", {"body": 1}, headers=every)
    assert (await poll).status == 401


async def test_a_token_that_expires_during_a_long_poll_is_called_expired(client: Client) -> None:
    client.replica.apply(commands.DefineQueue("default/jobs", commands.QueueSettings()))
    headers = bearer(client, "consume:jobs", expires_ms=client.replica.clock_ms + 1000)
    poll = asyncio.ensure_future(client("POST", "/v1/queues/jobs/lease", {"wait_seconds": 30}, headers=headers))
    await until(lambda: client.node.api.shared.waiters.waiting() == 1)
    client.replica.clock_ms += 1000
    await client("POST", "/v1/queues/jobs/messages", {"body": 1}, headers=bearer(client, *ALL))
    assert (await poll).json["detail"] == "This token has expired: use another."


# Streams and events


@pytest.mark.parametrize("path", ["/v1/stream", "/v1/events"])
async def test_the_handshake_needs_a_token(client: Client, path: str) -> None:
    for headers, status in (
        ({}, 401),
        (header(token_format.new()), 401),
        (bearer(client, *ALL) | {"Raftq-Namespace": "other"}, 403),
    ):
        with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
            await client.session.ws_connect(client.node.url + path, headers=headers)
        assert refused.value.status == status


async def test_each_operation_of_a_stream_needs_its_own_grant(client: Client) -> None:
    stream = await open_stream(client, bearer(client, "produce:jobs", "consume:done"))
    answers = await stream.ask(
        put(1),
        put(2, queue="other"),
        put(3, queue="other"),
        take(),
        take(queue="done"),
        settle("ack", {"receipt": "1.1.0"}),
        settle("extend", {"receipt": "1.1.0"}, request_id="r"),
        {"op": "subscribe", "queue": "jobs", "credit": 1},
        put(4, queue="a/b"),
        put(5),
    )
    kinds = [answer.get("type", "").rpartition("/")[2] for answer in answers]
    refused = "forbidden"
    assert kinds == ["", refused, refused, refused, "unknown-queue", refused, refused, refused, refused, ""]
    assert answers[1]["applied"] == "no"
    assert answers[1]["detail"] == "This token lacks produce on other in the namespace default. Use one that has it."
    assert client.node.api.shared.counters.forbidden == 7
    scrape = (await client("GET", "/metrics", headers=bearer(client, "produce:x"))).data
    assert b"raftq_stream_forbidden_total 7.0" in scrape
    await stream.socket.close()


@pytest.mark.parametrize("prefer", [{}, {"Prefer": "raftq-stream"}])
async def test_a_backup_ends_when_its_token_is_revoked(
    client: Client, monkeypatch: pytest.MonkeyPatch, prefer: dict[str, str]
) -> None:
    mine, read = made(client, "admin:*", namespace="*"), LocalBackup.read
    client.node.backup_body = bytes(100_000) + b"last"

    async def revoke_before_last_chunk(backup: LocalBackup) -> bytes:
        if (chunk := await read(backup)) == b"last":
            client.replica.apply(commands.RevokeToken(mine.id))
        return chunk

    bearer(client, *ALL, namespace="*")  # the last cluster token cannot be revoked
    monkeypatch.setattr(LocalBackup, "read", revoke_before_last_chunk)
    with pytest.raises(aiohttp.ClientPayloadError):
        await client("GET", "/v1/cluster/snapshot", headers=header(mine) | prefer)


async def test_a_stream_ends_when_its_token_is_revoked_or_expires(client: Client) -> None:
    revoked = made(client, "produce:jobs")
    expires = bearer(client, "produce:jobs", expires_ms=client.replica.clock_ms + 1000)
    streams = [await open_stream(client, header(revoked)), await open_stream(client, expires)]
    good = await open_stream(client, bearer(client, "produce:jobs"))
    for stream in (*streams, good):
        assert "messages" in (await stream.ask(put(1)))[0]
    client.node.api.shared.websockets.check_tokens()
    client.replica.apply(commands.RevokeToken(revoked.id))
    client.replica.clock_ms += 1000
    for stream in streams:
        assert await stream.ended_with() == aiohttp.WSCloseCode.POLICY_VIOLATION
    client.node.api.shared.websockets.check_tokens()
    assert "messages" in (await good.ask(put(1)))[0]
    await good.socket.close()


async def test_a_subscription_pushes_nothing_once_its_token_is_revoked(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_websockets, "CHECK_SECONDS", 60)
    client.replica.apply(commands.DefineQueue("default/jobs", commands.QueueSettings()))
    mine = made(client, "consume:jobs")
    stream = await open_stream(client, header(mine))
    await stream.ask({"op": "subscribe", "queue": "jobs", "credit": 5})
    await until(lambda: client.node.api.shared.waiters.waiting() == 1)
    client.replica.apply(commands.RevokeToken(mine.id))
    await client("POST", "/v1/queues/jobs/messages", {"body": 1}, headers=bearer(client, "produce:jobs"))
    await until(lambda: bool(stream.ended))
    assert [problem["type"].rpartition("/")[2] for problem in stream.ended.values()] == ["unauthorized"]
    assert not stream.pushed
    await stream.socket.close()


async def test_events_show_only_permitted_queues_and_end_with_the_token(client: Client) -> None:
    mine = made(client, "consume:mine.*", "admin:parts")
    events: list[Any] = []

    async def watch() -> None:
        async for message in socket:
            events.extend(msgspec.json.decode(message.data))

    socket = await client.session.ws_connect(f"{client.node.url}/v1/events", headers=header(mine))
    reader = asyncio.ensure_future(watch())
    await until(lambda: any(event["event"] == "cluster" for event in events))
    for key in ("default/theirs", "default/mine", "other/mine.a", "default/mine.a"):
        client.replica.apply(commands.DefineQueue(key, commands.QueueSettings()))
    client.replica.apply(commands.DefineQueue("default/parts", commands.QueueSettings(), partitions=1))
    await until(lambda: sum(event["event"] == "queue-defined" for event in events) == 2)
    assert {event["queue"] for event in events if "queue" in event} == {"mine.a", "parts.0"}
    client.replica.apply(commands.RevokeToken(mine.id))
    async with asyncio.timeout(10):
        await reader
    assert socket.close_code == aiohttp.WSCloseCode.POLICY_VIOLATION


async def test_tokens_are_not_checked_while_no_stream_is_open(client: Client) -> None:
    sockets = client.node.api.shared.websockets
    stream = await open_stream(client, bearer(client, "produce:jobs"))
    assert sockets._timer is not None
    await stream.socket.close()
    await until(lambda: not client.node.api.shared.websockets)
    sockets.check_tokens()
    assert sockets._timer is None


# Followers


@pytest.fixture
async def pair(serve: Serve) -> tuple[Client, Client]:
    """Return a follower and its leader, which has applied more entries. Both know an older token."""
    follower, leader = await guarded(serve), await guarded(serve)
    for client in (follower, leader):
        made(client, *ALL)
    follower.node.follow(leader.node.url, leader.node)
    return follower, leader


async def test_a_follower_accepts_a_token_that_it_does_not_know_yet(pair: tuple[Client, Client]) -> None:
    follower, leader = pair
    known, unknown = bearer(leader, *ALL), header(token_format.new())
    for method, path, body in (
        ("POST", "/v1/queues/jobs/messages", {"body": 1}),
        ("GET", "/v1/queues/jobs?consistency=stale", None),
        ("POST", "/q/jobs", None),
        ("GET", "/v1/queues/jobs", None),
        ("GET", "/q/jobs", None),
    ):
        assert (await follower(method, path, body, headers=known)).status in (200, 201), path
        assert (await follower(method, path, body, headers=unknown)).status == 401, path
    stream = await open_stream(follower, known)
    assert "messages" in (await stream.ask(put(1)))[0]
    await stream.socket.close()
    with pytest.raises(aiohttp.WSServerHandshakeError, match="401"):
        await open_stream(follower, unknown)


async def test_a_follower_refuses_invalid_tokens_itself(pair: tuple[Client, Client]) -> None:
    follower, leader = pair
    lacks = bearer(follower, "consume:other")
    expired = bearer(follower, *ALL, expires_ms=follower.replica.clock_ms + 1)
    follower.replica.clock_ms += 2
    before = leader.node.api.shared.counters.responses.total()
    for headers, status in (({}, 401), ({"Authorization": "Bearer x"}, 401), (expired, 401), (lacks, 403)):
        assert (await follower("POST", "/v1/queues/jobs/messages", {"body": 1}, headers=headers)).status == status
        assert (await follower("POST", "/q/jobs", headers=headers)).status == status
    assert leader.node.api.shared.counters.responses.total() == before


@pytest.mark.parametrize(
    ("method", "path", "body"), [("GET", "/v1/queues/jobs", None), ("POST", "/v1/queues/jobs/lease", {})]
)
async def test_a_follower_refuses_a_token_that_was_revoked_a_moment_ago(
    pair: tuple[Client, Client], method: str, path: str, body: Any
) -> None:
    """The follower has not applied that change yet."""
    follower, leader = pair
    await leader("PUT", "/v1/queues/jobs", {}, headers=bearer(leader, *ALL))
    assert (await follower(method, path, body, headers=bearer(follower, *ALL))).status == 401


async def test_a_proxied_stream_ends_with_its_token(pair: tuple[Client, Client]) -> None:
    follower, leader = pair
    mine = made(leader, "produce:jobs")
    stream = await open_stream(follower, header(mine))
    assert "messages" in (await stream.ask(put(1)))[0]
    leader.replica.apply(commands.RevokeToken(mine.id))
    assert await stream.ended_with() == aiohttp.WSCloseCode.POLICY_VIOLATION


# Browsers


async def test_no_response_allows_another_origin(client: Client) -> None:
    origin = {"Origin": "https://elsewhere.example"}
    asked = origin | {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "authorization"}
    for method, headers in (("OPTIONS", asked), ("GET", origin), ("GET", origin | bearer(client, *ALL))):
        reply = await client(method, "/v1/queues", headers=headers)
        assert reply.status == {"OPTIONS": 405}.get(method, reply.status)
        assert not [name for name in reply.headers if name.lower().startswith("access-control")]


@pytest.mark.parametrize("origin", ["https://elsewhere.example", "http://127.0.0.1:1", "http://127.0.0.1", "null", ""])
async def test_without_tokens_requests_from_pages_of_other_origins_are_refused(serve: Serve, origin: str) -> None:
    """Any page open in a browser on this machine can send requests to a node on loopback. CORS does not cover
    WebSockets."""
    client = await serve()
    headers = {"Origin": origin}
    assert (await client("POST", "/q/jobs", data=b"x", headers=headers)).status == 403
    assert (await client("GET", "/v1/cluster", headers=headers)).status == 403
    assert (await client("GET", "/readyz", headers=headers)).status == 200
    for path in ("/v1/stream", "/v1/events"):
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await client.session.ws_connect(client.node.url + path, origin=origin)
    assert client.replica.applied == []


async def test_without_tokens_pages_of_other_sites_cannot_load_images(serve: Serve) -> None:
    client = await serve()
    image = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors"}
    link = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}
    for path in ("/v1/cluster/snapshot", "/v1/cluster/digest", "/metrics/detailed", "/v1/queues"):
        assert (await client("GET", path, headers=image)).status == 403
    assert (await client("GET", "/v1/queues", headers=link)).status == 200
    assert (await client("GET", "/v1/queues", headers=image | {"Sec-Fetch-Site": "same-origin"})).status == 200


async def test_without_tokens_the_documentation_page_works(serve: Serve) -> None:
    client = await serve()
    assert (await client("POST", "/q/jobs", data=b"x", headers={"Origin": client.node.url})).status == 201
    socket = await client.session.ws_connect(f"{client.node.url}/v1/stream", origin=client.node.url)
    await socket.close()


async def test_the_documentation_page_needs_a_token_for_everything_but_its_start(client: Client) -> None:
    for path in ("/docs", "/docs/begin.js"):
        assert (await client("GET", path)).status == 200
    for path in ("/docs/swagger-ui-bundle.js", "/docs/swagger-ui.css", "/openapi.json"):
        assert (await client("GET", path)).status == 401
        assert (await client("GET", path, headers=bearer(client, "produce:jobs"))).status == 200


async def test_the_documentation_page_of_a_follower_works(serve: Serve) -> None:
    follower, leader = await serve(), await serve()
    follower.node.follow(leader.node.url, leader.node)
    page = {"Origin": follower.node.url, "Raftq-Forward": "proxy"}
    assert (await follower("POST", "/v1/queues/jobs/messages", {"body": 1}, headers=page)).status == 201
    assert (await follower("POST", "/q/jobs", data=b"x", headers=page)).status == 201
    foreign = page | {"Origin": leader.node.url}
    assert (await follower("POST", "/q/jobs", data=b"x", headers=foreign)).status == 403
    assert len(leader.replica.applied) == 2
