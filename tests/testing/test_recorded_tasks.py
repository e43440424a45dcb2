"""`Recorder.calls`, `Recorder(run=worker)`, and recorders that nest."""

import asyncio
import sqlite3
import threading
from contextlib import closing
from uuid import UUID

import pytest

from raftq import Worker, current_delivery, outbox
from raftq.testing import Recorder
from raftq.testing.simulated_worker import SimulatedWorker

worker = Worker()
events = []


@pytest.fixture(autouse=True)
def no_events():
    events.clear()


@worker.task(queue=["recorded-mails", "recorded-urgent"], delay_seconds=5)
def send(user: UUID, language: str = "en"):
    return current_delivery().id


@worker.task(result_seconds=60)
def count_down(number: int) -> float:
    if number > 1:
        count_down.enqueue(number - 1)
    events.append(number)
    return 1 / number


@worker.task
async def note(text: str):
    events.append(text)


def test_calls_have_typed_arguments_a_queue_and_options():
    with Recorder() as recorder:
        note.enqueue("another task")
        job = send.using(queue="recorded-urgent", dedup_id="a").enqueue(UUID(int=7))
        [call] = recorder.calls(send)
        assert recorder.enqueued(send)[0].run(send) == job.id == call.id
    assert (call.arguments, call.queue) == ({"user": UUID(int=7)}, "recorded-urgent")
    assert call.options == {"delay_seconds": 5, "dedup_id": "a"}


def test_due_jobs_run_after_their_enqueue_and_never_within_another_job():
    with Recorder(run=worker) as recorder:
        note.using(delay_seconds=60).enqueue("later")
        assert (count_down.enqueue(2).result(), events) == (0.5, [2, 1])
        count_down.using(delay_seconds=90).enqueue(2)
        recorder.work(worker)
    assert events == [2, 1, "later", 2, 1]


def test_a_failure_is_raised_only_by_the_enqueue_of_its_job():
    with Recorder(run=worker):
        with pytest.raises(ZeroDivisionError):
            count_down.enqueue(0)
        note.enqueue("next")
    assert events == [0, "next"]


async def test_jobs_run_at_once_in_an_async_test():
    with Recorder(run=worker):
        await note.aenqueue("awaited")
        await count_down.aenqueue(1)
        note.enqueue("blocking")
    assert events == ["awaited", 1, "blocking"]


async def test_a_plain_task_may_call_asyncio_run_in_an_async_test():
    own = Worker()

    @own.task(queue="recorded-loops", result_seconds=60)
    def double(number: int) -> int:
        return asyncio.run(asyncio.wait_for(asyncio.sleep(0, 2 * number), 600))

    test_task = asyncio.current_task()
    with Recorder() as recorder:
        job = await double.aenqueue(1)
        await recorder.work(own)
        assert await job.aresult() == 2
    with Recorder(run=own):
        job = await double.aenqueue(2)
        assert await job.aresult() == 4
    assert asyncio.current_task() is test_task


async def test_an_async_test_keeps_its_task_and_its_timeout_after_a_plain_task_has_raised():
    own = Worker()

    @own.task(queue="recorded-loops")
    def fail() -> None:
        raise KeyError

    test_task = asyncio.current_task()
    with Recorder() as recorder:
        await fail.aenqueue()
        with pytest.raises(KeyError):
            await recorder.work(own)

    assert asyncio.current_task() is test_task
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await asyncio.sleep(600)


def test_only_the_innermost_recorder_records_and_runs():
    with Recorder(run=worker) as outer, closing(sqlite3.connect(":memory:")) as database:
        database.executescript(";".join(outbox.statements("sqlite")))
        with Recorder() as inner:
            note.enqueue("inner")
        note.enqueue("outer")
        outbox.enqueue(database, note.message("outbox"))

    texts = [[call.arguments["text"] for call in each.calls(note)] for each in (inner, outer)]
    assert (texts, events, Recorder.running) == ([["inner"], ["outer", "outbox"]], ["outer"], None)


def test_an_enqueue_in_another_thread_starts_no_second_worker(monkeypatch):
    run = SimulatedWorker.run
    runs = []

    def run_after_another_enqueue(simulated, seconds):
        runs.append(simulated)
        if len(runs) == 1:
            other = threading.Thread(target=note.enqueue, args=["second"])
            other.start()
            other.join()
        return run(simulated, seconds)

    monkeypatch.setattr(SimulatedWorker, "run", run_after_another_enqueue)
    with Recorder(run=worker):
        note.enqueue("first")
    assert (events, len(runs)) == (["first", "second"], 1)
