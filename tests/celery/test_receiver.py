"""How a channel holds and settles its received tasks, in virtual time. The tests play the part of Celery."""

import asyncio

import pytest

from raftq import Delivery, Forbidden, Unavailable
from raftq.celery.receiver import BACKOFF_SECONDS, LAST_ATTEMPT
from raftq.worker.failures import poison
from tests.celery.helpers import packed
from tests.celery.receiver_helpers import LEASE_SECONDS, consuming, crash, refuse, send, tasks
from tests.client.memory_node import MemoryNode
from tests.worker.memory_worker import with_memory_node
from tests.worker.virtual_time import now, until


@with_memory_node
async def test_each_settlement_reaches_the_cluster_while_the_channel_is_open(client):
    await send(client, "abcdef")
    async with consuming(client) as celery:
        await celery.receiver.cancel("jobs")
        for index, verb in enumerate(["ack", "nack", "release", "reject", "back off"]):
            await celery.settle(index, verb)
            assert len(await tasks(client, "leased")) == 5 - index
        assert await tasks(client, "ready") == {"b": 1, "c": 0}
        assert await tasks(client, "delayed") == {"e": 1}
        assert list(await tasks(client, "ready", "dead")) == ["d"]


@with_memory_node
async def test_only_the_first_settlement_of_a_task_counts(client):
    await send(client, "ab")
    async with consuming(client) as celery:
        celery.receiver.settle(celery.received[0]["delivery_tag"], "back off")
        celery.receiver.settle(celery.received[0]["delivery_tag"], "reject")
        await celery.settle(1)
        assert await tasks(client, "any") == {"a": 1}


@with_memory_node
async def test_a_task_is_marked_as_redelivered_and_finally_as_the_last_attempt(client):
    await send(client, "a")
    async with consuming(client) as celery:
        for _ in BACKOFF_SECONDS:
            await celery.settle(-1, "nack")
        first, *between, last = (
            (each["delivery_info"]["redelivered"], each["properties"].get(LAST_ATTEMPT)) for each in celery.received
        )
        assert (first, set(between), last) == ((False, None), {(True, None)}, (True, True))
        await celery.settle(-1, "back off")
        assert list(await tasks(client, "delayed")) == ["a"]


@with_memory_node
async def test_a_full_worker_leaves_tasks_to_others_and_is_woken_to_send_its_acks(client):
    await send(client, "abcde")
    async with consuming(client, limit=2) as celery:
        await celery.settle(0)
        await asyncio.sleep(10)
        assert (celery.names, list(await tasks(client, "ready"))) == ("abc", ["d", "e"])
        assert celery.wakes[-1] > now() - 1
        celery.receiver.set_limit(5)
        await asyncio.sleep(0.5)
        assert celery.names == "abcde"
        assert celery.wakes[-1] < now() - 0.4


@with_memory_node
async def test_a_task_that_finds_no_room_is_released_and_its_queue_is_served_next(client):
    await client.define_queue("jobs")
    await client.define_queue("other")
    async with consuming(client, limit=1) as celery:
        await celery.consume("other")
        await send(client, "abc")
        await asyncio.sleep(1)
        await send(client, "x", "other")
        await asyncio.sleep(10)
        assert await tasks(client, "ready", "other") == {"x": 0}
        await celery.settle(0)
        assert (celery.names, celery.tags) == ("ax", ["jobs", "other"])
        await celery.settle(1)
        assert celery.names == "axb"


@with_memory_node
async def test_a_cancelled_consumer_releases_the_task_that_waits_for_room(client):
    await send(client, "a")
    await client.define_queue("other")
    async with consuming(client, "other", limit=1) as celery:
        await celery.consume("jobs")
        await send(client, "x", "other")
        await asyncio.sleep(0.1)
        assert await tasks(client, "leased", "other") == {"x": 0}
        await celery.receiver.cancel("other")
        start = now()
        await celery.receiver.finish_settlements(60)
        assert now() - start < 1
        assert (await tasks(client, "ready", "other"), await tasks(client, "leased")) == ({"x": 0}, {"a": 0})


@pytest.mark.sweep
@pytest.mark.parametrize("verb", ["ack", "reject"])
@with_memory_node
async def test_a_settlement_during_an_outage_is_sent_after_it(client, monkeypatch, verb):
    await send(client, "a")
    async with consuming(client) as celery:
        with monkeypatch.context() as patch:
            patch.setattr(MemoryNode, "send", refuse)
            await celery.settle(0, verb, "KeyError")
            start = now()
            await celery.receiver.finish_settlements(3)
            assert round(now() - start) == 3
            await asyncio.sleep(65)
        await asyncio.sleep(15)
        assert (celery.names, await tasks(client, "any")) == ("a", {})
        if verb == "reject":
            [letter] = (await client.peek("dead")).messages
            assert letter.dead_letter.reason == "rejected: KeyError"


