"""A worker that stops while a job runs, and while two more jobs wait."""

import asyncio
import os
import signal
import threading
import time

from tests.released.oracle.program import DEADLINE_SECONDS, program


def serve(run, worker, task):
    @worker.lifespan
    def database():
        run.seen.arrived("events", "opened")
        yield
        run.seen.arrived("events", "closed")

    worker.on_stop(lambda: run.seen.arrived("events", "on_stop"))
    jobs = task.enqueue_many([task.message(number) for number in range(3)])

    with run.seen.catching("run"):
        asyncio.run(asyncio.wait_for(worker.run(), DEADLINE_SECONDS))
    for job in jobs:
        status = run.client.job(job.queue, job.id)
        run.seen.arrived("jobs", (status.state, status.failures))


def stop_within_a_thread(run, stop):
    worker = run.worker(concurrency=1, grace_seconds=DEADLINE_SECONDS)

    @worker.task(result_seconds=600)
    def export(number: int):
        run.seen.ran(str(number))
        stop(worker)
        while not worker.is_stopping:
            time.sleep(0.01)
        run.seen.arrived("events", "finished")

    serve(run, worker, export)


@program
def by_a_call(run):
    stop_within_a_thread(run, lambda worker: worker.stop())


@program
def by_a_signal(run):
    stop_within_a_thread(run, lambda _: os.kill(os.getpid(), signal.SIGTERM))


@program
def coroutine_beyond_the_grace(run):
    worker = run.worker(concurrency=1, grace_seconds=0.1)

    @worker.task(result_seconds=600)
    async def export(number: int):
        run.seen.ran(str(number))
        worker.stop()
        try:
            await asyncio.Event().wait()
        finally:
            run.seen.arrived("events", "cancelled")

    serve(run, worker, export)


@program
def thread_beyond_the_grace(run):
    worker = run.worker(concurrency=1, grace_seconds=0.1)
    has_stopped = threading.Event()

    @worker.task(result_seconds=600)
    def export(number: int):
        run.seen.ran(str(number))
        worker.stop()
        has_stopped.wait(DEADLINE_SECONDS)

    serve(run, worker, export)
    has_stopped.set()
