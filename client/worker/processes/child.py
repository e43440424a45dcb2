"""`run`: the program of a process that runs handlers of a worker, one message at a time.

The process imports the program again, so it has its own copy of everything: handlers, hooks, connections. It ends with
its worker.
"""

from __future__ import annotations

import faulthandler
import fcntl
import functools
import inspect
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import copy_context
from multiprocessing import parent_process
from multiprocessing.connection import Connection, wait
from types import TracebackType
from typing import Any

import msgspec

from raftq.client import tracing
from raftq.client.leases import WorkSpec
from raftq.client.sync import SyncDelivery
from raftq.client.sync_base import LoopThread
from raftq.client.worker import log_fields, per_job_context, signals, unawaited_coroutines
from raftq.client.worker.delivery import HandlerDelivery
from raftq.client.worker.kind_routing import select_handler
from raftq.client.worker.processes.messages import (
    DeliveryCall,
    DeliveryResult,
    ForwardedLogRecord,
    HandlerKey,
    Job,
    JobResult,
    RemoteError,
    safe_pickle,
)
from raftq.client.worker.processes.worker_import import ChildHandler, WorkerLocation
from raftq.client.worker.thread_pool import outcome_of, refuse_lazy

#: Interrupts a job that takes too long. The system sends it for the same reason.
TIMEOUT_SIGNAL = signal.SIGXCPU
#: Time until the next signal, if the job was talking to the worker.
SIGNAL_RETRY_SECONDS = 0.1
#: Signals that reach all processes of a terminal or service, while the worker lets handlers finish.
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def run(connection: Connection, location: WorkerLocation, keys: Collection[HandlerKey], log_level: int) -> None:
    """keys: the handlers that it runs."""
    for number in STOP_SIGNALS:  # ignored, but not by programs that a handler starts
        signals.handle(number, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    _detach_from_terminal()
    threading.Thread(target=_exit_with_worker, daemon=True).start()
    if sys.stderr is not None and not faulthandler.is_enabled():
        faulthandler.enable()
    worker = _WorkerPipe(connection)
    try:
        program = location.program(keys)
        if not logging.root.handlers:  # else the program has set up its logging
            logging.basicConfig(level=log_level, handlers=[_LogForwarder(worker)])
        _call_hooks(program.on_start)
    except BaseException as error:
        worker.send(RemoteError.of(error))
        return
    worker.send(None)
    with unawaited_coroutines.detection_enabled():
        while (job := worker.receive()) is not None:
            worker.send(_run_job(program.handlers[job.key], job, worker))
    _call_hooks(program.on_stop)


def _detach_from_terminal() -> None:
    """Become the leader of a process group, which the worker can kill as a whole.

    A background group of the worker's terminal would be stopped as soon as a program such as ffmpeg touched that
    terminal. So the group gets its own session, and an empty standard input."""
    os.setsid()
    empty = os.open(os.devnull, os.O_RDONLY)
    if sys.__stdin__ is not None:  # else descriptor 0 was closed, and may now belong to something else
        os.dup2(empty, 0)
    os.close(empty)


def _exit_with_worker() -> None:
    """End this process and all that its handlers have started when the worker is killed."""
    parent = parent_process()
    assert parent is not None
    if sys.platform == "linux":  # the kernel does it, even while a handler does not let other threads run
        fcntl.fcntl(parent.sentinel, fcntl.F_SETOWN, -os.getpgrp())
        fcntl.fcntl(parent.sentinel, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(parent.sentinel, fcntl.F_SETFL, os.O_ASYNC)
    wait([parent.sentinel])
    os.killpg(0, signal.SIGKILL)


def _call_hooks(hooks: list[Callable[[], Any]]) -> None:
    """Call the hooks that are not async. Those that are belong to the event loop of the worker."""
    for hook in hooks:
        if not inspect.iscoroutinefunction(inspect.unwrap(hook)):
            hook()


def _run_job(handlers: Sequence[ChildHandler], job: Job, worker: _WorkerPipe) -> JobResult:
    delivery = RemoteDelivery(job.delivery, worker)
    value, error = outcome_of(functools.partial(copy_context().run, _call_handler, handlers, job, delivery, worker))
    delivery.end()
    with suppress(OSError, ValueError):  # nothing may read it
        print(end="", flush=True)  # lines of several processes must not mix
    return JobResult(safe_pickle(value)) if error is None else JobResult(failure=RemoteError.of(error))


@contextmanager
def _job_timeout(work: WorkSpec, worker: _WorkerPipe) -> Iterator[None]:
    """Raise TimeoutError where the job hangs when its time is over. If that does not end it, the worker kills this
    process."""
    if work.timeout_seconds is None:
        yield
        return
    done, main = threading.Event(), threading.get_ident()

    def interrupt(*_: object) -> None:
        if not done.is_set() and not worker.lock.is_used:
            done.set()
            raise work.timeout_error()

    def watch(seconds: float) -> None:
        while not done.wait(seconds):
            signal.pthread_kill(main, TIMEOUT_SIGNAL)
            seconds = SIGNAL_RETRY_SECONDS

    signal.signal(TIMEOUT_SIGNAL, interrupt)  # it stays: the signal may come when the job is done
    threading.Thread(target=watch, args=(work.timeout_seconds,), daemon=True).start()
    try:
        yield
    finally:
        done.set()


def _call_handler(handlers: Sequence[ChildHandler], job: Job, delivery: RemoteDelivery, worker: _WorkerPipe) -> Any:
    log_context, handler = log_fields.delivery_context(delivery), select_handler(job.key[0], handlers, delivery)
    with (
        log_context,
        tracing.continue_trace(job.trace),
        per_job_context.error_scope(),
        per_job_context.app_context(),
        unawaited_coroutines.raise_if_unawaited(),
        _job_timeout(job.work, worker),
    ):
        value = handler.call(delivery)
        while isinstance(value, Future):
            value = value.result()
        if inspect.iscoroutine(value):
            raise TypeError(f"{handler.name} returned a coroutine: async functions do not run in a process")
        refuse_lazy(handler.name, value)
        return value if handler.result_seconds is not None or delivery.needs_result else None


class _PipeLock:
    """A lock that is held during a question and its answer. Nothing interrupts the main thread while it uses the lock.
    A log record may be created while another message is pickled."""

    def __init__(self) -> None:
        self._lock, self._main, self._uses = threading.RLock(), threading.main_thread(), 0

    @property
    def is_used(self) -> bool:
        """The main thread holds the lock, or waits for it."""
        return self._uses > 0

    def __enter__(self) -> None:
        if threading.current_thread() is self._main:
            self._uses += 1
        self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()
        if threading.current_thread() is self._main:
            self._uses -= 1


class _WorkerPipe:
    """The pipe to the worker, for all threads of this process."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.lock = _PipeLock()

    def send(self, message: Any) -> None:
        with self.lock:
            self._connection.send(message)

    def receive(self) -> Any:
        return self._connection.recv()


class RemoteDelivery(HandlerDelivery):
    """The worker's delivery. Its methods run in the worker, and return when they are done."""

    def __init__(self, attributes: Mapping[str, Any], worker: _WorkerPipe) -> None:
        self.__dict__.update(attributes)
        self._lost, self._settling, self.was_called = None, False, False
        #: None when the handler has returned.
        self._worker: _WorkerPipe | None = worker

    def end(self) -> None:
        assert self._worker is not None
        with self._worker.lock:
            self._worker = None

    def call_method(self, method: Callable[..., Any], arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
        worker = self._worker
        if worker is not None:
            with worker.lock:
                if self._worker is not None:
                    worker.send(DeliveryCall(method.__name__, arguments, options))
                    response: DeliveryResult = worker.receive()
                    self._settling = response.settling
                    if response.failure is not None:
                        raise response.failure.error()
                    return response.value
        raise RuntimeError("the handler has returned: in a process, a delivery is settled before that")

    def for_threads(self) -> SyncDelivery:
        return SyncDelivery(self, _InlineLoop())

    async def __aenter__(self) -> RemoteDelivery:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Ack the message, unless the block has settled it. After an error, the worker nacks it."""
        if error is None and not self.settling:
            self.ack()


class _InlineLoop(LoopThread):
    """Runs the methods of a `RemoteDelivery`. They never wait for an event loop."""

    def __init__(self) -> None: ...

    def run(self, coroutine: Any) -> Any:
        if not isinstance(coroutine, Coroutine):
            return coroutine
        try:
            coroutine.send(None)
        except StopIteration as done:
            return done.value
        raise AssertionError("it has waited")


class _LogForwarder(logging.Handler):
    """Lets the worker log what this process logs."""

    def __init__(self, worker: _WorkerPipe) -> None:
        super().__init__()
        self._worker = worker

    def emit(self, record: logging.LogRecord) -> None:
        try:
            text, trace = record.getMessage(), record.exc_text
            if record.exc_info and not trace:
                trace = logging.Formatter().formatException(record.exc_info)
            changed = {"msg": text, "args": None, "exc_info": None, "exc_text": trace}
            attributes = {name: _plain(value) for name, value in (vars(record) | changed).items()}
            self._worker.send(ForwardedLogRecord(attributes, _handled_by(record.name)))
        except Exception:
            self.handleError(record)


def _handled_by(name: str) -> str | None:
    found, logger = None, logging.getLogger(name)
    while logger.parent is not None:
        found, logger = logger.name if logger.handlers else found, logger.parent
    return found


def _plain(value: Any) -> Any:
    """Return the value as types that every process can read."""
    try:
        return msgspec.to_builtins(value, enc_hook=str)
    except Exception:
        return repr(value)
