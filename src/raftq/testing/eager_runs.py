"""`Recorder(run=worker)`: runs the jobs that are due after each request of a task or a handler, such as `enqueue`."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import patch

from raftq.worker.enqueuing.worker_client import WorkerClient

#: The methods that send a request or store a message, without any patch. They return False if they have done neither.
_METHODS = {
    name: getattr(WorkerClient, name)
    for name in ("with_client", "with_client_blocking", "store_in_transaction", "astore_in_transaction")
}


def eager_patches(work: Callable[[], Awaitable[None]] | None) -> list[Any]:
    """Return the patches that call `work` after each request. Without `work`, they suspend an outer recorder's."""
    return [
        patch.object(WorkerClient, name, method if work is None else _followed_by(work, method))
        for name, method in _METHODS.items()
    ]


def _followed_by(work: Callable[[], Awaitable[None]], method: Callable[..., Any]) -> Callable[..., Any]:
    async def send(*arguments: Any) -> Any:
        response = await method(*arguments)
        if response is not False:
            await work()
        return response

    def send_blocking(*arguments: Any) -> Any:
        response = method(*arguments)
        if response is not False:
            _outside_any_loop(work)
        return response

    return send if inspect.iscoroutinefunction(method) else send_blocking


def _outside_any_loop(work: Callable[[], object]) -> None:
    """A blocked event loop cannot run async jobs, and its thread cannot run a second loop."""
    if asyncio._get_running_loop() is None:
        work()
        return
    with ThreadPoolExecutor(1) as thread:
        thread.submit(work).result()
