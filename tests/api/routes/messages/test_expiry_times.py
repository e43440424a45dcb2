"""A message that is shown, peeked at or leased says when it expires."""

from typing import Any

import pytest

from raftq import AsyncClient
from tests.api.conftest import Client

MESSAGES = "/v1/queues/jobs/messages"


def lifetimes(messages: list[dict[str, Any]]) -> list[float | None]:
    """Return the seconds from the enqueue of each message to its expiry."""
    return [
        (one["expires_at_ms"] - one["enqueued_at_ms"]) / 1000 if "expires_at_ms" in one else None for one in messages
    ]


async def peek(client: Client, state: str = "ready", queue: str = "jobs") -> list[dict[str, Any]]:
    messages: list[dict[str, Any]] = (await client("GET", f"/v1/queues/{queue}/messages?state={state}")).json[
        "messages"
    ]
    return messages


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, [60, 60, None, 600]),
        ({"retention_seconds": 100}, [60, 60, 100, 100]),
        ({"fair": True}, [60, 60, None, 600]),
    ],
)
async def test_the_earlier_of_ttl_and_retention_is_reported(
    client: Client, settings: dict[str, Any], expected: list[float | None]
) -> None:
    await client("PUT", "/v1/queues/jobs", settings)
    messages = [{"body": 0, "expires_seconds": seconds} for seconds in (60, 60, None, 600)]
    await client("POST", MESSAGES, {"messages": messages})
    ready = await peek(client)
    assert lifetimes(ready) == expected
    assert lifetimes([(await client("GET", f"{MESSAGES}/{one['id']}")).json for one in ready]) == expected
    leased = [
        *(await client("POST", "/v1/queues/jobs/lease", {"max": 1})).json["messages"],
        *(await client("POST", "/v1/queues/jobs/lease", {"max": 3})).json["messages"],
    ]
    assert lifetimes(leased) == expected
    assert lifetimes(await peek(client, "leased")) == expected


async def test_retention_counts_from_the_end_of_the_first_delay_only(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"retention_seconds": 100})
    await client("POST", MESSAGES, {"body": 0, "delay_seconds": 20})
    assert lifetimes(await peek(client, "delayed")) == [120]
    client.replica.later(30)
    [message] = await client.lease("jobs")
    assert lifetimes([message]) == [120]
    await client("POST", "/v1/queues/jobs/nack", {"receipts": [message["receipt"]], "delay_seconds": 10})
    assert lifetimes(await peek(client, "delayed")) == [120]
    client.replica.later(89)
    assert lifetimes(await peek(client)) == [120]
    client.replica.later(2)
    assert await peek(client) == []


async def test_a_ttl_that_passes_during_a_lease_is_in_the_past_and_a_dead_letter_has_none(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"dead_letter_queue": "dead"})
    await client("POST", MESSAGES, {"body": 0, "expires_seconds": 5})
    [message] = await client.lease("jobs")
    client.replica.later(10)
    [seconds] = lifetimes(await peek(client, "leased"))
    assert seconds is not None
    assert 5 <= seconds <= 10
    await client("POST", "/v1/queues/jobs/reject", {"receipts": [message["receipt"]]})
    assert lifetimes(await peek(client, queue="dead")) == [None]


@pytest.mark.sweep
async def test_python_gets_the_time_from_peeks_streams_and_deliveries(client: Client) -> None:
    async with AsyncClient(client.node.url) as python:
        queue = python.queue("jobs")
        for _ in range(2):
            await queue.enqueue(0, expires_seconds=60)
        first, second = (await queue.peek()).messages
        assert first.expires_at_ms == first.enqueued_at_ms + 60_000
        async with python.stream() as stream:
            assert (await stream.lease("jobs"))[0].expires_at_ms == first.expires_at_ms
        async with queue.consume() as consumer, await anext(consumer) as delivery:
            assert delivery.expires_at_ms == second.enqueued_at_ms + 60_000
