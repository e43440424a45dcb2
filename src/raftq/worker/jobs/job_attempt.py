"""Runs one job: a `JobAttempt` calls a handler's function with a message, and has the message settled. Start at `run`.

A message is acked only if the function ran and returned without an interruption. Any other outcome counts as one
failure of the message, except for a shutdown, for `PauseQueue`, and while a circuit breaker is open.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.consuming.lease import WorkSpec
from raftq.client.encoding import tracing
from raftq.client.errors import LeaseLost
from raftq.worker import failed_frames
from raftq.worker.calls import per_job_context, unawaited_coroutines
from raftq.worker.calls.call_scope import call_scope
from raftq.worker.calls.per_job_context import NO_CONTEXT
from raftq.worker.delivery import HandlerDelivery, failure_of
from raftq.worker.failures.circuit_breaker import CircuitBreaker, deferral_seconds, postpone_seconds, release
from raftq.worker.failures.decision import DeliveryOutcome, Retries
from raftq.worker.failures.retry_later import is_real_failure
from raftq.worker.job_state import job_of
from raftq.worker.jobs.call_leases import SingleCallLease
from raftq.worker.jobs.handler import Handler
from raftq.worker.jobs.handler_context import HandlerContext, Middleware
from raftq.worker.jobs.job_log import log_finished
from raftq.worker.jobs.progress_supervisor import ProgressSupervisor
from raftq.worker.jobs.supervisor import CallSupervisor
from raftq.worker.processes.messages import JobCrashed, JobNotStarted
from raftq.worker.threads import django_connections
from raftq.worker.threads.held_thread import HeldThread
from raftq.worker.threads.kept_locks import wait_for_threads
from raftq.worker.threads.thread_pool import Outcome


class JobAttempt:
    """One attempt of a handler at one leased message.

    on_work_done: frees the job's slot. It is called before the settlement, so that the next job waits for no ack.
    """

    def __init__(
        self, handler: Handler, delivery: Delivery, context: HandlerContext, on_work_done: Callable[[], Awaitable[None]]
    ) -> None:
        self._handler = handler
        self._delivery = delivery
        self._context = context
        self._on_work_done = on_work_done

        #: The retry policy, and the job's name and timeout. In `run`, the handler may choose others for this message.
        self._retries: Retries = handler.retries
        self._work: WorkSpec = handler.work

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
            outcome = await handler.around_call(self._supervise_call, delivery, context, self._retries)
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
            may_concern_streak = outcome.error is not None or context.standing_back.queues
            if may_concern_streak and breaker is None and not handler.takes_lists:
                context.standing_back.after_job(context.client, delivery, self._work.name, outcome.error)
            try:
                if outcome.error is not None and job_of(delivery).kept_lock is not None:
                    outcome = await self._keep_lock(outcome)
                settled = await handler.settler.settle(
                    delivery, outcome, self._retries, context, self._on_work_done, is_outage
                )
            finally:
                if is_real_failure(outcome.error) and not handler.runs_in_process(context):
                    failed_frames.collector.collect_soon()
            if span is not None and span.failure is None and settled in ("nacked", "rejected"):
                span.failure = settled  # the job's result could not be stored
            return settled

    async def _keep_lock(self, outcome: Outcome) -> Outcome:
        """Free the slot of a job that has timed out, and wait for its threads. Return the outcome to settle."""
        await self._on_work_done()
        await wait_for_threads(self._delivery)
        return Outcome(error=LeaseLost("the work was cancelled")) if lease_of(self._delivery).is_lost else outcome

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

    async def _supervise_call(self) -> Outcome:
        """Call the middlewares and the function under a `CallSupervisor`. Raises CancelledError if the worker stops."""
        handler = self._handler
        delivery = self._delivery
        context = self._context

        # The function and the middlewares get their own view of the delivery, which is revoked if the attempt fails.
        handler_delivery = HandlerDelivery(delivery, context.loop)
        if self._work is not handler.work:  # the lease was taken with the handler's default name and timeout
            lease_of(delivery).take(self._work)
        handler.settler.before_call(handler_delivery, delivery, self._retries, context)

        lease = SingleCallLease(handler_delivery)
        if self._work.progress_timeout_seconds is None:
            supervisor = CallSupervisor(handler, lease, self._work, context)
        else:
            supervisor = ProgressSupervisor(handler, lease, self._work, context)
        outcome = await supervisor.run(partial(self._call, handler_delivery, lease, supervisor))
        if outcome.error is not None:
            return outcome

        log_finished([delivery], supervisor.run_seconds)
        if handler_delivery.was_called and not delivery.settling:
            await asyncio.sleep(0)  # yield once: a task that the function started may be about to settle the message
        return outcome

    async def _call(self, delivery: HandlerDelivery, lease: SingleCallLease, supervisor: CallSupervisor) -> Any:
        """Runs in the supervisor's task. Return the function's result."""
        context = self._context
        starts_in_loop = self._handler.is_async or context.middlewares
        application = per_job_context.app_context() if starts_in_loop else NO_CONTEXT
        if application is not NO_CONTEXT and self._handler.runs_in_thread(context):
            return await self._call_in_held_thread(delivery, lease, supervisor, application)

        with call_scope(delivery, application):
            if context.middlewares:
                return await self._call_through_middlewares(delivery, lease)
            return await self._handler.start_call(delivery, lease, context, self._work)

    async def _call_in_held_thread(
        self,
        delivery: HandlerDelivery,
        lease: SingleCallLease,
        supervisor: CallSupervisor,
        application: AbstractContextManager[Any],
    ) -> Any:
        """Call the middlewares and the function in one Flask context, and tear it down in the function's thread."""
        thread = HeldThread(self._context.threads)
        with call_scope(delivery, checks_awaits=False):
            async with per_job_context.SharedAppContext(application, thread):
                try:
                    with unawaited_coroutines.raise_if_unawaited():
                        return await self._call_through_middlewares(delivery, lease, thread)
                finally:
                    supervisor.on_teardown()

    async def _call_through_middlewares(
        self, delivery: HandlerDelivery, lease: SingleCallLease, thread: HeldThread | None = None
    ) -> Any:
        """Return the function's result. The first middleware is outermost, and the function is innermost."""
        context = self._context
        has_ended = False
        result = None
        not_started: BaseException | None = None
        job_of(delivery).checked_arguments = None  # a middleware may change the body

        async def call() -> None:
            nonlocal has_ended, result, not_started
            try:
                result = await self._handler.start_call(delivery, lease, context, self._work, thread)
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


async def _call_middleware(middleware: Middleware, delivery: Delivery, proceed: Callable[[], Awaitable[None]]) -> None:
    result = middleware(delivery, proceed)
    if inspect.isawaitable(result):
        await result
