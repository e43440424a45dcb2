"""`Worker`: calls functions with the messages of queues.

worker = Worker("http://127.0.0.1:7701")

@worker.handler("emails", retries=5, dead_letter_queue="emails.dead")
async def send(delivery: Delivery) -> None: ...

asyncio.run(worker.run())
"""

from __future__ import annotations

import inspect
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext
from typing import Any, ParamSpec, TypeVar, cast

from raftq.client import environment
from raftq.client.client import AsyncClient
from raftq.client.codec import Codec, PayloadCodec
from raftq.client.log import Log
from raftq.client.request_retries import Patience
from raftq.client.validation import check_attempts, check_count, check_list, check_seconds, queue_name
from raftq.client.worker import metrics, unawaited_coroutines
from raftq.client.worker.handler import Handler, Middleware, Retries
from raftq.client.worker.handler_function import HandlerFunction
from raftq.client.worker.metrics import DeliveryCounts
from raftq.client.worker.parameters import result_converter
from raftq.client.worker.processes.messages import HandlerKey
from raftq.client.worker.processes.worker_import import ChildProgram, WorkerLocation, refuse_in_child
from raftq.client.worker.run_loop import Limits, QueueBinding, WorkerRun
from raftq.client.worker.signals import stopped_by_signals
from raftq.client.worker.thread_pool import name_of
from raftq.client.worker.worker_client import WorkerClient

P = ParamSpec("P")
R = TypeVar("R")
M = TypeVar("M", bound=Middleware)
H = TypeVar("H", bound=Callable[[], Any])

_log = Log("raftq.worker")


