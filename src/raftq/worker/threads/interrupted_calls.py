"""Keeps the leases of a cancelled async job until the executor calls that it was awaiting have ended.

An executor's call does not name its job. So a job waits for all calls that were abandoned between its interruption and
its end. These include the calls of jobs that were interrupted at the same time.
"""

import asyncio
from collections.abc import Sequence

from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.worker.failed_frames import job_time
from raftq.worker.threads.executor_threads import abandoned_calls

#: The interval between two checks of the calls, the leases and the timeout.
CHECK_SECONDS = 0.05


class InterruptedCalls:
    """Create it just before the interruption."""

    def __init__(self) -> None:
        self._earlier = abandoned_calls().keys()

    async def wait(self, deliveries: Sequence[Delivery], until: float) -> None:
        """Called when the job's task has ended. Wait at most until the `job_time`, and while any lease is held."""
        calls = abandoned_calls().keys() - self._earlier
        while not all(call.done() for call in calls):
            if job_time() >= until or not any(lease.keeper.is_held(lease) for lease in map(lease_of, deliveries)):
                return
            await asyncio.sleep(CHECK_SECONDS)
