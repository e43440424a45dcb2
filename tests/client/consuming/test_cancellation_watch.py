"""When a client learns of a cancellation, and what that costs, in virtual time."""

import asyncio
import random
from contextlib import nullcontext, suppress

import pytest

from raftq import AsyncClient, LeaseLost, NewMessage
from raftq.api.state import cancellation_notices
from raftq.client.connection.http.transport import Response
from raftq.client.consuming import cancellation_watch
from tests.client.memory_node import URL, MemoryNode
from tests.worker import virtual_time


class CountingNode(MemoryNode):
    """Counts extensions, and polls for cancellations. `refusal` is the status with which a proxy refuses the polls."""

    polls = 0
    extensions = 0
    refusal = None

    async def send(self, exchange, connection=None):
        self.extensions += exchange.url.endswith("/extend")
        if "/cancellations" in exchange.url:
            self.polls += 1
            if self.refusal:
                return Response(self.refusal, {"Content-Type": "text/html"}, b"no such route")
        return await super().send(exchange, connection)


def run(play, refusal=None):
    async def with_client():
        node = CountingNode()
        node.refusal = refusal
        async with AsyncClient(URL, transport=node) as client:
            await play(client, node)

    virtual_time.run(with_client())


async def seconds_until_told(client, delivery, pause_seconds):
    now = asyncio.get_running_loop().time

    async def cancel():
        await asyncio.sleep(pause_seconds)
        await client.cancel_message("jobs", delivery.id)
        return now()

    cancelling = asyncio.create_task(cancel())
    with suppress(LeaseLost):
        async with delivery:
            await asyncio.sleep(600)
    return now() - await cancelling


async def lease(client, count):
    await client.enqueue("jobs", [NewMessage(body=number) for number in range(count)])
    consumer = client.queue("jobs").consume(prefetch=0)
    return [await anext(consumer) for _ in range(count)]


@pytest.mark.parametrize("seed", range(5))
def test_each_running_job_learns_of_its_cancellation_within_a_second(seed):
    async def play(client, _node):
        rng = random.Random(seed)
        deliveries = await lease(client, 12)
        pauses = [rng.uniform(0.01, rng.choice([2, 60])) for _ in deliveries]
        seconds = await asyncio.gather(*map(seconds_until_told, [client] * 12, deliveries, pauses, strict=False))
        assert max(seconds) < 1
        assert all(delivery.cancelled for delivery in deliveries)

    run(play)


@pytest.fixture
def five_notices(monkeypatch):
    for module in (cancellation_notices, cancellation_watch):
        monkeypatch.setattr(module, "NOTICES_PER_QUEUE_MAX", 5)


@pytest.mark.usefixtures("five_notices")
@pytest.mark.parametrize("seed", range(5))
def test_jobs_learn_within_a_second_even_of_more_cancellations_than_a_node_remembers(seed):
    async def play(client, _node):
        rng = random.Random(seed)
        spared, *deliveries = await lease(client, 25)
        bursts = [rng.uniform(0.01, 3) for _ in range(2)]
        seconds = await asyncio.gather(*[seconds_until_told(client, each, rng.choice(bursts)) for each in deliveries])
        assert max(seconds) < 1
        assert not spared.cancelled
        await spared.ack()

    run(play)


@pytest.mark.usefixtures("five_notices")
@pytest.mark.parametrize(("cancelled", "extensions_max"), [(4, 0), (12, 2)])
def test_the_cancellations_of_other_workers_cost_extensions_only_after_an_overflow(cancelled, extensions_max):
    async def play(client, node):
        await client.enqueue("jobs", [NewMessage(body=number) for number in range(cancelled)])
        for message in await client.lease("jobs", max=cancelled):
            await client.cancel_message("jobs", message.id)

        deliveries = await lease(client, 10)
        await asyncio.sleep(5)
        assert node.extensions <= extensions_max
        for delivery in deliveries:
            await delivery.ack()

    run(play)


@pytest.mark.parametrize("refusal", [403, 404, 502])
def test_without_notices_the_next_renewal_finds_the_cancellation(refusal):
    async def play(client, _node):
        [delivery] = await lease(client, 1)
        assert 1 < await seconds_until_told(client, delivery, 2) < 15

    run(play, refusal)


def test_short_jobs_and_idle_consumers_cause_no_poll():
    async def play(client, node):
        await client.enqueue("jobs", [NewMessage(body=number) for number in range(30)])
        async with client.queue("jobs").consume(prefetch=0) as deliveries:
            for _ in range(30):
                async with await anext(deliveries):
                    await asyncio.sleep(0.1)
            await asyncio.sleep(60)
        assert (node.polls, client.leases._watch._timer) == (0, None)

    run(play)


def test_the_long_jobs_of_a_queue_share_one_poll():
    async def play(client, node):
        deliveries = await lease(client, 20)
        await asyncio.sleep(60)
        assert node.polls == 3
        for delivery in deliveries:
            await delivery.ack()

    run(play)


def test_a_prefetched_message_is_removed_without_waiting_for_its_turn():
    async def play(client, _node):
        await client.define_queue("jobs", {"result_seconds": 600})
        sent = await client.enqueue("jobs", [NewMessage(body=number) for number in range(2)])
        async with client.queue("jobs").consume(prefetch=5) as deliveries, await anext(deliveries):
            await asyncio.sleep(1)
            assert await client.cancel_message("jobs", sent.messages[1].id) is False
            assert (await client.job("jobs", sent.messages[1].id, wait_seconds=1)).reason == "cancelled"

    run(play)


@pytest.mark.parametrize("looks", [False, True])
def test_a_consumer_without_a_block_can_ack_unless_it_has_learned_of_the_cancellation(looks):
    async def play(client, _node):
        await client.define_queue("jobs", {"result_seconds": 600})
        [delivery] = await lease(client, 1)
        await client.cancel_message("jobs", delivery.id)
        await asyncio.sleep(100)
        if looks:
            assert delivery.lost
        with pytest.raises(LeaseLost) if looks else nullcontext():
            await delivery.ack()
        assert (await client.job("jobs", delivery.id, wait_seconds=1)).state == ("dead" if looks else "acked")

    run(play)
