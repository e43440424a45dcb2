"""A failed job that follows the guide to models frees its memory, and a job's exception keeps its traceback."""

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

FAILURES = ["raises", "raises from another error"]
MODES = ["coroutine", "thread", pytest.param("process", marks=pytest.mark.slow)]


@pytest.fixture(params=["alone", "with tracers"])
def start(client, monkeypatch, request):
    """Starts the program's worker. Its log is dropped, since pytest would keep each record with its exception."""
    for library in ("opentelemetry.trace", "sentry_sdk"):
        importlib.import_module(library)
        if request.param == "alone":
            monkeypatch.delitem(sys.modules, library)
    monkeypatch.setattr(logging.Logger, "callHandlers", lambda *_: None)
    memory_program.in_use.clear()

    def start(mode, *, is_bulk=False, has_middleware=False):
        arguments = [mode, is_bulk, has_middleware]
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
    assert job.result == 0


@pytest.mark.parametrize("has_middleware", [False, True])
@pytest.mark.parametrize("mode", MODES)
async def test_a_failed_job_frees_its_memory(client, start, mode, has_middleware):
    await client.define_queue("jobs", {"result_seconds": 600})
    async with start(mode, has_middleware=has_middleware):
        blocking_failures = [] if mode == "coroutine" else ["fails in an event loop", "fails in a checkpoint"]
        for how in FAILURES + blocking_failures:
            [job] = await run(client, how)
            assert job.state == "dead"
            assert "the input is too long" in job.reason or "no answer" in job.reason
            await assert_freed(client, mode)


@pytest.mark.parametrize("mode", MODES)
async def test_a_list_that_is_split_frees_the_memory_of_each_failed_call(client, start, mode):
    await client.define_queue("jobs", {"result_seconds": 600})
    for how in FAILURES:
        await client.enqueue("jobs", [NewMessage(body=body) for body in ("a", how, "b")])
    async with start(mode, is_bulk=True):
        async with asyncio.timeout(60):
            while (await client.stats("jobs"))["totals"]["dead_lettered"] < len(FAILURES):
                await asyncio.sleep(0.01)
        await assert_freed(client, mode)


@pytest.mark.parametrize("mode", MODES)
async def test_a_failure_that_a_bulk_result_names_frees_its_memory(client, start, mode):
    await client.define_queue("jobs", {"result_seconds": 600})
    async with start(mode, is_bulk=True):
        [job] = await run(client, "is named")
        assert "the input is too long" in job.reason
        await assert_freed(client, mode)


@pytest.mark.filterwarnings("ignore:coroutine 'sleep' was never awaited")
@pytest.mark.parametrize("is_bulk", [False, True])
@pytest.mark.parametrize("mode", MODES[1:])
async def test_a_blocking_job_is_not_blamed_for_the_coroutines_of_an_earlier_failure(client, start, mode, is_bulk):
    await client.define_queue("jobs", {"result_seconds": 600})
    async with start(mode, is_bulk=is_bulk):
        [failed] = await run(client, "opens the circuit")
        [good] = await run(client, "closes the circuit")

    for call in memory_program.coroutines:
        call.close()  # or else it would warn in a later test
    assert (failed.state, good.state) == ("dead", "acked")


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
