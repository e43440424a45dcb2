"""`Recorder(run=worker)`: runs the jobs that are due after each request of a task or a handler, such as `enqueue`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import patch

from raftq.client.worker.enqueuing.worker_client import WorkerClient

_send = WorkerClient._with_client
_send_blocking = WorkerClient._with_client_blocking


def eager_patches(work: Callable[[], Awaitable[None]] | None) -> list[Any]:
    """Return the patches that call `work` after each request. Without `work`, they suspend an outer recorder's."""

    async def send(client: WorkerClient, operation: Callable[[Any], Any]) -> Any:
        response = await _send(client, operation)
        if work is not None:
            await work()
        return response

    def send_blocking(client: WorkerClient, operation: Callable[[Any], Any]) -> Any:
        response = _send_blocking(client, operation)
        if work is not None:
            _outside_any_loop(work)
        return response

    return [
        patch.object(WorkerClient, "_with_client", send),
        patch.object(WorkerClient, "_with_client_blocking", send_blocking),
    ]


def _outside_any_loop(work: Callable[[], object]) -> None:
    """A blocked event loop cannot run async jobs, and its thread cannot run a second loop."""
    if asyncio._get_running_loop() is None:
        work()
        return
    with ThreadPoolExecutor(1) as thread:
        thread.submit(work).result()
