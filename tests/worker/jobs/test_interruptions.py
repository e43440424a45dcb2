"""A job that the worker has interrupted is told so, and is not taken for finished."""

import asyncio
import re
import sys
import threading
from contextlib import suppress
from functools import partial

import pytest

from raftq import Ack, Delivery, LeaseLost, Rejected, SyncDelivery, Worker, acheckpoint, current_delivery
from raftq.worker.jobs import handler
from tests.support.waiting import until
from tests.worker.helpers import QUEUE, at_work, enqueued
from tests.worker.memory_worker import drain, with_memory_node

in_bulk_too = pytest.mark.parametrize("is_bulk", [False, True])


def register(worker, job, is_bulk, **options):
    async def one(delivery: Delivery) -> None:
        await job(delivery)

    async def many(_bodies: list[int], deliveries: list[Delivery]) -> None:
        await job(deliveries[0])

    if is_bulk:
        worker.bulk_handler(QUEUE, size=10, **options)(many)
    else:
        worker.handler(QUEUE, **options)(one)


async def swallow(_delivery):
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(600)


async def totals(client, *names):
    found = (await client.stats(QUEUE))["totals"]
    return [found[name] for name in names]


@pytest.mark.sweep
@in_bulk_too
async def test_a_thread_that_has_timed_out_passes_no_guard(client, is_bulk):
    worker = Worker(client, retries=0, dead_letter_queue="dead", timeout_seconds=0.2)
    may_end = threading.Event()
    held = []

    def one(delivery: SyncDelivery) -> None:
        held.append(delivery)
        may_end.wait()

    def many(_bodies: list[int], deliveries: list[SyncDelivery]) -> None:
        one(deliveries[0])

    if is_bulk:
        worker.bulk_handler(QUEUE, size=10)(many)
    else:
        worker.handler(QUEUE)(one)
    await enqueued(client, 1)
    try:
        async with at_work(worker):
            await until(lambda: held and held[0].settling)
            [delivery] = held
            assert delivery.lost
            for guard in delivery.extend, partial(delivery.report, 1), delivery.ack:
                with pytest.raises(LeaseLost, match="taken it back"):
                    await asyncio.to_thread(guard)
    finally:
        may_end.set()
    [letter] = (await client.peek("dead")).messages
    assert "TimeoutError" in letter.dead_letter.reason


@with_memory_node
async def test_a_timed_out_bulk_call_has_lost_the_messages_of_the_calls_that_split_it(client):
    worker = Worker(client, dead_letter_queue="dead")
    calls = []

    async def job(delivery):
        calls.append(delivery)
        if len(calls) == 1:
            await asyncio.sleep(600)
        await delivery.extend()

    register(worker, job, is_bulk=True, timeout_seconds=1)
    await enqueued(client, 1, 2)
    await drain(worker)
    assert [delivery.lost for delivery in calls] == [True, False, False]


@in_bulk_too
@with_memory_node
async def test_a_job_that_swallows_the_shutdown_is_released_with_one_warning(client, is_bulk, caplog, monkeypatch):
    monkeypatch.setattr(handler._log, "_warned", set())
    worker = Worker(client, grace_seconds=1, dead_letter_queue="dead")
    register(worker, swallow, is_bulk)
    await enqueued(client, 1, 2)
    async with at_work(worker):
        await asyncio.sleep(1)
    await asyncio.sleep(1)
    assert await totals(client, "acked", "nacked", "released") == [0, 0, 2]
    assert caplog.text.count("has caught its cancellation") == 1


@in_bulk_too
@with_memory_node
async def test_a_job_that_swallows_its_timeout_fails(client, is_bulk):
    worker = Worker(client, retries=0, dead_letter_queue="dead")
    register(worker, swallow, is_bulk, timeout_seconds=1)
    await enqueued(client, 1)
    await drain(worker)
    [letter] = (await client.peek("dead")).messages
    assert "TimeoutError" in letter.dead_letter.reason


@in_bulk_too
@with_memory_node
async def test_an_interrupted_job_may_still_report_and_settle_its_message(client, is_bulk):
    worker = Worker(client, grace_seconds=1, dead_letter_queue="dead")
    held = []

    async def job(delivery):
        held.append(delivery)
        await swallow(delivery)
        await delivery.report("done")
        await delivery.ack()

    register(worker, job, is_bulk)
    await enqueued(client, 1)
    async with at_work(worker):
        await asyncio.sleep(1)
    assert await totals(client, "acked", "released") == [1, 0]
    assert not held[0].lost


@in_bulk_too
@with_memory_node
async def test_the_block_of_a_job_does_not_ack_after_a_swallowed_cancellation(client, is_bulk):
    worker = Worker(client, grace_seconds=1, dead_letter_queue="dead")

    async def job(delivery):
        async with delivery:
            await swallow(delivery)

    register(worker, job, is_bulk)
    await enqueued(client, 1)
    async with at_work(worker):
        await asyncio.sleep(1)
    await asyncio.sleep(1)
    assert await totals(client, "acked", "released") == [0, 1]


