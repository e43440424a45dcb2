"""Concurrent single leases and acks share a command, and each request keeps its own outcome."""

import asyncio

import msgspec

from raftq.api.http import token_format
from raftq.queues import commands
from raftq.queues.commands import AckSingles, Grant, LeaseSingles
from raftq.replication.replica import OutcomeUnknown
from tests.api.coalescing.helpers import accepted_connections, post, send_together
from tests.api.conftest import Client, Connect
from tests.api.routes.messages.helpers import LEASE, proposed
from tests.support.waiting import until

ACK = "/v1/queues/jobs/ack"


def request(path: str, headers: dict[str, str] | None = None, **fields) -> bytes:
    return post(path, {"Content-Type": "application/json"} | (headers or {}), msgspec.json.encode(fields))


async def send(client: Client, connect: Connect, requests: list[bytes]) -> list[dict]:
    responses = await send_together(await accepted_connections(client, connect, len(requests)), requests)
    return [msgspec.json.decode(response.body) for response in responses]


def bodies(responses: list[dict]) -> list:
    return [message["body"] for response in responses for message in response.get("messages", ())]


def receipts(responses: list[dict]) -> list[str]:
    return [message["receipt"] for response in responses for message in response["messages"]]


def queue(client: Client):
    return client.replica.stale().queue("default/jobs")


async def test_each_worker_gets_a_lease_of_its_own_and_the_rest_find_nothing(client: Client, connect: Connect) -> None:
    await client.enqueue(*range(6))
    requests = [request(LEASE, {"Raftq-Worker": f"w{at}"}, request_id=f"r{at}") for at in range(8)]
    responses = await send(client, connect, requests)
    assert proposed(client, LeaseSingles)
    assert sorted(bodies(responses)) == list(range(6))
    holders = {f"w{at}" for at, response in enumerate(responses) if response["messages"]}
    assert {lease.worker for lease in client.replica.stale().active_leases("default/jobs", 10, 0)} == holders
    assert await send(client, connect, requests) == responses, "retries get their first replies"


async def test_each_ack_gets_its_own_status(client: Client, connect: Connect) -> None:
    await client.enqueue(*range(6))
    held = receipts(await send(client, connect, [request(LEASE)] * 6))
    await client("POST", "/v1/queues/jobs/release", {"receipts": [held[3]]})
    responses = await send(client, connect, [request(ACK, receipts=[receipt]) for receipt in held])
    assert proposed(client, AckSingles)
    statuses = ["done", "done", "done", "gone", "done", "done"]
    assert [response["results"] for response in responses] == [
        [{"receipt": receipt, "status": status}] for receipt, status in zip(held, statuses, strict=True)
    ]


async def test_lost_responses_of_shared_commands_are_recovered_by_retries(client: Client, connect: Connect) -> None:
    await client.enqueue(*range(18))
    held = receipts(await send(client, connect, [request(LEASE)] * 6))
    requests = [request(LEASE, ack=[receipt], request_id=receipt) for receipt in held]
    client.replica.unsure = OutcomeUnknown()
    assert {response["applied"] for response in await send(client, connect, requests)} == {"unknown"}
    assert proposed(client, AckSingles)
    client.replica.unsure = None
    responses = await send(client, connect, requests)
    assert sorted(bodies(responses)) == list(range(6, 12))
    assert {response["acked"][0]["status"] for response in responses} == {"done"}
    assert (queue(client).acked, queue(client).leased) == (6, 6)


async def test_an_abandoned_attempt_leases_nothing_and_fails_no_other_request(client: Client, connect: Connect) -> None:
    await client.enqueue(*range(6))
    client.replica.apply(commands.CheckAttempts([commands.Attempt(0, 3, 1)]))
    requests = [request(LEASE, {"Rq-Attempt": f"0-{at:016x}-0"}) for at in range(6)]
    responses = await send(client, connect, requests)
    assert [response.get("status") for response in responses] == [None, None, None, 412, None, None]
    assert len(bodies(responses)) == queue(client).leased == 5


async def test_each_request_needs_its_own_rights(client: Client, connect: Connect) -> None:
    await client.enqueue(*range(6))
    tokens = {"consume": token_format.new(), "produce": token_format.new()}
    for scope, token in tokens.items():
        digest = token_format.digest(token.secret)
        client.replica.apply(commands.CreateToken(token.id, digest, scope, "*", [Grant(scope, "*")]))
    connections = await accepted_connections(client, connect, 6)
    client.node.tokens_required = True
    headers = [{"Authorization": f"Bearer {token_format.text(token)}"} for token in tokens.values()] * 3
    responses = await send_together(connections, [request(LEASE, one) for one in headers])
    assert ([response.status for response in responses], queue(client).leased) == ([200, 403] * 3, 3)


async def test_different_lease_times_share_no_command(client: Client, connect: Connect) -> None:
    await client.enqueue(*range(8))
    await send(client, connect, [request(LEASE, lease_seconds=1 + 99 * (at % 2)) for at in range(8)])
    client.replica.later(2)
    assert (len(proposed(client, LeaseSingles)), queue(client).leased) == (2, 4)


async def test_requests_beyond_the_byte_limit_lease_by_themselves(
    client: Client, connect: Connect, monkeypatch
) -> None:
    monkeypatch.setattr("raftq.api.coalescing.shared_commands._LEASED_BYTES_MAX", 1)
    await client.enqueue(*range(6))
    assert sorted(bodies(await send(client, connect, [request(LEASE)] * 6))) == list(range(6))
    assert proposed(client, LeaseSingles)


async def test_the_message_of_a_client_that_has_left_is_released_alone(client: Client, connect: Connect) -> None:
    await client.enqueue(*range(4))
    connections = await accepted_connections(client, connect, 4)
    client.replica.gate = asyncio.Event()
    for raw in connections:
        raw.writer.write(request(LEASE))
    await until(lambda: any(isinstance(command, LeaseSingles) for command in client.replica.withheld))
    open_connections = client.node.api.shared.counters.connections
    connections.pop().writer.close()
    await until(lambda: client.node.api.shared.counters.connections < open_connections)
    client.replica.gate.set()
    assert len(bodies([msgspec.json.decode((await raw.answer()).body) for raw in connections])) == 3
    await until(lambda: queue(client).ready == 1)
    assert queue(client).leased == 3
