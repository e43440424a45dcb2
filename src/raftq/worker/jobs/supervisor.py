"""`CallSupervisor`: runs one call of a handler in a task, and ends it after a timeout, a lost lease or a shutdown.

Single jobs and bulk calls have the same supervisor. `call_leases.py` has the differences in how they hold their leases.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from typing import Any, Literal

from raftq.client.consuming.delivery import Delivery
from raftq.client.consuming.lease import WorkSpec
from raftq.client.errors import LeaseLost, is_rejection
from raftq.client.log import Log
from raftq.client.pauses import requested_pause_seconds
from raftq.worker import failed_frames
from raftq.worker.calls.hanging_jobs import HangWatch
from raftq.worker.calls.shared_timer import LONG_WAIT_SECONDS, SHORT_WAIT_SECONDS
from raftq.worker.failures.failure_log import label
from raftq.worker.job_state import job_of
from raftq.worker.jobs.call_leases import CallLeases
from raftq.worker.jobs.handler import Handler
from raftq.worker.jobs.handler_context import HandlerContext
from raftq.worker.threads.interrupted_calls import InterruptedCalls
from raftq.worker.threads.thread_pool import CLEAN_UP_SECONDS, Outcome, cancel_and_wait, own_error, wait

#: After a timeout, the last known settings decide about locks if the current ones take longer than this to read.
SETTINGS_SECONDS = 1.0

#: Why the wait for the call's task has ended.
WaitEnd = Literal["done", "timed out", "lease lost", "shutdown"]

_log = Log("raftq.worker")


class CallSupervisor:
    """Supervises one call, with one delivery or several. All its times are a `job_time`."""

    #: `run` sets these three.
    wait_end: WaitEnd = "done"
    run_seconds = 0.0
    #: True if the call has timed out and could not be stopped.
    is_abandoned = False

    #: The wait that a single job shares with others, since most end too soon to be worth a timer.
    _shared_wait: asyncio.Future[None] | None = None
    _started_at = 0.0
    #: After a long shared wait, when to check whether the lease is lost. An earlier check could interrupt a cleanup.
    _next_check_at: float | None = None
    #: The cancellation with which the stopping worker has ended the wait.
    _shutdown: asyncio.CancelledError | None = None
    #: True once the supervisor has cancelled the call's task.
    _is_interrupted = False
    #: True once the function and its middlewares have ended, if Flask's teardown follows in their thread.
    _is_tearing_down = False
    #: Set if a timeout or the cancellation of a message has interrupted the call, unless that runs in a process.
    _interrupted_calls: InterruptedCalls | None = None
    #: None until the call has ended. The task cannot return the outcome, since a task that the function has cancelled
    #: from within has no result.
    _outcome: Outcome | None = None

    def __init__(self, handler: Handler, leases: CallLeases, work: WorkSpec, context: HandlerContext) -> None:
        self._handler = handler
        self._leases = leases
        self._work = work
        self._context = context
        self._timeout_seconds = math.inf if work.timeout_seconds is None else work.timeout_seconds

    @property
    def has_call_ended(self) -> bool:
        return self._outcome is not None

    def on_teardown(self) -> None:
        """Called by the call when only Flask's teardown is left."""
        self._is_tearing_down = True

    async def run(self, call: Callable[[], Awaitable[Any]]) -> Outcome:
        """Make the call, and return its value, or the cause of its failure. Revoke the deliveries that have failed.

        The call's task is abandoned if it ignores its cancellation. Raises CancelledError if the worker stops, so that
        the messages are released without a failure.
        """
        leases = self._leases
        task = self._start(call)
        self.wait_end = await self._wait(task)
        if self._is_tearing_down and not task.done():
            await self._wait_for_teardown(task)

        try:
            if not task.done():
                await self._interrupt(task)
            if self._interrupted_calls is not None and self._shutdown is None:
                await self._outlast(self._interrupted_calls, task)
        finally:
            # Take the messages back even if the worker cancels the interruption, since the function may still run.
            outcome = self._outcome or Outcome(error=asyncio.CancelledError())
            failed = leases.failed_deliveries(outcome)
            for delivery in failed:
                delivery.revoke()
            leases.end(failed)

        if self._shutdown is not None and self._is_undone_by_shutdown(outcome.error):
            raise self._shutdown

        self.run_seconds = failed_frames.job_time() - self._started_at
        for delivery in failed:
            job_of(delivery).has_timed_out = self.wait_end == "timed out" or self.run_seconds >= self._timeout_seconds
        if outcome.error is not None:
            return Outcome(error=self._cause_of_failure(outcome.error, task))

        self._handler.run_times[self._work.name].add_success(self.run_seconds)
        return outcome

    # The call's task

    def _start(self, call: Callable[[], Awaitable[Any]]) -> asyncio.Task[None]:
        handler = self._handler
        if not handler.takes_lists:
            self._shared_wait = self._context.timer.future(self._may_wait_long)

        self._leases.begin(self._before_interruption)
        task = self._context.start_call(self._task_main(call), name=handler.name)
        if handler.takes_lists:  # the messages may lose their leases while the call still runs
            handler.track_task(task)
        self._started_at = failed_frames.job_time()
        return task

    async def _task_main(self, call: Callable[[], Awaitable[Any]]) -> None:
        """Make the call, store its outcome, and end the shared wait."""
        leases = self._leases
        leases.on_task_start()
        try:
            outcome = Outcome(await call())
        except BaseException as error:
            outcome = Outcome(error=own_error(error))

        # A function that has swallowed its cancellation may have skipped work, so its return must ack no message.
        if outcome.error is None and leases.may_have_skipped_work(is_interrupted=self._is_interrupted):
            outcome = Outcome(error=self._handler.swallowed_cancellation(leases.deliveries))

        self._outcome = outcome
        leases.on_task_end(has_succeeded=outcome.error is None)
        if self._work.timeout_seconds is not None:  # here, since other code may block the event loop next
            for delivery in leases.deliveries:
                delivery.finish()
        if self._shared_wait is not None:
            self._context.timer.wake(self._shared_wait)

    # The wait

    @property
    def _deadline(self) -> float:
        """A handler process raises the timeout itself, and then gets time to clean up."""
        deadline = self._started_at + self._timeout_seconds
        return deadline + CLEAN_UP_SECONDS if self._runs_in_process else deadline

    @property
    def _runs_in_process(self) -> bool:
        return self._handler.runs_in_process(self._context)

    async def _wait(self, task: asyncio.Task[None]) -> WaitEnd:
        """Wait for the call's task, and return why the wait has ended. This never cancels the task."""
        try:
            # Most jobs end within the shared wait, and need neither a timer of their own nor a `HangWatch`.
            has_time = self._timeout_seconds > SHORT_WAIT_SECONDS
            if self._shared_wait is not None and has_time and self._leases.may_delay_check():
                await self._shared_wait
            return "done" if task.done() else await self._watch(task)
        except asyncio.CancelledError as shutdown:
            self._shutdown = shutdown
            return "shutdown"

    def _may_wait_long(self) -> bool:
        """Called at the end of the short wait. Return whether neither the timeout nor a check of the lease is near."""
        now = failed_frames.job_time()
        check_seconds = self._leases.check_seconds
        seconds_left = self._started_at + self._timeout_seconds - now  # a blocked loop ends the short wait late
        if min(seconds_left, check_seconds) <= LONG_WAIT_SECONDS or not self._leases.may_delay_check():
            return False

        self._next_check_at = now + check_seconds
        return True

    async def _watch(self, task: asyncio.Task[None]) -> WaitEnd:
        """Check the leases and the timeout until the task is done."""
        leases = self._leases
        run_times = self._handler.run_times[self._work.name]

        with closing(HangWatch(run_times, self._work, task, leases.deliveries)):
            if self._next_check_at is not None:
                await wait(task, min(self._deadline, self._next_check_at) - failed_frames.job_time())
            while not task.done():
                if not leases.is_needed():
                    return "lease lost"
                seconds_left = self._deadline - failed_frames.job_time()
                if seconds_left <= 0:
                    return "timed out"
                await wait(task, min(seconds_left, leases.check_seconds))
        return "done"

    async def _wait_for_teardown(self, task: asyncio.Task[None]) -> None:
        """Give a teardown the time of a cleanup. It may commit the job's work, which an interruption would repeat."""
        try:
            await wait(task, CLEAN_UP_SECONDS)
        except asyncio.CancelledError as shutdown:
            self._shutdown = shutdown

    # Interruptions

    def _before_interruption(self) -> None:
        if not self._runs_in_process and self._interrupted_calls is None:
            self._interrupted_calls = InterruptedCalls(self._leases.deliveries)

    async def _interrupt(self, task: asyncio.Task[None]) -> None:
        """Cancel the call's task, and give it time to clean up."""
        self._is_interrupted = True
        if self.wait_end == "timed out":
            self._before_interruption()
        self._leases.before_interruption()
        for delivery in self._leases.deliveries:
            delivery.mark_interrupted()
        self._handler.track_task(task)

        # Never abandon a call in a child process. Cancelling it kills that process, so the wait always ends.
        await cancel_and_wait(task, self._handler.name, always=self._runs_in_process)

    async def _outlast(self, calls: InterruptedCalls, task: asyncio.Task[None]) -> None:
        """Keep the leases while code of the interrupted call runs: all until the timeout, and then only the locks."""
        if self.wait_end != "timed out":
            await calls.wait(lambda: self._deadline)
            if failed_frames.job_time() < self._deadline:
                return

        context = self._context
        still_runs = calls.watch(task, context.threads)
        has_succeeded = self._outcome is not None and self._outcome.error is None
        if has_succeeded or not still_runs():
            return

        deliveries = self._leases.deliveries
        for delivery in deliveries:
            delivery.revoke()  # the threads must not act on their messages while the settings are read
        settings = await self._settings_for_locks()
        self.is_abandoned = context.kept_locks.keep(
            context.client, self._work.name, deliveries, settings, still_runs, self._timeout_error()
        )

    async def _settings_for_locks(self) -> Mapping[str, Any]:
        """Return the queue's settings. If they could never be read, any lease may be a lock.

        The job still has its slot, which a cluster that is down must not take from the queues of another.
        """
        cache = self._handler.settings
        with suppress(TimeoutError):
            async with asyncio.timeout(SETTINGS_SECONDS if cache.latest else None):
                await cache.cached(self._context.client, self._leases.deliveries[0].queue)
        return cache.latest or {"max_leased": 1}

    def _is_undone_by_shutdown(self, error: BaseException | None) -> bool:
        """Return whether the messages must be released. A list may need further calls, so it never goes on."""
        if self._handler.takes_lists or isinstance(error, asyncio.CancelledError):
            return True

        [delivery] = self._leases.deliveries
        if error is None or not self._is_interrupted or _has_decided(error, delivery):
            return False
        _log.warning("%s is released, although it failed while it was stopped: %r", label(delivery), error)
        return True

    def _cause_of_failure(self, error: BaseException, task: asyncio.Task[None]) -> BaseException:
        """Return the function's error or, if the worker has cancelled the function, the reason for that."""
        if not isinstance(error, asyncio.CancelledError):
            return error

        is_before_timeout = self._is_interrupted and failed_frames.job_time() < self._deadline
        if self._leases.is_cause_of_interruption(is_before_timeout=is_before_timeout):
            return LeaseLost("the work was cancelled")
        if self.wait_end == "done":  # the function has cancelled itself
            return error

        may_outlive_task = self._handler.runs_in_thread(self._context)
        self.is_abandoned |= may_outlive_task or not task.done()
        timeout_error = self._timeout_error()
        timeout_error.__cause__ = error
        return timeout_error

    def _timeout_error(self) -> TimeoutError:
        return self._work.timeout_error()


def _has_decided(error: BaseException, delivery: Delivery) -> bool:
    """Return whether the function has decided about its message: by settling it, or with the `error` that it raised."""
    return delivery.settling or is_rejection(error) or bool(requested_pause_seconds(error))
