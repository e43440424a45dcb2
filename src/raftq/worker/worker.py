"""`Worker`: calls functions with the messages of queues.

worker = Worker()

@worker.task
async def send(to: str) -> None: ...

asyncio.run(worker.run())
"""

import sys
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, nullcontext
from functools import cached_property, partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Literal, cast, overload
from weakref import WeakValueDictionary

from msgspec import UNSET

from raftq.client import internals
from raftq.client.client import AsyncClient
from raftq.client.connection import environment
from raftq.client.connection.event_loop_binding import running_loop
from raftq.client.connection.request_retries import Patience
from raftq.client.connection.worker_identity import check_identity, with_changed_code, worker_headers
from raftq.client.encoding.codec import Codec, PayloadCodec
from raftq.client.log import Log
from raftq.client.validation import (
    check_count,
    check_list,
    check_seconds,
    queue_name,
)
from raftq.common.url_secrets import printable_urls
from raftq.requests import DedupUntil
from raftq.worker import metrics
from raftq.worker.arguments.annotations import signature_of
from raftq.worker.arguments.parameters import BULK_MARK
from raftq.worker.declaring.bindings import Limits, QueueBinding, add_handler, refuse_mixing
from raftq.worker.enqueuing import django_outbox
from raftq.worker.enqueuing.await_guard import calling_frame
from raftq.worker.enqueuing.method_objects import accepting_attributes
from raftq.worker.enqueuing.worker_client import WorkerClient
from raftq.worker.failures.decision import BackoffOption, RetryOn
from raftq.worker.handler_function import HandlerFunction, ScheduledFunction
from raftq.worker.jobs.handler import Handler
from raftq.worker.jobs.handler_context import Middleware
from raftq.worker.lifespan import Lifespan, LifespanDecorator, Lifespans
from raftq.worker.metrics import DeliveryCounts
from raftq.worker.options import HandlerOptions
from raftq.worker.task_function import TaskDecorator, TaskFunction
from raftq.worker.threads.thread_pool import name_of

if TYPE_CHECKING:
    from raftq.worker.bulk.function_types import BulkDecorator
    from raftq.worker.declaring.schedules import DeclaredSchedules
    from raftq.worker.processes.messages import HandlerKey
    from raftq.worker.processes.shared_state import SharedState
    from raftq.worker.processes.worker_import import ChildProgram, WorkerLocation
    from raftq.worker.running.run_loop import WorkerRun


_log = Log("raftq.worker")
#: All workers of this program, by their `id`.
_workers: WeakValueDictionary[int, Worker] = WeakValueDictionary()


def all_workers() -> list[Worker]:
    return list(_workers.values())


def _identify(
    client: AsyncClient, bindings: list[QueueBinding], headers: dict[str, str], releases: dict[str, str]
) -> None:
    for binding in bindings:
        if binding.client is not None:
            internals.headers_of(binding.client).identify(headers, releases=releases)
    internals.headers_of(client).identify(headers, _only_handlers(bindings), _handlers_by_kind(bindings), releases)


def _log_tasks(bindings: Sequence[QueueBinding]) -> None:
    for binding in bindings:
        if names := sorted(handler.name for handler in binding.handlers if handler.is_task):
            _log.info("tasks of %s: %s", binding.queue, ", ".join(names))


def _only_handlers(bindings: Sequence[QueueBinding]) -> dict[str, str]:
    """Return queue -> the name of its handler, for the queues that have only one."""
    counts = Counter(binding.queue for binding in bindings for _ in binding.handlers)
    return {binding.queue: binding.work.name for binding in bindings if counts[binding.queue] == 1}


def _handlers_by_kind(bindings: Sequence[QueueBinding]) -> dict[str, dict[str, str]]:
    """Return queue -> kind -> the name of its handler, for the handlers that a message's `kind` selects.

    The kind of a task is its name, so it gets "".
    """
    names: dict[str, dict[str, str]] = {}
    for binding in bindings:
        for handler in binding.handlers:
            if handler.is_task:
                names.setdefault(binding.queue, {})[str(handler.kind)] = ""
            elif handler.kind not in (None, handler.name) and (handler.has_own_kind or len(binding.handlers) > 1):
                names.setdefault(binding.queue, {})[str(handler.kind)] = handler.name
    return names


