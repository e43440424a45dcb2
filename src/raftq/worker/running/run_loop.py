"""The main loop of a worker: `WorkerRun` consumes the queues and dispatches their messages to the handlers, for one
call of `Worker.run`.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context
from functools import partial
from typing import Any

from raftq.client import internals
from raftq.client.client import AsyncClient
from raftq.client.consuming.consumer import Consumer, prefetcher_of
from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.errors import NotFound, RaftqError, Refused, Unavailable, is_foreign
from raftq.client.log import Log, RateLimitedLog
from raftq.client.stats import Stats
from raftq.common.cpu_cores import usable_cores
from raftq.worker import log_fields
from raftq.worker.arguments import kind_routing
from raftq.worker.bulk.handler import BulkHandler
from raftq.worker.bulk.queue_run import BulkQueueRun, RunServices
from raftq.worker.calls import per_job_context
from raftq.worker.calls.shared_timer import SharedTimer
from raftq.worker.concurrency_limit import ConcurrencyLimit
from raftq.worker.declaring import schedules
from raftq.worker.declaring.bindings import Limits, QueueBinding
from raftq.worker.declaring.declared_queue import DeclaredQueue, declared_queues, refuse_if_stranded
from raftq.worker.delivery import Rejected
from raftq.worker.failures import queue_setup, unfit_jobs
from raftq.worker.failures.circuit_breaker import CircuitBreakers, stop_timers_during_pauses
from raftq.worker.failures.decision import DeliveryOutcome
from raftq.worker.failures.failure_log import FailureLog, log_failed_settlement
from raftq.worker.failures.pause_log import PauseLog
from raftq.worker.failures.standing_back import StandingBack
from raftq.worker.job_state import attach_job, job_of
from raftq.worker.jobs.handler import Handler
from raftq.worker.jobs.handler_context import HandlerContext, Middleware
from raftq.worker.jobs.isolation import Isolation, Job
from raftq.worker.jobs.job_attempt import JobAttempt
from raftq.worker.jobs.settler import failure_would_end
from raftq.worker.logs.log_sender import LogSender
from raftq.worker.metrics import DeliveryCounts
from raftq.worker.processes.cleanup import Cleanup
from raftq.worker.processes.worker_import import ProgramWorker
from raftq.worker.running import idle_diagnostics
from raftq.worker.running.capacity import Capacity, Slots
from raftq.worker.running.lease_pacing import LeasePacer
from raftq.worker.running.slow_start import logged_if_slow
from raftq.worker.threads import django_connections
from raftq.worker.threads.kept_locks import KeptLocks
from raftq.worker.threads.thread_pool import CLEAN_UP_SECONDS, ThreadPool, cancel_and_wait, name_of
from raftq.worker.worker_loop import WorkerLoop

#: Poll interval while the worker waits for a missing queue to be created.
MISSING_QUEUE_POLL_SECONDS = 1.0
#: Poll interval while the worker waits for the queues to become empty.
EMPTY_POLL_SECONDS = 0.05
#: How long the worker waits to get a suspected poison message back, which it has released while other jobs finished.
LEASE_AGAIN_SECONDS = 1.0
#: Per queue, the maximum number of messages that may wait for the response to their ack while the handler works on
#: further messages.
SETTLING_MAX = 100
#: How long the first job waits for the settings of all queues to be in place. Later, it waits only for its own queue.
SET_UP_SECONDS = 3.0

_log = Log("raftq.worker")
_repeated_log = RateLimitedLog(_log)


class _QueueTasks:
    """The asyncio tasks that process one queue, and the consumer that they share.

    When that consumer is closed, a new one replaces it, even if some tasks still handle messages from the old one.

    concurrency: number of tasks that may run a job at once. There can be more tasks than that. The others wait for the
    response to an ack or nack, or for their turn to run a job.
    """

    def __init__(self, limit: ConcurrencyLimit, concurrency: int, declared: DeclaredQueue | None) -> None:
        self.limit = limit
        self.declared = declared
        self.concurrency = concurrency
        #: Waits for the consumer's next message. A `LeasePacer` replaces it if the handler has a circuit breaker.
        self.next: Callable[[Consumer], Awaitable[tuple[Delivery, bool]]] = limit.next
        self.working = ConcurrencyLimit(concurrency, tracks_stalls=False)
        self.tasks: set[asyncio.Task[None]] = set()
        #: Context variables, of which each task gets a copy. A task that is started during a job must not inherit that
        #: job's variables.
        self.variables = copy_context()
        #: Number of tasks that are waiting for the `working` semaphore.
        self.idle = 0
        self.consumer: Consumer | None = None
        #: Held by the one task that polls for the queue while the queue does not exist.
        self.missing = asyncio.Lock()
        #: The queue's internal numbers for which its settings have been checked. Each message id begins with that
        #: number, and a queue that is deleted and created again gets a new one. A new number is the worker's only sign
        #: of this, because a waiting long poll does not report the deletion.
        #: Each number stands beside its cluster, since a new cluster issues the same ones.
        self.checked_numbers: set[tuple[object, str]] = set()
        #: The numbers whose messages need no check. With declared settings, each message needs one.
        self.trusted_numbers = self.checked_numbers if declared is None else frozenset[tuple[object, str]]()
        #: Held by the task that checks the queue's settings.
        self.checking = asyncio.Lock()
        #: If the handlers share a concurrency limit, held by the one task that waits for the queue's next message.
        self.fetching = ConcurrencyLimit(1, tracks_stalls=False) if limit.has_limit else None

    async def next_in_turn(self, consumer: Consumer) -> tuple[Delivery, bool]:
        """Call `next`, in one task at a time if the handlers share a concurrency limit.

        Return the message, and whether a slot of `limit` was acquired for it.
        """
        if self.fetching is None:
            return await self.next(consumer)
        await self.fetching.acquire()
        try:
            return await self.next(consumer)
        finally:
            self.fetching.release()


class _Slot:
    """A job's share of the concurrency limits. It is closed when the job returns, so the next job waits for no ack."""

    #: Whether the job also holds a slot of the `ConcurrencyLimit`.
    is_within_limit = False
    is_closed = False


