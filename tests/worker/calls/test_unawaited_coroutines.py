"""The check for a missing `await`, beside libraries that change warnings or tasks."""

import asyncio
import logging
import subprocess
import sys
import warnings
import weakref

import pytest

from raftq import NewMessage, Worker
from tests.worker.helpers import QUEUE, at_work, enqueued


async def charge(): ...


async def outcome(client, job, on_start):
    worker = Worker(client, retries=0, dead_letter_queue="dead")
    worker.on_start(on_start)
    worker.handler(QUEUE)(job)
    await enqueued(client, 1)
    await worker.run(signals=False, until_empty=True)
    [(_, ended)] = worker.counts.ended
    return ended


async def wrap_each_task():
    """Install a task factory like Sentry's."""

    def factory(loop, coroutine, **options):
        async def wrapper():
            return await coroutine

        return asyncio.Task(wrapper(), loop=loop, **options)

    asyncio.get_running_loop().set_task_factory(factory)


async def forgets(_: int = 0):
    charge()


@pytest.mark.sweep
@pytest.mark.parametrize("change", [lambda: logging.captureWarnings(True), lambda: warnings.simplefilter("ignore")])
async def test_a_missing_await_fails_the_job_whatever_happens_to_warnings(client, change):
    try:
        assert await outcome(client, forgets, change) == "rejected"
    finally:
        logging.captureWarnings(False)


async def test_a_job_may_cancel_an_unstarted_task_that_a_library_has_wrapped(client):
    async def job(_: int):
        watchdog = asyncio.create_task(charge())
        watchdog.cancel()
        await asyncio.wait([watchdog])

    assert await outcome(client, job, wrap_each_task) == "acked"


@pytest.mark.filterwarnings("ignore:coroutine 'charge' was never awaited")
async def test_a_job_is_not_blamed_for_the_coroutines_of_an_earlier_failure(client, monkeypatch):
    """A circuit breaker keeps its last error, and with it the failed call's variables, until a later call succeeds."""
    monkeypatch.setattr(logging.Logger, "callHandlers", lambda *_: None)  # pytest would keep the error too
    worker = Worker(client, retries=0, dead_letter_queue="dead")
    last_errors = []
    created = weakref.WeakSet()

    async def charge_all(fails):
        calls = [charge(), charge()]
        created.update(calls)
        for call in calls:
            await call
            if fails:
                raise ConnectionError

    @worker.handler(QUEUE)
    async def job(fails: bool):
        try:
            await charge_all(fails)
        except ConnectionError as error:
            last_errors.append(error)
            raise
        last_errors.clear()

    await client.define_queue(QUEUE, {"result_seconds": 600})
    states = []
    async with at_work(worker):
        for fails in (True, False, True, False):
            [message] = (await client.enqueue(QUEUE, [NewMessage(body=fails)])).messages
            states.append((await client.job(QUEUE, message.id, wait_seconds=60)).state)

    for call in created:
        call.close()  # or else it would warn in a later test
    assert states == ["dead", "acked", "dead", "acked"]


async def test_a_missing_await_in_a_wrapped_subtask_fails_the_job(client):
    async def job(_: int):
        await asyncio.gather(forgets())

    assert await outcome(client, job, wrap_each_task) == "rejected"


ENDS_BESIDE_A_WORKER = """
import threading
from raftq.worker.calls import unawaited_coroutines

def work():
    with unawaited_coroutines.detection_enabled():
        has_started.set()
        threading.Event().wait()

has_started = threading.Event()
threading.Thread(target=work, daemon=True).start()
has_started.wait()
"""


@pytest.mark.sweep
def test_a_program_exits_quietly_while_its_worker_runs_in_a_daemon_thread():
    ended = subprocess.run([sys.executable, "-c", ENDS_BESIDE_A_WORKER], capture_output=True, text=True)
    assert (ended.returncode, ended.stderr) == (0, "")
