"""Keeps the leases of a cancelled async job until the executor calls that it was awaiting have ended.

An executor's call does not name its job. So a job waits for all calls that were abandoned right after its
interruption. These include the calls of jobs that were interrupted at the same time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any

from raftq.client.consuming.delivery import Delivery
from raftq.client.worker.failed_frames import job_time
from raftq.client.worker.threads.executor_threads import abandoned_calls

#: The interval between two checks of the calls, the leases and the timeout.
CHECK_SECONDS = 0.05
#: The turns of the event loop in which an interruption reaches the job's calls. A nested task group adds one or two.
_TURNS = 20


class InterruptedCalls:
    """Create it just before the interruption."""

    def __init__(self) -> None:
        self._earlier = abandoned_calls().keys()
        self._calls: set[Future[Any]] | None = None
        self._find_calls_after(_TURNS)

    def _find_calls_after(self, turns: int) -> None:
        if turns:
            asyncio.get_running_loop().call_soon(self._find_calls_after, turns - 1)
        else:
            self._find_calls()

    def _find_calls(self) -> set[Future[Any]]:
        if self._calls is None:
            self._calls = abandoned_calls().keys() - self._earlier
        return self._calls

    async def wait(self, deliveries: Sequence[Delivery], until: float) -> None:
        """Called when the job's task has ended. Wait at most until the `job_time`, and while any lease is held."""
        calls = self._find_calls()
        while not all(call.done() for call in calls):
            if job_time() >= until or not any(delivery._leases.is_held(delivery) for delivery in deliveries):
                return
            await asyncio.sleep(CHECK_SECONDS)
