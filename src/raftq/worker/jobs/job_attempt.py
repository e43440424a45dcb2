"""Runs one job: a `JobAttempt` calls a handler's function with a message, and has the message settled. Start at `run`.

A message is acked only if the function ran and returned without an interruption. Any other outcome counts as one
failure of the message, except for a shutdown, for `PauseQueue`, and while a circuit breaker is open.
"""

import asyncio
import inspect
import math
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, closing
from functools import partial
from typing import Any, Literal

from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.consuming.lease import WorkSpec
from raftq.client.encoding import tracing
from raftq.client.errors import LeaseLost, is_rejection
from raftq.client.log import Log
from raftq.client.pauses import requested_pause_seconds
from raftq.worker import failed_frames
from raftq.worker.calls import per_job_context, unawaited_coroutines
from raftq.worker.calls.call_scope import call_scope
from raftq.worker.calls.hanging_jobs import HangWatch
from raftq.worker.calls.per_job_context import NO_CONTEXT
from raftq.worker.calls.shared_timer import LONG_WAIT_SECONDS, SHORT_WAIT_SECONDS
from raftq.worker.delivery import HandlerDelivery, failure_of
from raftq.worker.failures.circuit_breaker import CircuitBreaker, deferral_seconds, postpone_seconds, release
from raftq.worker.failures.decision import DeliveryOutcome, Retries
from raftq.worker.failures.failure_log import label
from raftq.worker.failures.retry_later import is_real_failure
from raftq.worker.job_state import job_of
from raftq.worker.jobs.handler import Handler
from raftq.worker.jobs.handler_context import HandlerContext, Middleware
from raftq.worker.jobs.job_log import log_finished
from raftq.worker.processes.messages import JobCrashed, JobNotStarted
from raftq.worker.threads import django_connections
from raftq.worker.threads.held_thread import HeldThread
from raftq.worker.threads.interrupted_calls import InterruptedCalls
from raftq.worker.threads.thread_pool import (
    CLEAN_UP_SECONDS,
    Outcome,
    cancel_and_wait,
    own_error,
    wait,
)

#: Why the wait for the function's task has ended.
_WaitEnd = Literal["done", "timed out", "lease lost", "shutdown"]

_log = Log("raftq.worker")


