"""Finds what still runs of an interrupted job: its task, its own threads, and the executor calls that it was awaiting.

The context variables of a call name its job. A call of `run_in_executor` has none. So a job waits for all such calls
that were abandoned between its interruption and its end, including those of jobs that were interrupted at that time.
"""

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextvars import Context
from functools import partial
from typing import Any

from raftq.client.consuming.current_delivery import current_delivery, first_of_bulk_call
from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.worker.failed_frames import job_time
from raftq.worker.threads.executor_threads import abandoned_calls
from raftq.worker.threads.thread_pool import ThreadPool

#: The interval between two checks of the calls, the leases and the timeout.
CHECK_SECONDS = 0.05


class InterruptedCalls:
    """Create it just before the interruption. Call its methods when the job's task has ended, or was abandoned."""

    def __init__(self, deliveries: Sequence[Delivery]) -> None:
        self._deliveries = deliveries
        self._earlier = abandoned_calls().keys()

    async def wait(self, deadline: Callable[[], float]) -> None:
        """Wait for the executor calls, at most until the deadline, a `job_time`, and while any lease is held."""
        calls = self._executor_calls()
        leases = list(map(lease_of, self._deliveries))
        while not all(call.done() for call in calls):
            if job_time() >= deadline() or not any(lease.keeper.is_held(lease) for lease in leases):
                return
            await asyncio.sleep(CHECK_SECONDS)

    def watch(self, task: asyncio.Task[None], threads: ThreadPool) -> Callable[[], bool]:
        """Return a function that says whether any code of the job still runs."""
        first = self._deliveries[0]
        in_pool = [future for future, call in threads.running.items() if _job_of_call(call) is first]
        others: list[Future[Any] | asyncio.Task[None]] = [*self._executor_calls(), task]
        return lambda: any(future in threads.running for future in in_pool) or not all(each.done() for each in others)

    def _executor_calls(self) -> list[Future[Any]]:
        return [
            future
            for future, call in abandoned_calls().items()
            if future not in self._earlier and _job_of_call(call.function) in (None, self._deliveries[0])
        ]


def _job_of_call(call: object) -> Delivery | None:
    """Return the first delivery of the job that has made the call, if that has the form `partial(context.run, ...)`."""
    context = getattr(call.func, "__self__", None) if isinstance(call, partial) else None
    if not isinstance(context, Context):
        return None
    return context.get(current_delivery) or context.get(first_of_bulk_call)
