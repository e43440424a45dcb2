"""A task that Celery acks early keeps its lease while it runs, and never starts again. In virtual time."""

import asyncio
from contextlib import contextmanager
from random import Random
from unittest.mock import AsyncMock

import pytest

from raftq import Unavailable
from raftq.client import internals
from raftq.client.consuming import leases
from tests.celery.receiver_helpers import LEASE_SECONDS, consuming, crash, refuse, send, tasks
from tests.client.memory_node import MemoryNode
from tests.worker.memory_worker import with_memory_node
from tests.worker.virtual_time import until


async def report(celery, index, verb):
    if verb == "start":
        assert await celery.start(index)
    else:
        celery.receiver.report(celery.received[index]["delivery_tag"], verb)
    await asyncio.sleep(1)


async def start(celery, index):
    await report(celery, index, "start")
    await celery.settle(index, "early ack")


@contextmanager
def outage(client, monkeypatch):
    began_ms = client._custom_transport._now_ms()
    monkeypatch.setattr(MemoryNode, "_now_ms", lambda _: began_ms)  # without a leader, lease time stands still
    with monkeypatch.context() as patch:
        patch.setattr(MemoryNode, "send", refuse)
        yield


async def leased(client):
    return (await client.peek("jobs", state="leased")).messages


@pytest.mark.sweep
@with_memory_node
async def test_a_started_task_makes_room_only_with_the_ack_of_celery_and_keeps_its_lease(client):
    await client.define_queue("dead", {})
    await send(client, "abc")
    async with consuming(client, limit=1) as celery:
        await report(celery, 0, "start")
        assert celery.names == "a"

        await celery.settle(0, "early ack")
        await asyncio.sleep(3 * LEASE_SECONDS)
        assert (celery.names, await tasks(client, "leased")) == ("ab", {"a": 0, "b": 0})

        await report(celery, 0, "ack")
    assert (list(await tasks(client, "any")), await tasks(client, "any", "dead")) == (["b", "c"], {})


@pytest.mark.sweep
@pytest.mark.parametrize("has_early_ack", [False, True])
@with_memory_node
async def test_a_started_task_outlasts_its_channel(client, has_early_ack):
    await send(client, "ab")
    async with consuming(client) as celery:
        assert await celery.start(0)
        if has_early_ack:
            celery.receiver.settle(celery.received[0]["delivery_tag"], "early ack")
    await asyncio.sleep(3 * LEASE_SECONDS)
    assert (await tasks(client, "leased"), await tasks(client, "ready")) == ({"a": 0}, {"b": 0})

    await client.leases.close()  # the worker exits
    assert list(await tasks(client, "any", "dead")) == ["a"]


@pytest.mark.sweep
@with_memory_node
async def test_an_outage_neither_repeats_nor_fails_a_started_task(client, monkeypatch):
    await send(client, "ab")
    async with consuming(client) as celery:
        for index in 0, 1:
            await start(celery, index)

        with outage(client, monkeypatch):
            await report(celery, 0, "ack")
            await asyncio.sleep(2 * LEASE_SECONDS)
        await asyncio.sleep(LEASE_SECONDS)
        assert await tasks(client, "leased") == {"b": 0}

        await report(celery, 1, "ack")
    assert (celery.names, (await client.stats("jobs"))["totals"]["acked"]) == ("ab", 2)


@pytest.mark.sweep
@pytest.mark.parametrize("has_expired", [False, True])
@with_memory_node
async def test_after_a_suspension_only_the_cluster_ends_the_lease_of_a_task(client, monkeypatch, has_expired):
    await client.define_queue("dead", {})
    await send(client, "ab")
    async with consuming(client) as celery:
        await start(celery, 0)
        if has_expired:
            await client.extend("jobs", [celery.received[0]["delivery_tag"]], lease_seconds=1)
            await asyncio.sleep(1.5)

        suspended_seconds = leases.suspended_seconds() + 3600
        monkeypatch.setattr(leases, "suspended_seconds", lambda: suspended_seconds)
        await asyncio.sleep(2 * LEASE_SECONDS)

        assert list(await tasks(client, "any", "dead")) == ["a"] * has_expired
        assert [message.deliveries for message in await leased(client)] == [1] * (2 - has_expired)
        assert celery.names == "ab"


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(5))
@with_memory_node
async def test_tasks_with_late_acks_that_run_during_a_long_outage_are_not_repeated(client, monkeypatch, seed):
    random = Random(seed)
    await send(client, "abc")
    async with consuming(client) as celery:
        with outage(client, monkeypatch):
            for index in range(3):
                await asyncio.sleep(random.uniform(0.5, 2) * LEASE_SECONDS)
                await asyncio.sleep(random.choice([0, LEASE_SECONDS]))
                await celery.settle(index)
            await asyncio.sleep(LEASE_SECONDS)
        await asyncio.sleep(LEASE_SECONDS)

    assert (celery.names, (await client.stats("jobs"))["totals"]["acked"]) == ("abc", 3)


@pytest.mark.sweep
@with_memory_node
async def test_a_prefetched_task_whose_worker_was_cut_off_from_a_working_cluster_runs_once(client, monkeypatch):
    await send(client, "a")
    async with consuming(client) as celery:
        with monkeypatch.context() as partition:
            partition.setattr(MemoryNode, "send", refuse)
            await asyncio.sleep(2 * LEASE_SECONDS)
        await asyncio.sleep(LEASE_SECONDS)

        await start(celery, 0)
        await asyncio.sleep(2 * LEASE_SECONDS)
        assert list(await tasks(client, "leased")) == ["a"]

        await report(celery, 0, "ack")
    assert (celery.names, (await client.stats("jobs"))["totals"]["acked"]) == ("a", 1)


@with_memory_node
async def test_a_started_task_keeps_its_lease_if_the_settings_of_its_queue_cannot_be_read(client, monkeypatch):
    await send(client, "a")
    monkeypatch.setattr(internals, "queue_details", AsyncMock(side_effect=Unavailable("no leader")))
    async with consuming(client) as celery:
        await start(celery, 0)
        assert list(await tasks(client, "leased")) == ["a"]


@with_memory_node
async def test_a_suspect_that_has_started_once_lets_other_tasks_start(client):
    await send(client, "a", max_failures=2)
    await crash(client, 1)
    async with consuming(client) as celery:
        await until(lambda: celery.received)
        await send(client, "b", max_failures=2)
        await start(celery, 0)
        assert celery.names == "ab"


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(20))
@with_memory_node
async def test_each_started_task_is_acked_or_a_dead_letter_and_is_never_received_again(client, seed):
    random = Random(seed)
    await client.define_queue("dead", {})
    await send(client, "abcdefgh")
    started, succeeded = [], set()
    async with consuming(client, limit=random.choice([1, 3])) as celery:
        for index in range(8):
            name = celery.names[index]
            started.append(name)
            await report(celery, index, "start")

            steps = random.sample(["early ack", random.choice(["ack", "reject", "wait"]), "wait"], 3)
            for step in steps:
                await (asyncio.sleep(LEASE_SECONDS) if step == "wait" else report(celery, index, step))
            succeeded |= {name} if "ack" in steps else set()

            if random.random() < 0.3 and name in await tasks(client, "leased"):
                [task] = [each for each in await leased(client) if each.attributes["task"] == name]
                await client.end_leases("jobs", ids=[task.id])
    await client.leases.close()

    assert (sorted(started), await tasks(client, "any")) == (list("abcdefgh"), {})
    assert set(await tasks(client, "any", "dead")) == set(started) - succeeded
