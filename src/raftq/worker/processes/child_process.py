"""`ChildProcess`: the worker's handle of one process that runs handlers, one message at a time.

A thread of the worker waits for the process, executes the handler's calls on its delivery, and passes on its log
records. Handing a job to a thread costs more than a short job itself. So the event loop sends the job and waits
briefly, and a thread takes over only if the process does anything other than complete the job without a result.
"""

import asyncio
import logging
import multiprocessing
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Any

from raftq.client.consuming.delivery import lease_of
from raftq.client.consuming.lease import WorkSpec
from raftq.client.encoding import tracing
from raftq.client.lease_guard.guard import shared_file
from raftq.client.log import Log
from raftq.worker.calls.shared_timer import SharedTimer
from raftq.worker.delivery import HandlerDelivery, method_named
from raftq.worker.job_state import job_of
from raftq.worker.logs.log_capture import current_sink, own_sink
from raftq.worker.processes import child, running_queries, shared_state
from raftq.worker.processes.cleanup import Cleanup
from raftq.worker.processes.messages import (
    DeliveryCall,
    DeliveryCopy,
    DeliveryResult,
    ForwardedLogRecord,
    HandlerKey,
    Job,
    JobCrashed,
    JobNotStarted,
    JobResult,
    KeptLine,
    NotStarted,
)
from raftq.worker.processes.pickling import safe_unpickle
from raftq.worker.processes.pipe import Pipe, encode
from raftq.worker.processes.remote_errors import RemoteError
from raftq.worker.processes.worker_import import NAME, WorkerLocation
from raftq.worker.threads.thread_pool import ThreadPool

#: Interval between checks that a child process is still alive. EOF on its pipe is not enough, since programs that it
#: started may hold the pipe open.
LIVENESS_CHECK_SECONDS = 1.0
#: How long the worker waits for a child process to exit, after its hooks have run or after it was killed.
CLOSE_SECONDS = 5.0
#: How long the process of a cancelled job may take to notice its signal. In a long call in C, it notices none.
NOTICE_SECONDS = 1.0
#: How long the worker waits for the stack of a job that seems to hang.
STACK_SECONDS = 10.0

_NO_RESULT = encode(None)

_log = Log("raftq.worker")


