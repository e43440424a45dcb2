"""The worker frees a failed job's memory within a budget of time, and a job's exception keeps its traceback."""

import asyncio
import gc
import importlib
import json
import logging
import math
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq import NewMessage, PauseQueue, RetryLater, Worker
from raftq.testing import Recorder
from raftq.worker import failed_frames
from tests.support.waiting import until
from tests.worker import memory_program, virtual_time
from tests.worker.helpers import at_work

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
    monkeypatch.setattr(failed_frames, "TIME_SHARE", math.inf)
    monkeypatch.setattr(failed_frames, "collector", failed_frames.Collector())
    memory_program.in_use.clear()
    thresholds = gc.get_threshold()
    gc.freeze()  # so that the collections are quick

    def start(mode, *, is_bulk=False, has_middleware=False):
        arguments = [mode, is_bulk, has_middleware]
        monkeypatch.setenv(memory_program.VARIABLE, json.dumps(arguments))
        return at_work(memory_program.build(*arguments, client))

    yield start
    gc.unfreeze()
    gc.set_threshold(*thresholds)


async def run(client, *bodies):
    enqueued = await client.enqueue("jobs", [NewMessage(body=body) for body in bodies])
    return [await client.job("jobs", each.id, wait_seconds=60) for each in enqueued.messages]


async def assert_freed(client, mode):
    if mode != "process":
        await until(lambda: not memory_program.in_use)
        return

    [job] = await run(client, "measure")
    assert job.result == 0


@pytest.mark.sweep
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


@pytest.mark.sweep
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


@pytest.mark.sweep
@pytest.mark.parametrize("mode", MODES)
async def test_a_failure_that_a_bulk_result_names_frees_its_memory(client, start, mode):
    await client.define_queue("jobs", {"result_seconds": 600})
    async with start(mode, is_bulk=True):
        [job] = await run(client, "is named")
        assert "the input is too long" in job.reason
        await assert_freed(client, mode)


@pytest.mark.sweep
@pytest.mark.parametrize("mode", MODES)
async def test_the_parts_of_a_split_list_get_the_memory_of_the_failed_call(client, start, mode):
    await client.enqueue("jobs", [NewMessage(body=body) for body in ("needs room", "raises")])
    async with start(mode, is_bulk=True), asyncio.timeout(60):
        while (totals := (await client.stats("jobs"))["totals"])["acked"] + totals["dead_lettered"] < 2:
            await asyncio.sleep(0.01)
    assert totals["acked"] == 1


async def test_a_thread_that_fails_after_its_timeout_frees_its_memory(client, start):
    worker, started, may_fail = Worker(client, retries=0), threading.Event(), threading.Event()

    @worker.task(timeout_seconds=0.01)
    def infer() -> None:
        started.set()
        may_fail.wait(60)
        memory_program.infer("fails in an event loop")

    async with at_work(worker):
        while not started.is_set():  # on a busy machine, a job can time out before its function starts
            ended = worker.counts.ended.total()
            await infer.aenqueue()
            await until(lambda ended=ended: worker.counts.ended.total() > ended)

        await until(lambda: not failed_frames.collector._failed_at)
        may_fail.set()
        await until(lambda: not gc.get_threshold()[0])
        await until(lambda: not worker._bindings[0].handlers[0].running_calls and not memory_program.in_use)


@pytest.mark.parametrize("is_bulk", [False, True])
@pytest.mark.parametrize(("work_seconds", "state"), [(0.4, "acked"), (0.6, "dead")])
def test_a_collection_does_not_count_against_the_timeout_of_another_job(is_bulk, work_seconds, state):
    def collect():
        asyncio.get_running_loop()._jumping.now += 2

    async def work(_bodies: list[int]):
        await asyncio.sleep(0.1)
        assert failed_frames.collector.collect_if_allowed()
        await asyncio.sleep(work_seconds - 0.1)

    async def run_job():
        failed_frames.collector = failed_frames.Collector(virtual_time.now, collect)
        client = virtual_time.MemoryClient()
        worker = Worker(client, retries=0)
        register = partial(worker.bulk_handler, size=1) if is_bulk else worker.handler
        register("jobs", timeout_seconds=0.5)(work)
        client.add(1 if is_bulk else [1])
        await worker.run(signals=False, until_empty=True)
        assert client.having(state)

    virtual_time.run(run_job())


@pytest.mark.sweep
@pytest.mark.parametrize("is_bulk", [False, True])
@pytest.mark.parametrize("follows_error", [False, True])
@pytest.mark.parametrize("request_type", [RetryLater, PauseQueue])
async def test_a_job_that_only_asks_to_wait_causes_no_collection(
    client, monkeypatch, request_type, follows_error, is_bulk
):
    monkeypatch.setattr(failed_frames, "collector", collector := Mock(paused_seconds=lambda: 0.0))
    worker = Worker(client, retries=5)

    async def poll(_bodies: list[int]):
        if follows_error:
            try:
                raise MemoryError
            except MemoryError:
                raise request_type from None
        raise request_type

    (worker.bulk_handler("jobs", size=1) if is_bulk else worker.handler("jobs"))(poll)
    await client.queue("jobs").enqueue(1 if is_bulk else [1])
    async with at_work(worker):
        await until(lambda: worker.counts.ended)
    assert collector.collect_soon.called == follows_error


def test_a_disabled_collector_stays_off(monkeypatch):
    monkeypatch.setattr(gc, "isenabled", lambda: False)
    monkeypatch.setattr(gc, "collect", pytest.fail)
    assert failed_frames.Collector().collect_if_allowed()


@pytest.mark.sweep
@given(st.lists(st.tuples(st.floats(0, 3), st.booleans()), min_size=1, max_size=20), st.floats(0.001, 1))
def test_a_collection_follows_each_failure_and_all_stay_within_the_budget(failures, duration):
    starts = []

    def clock():
        return virtual_time.now() + duration * len(starts)

    async def fail():
        collector = failed_frames.Collector(clock, lambda: starts.append(clock()))
        for pause, is_urgent in failures:
            await asyncio.sleep(pause)
            failed_at = clock()
            (collector.collect_now_or_soon if is_urgent else collector.collect_soon)()
        await asyncio.sleep(60)
        assert starts[-1] >= failed_at

    virtual_time.run(fail())
    assert all(later - earlier > 20 * duration - 1e-6 for earlier, later in pairwise(starts))


@pytest.mark.sweep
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


@pytest.mark.sweep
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
