"""Consumers and deliveries: settlements, leases, prefetched messages, and the end of an iteration."""

import asyncio
from collections.abc import Awaitable, Iterator
from typing import Any

import pytest

from raftq.client.client import AsyncClient
from raftq.client.connection.http.transport import Exchange
from raftq.client.connection.request_retries import Patience
from raftq.client.consuming import consumer as consumer_module
from raftq.client.consuming import leases, message_buffer, prefetch_size
from raftq.client.consuming.consumer import Consumer
from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.errors import LeaseLost, NotFound, OutcomeUnknown, Refused, Unavailable
from raftq.client.models import LeasedMessage, NewMessage
from raftq.client.transactions import Enqueue
from raftq.queues import commands
from tests.client.consuming.helpers import for_ever
from tests.client.fake_nodes import Node, client_of
from tests.support.waiting import until

QUEUE = "jobs"


class Broken(Exception):
    pass


async def filled(client: AsyncClient, count: int) -> None:
    await client.enqueue(QUEUE, [NewMessage(body=number) for number in range(count)])


async def during(delivery: Delivery, what: Awaitable[Any], ends_with: Exception | None = None) -> None:
    """Use the delivery in an `async with` block."""
    async with delivery:
        await what
        if ends_with is not None:
            raise ends_with


async def passing(node: Node) -> None:
    """Let more than the time of a lease pass."""
    node.replica.later(31)


async def totals(client: AsyncClient, *names: str) -> list[int]:
    stats = await client.stats(QUEUE)
    return [stats["totals"].get(name, stats.get(name)) for name in names]


async def until_totals(client: AsyncClient, **wanted: int) -> None:
    async with asyncio.timeout(90):
        while await totals(client, *wanted) != list(wanted.values()):
            await asyncio.sleep(0.001)


def applied(node: Node, kind: type[Any]) -> list[Any]:
    return [command for command in node.replica.applied if isinstance(command, kind)]


async def test_a_block_without_an_error_acks(client: AsyncClient) -> None:
    await filled(client, 3)
    seen = []
    async for delivery in Consumer(client, QUEUE):
        async with delivery:
            seen.append((delivery.body, delivery.deliveries, delivery.failures, delivery.lost))
        if len(seen) == 3:
            break
    assert seen == [(0, 1, 0, False), (1, 1, 0, False), (2, 1, 0, False)]
    assert await totals(client, "acked", "leased") == [3, 0]


async def test_a_block_that_raises_nacks_and_raises(client: AsyncClient) -> None:
    await filled(client, 1)
    async with Consumer(client, QUEUE) as consumer:
        with pytest.raises(ZeroDivisionError):
            async with await anext(consumer):
                _ = 1 // 0
        again = await anext(consumer)
        assert (again.deliveries, again.failures) == (2, 1)
        await again.ack()


async def test_a_message_that_the_block_settled_is_left_alone(client: AsyncClient) -> None:
    await client.define_queue(QUEUE, {"dead_letter_queue": "dead"})
    await filled(client, 4)
    async with Consumer(client, QUEUE, prefetch=3) as consumer:
        async with await anext(consumer) as first:
            await first.nack(delay_seconds=60)
        async with await anext(consumer) as second:
            await second.reject(reason="é" * 1000)
        third = await anext(consumer)
        with pytest.raises(Broken):
            await during(third, third.ack(), Broken())
        async with await anext(consumer) as fourth:
            await fourth.extend()
            await fourth.release()
        assert (await anext(consumer)).body == 3
    assert await totals(client, "nacked", "rejected", "acked", "released", "delayed") == [1, 1, 1, 1, 1]
    [letter] = (await client.peek("dead")).messages
    assert letter.dead_letter is not None
    assert letter.dead_letter.reason == "rejected: " + "é" * 512


async def test_many_tasks_share_a_consumer_and_their_acks_go_together(node: Node, client: AsyncClient) -> None:
    await filled(client, 600)
    seen = []
    consumer = Consumer(client, QUEUE, prefetch=100)

    async def work() -> None:
        async for delivery in consumer:
            async with delivery:
                seen.append(delivery.body)
            if len(seen) == 600:
                await consumer.close()

    await asyncio.gather(*[work() for _ in range(100)])
    assert sorted(seen) == list(range(600))
    assert await totals(client, "acked", "leased") == [600, 0]
    assert len(applied(node, commands.Ack)) < 100