class ChildProcess:
    """Cancelling `start`, `run` or `close` kills the process. Call `close` in any case.

    keys: the handlers that the process runs.
    measures_memory: whether `memory_bytes` is needed.
    cleanup: decides whether a cancelled job is interrupted before the kill.
    """

    def __init__(
        self,
        threads: ThreadPool,
        location: WorkerLocation,
        keys: set[HandlerKey],
        measures_memory: bool,
        cleanup: Cleanup,
    ) -> None:
        spawn = multiprocessing.get_context("spawn")  # a fork would copy the worker's locks and connections
        connection, self._child_connection = spawn.Pipe()
        self._pipe = Pipe(connection)
        os.set_blocking(self._pipe.fd, False)
        self._threads = threads
        self._cleanup = cleanup
        self._watcher = _PipeWatcher(self._pipe)
        self._state_file = shared_file(shared_state.SIZE_BYTES)
        self._state = shared_state.SharedState(self._state_file.fileno())
        arguments = self._child_connection, self._state, location, keys, logging.root.level, measures_memory
        self._process = spawn.Process(target=child.run, args=arguments, name=NAME)
        self._is_ready = self._is_killed = False
        #: The task that waits, in a thread, for the process.
        self._waiting: asyncio.Task[Any] | None = None

    @property
    def is_usable(self) -> bool:
        """Whether the last call has left the process ready for a job. It may have died since: see `is_alive`."""
        return self._is_ready and not self._is_killed

    @property
    def is_alive(self) -> bool:
        return self._process.is_alive()

    @property
    def memory_bytes(self) -> int:
        """The resident memory after the start or the last job."""
        return self._state.memory_bytes

    @property
    def has_broken_connection(self) -> bool:
        return self._state.has_broken_connection

    def announce_stop(self) -> None:
        """Make `worker.is_stopping` true in the process."""
        self._state.is_stopping = True

    async def start(self) -> None:
        """Start the process. Raises the exception with which the program failed there, or NotStarted."""
        await self._in_thread(self._start)

    async def run(self, key: HandlerKey, delivery: HandlerDelivery | list[HandlerDelivery], work: WorkSpec) -> Any:
        """Run a handler and return its result.

        Raises the handler's exception, JobCrashed, or JobNotStarted if the process died before it got the job.
        """
        copied = list(map(_copy_of, delivery)) if isinstance(delivery, list) else _copy_of(delivery)
        unsent: bytes | memoryview = encode(Job(key, copied, tracing.outgoing_attributes(), work).flatten())
        self._state.has_job = False
        deliveries = delivery if isinstance(delivery, list) else [delivery]
        # A job with a timeout always gets a thread, which reports the job's end even while the event loop is blocked.
        if work.timeout_seconds is None and not (unsent := self._send_some(unsent)):
            try:
                if await self._watcher.completes_soon():
                    return None
            except asyncio.CancelledError:
                await self._end_job(self._start_thread(self._work, b"", deliveries), work, deliveries)
                raise

        first = deliveries[0]
        job = job_of(first)
        job.read_process_stack = self._read_stack
        job.read_heartbeat_age = self._state.heartbeat_age_seconds
        waiting = self._start_thread(self._work, unsent, deliveries)
        try:
            await asyncio.wait([waiting])
        except asyncio.CancelledError:
            await self._end_job(waiting, work, deliveries)
            raise
        finally:
            job.read_process_stack = None

        try:
            return waiting.result()
        except JobCrashed:
            if self._state.has_job:
                raise
        _log.warning("while it was idle, %s", self._exit_reason())
        raise JobNotStarted

    async def _read_stack(self) -> str:
        self._state.wants_stack = True
        until = monotonic() + STACK_SECONDS
        while monotonic() < until:
            await asyncio.sleep(child.STACK_POLL_SECONDS / 10)
            if not self._state.wants_stack:
                return self._state.stack
        return f"  unknown: process {self._process.pid} does not respond, as in a long call that holds the GIL\n"

    async def close(self) -> None:
        """Let an idle process run its `on_stop` hooks, however long they take, and wait for its exit."""
        if self._waiting is not None:
            await asyncio.wait([self._waiting])
        await self._in_thread(self._close)

    def kill(self) -> None:
        """Kill the process and the programs that it has started."""
        self._is_killed = True
        if self._process.pid is not None and self._process.is_alive():
            self._kill_group()
            self._process.kill()

    async def _in_thread(self, function: Callable[..., Any], *args: Any) -> Any:
        waiting = self._start_thread(function, *args)
        try:
            await asyncio.wait([waiting])
        except asyncio.CancelledError:
            self.kill()
            await asyncio.wait([waiting])
            raise
        return waiting.result()

    def _start_thread(self, function: Callable[..., Any], *args: Any) -> asyncio.Task[Any]:
        self._watcher.stop()
        waiting = self._waiting = asyncio.create_task(self._threads.call(function, *args))
        waiting.add_done_callback(self._on_thread_done)
        return waiting

    async def _end_job(self, waiting: asyncio.Task[Any], work: WorkSpec, deliveries: list[HandlerDelivery]) -> None:
        """Kill the process of a cancelled job, and wait until it has exited."""
        try:
            await self._cleanup.before_kill(work.name, deliveries, waiting, self._interrupt)
            is_given_up = any(lease_of(each).is_cancelled or job_of(each).has_timed_out for each in deliveries)
            if is_given_up and not waiting.done():
                await self._cancel_query(waiting)
        finally:
            self.kill()
            await asyncio.wait([waiting])

    async def _cancel_query(self, waiting: asyncio.Task[Any]) -> None:
        """Let the process cancel its running query, if it has one. It then kills itself."""
        assert self._process.pid is not None
        self._state.is_cancelled = True
        if self._process.is_alive():
            with suppress(ProcessLookupError):
                os.kill(self._process.pid, child.CANCEL_SIGNAL)
            await asyncio.wait([waiting], timeout=NOTICE_SECONDS + running_queries.CANCEL_SECONDS)

    def _interrupt(self) -> None:
        self._state.is_interrupted = True
        self._process.terminate()

    def _on_thread_done(self, waiting: asyncio.Task[Any]) -> None:
        self._waiting = None
        if not waiting.cancelled():
            waiting.exception()  # retrieve the exception, so that asyncio does not log it if nobody awaits the task

    def _start(self) -> None:
        """Start the process, and wait until it has imported the program and run its `on_start` hooks.

        Raises their exceptions, or NotStarted.
        """
        # Block the stop signals while the child starts. It inherits this signal mask, and unblocks them once it has
        # installed its signal handlers.
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, child.STOP_SIGNALS)
        try:
            self._process.start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
            self._child_connection.close()
            self._state_file.close()
        if self._is_killed:
            self.kill()
        try:
            found = self._receive()
        except JobCrashed as error:
            line = f"while it started, {error}"
            if (self._process.exitcode or 0) >= 0:  # the process exited by itself, and was not killed by a signal
                line += '. If it has printed no other reason, start the worker below `if __name__ == "__main__":`'
            raise NotStarted(line) from None
        if isinstance(found, RemoteError):
            raise found.error()
        self._is_ready = True

    def _send_some(self, job: bytes | memoryview) -> bytes | memoryview:
        """Send as much of an encoded job as the pipe takes at once, and return the rest."""
        try:
            return self._pipe.write_some(job)
        except OSError:  # `_work` gets the error again
            return job

    def _work(self, unsent: bytes | memoryview, deliveries: list[HandlerDelivery]) -> Any:
        """Send the rest of an encoded job to the process, and return the handler's result.

        Raises the handler's exception, or JobCrashed.
        """
        self._is_ready = False
        if unsent:
            self._send(unsent)
        while isinstance(message := self._receive(), DeliveryCall):
            self._send(encode(_call_delivery_method(message, deliveries[message.position])))
        self._is_ready = True
        for each in deliveries:
            each.finish()
        result: JobResult | None = message
        if result is None:
            return None
        if result.failure is not None:
            raise result.error()
        return safe_unpickle(result.value)

    def _send(self, data: bytes | memoryview) -> None:
        try:
            self._pipe.write_all(data)
        except OSError:
            raise self._crashed() from None

    def _receive(self) -> Any:
        """Return the next message from the child. Log records that arrive first are logged."""
        try:
            while True:
                if self._pipe.wait(LIVENESS_CHECK_SECONDS):
                    if not _log_if_record(message := self._pipe.receive()):
                        return message
                elif not self._process.is_alive() and not self._pipe.wait(0.0):
                    raise EOFError
        except EOFError, OSError:
            raise self._crashed() from None

    def _crashed(self) -> JobCrashed:
        self._kill_group()  # also kill any programs that the handler has started
        self._process.join(CLOSE_SECONDS)
        return JobCrashed(self._exit_reason())

    def _exit_reason(self) -> str:
        code = self._process.exitcode
        if code is None or code >= 0:
            return f"the process of the handler ended with exit code {code}"
        memory = ", perhaps because memory ran out" if code == -signal.SIGKILL else ""
        return f"the process of the handler was killed by {signal.Signals(-code).name}{memory}"

    def _kill_group(self) -> None:
        assert self._process.pid is not None
        with suppress(OSError):  # the process group does not exist yet, or no longer exists
            os.killpg(self._process.pid, signal.SIGKILL)

    def _close(self) -> None:
        if self._process.pid is None:
            self._state_file.close()
            return
        if self.is_usable and not self._process.is_alive():
            _log.warning("while it was idle, %s", self._crashed())
        elif self.is_usable:
            try:
                self._send(encode(None))
                self._receive()  # the process responds after its hooks
                self._wait_for_exit()
            except JobCrashed as error:
                _log.warning("before its shutdown hooks and lifespans had finished, %s", self._close_failure(error))
        self.kill()
        self._process.join(CLOSE_SECONDS)

    def _close_failure(self, error: JobCrashed) -> str:
        return "the worker killed the process of the handler" if self._is_killed else str(error)

    def _wait_for_exit(self) -> None:
        until = monotonic() + CLOSE_SECONDS
        with suppress(OSError, EOFError):
            while monotonic() < until and self._pipe.wait(max(until - monotonic(), 0.0)):
                _log_if_record(self._pipe.receive())
        self._process.join(max(until - monotonic(), 0.0))
        if self._process.is_alive():
            _log.warning(
                "a handler process is killed, since it has not exited %g s after its shutdown hooks: stop its threads "
                "in an on_stop hook or a lifespan",
                CLOSE_SECONDS,
            )


