"""The client warns of a message that the program dropped without settling it, and of no other."""

import asyncio
import subprocess
import sys

import pytest

from raftq.client.client import AsyncClient
from raftq.client.errors import LeaseLost
from raftq.client.models import NewMessage
from raftq.client.sync import Client
from tests.client.fake_nodes import Node, without_delays

FORGOTTEN = "was neither acked nor nacked, so it will be delivered again"


@pytest.fixture
async def filled(client: AsyncClient) -> AsyncClient:
    await client.enqueue("jobs", [NewMessage(body=number) for number in range(4)])
    return client


async def test_a_loop_without_a_block_is_warned_once(filled: AsyncClient, caplog: pytest.LogCaptureFixture) -> None:
    count = 0
    async for _message in filled.queue("jobs").consume():
        count += 1
        if count == 4:
            break
    await asyncio.sleep(0)
    [warning] = caplog.messages
    assert FORGOTTEN in warning
    assert "of jobs" in warning
    assert "`with message:`" in warning


async def test_a_loop_or_block_that_lacks_async_is_told_so(filled: AsyncClient) -> None:
    consumer = filled.queue("jobs").consume()
    with pytest.raises(TypeError, match="write `async for message in queue"):
        list(consumer)  # type: ignore[call-overload]
    async for message in consumer:
        with pytest.raises(TypeError, match="write `async with message:`"), message:
            pass
        await message.ack()
        break


@pytest.mark.sweep
async def test_a_loop_of_a_program_without_asyncio_is_warned(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    def program() -> None:
        with Client(node.url) as client:
            jobs = client.queue("jobs")
            jobs.enqueue_many([NewMessage(body=number) for number in range(3)])
            for message in jobs.consume():
                if message.body == 2:
                    break

    await asyncio.to_thread(program)
    assert [FORGOTTEN in text for text in caplog.messages] == [True]


async def test_messages_that_are_settled_in_any_way_are_no_reason_to_warn(
    filled: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    jobs, later = filled.queue("jobs"), []
    async for message in jobs.consume(prefetch=10):  # the fourth one is given back
        match message.body:
            case 0:
                later.append(message)
            case 1:
                later.append(message.receipt)
            case 2:
                async with message:
                    break
    del message
    await later.pop(0).ack()
    await filled.ack("jobs", later)
    await asyncio.sleep(0)
    assert caplog.messages == []


@pytest.mark.sweep
async def test_a_program_that_ends_is_not_warned(node: Node, client: AsyncClient) -> None:
    await client.enqueue("jobs", [NewMessage(body=1)])
    program = f"import raftq; message = next(raftq.Client({node.url!r}).queue('jobs').consume()); print(message.body)"
    done = await asyncio.to_thread(subprocess.run, [sys.executable, "-c", program], capture_output=True, text=True)
    assert (done.returncode, done.stdout, without_delays(done.stderr)) == (0, "1\n", "")
    assert (await client.stats("jobs"))["totals"]["released"] == 1


async def test_a_message_whose_lease_was_lost_is_no_reason_to_warn(
    filled: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    message = await anext(filled.queue("jobs").consume())
    await filled.purge_queue("jobs")
    with pytest.raises(LeaseLost):
        await message.extend()
    del message
    await asyncio.sleep(0)
    assert caplog.messages == []
