"""The end of a job whose requests are interrupted, or whose queue cannot take dead letters."""

import asyncio
import gc
import logging
from contextlib import suppress
from types import SimpleNamespace

import pytest

from raftq import Delivery, NewMessage, NextMessage, PauseQueue, Refused, Rejected, Worker
from raftq.client.connection.http.transport import NotSent
from raftq.client.consuming.delivery import lease_of
from raftq.client.consuming.lease import Lease
from raftq.worker.failures.settings_cache import SettingsCache
from tests.client.memory_node import MemoryNode
from tests.worker.helpers import QUEUE, at_work, enqueued
from tests.worker.memory_worker import dead_bodies, drain, with_memory_node
from tests.worker.virtual_time import now


@with_memory_node
async def test_a_timeout_during_a_transaction_releases_the_message(client, monkeypatch):
    worker, failures = Worker(client), []
    monkeypatch.setattr(client.leases, "transact", lambda _operations: asyncio.sleep(600))

    @worker.handler(QUEUE, timeout_seconds=1)
    async def pay(delivery: Delivery) -> None:
        failures.append(delivery.failures)
        if len(failures) == 1:
            await delivery.transact([])

    await enqueued(client, 1)
    await drain(worker)
    assert (failures, round(now())) == ([0, 0], 1)


@pytest.mark.sweep
@with_memory_node
async def test_a_request_for_settings_that_nobody_awaits_fails_silently(client, caplog):
    async def fail(_queue):
        await asyncio.sleep(2)
        raise OSError

    with suppress(TimeoutError):
        await asyncio.wait_for(SettingsCache().read(SimpleNamespace(_queue_details=fail), QUEUE), 1)
    await asyncio.sleep(2)
    gc.collect()
    assert "never retrieved" not in caplog.text


@with_memory_node
async def test_a_purged_message_does_not_fail_the_ack_of_a_later_message(client):
    worker, calls = Worker(client), []

    @worker.handler(QUEUE)
    async def store(text: str) -> None:
        calls.append(text)
        if text == "purged":
            await client.purge_queue(QUEUE)
            await enqueued(client, "new")
        await asyncio.sleep(1 - now())

    await enqueued(client, "purged")
    await drain(worker)
    assert calls == ["purged", "new"]


@with_memory_node
async def test_an_unused_message_is_released_after_an_outage(client, monkeypatch):
    async def refuse(*_):
        raise NotSent("refused")

    await enqueued(client, 1)
    async with client.queue(QUEUE).consume(lease_seconds=600, prefetch=0) as consumer:
        delivery = await anext(consumer)
    with monkeypatch.context() as patch:
        patch.setattr(MemoryNode, "send", refuse)
        await asyncio.wait(client.leases.release([lease_of(delivery)]))
    await asyncio.sleep(10)
    assert (await client.stats(QUEUE))["ready"] == 1


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("action", "timeout_seconds", "retries", "attempts", "dead"),
    [
        ("ack", 1, 1, [(0, None)], []),
        ("release", 1, 1, [(0, None), (0, None)], []),
        ("nack", 1, 1, [(0, None), (1, "bad")], []),
        ("nack", None, 1, [(0, None), (1, "bad")], []),
        ("nack", 1, 0, [(0, None), (0, None)], []),
        ("nack", None, 0, [(0, None), (0, None)], []),
        ("reject", None, 1, [(0, None), (1, "bad")], []),
        ("raise", None, 1, [(0, None), (1, "OSError: bad")], []),
        ("raise", None, 0, [(0, None)], [1]),
    ],
)
@with_memory_node
async def test_a_settlement_in_an_outage_does_not_leave_its_lease_to_expire(
    client, monkeypatch, action, timeout_seconds, retries, attempts, dead
):
    worker, seen, send = Worker(client, retries=retries, dead_letter_queue="dead"), [], MemoryNode.send

    async def refuse_for_a_while(node, exchange):
        if seen and now() < 100 and (exchange.method == "POST" or action != "raise"):
            raise NotSent("refused")
        return await send(node, exchange)

    @worker.handler(QUEUE, lease_seconds=600, timeout_seconds=timeout_seconds)
    async def pay(delivery: Delivery) -> None:
        seen.append((delivery.failures, delivery.nack_reason))
        if len(seen) == 1:
            if action == "raise":
                raise OSError("bad")
            await getattr(delivery, action)(**({} if action == "ack" else {"reason": "bad"}))

    await enqueued(client, 1)
    monkeypatch.setattr(MemoryNode, "send", refuse_for_a_while)
    monkeypatch.setattr("raftq.worker.running.run_loop.EMPTY_POLL_SECONDS", 10)
    await drain(worker)
    assert (await client.stats(QUEUE))["totals"]["expired"] == 0
    assert (seen, await dead_bodies(client)) == (attempts, dead)


