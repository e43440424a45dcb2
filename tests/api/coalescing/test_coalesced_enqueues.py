"""Concurrent single enqueues share a command, and each has the response and the effect that it would have alone."""

import asyncio
from random import Random
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from raftq.api.http import token_format
from raftq.queues import commands, message_format
from raftq.queues.commands import DefineQueue, Enqueue, EnqueuePart, EnqueueSingles, Grant, QueueSettings, RequestKey
from raftq.queues.replies import Refused
from raftq.replication.replica import NotLeader, OutcomeUnknown, Overloaded, Quarantined, TokenRefused
from tests.api.coalescing.helpers import accepted_connections, post, send_together
from tests.api.conftest import Client, Connect, Serve
from tests.api.raw_http_client import Answered
from tests.queues.conftest import QUEUE, blob
from tests.support.waiting import until

DEFINITIONS = [
    DefineQueue(QUEUE, QueueSettings()),
    DefineQueue("other/jobs", QueueSettings()),
    DefineQueue("default/small", QueueSettings(max_messages=9)),
    DefineQueue("default/light", QueueSettings(max_bytes=300)),
    DefineQueue("default/jobs.fifo", QueueSettings(max_leased_per_group=1)),
    DefineQueue("default/spread", QueueSettings(), partitions=3),
    commands.DefineQueueWithOptions("default/fair", QueueSettings(), options={"fair": 1}),
]
NAMES = ["jobs", "small", "light", "jobs.fifo", "spread", "fair", "missing"]
#: Name -> (token, the queues that it may enqueue into).
TOKENS = {"web": (token_format.new(), "*"), "cron": (token_format.new(), "*"), "guest": (token_format.new(), "fair")}
#: Values of optional fields. Some of them are invalid.
FIELDS: dict[str, list[Any]] = {
    "group": ["a", "b", ""],
    "dedup_id": ["x", "y", "z"],
    "attributes": [{"traceparent": "00-1-2-01"}, {"n": 1}, []],
    "priority": [0, 5, 10],
    "delay_seconds": [0, 1],
    "replace_key": ["k"],
    "expires_seconds": [100],
}


async def started(serve: Serve) -> Client:
    client = await serve()
    for command in DEFINITIONS:
        client.replica.apply(command)
    for name, (token, names) in TOKENS.items():
        digest = token_format.digest(token.secret)
        client.replica.apply(commands.CreateToken(token.id, digest, name, "*", [Grant("produce", names)]))
    client.replica.applied.clear()
    return client


def native_request(queue: str, message: dict[str, Any], headers: dict[str, str], **fields: Any) -> bytes:
    """Return an enqueue in the form that the Python client sends."""
    formats = {"Content-Type": "application/msgpack", "Accept": "application/msgpack"}
    body = msgspec.msgpack.encode({"messages": [message], **fields})
    return post(f"/v1/queues/{queue}/messages", headers | formats, body)


def sqs_request(queue: str, message: dict[str, Any], request_id: str | None) -> bytes:
    names = {"body": "MessageBody", "group": "MessageGroupId", "dedup_id": "MessageDeduplicationId"}
    content = {"QueueUrl": queue} | {field: message[name] for name, field in names.items() if name in message}
    headers = {"X-Amz-Target": "AmazonSQS.SendMessage"} | ({"amz-sdk-invocation-id": request_id} if request_id else {})
    return post("/", headers, msgspec.json.encode(content))


def random_requests(random: Random, prefix: str, *, has_tokens: bool) -> dict[str, bytes]:
    """Return requests by the unique body of their message. They differ in few ways, so that many share a command."""
    queues, varying = random.choices(NAMES, k=2), random.sample([*FIELDS], 2)
    id_count, sqs_rate = random.choice([30, 10**9, 10**9]), 0 if has_tokens else random.choice([0, 0, 0.5, 1])
    requests = {}
    for number in range(16):
        body, queue = f"<{prefix}-{number}>", random.choice([queues[0]] * 6 + queues)
        message = {name: random.choice(FIELDS[name]) for name in varying if random.random() < 0.5} | {"body": body}
        request_id = random.choice([None, *[f"r{random.randrange(id_count)}"] * 4])
        headers = {"Raftq-Worker": f"w{number % 2}", "Raftq-Namespace": random.choice(["default"] * 9 + ["other"])}
        if has_tokens:
            headers["Authorization"] = f"Bearer {token_format.text(TOKENS[random.choice(['web', 'web', *TOKENS])][0])}"
        if random.random() < sqs_rate:
            requests[body] = sqs_request(queue, message, request_id)
        else:
            seconds = random.choice([None, None, None, 2]) if request_id else None
            requests[body] = native_request(queue, message, headers, request_id=request_id, request_seconds=seconds)
    return requests