@pytest.mark.parametrize("max_failures", [2, 20])
@with_memory_node
async def test_a_task_whose_lease_has_expired_while_it_runs_is_neither_repeated_nor_a_suspect(client, max_failures):
    await send(client, "a", max_failures=max_failures)
    async with consuming(client) as celery:
        await client.extend("jobs", [celery.received[0]["delivery_tag"]], lease_seconds=1)
        await asyncio.sleep(2)
        await client.enqueue("jobs", [packed(task="b")])
        await asyncio.sleep(1)
        assert celery.names == "ab"
        await celery.settle(0)
        assert await tasks(client, "any") == {"b": 0}


@with_memory_node
async def test_a_message_of_another_program_is_delayed_with_a_reason(client):
    await client.queue("jobs").enqueue("hello")
    async with consuming(client) as celery:
        [message] = (await client.peek("jobs", state="delayed")).messages
    assert (celery.received, message.failures) == ([], 1)
    assert "not a task" in message.nack_reason


@with_memory_node
async def test_a_consumer_waits_for_a_deleted_queue(client):
    await client.define_queue("jobs")
    async with consuming(client) as celery:
        await client.delete_queue("jobs")
        await asyncio.sleep(30)
        await send(client, "a")
        await asyncio.sleep(5)
        assert celery.names == "a"


@with_memory_node
async def test_celery_gets_the_error_that_ends_a_consumer(client, monkeypatch):
    async def forbid(*_, **__):
        raise Forbidden(403, {})

    monkeypatch.setattr(client, "lease", forbid)
    async with consuming(client) as celery:
        assert (celery.tags, type(celery.received[0])) == (["jobs"], Forbidden)


@with_memory_node
async def test_a_suspect_runs_between_the_other_tasks_and_all_have_the_configured_lease(client, monkeypatch):
    async def lease(queue, real=client.lease, **options):
        durations.add(options["lease_seconds"])
        return await real(queue, **options)

    durations = set()
    await send(client, "ab", max_failures=2)
    await crash(client, 1)
    await send(client, "x", "other")
    monkeypatch.setattr(client, "lease", lease)
    async with consuming(client, "other") as celery:
        await celery.consume("jobs")
        assert (celery.names, await tasks(client, "ready")) == ("x", {"a": 1, "b": 0})
        assert celery.wakes
        await celery.settle(0)
        await asyncio.sleep(1)
        assert (celery.names, await tasks(client, "ready")) == ("xa", {"b": 0})
        await celery.settle(1)
        assert (celery.names, celery.tags) == ("xab", ["other", "jobs", "jobs"])
    assert durations == {LEASE_SECONDS}


@with_memory_node
async def test_a_worker_continues_if_another_worker_has_taken_its_suspect(client):
    await send(client, "a", max_failures=2)
    await crash(client, 1)
    await send(client, "x", "other")
    async with consuming(client, "other") as celery:
        await celery.consume("jobs")
        assert await client.lease("jobs", lease_seconds=600)
        await send(client, "y", "other")
        await celery.settle(0)
        await asyncio.sleep(5)
        assert celery.names == "xy"


@pytest.mark.sweep
@pytest.mark.parametrize("has_started", [False, True])
@with_memory_node
async def test_a_cancelled_consumer_releases_its_suspect_unless_it_runs(client, has_started):
    await send(client, "a", max_failures=2)
    await crash(client, 1)
    await send(client, "x", "other")
    async with consuming(client, "other") as celery:
        await celery.consume("jobs")
        if not has_started:
            celery.receiver.broker.broadcasts.read_commands = asyncio.Event().wait
        await celery.settle(0)
        await asyncio.sleep(1)
        assert await tasks(client, "leased") == {"a": 1}
        await celery.receiver.cancel("jobs")
        await asyncio.sleep(1)
        assert await tasks(client, "leased" if has_started else "ready") == {"a": 1}


@with_memory_node
async def test_a_task_that_has_crashed_a_worker_alone_is_rejected_without_another_run(client):
    await send(client, "ab", max_failures=2)
    [message] = await client.lease("jobs")
    await client.nack("jobs", [message.receipt], reason=poison.expiry_reason("jobs"))
    async with consuming(client) as celery:
        await until(lambda: celery.received)
        [dead] = (await client.peek("dead")).messages
    assert (celery.names, dead.attributes["task"]) == ("b", "a")
    assert "may crash workers" in dead.dead_letter.reason


@pytest.mark.parametrize(("max_failures", "warnings"), [(1, 1), (2, 0)])
@with_memory_node
async def test_a_queue_that_allows_no_lone_attempt_is_warned_of(client, caplog, max_failures, warnings):
    await send(client, "ab", "fragile", max_failures)
    async with consuming(client, "fragile"):
        assert caplog.text.count("with max_failures 1") == warnings


@with_memory_node
async def test_a_poison_task_whose_reject_has_failed_is_rejected_later(client, monkeypatch):
    async def fail_once(*_, **__):
        monkeypatch.undo()
        raise Unavailable("no leader")

    await send(client, "a", max_failures=2)
    [message] = await client.lease("jobs")
    await client.nack("jobs", [message.receipt], reason=poison.expiry_reason("jobs"))
    monkeypatch.setattr(Delivery, "reject", fail_once)
    async with consuming(client) as celery:
        assert (celery.received, list(await tasks(client, "ready", "dead"))) == ([], ["a"])
