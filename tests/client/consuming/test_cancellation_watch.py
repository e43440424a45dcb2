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
    #: The polls that the client has ended early. Each of them costs a connection.
    abandoned_polls = 0
    open_polls = 0
    open_polls_max = 0
    extensions = 0
    refusal = None

    async def send(self, exchange, connection=None):
        self.extensions += exchange.url.endswith("/extend")
        if "/cancellations" not in exchange.url:
            return await super().send(exchange, connection)

        self.polls += 1
        if self.refusal:
            return Response(self.refusal, {"Content-Type": "text/html"}, b"no such route")

        assert len(exchange.url) < self.limits.target_bytes
        self.open_polls += 1
        self.open_polls_max = max(self.open_polls_max, self.open_polls)
        try:
            return await super().send(exchange, connection)
        except asyncio.CancelledError:
            self.abandoned_polls += 1
            raise
        finally:
            self.open_polls -= 1


class OlderNode(CountingNode):
    """A node behind a proxy that serves it below `/queue`. Until `is_upgraded`, it lacks the route of the poll."""

    is_upgraded = False

    async def send(self, exchange, connection=None):
        if not exchange.url.startswith(f"{URL}/queue/"):
            return Response(404, {"Content-Type": "text/html"}, b"no such location")
        url = exchange.url.replace("/queue/", "/", 1)
        if not self.is_upgraded:
            url = url.replace("/v1/cancellations", "/v1/cancellations-unknown")
        return await super().send(exchange._replace(url=url), connection)


def run(play, refusal=None, node_class=CountingNode, url=URL):
    async def with_client():
        node = node_class()
        node.refusal = refusal
        async with AsyncClient(url, transport=node) as client:
            await play(client, node)

    virtual_time.run(with_client())


async def seconds_until_told(client, delivery, pause_seconds):
    now = asyncio.get_running_loop().time

    async def cancel():
        await asyncio.sleep(pause_seconds)
        await client.cancel_message(delivery.queue, delivery.id)
        return now()

    cancelling = asyncio.create_task(cancel())
    with suppress(LeaseLost):
        async with delivery:
            await asyncio.sleep(600)
    return now() - await cancelling


async def lease(client, count, queue="jobs", **options):
    await client.enqueue(queue, [NewMessage(body=number) for number in range(count)])
    consumer = client.queue(queue).consume(prefetch=0, **options)
    return [await anext(consumer) for _ in range(count)]


@pytest.mark.sweep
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
    monkeypatch.setattr(cancellation_notices, "NOTICES_PER_QUEUE_MAX", 5)


@pytest.mark.sweep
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
@pytest.mark.parametrize(("cancelled", "extensions_max"), [(4, 0), (12, 1)])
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


@pytest.mark.sweep
@pytest.mark.usefixtures("five_notices")
@pytest.mark.parametrize("query_characters_max", [cancellation_watch.QUERY_CHARACTERS_MAX, 40])
@pytest.mark.parametrize("seed", range(5))
def test_jobs_learn_within_a_second_while_their_queues_come_and_go(seed, query_characters_max, monkeypatch):
    monkeypatch.setattr(cancellation_watch, "QUERY_CHARACTERS_MAX", query_characters_max)
    rng = random.Random(seed)

    async def use_queue(client, queue):
        await client.define_queue(queue, {"partitions": rng.choice([None, 2])})
        for _ in range(3):
            await asyncio.sleep(rng.uniform(0, rng.choice([1, 30])))
            count = rng.choice([1, 7])
            await client.enqueue(queue, [NewMessage(body=number) for number in range(count)])
            async with client.queue(queue).consume(prefetch=0, lease_seconds=600) as consumer:
                deliveries = [await anext(consumer) for _ in range(count)]
                pause = rng.uniform(0.01, rng.choice([1, 30]))
                assert max(await asyncio.gather(*[seconds_until_told(client, each, pause) for each in deliveries])) < 1

    async def play(client, node):
        await asyncio.gather(*[use_queue(client, f"jobs{number}") for number in range(10)])
        assert node.open_polls_max == 1 or query_characters_max == 40

    run(play)


@pytest.mark.sweep
def test_queues_that_flip_between_busy_and_idle_keep_their_one_poll():
    rng = random.Random(1)
    queues = [f"jobs{number}" for number in range(20)]

    async def consume(client, queue):
        async for delivery in client.queue(queue).consume(prefetch=0, wait_for_queue=True):
            async with delivery:
                await asyncio.sleep(delivery.body)

    async def play(client, node):
        consumers = [asyncio.create_task(consume(client, queue)) for queue in queues]
        for _ in range(60):
            await asyncio.sleep(rng.uniform(0, 2))
            await client.queue(rng.choice(queues)).enqueue(rng.uniform(0.5, 1.5))
        assert (node.open_polls_max, node.abandoned_polls) == (1, 0)
        assert node.polls <= 4

        await asyncio.sleep(30)
        assert node.open_polls == 0
        for consumer in consumers:
            consumer.cancel()
        await asyncio.wait(consumers)

    run(play)


@pytest.mark.slow
@pytest.mark.parametrize(("count", "name_characters", "polls"), [(1_100, 1, 3), (120, 128, 3)])
def test_queues_that_exceed_one_url_share_few_polls(count, name_characters, polls):
    async def play(client, node):
        queues = [str(number).zfill(name_characters) for number in range(count)]
        deliveries = [delivery for queue in queues for delivery in await lease(client, 1, queue, lease_seconds=600)]
        seconds = await asyncio.gather(*[seconds_until_told(client, each, 2) for each in deliveries])
        assert max(seconds) < 1
        assert (node.open_polls_max, node.abandoned_polls) == (polls, 0)

    run(play)


def test_a_notice_may_overtake_the_response_to_its_lease():
    class SlowLeases(CountingNode):
        async def send(self, exchange, connection=None):
            response = await super().send(exchange, connection)
            await asyncio.sleep(3 * exchange.url.endswith("/jobs/lease"))
            return response

    async def play(client, _node):
        [running] = await lease(client, 1, "other")
        sent = await client.queue("jobs").enqueue(1)
        receiving = asyncio.ensure_future(anext(client.queue("jobs").consume(prefetch=0, lease_seconds=600)))
        await asyncio.sleep(1)
        assert await client.cancel_message("jobs", sent.id) is False

        delivery = await receiving
        await asyncio.sleep(1)
        assert delivery.cancelled
        await running.ack()

    run(play, node_class=SlowLeases)


def test_a_deleted_queue_delays_no_notice_of_another_queue():
    async def play(client, node):
        [orphan] = await lease(client, 1, "deleted", lease_seconds=600)
        [delivery] = await lease(client, 1, lease_seconds=600)
        await client.cancel_message("deleted", orphan.id)
        await client.delete_queue("deleted")
        assert await seconds_until_told(client, delivery, 5) < 1
        assert node.extensions == 2

    run(play)


def test_a_client_relies_on_renewals_until_its_node_is_upgraded():
    async def play(client, node):
        [before] = await lease(client, 1)
        [after] = await lease(client, 1, lease_seconds=600)
        assert 1 < await seconds_until_told(client, before, 2) < 15
        assert node.polls == 1

        node.is_upgraded = True
        assert await seconds_until_told(client, after, cancellation_watch.REFUSED_SECONDS) < 1

    run(play, node_class=OlderNode, url=f"{URL}/queue")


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
