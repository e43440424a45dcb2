"""Jobs that hold a device's memory when they fail. The garbage collector is off, so only reference counts free it."""

import asyncio
import gc
import json
import os
import time
import traceback
import weakref

from raftq import BulkResult, Rejected, Worker, checkpoint, current_delivery
from raftq.client.worker.processes.worker_import import WorkerLocation

VARIABLE = "MEMORY_PROGRAM"

in_use = weakref.WeakSet()
last_errors = []


class Memory:
    pass


def infer(how):
    gc.disable()
    in_use.add(activations := Memory())  # noqa: F841 - the frame holds the memory
    match how:
        case "raises":
            raise MemoryError("the input is too long")
        case "rejects":
            raise Rejected("no such model")
        case "raises from another error":
            try:
                infer("raises")
            except MemoryError as error:
                raise RuntimeError("no answer") from error
        case "fails in a checkpoint":
            checkpoint("answer", infer, "raises")
        case "times out":
            time.sleep(3600)
        case "reports NaN":
            current_delivery().report(float("nan"))
        case "is cancelled":
            while True:
                current_delivery().report("working")
        case "breaks a circuit" | "closes the circuit":
            asyncio.run(behind_circuit_breaker(how == "breaks a circuit"))


async def behind_circuit_breaker(fails):
    """Keep the last error until a call succeeds. Its frame has a coroutine that was never awaited."""
    try:
        for call in (calls := [asyncio.sleep(0), asyncio.sleep(0)]):  # noqa: F841
            await call
            if fails:
                raise ConnectionError
    except ConnectionError as error:
        last_errors.append(error)
        raise
    last_errors.clear()


def infer_and_clear(how):
    """The remedy of the guide to models, for jobs outside of a process."""
    try:
        return infer(how)
    except Exception as error:
        traceback.clear_frames(error.__traceback__)
        raise


def build(mode, is_bulk, has_middleware, timeout_seconds, client=None):
    worker = Worker(client, processes=1, retries=0, circuit_breaker_seconds=0)
    worker.place = WorkerLocation(__name__, "worker")
    run_model = infer if mode == "process" else infer_and_clear

    def job(how: str):
        return len(in_use) if how == "measure" else run_model(how)

    async def async_job(how: str):
        return job(how)

    def bulk(hows: list[str]):
        result = BulkResult()
        for how in hows:
            if how == "is named":
                try:
                    infer_and_clear("raises")
                except MemoryError as error:
                    result.fail(how, error)
            else:
                result.succeed(how, job(how))
        return result

    async def async_bulk(hows: list[str]):
        return bulk(hows)

    async def middleware(_delivery, proceed):
        await proceed()

    if has_middleware:
        worker.middleware(middleware)

    options = {
        "process": mode == "process",
        "result_seconds": 600,
        "dead_letter_queue": "dead",
        "timeout_seconds": timeout_seconds,
    }
    if is_bulk:
        worker.bulk_handler("jobs", size=4, **options)(async_bulk if mode == "coroutine" else bulk)
    else:
        worker.handler("jobs", concurrency=1, **options)(async_job if mode == "coroutine" else job)
    return worker


def __getattr__(name):
    if name != "worker":
        raise AttributeError(name)
    return build(*json.loads(os.environ[VARIABLE]))
