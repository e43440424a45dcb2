"""The main program of a worker's child process, which runs handlers one message at a time.

The child imports the user's program again, so it has its own copy of everything: handlers, hooks and connections. It
exits when its worker does.
"""

import faulthandler
import fcntl
import functools
import inspect
import logging
import os
import resource
import signal
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Callable, Collection, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import copy_context
from multiprocessing import parent_process
from multiprocessing.connection import Connection, wait
from pathlib import Path
from queue import Empty, SimpleQueue
from types import FrameType, TracebackType
from typing import IO, Any, cast

import msgspec

from raftq.client.blocking.sync_base import LoopThread
from raftq.client.consuming.lease import WorkSpec
from raftq.client.encoding import tracing
from raftq.client.encoding.codec import for_another_process
from raftq.client.log import Log
from raftq.client.sync import SyncDelivery
from raftq.common.terminals import flush_each_line
from raftq.worker import failed_frames, os_signals
from raftq.worker.arguments.kind_routing import HandlerList, select_handler
from raftq.worker.calls import hanging_jobs, per_job_context, unawaited_coroutines
from raftq.worker.calls.call_scope import call_scope
from raftq.worker.delivery import CompletedAwaitable, HandlerDelivery
from raftq.worker.job_state import attach_job, job_of
from raftq.worker.logs import log_capture
from raftq.worker.processes import leftover_programs, running_queries, worker_import
from raftq.worker.processes.messages import (
    DeliveryCall,
    DeliveryCopy,
    DeliveryResult,
    ForwardedLogRecord,
    HandlerKey,
    Job,
    JobResult,
    KeptLine,
)
from raftq.worker.processes.pickling import PickledResult, pickle_result
from raftq.worker.processes.pipe import Pipe, encode
from raftq.worker.processes.remote_errors import RemoteError
from raftq.worker.processes.shared_state import SharedState
from raftq.worker.processes.worker_import import ChildBulkHandler, ChildHandler, WorkerLocation
from raftq.worker.threads.thread_pool import check_result, has_type, name_of, outcome_of

#: Signal that interrupts a job at its timeout. The OS sends the same signal when a CPU time limit is exceeded.
TIMEOUT_SIGNAL = signal.SIGXCPU
#: Signal that ends the process of a cancelled job. Unlike SIGTERM, programs and their libraries leave it alone.
CANCEL_SIGNAL = signal.SIGURG
#: Delay before the timeout signal is sent again, if it arrived while the job was using the pipe to the worker.
SIGNAL_RETRY_SECONDS = 0.1
#: The delay if the job has not noticed the signal. psycopg's C code notices one only after 0.1 s without another, so a
#: shorter delay could hide the timeout for good.
UNNOTICED_SIGNAL_SECONDS = 0.25
STACK_POLL_SECONDS = 1.0
#: Stop signals that reach all processes of a terminal or service. The child ignores them, so that the worker can let
#: running jobs finish.
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def run(
    connection: Connection,
    state: SharedState,
    location: WorkerLocation,
    keys: Collection[HandlerKey],
    log_level: int,
    measures_memory: bool,
) -> None:
    """Import the program, then run jobs until the worker sends None.

    `keys` identify the handlers that this process runs.
    """
    worker = _WorkerPipe(connection, state)
    # Until the worker interrupts a job, this handler does nothing. SIG_IGN would be inherited by a job's programs.
    for number in STOP_SIGNALS:
        os_signals.handle(number, worker.interruption.raise_if_due)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    _detach_from_terminal()
    signal.signal(CANCEL_SIGNAL, functools.partial(_die_if_cancelled, state))
    flush_each_line()
    threading.Thread(target=_watch_worker, args=(state,), daemon=True).start()
    if sys.stderr is not None and not faulthandler.is_enabled():
        faulthandler.enable()
    worker_import.child_state = state
    program = None
    try:
        program = location.program(keys)
        # forward log records to the worker, unless the program has configured its own logging
        if not logging.root.handlers:
            logging.basicConfig(level=log_level, handlers=[_LogForwarder(worker)])
        for hook in _blocking(program.on_start):
            hook()
    except BaseException as error:
        if program is not None:  # first, since the worker kills this process when it gets the error
            _call_stop_hooks(program.on_stop)
        worker.send(RemoteError.of(error))
        return

    def report(result: JobResult | None) -> None:
        if measures_memory:
            state.memory_bytes = _resident_bytes()
        worker.send(result)

    report(None)
    has_garbage = False
    with unawaited_coroutines.detection_enabled():
        while (job := _next_job(worker, state)) is not None:
            result, has_failed = _run_job(program.handlers[job.key], job, worker)
            report(result)
            del result  # an idle process holds no job's result

            if has_failed or has_garbage:
                has_garbage = not _collect_before_next_job(worker)
    _call_stop_hooks(program.on_stop)
    worker.send(None)