@with_memory_node
async def test_no_checkpoint_begins_between_a_timeout_and_the_settlement(client, monkeypatch):
    worker = Worker(client, retries=0, dead_letter_queue="dead")
    leftovers = []

    async def slow_settings(queue, read=client._queue_details):
        await asyncio.sleep(1)
        return await read(queue)

    async def outlive():
        await asyncio.sleep(1.5)
        await acheckpoint("pay", lambda: pytest.fail("the step has begun"))

    async def job(_delivery):
        monkeypatch.setattr(client, "_queue_details", slow_settings)
        leftovers.append(asyncio.create_task(outlive()))
        await asyncio.sleep(600)

    register(worker, job, is_bulk=False, timeout_seconds=1)
    await enqueued(client, 1)
    await drain(worker)
    with pytest.raises(LeaseLost, match="taken it back"):
        await leftovers[0]


@pytest.mark.sweep
async def test_the_long_job_of_the_manual_resumes_after_a_shutdown(client, pytestconfig):
    page = (pytestconfig.rootpath / "docs/writing-jobs/checkpoints.md").read_text()
    [code] = [block for block in re.findall(r"```python\n(.*?)```", page, re.DOTALL) if "is_stopping" in block]
    pages = []

    def export_page(_text, page):
        pages.append(page)
        if page == 2:
            worker.stop()

    queue = client.queue("raftq.tasks")
    await queue.enqueue({"pages": 6}, attributes={"kind": "tasks.export"})
    for expected in 3, 6:
        worker = Worker(client)
        names = {"__name__": "tasks", "worker": worker, "current_delivery": current_delivery, "print": export_page}
        exec(code, names)  # noqa: S102 - fixed source
        await drain(worker)
        assert pages == list(range(expected))
    assert (await queue.stats())["totals"]["nacked"] == 0


@pytest.mark.sweep
@pytest.mark.parametrize(("other", "nacks"), [(Rejected("no card"), 0), (OSError("no route"), 2)])
@with_memory_node
async def test_a_group_of_nothing_but_rejections_rejects_its_message(client, other, nacks):
    worker = Worker(client, retries=2, dead_letter_queue="dead")

    async def job(_delivery):
        raise ExceptionGroup("in a TaskGroup", [Rejected("no user"), ExceptionGroup("nested", [other])])

    register(worker, job, is_bulk=False)
    await enqueued(client, 1)
    await drain(worker)
    assert await totals(client, "nacked") == [nacks]
    [letter] = (await client.peek("dead")).messages
    assert (letter.dead_letter.reason == "rejected: no user; no card") == (not nacks)


@in_bulk_too
@with_memory_node
async def test_an_error_in_the_cleanup_after_a_shutdown_uses_no_retry(client, is_bulk):
    worker = Worker(client, grace_seconds=1, retries=0, dead_letter_queue="dead")

    async def job(delivery):
        await swallow(delivery)
        raise ConnectionError

    register(worker, job, is_bulk)
    await enqueued(client, 1)
    async with at_work(worker):
        await asyncio.sleep(1)
    await asyncio.sleep(1)
    assert await totals(client, "rejected", "released") == [0, 1]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
async def test_a_program_that_outlives_the_timeout_of_its_job_is_reported(program, caplog):
    await program.enqueue("starts a program")
    async with at_work(program.worker("process", {"timeout_seconds": 1}, processes=1)):
        await until(lambda: "programs that it started are still running" in caplog.text)
        program.turn_on("go")


@with_memory_node
async def test_the_block_of_a_job_acks_after_a_cancellation_that_was_not_the_workers(client):
    worker = Worker(client, retries=0, dead_letter_queue="dead")

    async def job(delivery):
        async with delivery:
            asyncio.current_task().cancel()  # as a TaskGroup of Python 3.11 does
            await swallow(delivery)
        raise ConnectionError

    register(worker, job, is_bulk=False)
    await enqueued(client, 1)
    await drain(worker)
    assert await totals(client, "acked") == [1]


@pytest.mark.parametrize("is_acked", [False, True])
@with_memory_node
async def test_a_refused_transaction_brings_a_message_into_another_call_only_if_it_is_unsettled(client, is_acked):
    worker = Worker(client, dead_letter_queue="dead")
    calls = []

    @worker.bulk_handler(QUEUE, size=2)
    async def store(numbers: list[int], deliveries: list[Delivery]) -> None:
        calls.append(numbers)
        if len(calls) == 1:
            if is_acked:
                await deliveries[0].ack()
            await deliveries[0].transact([Ack(QUEUE, [deliveries[0].receipt])])

    await enqueued(client, 1, 2)
    await drain(worker)
    assert sorted(calls[1:]) == ([[2]] if is_acked else [[1], [2]])
