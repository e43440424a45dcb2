"""`Recorder(run=worker)`: runs the jobs that are due after each request of a task or a handler, such as `enqueue`."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any
from unittest.mock import patch

from raftq.worker.enqueuing.submission import Submission
from raftq.worker.enqueuing.worker_client import WorkerClient

#: The methods that send a request or store a message, without any patch. They return False if they have done neither.
_METHODS = {
    name: getattr(WorkerClient, name)
    for name in (
        "with_client",
        "with_client_blocking",
        "send_from_task",
        "store_in_transaction",
        "astore_in_transaction",
    )
}

#: Runs the jobs that are due within the given seconds, or with None all jobs.
type _Work = Callable[[float | None], Awaitable[None]]


def eager_patches(work: _Work | None, seconds: float | None) -> list[Any]:
    """Return the patches that call `work` after each request. Without `work`, they suspend an outer recorder's.

    Only an enqueue lets up to `seconds` pass.
    """
    return [
        patch.object(WorkerClient, name, method if work is None else _followed_by(work, seconds, method))
        for name, method in _METHODS.items()
    ]


def _followed_by(work: _Work, seconds: float | None, method: Callable[..., Any]) -> Callable[..., Any]:
    def work_after(request: object) -> Awaitable[None]:
        return work(seconds if _is_enqueue(request) else 0.0)

    async def send(client: WorkerClient, request: object) -> Any:
        response = await method(client, request)
        if response is not False:
            await work_after(request)
        return response

    def send_blocking(client: WorkerClient, request: object) -> Any:
        response = method(client, request)
        if response is not False:
            _outside_any_loop(partial(work_after, request))
        return response

    return send if inspect.iscoroutinefunction(method) else send_blocking


def _is_enqueue(request: object) -> bool:
    """An enqueue passes its `Submission` to the outbox, and the submission's method `send` to a client."""
    return isinstance(getattr(request, "__self__", request), Submission)


def _outside_any_loop(work: Callable[[], object]) -> None:
    """A blocked event loop cannot run async jobs, and its thread cannot run a second loop."""
    if asyncio._get_running_loop() is None:
        work()
        return
    with ThreadPoolExecutor(1) as thread:
        thread.submit(work).result()