def _die_if_cancelled(state: SharedState, _number: int, frame: FrameType | None) -> None:
    """Cancel the job's query, which the server would finish even after the kill. No more of the job's code runs."""
    if state.is_cancelled:
        try:
            running_queries.cancel(frame)
        finally:
            os.killpg(0, signal.SIGKILL)


def _next_job(worker: _WorkerPipe, state: SharedState) -> Job | None:
    worker.wait_for_data()
    state.has_job = True  # before the job is read, since its size alone may crash this process
    fields = worker.receive()
    return None if fields is None else Job.unflatten(fields)


def _collect_before_next_job(worker: _WorkerPipe) -> bool:
    """Free the variables of failed jobs. Return False if the next job arrives before the budget allows that."""
    while not failed_frames.collector.collect_if_allowed():
        if worker.has_data_within(failed_frames.collector.seconds_until_allowed()):
            return False
    return True


def _resident_bytes() -> int:
    """Return the resident memory of this process. Where the OS has no /proc, return its peak so far."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * resource.getpagesize()
    except OSError:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def _detach_from_terminal() -> None:
    """Become the leader of a new process group, which the worker can kill as a whole.

    A background group of the worker's terminal would be stopped as soon as a program such as ffmpeg accessed that
    terminal. So the group gets its own session, and /dev/null as standard input.
    """
    os.setsid()
    empty = os.open(os.devnull, os.O_RDONLY)
    if sys.__stdin__ is not None:  # otherwise descriptor 0 was closed at startup, and may now belong to another file
        os.dup2(empty, 0)
    os.close(empty)


def _watch_worker(state: SharedState) -> None:
    """Kill this process, and all processes that its handlers have started, when the worker process dies.

    Until then, respond to its requests for the job's stack. A signal could interrupt a system call of a healthy job.
    """
    parent = parent_process()
    assert parent is not None
    # Have the kernel send SIGKILL to this process group when the pipe from the worker closes. Unlike the `wait` below,
    # this works even while a handler holds the GIL.
    if sys.platform == "linux":
        fcntl.fcntl(parent.sentinel, fcntl.F_SETOWN, -os.getpgrp())
        fcntl.fcntl(parent.sentinel, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(parent.sentinel, fcntl.F_SETFL, os.O_ASYNC)
    while not wait([parent.sentinel], STACK_POLL_SECONDS):
        if state.wants_stack:
            state.stack = hanging_jobs.thread_stack(threading.main_thread().ident)
            state.wants_stack = False
    os.killpg(0, signal.SIGKILL)


def _blocking(hooks: list[Callable[[], Any]]) -> list[Callable[[], Any]]:
    """Return the synchronous hooks. Async hooks run only in the worker's event loop."""
    return [hook for hook in hooks if not inspect.iscoroutinefunction(inspect.unwrap(hook))]


def _call_stop_hooks(hooks: list[Callable[[], Any]]) -> None:
    """Call all synchronous hooks, even if some of them raise."""
    for hook in _blocking(hooks):
        try:
            hook()
        except Exception:
            Log("raftq.worker").exception("%s failed", name_of(hook))


