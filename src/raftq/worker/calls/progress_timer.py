"""`ProgressTimer`: the clock of one attempt's `progress_timeout_seconds`. It has no timer of the event loop."""

import asyncio
import math
from collections.abc import Iterator
from contextlib import contextmanager

from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.worker import failed_frames
from raftq.worker.job_state import job_of


class ProgressTimer:
    """All its times are a `job_time`. While it runs, the delivery's lease reports the job's progress to it.

    A job that blocks the worker's process cannot be interrupted. So the lease guard gives up its lease at the deadline.

    seconds_max: the job's `timeout_seconds`, which no progress extends.
    may_block: False for a job in a handler process.
    """

    def __init__(self, delivery: Delivery, seconds: float, seconds_max: float, *, may_block: bool) -> None:
        self._lease = lease_of(delivery)
        self._job = job_of(delivery)
        self._seconds = seconds
        self._limits_guard = may_block
        self._loop_time = asyncio.get_running_loop().time
        self._progressed_at = self._now()
        self._ends_at = self._progressed_at + seconds_max
        #: The number of reports and checkpoints that wait for the cluster.
        self._waiting = 0

    def start(self) -> None:
        self._lease.set_progress_listener(self)
        self.on_progress()

    def stop(self) -> None:
        self._limits_guard = False
        self._lease.set_progress_listener(None)

    @property
    def deadline(self) -> float:
        now = self._now()
        if self._waiting:
            return now + self._seconds

        read_age = self._job.read_heartbeat_age
        beat_at = -math.inf if read_age is None else now - read_age()
        return max(self._progressed_at, beat_at) + self._seconds

    def on_progress(self) -> None:
        """May be called in any thread."""
        self._progressed_at = now = self._now()
        if self._limits_guard:
            self._lease.limit_guard(min(self._seconds, self._ends_at - now))

    @contextmanager
    def storing_progress(self) -> Iterator[None]:
        """The time stands still during this block, and then restarts. So an election fails no job."""
        self._waiting += 1
        self.on_progress()
        try:
            yield
        finally:
            self._waiting -= 1
            self.on_progress()

    def _now(self) -> float:
        return self._loop_time() - failed_frames.collector.paused_seconds()