class JobAttempt:
    """One attempt of a handler at one leased message.

    on_work_done: frees the job's slot. It is called before the settlement, so that the next job waits for no ack.
    """

    def __init__(
        self, handler: Handler, delivery: Delivery, context: HandlerContext, on_work_done: Callable[[], Awaitable[None]]
    ) -> None:
        self._handler = handler
        self._delivery = delivery
        self._lease = lease_of(delivery)
        self._context = context
        self._on_work_done = on_work_done

        #: The retry policy, and the job's name and timeout. In `run`, the handler may choose others for this message.
        self._retries: Retries = handler.retries
        self._work: WorkSpec = handler.work

        #: The cancellation with which the stopping worker has ended the wait for the function.
        self._shutdown: asyncio.CancelledError | None = None
        #: True once the worker has cancelled the function's task: after a timeout, a lost lease or a shutdown.
        self._is_interrupted = False
        #: True once the function and its middlewares have ended, if Flask's teardown follows in their thread.
        self._is_tearing_down = False
        #: Set if the cancellation of the message has interrupted the function in the event loop.
        self._interrupted_calls: InterruptedCalls | None = None
        #: None until the function has ended. The task cannot return the outcome, since a task that the function has
        #: cancelled from within has no result.
        self._outcome: Outcome | None = None
        #: After a long wait, when to check whether the lease is lost. An earlier check could interrupt a cleanup.
        self._next_check_at: float | None = None
        #: Like `_next_check_at`, a `job_time`.
        self._started_at = 0.0

    def run(self, after_lone_job: Callable[[], None] | None = None) -> Awaitable[DeliveryOutcome]:
        """Pass the circuit breaker, call the function, and settle the message. Return the outcome for the metrics.

        Raises the errors of the settlement, and CancelledError if the worker stops.

        after_lone_job: called when the function has ended. It is given if this job may have crashed a worker, and
        therefore runs alone. All other jobs were stopped for it, so the circuit breaker must not defer it.
        """
        # A dead letter keeps no log, since its first queue may exclude it from the archive.
        if self._handler.keeps_log and self._delivery.dead_letter is None:
            attempt = partial(self._run, after_lone_job)
            return self._context.logs.capture(self._handler, self._context.client, self._delivery, attempt)
        return self._run(after_lone_job)

    async def _run(self, after_lone_job: Callable[[], None] | None) -> DeliveryOutcome:
        handler = self._handler
        delivery = self._delivery
        context = self._context
        self._retries, self._work = await handler.options(delivery, context)
        job_of(delivery).name = self._work.name

        breaker = self._circuit_breaker()
        if breaker is not None:
            # A closed breaker may postpone a retry, so that new messages run first. An open breaker defers jobs.
            is_postponed = breaker.postpones(delivery)
            is_admitted = not is_postponed and breaker.admit()
            runs_alone = after_lone_job is not None
            if not is_admitted and not runs_alone:
                await self._release_for_later(is_postponed)
                return "released"
            breaker.before_job(delivery)

        with tracing.job_span(self._work.name) as span:
            outcome = await handler.around_call(self._call_in_task, delivery, context, self._retries)
            if span is not None:
                span.failure = failure_of(delivery, outcome.error)

            if isinstance(outcome.error, JobNotStarted):
                await self._on_work_done()
                await delivery.release()
                return "released"
            if after_lone_job is not None:
                after_lone_job()

            # In an outage, a failed job's message is released, and counts no failure.
            is_outage = breaker is not None and breaker.after_job(delivery, outcome.error, self._retries)
            try:
                settled = await handler.settler.settle(
                    delivery, outcome, self._retries, context, self._on_work_done, is_outage
                )
            finally:
                if is_real_failure(outcome.error) and not handler.runs_in_process(context):
                    failed_frames.collector.collect_soon()
            if span is not None and span.failure is None and settled in ("nacked", "rejected"):
                span.failure = settled  # the job's result could not be stored
            return settled

    def _circuit_breaker(self) -> CircuitBreaker | None:
        seconds = self._retries.circuit_breaker_seconds
        if not seconds:
            return None
        return self._context.breakers.get(self._handler, self._delivery.queue, self._work.name, seconds)

    async def _release_for_later(self, is_postponed: bool) -> None:
        """Release a message that the circuit breaker has not admitted. This counts no failure."""
        await self._on_work_done()
        if is_postponed:
            settings = await self._handler.settings.cached(self._context.client, self._delivery.queue)
            await release(self._delivery, postpone_seconds(settings))
        else:
            await release(self._delivery, deferral_seconds(self._delivery))

    async def _call_in_task(self) -> Outcome:
        """Call the function in its own task, and interrupt that task after a timeout, a lost lease or a shutdown.

        The task is abandoned if it ignores its cancellation. Raises CancelledError if the worker stops.
        """
        handler = self._handler
        delivery = self._delivery
        context = self._context
        work = self._work
        short_wait = context.timer.future(self._may_wait_long)
        loop = short_wait.get_loop()

        # The function and the middlewares get their own view of the delivery, which is revoked if the attempt fails.
        handler_delivery = HandlerDelivery(delivery, context.loop)
        if work is not handler.work:  # the lease was taken with the handler's default name and timeout
            self._lease.take(work)
        handler.settler.before_call(handler_delivery, delivery, self._retries, context)

        self._lease.call_before_interruption(self._before_interruption)
        task = loop.create_task(self._task_main(handler_delivery, short_wait), name=handler.name)
        self._started_at = failed_frames.job_time()
        wait_end = await self._wait(task, handler_delivery, short_wait)
        if self._is_tearing_down and not task.done():
            await self._wait_for_teardown(task)

        try:
            if not task.done():
                await self._interrupt(task, handler_delivery)
            if self._interrupted_calls is not None and self._shutdown is None:
                await self._interrupted_calls.wait([delivery], self._started_at + self._timeout_seconds)
        finally:
            self._lease.call_before_interruption(None)

            # Take the message back even if the worker cancels the interruption, since the function may still run.
            self._lease.scope.work_in(asyncio.current_task(loop))
            outcome = self._outcome or Outcome(error=asyncio.CancelledError())
            if outcome.error is not None:
                handler_delivery.revoke()

        run_seconds = failed_frames.job_time() - self._started_at
        if outcome.error is not None:
            is_overdue = work.timeout_seconds is not None and run_seconds >= work.timeout_seconds
            job_of(delivery).has_timed_out = wait_end == "timed out" or is_overdue
            return Outcome(error=self._cause_of_failure(outcome.error, wait_end))

        handler.run_times[work.name].add_success(run_seconds)
        log_finished([delivery], run_seconds)
        if handler_delivery.was_called and not delivery.settling:
            await asyncio.sleep(0)  # yield once: a task that the function started may be about to settle the message
        return outcome

    def _before_interruption(self) -> None:
        if not self._handler.runs_in_process(self._context):
            self._interrupted_calls = InterruptedCalls()

    def _may_wait_long(self) -> bool:
        """Called at the end of the short wait. Return whether neither the timeout nor a check of the lease is near."""
        now = failed_frames.job_time()
        seconds_left = self._started_at + self._timeout_seconds - now  # a blocked loop ends the short wait late
        if min(seconds_left, self._lease.seconds) <= LONG_WAIT_SECONDS or self._lease.is_lost:
            return False

        self._next_check_at = now + self._lease.seconds
        return True

    @property
    def _timeout_seconds(self) -> float:
        return math.inf if self._work.timeout_seconds is None else self._work.timeout_seconds

    async def _wait(
        self, task: asyncio.Task[None], handler_delivery: HandlerDelivery, short_wait: asyncio.Future[None]
    ) -> _WaitEnd:
        """Wait for the function's task, and return why the wait has ended. This never cancels the task."""
        work = self._work
        timeout_seconds = self._timeout_seconds

        try:
            # Most jobs end within the shared wait, and need neither a timer of their own nor a `HangWatch`.
            if timeout_seconds > SHORT_WAIT_SECONDS and not self._lease.is_lost:
                await short_wait
            if task.done():
                return "done"

            deadline = self._started_at + timeout_seconds
            if self._handler.runs_in_process(self._context):
                deadline += CLEAN_UP_SECONDS

            run_times = self._handler.run_times[work.name]
            with closing(HangWatch(run_times, work, task, [handler_delivery])):
                if self._next_check_at is not None:
                    await wait(task, min(deadline, self._next_check_at) - failed_frames.job_time())
                while not task.done():
                    if self._lease.is_lost and not self._is_stopping_by_itself():
                        return "lease lost"
                    seconds_left = deadline - failed_frames.job_time()
                    if seconds_left <= 0:
                        return "timed out"
                    await wait(task, min(seconds_left, self._lease.seconds))
            return "done"
        except asyncio.CancelledError as shutdown:
            self._shutdown = shutdown
            return "shutdown"

    def _is_stopping_by_itself(self) -> bool:
        """Return whether a cancelled job still runs in its thread, or may still be cleaning up."""
        lease = self._lease
        return lease.is_shielded or asyncio.get_running_loop().time() < lease.cancelled_at + CLEAN_UP_SECONDS

    async def _wait_for_teardown(self, task: asyncio.Task[None]) -> None:
        """Give a teardown the time of a cleanup. It may commit the job's work, which an interruption would repeat."""
        try:
            await wait(task, CLEAN_UP_SECONDS)
        except asyncio.CancelledError as shutdown:
            self._shutdown = shutdown

    async def _interrupt(self, task: asyncio.Task[None], handler_delivery: HandlerDelivery) -> None:
        """Cancel the function's task, and give it time to clean up."""
        self._is_interrupted = True
        handler_delivery.mark_interrupted()
        self._handler.track_task(task)

        # Never abandon a job in a child process. Cancelling it kills that process, so the wait always ends.
        in_process = self._handler.runs_in_process(self._context)
        await cancel_and_wait(task, self._handler.name, always=in_process)

    def _cause_of_failure(self, error: BaseException, wait_end: _WaitEnd) -> BaseException:
        """Return the function's error or, if the worker has cancelled the function, the reason for that.

        Raises CancelledError if the shutdown has ended the job, so that the message is released without a failure.
        """
        delivery = self._delivery
        was_cancelled = isinstance(error, asyncio.CancelledError)

        if self._shutdown is not None:
            if was_cancelled:
                raise self._shutdown
            if self._is_interrupted and not _has_decided(error, delivery):
                _log.warning("%s is released, although it failed while it was stopped: %r", label(delivery), error)
                raise self._shutdown

        if not was_cancelled:
            return error
        if self._lease.is_lost:  # the lease may also have been lost after the wait, while the function cleaned up
            return LeaseLost("the work was cancelled")
        if wait_end == "timed out":
            timeout_error = self._work.timeout_error()
            timeout_error.__cause__ = error
            return timeout_error
        return error

    async def _task_main(self, handler_delivery: HandlerDelivery, short_wait: asyncio.Future[None]) -> None:
        """The body of the function's task: make the call, store its outcome, and end `short_wait`."""
        delivery = self._delivery
        self._lease.scope.work_in(asyncio.current_task(short_wait.get_loop()))
        outcome = await self._capture_outcome(handler_delivery)

        # A function that has swallowed its cancellation may have skipped work, so its return must not ack the message.
        was_cancelled = self._is_interrupted or self._lease.is_lost
        if was_cancelled and outcome.error is None and not delivery.settling:
            outcome = Outcome(error=self._handler.swallowed_cancellation([delivery]))

        self._outcome = outcome
        self._lease.on_work_end(has_succeeded=outcome.error is None)
        if self._work.timeout_seconds is not None:
            handler_delivery.finish()
        self._context.timer.wake(short_wait)

    async def _capture_outcome(self, delivery: HandlerDelivery) -> Outcome:
        """Call the function in the message's trace, and return its result or its exception."""
        context = self._context

        try:
            starts_in_loop = self._handler.is_async or context.middlewares
            application = per_job_context.app_context() if starts_in_loop else NO_CONTEXT
            if application is not NO_CONTEXT and self._handler.runs_in_thread(context):
                with call_scope(delivery, checks_awaits=False):
                    return Outcome(await self._call_in_held_thread(delivery, application))

            with call_scope(delivery, application):
                if context.middlewares:
                    return Outcome(await self._call_through_middlewares(delivery))
                return Outcome(await self._handler.start_call(delivery, context, self._work))
        except BaseException as error:
            return Outcome(error=own_error(error))

    async def _call_in_held_thread(self, delivery: HandlerDelivery, application: AbstractContextManager[Any]) -> Any:
        """Call the middlewares and the function in one Flask context, and tear it down in the function's thread."""
        thread = HeldThread(self._context.threads)
        async with per_job_context.SharedAppContext(application, thread):
            try:
                with unawaited_coroutines.raise_if_unawaited():
                    return await self._call_through_middlewares(delivery, thread)
            finally:
                self._is_tearing_down = True

    async def _call_through_middlewares(self, delivery: HandlerDelivery, thread: HeldThread | None = None) -> Any:
        """Return the function's result. The first middleware is outermost, and the function is innermost."""
        context = self._context
        has_ended = False
        result = None
        not_started: BaseException | None = None
        job_of(delivery).checked_arguments = None  # a middleware may change the body

        async def call() -> None:
            nonlocal has_ended, result, not_started
            try:
                result = await self._handler.start_call(delivery, context, self._work, thread)
            except JobNotStarted as error:
                not_started = error
                if has_ended:  # a middleware has called again after a crash, which a release would hide
                    not_started = JobCrashed("no process was left for another call")
                raise not_started from None
            finally:
                has_ended = True
                django_connections.end_function()

        proceed: Callable[[], Awaitable[None]] = call
        for middleware in reversed(context.middlewares):
            proceed = partial(_call_middleware, middleware, delivery, proceed)

        with NO_CONTEXT if context.processes is None else context.processes.reserve(delivery):
            await proceed()

        if not_started is not None:  # a middleware has swallowed the exception
            raise not_started
        if not has_ended and not delivery.settling:
            raise RuntimeError(
                f"{self._handler.name} did not run: a middleware must `await proceed()`, settle the message, or raise"
            )
        return result


def _has_decided(error: BaseException, delivery: Delivery) -> bool:
    """Return whether the function has decided about its message: by settling it, or with the `error` that it raised."""
    return delivery.settling or is_rejection(error) or bool(requested_pause_seconds(error))


async def _call_middleware(middleware: Middleware, delivery: Delivery, proceed: Callable[[], Awaitable[None]]) -> None:
    result = middleware(delivery, proceed)
    if inspect.isawaitable(result):
        await result