def _run_job(handlers: HandlerList[ChildHandler], job: Job, worker: _WorkerPipe) -> tuple[JobResult | None, bool]:
    """Return the report for the worker, and whether any message has failed."""
    if isinstance(job.delivery, list):
        deliveries = [RemoteDelivery(each, worker, position) for position, each in enumerate(job.delivery)]
    else:
        deliveries = [RemoteDelivery(job.delivery, worker)]

    handler, error = outcome_of(functools.partial(select_handler, job.key[0], handlers, deliveries[0]))
    if error is not None:  # this process may have imported other code than the worker
        return JobResult(failure=RemoteError.of(error)), True

    context = copy_context()
    value, error = outcome_of(functools.partial(context.run, _call_handler, handler, job, deliveries, worker))
    for delivery in deliveries:
        delivery.end()
    with suppress(OSError, ValueError):  # standard output may be closed, or have no reader
        print(end="", flush=True)  # flush after each job, so that the lines of several processes do not interleave
    if error is not None:
        return cast("ChildHandler", handler).failure_result(deliveries[0], error), True
    if value is None:
        return None, False

    has_failed_entry = isinstance(job.delivery, list) and any(entry.failure is not None for entry in value)
    return JobResult(context.run(pickle_result, value)), has_failed_entry


@contextmanager
def _job_timeout(work: WorkSpec, delivery: RemoteDelivery, worker: _WorkerPipe) -> Iterator[None]:
    """Enforce the job's timeout by raising TimeoutError in the main thread, wherever the job is.

    If that does not stop the job, the worker kills this process.
    """
    if work.timeout_seconds is None:
        yield
        return
    done = threading.Event()
    main = threading.get_ident()
    started_at = time.monotonic()
    #: Also true if the error was never raised, since each signal came while the job was logging.
    is_overdue = False
    #: The database connection in whose query the timeout has struck. If the job drops it, its locks must end.
    database: weakref.ref[Any] | None = None
    #: Gets an item for each signal that the job has noticed. Unlike an event, it is safe in a signal handler.
    noticed: SimpleQueue[None] = SimpleQueue()

    def interrupt(_number: int, frame: FrameType | None) -> None:
        nonlocal is_overdue, database
        noticed.put(None)
        if worker.interruption.is_requested:  # the cleanup has its own limit
            return

        is_overdue = True
        if not done.is_set() and not worker.lock.is_used:
            done.set()
            job_of(delivery).has_timed_out = True
            database = running_queries.cancel(frame)
            raise work.timeout_error()

    def watch(seconds: float) -> None:
        while not done.wait(seconds):
            signal.pthread_kill(main, TIMEOUT_SIGNAL)
            try:
                noticed.get(timeout=UNNOTICED_SIGNAL_SECONDS)
                seconds = SIGNAL_RETRY_SECONDS
            except Empty:
                seconds = 0.0

    # This signal handler is never uninstalled, since the signal may arrive just after the job is done.
    signal.signal(TIMEOUT_SIGNAL, interrupt)
    threading.Thread(target=watch, args=(work.timeout_seconds,), daemon=True).start()
    try:
        yield
        if is_overdue:
            _warn_of_caught_timeout(work)
    finally:
        has_timed_out = done.is_set()
        done.set()
        if database is not None and running_queries.is_stuck(database()):
            worker.state.has_broken_connection = True
        if has_timed_out:
            leftover_programs.warn(work.name, time.monotonic() - started_at)


@functools.cache  # once for each handler
def _warn_of_caught_timeout(work: WorkSpec) -> None:
    Log("raftq.worker").warning(
        "%s has caught the TimeoutError of its timeout_seconds=%g and returned, so its job counts as done. "
        "`except OSError` and `except Exception` catch that error too: put `except TimeoutError: raise` before them. "
        "`logging` swallows it as well, so a job that logs in a tight loop can outlast its timeout",
        work.name,
        work.timeout_seconds,
    )


def _call_handler(handler: ChildHandler, job: Job, deliveries: list[RemoteDelivery], worker: _WorkerPipe) -> Any:
    delivery = deliveries[0]
    for each in deliveries:
        job_of(each).find_traceback = handler.traceback
    log_capture.current_sink.set(_LineForwarder(delivery, worker) if handler.keeps_log else None)
    if handler.keeps_log:
        is_copied_by_worker = any(isinstance(each, _LogForwarder) for each in logging.root.handlers)
        log_capture.install(None if is_copied_by_worker else log_capture.tapped_handler(), as_filter=True)

    bulk_handler = cast("ChildBulkHandler", handler) if isinstance(job.delivery, list) else None
    subject = deliveries if bulk_handler else delivery
    with (
        per_job_context.error_scope(),
        call_scope(subject, per_job_context.app_context(), trace=tracing.continue_trace(job.trace)),
        _job_timeout(job.work, delivery, worker),
        worker.interruption,
    ):
        if bulk_handler:
            return bulk_handler.call_in_process(deliveries, functools.partial(_finish, handler))
        value = _finish(handler, handler.call(delivery))
        handler.check_return(delivery, value)
        return value if handler.wants_result(delivery) else None


