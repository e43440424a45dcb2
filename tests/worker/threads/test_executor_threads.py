"""Jobs that pass their work to an executor, as with `asyncio.to_thread`. `tests/cli/` tests the exit."""

import asyncio
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from raftq.client.client import AsyncClient
from raftq.worker.threads import executor_threads
from raftq.worker.threads.thread_pool import call_in_own_thread
from raftq.worker.worker import Worker
from tests.client.fake_nodes import Node
from tests.support.waiting import until
from tests.worker.helpers import QUEUE, at_work, enqueued


class NoExecutor(ThreadPoolExecutor):
    def submit(self, *_, **__):
        raise AssertionError("jobs may occupy all threads of the default executor")


@pytest.mark.sweep
async def test_a_worker_needs_no_thread_of_the_default_executor(node: Node, client: AsyncClient) -> None:
    asyncio.get_running_loop().set_default_executor(NoExecutor())
    worker = Worker(node.url.replace("127.0.0.1", "localhost"))

    @worker.handler(QUEUE)
    async def work(delivery) -> None:
        await delivery.extend()

    @worker.on_stop
    async def stop_relay() -> None:
        await call_in_own_thread(lambda: None)

    await enqueued(client, 1)
    await worker.run(signals=False, until_empty=True)
    assert worker.counts.ended == {(QUEUE, "acked"): 1}


@pytest.mark.parametrize("is_cancelled", [True, False])
async def test_only_a_worker_that_has_cancelled_a_job_abandons_the_threads_of_executors(
    client: AsyncClient, caplog: pytest.LogCaptureFixture, is_cancelled: bool
) -> None:
    worker, begun, free = Worker(client, grace_seconds=0), threading.Event(), threading.Event()

    @worker.handler(QUEUE)
    async def work(_body: int) -> None:
        call = asyncio.get_running_loop().run_in_executor(None, lambda: (begun.set(), free.wait()))
        if is_cancelled:
            await call

    await enqueued(client, 1)
    try:
        async with at_work(worker):
            await until(lambda: begun.is_set() and (is_cancelled or worker.counts.ended))
        assert ("such as `asyncio.to_thread` are still running" in caplog.text) == is_cancelled
        assert worker.counts.leftovers.has_interrupted_jobs == is_cancelled
    finally:
        free.set()


async def test_the_search_for_executor_calls_reads_no_stack_of_a_handler_thread(monkeypatch) -> None:
    """Each timeout searches, so hundreds of hanging jobs would block the event loop."""
    begun, free = threading.Barrier(3), threading.Event()
    walked = []

    def hang():
        begun.wait()
        free.wait()

    def walk_stack(innermost):
        frames = list(traceback.walk_stack(innermost))
        walked.extend(frame for frame, _ in frames if frame.f_code is hang.__code__)
        return frames

    monkeypatch.setattr(executor_threads, "traceback", SimpleNamespace(walk_stack=walk_stack))
    in_handler_thread = asyncio.ensure_future(call_in_own_thread(hang))
    with ThreadPoolExecutor() as executor:
        in_executor = executor.submit(hang)
        await until(lambda: begun.n_waiting == 2)
        begun.wait()
        calls = executor_threads.running_calls()
        free.set()
    await in_handler_thread

    assert (in_executor in calls, len(walked)) == (True, 1)
