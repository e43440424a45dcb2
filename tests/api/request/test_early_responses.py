"""A response that precedes the end of its request's body reaches the client, and harms no later request."""

import asyncio
from itertools import pairwise
from random import Random

import pytest

from raftq.api.interfaces import Limits
from tests.api.request.helpers import connection_of
from tests.support.waiting import until


def enqueue(size):
    body = b'{"body":"%b"}' % (b"x" * size)
    head = b"POST /v1/queues/jobs/messages HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
    return head + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)


def respond_with(client, status):
    client.node.tokens_required = status == 401
    client.replica.leading = status != 307
    client.replica.leader = "n2" if status == 307 else client.replica.node_id
    client.node.url_of_leader = "http://n2"


async def send_in_pieces(raw, data, rng):
    cuts = sorted(rng.randint(0, len(data)) for _ in range(rng.randrange(3)))
    for start, end in pairwise([0, *cuts, len(data)]):
        raw.writer.write(data[start:end])
        await raw.writer.drain()
        for _ in range(rng.randrange(4)):
            await asyncio.sleep(0)


@pytest.mark.sweep
@pytest.mark.parametrize("status", [307, 401])
@pytest.mark.parametrize("size", [100, 200_000], ids=["fast parser", "aiohttp"])
async def test_a_valid_request_after_an_early_response_is_stored(client, connect, status, size):
    for seed in range(15):
        rng = Random(seed)
        first = enqueue(size)
        # The node waits a moment for the rest of a small body, so only one such body is held back.
        held_bytes = rng.randrange(size) if size > 100 or not seed else 0
        sent_bytes = len(first) - held_bytes
        raw = await connect(client)
        respond_with(client, status)
        await send_in_pieces(raw, first[:sent_bytes], rng)
        response = await raw.answer()
        assert response.status == status
        respond_with(client, 201)
        rest = first[sent_bytes:]
        if response.is_last:
            await send_in_pieces(raw, rest, rng)
            assert await raw.reader.read() == b""  # a reset would raise
            raw = await connect(client)
            rest = b""
        await send_in_pieces(raw, rest + enqueue(rng.choice([100, 500_000])), rng)
        assert (await raw.answer()).status == 201, seed


async def test_the_connection_stays_open_while_the_body_keeps_arriving(serve, connect, monkeypatch):
    client = await serve(Limits(linger_seconds=1000, read_seconds=100_000))
    respond_with(client, 307)
    raw = await connect(client)
    request = enqueue(200_000)
    assert (await raw.ask(request[:-5])).status == 307
    connection = connection_of(client, raw)
    loop = asyncio.get_running_loop()
    for byte in request[-5:-1]:
        monkeypatch.setattr(loop, "time", lambda now=loop.time: now() + 600)
        raw.writer.write(bytes([byte]))
        await until(lambda: connection.deadline > loop.time() + 700)
    assert not connection.transport.is_closing()
    connection.time_out()
    assert await raw.reader.read() == b""
