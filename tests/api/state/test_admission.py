"""Admission control: the budgets for requests in flight and for bytes held in memory, which clients share."""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from raftq.api.interfaces import Limits
from raftq.api.state.admission import REFUSAL_SECONDS_MAX, Admission, Budget
from tests.api.conftest import Client, Serve
from tests.api.raw_http_client import Raw
from tests.support.waiting import until

MIB = 1024 * 1024
Open = Callable[[Client, str], Awaitable[Raw]]


def head(size: int, queue: str = "jobs") -> bytes:
    return f"POST /v1/queues/{queue}/messages HTTP/1.1\r\nHost: x\r\nContent-Length: {size}\r\n\r\n".encode()


def large(size: int) -> bytes:
    return b'{"body":"%b"}' % (b"x" * (size - len(b'{"body":""}')))


@pytest.fixture
async def connect() -> AsyncIterator[Open]:
    """Return a function that connects from a given source address. Each address counts as a separate client."""
    opened: list[Raw] = []

    async def connect(client: Client, source: str) -> Raw:
        own = socket.socket()
        # a small buffer, so that unread bytes stay on the node
        own.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        own.bind((source, 0))
        own.setblocking(False)
        await asyncio.get_running_loop().sock_connect(own, ("127.0.0.1", client.node.port))
        opened.append(Raw(*await asyncio.open_connection(sock=own, limit=4096)))
        return opened[-1]

    yield connect
    for raw in opened:
        raw.writer.close()


# Budgets


def test_one_client_leaves_an_eighth_for_the_next() -> None:
    budget = Budget(320)
    assert sum(budget.try_acquire("crowd") for _ in range(1000)) == 280
    assert budget.try_acquire("quiet")
    assert not budget.try_acquire("crowd")
    budget.release("quiet")
    budget.release("crowd", 280)
    assert budget.used == 0
    assert not budget._used_by


def test_a_budget_is_never_exceeded_by_many_clients() -> None:
    budget = Budget(100)
    assert sum(budget.try_acquire(f"client {number}", 3) for number in range(1000)) == 33


def test_an_unused_budget_has_room_for_any_amount() -> None:
    budget = Budget(100)
    assert budget.try_acquire("a", 1000)
    assert not budget.try_acquire("b")


def test_a_client_that_reads_no_responses_gets_no_more() -> None:
    budget = Budget(100)
    budget.force_acquire("a", 120)  # responses are charged even beyond the limit
    assert not budget.has_room("a")
    budget.release("a", 70)
    assert budget.has_room("a")


async def test_a_flood_of_refusals_is_answered_at_a_bounded_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    delays: list[float] = []

    async def sleep(seconds: float) -> None:
        delays.append(seconds)

    admission = Admission(Limits(requests=1))
    monkeypatch.setattr(asyncio, "sleep", sleep)
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: 1000.0)
    for _ in range(10_000):
        await admission.delay_refusal()
    assert delays[0] == 0
    assert delays[400] == pytest.approx(1)
    assert delays[-1] == REFUSAL_SECONDS_MAX


# The memory budget