@with_memory_node
async def test_an_ack_may_share_a_request_with_its_repetition(client):
    await enqueued(client, 1)
    [message] = await client.lease(QUEUE)
    await client.ack(QUEUE, [message.receipt] * 2)
    assert (await client.stats(QUEUE))["totals"]["acked"] == 1


@with_memory_node
async def test_the_late_polls_of_closed_consumers_lease_nothing(client, monkeypatch):
    delayed, send = [], MemoryNode.send

    async def delay_first_polls(node, exchange):
        if exchange.url.endswith("/lease") and len(delayed) < 2:
            delayed.append((node, exchange))
            await asyncio.sleep(600)
        if exchange.url.endswith("/slow/lease"):
            await asyncio.sleep(2)
        return await send(node, exchange)

    for queue in (QUEUE, "slow"):
        await client.queue(queue).define()
    await enqueued(client, 1)
    [message] = await client.lease(QUEUE)
    monkeypatch.setattr(MemoryNode, "send", delay_first_polls)
    consumers = [client.queue(queue).consume() for queue in (QUEUE, "slow")]
    waiting = asyncio.gather(*(anext(consumer, None) for consumer in consumers))
    await asyncio.sleep(0.1)
    closing = [consumer.close_soon() for consumer in consumers]
    await closing[0]
    await client.release(QUEUE, [message.receipt])
    await send(*delayed[0])
    await waiting
    assert (await client.stats(QUEUE))["leased"] == 0


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("action", "error", "retries", "outcome", "levels", "reason"),
    [
        (None, None, 0, "acked", [], None),
        (None, OSError("bad"), 1, "nacked", ["WARNING"], "OSError: bad"),
        (None, OSError("bad"), 0, "rejected", ["ERROR", "WARNING"], "OSError: bad"),
        ("ack", None, 0, "settled", [], None),
        ("ack", OSError("bad"), 0, "settled", ["ERROR"], None),
        ("ack", PauseQueue(9), 0, "settled", ["ERROR"], None),
        ("nack", None, 0, "settled", ["ERROR"], "nacked by"),
    ],
)
@with_memory_node
async def test_the_end_of_a_job_is_counted_logged_and_explained(
    client, caplog, action, error, retries, outcome, levels, reason
):
    worker = Worker(client, retries=retries, dead_letter_queue="dead")

    @worker.handler(QUEUE, backoff_seconds=60)
    async def pay(delivery: Delivery) -> int:
        if action:
            await getattr(delivery, action)()
        if error:
            raise error
        return 1

    await enqueued(client, 1)
    async with at_work(worker):
        await asyncio.sleep(1)
    assert (worker.counts.ended, logged_levels(caplog)) == ({(QUEUE, outcome): 1}, levels)
    reasons = [each.nack_reason for each in (await client.peek(QUEUE, state="any")).messages]
    reasons += [each.dead_letter.reason for each in (await client.peek("dead")).messages]
    assert [reason in each for each in reasons] == [True] * bool(reason)


def logged_levels(caplog):
    return [record.levelname for record in caplog.records if record.levelno >= logging.WARNING]


