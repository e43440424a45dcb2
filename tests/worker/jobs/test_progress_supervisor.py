"""With `progress_timeout_seconds`, a job fails if it has shown no progress for that long, however long it has run."""

import asyncio
import threading

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq import Delivery, NewMessage, Worker, acheckpoint, current_delivery
from raftq.client.consuming.lease import Lease
from raftq.testing import Recorder
from raftq.worker.calls.shared_timer import SHORT_WAIT_SECONDS
from tests.support.waiting import until
from tests.worker.helpers import QUEUE, at_work, enqueued
from tests.worker.memory_worker import drain, with_memory_node
from tests.worker.virtual_time import now

STALLED = "TimeoutError: it made no progress for progress_timeout_seconds="


async def heartbeat(delivery):
    delivery.heartbeat()


#: The ways to show progress.
PROGRESS = {
    "heartbeat": heartbeat,
    "report": lambda delivery: delivery.report("the same"),
    "checkpoint": lambda _: acheckpoint(f"at {now()}", lambda: asyncio.sleep(0)),
}


async def outcome_of(client, work, **options):
    """Run one attempt. Return its duration, and the reason of its failure or None."""
    worker, times = Worker(client, retries=0, dead_letter_queue="dead"), []

    @worker.handler(QUEUE, **options)
    async def copy(delivery: Delivery) -> None:
        times.append(now())
        try:
            await work(delivery)
        finally:
            times.append(now())

    await enqueued(client, 1)
    async with at_work(worker):
        while not worker.counts.ended:
            await asyncio.sleep(1)
    dead = (await client.peek("dead")).messages
    return times[1] - times[0], dead[0].dead_letter.reason if dead else None


@pytest.mark.sweep
@settings(max_examples=25)
@given(
    limit=st.sampled_from([0.5, 2.05, 40]),
    steps=st.lists(st.tuples(st.sampled_from([0.01, 0.5, 0.95, 1.05, 3]), st.sampled_from(list(PROGRESS))), max_size=5),
)
def test_a_job_fails_exactly_when_its_last_progress_is_too_old(limit, steps):
    async def work(delivery):
        for share, way in steps:
            await asyncio.sleep(share * limit)
            await PROGRESS[way](delivery)

    @with_memory_node
    async def run(client):
        seconds, reason = await outcome_of(client, work, progress_timeout_seconds=limit)
        shares = [share for share, _ in steps]
        stall = next((index for index, share in enumerate(shares) if share > 1), None)
        if stall is None:
            assert reason is None
        else:
            assert f"{STALLED}{limit}" in reason
            assert seconds == pytest.approx((sum(shares[:stall]) + 1) * limit, abs=SHORT_WAIT_SECONDS)

    run()


@with_memory_node
async def test_extending_the_lease_is_no_progress(client):
    async def work(delivery):
        while True:
            await asyncio.sleep(1)
            await delivery.extend()

    seconds, reason = await outcome_of(client, work, progress_timeout_seconds=10, lease_seconds=3)
    assert (round(seconds), STALLED in reason) == (10, True)


@pytest.mark.sweep
@pytest.mark.parametrize("way", PROGRESS)
@pytest.mark.parametrize("options", [{}, {"progress_timeout_seconds": 5}])
@with_memory_node
async def test_no_progress_extends_the_timeout_of_the_whole_attempt(client, way, options):
    async def work(delivery):
        while True:
            await asyncio.sleep(3)
            await PROGRESS[way](delivery)

    seconds, reason = await outcome_of(client, work, timeout_seconds=20, **options)
    assert (round(seconds), "longer than timeout_seconds=20" in reason) == (20, True)


@pytest.mark.parametrize("way", ["report", "checkpoint"])
@with_memory_node
async def test_the_time_stands_still_while_progress_waits_for_the_cluster(client, way, monkeypatch):
    extend = Lease.extend

    async def during_an_election(lease, progress=None):
        await asyncio.sleep(12)
        await extend(lease, progress)

    async def work(delivery):
        await asyncio.sleep(4)
        await PROGRESS[way](delivery)
        await asyncio.sleep(100)

    monkeypatch.setattr(Lease, "extend", during_an_election)
    seconds, _ = await outcome_of(client, work, progress_timeout_seconds=5)
    assert round(seconds) == 4 + 12 + 5