def _finish(handler: ChildHandler, value: Any) -> Any:
    """Return the result of a handler that has returned `value`. Raises TypeError if its work was not done."""
    while isinstance(value, Future):
        value = value.result()
    if has_type(value, CompletedAwaitable):  # such as the result of an async handler's `cancel`
        value = value._await_result()  # noqa: SLF001 - its subclasses are public, so they hide this method
    if inspect.iscoroutine(value):
        raise TypeError(f"{handler.name} returned a coroutine: async functions do not run in a process")
    check_result(handler.name, value, handler.lazy_error)
    return value


class _Interruption:
    """Within this block, raises KeyboardInterrupt once when the worker has interrupted the job.

    That exception passes `except Exception` and a nested event loop, and psycopg cancels its query for it.
    """

    def __init__(self, state: SharedState) -> None:
        self._state = state
        self._is_awaited = False
        self._process = os.getpid()
        #: While the job uses the pipe, the exception waits.
        self.lock = _PipeLock(after_use=self.raise_if_due)

    @property
    def is_requested(self) -> bool:
        return self._state.is_interrupted

    def __enter__(self) -> None:
        self._is_awaited = True
        self.raise_if_due()

    def __exit__(self, *_: object) -> None:
        self._is_awaited = False

    def raise_if_due(self, *_: object) -> None:
        is_due = self._state.is_interrupted and self._is_awaited and not self.lock.is_used
        if is_due and os.getpid() == self._process:
            self._is_awaited = False
            raise KeyboardInterrupt("the worker stops, and its grace period is over")


class _PipeLock:
    """Lock for the pipe to the worker process, held for a request and its response.

    While the main thread holds or waits for this lock, the job's timeout signal raises no exception in it. The lock is
    reentrant, since a log record may be sent while another message is being pickled.

    after_use: is called in the main thread when it has released the lock.
    """

    def __init__(self, after_use: Callable[[], None]) -> None:
        self._after_use = after_use
        self._lock = threading.RLock()
        self._main = threading.main_thread()
        self._uses = 0

    @property
    def is_used(self) -> bool:
        """Whether the main thread holds the lock or is waiting for it."""
        return self._uses > 0

    def __enter__(self) -> None:
        if threading.current_thread() is self._main:
            self._uses += 1
        self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()
        if threading.current_thread() is self._main:
            self._uses -= 1
            self._after_use()


class _WorkerPipe:
    """The pipe to the worker process, shared by all threads and forks of this process."""

    def __init__(self, connection: Connection, state: SharedState) -> None:
        self._pipe = Pipe(connection)
        self.state = state
        self.interruption = _Interruption(state)
        self.lock = self.interruption.lock
        #: From the first fork on, each sender locks this file, so that large messages do not interleave.
        self._lock_file: IO[bytes] | None = None
        os.register_at_fork(before=self._create_lock_file)

    def _create_lock_file(self) -> None:
        if self._lock_file is None:
            with suppress(OSError):  # no folder is writable
                self._lock_file = tempfile.TemporaryFile()  # noqa: SIM115 - open until the process exits

    def send(self, message: Any) -> None:
        with self.lock:
            if (lock_file := self._lock_file) is None:
                self._pipe.send(message)
                return
            data = encode(message)  # before locking, since pickling may send a log record
            fcntl.lockf(lock_file, fcntl.LOCK_EX)
            try:
                self._pipe.write_all(data)
            finally:
                fcntl.lockf(lock_file, fcntl.LOCK_UN)

    def has_data_within(self, seconds: float) -> bool:
        return self._pipe.has_data or bool(wait([self._pipe.fd], seconds))

    def wait_for_data(self) -> None:
        if not self._pipe.has_data:
            self._pipe.read_some()  # blocks, since this end of the pipe is in blocking mode

    def receive(self) -> Any:
        return self._pipe.receive()


#: The parameters of a delivery's methods whose values a node stores.
_STORED_VALUES = ("result", "progress")