async def test_waiting_tasks_get_new_messages_with_a_large_prefetch(client: AsyncClient) -> None:
    """The prefetch is larger than two lease requests, so half of it is never used up."""
    await client.define_queue(QUEUE)
    async with Consumer(client, QUEUE, prefetch=5000) as consumer, asyncio.timeout(90):
        waiting = [asyncio.create_task(anext(consumer)) for _ in range(10)]
        for count in range(1, 4):
            await filled(client, 1)
            await until(lambda count=count: sum(task.done() for task in waiting) == count)
        for task in waiting[3:]:
            task.cancel()


@pytest.mark.sweep
async def test_messages_that_no_task_takes_go_back_to_the_queue(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(message_buffer, "IDLE_SECONDS", 0.02)
    await client.define_queue(QUEUE)
    async with Consumer(client, QUEUE) as consumer, asyncio.timeout(90):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(consumer), 0.01)
        await filled(client, 500)  # the first is leased for the task that gave up
        await until_totals(client, leased=0, ready=500)
        left = set(range(500))  # a release on a slow machine may change the order
        for _ in range(100):
            delivery = await anext(consumer)
            left.remove(delivery.body)
            await delivery.ack()
        long_work = await anext(consumer)
        await until_totals(client, leased=1, ready=399)
        await long_work.ack()
        assert (await anext(consumer)).body == min(left - {long_work.body})


