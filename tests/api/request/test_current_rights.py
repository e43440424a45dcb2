"""A request acts with the rights that its token has when it acts, and a node refuses no token that it cannot judge."""

import asyncio
from itertools import count

import msgspec
import pytest

from raftq.api.http import token_format
from raftq.api.request import leader_retries
from raftq.api.request.context import RequestContext
from raftq.api.request.routing import Permission
from raftq.api.route_table import ROUTES
from raftq.api.state import token_lookups
from raftq.api.state.incremental_scans import Scanner
from raftq.queues import commands
from raftq.replication.commands import Void
from tests.api.lagging_follower import Lag
from tests.api.request.auth_helpers import name_of, open_stream
from tests.api.request.route_helpers import BODIES, prepare
from tests.api.routes.messages.helpers import Raw
from tests.api.streams.stream_handler_helpers import put, take
from tests.api.token_helpers import ALL, bearer, guarded, header, made
from tests.support.waiting import until

pytestmark = pytest.mark.sweep

#: The WebSockets have tests of their own, and a backup checks its token for each chunk.
STREAMED = ("/v1/stream", "/v1/events", "/v1/cluster/snapshot")
WITH_TOKEN = [route for route in ROUTES if route.needs is not Permission.NOTHING and route.pattern not in STREAMED]
CLUSTER_BODIES = {
    "POST /v1/cluster/leader": {},
    "POST /v1/cluster/nodes": {"id": "n4", "peer_address": "x:1"},
    "POST /v1/cluster/promote": {"nodes": ["n1"]},
    "POST /v1/cluster/demote": {"nodes": ["n1"]},
    "POST /v1/cluster/void": {"index": 1},
}


class Revoker:
    """Revokes the token when the request has waited for the n-th time: for a permit, its body, a read or a scan."""

    def __init__(self, client, monkeypatch, token, number):
        self._replica, self._token, self._left = client.replica, token, number
        self._before = self.changes()
        #: What the request had changed when its token was revoked. None until then.
        self.changes_at_revocation = None
        for owner, name in (
            (RequestContext, "acquire_permit"),
            (RequestContext, "_receive"),
            (Scanner, "step"),
            (client.replica, "read"),
        ):
            monkeypatch.setattr(owner, name, self._wrap(getattr(owner, name)))

    def changes(self):
        applied = [one for one in self._replica.applied if one != commands.RevokeToken(self._token.id)]
        return len(applied) + len(self._replica.asked) - getattr(self, "_before", 0)

    def _wrap(self, wait):
        async def wait_and_count(*arguments):
            result = await wait(*arguments)
            self._left -= 1
            if self._left == -1:
                self._replica.apply(commands.RevokeToken(self._token.id))
                self.changes_at_revocation = self.changes()
            return result

        return lambda *arguments: asyncio.ensure_future(wait_and_count(*arguments))


async def send(client, method, path, body, headers):
    """Send the body in a chunk, so that the node has to wait for it."""

    async def chunks():
        yield msgspec.json.encode(body)

    options = {} if body is None else {"data": chunks()}
    headers = headers | {"Content-Type": "application/json"}
    async with client.session.request(method, client.node.url + path, headers=headers, **options) as response:
        return response.status, await response.read()


@pytest.mark.parametrize("route", WITH_TOKEN, ids=name_of)
async def test_a_request_stops_wherever_it_waits_while_its_token_is_revoked(serve, monkeypatch, route):
    monkeypatch.setattr(leader_retries, "LEADER_WAIT_SECONDS", 0.0)
    name = name_of(route)
    for number in count():
        client = await serve()
        method, path, body = await prepare(client, name)
        path = path.replace("{node}", "n1").replace("{asset}", "swagger-ui.css")
        path += "?queues=true" if route.needs is Permission.HEALTH else ""
        body = CLUSTER_BODIES.get(name, body) if name != "POST /v1/queues/{queue}/archive/forget" else {"wait": False}
        client.node.tokens_required = True
        token = made(client, *ALL, namespace="*")
        with monkeypatch.context() as patch:
            revoker = Revoker(client, patch, token, number)
            status, text = await send(client, method, path, body, header(token))
        if revoker.changes_at_revocation is None:
            assert status != 401
            assert revoker.changes() or name not in BODIES, text
            assert number or route.skips_admission
            return
        assert revoker.changes() == revoker.changes_at_revocation, (number, text)
        if revoker.changes():
            assert status < 300 or msgspec.json.decode(text)["applied"] == "unknown", (number, text)
        else:
            assert status == 401, (number, text)


async def test_a_command_that_was_admitted_before_the_revocation_succeeds(serve):
    client = await guarded(serve)
    token, client.replica.gate = made(client, *ALL), asyncio.Event()
    sending = asyncio.ensure_future(client("POST", "/v1/queues/jobs/messages", {"body": 1}, headers=header(token)))
    await until(lambda: client.replica.withheld)
    client.replica.apply(commands.RevokeToken(token.id))
    client.replica.gate.set()
    assert (await sending).status == 201


@pytest.mark.parametrize("revoked", [1, 2])
async def test_a_revocation_leaves_the_coalesced_neighbours_alone(serve, revoked):
    client = await serve()
    await client.enqueue(0)
    client.node.tokens_required = True
    tokens = [client.replica.stale().token(made(client, *ALL).id) for _ in range(4)]
    coalescer, command = client.node.api.shared.coalescers[commands.Enqueue], client.replica.applied[0]
    outcomes = [coalescer.propose(command, token.id, token) for token in tokens]  # the first is proposed at once
    client.replica.apply(commands.RevokeToken(tokens[revoked].id))
    results = await asyncio.gather(*outcomes, return_exceptions=True)
    assert [isinstance(result, Exception) for result in results] == [number == revoked for number in range(4)]
    assert client.replica.stale().message_count("default/jobs") == 4


