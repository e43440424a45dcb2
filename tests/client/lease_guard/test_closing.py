"""A closed client keeps nothing of its lease guard, and does not depend on the garbage collector for that."""

import asyncio
import gc
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from raftq import AsyncClient, Client, LeaseLost, NewMessage
from raftq.client.consuming.delivery import lease_of
from raftq.client.lease_guard import guard
from tests.client.fake_nodes import IMPATIENT
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


def guard_resources():
    """Return this process's pipes, and its descriptors and mappings of shared memory."""
    found = Path("/proc/self/maps").read_text().splitlines()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            found.append(f"{descriptor.name} {descriptor.readlink()}")
    return {each for each in found if "memfd:raftq" in each or "pipe:" in each}


@pytest.fixture
async def new_resources(client):
    """Enqueue some jobs, and yield a function that returns the resources that the test has added since."""
    await client.enqueue("jobs", [NewMessage(body=number) for number in range(3)])
    gc.disable()
    before = guard_resources()
    yield lambda: guard_resources() - before
    gc.enable()


@pytest.mark.sweep
@pytest.mark.parametrize("is_settled", [True, False])
async def test_close_frees_the_shared_memory_although_the_program_keeps_a_delivery(node, new_resources, is_settled):
    async with AsyncClient(node.url) as client:
        consumer = client.queue("jobs").consume()
        delivery = await anext(consumer)
        assert new_resources()
        if is_settled:
            await delivery.ack()

    assert not new_resources()


async def test_the_blocking_client_frees_the_shared_memory_too(node, new_resources):
    def consume():
        with Client(node.url, patience=IMPATIENT) as client:
            delivery = next(client.queue("jobs").consume())
            assert new_resources()
        return client, delivery

    _kept = await asyncio.to_thread(consume)
    assert not new_resources()


@pytest.mark.sweep
async def test_close_frees_the_shared_memory_although_the_event_loop_has_ended(node, new_resources):
    client = AsyncClient(node.url)

    async def take_one():
        async with client.queue("jobs").consume(prefetch=0, lease_seconds=2) as consumer:
            await (await anext(consumer)).ack()
        await until(client.leases._renewal_task.done)

    await asyncio.to_thread(asyncio.run, take_one())
    assert new_resources()
    await client.close()
    assert not new_resources()


async def test_a_cancelled_close_frees_the_shared_memory(node, new_resources):
    client = AsyncClient(node.url)
    async with client.queue("jobs").consume() as consumer:
        await (await anext(consumer)).ack()

    async def cancel_and_hang():
        closing.cancel()
        await asyncio.Event().wait()

    client.leases.close_consumers[cancel_and_hang] = "jobs"
    closing = asyncio.create_task(client.close())
    await asyncio.wait([closing])

    assert closing.cancelled()
    assert not new_resources()


@pytest.mark.sweep
@pytest.mark.parametrize("method", ["ack", "nack", "release", "reject", "extend"])
async def test_a_delivery_says_that_its_client_is_closed(node, client, method):
    await client.enqueue("jobs", [NewMessage(body=1)])
    async with AsyncClient(node.url) as closed:
        delivery = await anext(closed.queue("jobs").consume())

    with pytest.raises(LeaseLost, match="the client was closed"):
        await delivery.__aenter__()
    with pytest.raises(RuntimeError, match="the client is closed"):
        await getattr(delivery, method)()
    assert delivery.body == 1
    assert (await client.stats("jobs"))["ready"] == 1


async def test_a_thread_may_still_write_to_the_shared_memory_while_the_client_closes(node, client, monkeypatch):
    await client.enqueue("jobs", [NewMessage(body=1)])
    closing = AsyncClient(node.url)
    leases = closing.leases
    delivery = await anext(closing.queue("jobs").consume())
    slot = lease_of(delivery).guard_slot
    loop = asyncio.get_running_loop()
    set_limit = guard.SharedLeases.set_limit

    def close_first(*arguments):
        asyncio.run_coroutine_threadsafe(closing.close(), loop).result()
        set_limit(*arguments)

    monkeypatch.setattr(guard.SharedLeases, "set_limit", close_first)
    await asyncio.to_thread(leases.finish, lease_of(delivery))
    await asyncio.to_thread(leases.abandon, slot)

    assert (await client.stats("jobs"))["ready"] == 1