class Worker:
    """Calls handlers with messages until it is stopped.

    urls: as for AsyncClient. None: RAFTQ_URL at the time of `run`, else http://127.0.0.1:7701. RAFTQ_TOKEN, RAFTQ_CA
    and RAFTQ_NAMESPACE are used in both cases. It may also be an AsyncClient, which the worker does not close.
    concurrency: messages that each handler works on at once, if the handler does not set it.
    total_concurrency: messages that all handlers together work on at once, except those in processes; None: no limit.
    Handlers take turns, and the other messages stay in their queues.
    processes: run handlers that are not async in this number of processes, which use all cores. Each works on one
    message at a time. None: only handlers with `process=True`, in a process for each core that it may use.
    grace_seconds: how long running handlers may finish after the first SIGTERM or SIGINT. Then their messages are
    released. The default fits into the 30 seconds of Kubernetes.
    health_port: port for /healthz and /metrics; None: no server.
    health_host: address for /healthz and /metrics.
    patience: how long requests may take, also those of `enqueue` of a handler. A web server needs less than the default
    of 30 seconds: `Patience(timeout_seconds=2)`.
    codec: as for AsyncClient.
    retries, timeout_seconds, dead_letter_queue: for handlers that set none, as for `handler`.
    """

    #: A subclass may decide for each message how it is tried.
    _handler_type: type[Handler] = Handler

    def __init__(
        self,
        urls: str | Sequence[str] | AsyncClient | None = None,
        *,
        concurrency: int = 5,
        total_concurrency: int | None = None,
        processes: int | None = None,
        grace_seconds: float = 20.0,
        health_port: int | None = None,
        health_host: str = "127.0.0.1",
        patience: Patience | None = None,
        codec: Codec | None = None,
        retries: int | None = None,
        timeout_seconds: float | None = None,
        dead_letter_queue: str | None = None,
    ) -> None:
        check_count("concurrency", concurrency, 1)
        check_count("total_concurrency", total_concurrency, 1)
        check_count("processes", processes, 1)
        check_seconds(grace_seconds=grace_seconds)
        check_attempts(retries, timeout_seconds)
        if patience is not None and isinstance(urls, AsyncClient):
            raise ValueError("the worker uses the patience of your AsyncClient: set it there")
        if codec is not None and isinstance(urls, AsyncClient):
            raise ValueError("the worker uses the codec of your AsyncClient: set it there")
        PayloadCodec(codec)  # it raises TypeError
        self.concurrency, self.total_concurrency, self.processes = concurrency, total_concurrency, processes
        self.grace_seconds = grace_seconds
        self.health_port, self.health_host = health_port, health_host
        self._retries, self._timeout_seconds = retries, timeout_seconds
        self._dead_letter_queue = queue_name(dead_letter_queue) if dead_letter_queue else None
        self.counts = DeliveryCounts()
        self.tallies = self.counts  # its former name
        self.urls = urls
        self.place: WorkerLocation | None = None
        self._client = WorkerClient(lambda: self.urls, patience, codec)
        self._on_start: list[Callable[[], Any]] = []
        self._on_stop: list[Callable[[], Any]] = []
        self._bindings: list[QueueBinding] = []
        self._middlewares: list[Middleware] = []
        self._run: WorkerRun | None = None

    def handler(
        self,
        queue: str,
        *,
        concurrency: int | None = None,
        retries: int | None = None,
        backoff_seconds: float | None = None,
        dead_letter_queue: str | None = None,
        timeout_seconds: float | None = None,
        prefetch: int | None = None,
        lease_seconds: float = 30.0,
        groups: Sequence[str] | None = None,
        process: bool | None = None,
        result_seconds: float | None = None,
        kind: str | None = None,
    ) -> Callable[[Callable[P, R]], HandlerFunction[P, R]]:
        """Call the decorated function with each message of the queue. A function that is not async runs in a thread.

        The function takes the Delivery, or the body as the type of its parameter, or both. When it returns, the message
        is acked. Raises TypeError and ValueError for a function or an option that cannot work.

        The decorator returns the same function, with a method `enqueue` for messages to it: see `HandlerFunction`.

        concurrency: messages that the function works on at once; None: that of the worker, as for `retries`,
        `timeout_seconds` and `dead_letter_queue`.
        retries: attempts after the first one; None: the queue's `max_failures` decides.
        backoff_seconds: delay of the first retry, which doubles for each further one; None: the queue's `backoff`.
        dead_letter_queue: queue for messages that fail permanently. If the handler's queue has no dead-letter queue,
        the worker sets this one. If it has another one, the worker keeps that and logs a warning. None: that of the
        queue.
        timeout_seconds: longer work is cancelled and has failed. In a process, it gets a TimeoutError. Work that goes
        on, such as that of a thread, is abandoned.
        prefetch, lease_seconds, groups: as for `Queue.consume`.
        process: whether the function runs in one of the worker's processes; None: if the worker has `processes`, and
        the function is not async.
        result_seconds: keep what the function returns, a JSON value of up to 64 KiB, for this time: see `result` of
        `HandlerFunction`. If the queue keeps results for another time, that stays. None: only batches and following
        messages get the result.
        kind: of its messages, if the queue has several handlers; None: the name of the type that it takes.
        """
        if callable(queue):
            raise TypeError(f'name the queue: write @worker.handler("emails") above {name_of(queue)}')
        name = queue_name(queue)
        if dead_letter_queue == queue:
            raise ValueError(f"{queue} cannot be its own dead-letter queue")
        dead = queue_name(dead_letter_queue) if dead_letter_queue else self._dead_letter_queue
        dead = None if dead == name else dead
        retries = self._retries if retries is None else retries
        timeout_seconds = self._timeout_seconds if timeout_seconds is None else timeout_seconds
        check_seconds(backoff_seconds=backoff_seconds, lease_seconds=lease_seconds, result_seconds=result_seconds)
        if not lease_seconds:
            raise ValueError("lease_seconds must be more than 0")
        check_list("groups", groups, '["ada"]')
        check_attempts(retries, timeout_seconds)
        check_count("concurrency", concurrency, 1)
        check_count("prefetch", prefetch, 0)
        options = {"prefetch": prefetch, "lease_seconds": lease_seconds, "groups": groups}

        def register(function: Callable[P, R]) -> HandlerFunction[P, R]:
            names = sys._getframe(1).f_locals
            attempts = Retries(retries, backoff_seconds)
            handler = self._handler_type(
                function, attempts, timeout_seconds, None if dead == name else dead, names, kind
            )
            handler.result_seconds, handler.process = result_seconds, process
            if process and handler.is_async:
                raise TypeError(f"{handler.name} is async, so it cannot run in a process: write `def`")
            served = self._add_binding(QueueBinding(name, [handler], concurrency, options))
            read = None if result_seconds is None else result_converter(function, names)
            sent = lambda: handler.kind if handler.has_own_kind or len(served.handlers) > 1 else None  # noqa: E731
            self._client.add_methods(function, name, read, handler.parameters.body, self._middlewares, sent)
            return cast("HandlerFunction[P, R]", function)

        return register

    def _add_binding(self, new: QueueBinding) -> QueueBinding:
        """Add a handler, next to those for other kinds of messages of its queue. Raises ValueError if its messages
        already have one. In a notebook, the same cell may run again."""
        [handler], groups = new.handlers, new.options["groups"]
        for index, binding in enumerate(self._bindings):
            others = binding.options["groups"]
            if binding.queue != new.queue or (groups and others and set(groups).isdisjoint(others)):
                continue
            remaining = [other for other in binding.handlers if groups != others or not handler.replaces(other)]
            if not remaining:
                # A running worker reads this list, so it calls the new function. New options apply from its next run.
                binding.handlers[:] = [handler]
                self._bindings[index] = new._replace(handlers=binding.handlers)
                return self._bindings[index]
            kinds, names = {other.kind for other in remaining}, ", ".join(other.name for other in remaining)
            if groups != others or None in {*kinds, handler.kind} or handler.kind in kinds:
                raise ValueError(
                    f"{new.queue} already has the handler {names}, which would share the messages. Give {handler.name} "
                    "another queue, or a dataclass or a `kind` of its own, or subscribe both queues to a topic"
                )
            if new[2:] != binding[2:]:
                raise ValueError(
                    f"{names} and {handler.name} share the messages of {new.queue}: give them the same concurrency, "
                    "prefetch and lease_seconds"
                )
            binding.handlers[:] = [*remaining, handler]
            return binding
        self._bindings.append(new)
        return new

    def middleware(self, function: M) -> M:
        """Call `async def wrap(delivery, proceed): await proceed()` around every handler. The first one is
        outermost."""
        try:
            inspect.signature(function).bind(None, None)
        except TypeError as error:
            raise TypeError(f"a middleware takes the delivery and `proceed`, which it awaits: {error}") from None
        self._middlewares.append(function)
        return function

    def on_start(self, function: H) -> H:
        """Call the function, async or not, before the first message is leased. If it raises, `run` ends."""
        _check_hook("on_start", function)
        self._on_start.append(function)
        return function

    def on_stop(self, function: H) -> H:
        """Call the function, async or not, after the last message, even if `on_start` or another one raised."""
        _check_hook("on_stop", function)
        self._on_stop.append(function)
        return function

    @property
    def client(self) -> AsyncClient:
        """The worker's client, for async handlers. Raises RuntimeError while the worker does not run, and in handlers
        that are not async, since nothing would await its coroutines there."""
        return self._client.running

    @property
    def is_stopping(self) -> bool:
        return self._run is not None and self._run.stopping.is_set()

    def stop(self) -> None:
        """Lease no more messages, and let running handlers finish within `grace_seconds`. A second call releases their
        messages at once."""
        if self._run is not None:
            self._run.stop()

    async def run(
        self, *, signals: bool = True, until_empty: bool = False, queues: Sequence[str] = (), processes: bool = True
    ) -> None:
        """Work until `stop`, or until SIGTERM or SIGINT. It may be called again afterwards. Raises the errors of
        refused requests, such as Unauthorized, and OSError if the health port is in use.

        signals: stop at SIGTERM and SIGINT, unless the program has set its own handler for them. If the program still
        runs 5 s later, the signal ends it.
        until_empty: also end when the queues are empty, without delayed messages and leases of others. For tests, and
        for work that has an end.
        queues: serve only these, instead of all that have a handler. Raises ValueError for one without a handler.
        processes: False: handlers run in threads instead of processes, so the mocks of a test apply.
        """
        refuse_in_child()
        bindings = self._select_bindings(queues)
        limits = Limits(self.concurrency, self.total_concurrency, self.processes if processes else 0)
        self._run = run = WorkerRun(bindings, self.counts, limits, self.grace_seconds)
        with self._signals(signals), unawaited_coroutines.detection_enabled():
            async with self._health(), self._client.opened() as (client, loop):
                if not isinstance(self.urls, AsyncClient):
                    urls = self.urls or environment.urls()
                    nodes = urls if isinstance(urls, str) else ", ".join(urls)
                    _log.info("working on %s, at %s", ", ".join(binding.queue for binding in bindings), nodes)
                async with run.context(client, loop, self, self._middlewares, self._on_stop):
                    await run.serve(self._on_start, until_empty)

    def child_program(self, _keys: Iterable[HandlerKey]) -> ChildProgram:
        """Return what the processes of handlers use of this worker. They run the handlers with these keys."""
        return ChildProgram(
            {binding.key: binding.handlers for binding in self._bindings}, self._on_start, self._on_stop
        )

    def _select_bindings(self, queues: Sequence[str]) -> list[QueueBinding]:
        if not self._bindings:
            raise ValueError(
                'the worker has no handlers: put @worker.handler("queue") above a function. If they are in other '
                "modules, run the worker from one that imports these"
            )
        check_list("queues", queues, '["emails"]')
        handled = dict.fromkeys(binding.queue for binding in self._bindings)
        if unknown := [queue for queue in queues if queue not in handled]:
            raise ValueError(f"no handler for {', '.join(unknown)}: there are handlers for {', '.join(handled)}")
        return [binding for binding in self._bindings if not queues or binding.queue in queues]

    @asynccontextmanager
    async def _health(self) -> AsyncIterator[None]:
        if self.health_port is None:
            yield
            return
        async with metrics.serve_metrics(
            self.health_host, self.health_port, self.counts, lambda: self.is_stopping
        ) as port:
            _log.info("health and metrics at http://%s:%d", self.health_host, port)
            yield

    def _signals(self, signals: bool) -> AbstractContextManager[None]:
        """Stop at SIGTERM and SIGINT. Python handles signals only in the main thread."""
        if signals and threading.current_thread() is threading.main_thread():
            return stopped_by_signals(self.stop)
        if signals:
            _log.warning("this worker does not run in the main thread, so signals cannot stop it: call its stop()")
        return nullcontext()


def _check_hook(decorator: str, function: Callable[[], Any]) -> None:
    """Raises TypeError for a function that needs arguments."""
    try:
        inspect.signature(function).bind()
    except TypeError as error:
        raise TypeError(f"@worker.{decorator} decorates a function without parameters: {error}") from None