async def test_bodies_in_memory_have_one_budget(serve: Serve, connect: Open) -> None:
    client = await serve(Limits(held_bytes=9 * MIB // 8, linger_seconds=0.05))
    held_bytes = client.node.api.shared.admission.held_bytes
    begun = await connect(client, "127.0.0.2")
    begun.writer.write(head(MIB) + b"{")
    await until(lambda: held_bytes.used == MIB)
    refused = await (await connect(client, "127.0.0.2")).ask(head(MIB))
    assert (refused.status, refused.limit, refused.is_last) == (429, "held_bytes_max", True)
    assert b"Retry-After: 1\r\n" in refused.head
    small = await (await connect(client, "127.0.0.2")).ask(head(10) + b'{"body":1}')
    assert small.status == 201
    other = await connect(client, "127.0.0.3")
    assert (await other.ask(head(MIB // 8) + large(MIB // 8))).status == 201
    begun.writer.write(large(MIB)[1:])
    assert (await begun.answer()).status == 201
    assert held_bytes.used == 0


async def test_a_body_that_stops_in_the_middle_gives_its_bytes_back(serve: Serve, connect: Open) -> None:
    client = await serve(Limits(held_bytes=MIB, read_seconds=0.3, linger_seconds=0.05))
    stopped = await connect(client, "127.0.0.2")
    stopped.writer.write(head(MIB) + b"{")
    await until(lambda: client.node.api.shared.admission.held_bytes.used == MIB)
    waits = await connect(client, "127.0.0.3")
    gone = await connect(client, "127.0.0.4")
    gone.writer.write(head(MIB))
    gone.writer.close()
    assert (await stopped.answer()).limit == "body_seconds_max"
    answered = await waits.ask(head(MIB // 2) + large(MIB // 2))
    assert answered.status == 201
    assert client.node.api.shared.admission.held_bytes.used == 0


@pytest.mark.slow
async def test_responses_that_nobody_reads_count_as_well(serve: Serve, connect: Open) -> None:
    client = await serve(Limits(held_bytes=15 * MIB))
    for _ in range(3):
        await client.enqueue(*["x" * (MIB - 1000)] * 7)
    lease = b'{"max":7}'
    ask = b"POST /v1/queues/jobs/lease HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (len(lease), lease)
    silent = await connect(client, "127.0.0.2")
    silent.writer.write(ask)
    await until(lambda: client.node.api.shared.admission.held_bytes.used > 6 * MIB)
    silent_again = await connect(client, "127.0.0.2")
    silent_again.writer.write(ask)
    await until(lambda: client.node.api.shared.admission.held_bytes.used > 12 * MIB)
    refused = await (await connect(client, "127.0.0.2")).ask(ask)
    assert (refused.status, refused.limit) == (429, "held_bytes_max")
    for raw in (silent, silent_again):
        assert (await raw.answer()).status == 200
    await until(lambda: client.node.api.shared.admission.held_bytes.used == 0)
    assert (await (await connect(client, "127.0.0.2")).ask(ask)).status == 200


async def status_of(client: Client, method: str, path: str, json: Any = None) -> int:
    return (await client(method, f"/v1/queues/jobs/{path}", json)).status


@pytest.mark.sweep
async def test_leases_count_with_the_next_messages_before_they_are_proposed(serve: Serve) -> None:
    client = await serve(Limits(held_bytes=15 * MIB // 2))
    held_bytes, replica = client.node.api.shared.admission.held_bytes, client.node.replica
    await client.enqueue(*["small"] * 10)
    await client.enqueue(*["x" * (MIB - 1000)] * 7)
    await client.enqueue(*["x" * (MIB - 1000)] * 7)
    replica.gate = asyncio.Event()
    small = asyncio.create_task(client.lease(max=10))
    await until(lambda: len(replica.withheld) == 1)
    assert held_bytes.used == 0
    large = asyncio.create_task(client.lease(max=7))
    await until(lambda: len(replica.withheld) == 2)
    assert 6 * MIB < held_bytes.used < 8 * MIB
    assert await status_of(client, "POST", "lease", {"max": 7}) == 429
    replica.gate.set()
    assert [len(await small), len(await large)] == [10, 7]
    await until(lambda: held_bytes.used == 0)
    # the refused request leased nothing
    assert [message["deliveries"] for message in await client.lease(max=7)] == [1] * 7


@pytest.mark.slow
async def test_parallel_leases_of_large_messages_count_although_each_asks_for_many(serve: Serve) -> None:
    client = await serve(Limits(held_bytes=32 * MIB))
    replica = client.node.replica
    for _ in range(8):
        await client.enqueue(*["x" * (MIB - 1000)] * 7)
    replica.gate = asyncio.Event()
    leases = [asyncio.create_task(client("POST", "/v1/queues/jobs/lease", {"max": 1000})) for _ in range(7)]
    await until(lambda: len(replica.withheld) + sum(lease.done() for lease in leases) == len(leases))
    replica.gate.set()
    replies = [await lease for lease in leases]
    counts = [len(reply.json["messages"]) for reply in replies if reply.status == 200]
    assert {reply.status for reply in replies} == {200, 429}
    assert 24 <= sum(counts) <= 32
    assert await client.lease(max=1000), "a client that has read its answers gets more"


@pytest.mark.sweep
async def test_a_lease_gets_the_messages_for_which_there_is_memory(serve: Serve) -> None:
    client = await serve(Limits(held_bytes=8 * MIB))
    held_bytes = client.node.api.shared.admission.held_bytes
    await client.enqueue(*["x" * (MIB - 1000)] * 7)
    held_bytes.force_acquire("other", 5 * MIB)
    assert len(await client.lease(max=7)) == 3
    held_bytes.force_acquire("other", 2 * MIB + MIB // 2)
    for _ in range(5):
        assert await status_of(client, "POST", "lease", {"max": 7}) == 429
    held_bytes.release("other", 15 * MIB // 2)
    assert len(await client.lease(max=7)) == 4


async def test_a_repeated_lease_counts_with_the_messages_that_it_had(serve: Serve) -> None:
    client = await serve(Limits(held_bytes=2 * MIB))
    held_bytes = client.node.api.shared.admission.held_bytes
    await client.enqueue("x" * (MIB - 1000))
    await client.enqueue(*["small"] * 10)
    lease = {"max": 1, "request_id": "one"}
    assert await status_of(client, "POST", "lease", lease) == 200
    held_bytes.force_acquire("other", 3 * MIB // 2)
    assert await status_of(client, "POST", "lease", lease) == 429
    assert await status_of(client, "POST", "lease", {"max": 1, "request_id": "two"}) == 200


async def test_a_follower_counts_the_leases_of_its_clients(serve: Serve) -> None:
    follower, leader = await serve(Limits(held_bytes=2 * MIB)), await serve()
    follower.node.follow(leader.node.url, leader.node)
    await leader.enqueue("x" * (MIB - 1000))
    # now the follower has applied the message
    await follower("GET", "/v1/queues/jobs", headers={"Raftq-Forward": "proxy"})
    follower.node.api.shared.admission.held_bytes.force_acquire("other", 3 * MIB // 2)
    assert (await follower("POST", "/q/jobs/take")).status == 429
    assert (await leader("POST", "/q/jobs/take")).status == 200


async def test_reads_of_large_messages_count_as_well(serve: Serve) -> None:
    client = await serve(Limits(held_bytes=4 * MIB))
    held_bytes = client.node.api.shared.admission.held_bytes
    [message_id, *_] = await client.enqueue(*["x" * (MIB - 1000)] * 3)
    for path in ("messages?limit=3", "messages?text=x&limit=3", f"messages/{message_id}"):
        assert await status_of(client, "GET", path) == 200
        held_bytes.force_acquire("other", 7 * MIB // 2)
        assert await status_of(client, "GET", path) == 429
        held_bytes.release("other", 7 * MIB // 2)
        assert held_bytes.used == 0


@pytest.mark.sweep
async def test_messages_on_a_stream_that_nobody_reads_count_as_well(serve: Serve) -> None:
    client = await serve(Limits(held_bytes=12 * MIB))
    held_bytes = client.node.api.shared.admission.held_bytes
    for _ in range(2):
        await client.enqueue(*["x" * (MIB - 1000)] * 7)
    for ask in ({"op": "lease", "id": 1, "max": 7}, {"op": "subscribe", "id": 1, "credit": 7}):
        async with client.session.ws_connect(client.node.url + "/v1/stream", max_msg_size=0) as socket:
            transport: Any = socket._response.connection.transport  # type: ignore[union-attr]
            transport.pause_reading()
            await socket.send_json({**ask, "queue": "jobs"})
            await until(lambda: held_bytes.used >= MIB - 1000)
            transport.resume_reading()
            while "messages" not in str(await socket.receive_json())[:100]:
                pass
        await until(lambda: held_bytes.used == 0)


async def test_frames_that_have_come_in_part_count_as_well(serve: Serve, connect: Open) -> None:
    client = await serve(Limits(held_bytes=MIB))
    raw = await connect(client, "127.0.0.2")
    raw.writer.write(
        b"GET /v1/stream HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
    assert (await raw.reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101 ")
    held_bytes = client.node.api.shared.admission.held_bytes
    raw.writer.write(b"\x81\xff" + (4 * MIB).to_bytes(8, "big") + bytes(4) + b"x" * (MIB // 2))
    await until(lambda: held_bytes.used >= MIB // 2)
    raw.writer.write(b"x" * (MIB // 2))
    assert (await raw.reader.readexactly(4))[2:] == (1013).to_bytes(2, "big")
    raw.writer.close()
    await until(lambda: held_bytes.used == 0)
    assert client.node.api.shared.counters.limit_hits["held_bytes_max"] == 1


async def test_a_frame_that_was_taken_counts_no_more(serve: Serve) -> None:
    client = await serve(Limits(held_bytes=MIB))
    async with client.session.ws_connect(client.node.url + "/v1/stream") as socket:
        for _ in range(8):
            await socket.send_json({"op": "enqueue", "id": 1, "queue": "jobs", "body": "x" * (MIB // 4)})
            assert "answer" in (await socket.receive_json())[0]
            assert client.node.api.shared.admission.held_bytes.used == 0
