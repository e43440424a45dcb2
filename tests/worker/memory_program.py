"""Jobs that hold a device's memory when they fail. The garbage collector never starts by itself."""

import asyncio
import gc
import json
import math
import os
import weakref

from raftq import BulkResult, Worker, checkpoint
from raftq.worker import failed_frames
from raftq.worker.processes.worker_import import WorkerLocation

VARIABLE = "MEMORY_PROGRAM"

in_use = weakref.WeakSet()
last_errors = []
coroutines = weakref.WeakSet()


class Memory:
    pass


def infer(how):
    gc.set_threshold(0)
    in_use.add(activations := Memory())  # noqa: F841 - the frame holds the memory
    match how:
        case "needs room" if len(in_use) > 1:
            raise MemoryError("the device is full")
        case "raises":
            raise MemoryError("the input is too long")
        case "raises from another error":
            try:
                infer("raises")
            except MemoryError as error:
                raise RuntimeError("no answer") from error
        case "fails in an event loop":
            asyncio.run(infer_async("raises"))
        case "fails in a checkpoint":
            checkpoint("answer", infer, "raises")


async def infer_async(how):
    infer(how)


def behind_circuit_breaker(fails):
    """Keep the last error until a call succeeds. Its frame has a coroutine that was never awaited."""
    calls = [asyncio.sleep(0), asyncio.sleep(0)]
    coroutines.update(calls)
    try:
        for call in calls:
            asyncio.run(call)
            if fails:
                raise ConnectionError
    except ConnectionError as error:
        last_errors.append(error)
        raise
    last_errors.clear()


def build(mode, is_bulk, has_middleware, client=None):
    worker = Worker(client, processes=1, retries=0, circuit_breaker_seconds=0)
    worker.place = WorkerLocation(__name__, "worker")

    def job(how: str):
        if how in ("opens the circuit", "closes the circuit"):
            return behind_circuit_breaker(how == "opens the circuit")
        return len(in_use) if how == "measure" else infer(how)

    async def async_job(how: str):
        return job(how)

    def bulk(hows: list[str]):
        result = BulkResult()
        for how in hows:
            if how == "is named":
                try:
                    infer("raises")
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

    options = {"process": mode == "process", "result_seconds": 600, "dead_letter_queue": "dead"}
    if is_bulk:
        worker.bulk_handler("jobs", size=4, **options)(async_bulk if mode == "coroutine" else bulk)
    else:
        worker.handler("jobs", concurrency=1, **options)(async_job if mode == "coroutine" else job)
    return worker


def __getattr__(name):
    if name != "worker":
        raise AttributeError(name)
    failed_frames.TIME_SHARE = math.inf
    return build(*json.loads(os.environ[VARIABLE]))
