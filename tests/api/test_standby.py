"""A standby serves no clients, no client is sent to it, and monitoring reports its lag without waiting for it."""

import asyncio
from typing import Any

import msgspec
import pytest

from raftq.api.diagnosis import node_rules
from raftq.api.monitoring.restart_safety import restart_blocker
from raftq.api.monitoring.secret_status import NodeSecrets
from raftq.api.request import peer_client
from raftq.common.restart_safety import Lag
from raftq.replication.replica import Halt, HaltSummary, NotLeader, PeerStatus, Reseed
from tests.api.conftest import Client
from tests.api.diagnosis.helpers import NOW_MS, peer, status, texts
from tests.api.standby_helpers import standby
from tests.support.waiting import until


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("POST", "/v1/queues/jobs/messages"),
        ("POST", "/v1/queues/jobs/lease"),
        ("POST", "/v1/queues/jobs/ack"),
        ("GET", "/q/jobs"),
        ("GET", "/v1/stream"),
        ("GET", "/readyz"),
    ],
)
async def test_a_standby_refuses_clients(client: Client, method: str, path: str) -> None:
    client.node.follow("http://127.0.0.1:1")
    client.replica.is_standby = True
    reply = await client(method, path)
    assert (reply.status, reply.json["type"].rpartition("/")[2], reply.json["applied"]) == (503, "standby", "no")


async def test_a_standby_refuses_aws_clients_in_their_format(client: Client) -> None:
    client.replica.is_standby = True
    headers = {"X-Amz-Target": "AmazonSQS.ListQueues", "Content-Type": "application/x-amz-json-1.0"}
    async with client.session.post(client.node.url, data=b"{}", headers=headers) as response:
        assert (response.status, response.headers["x-amzn-query-error"]) == (503, "ServiceUnavailable;Receiver")
        assert "standby" in await response.text()


async def test_a_standby_serves_monitoring_and_cluster_commands(client: Client) -> None:
    client.replica.is_standby = True
    assert (await client("GET", "/healthz")).status == 200
    assert (await client("POST", "/v1/cluster/promote", {"nodes": ["n1"]})).status == 200
    assert b"\nraftq_ready 0" in (await client("GET", "/metrics")).data


async def test_a_demoted_node_leases_nothing_to_a_waiting_long_poll(client: Client) -> None:
    await client.enqueue("job")
    await client.lease(lease_seconds=1)
    waiting = asyncio.ensure_future(client("POST", "/v1/queues/jobs/lease", {"wait_seconds": 60}))
    await until(client.node.api.shared.waiters.waiting)
    client.replica.is_standby = True
    for _ in range(2):  # the lease expires, then the retry delay passes
        client.replica.later(3600)
    assert (await waiting).json["type"].endswith("/standby")


async def test_a_demoted_node_closes_its_streams(client: Client) -> None:
    async with client.session.ws_connect(f"{client.node.url}/v1/stream", protocols=["raftq.v1.json"]) as stream:
        await until(lambda: len(client.node.api.shared.websockets))
        client.replica.is_standby = True
        client.node.api.on_role("follower", client.replica.leader, 3)
        async for _ in stream:
            pass
        assert stream.close_code == 1012


async def test_clients_get_no_url_of_a_standby(client: Client) -> None:
    client.replica.members = [peer("n2"), standby()]
    nodes = (await client("GET", "/v1/cluster")).json["nodes"]
    assert [(node["id"], node["api_url"]) for node in nodes[1:]] == [("n2", "http://n2"), ("dr1", "")]


