"""The body filters of a large publish are matched in steps, before its proposal."""

import asyncio
from collections import Counter

import pytest

from raftq.api.request import publishes
from raftq.queues import commands, versions
from raftq.queues.features.topics import filters
from raftq.replication.commands import SetVersion

COUNT = 40
BODY_BYTES = publishes.STEP_BYTES // 4


def subscribe(client, *numbers):
    accepts = b'{"$body":{"n":%r}}' % list(numbers)
    client.replica.apply(commands.DefineTopic("default/orders"))
    client.replica.apply(commands.Subscribe("default/orders", "default/jobs", accepts))


async def publish(client, **fields):
    """Return the numbers of the messages that the response reports as delivered."""
    messages = [{"body": {"n": n, "text": "x" * BODY_BYTES}, "priority": n % 3} for n in range(COUNT)]
    reply = await client("POST", "/v1/topics/orders/messages", {"messages": messages, **fields})
    assert reply.status == 201, reply
    return [n for n, result in enumerate(reply.json["messages"]) if result["queues"]]


async def stored(client):
    return sorted(message["body"]["n"] for message in await client.lease(max=100))


async def test_each_body_is_parsed_once_and_only_a_few_in_each_iteration_of_the_loop(client, monkeypatch):
    subscribe(client, 1, 5, 39)
    parsed = Counter()
    iteration = 0

    def parse_body(*arguments, parse=filters.parse_body):
        parsed[iteration] += 1
        return parse(*arguments)

    monkeypatch.setattr(filters, "parse_body", parse_body)
    publishing = asyncio.gather(publish(client), publish(client))
    while not publishing.done():
        iteration += 1
        await asyncio.sleep(0)
    assert publishing.result() == [[1, 5, 39]] * 2
    assert await stored(client) == [1, 1, 5, 5, 39, 39]
    assert (parsed.total(), max(parsed.values())) == (2 * COUNT, 4)


@pytest.mark.parametrize("changes", [1, publishes.ROUNDS_MAX + 1])
async def test_the_filters_at_the_time_of_the_commit_decide(client, monkeypatch, changes):
    subscribe(client, 0)
    numbers = list(range(1, changes + 1))

    def propose_after_a_change(*arguments, propose=client.replica.propose):
        if numbers:
            subscribe(client, numbers.pop(0))
        return propose(*arguments)

    monkeypatch.setattr(client.replica, "propose", propose_after_a_change)
    assert await publish(client, request_id="once") == [changes]
    assert await stored(client) == [changes]


@pytest.mark.machine_version(versions.MATCHED_PUBLISHES - 1)
async def test_a_publish_that_is_retried_across_the_upgrade_is_stored_once(client):
    subscribe(client, 7)
    assert await publish(client, request_id="once") == [7]
    client.replica.apply(SetVersion(versions.VERSION_MAX))
    assert await publish(client, request_id="once") == [7]
    assert await stored(client) == [7]
