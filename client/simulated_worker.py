"""Simulates a worker for `Recorder.work` in tests: calls the handlers and settles their messages as a real worker
would.

The simulation is a generator that yields whatever must be awaited. So synchronous handlers run in the test's thread and
outside of any event loop, whether or not the test is async.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import copy_context
from typing import Any, cast

import msgspec

from raftq.client import tracing
from raftq.client.delivery import Delivery
from raftq.client.pauses import requested_pause_seconds
from raftq.client.recorded_message import RecordedLease, RecordedMessage
from raftq.client.settings import Backoff
from raftq.client.simulated_cluster import Job, SimulatedCluster
from raftq.client.worker import queue_setup, unawaited_coroutines
from raftq.client.worker.circuit_breaker import CircuitBreaker, CircuitBreakers, release_seconds
from raftq.client.worker.delivery import CompletedAwaitable, HandlerDelivery, Rejected
from raftq.client.worker.failure_log import one_line
from raftq.client.worker.handler import DEFAULT_BACKOFF_SECONDS, DEFAULT_BACKOFF_SECONDS_MAX, Handler
from raftq.client.worker.kind_routing import select_handler
from raftq.client.worker.lifespan import LifespanRunner
from raftq.client.worker.parameters import check_intact
from raftq.client.worker.thread_pool import Outcome, has_type, refuse_lazy
from raftq.client.worker.worker import Worker

#: The simulation reports an endless loop after this many handler runs in a row, each caused by the previous one, for
#: example as its retry or as a message that it enqueued.
DEPTH_MAX = 1000

Steps = Generator[Coroutine[Any, Any, Outcome], Outcome, None]


class _Lease(RecordedLease):
    """A fake lease that also lets the handler settle its message."""

    async def settle(self, _delivery: Delivery, verb: str, options: Mapping[str, Any], _linger_seconds: float) -> str:
        if self.settlement is not None:
            return "gone"
        result = options.get("result")
        self.settlement = verb, {**options, "result": None if result is None else msgspec.msgpack.decode(result)}
        return "done"


class SimulatedWorker:
    def __init__(
        self,
        worker: Worker,
        jobs: SimulatedCluster,
        messages: list[RecordedMessage],
        breakers: CircuitBreakers,
        *,
        follow_failures: bool,
    ) -> None:
        self._worker, self._jobs, self._messages = worker, jobs, messages
        self._handlers = worker.child_program(()).handlers
        self._namespace = worker._client.namespace
        self._breakers, self._follow_failures = breakers, follow_failures
        #: Message id -> number of handler runs that led to this message, each caused by the previous one, during the
        #: current `Recorder.work` call. Used to detect endless loops.
        self._depths: dict[str, int] = {}

    def run(self, seconds: float | None) -> Awaitable[None]:
        """Run the simulation. Inside an event loop, run only up to the first async handler or lifespan, and return a
        coroutine for the rest.
        """
        until_seconds = math.inf if seconds is None else self._jobs.now_seconds + seconds
        steps = self._within_lifespans(self._worker._lifespans.runners, self._steps(until_seconds))
        with _outside_of_the_loop() as has_loop:
            step = next(steps, None)
        if has_loop and step is not None:
            return _await_steps(steps, step)
        if step is not None:
            with asyncio.Runner() as runner:
                while step is not None:
                    step = _resume(steps, runner.run(step, context=copy_context()))
        return CompletedAwaitable()

    def _within_lifespans(self, runners: Sequence[LifespanRunner], steps: Steps) -> Steps:
        if not runners:
            yield from steps
            return
        runner = runners[0]
        yield from self._lifespan_step(runner, runner.start, runner.start_here)
        try:
            yield from self._within_lifespans(runners[1:], steps)
        except GeneratorExit:  # the test was cancelled or has not awaited the call, so nothing can be awaited any more
            runner.stop_here()
            raise
        except BaseException:
            yield from self._lifespan_step(runner, runner.stop, runner.stop_here)
            raise
        yield from self._lifespan_step(runner, runner.stop, runner.stop_here)

    def _lifespan_step(
        self, runner: LifespanRunner, in_loop: Callable[[], Awaitable[None]], here: Callable[[], None]
    ) -> Steps:
        async def call() -> Outcome:
            async with self._worker._client.opened():
                return await _outcome(in_loop())

        if not runner.is_async:
            here()
        elif (error := (yield call()).error) is not None:
            raise error

    def _steps(self, until_seconds: float) -> Steps:
        jobs = self._jobs
        while True:
            has_worked, next_due = False, math.inf
            for message in self._messages:  # handlers append to this list during the iteration
                job, handlers = jobs.pending(message), self._handlers_of(message)
                if job is None or not handlers:
                    continue
                due_seconds = max(job.due_seconds, jobs.paused_until_seconds[message.queue])
                if due_seconds > jobs.now_seconds:
                    next_due = min(next_due, due_seconds)
                else:
                    has_worked = True
                    yield from self._handle(job, handlers)
            after_batches = jobs.complete_batches()
            self._messages += after_batches
            for message in after_batches:
                self._depths[message.id] = max(self._depths.values(), default=0)
            if has_worked or after_batches:
                continue
            if next_due == math.inf or next_due > until_seconds:
                break
            jobs.now_seconds = next_due
        if until_seconds != math.inf:
            jobs.now_seconds = until_seconds

    def _handlers_of(self, message: RecordedMessage) -> list[Handler]:
        if self._namespace is not None and message.namespace not in (None, self._namespace):
            return []
        for (queue, groups), handlers in self._handlers.items():
            if queue == message.queue and (not groups or message.group in groups):
                return cast("list[Handler]", handlers)
        return []

    def _handle(self, job: Job, handlers: list[Handler]) -> Steps:
        message, recorded_before = job.message, len(self._messages)
        depth = self._depths.get(message.id, 0)
        if depth >= DEPTH_MAX:
            raise RuntimeError(_endless_job_message(job, handlers[0]))
        job.deliveries += 1
        lease = _Lease(job.batch_results, message.namespace or self._namespace)
        delivery = message.delivery(
            lease,
            attributes=message.attributes | job.attributes,
            needs_result=self._jobs.needs_result(job),
            **{name: getattr(job, name) for name in ("deliveries", "failures", "nack_reason", "progress")},
            dead_letter=job.dead_letter,
        )
        handler, breaker, is_outage = handlers[0], None, False
        try:
            handler = select_handler(delivery.queue, handlers, delivery)
            if (breaker := self._breaker(delivery.queue, handler)) is not None:
                breaker.before_job(delivery)
            if handler.is_async:
                result, error = yield self._call_async(handler, delivery)
            else:
                result, error = copy_context().run(_call, handler, delivery), None
                if has_type(result, Awaitable) and not has_type(result, CompletedAwaitable):
                    result, error = yield _outcome(result)
            if error is not None:
                raise error
            refuse_lazy(handler.name, result)
            if breaker is not None:
                breaker.after_job(delivery, None)
            if lease.settlement is None:
                lease.settlement = "ack", {"result": _stored_result(handler, delivery, lease, result)}
        except Exception as failure:
            is_outage = self._follow_failures and breaker is not None and breaker.after_job(delivery, failure)
            if seconds := requested_pause_seconds(failure):
                lease.settlement = lease.settlement or ("release", {"delay_seconds": None, "pause_seconds": seconds})
            elif is_outage:
                lease.settlement = "release", {"delay_seconds": release_seconds(delivery)}
            elif lease.settlement is None:
                self._fail(job, handler, failure)
            if not (self._follow_failures or seconds):
                raise
        finally:
            job.progress = job.progress if lease.progress is None else lease.progress
            if lease.settlement is not None:
                self._settle(job, handler, *lease.settlement)
        for caused in (message, *self._messages[recorded_before:]):
            self._depths[caused.id] = depth + 1
        # A release by the circuit breaker does not count towards the limit that detects endless loops. The breaker
        # expires, so such releases cannot go on forever.
        if is_outage:
            self._depths[message.id] = depth

    def _breaker(self, queue: str, handler: Handler) -> CircuitBreaker | None:
        seconds = handler.retries.circuit_breaker_seconds
        return self._breakers.get(handler, queue, handler.name, seconds) if seconds else None

    async def _call_async(self, handler: Handler, delivery: HandlerDelivery) -> Outcome:
        async def call() -> Any:
            async with self._worker._client.opened():
                with _worker_context(delivery):
                    return await handler.call(delivery)

        # run in a new task, so that the handler gets its own context variables
        return await _outcome(asyncio.create_task(call()))

    def _settle(self, job: Job, handler: Handler, verb: str, options: Mapping[str, Any]) -> None:
        if verb == "ack":
            self._messages += self._jobs.ack(job, options["result"])
        elif verb == "release":
            job.due_seconds = self._jobs.now_seconds + (options["delay_seconds"] or 0.0)
            if seconds := options.get("pause_seconds"):
                self._jobs.paused_until_seconds[job.message.queue] = self._jobs.now_seconds + seconds
        elif verb == "nack":
            self._nack(job, handler, options["reason"], options["delay_seconds"] or 0.0)
        else:
            self._messages += self._jobs.give_up(job, _rejected(options["reason"]), self._dead_queue(job, handler))

    def _fail(self, job: Job, handler: Handler, error: Exception) -> None:
        reason, dead_queue = one_line(error), self._dead_queue(job, handler)
        if not self._follow_failures:
            job.failures, job.nack_reason = job.failures + 1, reason
            if isinstance(error, Rejected):
                self._jobs.mark_dead(job, _rejected(reason))
        elif isinstance(error, Rejected) and dead_queue is not None:
            self._messages += self._jobs.give_up(job, _rejected(reason), dead_queue)
        else:
            self._nack(job, handler, reason, self._backoff_seconds(job, handler))

    def _nack(self, job: Job, handler: Handler, reason: str | None, delay_seconds: float) -> None:
        retries, dead_queue = handler.retries.maximum, self._dead_queue(job, handler)
        if dead_queue is not None and retries is not None and job.failures >= retries:
            self._messages += self._jobs.give_up(job, _rejected(reason), dead_queue)
            return
        job.failures, job.nack_reason = job.failures + 1, reason
        job.due_seconds = self._jobs.now_seconds + delay_seconds
        max_failures = self._settings(job).get("max_failures")
        if max_failures is None and dead_queue is not None and retries is None:
            max_failures = queue_setup.FAILURES_MAX
        if max_failures is not None and job.failures >= max_failures:
            self._messages += self._jobs.give_up(job, "max_failures", dead_queue)

    def _backoff_seconds(self, job: Job, handler: Handler) -> float:
        """Return the delay before the next attempt, without jitter, so that tests are deterministic."""
        if handler.retries.backoff_seconds is not None:
            return handler.retries.delay_seconds(job.failures)
        configured = self._settings(job).get("backoff")
        backoff = msgspec.convert(configured, Backoff) if configured else _DEFAULT_BACKOFF
        return float(min(backoff.initial_seconds * backoff.factor ** min(job.failures, 64), backoff.max_seconds))

    def _settings(self, job: Job) -> Mapping[str, Any]:
        return self._jobs.settings.get(job.message.queue or "", {})

    def _dead_queue(self, job: Job, handler: Handler) -> str | None:
        return self._settings(job).get("dead_letter_queue") or handler.dead_letter_queue


_DEFAULT_BACKOFF = Backoff(initial_seconds=DEFAULT_BACKOFF_SECONDS, factor=2, max_seconds=DEFAULT_BACKOFF_SECONDS_MAX)


def _call(handler: Handler, delivery: HandlerDelivery) -> Any:
    with _worker_context(delivery):
        return handler.call(delivery)


@contextmanager
def _worker_context(delivery: Delivery) -> Iterator[None]:
    trace = tracing.consumer_span(delivery.queue, delivery.id, delivery.attributes)
    with trace, unawaited_coroutines.detection_enabled(), unawaited_coroutines.raise_if_unawaited():
        yield


async def _outcome(work: Awaitable[Any]) -> Outcome:
    try:
        result = await work
        while has_type(result, Awaitable):
            result = await result
    except Exception as error:
        return Outcome(error=error)
    return Outcome(result)


def _stored_result(handler: Handler, delivery: Delivery, lease: _Lease, result: Any) -> Any:
    """Return the result as other programs would read it. Raises Rejected if it is needed but cannot be stored."""
    # The handler returned what a call such as `delivery.ack()` or `enqueue` returned, so unwrap that awaitable.
    if has_type(result, CompletedAwaitable):
        result = result._await_result()
    try:
        if delivery.needs_result and delivery.batch is None:
            check_intact(result)
        return msgspec.msgpack.decode(lease.coding.encode_result(result, is_needed=delivery.needs_result))
    except (TypeError, ValueError) as error:
        if delivery.needs_result:
            raise Rejected(f"the result of {handler.name} is needed, but cannot be stored: {error}") from error
        return None


def _rejected(reason: str | None) -> str:
    return f"rejected: {reason}" if reason else "rejected"


def _endless_job_message(job: Job, handler: Handler) -> str:
    what = f"{handler.name} of {job.message.queue} does not end after {DEPTH_MAX:,} runs"
    if job.failures:
        return f"{what}, and failed with {job.nack_reason}. A worker retries it forever: set its dead_letter_queue"
    return f"{what} that caused each other: to test a job that repeats, limit the time with work(worker, seconds=60)"


async def _await_steps(steps: Steps, step: Coroutine[Any, Any, Outcome] | None) -> None:
    while step is not None:
        outcome = await step
        with _outside_of_the_loop():
            step = _resume(steps, outcome)


def _resume(steps: Steps, outcome: Outcome) -> Coroutine[Any, Any, Outcome] | None:
    try:
        return steps.send(outcome)
    except StopIteration:
        return None


@contextmanager
def _outside_of_the_loop() -> Iterator[bool]:
    """Hide the running event loop of an async test during the `with` block, and yield whether there is one.

    In a real worker, a synchronous handler runs in a thread without a loop. It may make blocking calls, such as
    `enqueue` and Django queries, which raise an error if they see a running loop.
    """
    loop = asyncio._get_running_loop()
    asyncio._set_running_loop(None)
    try:
        yield loop is not None
    finally:
        asyncio._set_running_loop(loop)