class RemoteDelivery(HandlerDelivery):
    """A proxy for the delivery in the worker process.

    It has no lease. Each method call is sent through the pipe, and blocks until the worker has run it.
    """

    def __init__(self, copied: DeliveryCopy, worker: _WorkerPipe, position: int = 0) -> None:
        attach_job(self)
        job = job_of(self)
        attributes, self._receipt, self._failed, job.breaker_was_open, job.was_signal_read = copied
        vars(self).update(attributes)
        self._position = position
        self._outer_error = None
        self._settling = False
        self.was_called = False
        #: The pipe to the worker. None once the handler has returned.
        self._worker: _WorkerPipe | None = worker

    @property
    def receipt(self) -> str:
        return self._receipt

    @property
    def settling(self) -> bool:
        return self._settling

    @property
    def lost(self) -> bool:
        """Always False: after a loss or a cancellation, the worker kills this process."""
        return False

    cancelled = is_lease_lost = lost

    def heartbeat(self) -> None:
        if (worker := self._worker) is not None:
            worker.state.heartbeat()

    @property
    def has_ended(self) -> bool:
        return self._worker is None

    def end(self) -> None:
        assert self._worker is not None
        with self._worker.lock:
            self._worker = None

    def call_method(self, method: Callable[..., Any], arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
        if method.__name__ == "transact":
            arguments = tuple(map(for_another_process, arguments))
            options = {
                name: for_another_process(value) if name == "operations" else value for name, value in options.items()
            }

        # The worker refuses a value without a pickle like one without JSON, and so repeats no finished work.
        if method.__name__ == "report":
            arguments = tuple(map(PickledResult, arguments))
        options = {name: PickledResult(value) if name in _STORED_VALUES else value for name, value in options.items()}

        worker = self._worker
        if worker is not None:
            with worker.lock:
                if self._worker is not None:
                    worker.send(DeliveryCall(method.__name__, arguments, options, self._position))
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
        """Ack the message, unless the block has settled it. After an exception, the worker nacks it instead."""
        if error is None and not self.settling:
            self.ack()


class _InlineLoop(LoopThread):
    """Runs the methods of a `RemoteDelivery` inline, in the calling thread. They never need an event loop."""

    def __init__(self) -> None: ...

    def run(self, coroutine: Any, _on_unclaimed: object = None) -> Any:
        if not isinstance(coroutine, Coroutine):
            return coroutine
        try:
            coroutine.send(None)
        except StopIteration as done:
            return done.value
        raise AssertionError("it has waited")


class _LogForwarder(logging.Handler):
    """A logging handler that forwards this process's log records to the worker process."""

    def __init__(self, worker: _WorkerPipe) -> None:
        super().__init__()
        self._worker = worker

    def emit(self, record: logging.LogRecord) -> None:
        try:
            text = record.getMessage()
            trace = record.exc_text
            if record.exc_info and not trace:
                trace = logging.Formatter().formatException(record.exc_info)
            changed = {"msg": text, "args": None, "exc_info": None, "exc_text": trace}
            attributes = {name: _plain(value) for name, value in (vars(record) | changed).items()}
            sink = log_capture.own_sink()
            with self._worker.lock:
                is_kept = isinstance(sink, _LineForwarder) and sink.is_running
                self._worker.send(ForwardedLogRecord(attributes, _handled_by(record.name), is_kept))
        except Exception:
            self.handleError(record)


class _LineForwarder:
    """The `Sink` of a job in this process. It sends each line at once, so that a kill loses none."""

    def __init__(self, delivery: RemoteDelivery, worker: _WorkerPipe) -> None:
        self.message_id = delivery.id
        #: The pipe's lock delays the job's TimeoutError, which the tap would otherwise catch.
        self.guard = worker.lock
        self._delivery = delivery
        self._worker = worker

    @property
    def is_running(self) -> bool:
        return not self._delivery.has_ended

    def add(self, line: str) -> None:
        if self.is_running:
            self._worker.send(KeptLine(log_capture.shortened(line)))


def _handled_by(name: str) -> str | None:
    found = None
    logger = logging.getLogger(name)
    while logger.parent is not None:
        found = logger.name if logger.handlers else found
        logger = logger.parent
    return found


def _plain(value: Any) -> Any:
    """Convert the value to builtin types, so that the worker process can unpickle it."""
    try:
        return msgspec.to_builtins(value, enc_hook=str)
    except Exception:
        return repr(value)
