"""The check for a missing `await`, beside libraries that change warnings or tasks."""

import asyncio
import logging
import subprocess
import sys
import warnings

import pytest

from raftq import Worker
from tests.client.worker.helpers import QUEUE, enqueued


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


async def test_a_missing_await_in_a_wrapped_subtask_fails_the_job(client):
    async def job(_: int):
        await asyncio.gather(forgets())

    assert await outcome(client, job, wrap_each_task) == "rejected"


ENDS_BESIDE_A_WORKER = """
import threading
from raftq.client.worker.calls import unawaited_coroutines

def work():
    with unawaited_coroutines.detection_enabled():
        has_started.set()
        threading.Event().wait()

has_started = threading.Event()
threading.Thread(target=work, daemon=True).start()
has_started.wait()
"""


def test_a_program_exits_quietly_while_its_worker_runs_in_a_daemon_thread():
    ended = subprocess.run([sys.executable, "-c", ENDS_BESIDE_A_WORKER], capture_output=True, text=True)
    assert (ended.returncode, ended.stderr) == (0, "")
