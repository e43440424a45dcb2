"""A node of a replaced cluster serves no clients, and a recovered cluster reports its recovery."""

import asyncio

import pytest

from raftq.api.trackers.member_reports import MemberReport
from tests.api.conftest import Client
from tests.api.diagnosis.helpers import RECOVERY, peer
from tests.support.waiting import until


async def test_a_replaced_node_refuses_clients_until_it_may_serve_again(client: Client) -> None:
    await client.enqueue("job")
    client.node.api.on_replaced(True)
    for request in ("POST /v1/queues/jobs/lease", "GET /v1/queues/jobs/stats", "GET /v1/stream", "GET /readyz"):
        reply = await client(*request.split())
        assert (reply.status, reply.json["type"].rpartition("/")[2], reply.json["applied"]) == (503, "replaced", "no")
    for path in ("/healthz", "/v1/cluster", "/v1/causes", "/v1/queues/jobs/causes", "/v1/cluster/snapshot"):
        async with client.session.get(client.node.url + path) as response:
            assert response.status == 200
    assert [node["api_url"] for node in (await client("GET", "/v1/cluster")).json["nodes"]] == [""]
    assert b"\nraftq_ready 0" in (await client("GET", "/metrics")).data
    headers = {"X-Amz-Target": "AmazonSQS.ListQueues", "Content-Type": "application/x-amz-json-1.0"}
    async with client.session.post(client.node.url, data=b"{}", headers=headers) as response:
        assert response.headers["x-amzn-query-error"] == "ServiceUnavailable;Receiver"
    client.node.api.on_replaced(False)
    assert (await client("GET", "/readyz")).status == 200


async def test_a_replaced_node_ends_its_long_polls_and_streams(client: Client) -> None:
    await client.enqueue("job")
    await client.lease(lease_seconds=1)
    waiting = asyncio.ensure_future(client("POST", "/v1/queues/jobs/lease", {"wait_seconds": 60}))
    await until(client.node.api.shared.waiters.waiting)
    async with client.session.ws_connect(f"{client.node.url}/v1/stream", protocols=["raftq.v1.json"]) as stream:
        await until(lambda: len(client.node.api.shared.websockets))
        client.node.api.on_replaced(True)
        async for _ in stream:
            pass
        assert stream.close_code == 1012
    for _ in range(2):  # the lease expires, then the retry delay passes
        client.replica.later(3600)
    assert (await waiting).json["type"].endswith("/replaced")


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/v1/cluster", b'"point_ms":5000'),
        ("/v1/activity", b'"recovery_point":"1970-01-01 00:00:05.000+00:00"'),
        ("/v1/archive", b'"complete_since_ms":9001'),
        ("/v1/archive", b'{"from_ms":5000,"to_ms":9000}'),
    ],
)
@pytest.mark.machine_version(1)  # without log entries, which would add a gap to the archive
async def test_the_recovery_point_is_kept(client: Client, path: str, expected: bytes) -> None:
    client.node.api.shared.members.own = lambda: MemberReport(recoveries=[RECOVERY])
    assert expected in (await client("GET", path)).data


async def test_the_status_says_why_the_handshake_with_a_member_fails(client: Client) -> None:
    client.replica.members = [peer("n2", 5.0), peer("n3", 5.0)]
    client.node.api.shared.members.handshake_failures = lambda: {"n2": "it has another cluster secret"}
    nodes = (await client("GET", "/v1/cluster")).json["nodes"]
    assert [node["handshake_failure"] for node in nodes] == [None, "it has another cluster secret", None]