@with_memory_node
async def test_a_stalled_job_is_retried_with_its_report_whatever_retry_on_says(client):
    worker, seen = Worker(client, backoff_seconds=0, retry_on=KeyError, dead_letter_queue="dead"), []

    @worker.handler(QUEUE, progress_timeout_seconds=5)
    async def copy(delivery: Delivery) -> None:
        seen.append(delivery.progress)
        if not delivery.failures:
            await delivery.report({"page": 7})
            delivery.heartbeat()
            try:
                await asyncio.sleep(100)
            finally:
                raise OSError("the connection was closed")

    await enqueued(client, 1)
    await drain(worker)
    assert seen == [None, {"page": 7}]


@with_memory_node
async def test_a_heartbeat_sends_nothing(client, monkeypatch):
    requests, send = [], client._send
    monkeypatch.setattr(client, "_send", lambda *args, **options: requests.append(args) or send(*args, **options))

    async def work(delivery):
        await asyncio.sleep(1.5)  # the consumer has sent its next poll
        requests.clear()
        for _ in range(100):
            delivery.heartbeat()
            await asyncio.sleep(0.01)
        assert not requests

    assert (await outcome_of(client, work, progress_timeout_seconds=5))[1] is None


@with_memory_node
async def test_the_lease_guard_follows_the_progress_of_a_job_that_may_block_the_worker(client, monkeypatch):
    limits = []
    monkeypatch.setattr(Lease, "limit_guard", lambda _, seconds: limits.append(round(seconds)))

    async def work(delivery):
        for _ in range(3):
            await asyncio.sleep(4)
            delivery.heartbeat()

    await outcome_of(client, work, progress_timeout_seconds=5, timeout_seconds=14)
    assert limits == [5, 5, 5, 2]


@pytest.mark.sweep
@with_memory_node
async def test_a_job_that_beats_for_an_hour_does_not_seem_to_hang(client, caplog):
    async def work(delivery):
        for _ in range(30):
            await asyncio.sleep(100)
            delivery.heartbeat()

    assert (await outcome_of(client, work, progress_timeout_seconds=120, lease_seconds=300))[1] is None
    assert "seems to hang" not in caplog.text


async def test_a_stalled_thread_is_told_and_keeps_its_lock_although_it_beats_again(client, caplog):
    worker, may_end, written = Worker(client, backoff_seconds=0), threading.Event(), []

    @worker.handler(QUEUE, progress_timeout_seconds=0.2)
    def post(number: int) -> None:
        delivery = current_delivery()
        if (number, delivery.failures) == (0, 0):
            may_end.wait(60)
            delivery.heartbeat()
        written.append((number, delivery.lost))

    await client.define_queue(QUEUE, {"strict_order": True})
    await client.enqueue(QUEUE, [NewMessage(body=number, group="ada") for number in range(2)])
    async with at_work(worker):
        await until(lambda: "keeps its lock" in caplog.text)
        await asyncio.sleep(0.2)
        may_end.set()
        await until(lambda: (1, False) in written)
    assert written[0] == (0, True)
    assert written[1][0] == 0


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["coroutine", "thread", "process"])
async def test_heartbeats_keep_a_job_alive_wherever_it_runs(program, mode, caplog):
    await program.enqueue("beats, and then waits")
    worker = program.worker(mode, {"progress_timeout_seconds": 0.5, "retries": 50}, grace_seconds=0)
    async with at_work(worker):
        await until(lambda: "has beaten, lost False" in program.events())  # on a slow machine, in a retry
        failures = worker.counts.ended[QUEUE, "nacked"]
        await until(lambda: worker.counts.ended[QUEUE, "nacked"] > failures)
    assert STALLED in caplog.text


@pytest.mark.parametrize(("value", "error"), [(0, ValueError), (-1, ValueError), ("5", TypeError), (True, TypeError)])
def test_an_unusable_value_is_refused(value, error):
    with pytest.raises(error, match="progress_timeout_seconds"):
        Worker().handler(QUEUE, progress_timeout_seconds=value)


def test_a_heartbeat_works_under_the_recorder():
    worker, done = Worker(), []

    @worker.task
    def copy() -> None:
        current_delivery().heartbeat()
        done.append(True)

    with Recorder() as recorder:
        copy.enqueue()
        recorder.work(worker)
    assert done
