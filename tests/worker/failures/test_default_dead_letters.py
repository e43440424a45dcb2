"""A handler whose queue has no `dead_letter_queue` ends a job only if the cluster keeps it in `QUEUE.dead`."""

import random

import pytest

from raftq import Delivery, LeaseLost, QueueSettings, Rejected, Worker
from raftq.client.consuming.delivery import lease_of
from raftq.queues import retries
from tests.worker.helpers import QUEUE, enqueued
from tests.worker.memory_worker import drain, with_memory_node


async def reasons(client):
    return [message.dead_letter.reason for message in (await client.peek(f"{QUEUE}.dead")).messages]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("options", "error", "runs"),
    [
        ({"retries": 0}, OSError("down"), 1),
        ({"retries": 2}, OSError("down"), 3),
        ({"retries": 24}, OSError("down"), 25),
        ({}, Rejected("down"), 1),
        ({"retry_on": KeyError}, OSError("down"), 1),
    ],
)
@with_memory_node
async def test_a_failing_job_ends_as_a_dead_letter_without_any_setting(client, caplog, options, error, runs):
    worker, last_attempts = Worker(client), []

    @worker.handler(QUEUE, backoff_seconds=0, **options)
    async def job(delivery: Delivery) -> None:
        last_attempts.append(delivery.is_last_attempt)
        raise error

    await enqueued(client, 1)
    await drain(worker)

    [reason] = await reasons(client)
    assert reason.endswith("down")
    assert last_attempts == [False] * (runs - 1) + ["retries" in options]
    assert (await client.queue_settings(QUEUE))["dead_letter_queue"] is None
    assert "forever" not in caplog.text


@pytest.mark.sweep
@with_memory_node
async def test_jobs_that_fail_together_become_dead_letters_although_one_request_cannot_move_them_all(
    client, monkeypatch
):
    monkeypatch.setattr(retries, "MOVED_BYTES_MAX", 2_500)
    worker, runs = Worker(client), []

    @worker.handler(QUEUE, retries=0, concurrency=10)
    async def job(delivery: Delivery) -> None:
        runs.append(delivery.id)
        raise OSError("down")

    for number in range(10):
        await client.queue(QUEUE).enqueue(random.Random(number).randbytes(1_000))
    await drain(worker)

    assert (len(runs), len(await reasons(client))) == (10, 10)


@pytest.mark.sweep
@with_memory_node
async def test_retries_end_a_job_that_crashes_its_worker(client):
    worker = Worker(client, retries=1)

    @worker.handler(QUEUE, lease_seconds=1)
    async def job(delivery: Delivery) -> None:
        lease_of(delivery).lose("its lease expires, as after a crash")
        raise LeaseLost("crashed")

    await enqueued(client, 1)
    await drain(worker)

    [reason] = await reasons(client)
    assert "failed 3 times, and may crash workers" in reason


@with_memory_node
async def test_a_state_has_only_settings_and_a_name(client):
    states = [await client.define_queue(QUEUE), await client.change_queue(QUEUE, {}), await client.resume(QUEUE)]
    states += [await client.queue_settings(QUEUE), *await client.queues()]
    assert [state.keys() - set(QueueSettings.__struct_fields__) for state in states] == [{"name"}] * 5