class _PipeWatcher:
    """Lets the event loop wait for the end of a job. Call `stop` before a thread uses the pipe.

    The reader outlives a job, since adding it for each job would be slow.
    """

    def __init__(self, pipe: Pipe) -> None:
        self._pipe = pipe
        self._loop = asyncio.get_running_loop()
        self._waiter: asyncio.Future[None] | None = None
        self._timer = SharedTimer()
        self._is_reading = False

    async def completes_soon(self) -> bool:
        """Return True if the job completes without a result, and False as soon as the process sends anything else or
        exits, or after at most SHORT_WAIT_SECONDS.
        """
        if not self._pipe.has_data:
            if not self._is_reading:
                self._is_reading = True
                self._loop.add_reader(self._pipe.fd, self._on_readable)
            self._waiter = self._timer.future()
            await self._waiter
        return self._pipe.skip(_NO_RESULT)

    def stop(self) -> None:
        if self._is_reading:
            self._is_reading = False
            self._loop.remove_reader(self._pipe.fd)

    def _on_readable(self) -> None:
        if self._waiter is None or self._waiter.done():
            self.stop()  # the process is idle, so leave the data for the next job
            return
        with suppress(EOFError, OSError):  # the thread that takes over gets the error again
            self._pipe.read_some()
        self._waiter.set_result(None)


