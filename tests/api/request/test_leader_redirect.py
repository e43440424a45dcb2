import re

import pytest

from raftq.api.route_table import ROUTES
from raftq.replication.replica import DiskReserve, NotLeader, OutcomeUnknown, Overloaded, ReplicaError, Stopping
from tests.api.conftest import Client, Serve
from tests.api.routes.messages.helpers import Raw
from tests.support.bodies import incompressible
from tests.support.waiting import until

MESSAGES = "/v1/queues/jobs/messages"
PROXY = {"Raftq-Forward": "proxy"}


@pytest.fixture
async def pair(serve: Serve) -> tuple[Client, Client]:
    """Return a follower and its leader."""
    follower, leader = await serve(), await serve()
    follower.node.follow(leader.node.url, leader.node)
    return follower, leader


async def test_a_follower_redirects_with_path_and_query(pair: tuple[Client, Client]) -> None:
    follower, leader = pair
    for method, path in (
        ("POST", MESSAGES),
        ("GET", f"{MESSAGES}?limit=5&state=ready"),
        ("PUT", "/v1/queues/a%2Fb"),
        ("GET", "/v1/stats"),
        ("GET", "/v1/cluster/digest"),
    ):
        reply = await follower(method, path)
        assert (reply.status, reply.headers["Location"]) == (307, leader.node.url + path)
        assert reply.json["type"] == "https://raftq.dev/problems/not-leader"


async def test_a_follower_answers_some_requests_itself(pair: tuple[Client, Client]) -> None:
    follower, _ = pair
    for path in ("/v1/queues?consistency=stale", "/v1/stats?consistency=stale", "/v1/cluster", "/metrics", "/readyz"):
        assert (await follower("GET", path)).status == 200, path


@pytest.mark.sweep
async def test_a_follower_proxies_for_clients_that_cannot_follow_redirects(pair: tuple[Client, Client]) -> None:
    follower, leader = pair
    for headers in (PROXY, {"Authorization": "Bearer x"}):
        reply = await follower("POST", MESSAGES, {"body": incompressible(900_000)}, headers=headers)
        assert (reply.status, reply.headers["Content-Type"]) == (201, "application/json")
    large = {"messages": [{"body": incompressible(900_000)}] * 5}
    assert (await follower("POST", MESSAGES, large, headers=PROXY)).status == 201
    assert (await follower("POST", "/q/jobs", data=b"hello")).status == 201
    assert (await follower("GET", "/v1/queues/jobs/stats", headers=PROXY)).json["ready"] == 8
    assert (await follower("GET", "/v1/queues/none", headers=PROXY)).status == 404
    assert len(await leader.lease(max=7)) == 7
    taken = await follower("GET", "/q/jobs?lease=5")
    assert (taken.data, taken.headers["Raftq-Receipt"].count(".")) == (b"hello", 2)
    assert (await follower("POST", f"/q/jobs/ack/{taken.headers['Raftq-Receipt']}")).data == b"done\n"


async def test_what_cannot_be_redirected_waits_for_a_leader_that_takes_commands(client: Client) -> None:
    """The leader runs an older version, or is not connected."""
    client.node.follow("http://127.0.0.1:1")
    assert (await client("POST", MESSAGES, {"body": 1})).status == 307
    reply = await client("POST", MESSAGES, {"body": 1}, headers=PROXY)
    assert (reply.status, reply.json["type"]) == (503, "https://raftq.dev/problems/no-leader")
    assert (reply.json["applied"], reply.headers["Retry-After"]) == ("no", "1")


async def test_without_a_known_leader_requests_get_503(client: Client) -> None:
    client.node.follow(None)
    for path in (MESSAGES, "/q/jobs"):
        reply = await client("POST", path, data=b'{"body":1}')
        assert (reply.status, reply.headers["Retry-After"]) == (503, "1")


async def test_a_leader_that_was_deposed_unnoticed_redirects(client: Client) -> None:
    client.node.believes = True
    client.replica.refuse = NotLeader("n2")
    client.node.url_of_leader = "http://127.0.0.1:1"
    assert (await client("POST", MESSAGES, {"body": 1})).status == 307
    assert (await client("POST", MESSAGES, {"body": 1}, headers=PROXY)).json["applied"] == "no"


