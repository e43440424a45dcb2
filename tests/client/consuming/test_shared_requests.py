"""Requests that carry several messages lose none of them, and none of their results."""

import asyncio

from raftq import OutcomeUnknown
from raftq.client.consuming.delivery import encode_result, lease_of
from raftq.client.consuming.lease import LINGER_SECONDS
from tests.worker.helpers import QUEUE, enqueued
from tests.worker.memory_worker import with_memory_node


@with_memory_node
async def test_a_consumer_gets_the_messages_of_a_lease_whose_outcome_was_unknown(client, monkeypatch):
    lease, errors = client.lease, [OutcomeUnknown("timeout")]

    async def lose_first_response(*arguments, **options):
        messages = await lease(*arguments, **options)
        if errors:
            raise errors.pop()
        return messages

    await enqueued(client, 1)
    monkeypatch.setattr(client, "lease", lose_first_response)
    async with client.queue(QUEUE).consume() as consumer, await anext(consumer) as delivery:
        assert (errors, delivery.deliveries, delivery.failures) == ([], 1, 0)


@with_memory_node
async def test_acks_with_and_without_a_result_share_a_request(client):
    await client.queue(QUEUE).define(result_seconds=60)
    await enqueued(client, 0, 1, 2)
    async with client.queue(QUEUE).consume() as consumer:
        deliveries = [await anext(consumer) for _ in range(3)]
        acks = [lease_of(each).ack(encode_result(each, each.body or None), LINGER_SECONDS) for each in deliveries]
        await asyncio.gather(*acks)
    assert [job.result for job in await client.jobs(QUEUE, [each.id for each in deliveries])] == [None, 1, 2]
