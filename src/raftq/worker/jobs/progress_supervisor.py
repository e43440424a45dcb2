"""`ProgressSupervisor`: the `CallSupervisor` of a job with `progress_timeout_seconds`, whose deadline moves."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, override

from raftq.client.consuming.lease import WorkSpec
from raftq.worker import failed_frames
from raftq.worker.calls.progress_timer import ProgressTimer
from raftq.worker.calls.shared_timer import LONG_WAIT_SECONDS
from raftq.worker.job_state import job_of
from raftq.worker.jobs.call_leases import CallLeases
from raftq.worker.jobs.handler import Handler
from raftq.worker.jobs.handler_context import HandlerContext
from raftq.worker.jobs.supervisor import CallSupervisor
from raftq.worker.threads.thread_pool import Outcome


class ProgressSupervisor(CallSupervisor):
    """The supervisor sleeps until the deadline that it knows, and then looks whether progress has moved it."""

    #: True if the job was interrupted for a lack of progress, before its `timeout_seconds`.
    _has_stalled = False

    def __init__(self, handler: Handler, leases: CallLeases, work: WorkSpec, context: HandlerContext) -> None:
        super().__init__(handler, leases, work, context)
        assert work.progress_timeout_seconds is not None
        [self._delivery] = leases.deliveries
        self._timer = ProgressTimer(
            self._delivery, work.progress_timeout_seconds, self._timeout_seconds, may_block=not self._runs_in_process
        )

    @override
    async def run(self, call: Callable[[], Awaitable[Any]]) -> Outcome:
        self._timer.start()
        try:
            return await super().run(call)
        finally:
            self._timer.stop()

    @override
    async def _task_main(self, call: Callable[[], Awaitable[Any]]) -> None:
        await super()._task_main(call)
        self._delivery.finish()

    @property
    @override
    def _deadline(self) -> float:
        return min(super()._deadline, self._timer.deadline)

    @override
    def _may_wait_long(self) -> bool:
        return self._timer.deadline - failed_frames.job_time() > LONG_WAIT_SECONDS and super()._may_wait_long()

    @override
    async def _interrupt(self, task: asyncio.Task[None]) -> None:
        if self.wait_end == "timed out":
            self._timer.stop()  # no later heartbeat of the job's thread counts
            self._has_stalled = failed_frames.job_time() < self._started_at + self._timeout_seconds
            job_of(self._delivery).has_timed_out = True  # a handler process then cancels its query before it is killed
        await super()._interrupt(task)

    @override
    def _timeout_error(self) -> TimeoutError:
        is_in_time = failed_frames.job_time() < self._started_at + self._timeout_seconds  # as after a cancellation
        if not self._has_stalled and not is_in_time:
            return super()._timeout_error()
        return TimeoutError(f"it made no progress for progress_timeout_seconds={self._work.progress_timeout_seconds:g}")