def record_order(client: Client) -> list[str]:
    """Return a list that receives the body of each request at the moment at which the request is decided."""
    order, apply = list[str](), client.replica.apply

    def recording(command: Any) -> Any:
        committed = apply(command)
        is_shared = isinstance(command, EnqueueSingles)
        if isinstance(command, Enqueue) or (is_shared and not isinstance(committed.reply, Refused)):
            messages = message_format.unpack((command.part if is_shared else command.parts[0]).blob)
            order.extend(msgspec.json.decode(message_format.unpack_message(data).body) for data in messages)
        return committed

    client.replica.apply = recording
    return order


def content(response: Answered) -> tuple[int, Any]:
    """Return the status and the body, without the index of the log entry."""
    decoded = (msgspec.msgpack if b"msgpack" in response.head else msgspec.json).decode(response.body)
    return response.status, decoded | {"index": None}


def effects(client: Client) -> list[Any]:
    """Return the node's records of requests, and all stored messages in the order in which they are delivered."""
    shared, replica = client.node.api.shared, client.replica
    found = [shared.counters.responses, dict(shared.producers.last_hour("default", replica.clock_ms))]
    replica.later(2)
    for key in (f"{namespace}/{name}" for namespace in ("default", "other") for name in NAMES):
        while leased := replica.apply(commands.Lease(key, 100, settle=True)).details:
            found.append(leased)
    return found


@pytest.mark.sweep
@pytest.mark.parametrize("has_tokens", [False, True])
@pytest.mark.parametrize("seed", range(3))
async def test_concurrent_requests_act_as_if_they_came_one_after_another(
    serve: Serve, connect: Connect, seed: int, has_tokens: bool
) -> None:
    random, together, alone = Random(seed), await started(serve), await started(serve)
    together.node.tokens_required = alone.node.tokens_required = has_tokens
    connections, connection = await accepted_connections(together, connect, 16), await connect(alone)
    order = record_order(together)
    for burst in range(9):
        if burst % 3 != 2:  # every third burst repeats the previous burst's requests
            requests = random_requests(random, str(burst), has_tokens=has_tokens)
        order.clear()
        responses = dict(zip(requests, await send_together(connections, [*requests.values()]), strict=True))
        for body in [*order, *(body for body in requests if body not in order)]:
            assert content(responses[body]) == content(await connection.ask(requests[body])), requests[body]
        assert together.replica.stale().sums() == alone.replica.stale().sums()
        seconds = random.choice([0, 3, 3])
        for client in (together, alone):
            client.replica.later(seconds)
    assert effects(together) == effects(alone)
    assert (
        together.node.api.shared.coalescers[Enqueue].coalesced
        > 0
        == alone.node.api.shared.coalescers[Enqueue].coalesced
    )


@pytest.mark.parametrize("api", ["native", "SQS"])
async def test_a_retry_gets_the_response_of_a_coalesced_request(serve: Serve, connect: Connect, api: str) -> None:
    client = await started(serve)
    connections = await accepted_connections(client, connect, 6)
    requests = [
        sqs_request("jobs", {"body": name}, name)
        if api == "SQS"
        else native_request("jobs", {"body": name}, {}, request_id=name)
        for name in "abcdef"
    ]
    first = list(map(content, await send_together(connections, requests)))
    assert client.node.api.shared.coalescers[Enqueue].coalesced >= 2
    client.replica.later(1)
    assert list(map(content, await send_together(connections, requests))) == first
    assert client.replica.stale().ready(QUEUE) == 6


def single(number: int, size: int = 1) -> Enqueue:
    return Enqueue(QUEUE, [EnqueuePart(0, None, blob(b"1" * size))], RequestKey(f"r{number}", 1_000))


def propose_together(client: Client, count: int, size: int = 1) -> list[asyncio.Future[Any]]:
    """Propose commands at once. The first does not know of the others, and is proposed alone."""
    return [
        client.node.api.shared.coalescers[Enqueue].propose(single(number, size), "a", None) for number in range(count)
    ]


async def test_a_request_that_arrives_alone_is_proposed_at_once(serve: Serve) -> None:
    client = await started(serve)
    await asyncio.gather(*propose_together(client, 5))
    await propose_together(client, 1)[0]  # shows that the crowd has gone
    client.replica.refuse = Overloaded()
    with pytest.raises(Overloaded):
        propose_together(client, 1)


async def trickle(client: Client, numbers: range, sender: str = "a") -> list[asyncio.Future[Any]]:
    """Propose commands in different iterations of the event loop."""
    futures = []
    for number in numbers:
        futures.append(client.node.api.shared.coalescers[Enqueue].propose(single(number), sender, None))
        for _ in range(3):
            await asyncio.sleep(0)
    return futures


