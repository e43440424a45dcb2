"""Limits on requests in flight, long polls, WebSockets, and requests that are forwarded to the leader."""

import asyncio

import aiohttp
import pytest

from raftq.api.interfaces import Limits
from raftq.api.monitoring.metric_families import LIMITS
from raftq.replication.replica import ForwardLimitReached
from tests.api.conftest import Client, Connect, Serve
from tests.support.waiting import until

LEASE = "/v1/queues/jobs/lease"
MESSAGES = "/v1/queues/jobs/messages"


def met(client: Client) -> dict[str, int]:
    return dict(client.node.api.shared.counters.limit_hits)


async def test_a_lease_over_the_limit_gets_ready_messages_but_does_not_wait(serve: Serve) -> None:
    client = await serve(Limits(waits=1))
    await client("PUT", "/v1/queues/jobs", {})
    waiting = asyncio.ensure_future(client.lease(wait_seconds=30))
    await until(client.node.api.shared.waiters.waiting)
    reply = await client("POST", LEASE, {"wait_seconds": 1})
    assert (reply.status, reply.json["limit"], reply.headers["Retry-After"]) == (429, "waits_max", "1")
    assert await client.lease() == []
    await client.enqueue("a", queue="other")
    assert len(await client.lease(queue="other", wait_seconds=1)) == 1
    await client.enqueue("b")
    assert len(await waiting) == 1
    assert await client.lease(wait_seconds=0.01) == []
    assert met(client) == {"waits_max": 1}
    assert client.node.api.shared.admission.long_polls.used == 0


@pytest.mark.parametrize("through_sqs", [False, True])
async def test_the_refusal_of_a_long_poll_is_throttled_and_holds_up_no_other_request(serve, monkeypatch, through_sqs):
    client = await serve(Limits(waits=1, requests=1))
    await client("PUT", "/v1/queues/jobs", {})
    waiting = asyncio.ensure_future(client.lease(wait_seconds=30))
    await until(client.node.api.shared.waiters.waiting)
    turn = asyncio.Event()
    monkeypatch.setattr(client.node.api.shared.admission, "delay_refusal", turn.wait)
    if through_sqs:
        receive = {"QueueUrl": f"{client.node.url}/000000000000/jobs", "WaitTimeSeconds": 20}
        poll = client("POST", "/", receive, headers={"X-Amz-Target": "AmazonSQS.ReceiveMessage"})
    else:
        poll = client("POST", LEASE, {"wait_seconds": 30})
    refused = asyncio.ensure_future(poll)
    await until(lambda: met(client))
    assert client.node.api.shared.admission.requests.used == 0
    await client.enqueue("a")
    assert len(await waiting) == 1
    assert not refused.done()
    turn.set()
    assert (await refused).headers["Retry-After"] == "1"


async def test_a_busy_node_refuses_requests_and_counts_them(serve: Serve) -> None:
    client = await serve(Limits(requests=2))
    client.replica.gate = asyncio.Event()
    asked = [asyncio.ensure_future(client("POST", MESSAGES, {"body": number})) for number in range(10)]
    await until(lambda: met(client).get("requests_max") == 8)
    assert (await client("GET", "/healthz")).status == 200
    client.replica.gate.set()
    replies = await asyncio.gather(*asked)
    refused = [reply for reply in replies if reply.status == 429]
    assert sorted(reply.status for reply in replies) == [201] * 2 + [429] * 8
    assert {(reply.json["limit"], reply.headers["Retry-After"]) for reply in refused} == {("requests_max", "1")}
    counted = client.node.api.shared.counters.responses
    assert [counted["POST", "/v1/queues/{queue}/messages", status] for status in (201, 429)] == [2, 8]
    assert client.node.api.shared.admission.requests.used == 0


async def test_a_subscription_continues_when_another_lease_ends_its_wait(serve: Serve) -> None:
    client = await serve(Limits(waits=1))
    await client("PUT", "/v1/queues/jobs", {})
    waiting = asyncio.ensure_future(client.lease(queue="jobs", wait_seconds=30))
    await until(client.node.api.shared.waiters.waiting)
    async with client.session.ws_connect(client.node.url + "/v1/stream", protocols=("raftq.v1.json",)) as stream:
        await stream.send_json({"id": 1, "op": "subscribe", "queue": "jobs", "credit": 1})
        assert (await stream.receive_json())[0]["answer"] == {"credit": 1}
        await until(lambda: met(client) == {"waits_max": 1})
        await client.enqueue("a")
        assert len(await waiting) == 1
        await client.enqueue("b")
        async with asyncio.timeout(10):
            [pushed] = await stream.receive_json()
        assert pushed["push"]["messages"][0]["body"] == "b"


@pytest.mark.parametrize("path", ["/v1/stream", "/v1/events"])
async def test_a_websocket_over_the_limit_is_429(serve: Serve, path: str) -> None:
    client = await serve(Limits(streams=1))
    async with client.session.ws_connect(client.node.url + path):
        await until(lambda: len(client.node.api.shared.websockets) == 1)
        with pytest.raises(aiohttp.WSServerHandshakeError, match="429") as refused:
            await client.session.ws_connect(client.node.url + path)
        assert refused.value.headers is not None
        assert refused.value.headers["Retry-After"] == "1"
    await until(lambda: not client.node.api.shared.websockets)
    async with client.session.ws_connect(client.node.url + path):
        assert met(client) == {"streams_max": 1}


async def test_operations_that_wait_for_the_leader_are_limited(client: Client) -> None:
    client.replica.refuse = ForwardLimitReached("4,000 operations wait for the leader already")
    reply = await client("POST", "/q/jobs", data=b"x")
    assert (reply.status, reply.headers["Retry-After"]) == (429, "1")
    metrics = (await client("GET", "/metrics")).data.decode()
    assert 'raftq_limits_met_total{limit="forwards_max"} 1' in metrics


async def test_every_limit_is_counted_in_the_metrics(serve: Serve, connect: Connect) -> None:
    client = await serve(Limits(target_bytes=600))
    assert (await (await connect(client)).ask(b"GET /%b HTTP/1.1\r\nHost: x\r\n\r\n" % (b"a" * 600))).status == 414
    text = (await client("GET", "/metrics")).data.decode()
    for limit in LIMITS:
        count = float(limit == "target_bytes_max")
        assert f'raftq_limits_met_total{{limit="{limit}"}} {count}\n' in text
    assert "\nraftq_connections 2.0\n" in text or "\nraftq_connections 1.0\n" in text
    assert "\nraftq_connections_limit 20000.0\n" in text
