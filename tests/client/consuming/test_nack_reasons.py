"""A nack can say why the work failed. For a program that raises an exception, the client says it."""

from collections.abc import Awaitable, Callable

import pytest

from raftq.client.client import AsyncClient
from raftq.client.consuming.delivery import Delivery
from raftq.client.errors import Refused
from raftq.client.models import LeasedMessage
from raftq.client.transactions import Nack
from raftq.worker.worker import Worker
from tests.client.fake_nodes import Node
from tests.support.waiting import until
from tests.worker.helpers import QUEUE, at_work, enqueued


async def reason(client: AsyncClient, state: str = "ready") -> str | None:
    [message] = (await client.peek(QUEUE, state=state)).messages
    assert message.failures == 1
    return message.nack_reason


async def by_the_client(client: AsyncClient, message: LeasedMessage) -> None:
    await client.nack(QUEUE, [message.receipt], reason="no answer")


async def by_a_stream(client: AsyncClient, message: LeasedMessage) -> None:
    async with client.stream() as stream:
        await stream.nack(QUEUE, [message.receipt], reason="no answer")


async def by_a_transaction(client: AsyncClient, message: LeasedMessage) -> None:
    await client.transact([Nack(QUEUE, [message.receipt], reason="no answer")])


async def by_a_delivery(client: AsyncClient, message: LeasedMessage) -> None:
    await client.release(QUEUE, [message.receipt])
    async for delivery in client.queue(QUEUE).consume():
        await delivery.nack(reason="no answer")
        break


@pytest.mark.sweep
@pytest.mark.parametrize("nack", [by_the_client, by_a_stream, by_a_transaction, by_a_delivery])
async def test_each_nack_takes_a_reason(
    client: AsyncClient, nack: Callable[[AsyncClient, LeasedMessage], Awaitable[None]]
) -> None:
    await enqueued(client, 1)
    await nack(client, *await client.lease(QUEUE))
    assert await reason(client) == "no answer"
    [again] = await client.lease(QUEUE)
    assert again.nack_reason == "no answer"


async def test_a_block_that_raises_says_why(client: AsyncClient) -> None:
    await enqueued(client, 1)
    async for delivery in client.queue(QUEUE).consume():
        with pytest.raises(ValueError, match="no user"):
            async with delivery:
                raise ValueError("no user\nada")
        break
    assert await reason(client) == "ValueError: no user ada"


async def test_a_worker_says_why_its_handler_failed(client: AsyncClient) -> None:
    worker = Worker(client)

    @worker.handler(QUEUE, backoff_seconds=60)
    def work(_: Delivery) -> None:
        raise ValueError("no user")

    await enqueued(client, 1)
    async with at_work(worker):
        await until(lambda: worker.counts.ended[QUEUE, "nacked"])
    assert await reason(client, "delayed") == "ValueError: no user"


async def enqueue_and_fail_three_times(node: Node, client: AsyncClient) -> None:
    """The first lease expires, and the other two end with a nack."""
    await client.define_queue(QUEUE, {"dead_letter_queue": "dead"})
    await enqueued(client, 1)
    await client.lease(QUEUE)
    node.replica.later(31)
    for _ in range(2):
        [message] = await client.lease(QUEUE)
        await client.nack(QUEUE, [message.receipt], reason="no answer")


@pytest.mark.sweep
async def test_a_message_that_has_failed_too_often_before_gets_a_last_attempt_alone(
    node: Node, client: AsyncClient
) -> None:
    await enqueue_and_fail_three_times(node, client)
    worker = Worker(client)

    @worker.handler(QUEUE, retries=1)
    def send() -> None:
        raise ValueError("still no answer")

    await worker.run(signals=False, until_empty=True)
    [letter] = (await client.peek("dead")).messages
    assert letter.dead_letter is not None
    assert letter.dead_letter.reason == "rejected: ValueError: still no answer"


async def test_a_long_reason_of_a_delivery_is_cut_between_two_characters(client: AsyncClient) -> None:
    await enqueued(client, 1)
    async for delivery in client.queue(QUEUE).consume():
        await delivery.nack(reason="x" + "é" * 600)
        break
    assert await reason(client) == "x" + "é" * 511


async def test_a_long_reason_that_a_person_gives_is_refused(client: AsyncClient) -> None:
    await enqueued(client, 1)
    [message] = await client.lease(QUEUE)
    with pytest.raises(Refused, match="reason: give at most 1,024 bytes"):
        await client.nack(QUEUE, [message.receipt], reason="é" * 513)