async def test_only_the_activity_log_queries_a_standby_and_waits_briefly(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []

    async def call_peer(node: str, name: str, _data: bytes, within: float) -> bytes:
        calls.append((node, name, within))
        raise NotLeader(None)

    await client.enqueue("job")
    client.replica.members = [standby()]
    monkeypatch.setattr(client.replica, "call_peer", call_peer)
    for path in (
        "consumers",
        "producers",
        "causes",
        "queues/jobs/consumers",
        "queues/jobs/archive/messages",
        "activity",
    ):
        assert (await client("GET", f"/v1/{path}")).status == 200
    assert calls == [("dr1", "activity", peer_client.STANDBY_TIMEOUT_SECONDS)]


async def test_a_rotation_of_the_secret_waits_for_a_distant_standby(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def call_peer(node: str, _name: str, _data: bytes, within: float) -> bytes:
        if within < 1:  # ten round trips of 100 ms
            raise NotLeader(None)
        return msgspec.msgpack.encode(NodeSecrets(node, "single", [], "", []))

    client.replica.members = [standby()]
    monkeypatch.setattr(client.replica, "call_peer", call_peer)
    reply = await client("GET", "/v1/cluster/secrets")
    assert [node["node"] for node in reply.json["nodes"]] == ["dr1", "n1"]


async def test_the_lag_is_a_metric(client: Client) -> None:
    client.replica.members = [peer("n2"), standby(1.5), standby(None, node="dr2")]
    lines = (await client("GET", "/metrics")).data.decode().splitlines()
    assert [line for line in lines if line.startswith("raftq_standby_lag_seconds")] == [
        'raftq_standby_lag_seconds{standby="dr1"} 1.5',
        'raftq_standby_lag_seconds{standby="dr2"} +Inf',
    ]


def test_a_standby_that_is_down_prevents_no_restart() -> None:
    seen = status(peer("n2"), peer("n3"), standby(600, silent=600))
    seen.lags = dict.fromkeys(("n2", "n3"), Lag(0, 0))
    assert [restart_blocker(seen, node.id) for node in seen.peers] == [""] * 4


@pytest.mark.parametrize(
    ("member", "state"),
    [
        (standby(90), "lacks the changes of the last 1 min 30 s"),
        (standby(0, silent=40), "has not responded for 40 s"),
        (standby(45, silent=6), "lacks the changes of the last 45 s, and has not responded for 6 s"),
        (standby(None), "has no copy of the data yet"),
        (
            standby(45, disk_low=True),
            "lacks the changes of the last 45 s, and has less free disk space than its reserve",
        ),
    ],
)
def test_why_reports_a_standby_that_falls_behind_but_not_as_stuck(member: PeerStatus, state: str) -> None:
    [found] = node_rules.find(status(member), NOW_MS)
    assert (found.cause.type, found.cause.level) == ("lagging-standby", "look")
    assert found.cause.text == f"The standby `dr1` {state}."


def test_why_ignores_the_restart_of_a_standby() -> None:
    assert texts(status(standby(20, silent=20))) == []


def test_why_names_the_machine_version_and_the_voter_that_holds_it_back() -> None:
    [found] = node_rules.find(status(standby(), machine_version=25, upgrade_waits_for=["n3"]), NOW_MS)
    assert (found.cause.type, found.cause.node) == ("outdated-node", "n3")
    assert "machine version 25" in found.cause.text


def test_why_names_the_standby_that_an_upgrade_waits_for() -> None:
    [found] = node_rules.find(status(standby(), upgrade_waits_for=["dr1"]), NOW_MS)
    assert (found.cause.type, found.cause.node) == ("outdated-standby", "dr1")


def test_a_standby_without_a_leader_does_not_claim_that_the_cluster_is_down() -> None:
    [found] = node_rules.find(status(standby(), node_id="dr1", leader=None, leaderless_seconds=60.0), NOW_MS)
    assert "or the link to them is cut" in found.cause.text
    assert (found.cause.level, "raftq recover" in found.cause.help) == ("stuck", True)


def test_a_halted_standby_is_not_reported_as_stuck_work() -> None:
    summary = HaltSummary(7, "KeyError", "a.py:1", None, ["dr1"], [], [], "n1 applied the entry", "Upgrade.", "", "")
    seen = status(standby(), halts=[Halt("dr1", 7, "KeyError", "a.py:1", None)], halt=summary)
    [found] = node_rules.find(seen, NOW_MS)
    assert (found.cause.type, found.cause.level, found.cause.headline) == ("halted", "look", None)


@pytest.mark.parametrize("state", ["waiting", "copying", "done"])
def test_a_wiped_standby_is_not_reported_as_stuck_work_or_as_a_voter(state: Any) -> None:
    reseed = Reseed("dr1", state, "empty", 5.0, "raftq cluster replace dr1 dr1", automatic=False)
    [found] = node_rules.find(status(standby(), reseeds=[reseed]), NOW_MS)
    assert (found.cause.level, "votes" in found.cause.text + found.cause.help) == ("look", False)