class Worker:
    """Runs tasks and handlers until it is stopped. Start it with `raftq worker tasks:worker`, or with `run`.

    Args:
        urls: As for AsyncClient. The default is RAFTQ_URL at the time of `run`, or else the local cluster.
            RAFTQ_TOKEN, RAFTQ_CA and RAFTQ_NAMESPACE are used in both cases. You may also pass an AsyncClient,
            which the worker does not close.
        concurrency: Number of messages that each handler processes at once, unless the handler sets its own.
        total_concurrency: Number of messages that all handlers together process at once, not counting handlers in
            processes. By default, there is no limit. Handlers take turns, and the other messages stay in their
            queues.
        processes: Run synchronous handlers in this many processes, to use all cores. Each process handles one
            message at a time. By default, only handlers with `process=True` run in processes, one process per
            usable core. Fewer processes start if the `concurrency` of these handlers cannot use them all.
        max_jobs_per_process: Replace a process after this many jobs. A call of a bulk handler counts as one job.
        max_process_memory_bytes: Replace a process if its resident memory is above this size after a job. A running
            job is never interrupted.
        grace_seconds: How long running handlers may continue after the first SIGTERM or SIGINT. Their messages are
            then released. The default fits into Kubernetes' grace period of 30 seconds.
        cleanup_seconds: When the grace period ends, a job in a process gets KeyboardInterrupt, and this long to run
            its `finally` blocks. By default, it is killed at once. Its message is released in either case.
        health_port: Port for /healthz and /metrics. By default, the worker serves neither.
        health_host: Address for /healthz and /metrics.
        patience: The timeouts of requests, including those of a handler's `enqueue`. A web server needs less than
            the default of 30 seconds: `Patience(timeout_seconds=2)`.
        codec: As for AsyncClient.
        name: The worker appears as `NAME@HOST:PID` instead of `HOST:PID`. The default is RAFTQ_WORKER_NAME.
        app_version: The version of your application, such as a tag or a commit. Lists of workers show it, and the
            dashboard's charts mark each new version. The default is RAFTQ_APP_VERSION.
        retries, backoff_seconds, retry_on, timeout_seconds, dead_letter_queue, circuit_breaker_seconds: Defaults for
            tasks and handlers that do not set them; see `handler`. Each has its own circuit breaker.
        task_queue: The queue of the tasks that name none. Two applications must not share it.
        keep_log: The default for tasks and handlers, but not for bulk handlers; see `handler`.
        outbox: False sends the calls of all tasks and handlers at once, even in a Django transaction. For the worker
            of a library, set the attribute of this name.

    Example::

        worker = Worker()

        @worker.task
        def send(to: str) -> None:
            print(f"sending a mail to {to}")
    """

    def __init__(
        self,
        urls: str | Sequence[str] | AsyncClient | None = None,
        *,
        concurrency: int = 5,
        total_concurrency: int | None = None,
        processes: int | None = None,
        max_jobs_per_process: int | None = None,
        max_process_memory_bytes: int | None = None,
        grace_seconds: float = 20.0,
        health_port: int | None = None,
        health_host: str = "127.0.0.1",
        patience: Patience | None = None,
        codec: Codec | None = None,
        retries: int | None = None,
        timeout_seconds: float | None = None,
        dead_letter_queue: str | None = None,
        circuit_breaker_seconds: float | None = None,
        name: str | None = None,
        app_version: str | None = None,
        backoff_seconds: BackoffOption | None = None,
        retry_on: RetryOn | None = None,
        task_queue: str = "raftq.tasks",
        keep_log: bool | None = None,
        cleanup_seconds: float = 0.0,
        outbox: Literal[False] | None = None,
    ) -> None:
        _warn_of_a_name_as_url(urls)
        check_identity(name, app_version)
        check_count("concurrency", concurrency, 1)
        check_count("total_concurrency", total_concurrency, 1)
        check_count("processes", processes, 1)
        check_count("max_jobs_per_process", max_jobs_per_process, 1)
        check_count("max_process_memory_bytes", max_process_memory_bytes, 1)
        check_seconds(grace_seconds=grace_seconds, cleanup_seconds=cleanup_seconds)
        # `concurrency` is no such default: the command line may change it after the handlers are declared.
        self._defaults = HandlerOptions.from_arguments(locals() | {"concurrency": None})
        if patience is not None and isinstance(urls, AsyncClient):
            raise ValueError("the worker uses the patience of your AsyncClient: set it there")
        if codec is not None and isinstance(urls, AsyncClient):
            raise ValueError("the worker uses the codec of your AsyncClient: set it there")
        PayloadCodec(codec)  # only validates the codec: raises TypeError if it is invalid
        self.concurrency = concurrency
        self.total_concurrency = total_concurrency
        self.processes = processes
        self.max_jobs_per_process = max_jobs_per_process
        self.max_process_memory_bytes = max_process_memory_bytes
        self.grace_seconds = grace_seconds
        self.cleanup_seconds = cleanup_seconds
        self._name = name
        self._app_version = app_version
        self.health_port = health_port
        self.health_host = health_host
        self.counts = DeliveryCounts()
        self.urls = urls
        #: The module and variable from which handler processes import this worker, if the command line named them.
        self.place: WorkerLocation | None = None
        self._client = WorkerClient(lambda: self.urls, patience, codec)
        self.outbox = outbox
        self._on_start: list[Callable[[], Any]] = []
        #: The program's hooks in the order of registration, then the hooks of the lifespans in reverse order.
        self._on_stop: list[Callable[[], Any]] = []
        self._lifespans = Lifespans(self._client.opened)
        self._bindings: list[QueueBinding] = []
        self._middlewares: list[Middleware] = []
        self._capacity_function: Callable[[str, int], Any] | None = None
        self._run: WorkerRun | None = None
        self._task_queue = queue_name(task_queue)
        #: Whether a task, or a handler without `outbox=False`, has been declared.
        self._has_outbox_callers = False
        _workers[id(self)] = self

    @property
    def outbox(self) -> Literal[False] | None:
        """Set this to False to send all calls at once, even in a Django transaction."""
        return None if self._client.uses_outbox else False

    @outbox.setter
    def outbox(self, outbox: Literal[False] | None) -> None:
        django_outbox.check_option(outbox)
        self._client.uses_outbox = outbox is None

    @overload
    def task[**P, R](self, function: Callable[P, R], /) -> TaskFunction[P, R]: ...
    @overload
    def task(
        self,
        /,
        *,
        name: str | None = None,
        queue: str | Sequence[str] | None = None,
        retries: int | None = None,
        backoff_seconds: BackoffOption | None = None,
        retry_on: RetryOn | None = None,
        timeout_seconds: float | None = None,
        progress_timeout_seconds: float | None = None,
        circuit_breaker_seconds: float | None = None,
        result_seconds: float | None = None,
        priority: int | None = None,
        delay_seconds: float | None = None,
        expires_seconds: float | None = None,
        concurrency: int | None = None,
        prefetch: int | None = None,
        lease_seconds: float = 30.0,
        process: bool | None = None,
        dead_letter_queue: str | None = None,
        keep_log: bool | None = None,
        group_by: str | None = None,
        strict_order: bool | None = None,
        max_leased_per_group: int | None = None,
        fair: bool | None = None,
        max_leased: int | None = None,
        rate_limit: int | None = None,
        rate_seconds: float | None = None,
    ) -> TaskDecorator: ...
    def task(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        name: str | None = None,
        queue: str | Sequence[str] | None = None,
        retries: int | None = None,
        backoff_seconds: BackoffOption | None = None,
        retry_on: RetryOn | None = None,
        timeout_seconds: float | None = None,
        progress_timeout_seconds: float | None = None,
        circuit_breaker_seconds: float | None = None,
        result_seconds: float | None = None,
        priority: int | None = None,
        delay_seconds: float | None = None,
        expires_seconds: float | None = None,
        concurrency: int | None = None,
        prefetch: int | None = None,
        lease_seconds: float = 30.0,
        process: bool | None = None,
        dead_letter_queue: str | None = None,
        keep_log: bool | None = None,
        group_by: str | None = None,
        strict_order: bool | None = None,
        max_leased_per_group: int | None = None,
        fair: bool | None = None,
        max_leased: int | None = None,
        rate_limit: int | None = None,
        rate_seconds: float | None = None,
        **unknown: Any,
    ) -> TaskFunction[..., Any] | TaskDecorator:
        """Make a function a task: `function.enqueue(...)` stores a call, and a worker makes it.

        The function gets values that equal the caller's, as their annotated types, or `enqueue` raises TypeError. A job
        that raises is retried 10 times, and then moves to the queue `QUEUE.dead`.

        Args:
            function: Any function, async or not. A synchronous function runs in a thread.
            name: The name by which a worker finds the task. The default is `module.function`, so pass the old name
                when you rename or move the function.
            queue: The default is the worker's `task_queue`. With a list, workers serve all, and jobs go to the first
                unless `using` chooses another.
            retries, backoff_seconds, retry_on, timeout_seconds, circuit_breaker_seconds, result_seconds: As for
                `handler`. Each task has its own, within the `max_failures` and `result_seconds` that its queue has.
            priority, delay_seconds, expires_seconds: Defaults for the task's messages, which `using` overrides.
            concurrency, prefetch, lease_seconds, process: As for `handler`. They need a `queue`, whose tasks agree.
            dead_letter_queue: As for `handler`. The tasks of a queue must agree.
            progress_timeout_seconds, keep_log: As for `handler`.
            group_by: The name of the parameter whose value is the group of each call: text, an integer or a UUID.
                `using(group=)` overrides it.
            strict_order, max_leased_per_group, fair, max_leased, rate_limit, rate_seconds: As for `handler`. They need
                a `queue`, whose tasks agree.
            **unknown: Any other option raises a TypeError, which says what to write instead.

        Raises:
            TypeError: The function cannot be a task, or an option has the wrong type.
            ValueError: An option is invalid, the name is taken, or the queue has handlers.

        Example::

            @worker.task(retries=3)
            def welcome(user: int, *, language: str = "en") -> None:
                print("welcoming", user, "in", language)
        """
        options = HandlerOptions.from_arguments(locals())

        # Only programs with tasks need these.
        from raftq.worker.tasks import call_options, declaration
        from raftq.worker.tasks.definition import TaskDefinition
        from raftq.worker.tasks.signature import TaskSignature

        call_options.refuse_in_decorator(unknown)
        declaration.refuse_empty_values(dead_letter_queue, result_seconds)
        by_queue = declaration.options_by_queue(queue, options, self._task_queue)
        of_messages = {"priority": priority, "delay_seconds": delay_seconds, "expires_seconds": expires_seconds}
        defaults = call_options.merged_options("task", {}, of_messages)
        call_options.refuse_early_expiry(defaults)
        declaration.refuse_reordering(options, defaults)

        def register[**P, R](function: Callable[P, R], /) -> TaskFunction[P, R]:
            signature = TaskSignature(declaration.task_name(function, name), function, calling_frame().f_locals)
            if group_by is not None:
                declaration.check_group_by(group_by, signature, self._client)

            handlers = {
                each: declaration.create_handler(function, signature, each, own, self._defaults)
                for each, own in by_queue.items()
            }
            for each, handler in handlers.items():
                self._add_handler(each, handler)
            self._has_outbox_callers = True
            self._warn_of_atomic_requests()
            definition = TaskDefinition(
                signature.name, signature, handlers, self._client, defaults, group_by, bool(options.queue_settings())
            )
            return TaskFunction(function, definition, defaults)

        return register if function is None else register(function)

    def handler[**P, R](
        self,
        queue: str,
        *,
        concurrency: int | None = None,
        retries: int | None = None,
        backoff_seconds: BackoffOption | None = None,
        retry_on: RetryOn | None = None,
        dead_letter_queue: str | None = None,
        timeout_seconds: float | None = None,
        progress_timeout_seconds: float | None = None,
        prefetch: int | None = None,
        lease_seconds: float = 30.0,
        groups: Sequence[str] | None = None,
        process: bool | None = None,
        result_seconds: float | None = None,
        kind: str | None = None,
        circuit_breaker_seconds: float | None = None,
        keep_log: bool | None = None,
        outbox: Literal[False] | None = None,
        strict_order: bool | None = None,
        max_leased_per_group: int | None = None,
        fair: bool | None = None,
        max_leased: int | None = None,
        rate_limit: int | None = None,
        rate_seconds: float | None = None,
    ) -> Callable[[Callable[P, R]], HandlerFunction[P, R]]:
        """Call the decorated function with each message of the queue. A synchronous function runs in a thread.

        The function takes the `Delivery`, or the body converted to the type of its parameter, or both. When it
        returns, the message is acked. If it raises, the message is retried. Without `retries`, `max_failures` and
        `dead_letter_queue`, it is retried forever.

        The decorator returns the same function, with added methods such as `enqueue`: see `HandlerFunction`.

        An option that `Worker` takes too has the worker's value as its default. `strict_order` and the options after it
        are settings of the queue, and apply across all workers. The worker sets them, and takes no job of a queue that
        lacks one. An operator's number wins.

        Args:
            concurrency: Number of jobs that run at once. The default is the worker's `concurrency` (5), or in
                processes the number of processes.
            retries: Number of attempts after the first. The default is 10 for a task, and for a handler one less than
                the queue's `max_failures`.
            backoff_seconds: Delay before the first retry, which doubles for each further retry. Or a function that
                takes the number of the failed attempt, from 1, and the exception, and returns the delay. The default is
                the queue's `backoff`.
            retry_on: The exceptions that are worth a retry: a class, a tuple of classes, or a function that takes the
                exception and returns a bool. Any other exception dead-letters the message at once. Timeouts, crashes
                and raftq's own errors are always retried. The default is all exceptions.
            dead_letter_queue: Queue for messages that have used up their retries. If the handler's queue has no
                `dead_letter_queue`, the worker sets this one. If it has a different one, the worker keeps that and logs
                a warning. The default is the queue's setting, or else `QUEUE.dead`.
            timeout_seconds: A job that runs longer is cancelled and counts as failed. In a process, the job gets a
                `TimeoutError`. A job that keeps running, as in a thread, is abandoned.
            progress_timeout_seconds: A job that makes no progress for this long fails as at a timeout, and its process
                is killed. Each `report`, checkpoint and `heartbeat` of its delivery restarts the time.
            prefetch: Number of messages to lease in advance. In a process or under `total_concurrency`, it is only an
                upper bound for the automatic number. The default is automatic.
            lease_seconds: How soon the messages of a dead worker return to the queue. The job itself may take longer.
                The default is 30.
            groups: Lease only messages with one of these group keys. The queue needs `max_leased_per_group`. The
                default is all groups.
            process: Whether the function runs in one of the worker's child processes. The default is true if the worker
                has `processes` and the function is not async.
            result_seconds: Store the function's return value, a JSON value of up to 64 KiB, for this long: see `result`
                of `HandlerFunction`. The worker raises the queue's `result_seconds` to this value, unless an operator
                has set it. Without this option, only batches and follow-up messages get the result.
            kind: The kind of message that the function handles, if the queue has several handlers. The default is the
                name of its body type.
            circuit_breaker_seconds: The longest outage that uses up no retries. When 5 messages in a row fail at their
                first attempt, the worker starts only 10 jobs a second and releases failed messages, until a job
                succeeds or this time has passed. So the function may run more often than `retries` allows. 0 disables
                the circuit breaker.
            keep_log: Copy the last 16 KiB that each attempt logs to the cluster's archive, for `raftq messages show`,
                the dashboard and `story`. A log that cannot be kept never affects its job.
            outbox: `False` makes `enqueue` send at once, even in a Django transaction.
            strict_order: Run the jobs of a group one after another, and stop the group if one fails for good. Each call
                needs a group, and can have no priority or delay.
            max_leased_per_group: The most jobs of one group that run at once, up to 1,000. Each call needs a group.
            fair: Let the groups take turns.
            max_leased: The most jobs of the queue that run at once, up to 1,000,000.
            rate_limit: The most jobs that start in any period of `rate_seconds`, up to 1,000,000.
            rate_seconds: The period of `rate_limit`, from 0.1 to 3,600. The default is 1.

        Raises:
            TypeError: The function cannot be a handler, or an option has the wrong type.
            ValueError: An option is invalid, or the messages already have another handler.

        Example::

            @worker.handler("images", retries=3, dead_letter_queue="images.dead")
            async def resize(name: str, delivery: Delivery) -> None:
                print(name, "attempt", delivery.failures + 1)
        """
        return self._decorator(Handler, queue, HandlerOptions.from_arguments(locals()), outbox)

    def bulk_handler(
        self,
        queue: str,
        *,
        size: int,
        wait_seconds: float = 0.0,
        concurrency: int = 1,
        retries: int | None = None,
        backoff_seconds: BackoffOption | None = None,
        retry_on: RetryOn | None = None,
        dead_letter_queue: str | None = None,
        timeout_seconds: float | None = None,
        lease_seconds: float = 30.0,
        groups: Sequence[str] | None = None,
        process: bool | None = None,
        result_seconds: float | None = None,
        circuit_breaker_seconds: float | None = None,
        middleware: bool = True,
        outbox: Literal[False] | None = None,
        strict_order: bool | None = None,
        max_leased_per_group: int | None = None,
        fair: bool | None = None,
        max_leased: int | None = None,
        rate_limit: int | None = None,
        rate_seconds: float | None = None,
    ) -> "BulkDecorator":  # noqa: UP037 - for `inspect.signature`
        """Call the decorated function with lists of the queue's messages. Producers still enqueue single messages.

        The function takes a list of bodies, and optionally a `list[Delivery]` in the same order. It returns None, or
        a `BulkResult` with the failures and results of messages. If it raises, it is called again with parts of the
        list, and only a message that fails alone uses up a retry. So a call should be atomic or idempotent.

        Args:
            size: The most messages in one call, from 1 to 1,000.
            wait_seconds: How long the first message of a list waits for the list to fill. By default, a call gets the
                messages that are ready.
            concurrency: Number of calls at once.
            timeout_seconds: As for `handler`, but for one call.
            retries, backoff_seconds, retry_on, dead_letter_queue, lease_seconds, groups: As for `handler`.
            process, result_seconds, circuit_breaker_seconds, outbox: As for `handler`.
            strict_order, max_leased_per_group, fair, max_leased, rate_limit, rate_seconds: As for `handler`. They count
                messages, not calls.
            middleware: A middleware takes one delivery, so it cannot wrap this function. A worker with middlewares
                starts only if this is False.

        Raises:
            TypeError: The function cannot be a bulk handler, or an option has the wrong type.
            ValueError: An option is invalid, or the messages already have another handler.

        Example::

            @worker.bulk_handler("clicks", size=500, retries=3, dead_letter_queue="dead")
            def store(pages: list[str]) -> None:
                print(len(pages), "rows in one insert")
        """
        from raftq.worker.bulk.handler import BulkHandler, check_bulk_options  # few programs need it

        check_bulk_options(size, wait_seconds)
        options = HandlerOptions.from_arguments(locals() | {"prefetch": 0})
        create_handler = partial(BulkHandler, size=size, wait_seconds=wait_seconds, middleware=middleware)
        return cast("BulkDecorator", self._decorator(create_handler, queue, options, outbox))

    def _decorator[**P, R](
        self, create_handler: Callable[..., Handler], queue: str, options: HandlerOptions, outbox: Literal[False] | None
    ) -> Callable[[Callable[P, R]], HandlerFunction[P, R]]:
        """Return the decorator that registers a handler with these options."""
        if callable(queue):
            raise TypeError(f'name the queue: write @worker.handler("emails") above {name_of(queue)}')
        name = queue_name(queue)
        options = options.for_queue(name, self._defaults)
        django_outbox.check_option(outbox)
        uses_outbox = outbox is None

        def register(function: Callable[P, R]) -> HandlerFunction[P, R]:
            names = sys._getframe(1).f_locals
            handler = create_handler(function, options, names)
            binding = self._add_handler(name, handler)
            read = None if options.result_seconds is None else handler.result_reader(names)
            sent = lambda: handler.kind if handler.has_own_kind or len(binding.handlers) > 1 else None  # noqa: E731
            middlewares = () if handler.takes_lists else self._middlewares

            decorated = accepting_attributes(function)
            if handler.takes_lists:
                setattr(decorated, BULK_MARK, True)
            self._client.add_methods(decorated, name, read, handler, middlewares, sent, uses_outbox=uses_outbox)
            self._has_outbox_callers |= uses_outbox
            self._warn_of_atomic_requests()
            return cast("HandlerFunction[P, R]", decorated)

        return register

    def _add_handler(self, queue: str, handler: Handler) -> QueueBinding:
        """Raises ValueError if the handler cannot share the queue with those that the program has declared before."""
        if handler.is_global:
            for binding in self._bindings_of_neighbours():
                if binding.queue == queue:  # it has either tasks or other handlers, so one stands for all
                    refuse_mixing(queue, handler, islice((each for each in binding.handlers if each.is_global), 1))
        return add_handler(self._bindings, queue, handler)

    def _bindings_of_neighbours(self) -> list[QueueBinding]:
        """Return the bindings of the program's other workers that use the same cluster."""
        neighbours = [worker for worker in all_workers() if worker is not self and worker.urls == self.urls]
        return [binding for worker in neighbours for binding in worker._bindings]  # noqa: SLF001 - this class

    def schedule[S: ScheduledFunction](
        self,
        name: str,
        *,
        cron: str | None = None,
        time_zone: str | None = None,
        interval_seconds: float | None = None,
        body: Any = UNSET,
        dedup_until: DedupUntil | None = None,
        missed: Literal["skip", "one"] = "one",
        repeat: int | None = None,
        group: str | None = None,
    ) -> Callable[[S], S]:
        """Run the decorated task or handler periodically. Each tick is one job, however many workers declare it.

        `run` defines the schedule if it serves the handler's queue, and if the stored schedule differs or a codec is
        used. That keeps a pause, and leaves a schedule of `raftq apply` alone. Removing the decorator does not delete
        the schedule.

        Args:
            name: The name of the schedule. `run` refuses a name whose schedule sends to another queue or to a topic.
            cron, time_zone, interval_seconds, missed, repeat: As for `Schedule`. Give `cron` or `interval_seconds`.
            body: The arguments of a task, as a dict by name. For a handler, its argument.
            dedup_until: With "done", a tick is skipped while the previous job is unfinished.
            group: The group of each job. By default, the task's `group_by` takes it from `body`.

        Raises:
            TypeError: The function is no handler of this worker, or the body does not fit it.
            ValueError: An option is invalid, or the worker already declares this name.

        Example::

            @worker.schedule("nightly", cron="30 2 * * *", time_zone="Europe/Berlin")
            @worker.task
            def report() -> None:
                print("reporting")
        """
        times = {"cron": cron, "time_zone": time_zone, "interval_seconds": interval_seconds}
        return self._schedules.decorator(name, times | {"missed": missed, "repeat": repeat}, body, dedup_until, group)

    @cached_property
    def _schedules(self) -> DeclaredSchedules:
        from raftq.worker.declaring.schedules import (
            DeclaredSchedules,  # most programs that only enqueue do not need it
        )

        return DeclaredSchedules(self._client)

    def middleware[M: Middleware](self, function: M) -> M:
        """Register a middleware, which is called around every handler. The first middleware is outermost.

        Args:
            function: An async function that takes the delivery and `proceed`. Awaiting `proceed()` runs the
                handler.

        Raises:
            TypeError: The function does not take these two arguments.

        Example::

            @worker.middleware
            async def timed(delivery, proceed):
                start = time.monotonic()
                await proceed()
                print(delivery.queue, time.monotonic() - start)
        """
        try:
            signature_of(function).bind(None, None)
        except TypeError as error:
            raise TypeError(f"a middleware takes the delivery and `proceed`, which it awaits: {error}") from None
        self._middlewares.append(function)
        return function

    def capacity[C: Callable[[str, int], Any]](self, function: C) -> C:
        """Register a function that says how many jobs of a queue this worker may run now. It is called once a second.

        A lower number interrupts no job. The worker takes no job before the function has returned. If the function
        raises or hangs, the last number stays.

        Args:
            function: Takes the name of a queue, and the number of its jobs or bulk calls that run in this worker. It
                returns a number, which is rounded down and limited by the queue's `concurrency`. False means 0. True
                and None mean that `concurrency`. It may be async.

        Raises:
            TypeError: The function does not take these two arguments.
            ValueError: The worker already has such a function.

        Example::

            @worker.capacity
            def capacity(queue: str, running: int) -> bool:
                return not os.path.exists("/run/maintenance")
        """
        try:
            signature_of(function).bind(None, None)
        except TypeError as error:
            raise TypeError(f"a capacity function takes the queue's name and `running`: {error}") from None
        if self._capacity_function is not None:
            raise ValueError("a worker has only one capacity function: combine both in one")
        self._capacity_function = function
        return function

    def on_start[H: Callable[[], Any]](self, function: H) -> H:
        """Register a hook that is called before the first message is leased. If the hook raises, `run` fails.

        Args:
            function: A function without parameters, async or not.

        Example::

            @worker.on_start
            async def define_queues() -> None:
                mails = worker.client.queue("mails")
                await mails.define(if_missing=True)
                await mails.change(retention_seconds=86_400)
        """
        _check_hook("on_start", function)
        self._on_start.append(function)
        return function

    def on_stop[H: Callable[[], Any]](self, function: H) -> H:
        """Register a hook that is called after the last message, even if an `on_start` hook or another `on_stop`
        hook raised.

        Args:
            function: A function without parameters, async or not.
        """
        _check_hook("on_stop", function)
        self._on_stop.insert(len(self._on_stop) - len(self._lifespans.runners), function)
        return function

    @overload
    def lifespan[R](self, function: Callable[[], AsyncIterator[R]]) -> Lifespan[R]: ...
    @overload
    def lifespan[R](self, function: Callable[[], Iterator[R]]) -> Lifespan[R]: ...
    @overload
    def lifespan[R](self, function: Callable[[], AbstractContextManager[R]]) -> Lifespan[R]: ...
    @overload
    def lifespan[R](self, function: Callable[[], AbstractAsyncContextManager[R]]) -> Lifespan[R]: ...
    @overload
    def lifespan(self, *, process: bool = False) -> LifespanDecorator: ...
    def lifespan(
        self, function: Callable[[], Any] | None = None, *, process: bool = False
    ) -> Lifespan[Any] | LifespanDecorator:
        """Register a resource that handlers share, such as an HTTP client or a database pool. Each child process opens
        its own. Handlers read the `value` of the returned `Lifespan`.

        Lifespans open together with the `on_start` hooks, in the order of registration. If one raises, `run` fails.
        They close in reverse order, after the `on_stop` hooks.

        Args:
            function: A function without parameters, async or not, that yields the resource once. It may have the
                decorator `contextmanager` or `asynccontextmanager`.
            process: With `@worker.lifespan(process=True)`, only the child processes open the resource, such as a large
                model. If the worker starts none, its main process opens the resource instead.

        Raises:
            TypeError: The function has parameters, or is async and does not yield.

        Example::

            @worker.lifespan
            async def http() -> AsyncIterator[aiohttp.ClientSession]:
                async with aiohttp.ClientSession() as session:
                    yield session

            @worker.task
            async def ping(url: str) -> None:
                await http.value.head(url)
        """
        if function is None:
            return cast("LifespanDecorator", partial(self.lifespan, process=process))
        _check_hook("lifespan", function)
        lifespan = Lifespan[Any](function, process=process)
        start, stop = self._lifespans.add(lifespan, self._stop_after_failure)
        self._on_start.append(start)
        self._on_stop.insert(len(self._on_stop) - len(self._lifespans.runners) + 1, stop)
        return lifespan

    def _stop_after_failure(self) -> None:
        if not self.is_stopping:  # a second `stop` would cancel the running jobs
            self.stop()

    @property
    def client(self) -> AsyncClient:
        """The worker's client, for async handlers.

        Raises RuntimeError while the worker is not running, and in synchronous handlers, since nothing would await its
        coroutines there.
        """
        return self._client.running

    @property
    def is_stopping(self) -> bool:
        """Whether the worker has begun to shut down. A long job can check this, also in a child process."""
        if self._run is None and (child := _child_state()) is not None:
            return child.is_stopping
        return self._run is not None and self._run.stopping.is_set()

    def stop(self) -> None:
        """Shut down gracefully: lease no more messages, and give running handlers `grace_seconds` to finish.

        A second call releases their messages at once.
        """
        if self._run is not None:
            self._run.stop()
        elif _child_state() is not None:
            _log.warning("worker.stop() has no effect in a job's process: send SIGTERM to the main process instead")

    async def run(
        self, *, signals: bool = True, until_empty: bool = False, queues: Sequence[str] = (), processes: bool = True
    ) -> None:
        """Process messages until `stop` is called, or until SIGTERM or SIGINT. May be called again afterwards.

        Args:
            signals: Stop on SIGTERM and SIGINT, unless the program has installed its own handler for them. If the
                program is still running 5 s after the worker has stopped, the signal terminates it.
            until_empty: Also stop when the queues are empty, with no delayed messages and none leased by other
                workers. For tests, and for finite workloads.
            queues: Serve only these queues, instead of all that have a handler.
            processes: If False, handlers run in threads instead of processes, so that a test's mocks apply.

        Raises:
            Refused: A node refused a request of the worker, for example with `Unauthorized`. With `until_empty`, also
                if the last jobs wait for a declared setting that only a person can give their queue.
            ValueError: The worker has no tasks or handlers, or none for one of the `queues`.
            OSError: The health port is in use.

        Example::

            asyncio.run(worker.run())
        """
        # A program that only enqueues needs none of these.
        from raftq.worker.calls import unawaited_coroutines
        from raftq.worker.declaring.left_out_tasks import log_left_out_tasks
        from raftq.worker.declaring.release import releases_by_queue
        from raftq.worker.declaring.skipped_wrappers import warn_of_skipped_wrappers
        from raftq.worker.processes.worker_import import refuse_in_child
        from raftq.worker.running.run_loop import WorkerRun
        from raftq.worker.threads import django_connections

        refuse_in_child()
        running_loop()  # raises a clear error under trio
        bindings = self._select_bindings(queues)
        self._check_middlewares(bindings)
        warn_of_skipped_wrappers(bindings)
        self._join_django_project()
        headers = worker_headers(self._name, self._app_version)
        replacement = self.max_jobs_per_process, self.max_process_memory_bytes
        limits = Limits(self.concurrency, self.total_concurrency, self.processes if processes else 0, *replacement)
        run = WorkerRun(
            bindings,
            self.counts,
            limits,
            self.grace_seconds,
            self.cleanup_seconds,
            self._schedules,
            self._capacity_function,
        )
        self._run = run
        if any(replacement) and processes and not run.has_processes:
            _log.warning("the limits on the jobs and memory of a process have no effect: no job runs in a process")
        on_start = self._lifespans.for_parent(self._on_start) if run.has_processes else self._on_start
        with self._signals(signals), unawaited_coroutines.detection_enabled(), django_connections.closed_after_worker():
            async with self._health(), self._client.opened() as (client, loop):
                releases = releases_by_queue(bindings, self._app_version)
                _identify(client, bindings, headers, releases)
                run.on_code_change = lambda: _identify(client, bindings, with_changed_code(headers), releases)
                if not isinstance(self.urls, AsyncClient):
                    urls = self.urls or environment.urls()
                    nodes = printable_urls(urls) if isinstance(urls, str) else ", ".join(map(printable_urls, urls))
                    _log.info("working on %s, at %s", ", ".join(binding.queue for binding in bindings), nodes)
                _log_tasks(bindings)
                log_left_out_tasks(bindings, self._bindings_of_neighbours(), serves_all=not queues)
                async with run.context(client, loop, self, self._middlewares, self._on_stop):
                    await run.serve(on_start, until_empty)

    @property
    def _has_tasks(self) -> bool:
        return any(binding.handlers[0].is_task for binding in self._bindings)

    def _cluster_urls(self) -> list[str | Sequence[str]]:
        """Return the URLs of each client of the worker. Raises ValueError."""
        return [self._client.access().get("urls") or ()]

    def _warn_of_atomic_requests(self) -> None:
        if self._has_outbox_callers and self.outbox is None:
            django_outbox.warn_of_atomic_requests()

    def _join_django_project(self) -> None:
        if self._client.project is not None:
            self._client.project.before_run(self)
        elif self.outbox is None:
            django_outbox.warn_if_not_set_up()

    def child_program(self, _keys: "Iterable[HandlerKey]") -> "ChildProgram":  # noqa: UP037 - for `inspect`
        """Return the handlers and hooks that a child process needs from this worker.

        `_keys` has the (queue, group keys) of the handlers that the child runs. Only subclasses use it.
        """
        from raftq.worker.processes.worker_import import ChildProgram

        handlers = {binding.key: binding.handlers for binding in self._bindings}
        for_child = self._lifespans.for_child
        return ChildProgram(handlers, for_child(self._on_start), for_child(self._on_stop))

    @asynccontextmanager
    async def _connected_bindings(self, _queues: Sequence[str]) -> AsyncIterator[list[QueueBinding]]:
        """Yield all bindings, each with its client, without running the worker. Raises ValueError.

        `_queues` has the queues that the user has named. Only subclasses use it.
        """
        bindings = self._select_bindings(())
        self._check_middlewares(bindings)
        async with self._client.opened() as (client, _):
            yield [binding._replace(client=client) for binding in bindings]

    def _check_middlewares(self, bindings: Sequence[QueueBinding]) -> None:
        from raftq.worker.bulk.handler import refuse_middlewares  # only a running worker needs it

        if self._middlewares:
            refuse_middlewares(handler for binding in bindings for handler in binding.handlers)

    def _run_lazy_imports(self, queues: Sequence[str]) -> None:
        """`raftq worker` calls this before its event loop starts, since a module may run one at its import."""
        for binding in self._bindings:
            if not queues or binding.queue in queues:
                binding.resolve()

    def _select_bindings(self, queues: Sequence[str]) -> list[QueueBinding]:
        if not self._bindings:
            raise ValueError(
                "the worker has no tasks and no handlers: put @worker.task above a function. If they "
                "are in other modules, run the worker from one that imports these"
            )
        check_list("queues", queues, '["emails"]')
        handled = dict.fromkeys(binding.queue for binding in self._bindings)
        if unknown := [queue for queue in queues if queue not in handled]:
            raise ValueError(f"no task or handler for {', '.join(unknown)}: the worker serves {', '.join(handled)}")
        selected = [binding for binding in self._bindings if not queues or binding.queue in queues]
        for binding in selected:
            binding.resolve()
        return selected

    @asynccontextmanager
    async def _health(self) -> AsyncIterator[None]:
        if self.health_port is None:
            yield
            return
        async with metrics.serve_metrics(
            self.health_host, self.health_port, self.counts.as_text, self._health_problem
        ) as port:
            _log.info("health and metrics at http://%s:%d", self.health_host, port)
            yield

    def _health_problem(self) -> str | None:
        if self.is_stopping:
            return "stopping"
        processes = self.counts.processes
        return "cannot start a process for handlers" if processes is not None and processes.is_broken else None

    def _signals(self, signals: bool) -> AbstractContextManager[None]:
        """Return a context in which SIGTERM and SIGINT stop the worker.

        Python handles signals only in the main thread.
        """
        from raftq.worker.os_signals import stopped_by_signals  # only a running worker needs it

        if signals and threading.current_thread() is threading.main_thread():
            return stopped_by_signals(self.stop)
        if signals:
            _log.warning("this worker does not run in the main thread, so signals cannot stop it: call its stop()")
        return nullcontext()


def _check_hook(decorator: str, function: Callable[[], Any]) -> None:
    """Raises TypeError if a hook function requires arguments."""
    try:
        signature_of(function).bind()
    except TypeError as error:
        raise TypeError(f"@worker.{decorator} decorates a function without parameters: {error}") from None


def _warn_of_a_name_as_url(urls: object) -> None:
    """Celery's first argument is a name. Here it would be a host, and fail only at the first request."""
    is_bare_name = isinstance(urls, str) and (urls.isidentifier() or urls in sys.modules)
    if is_bare_name and urls != "localhost":
        _log.warning(
            "Worker(%r) connects to the host %s, since its first argument is a URL and no name. To use RAFTQ_URL, "
            "write Worker(). If you mean that host, write http:// or https:// before it",
            urls,
            urls,
        )


def _child_state() -> SharedState | None:
    """Return None unless this is the process of a job."""
    from raftq.worker.processes import worker_import  # a program that only enqueues does not need it

    return worker_import.child_state
