"""A failed job's variables are freed without a garbage collection, and its exception keeps its traceback.

A process frees them by itself. In a thread or the event loop, the job follows the guide to models.
"""

import asyncio
import gc
import importlib
import json
import logging
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftq import NewMessage, Worker
from raftq.testing import Recorder
from tests.client.worker import memory_program
from tests.client.worker.helpers import at_work
from tests.support.waiting import until

MODES = ["coroutine", "thread", pytest.param("process", marks=pytest.mark.slow)]


def failures_in(mode):
    """The guide's remedy does not reach the frames of an error's cause."""
    return ["raises", "rejects", "raises from another error"] if mode == "process" else ["raises", "rejects"]


@pytest.fixture(params=["alone", "with tracers"])
def start(client, monkeypatch, request):
    """Starts the program's worker. Its log is dropped, since pytest would keep each record with its exception."""
    for library in ("opentelemetry.trace", "sentry_sdk"):
        importlib.import_module(library)
        if request.param == "alone":
            monkeypatch.delitem(sys.modules, library)
    monkeypatch.setattr(logging.Logger, "callHandlers", lambda *_: None)
    memory_program.in_use.clear()

    def start(mode, *, is_bulk=False, has_middleware=False, timeout_seconds=None):
        arguments = [mode, is_bulk, has_middleware, timeout_seconds]
        monkeypatch.setenv(memory_program.VARIABLE, json.dumps(arguments))
        return at_work(memory_program.build(*arguments, client))

    yield start
    gc.enable()


async def run(client, *bodies):
    enqueued = await client.enqueue("jobs", [NewMessage(body=body) for body in bodies])
    return [await client.job("jobs", each.id, wait_seconds=60) for each in enqueued.messages]


async def assert_freed(client, mode):
    if mode != "process":
        await until(lambda: not memory_program.in_use)
        return

    [job] = await run(client, "measure")
    while job.state != "acked":  # on a slow machine, even this job can reach its timeout
        [job] = await run(client, "measure")
    assert job.result == 0


@pytest.mark.parametrize("has_middleware", [False, True])
@pytest.mark.parametrize("mode", MODES)
async def test_a_failed_job_frees_its_memory(client, start, mode, has_middleware):
    await client.define_queue("jobs", {"result_seconds": 600})
    async with start(mode, has_middleware=has_middleware):
        blocking_failures = [] if mode == "coroutine" else ["fails in a checkpoint", "reports NaN"]
        for how in [*failures_in(mode), *blocking_failures]:
            [job] = await run(client, how)
            assert job.state == "dead"
            await assert_freed(client, mode)


async def test_a_job_that_learns_of_its_cancellation_from_a_report_frees_its_memory(client, start):
    async with start("thread"):
        [job] = (await client.enqueue("jobs", [NewMessage(body="is cancelled")])).messages
        await until(lambda: memory_program.in_use)
        await client.cancel_message("jobs", job.id)
        await assert_freed(client, "thread")


@pytest.mark.parametrize("mode", MODES)
async def test_a_list_that_is_split_frees_the_memory_of_each_failed_call(client, start, mode):
    await client.define_queue("jobs", {"result_seconds": 600})
    for how in failures_in(mode):
        await client.enqueue("jobs", [NewMessage(body=body) for body in ("a", how, "b")])
    async with start(mode, is_bulk=True):
        async with asyncio.timeout(60):
            while (await client.stats("jobs"))["totals"]["dead_lettered"] < len(failures_in(mode)):
                await asyncio.sleep(0.01)
        await assert_freed(client, mode)


@pytest.mark.parametrize("mode", MODES)
async def test_a_cleared_error_that_a_bulk_result_names_frees_its_memory(client, start, mode):
    await client.define_queue("jobs", {"result_seconds": 600})
    async with start(mode, is_bulk=True):
        [job] = await run(client, "is named")
        assert "the input is too long" in job.reason
        await assert_freed(client, mode)


@pytest.mark.slow
@pytest.mark.parametrize("is_bulk", [False, True])
async def test_a_job_that_has_timed_out_in_a_process_frees_its_memory(client, start, is_bulk):
    await client.define_queue("jobs", {"result_seconds": 600})
    async with start("process", is_bulk=is_bulk, timeout_seconds=0.3):
        [job] = await run(client, "times out")
        assert "TimeoutError" in job.reason
        await assert_freed(client, "process")


@pytest.mark.slow
async def test_a_job_in_a_process_is_not_blamed_for_the_coroutines_of_an_earlier_failure(client, start):
    await client.define_queue("jobs", {"result_seconds": 600})
    async with start("process"):
        jobs = await run(client, "breaks a circuit", "closes the circuit")
    assert [job.state for job in jobs] == ["dead", "acked"]


def read_price():
    raise KeyError("price")


def text_of(error):
    return "".join(traceback.format_exception(error))


@pytest.mark.parametrize("is_async", [False, True])
async def test_whoever_keeps_a_failed_jobs_error_finds_its_traceback(client, caplog, is_async):
    worker, errors = Worker(client, retries=0), []
    with ThreadPoolExecutor() as threads:
        prices = threads.submit(read_price)

    @worker.middleware
    async def collect(_delivery, proceed):
        try:
            await proceed()
        except KeyError as error:
            errors.append(error)
            raise

    async def quote():
        prices.result()

    await worker.task(name="quote")(quote if is_async else lambda: prices.result()).aenqueue()
    await worker.run(signals=False, until_empty=True)

    [logged] = [record.exc_info[1] for record in caplog.records if record.exc_info]
    assert all("in read_price" in text_of(error) for error in (errors[0], prices.exception(), logged))


def test_a_test_that_catches_a_failed_jobs_error_finds_its_traceback():
    worker = Worker()
    charge = worker.task(read_price)
    with pytest.raises(KeyError) as caught, Recorder(run=worker):
        charge.enqueue()
    assert "in read_price" in text_of(caught.value)