class WorkerRun:
    """The state of one call of `Worker.run`. It must be created in the event loop in which it will run."""

    _context: HandlerContext

    def __init__(
        self,
        bindings: Sequence[QueueBinding],
        counts: DeliveryCounts,
        limits: Limits,
        grace_seconds: float,
        cleanup_seconds: float,
        declared_schedules: schedules.DeclaredSchedules,
        capacity_function: Callable[[str, int], Any] | None,
    ) -> None:
        self._bindings = bindings
        self._schedules = declared_schedules
        self._counts = counts
        counts.capacities = {}
        self._capacity = None if capacity_function is None else Capacity(capacity_function, counts.capacities)
        #: The `id` of each binding that is set up -> the context of its handlers.
        self._contexts: dict[int, HandlerContext] = {}
        self._concurrency = limits.concurrency
        self._grace_seconds = grace_seconds
        self._cleanup = Cleanup(cleanup_seconds)
        self._limit = ConcurrencyLimit(limits.total_concurrency)
        #: Each handler that runs in a child process -> (queue, group keys), by which the child finds the handler.
        self._in_processes = {
            handler: binding.key
            for binding in bindings
            for handler in binding.handlers
            if _needs_process(handler, limits)
        }
        if limits.processes and not self._in_processes:
            _log.warning("processes=%d has no effect: async jobs run in the event loop", limits.processes)
        count = limits.processes or usable_cores()
        usable = sum(each.concurrency or count for each in bindings if each.key in self._in_processes.values())
        self._limits = limits
        self._process_count = min(count, usable)
        #: The process pool adds a slot for each process that is ready.
        self._process_limit = ConcurrencyLimit(0)
        self._loop = asyncio.get_running_loop()
        self._consumers: set[Consumer] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        #: (queue, group keys) -> names of the queue settings that the handlers need, such as `dead_letter_queue`, and
        #: that were in place after the worker set the queue up.
        self._settings: dict[tuple[str, tuple[str, ...]], set[str]] = {}
        #: The queues whose functions declare settings, by name.
        self._declared: dict[str, DeclaredQueue] = {}
        #: Set when the worker stops leasing messages.
        self.stopping = asyncio.Event()
        #: Called once a handler process has imported files that have changed since the worker started.
        self.on_code_change: Callable[[], None] = lambda: None
        self._kept_locks = KeptLocks(self.stopping, self._count_jobs)
        self._isolation = Isolation(self._consumers, counts, self._has_running_calls, self.stopping, self._kept_locks)
        self._was_told_to_stop = False
        #: While an `on_stop` hook runs: its timeout, which only a repeated `stop` starts.
        self._hook_timeout: asyncio.Timeout | None = None

    @property
    def has_processes(self) -> bool:
        return bool(self._in_processes)

    def stop(self) -> None:
        """Begin a graceful shutdown. A further call cancels the running jobs, or limits the time of the running
        `on_stop` hook. Safe to call from any thread.
        """
        try:
            is_here = asyncio.get_running_loop() is self._loop
        except RuntimeError:
            is_here = False
        if is_here:
            self._stop()
        else:
            with suppress(RuntimeError):  # the event loop is already closed
                self._loop.call_soon_threadsafe(self._stop)

    def _stop(self) -> None:
        if self._was_told_to_stop and self._hook_timeout is not None and self._hook_timeout.when() is None:
            _log.info("a shutdown hook or a lifespan is still running: it has %g s to finish", CLEAN_UP_SECONDS)
            self._hook_timeout.reschedule(self._loop.time() + CLEAN_UP_SECONDS)
        self._was_told_to_stop = True
        if self.stopping.is_set():
            self._counts.leftovers.is_grace_over = True
            self._cleanup.skip()
            for task in self._tasks:
                task.cancel()
        else:
            _log.info("stopping: running jobs have %g s to finish, or until the next signal", self._grace_seconds)
        self._stop_leasing()

    def _stop_leasing(self) -> None:
        """Close the consumers explicitly, since the client may outlive this run."""
        self.stopping.set()
        for consumer in self._consumers:
            consumer.close_soon()

    @asynccontextmanager
    async def context(
        self,
        client: AsyncClient,
        loop: WorkerLoop,
        worker: ProgramWorker,
        middlewares: list[Middleware],
        on_stop: Sequence[Callable[[], Any]],
    ) -> AsyncIterator[None]:
        """Create the thread pool, process pool and failure log for the handlers.

        On exit, call all `on_stop` hooks, and raise the first of their errors.
        """
        threads = ThreadPool()
        failures = FailureLog()
        pauses = PauseLog()
        processes = None
        if self._in_processes:
            if not hasattr(os, "killpg"):
                raise ValueError("jobs cannot run in processes on Windows: use threads, or run the worker in WSL")
            from raftq.worker.processes.pool import PoolSettings, ProcessPool

            jobs = self._limits.max_jobs_per_process
            memory_bytes = self._limits.max_process_memory_bytes
            settings = PoolSettings(self._process_count, jobs, memory_bytes, self._grace_seconds, self._cleanup)
            processes = ProcessPool(
                threads, worker, self._in_processes, settings, self._process_limit, self.stopping, self.on_code_change
            )
        self._counts.processes = processes
        self._counts.leftovers = threads.leftovers
        self._counts.breakers = breakers = CircuitBreakers(self._loop.time)
        self._counts.standing_back = standing_back = StandingBack()
        logs = LogSender()
        self._context = HandlerContext(
            client,
            loop,
            threads,
            failures,
            middlewares,
            processes,
            breakers,
            standing_back,
            pauses,
            SharedTimer(),
            logs,
            self._kept_locks,
            self._loop.create_task,
            self.stopping.is_set,
        )
        try:
            yield
        finally:
            standing_back.close()
            errors = list[BaseException]()
            if threads.leftovers.has_interrupted_jobs or threads.leftovers.threads:
                self._counts.on_abandoned_calls()
            try:
                for function in on_stop if processes is None else (processes.stop_processes, *on_stop):
                    try:
                        await self._call_stop_hook(threads, function)
                    except BaseException as error:
                        _log.exception("%s failed", name_of(function))
                        errors.append(error)
                await logs.flush()
                if errors:
                    raise errors[0]
            finally:
                logs.close()
                threads.close()
                failures.close()
                pauses.close()
                if threads.busy:
                    _log.warning(
                        "abandoned %d running jobs: threads cannot be cancelled, so their `finally` and `with` "
                        "blocks may not run. Check worker.is_stopping in the job, raise --grace, or use process=True "
                        'with --cleanup 5s. A task with process=True needs its own queue="..."',
                        threads.busy,
                    )

    async def _call_stop_hook(self, threads: ThreadPool, function: Callable[[], Any]) -> None:
        timeout = asyncio.timeout(None)
        try:
            async with timeout as self._hook_timeout:
                await threads.call(function)
        except TimeoutError as error:
            if not timeout.expired():
                raise
            raise TimeoutError(f"{name_of(function)} did not finish after the worker was told to stop again") from error
        finally:
            self._hook_timeout = None

    async def serve(self, on_start: Sequence[Callable[[], Any]], until_empty: bool) -> None:
        """Call the `on_start` hooks, then handle messages until the worker stops."""
        per_job_context.warn_of_shared_sessions()
        await self._unless_stopping(self._prepare(on_start))
        django_connections.warn_of_small_pool(self._thread_count())
        self._declared = declared_queues(self._bindings, self._context.client)
        tasks = {asyncio.create_task(self._serve_queue(binding)) for binding in self._bindings}
        watchers: set[asyncio.Task[Any]] = {asyncio.create_task(self.stopping.wait())}
        queues = {binding.queue: self._client_of(binding) for binding in self._bindings}
        if until_empty:
            watchers.add(asyncio.create_task(_wait_empty(queues, self._counts.relays, self._declared)))
        watchers |= {asyncio.create_task(declared.keep_declared()) for declared in self._declared.values()}
        watchers |= {
            asyncio.create_task(idle_diagnostics.log_idle_causes(client, queue, self._counts))
            for queue, client in queues.items()
        }
        watchers |= {
            asyncio.create_task(stop_timers_during_pauses(self._context.breakers, client, queue))
            for queue, client in queues.items()
            if any(binding.queue == queue and binding.may_have_breaker for binding in self._bindings)
        }
        if self._capacity is not None:
            watchers |= {asyncio.create_task(self._unless_stopping(self._capacity.follow(queue))) for queue in queues}
        watchers.add(asyncio.create_task(self._schedules.define_in_new_clusters(self._context.client, queues)))
        self._tasks = tasks
        try:
            await asyncio.wait(watchers | tasks, return_when=asyncio.FIRST_COMPLETED)
            self._stop_leasing()  # also stop if a task failed, for example because a node refused a request
            await asyncio.wait(tasks, timeout=self._grace_seconds)
        finally:
            self._counts.leftovers.is_grace_over = True
            self._cleanup.on_end_of_grace()
            self._stop_leasing()
            for task in watchers | tasks:
                task.cancel()
            await asyncio.wait(watchers | tasks)
        for task in watchers | tasks:
            if not task.cancelled():
                task.result()

    def _thread_count(self) -> int:
        """Return how many jobs can run in threads at once."""
        count = sum(
            binding.concurrency or self._concurrency
            for binding in self._bindings
            if any(not handler.is_async and handler not in self._in_processes for handler in binding.handlers)
        )
        return min(count, self._limits.total_concurrency or count)

    def _context_of(self, binding: QueueBinding) -> HandlerContext:
        return self._contexts[id(binding)]

    def _client_of(self, binding: QueueBinding) -> AsyncClient:
        return binding.client or self._context.client

    async def _unless_stopping(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work`, and cancel it if the worker stops."""
        working = asyncio.create_task(work)
        stopped = asyncio.create_task(self.stopping.wait())
        try:
            await asyncio.wait({working, stopped}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            stopped.cancel()
            await cancel_and_wait(working, "on_start")
        if not self.stopping.is_set() or (working.done() and not working.cancelled()):
            working.result()

    async def _prepare(self, on_start: Sequence[Callable[[], Any]]) -> None:
        for function in on_start:
            try:
                with logged_if_slow(f"the hook or lifespan {name_of(function)}"):
                    await self._context.threads.call(function)
            except Exception:
                _log.exception("the worker cannot start: %s failed", name_of(function))
                raise
        if self._context.processes is not None:
            with logged_if_slow("its processes, which import the program and run its hooks and lifespans"):
                await self._context.processes.start()
        with logged_if_slow("the cluster to store its schedules"):
            await self._schedules.define(self._context.client, {binding.queue for binding in self._bindings})
        # A quarantined queue refuses changes for a long time. `_serve_queue` then sets it up, while the others run.
        with suppress(TimeoutError):
            async with asyncio.timeout(SET_UP_SECONDS):
                await asyncio.gather(*[self._set_up_queue(item) for item in self._bindings if item.client is None])

    async def _serve_queue(self, binding: QueueBinding) -> None:
        """Handle the messages of one queue until the worker stops. Raises Refused."""
        if binding.client is not None or binding.key not in self._settings:
            await self._unless_stopping(self._set_up_queue(binding))
        in_processes = any(handler in self._in_processes for handler in binding.handlers)
        declared = self._declared.get(binding.queue)
        if in_processes:
            queue_tasks = _QueueTasks(self._process_limit, binding.concurrency or self._process_count, declared)
        else:
            queue_tasks = _QueueTasks(self._limit, binding.concurrency or self._concurrency, declared)
        context = self._context._replace(client=self._client_of(binding))
        if self._capacity is not None:
            slots = Slots(queue_tasks.working, queue_tasks.concurrency, lambda: queue_tasks.consumer)
            self._capacity.add(binding.queue, slots)
            context = context._replace(start_call=slots.start_call, has_capacity=slots.is_open)
        self._contexts[id(binding)] = context

        first = binding.handlers[0]
        if isinstance(first, BulkHandler):
            await self._serve_in_bulk(binding, queue_tasks)
            return
        if first.retries.circuit_breaker_seconds and not first.has_options_per_message:
            pacer = LeasePacer(
                binding.queue, binding.handlers, self._context.breakers, queue_tasks.limit, self.stopping
            )
            queue_tasks.next = pacer.next
        for _ in range(queue_tasks.concurrency):
            self._start_task(binding, queue_tasks)
        try:
            while running := [task for task in queue_tasks.tasks if not task.done()]:
                await asyncio.wait(running)
        finally:
            for task in queue_tasks.tasks:
                task.cancel()
            await asyncio.wait(queue_tasks.tasks)
        for task in queue_tasks.tasks:
            task.result()

    async def _serve_in_bulk(self, binding: QueueBinding, queue_tasks: _QueueTasks) -> None:
        async def check_settings(consumer: Consumer, delivery: Delivery) -> bool:
            if schedules.MARK in delivery.attributes:
                self._schedules.warn_if_undeclared(delivery, self._client_of(binding))
            queue_number = (lease_of(delivery).cluster, delivery.id.partition("-")[0])
            if queue_number in queue_tasks.trusted_numbers:
                return True
            return await self._may_run(binding, queue_tasks, consumer, queue_number)

        context = self._context_of(binding)
        handle = partial(self._handle, binding)
        services = RunServices(context, self._counts, queue_tasks.limit, self._isolation, check_settings, handle)
        concurrency = queue_tasks.concurrency
        async with BulkQueueRun(binding.queue, binding.handlers, concurrency, queue_tasks.working, services) as run:
            await self._work(binding, queue_tasks, run.consume)

    def _start_task(self, binding: QueueBinding, queue_tasks: _QueueTasks) -> None:
        work = self._work(binding, queue_tasks, partial(self._consume, binding, queue_tasks))
        queue_tasks.tasks.add(asyncio.create_task(work, context=queue_tasks.variables.copy()))

    async def _work(
        self, binding: QueueBinding, queue_tasks: _QueueTasks, consume: Callable[[Consumer], Awaitable[None]]
    ) -> None:
        """The body of one task: pass each new consumer to `consume`, and wait for the queue if it is missing.

        Raises Refused. A proxy's refusal is raised only if no node has ever responded, as with a wrong URL.
        """
        while (consumer := await self._consumer(binding, queue_tasks)) is not None:
            try:
                await consume(consumer)
            except Refused as error:
                if is_foreign(error) and internals.has_reached_node(self._client_of(binding)):
                    _repeated_log.warning(f"cannot lease messages of {binding.queue}, retrying: {error}")
                    await self._unless_stopping(asyncio.sleep(MISSING_QUEUE_POLL_SECONDS))
                elif isinstance(error, NotFound):
                    async with queue_tasks.missing:
                        if queue_tasks.consumer is consumer:
                            await self._unless_stopping(self._wait_for_queue(binding))
                else:
                    raise
            if queue_tasks.consumer is consumer:
                self._consumers.discard(consumer)
                queue_tasks.consumer = None

    async def _consumer(self, binding: QueueBinding, queue_tasks: _QueueTasks) -> Consumer | None:
        """Return the queue's shared consumer, creating it if needed. Return None when the worker stops."""
        declared = queue_tasks.declared
        await self._isolation.until_over(self._client_of(binding))
        while declared is not None and not declared.is_ready and not self.stopping.is_set():
            await self._unless_stopping(declared.until_ready())
            await self._isolation.until_over(self._client_of(binding))
        if self.stopping.is_set():
            return None

        if queue_tasks.consumer is None:
            queue_tasks.consumer = self._client_of(binding).queue(binding.queue).consume(**binding.options)
            queue_tasks.consumer.serve(binding.work, is_shared=queue_tasks.limit.has_limit)
            self._consumers.add(queue_tasks.consumer)
            if declared is not None:
                declared.add_consumer(queue_tasks.consumer)
        return queue_tasks.consumer

    async def _consume(self, binding: QueueBinding, queue_tasks: _QueueTasks, consumer: Consumer) -> None:
        """Wait for this task's turn, take the next message and deliver it, until the consumer is closed."""
        while True:
            queue_tasks.idle += 1
            try:
                await queue_tasks.working.acquire()
            finally:
                queue_tasks.idle -= 1
            slot = _Slot()
            try:
                try:
                    delivery, slot.is_within_limit = await queue_tasks.next_in_turn(consumer)
                except StopAsyncIteration:
                    return
                await self._deliver(binding, queue_tasks, consumer, delivery, slot)
                if not slot.is_closed and job_of(delivery).was_left_to_others:
                    await self._rest(binding, queue_tasks, consumer, slot)
            finally:
                if not slot.is_closed:
                    await self._close_slot(binding, queue_tasks, slot)

    async def _rest(self, binding: QueueBinding, queue_tasks: _QueueTasks, consumer: Consumer, slot: _Slot) -> None:
        """Wait before the next lease of this queue. Other queues may use the slot of the worker's limit meanwhile."""
        if slot.is_within_limit:
            slot.is_within_limit = False
            queue_tasks.limit.release()
        if (streaks := self._context.standing_back.of(self._client_of(binding), binding.queue)) is not None:
            await streaks.rest(consumer, self.stopping)

    async def _deliver(
        self, binding: QueueBinding, queue_tasks: _QueueTasks, consumer: Consumer, delivery: Delivery, slot: _Slot
    ) -> None:
        """Run the job of a leased message, or release the message if no job may start now. Count the outcome.

        A failed settlement is logged, and not raised.
        """
        attach_job(delivery)
        with (
            log_fields.delivery_context(delivery),
            per_job_context.error_scope(),
            self._counts.delivery(binding.queue) as count,
        ):
            try:
                async with delivery:
                    lease = lease_of(delivery)
                    queue_number = (lease.cluster, delivery.id.partition("-")[0])
                    if queue_number not in queue_tasks.trusted_numbers and not await self._may_run(
                        binding, queue_tasks, consumer, queue_number
                    ):
                        await delivery.release()
                        return
                    if schedules.MARK in delivery.attributes:
                        self._schedules.warn_if_undeclared(delivery, self._client_of(binding))
                    if not slot.is_within_limit:
                        slot.is_within_limit = await queue_tasks.limit.try_acquire()
                    if not slot.is_within_limit:
                        await prefetcher_of(consumer).release_unstarted(delivery)
                        await self._spare_rate(binding, queue_tasks.limit, consumer)
                        return
                    if lease.may_be_obsolete(self._loop.time()):
                        await prefetcher_of(consumer).drop_obsolete([delivery])
                        if lease.is_lost:
                            return  # the end of the block raises LeaseLost
                    lacks_capacity = self._capacity is not None and queue_tasks.working.is_exceeded
                    if lacks_capacity or self.stopping.is_set() or self._isolation.blocks(self._client_of(binding)):
                        await delivery.release()
                        return
                    on_work_done = partial(self._close_slot, binding, queue_tasks, slot)
                    count.outcome = await self._handle(binding, delivery, on_work_done)
                    if count.outcome == "paused" and queue_tasks.consumer is not None:
                        queue_tasks.consumer.release_prefetched()
            except RaftqError as error:
                count.outcome = log_failed_settlement(delivery, error)

    async def _spare_rate(self, binding: QueueBinding, limit: ConcurrencyLimit, consumer: Consumer) -> None:
        """Called when a message has got no slot. Under a rate limit, further releases could use up the whole rate."""
        if not prefetcher_of(consumer).is_limited:
            return
        settings = await binding.handlers[0].settings.cached(self._client_of(binding), binding.queue)
        if settings.get("rate_limit") or settings.get("group_rate_limit"):
            limit.suspend_long_polls(consumer)

    async def _close_slot(self, binding: QueueBinding, queue_tasks: _QueueTasks, slot: _Slot) -> None:
        """Release a slot, once, so that another task can start a job while this task settles its message."""
        if slot.is_closed:
            return
        slot.is_closed = True
        if slot.is_within_limit:
            queue_tasks.limit.release()
        queue_tasks.working.release()
        if queue_tasks.idle or self.stopping.is_set():
            return

        spare_tasks = len(queue_tasks.tasks) - queue_tasks.concurrency
        if spare_tasks < SETTLING_MAX or spare_tasks < SETTLING_MAX + len(self._kept_locks):
            self._start_task(binding, queue_tasks)

    async def _handle(
        self,
        binding: QueueBinding,
        delivery: Delivery,
        on_work_done: Callable[[], Awaitable[None]],
        *,
        is_alone: bool = False,
    ) -> DeliveryOutcome:
        """Select the message's handler, run it, and return the outcome. For `on_work_done`, see `JobAttempt`.

        is_alone: the caller has already stopped all other jobs.
        """
        context = self._context_of(binding)
        handler = binding.handlers[0]  # it settles the messages that have no handler
        if handler.runs_tasks:  # tasks never share a queue with handlers
            lease_of(delivery).mark_as_job()
        try:
            handler = kind_routing.select_handler(binding.queue, binding.handlers, delivery)
            handler.check_fit(delivery)
        except Rejected as error:
            await on_work_done()
            return await handler.settler.fail(delivery, error, context)
        except (Exception, SystemExit) as error:  # the check runs the program's validators
            await on_work_done()
            return await handler.settler.fail_before_job(delivery, error, context)
        if delivery.deliveries > 1:
            await unfit_jobs.end_wait(delivery, internals.headers_of(context.client).release_for(binding.queue))
        if context.standing_back.queues and await _leaves_to_others(handler, delivery, context):
            job_of(delivery).was_left_to_others = True
            await delivery.release()  # without a delay, so that the job keeps its position
            return "released"
        if not delivery.failures:
            return await JobAttempt(handler, delivery, context, on_work_done).run()
        # An earlier failure may have been a crash of the worker. If so, the attempt runs without other jobs.
        lease_again = None if is_alone else partial(self._lease_and_handle_alone, binding)
        return await self._isolation.handle(Job(handler, delivery, context, on_work_done), lease_again)

    def _count_jobs(self) -> int:
        """A suspect that was released, and is leased again, is in hand twice."""
        return self._counts.in_hand.total() - self._isolation.released_suspects

    def _has_running_calls(self) -> bool:
        handlers = (handler for binding in self._bindings for handler in binding.handlers)
        return any(handler.running_calls for handler in handlers) or bool(self._counts.leftovers.threads)

    async def _lease_and_handle_alone(self, binding: QueueBinding) -> None:
        """Handle the queue's next message, which is the released suspect unless another worker has taken it."""
        queue = self._client_of(binding).queue(binding.queue)
        delivery = None
        options: dict[str, Any] = binding.options | {"prefetch": 0}
        declared = self._declared.get(binding.queue)
        lacks_setting = declared is not None and not declared.is_ready
        if lacks_setting or not self._context_of(binding).has_capacity():
            return

        async with queue.consume(**options) as consumer:
            consumer.serve(binding.work)
            if declared is not None:
                declared.add_consumer(consumer)
            with suppress(TimeoutError):
                async with asyncio.timeout(LEASE_AGAIN_SECONDS):
                    if not self.stopping.is_set():
                        delivery = await anext(consumer, None)
        if delivery is not None:
            attach_job(delivery)
            with log_fields.delivery_context(delivery), self._counts.delivery(binding.queue) as count:
                try:
                    async with delivery:
                        queue_number = (lease_of(delivery).cluster, delivery.id.partition("-")[0])
                        if declared is not None and not await declared.admits(consumer, queue_number):
                            await delivery.release()
                            return
                        count.outcome = await self._handle(binding, delivery, partial(asyncio.sleep, 0), is_alone=True)
                except RaftqError as error:
                    count.outcome = log_failed_settlement(delivery, error)

    async def _set_up_queue(self, binding: QueueBinding) -> None:
        settings = await queue_setup.set_up(self._client_of(binding), binding.queue, binding.handlers)
        self._settings[binding.key] = settings

    async def _may_run(
        self, binding: QueueBinding, queue_tasks: _QueueTasks, consumer: Consumer, queue_number: tuple[object, str]
    ) -> bool:
        """Check the settings of a message's queue. Return False if the queue lacks a declared one."""
        if queue_tasks.declared is not None and not await queue_tasks.declared.admits(consumer, queue_number):
            return False
        if queue_number not in queue_tasks.checked_numbers:
            await self._check_settings(binding, queue_tasks, queue_number)
        return True

    async def _check_settings(
        self, binding: QueueBinding, queue_tasks: _QueueTasks, queue_number: tuple[object, str]
    ) -> None:
        """Set the queue up again if it has lost a setting that its handlers need, as after it was deleted and
        recreated.

        Called when a message id has a `queue_number` that this worker has not seen. A recreated queue gets a new
        number.
        """

        async def restore(settings: set[str]) -> None:
            if await queue_setup.lacks_settings(self._client_of(binding), binding.queue, settings):
                await self._set_up_queue(binding)

        async with queue_tasks.checking:
            if queue_number not in queue_tasks.checked_numbers and (settings := self._settings.get(binding.key)):
                await self._unless_stopping(restore(settings))
            if queue_number not in queue_tasks.checked_numbers:
                await self._unless_stopping(self._read_settings_for_deliveries(binding))
            queue_tasks.checked_numbers.add(queue_number)

    async def _read_settings_for_deliveries(self, binding: QueueBinding) -> None:
        """`is_last_attempt` needs the queue's settings for a first attempt too. Each retry reads them anyway."""
        first = binding.handlers[0]
        if first.takes_lists and not first.parameters.takes_delivery:  # any other function has `current_delivery`
            return

        with suppress(RaftqError, TimeoutError):
            async with asyncio.timeout(SET_UP_SECONDS):
                settings = await internals.queue_details(self._client_of(binding), binding.queue)
            for handler in binding.handlers:
                handler.settings.latest = settings

    async def _wait_for_queue(self, binding: QueueBinding) -> None:
        """Poll until the queue exists. The worker does not create it, since it may have been deleted on purpose."""
        _log.info("waiting for the queue %s, which does not exist: its first message creates it", binding.queue)
        exists = False
        while not exists:
            await asyncio.sleep(MISSING_QUEUE_POLL_SECONDS)
            try:
                exists = await _stats(self._client_of(binding), binding.queue) is not None
            except (Unavailable, Refused) as error:
                if not isinstance(error, Unavailable) and not is_foreign(error):
                    raise
                _repeated_log.warning(f"cannot look for the queue {binding.queue}, retrying: {error}")
        _log.info("the queue %s exists", binding.queue)
        await self._set_up_queue(binding)


async def _leaves_to_others(handler: Handler, delivery: Delivery, context: HandlerContext) -> bool:
    """Return whether the worker stands back from this job."""
    retries, work = await handler.options(delivery, context)
    streaks = context.standing_back.of(context.client, delivery.queue)
    if streaks is None:
        return False

    is_last_attempt = failure_would_end(delivery, retries, handler.settings.latest)
    return not streaks.admits(work.name, delivery, is_last_attempt=is_last_attempt)


def _needs_process(handler: Handler, limits: Limits) -> bool:
    if limits.processes == 0:
        return False
    if handler.process is not None:
        return handler.process
    return limits.processes is not None and not handler.is_async


async def _wait_empty(
    queues: Mapping[str, AsyncClient],
    relays: Sequence[Callable[[], Future[None]]],
    declared: Mapping[str, DeclaredQueue],
) -> None:
    """Poll until all queues are empty, and their totals show that no message moved between them during the check.

    The last job may have committed rows to an outbox, so the check includes a poll of each relay.

    Raises Refused if the only jobs that are left wait for a declared setting which needs a person.
    """
    for each in declared.values():
        await each.until_tried()

    previous_totals = None
    totals_before_relays = None
    has_logged = False
    while True:
        with suppress(Unavailable):
            blocked = {queue: each for queue, each in declared.items() if each.needs_person}
            served = sorted(queues.keys() - blocked.keys())
            stats = [found for queue in served if (found := await _stats(queues[queue], queue))]
            messages = sum(found["ready"] + found["delayed"] + found["leased"] for found in stats)
            totals = [found["totals"] for found in stats]
            if not messages and totals == previous_totals:
                if relays and totals != totals_before_relays:
                    await asyncio.gather(*(asyncio.wrap_future(when_empty()) for when_empty in relays))
                    totals_before_relays = totals
                    continue
                if await _are_empty(blocked, queues):
                    return

            delayed = sum(found["delayed"] for found in stats)
            if 0 < delayed == messages and totals == previous_totals and not has_logged:
                has_logged = True
                _log.info("only delayed messages are left (%d): the worker exits after they are due and done", delayed)
            previous_totals = totals
        await asyncio.sleep(EMPTY_POLL_SECONDS)


async def _are_empty(blocked: Mapping[str, DeclaredQueue], clients: Mapping[str, AsyncClient]) -> bool:
    """Return whether these queues, of which the worker takes no job, are empty. Raises Refused if jobs wait there."""
    stats = {queue: found for queue in blocked if (found := await _stats(clients[queue], queue))}
    waiting = [blocked[queue] for queue, found in stats.items() if found["ready"] or found["delayed"]]
    await refuse_if_stranded(waiting)
    return not waiting and not any(found["leased"] for found in stats.values())


async def _stats(client: AsyncClient, queue: str) -> Stats | None:
    """Return the queue's statistics, or None if the queue does not exist."""
    try:
        return await client.stats(queue)
    except NotFound as error:
        if is_foreign(error):
            raise
        return None