async def test_messages_that_the_program_asked_to_prefetch_are_kept(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(message_buffer, "IDLE_SECONDS", 0.0)
    await filled(client, 9)
    async with Consumer(client, QUEUE, prefetch=3) as consumer:
        for _ in range(9):
            await (await anext(consumer)).ack()
        assert await totals(client, "acked", "released") == [9, 0]


@pytest.mark.sweep
@pytest.mark.parametrize("prefetch", [None, 5])
async def test_nothing_is_prefetched_from_a_queue_with_a_rate_limit(
    node: Node, client: AsyncClient, prefetch: int | None
) -> None:
    await filled(client, 100)
    set_rate(node, 1000)
    async with Consumer(client, QUEUE, prefetch=prefetch) as consumer:
        for _ in range(50):
            await (await anext(consumer)).ack()
        leases = applied(node, commands.LeaseBy)
        assert [lease.max for lease in leases] == [1] * 50
        set_rate(node, None)
        for _ in range(50):
            await (await anext(consumer)).ack()
        assert prefetch is None or max(lease.max for lease in applied(node, commands.LeaseBy)) > 1


async def test_a_consumer_keeps_no_spare_messages_once_the_queue_gets_max_leased(
    node: Node, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(message_buffer, "IDLE_SECONDS", 3600)
    await filled(client, 1)
    async with Consumer(client, QUEUE, prefetch=50) as consumer:
        await (await anext(consumer)).ack()
        await client.change_queue(QUEUE, {"max_leased": 4})
        waiting = asyncio.create_task(anext(consumer))
        await filled(client, 10)
        async with await waiting:
            await until(lambda: applied(node, commands.Release))
            assert len(await client.lease(QUEUE, max=10, wait_seconds=60)) == 3


def set_rate(node: Node, rate: int | None) -> None:
    node.replica.apply(
        commands.DefineQueueWithOptions(f"default/{QUEUE}", commands.QueueSettings(), options={"rate": rate})
    )


async def test_prefetched_messages_are_released_after_a_break(node: Node, client: AsyncClient) -> None:
    await filled(client, 9)
    async for delivery in Consumer(client, QUEUE, prefetch=5):
        async with delivery:
            break
    await until(lambda: applied(node, commands.Release))
    assert await totals(client, "acked", "leased", "ready") == [1, 0, 8]
    again = [message for message in await client.lease(QUEUE, max=9) if message.failures]
    assert again == []


async def test_an_unused_consumer_can_be_closed_after_its_client(node: Node) -> None:
    async with client_of(node) as other:
        consumer = Consumer(other, QUEUE)
    await consumer.close()
    assert [delivery async for delivery in consumer] == []


async def test_prefetched_messages_are_released_when_the_client_closes(node: Node, client: AsyncClient) -> None:
    await filled(client, 9)
    async with client_of(node) as other:
        consumer = Consumer(other, QUEUE, prefetch=5)
        await (await anext(consumer)).ack()
    assert await totals(client, "acked", "leased", "ready") == [1, 0, 8]


async def test_messages_of_an_unanswered_lease_are_released_at_the_end(node: Node, client: AsyncClient) -> None:
    """The node has leased messages, but the answer has not arrived. The request id finds them."""
    await filled(client, 3)
    leased = asyncio.Event()

    class Slow(AsyncClient):
        async def lease(self, *args: Any, **given: Any) -> Any:
            messages = await super().lease(*args, **given)
            if not leased.is_set():
                leased.set()
                await asyncio.Event().wait()
            return messages

    async with Slow(node.url) as slow, Consumer(slow, QUEUE, prefetch=2) as consumer:
        asking = asyncio.create_task(anext(consumer, None))
        await leased.wait()
        assert await totals(client, "leased") == [1]
        await consumer.close()
        assert await asking is None
    assert await totals(client, "leased", "ready") == [0, 3]


async def test_a_task_that_is_cancelled_releases_its_message(node: Node, client: AsyncClient) -> None:
    await filled(client, 1)
    begun = asyncio.Event()
    consumer = Consumer(client, QUEUE)

    async def work() -> None:
        async with await anext(consumer):
            begun.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(work())
    await begun.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    await until(lambda: applied(node, commands.Release))
    again = await anext(consumer)
    assert (again.deliveries, again.failures) == (2, 0)


async def test_a_message_for_a_waiting_task_is_not_returned_as_idle(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The message arrives in the pass of the event loop in which the consumer looks for idle ones."""
    monkeypatch.setattr(message_buffer, "IDLE_SECONDS", 0.0)

    class Scripted(AsyncClient):
        answers: Iterator[list[LeasedMessage]]

        async def lease(self, *args: Any, **given: Any) -> list[LeasedMessage]:
            if messages := next(self.answers):
                await asyncio.sleep(0)
            return messages

    async with Scripted(node.url) as client:
        await filled(client, 1)
        client.answers = iter([[], await AsyncClient.lease(client, QUEUE)])
        assert (await anext(Consumer(client, QUEUE))).body == 0


async def test_a_lost_lease_cancels_the_block(node: Node, client: AsyncClient) -> None:
    await filled(client, 1)
    consumer = Consumer(client, QUEUE)
    delivery = await anext(consumer)
    node.replica.later(31)
    looked_at(client, delivery)
    with pytest.raises(LeaseLost, match="its lease has expired"):
        await during(delivery, for_ever())
    assert delivery.lost
    assert asyncio.current_task().cancelling() == 0  # type: ignore[union-attr]
    again = await anext(consumer)
    assert (again.deliveries, again.failures) == (2, 1)


async def test_a_block_is_cancelled_when_an_operator_ends_its_lease(node: Node, client: AsyncClient) -> None:
    await filled(client, 1)
    delivery = await anext(Consumer(client, QUEUE))
    assert (await client.end_leases(QUEUE, ids=[delivery.id])).ids == [delivery.id]
    looked_at(client, delivery)
    with pytest.raises(LeaseLost, match="or was ended"):
        await during(delivery, for_ever())
    assert delivery.lost


def looked_at(client: AsyncClient, delivery: Delivery, lasts_seconds: float = 15.0) -> None:
    """Check the leases in the next pass of the event loop, when `lasts_seconds` are left of this one."""
    loop = asyncio.get_running_loop()
    lease_of(delivery).until = loop.time() + lasts_seconds
    loop.call_soon(client.leases._check)


async def test_a_lease_that_cannot_be_extended_in_time_is_lost_and_later_released_without_a_failure(node: Node) -> None:
    away = False

    def fault(_exchange: Exchange) -> str | None:
        return "refused" if away else None

    async with client_of(node, fault) as client:
        await filled(client, 1)
        consumer = Consumer(client, QUEUE, prefetch=0)
        delivery = await anext(consumer)
        away = True
        looked_at(client, delivery, 0.05)
        with pytest.raises(LeaseLost, match="could not be extended"):
            await during(delivery, for_ever())
        away = False
        await until_totals(client, ready=1, leased=0)
        assert (await anext(consumer)).failures == 0


@pytest.mark.parametrize(
    ("call", "sent"), [("", "ack ack ack"), ("ack", "ack release release"), ("release", "release release release")]
)
async def test_a_block_whose_settlement_no_node_accepted_counts_no_failure(node, monkeypatch, call, sent) -> None:
    monkeypatch.setattr(leases, "REPEAT_PAUSE_SECONDS", 0.0)
    async with client_of(node) as client:
        await filled(client, 1)
        consumer = Consumer(client, QUEUE, prefetch=0)
        delivery, verbs = await anext(consumer), []
        settle = client.leases._settlements.settle

        def fail_twice(action, *arguments):
            verbs.append(action.verb)
            if len(verbs) > 2:
                return settle(action, *arguments)
            future = asyncio.get_running_loop().create_future()
            future.set_exception(Unavailable("the cluster has halted"))
            return future

        monkeypatch.setattr(client.leases._settlements, "settle", fail_twice)
        with pytest.raises(Unavailable):
            await during(delivery, getattr(delivery, call)() if call else asyncio.sleep(0))
        await until_totals(client, ready=int(bool(call)), leased=0)
        assert verbs == sent.split()
        assert not call or (await anext(consumer)).failures == 0


async def test_leases_are_extended_for_all_deliveries_and_prefetched_messages(node: Node, client: AsyncClient) -> None:
    await filled(client, 3)
    consumer = Consumer(client, QUEUE, prefetch=2)
    delivery = await anext(consumer)
    for _ in range(3):
        node.replica.later(20)
        looked_at(client, delivery)
        before = lease_of(delivery).until
        await until(lambda before=before: lease_of(delivery).until > before)
    await delivery.ack()
    assert [(await anext(consumer)).deliveries for _ in range(2)] == [1, 1]


async def test_a_late_lease_is_extended_before_its_message_is_handled(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The answers to two lease requests are late. The first lease has expired, the second one has not."""
    monkeypatch.setattr(prefetch_size, "LATE_FRACTION", -1.0)
    passing = iter([31, 20])

    class Slow(AsyncClient):
        async def lease(self, *args: Any, **given: Any) -> Any:
            messages = await super().lease(*args, **given)
            node.replica.later(next(passing, 0))
            return messages

    async with Slow(node.url) as client:
        await filled(client, 1)
        delivery = await anext(Consumer(client, QUEUE))
        assert delivery.deliveries == 2
        node.replica.later(20)
        await delivery.ack()


async def test_a_delivery_that_is_dropped_is_not_extended(client: AsyncClient) -> None:
    await filled(client, 1)
    consumer = Consumer(client, QUEUE)
    delivery: Delivery | None = await anext(consumer)
    assert len(client.leases._held) == 1
    del delivery
    assert len(client.leases._held) == 0


async def test_an_ack_that_comes_too_late_says_so(node: Node, client: AsyncClient) -> None:
    await filled(client, 2)
    consumer = Consumer(client, QUEUE)
    with pytest.raises(LeaseLost, match="too late to ack"):
        await during(await anext(consumer), passing(node))
    with pytest.raises(Broken) as raised:
        await during(await anext(consumer), passing(node), Broken())
    assert "too late to nack" in raised.value.__notes__[0]


async def test_a_lost_lease_does_not_hide_that_the_task_was_cancelled(node: Node, client: AsyncClient) -> None:
    await filled(client, 1)
    consumer = Consumer(client, QUEUE)
    begun = asyncio.Event()

    async def work() -> None:
        async with await anext(consumer) as delivery:
            begun.set()
            try:
                await asyncio.Event().wait()
            finally:
                lease_of(delivery).lose("test")

    task = asyncio.create_task(work())
    await begun.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.sweep
async def test_the_iteration_continues_while_nodes_fail(node: Node) -> None:
    """Every second exchange has a fault. Each message is still delivered once and acked."""
    exchanges = 0

    def fault(exchange: Exchange) -> str | None:
        nonlocal exchanges
        if exchange.url.endswith("/v1/cluster"):
            return None
        exchanges += 1
        return ("lost", None, "busy", None, "sunk", None, "refused", None)[exchanges % 8]

    async with client_of(node, fault) as client:
        await filled(client, 100)
        seen = []
        async for delivery in Consumer(client, QUEUE, prefetch=7):
            async with delivery:
                seen.append((delivery.body, delivery.deliveries))
            if len(seen) == 100:
                break
        assert seen == [(number, 1) for number in range(100)]
        assert await totals(client, "acked") == [100]


async def test_an_ack_without_an_answer_raises_outcome_unknown(node: Node) -> None:
    async with client_of(node, lambda exchange: "sunk" if exchange.url.endswith("/ack") else None) as client:
        await filled(client, 1)
        delivery = await anext(Consumer(client, QUEUE))
        client._caller.patience = Patience(timeout_seconds=0.1)
        with pytest.raises(OutcomeUnknown):
            async with delivery:
                pass
        assert not client.leases._held, "it comes again only if its lease is not extended any more"


async def test_a_message_is_not_settled_by_a_refused_nack(client: AsyncClient) -> None:
    await filled(client, 1)
    async with await anext(Consumer(client, QUEUE)) as delivery:
        with pytest.raises(Refused):
            await delivery.nack(delay_seconds=1e9)
        assert not delivery.settling
    assert await totals(client, "acked") == [1]


async def test_a_transaction_that_cannot_be_sent_is_a_failure_of_the_message(client: AsyncClient) -> None:
    await filled(client, 1)
    wrong = Enqueue("next", [NewMessage(body=1, attributes={"n": 2**64})])
    delivery = await anext(Consumer(client, QUEUE))
    with pytest.raises(ValueError, match="64 bits"):
        await during(delivery, delivery.transact([wrong]))
    assert await totals(client, "nacked", "leased") == [1, 0]


async def test_a_deleted_queue_costs_no_lease_of_another_one(client: AsyncClient) -> None:
    await filled(client, 2)
    await client.enqueue("gone", [NewMessage(body=0)])
    kept, consumer = await anext(Consumer(client, QUEUE)), Consumer(client, "gone")
    lost = await anext(consumer)
    await client.delete_queue("gone")
    for order in ([kept, lost], [lost, kept]):
        lease_of(kept).until = 0.0
        with pytest.raises(NotFound):
            await client.leases.extend(list(map(lease_of, order)))
        assert lease_of(kept).until > 0


async def test_a_message_in_hand_is_released_when_the_client_closes(node: Node, client: AsyncClient) -> None:
    async with client_of(node) as closing:
        await filled(closing, 1)
        handling = asyncio.create_task(during(await anext(Consumer(closing, QUEUE)), for_ever()))
        await asyncio.sleep(0)
    with pytest.raises(LeaseLost, match="the client was closed"):
        await handling
    assert await totals(client, "ready", "leased", "released") == [1, 0, 1]


async def test_a_consumer_can_wait_for_a_queue_that_is_missing_or_deleted(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_polled = asyncio.Event()
    lease = client.lease

    async def lease_and_report(*arguments, **options):
        try:
            return await lease(*arguments, **options)
        finally:
            has_polled.set()

    monkeypatch.setattr(client, "lease", lease_and_report)
    monkeypatch.setattr(consumer_module, "WAIT_SECONDS", 0.01)
    queue = client.queue(QUEUE)
    async with queue.consume(prefetch=0, wait_for_queue=True) as consumer:
        for body in ("missing", "deleted"):
            has_polled.clear()
            waiting = asyncio.ensure_future(anext(consumer))
            await has_polled.wait()
            assert await client.queues() == []
            await queue.enqueue(body)
            async with await waiting as delivery:
                assert delivery.body == body
            await queue.delete()


async def test_a_refused_request_ends_the_iteration(client: AsyncClient) -> None:
    consumer = Consumer(client, "nothing-here")
    for _ in range(2):
        with pytest.raises(NotFound):
            await anext(consumer)
    await client.define_queue(QUEUE)
    with pytest.raises(Refused, match="max_leased_per_group"):
        await anext(Consumer(client, QUEUE, groups=["a"]))
    for wrong in ({"prefetch": -1}, {"lease_seconds": 0}):
        with pytest.raises(ValueError, match="or more"):
            Consumer(client, QUEUE, **wrong)  # type: ignore[arg-type]


async def test_a_closed_consumer_has_no_more_messages(client: AsyncClient) -> None:
    await filled(client, 1)
    consumer = Consumer(client, QUEUE)
    async with consumer:
        delivery = await anext(consumer)
    assert [one async for one in consumer] == []
    await delivery.ack()  # in hand still
    assert await totals(client, "acked") == [1]
