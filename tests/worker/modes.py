"""One program whose handler runs as a coroutine, in a thread or in a process. The fixture `program` starts it.

The body of a message says what its job does. Tests and jobs communicate through files in the current folder. Each
handler process imports this module, so it imports neither pytest nor the node.
"""

import asyncio
import inspect
import json
import multiprocessing
import os
import time
from pathlib import Path
from typing import Any

from raftq import AsyncClient, Delivery, Rejected, RetryLater, Worker
from raftq.worker.processes.worker_import import WorkerLocation

MODES = ("coroutine", "thread", "process")
QUEUE = "jobs"
#: The environment variable with the arguments of `build`, for handler processes.
VARIABLE = "TEST_PROGRAM"

_leaked: list[bytes] = []


def build(mode: str, options: dict[str, Any], handler: dict[str, Any], client: AsyncClient | None = None) -> Worker:
    """Build a worker with `options`, and a handler with the options in `handler`. `size` makes it a bulk handler."""
    worker = Worker(client, **options)
    worker.place = WorkerLocation(__name__, "worker")
    folder = Path.cwd()  # an abandoned thread may outlive the test, which restores the current folder

    def note(event: str) -> None:
        with (folder / "events").open("a") as file:
            file.write(f"{os.getpid()} {event}\n")

    def exists(name: str) -> bool:
        return (folder / name).exists()

    async def wait_until(condition) -> None:
        while not condition():
            if mode == "coroutine":
                await asyncio.sleep(0.002)
            else:
                time.sleep(0.002)  # noqa: ASYNC251 - not in an event loop

    @worker.lifespan(process=True)
    def model():
        note("opening")
        if exists("broken"):
            raise RuntimeError("the GPU does not respond")
        while exists("slow to open"):
            time.sleep(0.002)
        yield os.getpid()
        note("closing")
        while exists("slow to close"):
            time.sleep(0.002)
        note("closed")

    async def job(body: str, delivery: Delivery) -> Any:
        note(f"began {body}")
        assert model.value == os.getpid()
        match body:
            case "raises":
                raise ConnectionError("no route")
            case "raises once" if not delivery.failures:
                raise ConnectionError("no route")
            case "returns a retry once" if not delivery.failures:
                return RetryLater(delay_seconds=0)
            case "returns too much":
                return "x" * 70_000
            case "rejects":
                raise Rejected("no such user")
            case "nacks once" if not delivery.failures:
                await delivery.nack(delay_seconds=0)
            case "releases once" if delivery.deliveries == 1:
                await delivery.release()
            case "reports" if delivery.progress != 50:
                await delivery.report(50)
                raise ConnectionError("no route")
            case "acks for its tenant":
                assert "body" in dict(inspect.getmembers(delivery))
                note(f"tenant {vars(delivery).get('tenant')}, lost {delivery.lost}, cancelled {delivery.cancelled}")
                note(f"receipt {delivery.receipt}")
                await delivery.ack()
            case "waits":
                await wait_until(lambda: exists("go"))
            case "beats, and then waits":
                end = time.monotonic() + 2 * handler["progress_timeout_seconds"]
                await wait_until(lambda: delivery.heartbeat() or time.monotonic() > end)
                note(f"has beaten, lost {delivery.lost}")
                await wait_until(lambda: exists("go"))
            case "waits for the stop":
                await wait_until(lambda: worker.is_stopping)
            case "starts a program":
                reader, writer = os.pipe()  # the program exits with this process
                os.posix_spawnp("cat", ["cat"], os.environ, file_actions=[(os.POSIX_SPAWN_DUP2, reader, 0)])  # noqa: ASYNC221
                await wait_until(lambda: exists("go"))
                os.close(writer)
            case "leaks":
                _leaked.append(b"x" * 150_000_000)
            case "crashes":
                assert multiprocessing.parent_process() is not None
                os._exit(3)
        return body.upper()

    def plain(body: str, delivery: Delivery) -> Any:
        return _finish(job(body, delivery))

    def bulk(bodies: list[str], deliveries: list[Delivery]) -> None:
        for body, delivery in zip(bodies, deliveries, strict=True):
            plain(body, delivery)

    if "size" in handler:
        worker.bulk_handler(QUEUE, process=mode == "process", **handler)(bulk)
    else:
        worker.handler(QUEUE, process=mode == "process", **handler)(job if mode == "coroutine" else plain)
    return worker


def _finish(coroutine: Any) -> Any:
    """Run a coroutine that never suspends. Outside the event loop, the methods of a delivery block instead."""
    try:
        coroutine.send(None)
    except StopIteration as done:
        return done.value
    raise AssertionError("the coroutine has suspended")


def __getattr__(name: str) -> Worker:
    if name != "worker":
        raise AttributeError(name)
    return build(*json.loads(os.environ[VARIABLE]))