@pytest.mark.parametrize("leads", [True, False])
async def test_an_undelivered_lease_is_released_even_after_the_revocation(serve, leads):
    client = await serve()
    await client.enqueue(1)
    client.node.tokens_required = True
    token, client.replica.gate, raw = made(client, *ALL), asyncio.Event(), Raw(client)
    await raw.send("/v1/queues/jobs/lease", {}, f"Authorization: {header(token)['Authorization']}")
    await until(lambda: client.replica.withheld)
    client.node.believes = leads
    client.replica.apply(commands.RevokeToken(token.id))
    await raw.vanish()
    client.replica.gate.set()
    await until(lambda: client.replica.stale().queue("default/jobs").released == 1)


async def test_a_stream_does_nothing_between_the_revocation_and_its_end(serve, monkeypatch):
    monkeypatch.setattr("raftq.api.request.open_websockets.CHECK_SECONDS", 3600)
    client = await guarded(serve)
    token = made(client, *ALL)
    stream = await open_stream(client, header(token))
    await stream.ask(put(1))
    client.replica.apply(commands.RevokeToken(token.id))
    assert [answer["status"] for answer in await stream.ask(put(2), take())] == [401, 401]
    await stream.socket.close()


async def test_a_watcher_gets_no_event_after_the_revocation(serve, monkeypatch):
    monkeypatch.setattr("raftq.api.request.open_websockets.CHECK_SECONDS", 3600)
    client = await guarded(serve)
    token = made(client, *ALL)
    async with client.session.ws_connect(f"{client.node.url}/v1/events?queues=false", headers=header(token)) as socket:
        await socket.receive()
        client.replica.apply(commands.RevokeToken(token.id))
        client.node.follow("http://x")
        assert "n2" not in str([message.data async for message in socket])
        assert socket.close_code == 1008


async def test_a_lagging_follower_catches_up_before_it_shows_the_data_of_its_peers(serve):
    leader, follower = await guarded(serve), await guarded(serve)
    token, lag = made(leader, *ALL, namespace="*"), Lag(follower.node, leader.node)
    lag.stop_here()
    leader.replica.apply(commands.RevokeToken(token.id))
    assert (await follower("GET", "/v1/activity", headers=header(token))).status == 401


@pytest.mark.parametrize("believes_to_lead", [False, True])
@pytest.mark.parametrize("path", ["/v1/cluster", "/v1/token", "/v1/queues"])
async def test_a_node_without_a_leader_does_not_call_an_unknown_token_invalid(serve, path, believes_to_lead):
    client = await guarded(serve)
    known = made(client, *ALL)
    client.node.follow(None)
    client.node.believes = believes_to_lead
    assert (await client("GET", path, headers=header(token_format.new()))).status == 503
    wrong_secret = known._replace(secret=token_format.new().secret)
    for headers in header(wrong_secret), {"Authorization": "Bearer nonsense"}:
        assert (await client("GET", path, headers=headers)).status == 401


async def test_strangers_share_one_read_and_do_not_wait_for_it_forever(serve, monkeypatch):
    monkeypatch.setattr(token_lookups, "WAIT_SECONDS", 0.02)
    client, reads = await guarded(serve), []
    made(client, *ALL)
    monkeypatch.setattr(client.replica, "read", lambda: reads.append(asyncio.Future()) or reads[-1])
    replies = await asyncio.gather(*[client("GET", "/v1/token", headers=header(token_format.new())) for _ in range(30)])
    assert ({reply.status for reply in replies}, len(reads)) == ({503}, 1)


async def test_a_read_that_began_before_a_request_does_not_judge_its_token(serve, monkeypatch):
    client, reads = await guarded(serve), []
    monkeypatch.setattr(token_lookups, "WAIT_SECONDS", 60)
    monkeypatch.setattr(client.replica, "read", lambda: reads.append(asyncio.Future()) or reads[-1])
    first, second = (asyncio.ensure_future(client.node.api.shared.token_lookups.catch_up()) for _ in range(2))
    await until(lambda: reads)
    reads[0].set_result(None)
    await until(lambda: len(reads) == 2)
    assert (first.done(), second.done()) == (True, False)
    reads[1].set_result(None)
    await second


async def test_metrics_name_only_the_namespaces_of_the_token(serve):
    client = await serve()
    for namespace in "shop", "bank":
        await client("POST", "/v1/queues/jobs/signals", {"name": "paid"}, headers={"Raftq-Namespace": namespace})
        client.replica.apply(Void(1, f"queue {namespace}/jobs", "KeyError", "leases.py:1"))

    async def named(headers):
        text = (await client("GET", "/metrics", headers=headers)).data.decode()
        return [text.count(f'namespace="{namespace}"') for namespace in ("shop", "bank")]

    assert await named({}) == [3, 3]
    client.node.tokens_required = True
    tokens = [bearer(client, "produce:a", namespace=namespace) for namespace in ("shop", "bank", "*")]
    assert await asyncio.gather(*map(named, tokens)) == [[3, 0], [0, 3], [3, 3]]