async def test_only_the_requests_of_a_crowd_wait_for_the_commands_in_flight(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftq.api.coalescing.coalescer._WAIT_SECONDS_MAX", 3600)
    client = await started(serve)
    client.replica.gate = asyncio.Event()
    futures = await trickle(client, range(8)) + await trickle(client, range(8, 9), "another client")
    elsewhere = msgspec.structs.replace(single(9), queue="other/jobs")
    futures.append(client.node.api.shared.coalescers[Enqueue].propose(elsewhere, "a", None))
    await until(lambda: elsewhere in client.replica.withheld)
    assert client.replica.withheld == [*map(single, range(5)), elsewhere]
    client.replica.gate.set()
    await asyncio.gather(*futures)
    assert client.replica.applied[-1].request_ids == ["r5", "r6", "r7", "r8"]


async def test_a_crowd_does_not_wait_for_a_slow_commit(serve: Serve) -> None:
    client = await started(serve)
    client.replica.gate = asyncio.Event()
    futures = await trickle(client, range(6))
    await until(lambda: single(5) in client.replica.withheld)
    client.replica.gate.set()
    await asyncio.gather(*futures)


@pytest.mark.parametrize(
    ("led", "leads", "expected"),
    [
        (True, True, [("r1 r2 r3 r4", f"* {QUEUE}", "web")]),
        (False, False, [("r1 r3", f"* {QUEUE}", "web"), ("r2 r4", "b", "cron")]),
        (True, False, [("r1", "a", "web"), ("r2", "b", "cron"), ("r3", "c", "web"), ("r4", "b", "cron")]),
    ],
    ids=["leader", "follower", "deposed leader"],
)
async def test_clients_share_commands_but_no_request_is_forwarded_with_another_token(
    serve: Serve, led: bool, leads: bool, expected: list[tuple[str, str, str]]
) -> None:
    client = await started(serve)
    web, cron = (client.replica.stale().token(TOKENS[name][0].id) for name in ("web", "cron"))
    senders = [("first", None), ("a", web), ("b", cron), ("c", web), ("b", cron)]
    client.replica.propose = spy = Mock(wraps=client.replica.propose)
    client.node.believes = led
    futures = [
        client.node.api.shared.coalescers[Enqueue].propose(single(at), *sender) for at, sender in enumerate(senders)
    ]
    client.node.believes = leads
    await asyncio.gather(*futures)
    assert expected == [
        (command.request.id if type(command) is Enqueue else " ".join(command.request_ids), name, token.name)
        for (command, name, token), _ in spy.call_args_list[1:]
    ]


async def test_requests_with_nothing_in_common_stop_gathering_until_similar_ones_arrive(serve: Serve) -> None:
    client = await started(serve)
    client.replica.propose = spy = Mock(wraps=client.replica.propose)
    for proposed_at_once in (1, 20):
        spy.reset_mock()
        delayed = [Enqueue(QUEUE, [EnqueuePart(0, delay, single(0).parts[0].blob)]) for delay in range(20)]
        futures = [client.node.api.shared.coalescers[Enqueue].propose(command, "a", None) for command in delayed]
        assert spy.call_count == proposed_at_once
        await asyncio.gather(*futures)
    await asyncio.gather(*propose_together(client, 5))
    assert client.replica.applied[-1].request_ids == ["r2", "r3", "r4"]


@pytest.mark.parametrize(("count", "size"), [(600, 1), (40, 4_000)])
async def test_a_shared_command_is_bounded(serve: Serve, count: int, size: int) -> None:
    client = await started(serve)
    await asyncio.gather(*propose_together(client, count, size))
    parts = [command.part for command in client.replica.applied[1:]]
    assert len(parts) == 3
    assert all(len(part.blob) <= message_format.BLOB_BYTES_MAX for part in parts)
    assert client.replica.stale().ready(QUEUE) == count


async def test_nothing_is_proposed_again_after_an_unknown_outcome(serve: Serve) -> None:
    client = await started(serve)
    client.replica.unsure = OutcomeUnknown("leadership was lost")
    outcomes = await asyncio.gather(*propose_together(client, 5), return_exceptions=True)
    assert outcomes == [client.replica.unsure] * 5
    assert list(map(type, client.replica.applied)) == [Enqueue, EnqueueSingles]


async def test_each_command_is_proposed_alone_if_no_leader_took_the_shared_one(serve: Serve) -> None:
    client = await started(serve)
    client.replica.untaken[EnqueueSingles] = 1
    await asyncio.gather(*propose_together(client, 5))
    assert client.replica.applied == list(map(single, range(5)))


@pytest.mark.parametrize("error", [NotLeader("n2"), TokenRefused(), Quarantined("queue"), ZeroDivisionError()])
async def test_every_request_learns_of_a_lasting_error(serve: Serve, error: Exception) -> None:
    client = await started(serve)
    first, *others = propose_together(client, 5)
    client.replica.refuse = error
    await first
    assert await asyncio.gather(*others, return_exceptions=True) == [error] * 4


async def test_a_cancelled_request_does_not_affect_the_others(serve: Serve) -> None:
    client = await started(serve)
    futures = propose_together(client, 5)
    futures.pop(2).cancel()
    assert [committed.reply.spans[0][1] for committed in await asyncio.gather(*futures)] == [1, 2, 4, 5]