def _copy_of(delivery: HandlerDelivery) -> DeliveryCopy:
    attributes = {name: value for name, value in vars(delivery).items() if name[0] != "_"}
    job = job_of(delivery)
    return attributes, lease_of(delivery).receipt, delivery.failed, job.breaker_was_open, job.was_signal_read


def _log_if_record(message: Any) -> bool:
    """If the message from the child is a log record, log it. Return whether it was one."""
    if isinstance(message, KeptLine):
        if (sink := own_sink()) is not None:
            sink.add(message.text)
        return True
    if not isinstance(message, ForwardedLogRecord):
        return False
    record = logging.makeLogRecord(message.record)
    logger = logging.getLogger(record.name)
    if (Log(record.name) if record.name.startswith("raftq.") else logger).isEnabledFor(record.levelno):
        handled = logging.getLogger(message.handled_by).parent if message.handled_by else None
        token = current_sink.set(current_sink.get() if message.is_kept else None)
        try:
            (handled or logger).handle(record)
        finally:
            current_sink.reset(token)
    return True


def _call_delivery_method(call: DeliveryCall, delivery: HandlerDelivery) -> DeliveryResult:
    """Execute a delivery method, such as `ack`, on behalf of a handler in a child process."""
    delivery.was_called = True
    try:
        value = delivery.call_method(method_named(call.method), call.arguments, call.options)
    except Exception as error:
        return DeliveryResult(None, RemoteError.of(error), delivery.settling)
    return DeliveryResult(value, None, delivery.settling)