@pytest.mark.parametrize(
    ("error", "status", "slug"),
    [
        (NotLeader(None), 503, "no-leader"),
        (Overloaded(), 429, "overloaded"),
        (DiskReserve("n1 has little free disk"), 507, "disk-reserve"),
        (Stopping(), 503, "stopping"),
    ],
)
async def test_errors_of_the_replica_become_problems(
    client: Client, error: ReplicaError, status: int, slug: str
) -> None:
    client.replica.refuse = error
    reply = await client("POST", MESSAGES, {"body": 1})
    assert (reply.status, reply.json["type"]) == (status, f"https://raftq.dev/problems/{slug}")
    assert reply.json["applied"] == "no"
    assert int(reply.headers["Retry-After"]) > 0


async def test_an_unknown_outcome_is_reported_as_unknown_with_its_cause(client: Client) -> None:
    client.replica.unsure = OutcomeUnknown("the connection to the leader broke")
    reply = await client("POST", MESSAGES, {"body": 1})
    assert (reply.status, reply.json["applied"]) == (503, "unknown")
    assert "the connection to the leader broke" in reply.json["detail"]


async def test_a_client_that_leaves_a_follower_leases_nothing(pair: tuple[Client, Client]) -> None:
    follower, leader = pair
    await leader("PUT", "/v1/queues/jobs", {})
    raw = Raw(follower)
    await raw.send("/q/jobs/take?wait=30&lease=10", {})
    await until(follower.node.api.shared.waiters.waiting)
    await raw.vanish()
    await until(lambda: not follower.node.api.shared.waiters.waiting())


@pytest.mark.sweep
@pytest.mark.parametrize("wish", ["", "redirect", "Proxy", "{}"])
async def test_an_unknown_value_of_raftq_forward_is_refused(pair: tuple[Client, Client], wish: str) -> None:
    for client in pair:
        reply = await client("POST", MESSAGES, {"body": 1}, headers={"Raftq-Forward": wish})
        assert (reply.status, reply.json["detail"]) == (
            422,
            "Raftq-Forward can only be proxy: send that, or leave the header out.",
        )


async def test_a_client_is_redirected_within_its_own_network(client: Client) -> None:
    client.node.api_url = "http://n1:7701,http://127.0.0.1:7701"
    client.node.follow("http://n2:7702,http://127.0.0.1:7702")
    for host, url in (
        ("n1:7701", "http://n2:7702"),
        ("127.0.0.1:7701", "http://127.0.0.1:7702"),
        ("localhost:9999", "http://127.0.0.1:7702"),
        ("elsewhere", "http://n2:7702"),
        ("[", "http://n2:7702"),
    ):
        reply = await client("POST", MESSAGES, {"body": 1}, headers={"Host": host})
        assert reply.headers["Location"] == url + MESSAGES, host


@pytest.mark.parametrize(
    ("url", "host"),
    [
        ("http://queue.test:7701", "queue.test:7701"),
        ("https://Queue.test", "queue.test"),
        ("https://queue.test", "queue.test:443"),
        ("http://queue.test", "queue.test"),
        ("https://[fd00::1]", "[fd00::1]"),
        ("http://127.0.0.1:7701", "localhost:7701"),
    ],
)
async def test_a_follower_serves_a_client_that_a_redirect_would_lead_back(pair, url, host):
    """All nodes are behind one load balancer."""
    follower, _ = pair
    follower.node.url_of_leader = url
    reply = await follower("POST", MESSAGES, {"body": 1}, headers={"Host": host})
    assert (reply.status, "Raftq-Leader" in reply.headers) == (201, False)
    assert (await follower("POST", MESSAGES, {"body": 1}, headers={"Host": "n1:7701"})).status == 307
    follower.node.api_url = f"http://other:1,{url}"
    assert (await follower("POST", MESSAGES, {"body": 1}, headers={"Host": "10.0.0.9:7701"})).status == 201


@pytest.mark.sweep
async def test_no_route_redirects_a_client_to_where_it_is(pair):
    follower, _ = pair
    follower.node.api_url = follower.node.url_of_leader = follower.node.url
    for route in ROUTES:
        path = re.sub("{.*?}", "jobs", route.pattern)
        if path.endswith("/forget"):
            path += "?wait=false"  # the fake leader has no timers that would run the sweep
        reply = await follower(route.method, path, {} if route.request_schema else None)
        assert reply.status != 307, route
        assert reply.status < 500, route


async def test_a_proxied_response_names_the_leader(pair):
    """The client can send its next request directly to the leader."""
    follower, leader = pair
    for method, path in (("POST", MESSAGES), ("GET", "/v1/queues/none")):
        reply = await follower(method, path, {"body": 1} if method == "POST" else None, headers=PROXY)
        assert reply.headers["Raftq-Leader"] == leader.node.url
    assert "Raftq-Leader" not in (await leader("POST", MESSAGES, {"body": 1})).headers