@with_memory_node
async def test_only_the_failure_that_reaches_max_failures_is_an_error_and_it_keeps_its_traceback(client, caplog):
    worker = Worker(client)

    @worker.handler(QUEUE)
    async def pay(_number: int) -> None:
        raise OSError

    await client.define_queue(QUEUE, {"max_failures": 3, "dead_letter_queue": "dead"})
    await enqueued(client, 1)
    await drain(worker)
    assert logged_levels(caplog) == ["WARNING", "WARNING", "ERROR"]
    assert "in pay" in (await client.peek("dead")).messages[0].dead_letter.traceback


@pytest.mark.parametrize(("acked", "returned", "errors"), [({}, 1, 1), ({}, None, 0), ({"result": 1}, 1, 0)])
@with_memory_node
async def test_a_result_that_comes_after_the_ack_is_reported(client, caplog, acked, returned, errors):
    worker = Worker(client)

    @worker.handler(QUEUE, result_seconds=60)
    async def pay(delivery: Delivery) -> int | None:
        await delivery.ack(**acked)
        return returned

    await enqueued(client, 1)
    await drain(worker)
    assert logged_levels(caplog) == ["ERROR"] * errors


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("status", "is_needed", "outcome", "follow_ups", "levels"),
    [
        (507, True, "acked", 1, ["WARNING"]),
        (507, False, "acked", 0, ["ERROR"]),
        (413, True, "rejected", 0, ["ERROR", "WARNING"]),
    ],
)
@with_memory_node
async def test_a_needed_result_waits_for_disk_space_and_is_never_dropped(
    client, monkeypatch, caplog, status, is_needed, outcome, follow_ups, levels
):
    async def refuse_results(lease, result=None, real=Lease.ack_followed):
        if result is not None and now() < 5:
            raise Refused(status, {"detail": "no room"})
        await real(lease, result)

    worker = Worker(client, dead_letter_queue="dead")

    @worker.handler(QUEUE, result_seconds=60)
    async def double(number: int) -> int:
        return 2 * number

    monkeypatch.setattr(Lease, "ack_followed", refuse_results)
    await client.define_queue("next")
    await client.enqueue(QUEUE, [NewMessage(body=21, then=[NextMessage(queue="next", takes_result=True)] * is_needed)])
    await drain(worker)
    assert (worker.counts.ended, logged_levels(caplog)) == ({(QUEUE, outcome): 1}, levels)
    assert "no room" in caplog.text
    assert [each.body for each in (await client.peek("next")).messages] == [42] * follow_ups


@with_memory_node
async def test_a_dead_letter_queue_that_was_unset_during_a_job_is_restored_for_its_reject(client):
    worker = Worker(client, retries=30, dead_letter_queue="dead")

    @worker.handler(QUEUE)
    async def pay(_number: int) -> None:
        await client.change_queue(QUEUE, {"dead_letter_queue": None, "max_failures": None})
        raise Rejected("no such user")

    await enqueued(client, 1)
    await drain(worker)
    assert (await dead_bodies(client), worker.counts.ended.total()) == ([1], 1)
    assert (await client.queue_settings(QUEUE))["max_failures"] > 30


@pytest.mark.parametrize("is_for_group", [False, True])
@with_memory_node
async def test_the_log_says_whether_a_group_or_the_queue_is_paused(client, caplog, is_for_group):
    worker = Worker(client)

    @worker.handler(QUEUE)
    async def pay(_number: int) -> None:
        raise PauseQueue(60, group=is_for_group)

    caplog.set_level(logging.INFO, "raftq.worker")
    await client.define_queue(QUEUE, {"max_leased_per_group": 1})
    await client.queue(QUEUE).enqueue(1, group="a")
    async with at_work(worker):
        await asyncio.sleep(1)
    assert worker.counts.ended == {(QUEUE, "paused"): 1}
    assert any("group" in text for text in caplog.messages) == is_for_group
