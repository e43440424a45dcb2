"""`enqueue_many(atomic=False)`."""

import asyncio

import pytest

from raftq import AsyncClient, Busy, NewMessage, Patience, Refused, Worker
from raftq.testing import Recorder
from tests.client.fake_nodes import Node


def test_a_handler_enqueues_any_number_of_messages_in_order() -> None:
    @Worker().handler("jobs")
    def job(_number: int) -> None: ...

    with Recorder() as recorder:
        sent = job.enqueue_many(range(1001), atomic=False, priority=3)
    assert [(each.id, each.body) for each in recorder.messages] == [(each.id, n) for n, each in enumerate(sent)]
    assert len(sent) == 1001


async def test_a_repeated_call_with_a_request_id_adds_nothing(client: AsyncClient) -> None:
    queue, messages = client.queue("jobs"), [NewMessage(body=number) for number in range(1001)]
    first = await queue.enqueue_many(messages, atomic=False, request_id="import-7")
    assert (await queue.enqueue_many(messages, atomic=False, request_id="import-7")).messages == first.messages
    assert (await queue.stats())["ready"] == 1001


async def test_an_error_lists_the_messages_before_the_refused_one(client: AsyncClient) -> None:
    queue = client.queue("jobs")
    messages = [NewMessage(body=number, group="x" * (5000 if number == 5 else 1)) for number in range(8)]
    with pytest.raises(Refused, match="The first 5 of 8 messages were enqueued") as raised:
        await queue.enqueue_many(messages, atomic=False)
    assert len(raised.value.enqueued) == (await queue.stats())["ready"] == 5


async def test_more_messages_than_the_queue_can_hold_are_sent_as_it_drains(node: Node) -> None:
    client = AsyncClient(node.url)  # waits longer for a full queue than the fixture
    queue, received = client.queue("jobs"), []

    async def drain() -> None:
        async with queue.consume() as deliveries:
            async for delivery in deliveries:
                received.append(delivery.body)
                await delivery.ack()
                if len(received) == 8:
                    return

    async with client, asyncio.TaskGroup() as tasks:
        await queue.define(max_messages=6)
        tasks.create_task(drain())
        await queue.enqueue_many([NewMessage(body=number) for number in range(8)], atomic=False)
    assert received == list(range(8))


def test_the_refusal_of_too_many_messages_names_the_option() -> None:
    @Worker().handler("jobs")
    def job(_number: int) -> None: ...

    with Recorder(), pytest.raises(Refused, match="pass atomic=False"):
        job.enqueue_many(range(1001))


async def test_a_full_queue_does_not_change_the_requests_of_a_call_with_a_request_id(node: Node) -> None:
    """A repeated call might split the messages differently, and so enqueue some of them twice."""
    async with AsyncClient(node.url, patience=Patience(waits_for_queue=False)) as client:
        queue, messages = client.queue("jobs"), [NewMessage(body=number) for number in range(8)]
        await queue.define(max_messages=6)
        with pytest.raises(Busy, match="The first 0 of 8"):
            await queue.enqueue_many(messages, atomic=False, request_id="import-7")
        with pytest.raises(Busy, match="The first 6 of 8"):
            await queue.enqueue_many(messages, atomic=False)


@pytest.mark.sweep
async def test_chunks_of_equal_size_are_all_stored(client: AsyncClient) -> None:
    queue = client.queue("jobs")
    await queue.enqueue_many([NewMessage(body=n) for n in range(2000)], atomic=False, request_id="import-7")
    assert (await queue.stats())["ready"] == 2000
