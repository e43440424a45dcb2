"""Clients that come or go all at once are handled over several loop iterations, so that heartbeats pass in between."""

import asyncio

import pytest
from structlog.testing import capture_logs

from raftq.api.state.loop_throttle import CALLS_MAX
from tests.support.waiting import until

CLIENTS = 4 * CALLS_MAX
BODY = b'{"wait_seconds":60}'
POLL = b"POST /v1/queues/jobs/lease HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
POLL += b"Content-Length: %d\r\n\r\n%b" % (len(BODY), BODY)


async def largest_step(polls, goal):
    """Return the largest change of the number of polls in one loop iteration, until that number is `goal`."""
    largest = 0
    while (before := polls.used) != goal:
        await asyncio.sleep(0)
        largest = max(largest, abs(polls.used - before))
    return largest


@pytest.mark.sweep
async def test_a_burst_of_long_polls_begins_and_ends_in_steps(client, connect):
    await client("PUT", "/v1/queues/jobs", {})
    shared = client.node.api.shared
    connections = [await connect(client) for _ in range(CLIENTS)]
    await until(lambda: sum(each.established for each in client.node.api.listener.open.all) > CLIENTS)
    for each in connections:
        each.writer.write(POLL)
    assert await largest_step(shared.admission.long_polls, CLIENTS) <= 2 * CALLS_MAX

    await until(lambda: shared.waiters.waiting() == CLIENTS)
    for each in connections:
        each.writer.close()
    assert await largest_step(shared.admission.long_polls, 0) <= 2 * CALLS_MAX
    await client.enqueue("a")
    assert len(await client.lease()) == 1


async def test_half_closed_health_checks_get_their_responses_in_a_burst(client, connect):
    connections = [await connect(client) for _ in range(CLIENTS)]
    for each in connections:
        each.writer.write(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
        each.writer.write_eof()
    assert {(await each.reader.read())[:12] for each in connections} == {b"HTTP/1.1 200"}


async def test_the_audit_log_has_the_address_of_a_client_that_left_before_its_turn(client, connect, monkeypatch):
    shared, turn = client.node.api.shared, asyncio.Event()
    monkeypatch.setattr(shared.throttle, "wait_turn", turn.wait)
    raw = await connect(client)
    raw.writer.write(b"POST /v1/queues/jobs/purge HTTP/1.1\r\nHost: localhost\r\nOrigin: http://other.example\r\n\r\n")
    raw.writer.write_eof()
    assert await raw.reader.read() == b""
    with capture_logs() as lines:
        turn.set()
        await until(lambda: lines)
    assert (lines[0]["status"], lines[0]["remote"]) == (403, "127.0.0.1")
