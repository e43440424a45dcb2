"""A request, a stream and a connection free their buffers when they end, without the cycle collector."""

import asyncio
import gc
from collections import Counter
from contextlib import suppress

import aiohttp
import pytest
from aiohttp.web_ws import WebSocketResponse

from raftq import NewMessage
from raftq.api.request.connection import Connection, HttpProtocol
from raftq.api.request.context import RequestContext
from raftq.client.client import AsyncClient
from raftq.client.connection.api_request import ApiRequest
from raftq.client.connection.request_retries import Patience
from raftq.client.errors import RaftqError
from raftq.queues import commands
from raftq.queues.views.next_lease_estimate import Lookahead
from raftq.replication.replica import NotLeader, OutcomeUnknown, Overloaded
from tests.api.conftest import Client
from tests.support.waiting import until

OWNERS = (RequestContext, Connection, HttpProtocol, WebSocketResponse, Lookahead, ApiRequest, NewMessage)
LARGE = "x" * 100_000
SQS = {"Content-Type": "application/x-amz-json-1.0"}


async def post(client, path, body, status, headers=None):
    assert (await client("POST", path, body, headers={"Connection": "close", **(headers or {})})).status == status


async def sqs(client, action, status, queue="jobs", **fields):
    body = {"QueueUrl": f"http://x/000000000000/{queue}", **fields}
    await post(client, "/", body, status, {**SQS, "X-Amz-Target": f"AmazonSQS.{action}"})


async def abort_after(client, data, condition):
    _, writer = await asyncio.open_connection("127.0.0.1", client.node.port)
    writer.write(data)
    await until(condition)
    writer.transport.abort()


async def full_queue(client):
    for body in (1, LARGE):
        await post(client, "/v1/queues/full/messages", {"messages": [{"body": body}] * 2}, 429)


async def invalid_request(client):
    await post(client, "/v1/queues/jobs/messages", {"body": LARGE, "priority": "high"}, 422)


async def unknown_outcome(client):
    client.replica.unsure = OutcomeUnknown("the leader has changed")
    await asyncio.gather(*(post(client, "/v1/queues/jobs/messages", {"body": 1}, 503) for _ in range(4)))
    client.replica.unsure = None


async def overloaded_leader(client):
    client.replica.refuse = Overloaded()
    await asyncio.gather(*(post(client, "/v1/queues/jobs/messages", {"body": 1}, 429) for _ in range(4)))
    client.replica.refuse = None


async def success_after_a_change_of_leader(client):
    client.replica.untaken[commands.Enqueue] = 3
    await sqs(client, "SendMessage", 200, MessageBody=LARGE)


async def lost_leader(client):
    client.replica.refuse = NotLeader(None)
    await post(client, "/v1/queues/jobs/messages", {"body": LARGE}, 503)
    client.replica.refuse = None


async def lease_of_a_large_queue(client):
    await post(client, "/v1/queues/jobs/messages", {"messages": [{"body": LARGE}] * 12}, 201)
    await post(client, "/v1/queues/jobs/lease", {}, 200)


async def refused_sqs_requests(client):
    await sqs(client, "SendMessageBatch", 503, "full", Entries=[{"Id": name, "MessageBody": LARGE} for name in "ab"])
    await sqs(client, "SendMessageBatch", 200, Entries=[{"Id": "a", "MessageBody": f"{LARGE}\0"}])
    await sqs(client, "ChangeMessageVisibility", 400, ReceiptHandle="wrong", VisibilityTimeout=1)


async def half_a_body(client):
    head = b"POST /q/jobs HTTP/1.1\r\nHost: x\r\nContent-Length: 900000\r\n\r\n"
    await abort_after(client, head + LARGE.encode(), lambda: client.node.api.shared.counters.in_flight)


async def malformed_head(client):
    await abort_after(client, b"\0" * 1000, lambda: client.node.api.shared.counters.responses["", "", 400])


async def abandoned_long_poll(client):
    poll = b"POST /v1/queues/jobs/lease HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
    poll += b'Content-Length: 20\r\n\r\n{"wait_seconds": 30}'
    await abort_after(client, poll, client.node.api.shared.waiters.waiting)


async def stream(client, *, aborts=False):
    async with aiohttp.ClientSession() as session, session.ws_connect(f"{client.node.url}/v1/stream") as socket:
        operations = [
            {"op": "subscribe", "queue": "jobs", "credit": 1},
            {"op": "enqueue", "queue": "jobs", "body": LARGE},
            {"op": "enqueue", "queue": "full", "messages": [{"body": LARGE}] * 2},
            {"op": "lease", "queue": "missing"},
            {"op": "unknown"},
            {"op": "lease", "queue": "full", "wait_seconds": 30},
        ]
        await socket.send_json([{"id": number, **operation} for number, operation in enumerate(operations)])
        items = []
        while len(items) < len(operations):  # a push arrives instead of the long poll's response
            items += await socket.receive_json()
        if aborts:
            for connection in client.node.api.listener.open.all:
                connection.transport.abort()


async def aborted_stream(client):
    await stream(client, aborts=True)


async def event_stream(client):
    async with aiohttp.ClientSession() as session, session.ws_connect(f"{client.node.url}/v1/events") as socket:
        await socket.receive_json()


async def errors_in_the_python_client(client):
    async with (
        AsyncClient(client.node.url, patience=Patience(waits_for_queue=False)) as python,
        python.stream() as piped,
    ):
        for call in (
            lambda: python.enqueue("full", [NewMessage(body=LARGE)] * 2),
            lambda: python.queue("jobs").enqueue(LARGE * 11),
            lambda: python.lease("missing"),
            lambda: piped.enqueue("jobs", NewMessage(body=LARGE * 11)),
        ):
            with pytest.raises(RaftqError):
                await call()


def count_owners():
    return Counter(type(item).__name__ for item in gc.get_objects() if isinstance(item, OWNERS))


@pytest.mark.parametrize(
    "scenario",
    [
        *(full_queue, invalid_request, unknown_outcome, overloaded_leader, success_after_a_change_of_leader),
        *(lost_leader, lease_of_a_large_queue, refused_sqs_requests, half_a_body, malformed_head, abandoned_long_poll),
        *(stream, aborted_stream, event_stream, errors_in_the_python_client),
    ],
)
async def test_buffers_are_freed_without_the_cycle_collector(client: Client, scenario) -> None:
    for queue, settings in {"jobs": {}, "full": {"max_messages": 1}}.items():
        await client("PUT", f"/v1/queues/{queue}", settings, headers={"Connection": "close"})
    await until(lambda: not client.node.api.shared.counters.connections)
    gc.collect()
    gc.freeze()  # so that `get_objects` returns only the objects of the scenario
    gc.disable()
    try:
        await scenario(client)
        await until(lambda: not client.node.api.shared.counters.connections)
        await until(lambda: not client.node.api.shared.counters.in_flight)
        client.replica.later(0)  # drops the `Lookahead` that the view has cached
        with suppress(TimeoutError):
            await until(lambda: not count_owners())
        assert count_owners() == {}
    finally:
        gc.enable()
