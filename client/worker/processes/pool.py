"""A pool of child processes that run handlers, so that jobs can use all cores, and a crash affects only its own
message.

Each process handles one message at a time. A thread of the worker waits for the process, executes the handler's calls
on its delivery, and passes on its log records. A process that exits or is killed is replaced before the worker leases
another message for it.

Handing a job to a thread costs more than a short job itself. So the event loop sends the job and waits briefly, and a
thread takes over only if the process does anything other than complete the job without a result.
"""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import os
import signal
from collections.abc import Callable, Mapping
from contextlib import suppress
from multiprocessing import resource_tracker
from time import monotonic
from typing import Any

from raftq.client.consuming.delivery import Delivery
from raftq.client.consuming.leases import WorkSpec
from raftq.client.encoding import tracing
from raftq.client.log import Log
from raftq.client.worker.delivery import HandlerDelivery
from raftq.client.worker.processes import child
from raftq.client.worker.processes.messages import (
    DeliveryCall,
    DeliveryResult,
    ForwardedLogRecord,
    HandlerKey,
    Job,
    JobCrashed,
    JobResult,
    NotStarted,
    RemoteError,
    safe_unpickle,
)
from raftq.client.worker.processes.pipe import Pipe, encode
from raftq.client.worker.processes.worker_import import NAME, ProgramWorker, WorkerLocation
from raftq.client.worker.shared_timer import SharedTimer
from raftq.client.worker.thread_pool import ThreadPool

#: Interval between checks that a child process is still alive. EOF on its pipe is not enough, since programs that it
#: started may hold the pipe open.
LIVENESS_CHECK_SECONDS = 1.0
#: How long the worker waits for a child process to exit.
CLOSE_SECONDS = 5.0
#: Delay before another attempt to start a replacement process.
PAUSE_SECONDS = 1.0

_NO_RESULT = encode(None)

_log = Log("raftq.worker")


class ProcessPool:
    """The child processes of one worker.

    worker: the worker, which must be a global variable of the program.
    keys: the handlers that run in processes.
    stopping: set when the worker leases no more messages.
    """

    def __init__(
        self,
        threads: ThreadPool,
        worker: ProgramWorker,
        keys: Mapping[Any, HandlerKey],
        count: int,
        stopping: asyncio.Event,
    ) -> None:
        self._threads, self._location, self._keys = threads, WorkerLocation.of(worker), keys
        self._count, self._stopping = count, stopping
        self._free: list[_Process] = []
        self._all: set[_Process] = set()
        #: The tasks that are currently waiting, in a thread, for a child process.
        self._uses: set[asyncio.Task[Any]] = set()

    def has(self, handler: Any) -> bool:
        return handler in self._keys

    @property
    def has_free(self) -> bool:
        return bool(self._free)

    async def start(self) -> None:
        """Start all processes. Raises the exception with which the program failed in a child, or NotStarted."""
        await asyncio.gather(*[self._start_one() for _ in range(self._count)])

    async def refill(self) -> None:
        """Start new processes to replace those that have exited."""
        while len(self._all) < self._count and not self._stopping.is_set():
            try:
                await self._start_one()
            except Exception as error:
                _log.warning("cannot start a process for handlers, retrying: %s", error)
                await asyncio.sleep(PAUSE_SECONDS)

    async def call(self, handler: Any, delivery: HandlerDelivery | list[HandlerDelivery], work: WorkSpec) -> Any:
        """Run the handler in a free process and return its result.

        Raises the handler's exception, or JobCrashed. Cancelling this call kills the process.
        """
        attributes = list(map(_attributes, delivery)) if isinstance(delivery, list) else _attributes(delivery)
        unsent: bytes | memoryview = encode(
            Job(self._keys[handler], attributes, tracing.outgoing_attributes(), work).flatten()
        )
        process = self._free.pop()
        if not process.is_alive:  # the process was killed while it was idle
            process.watcher.stop()
            self._all.discard(process)
            await self._start_one()
            process = self._free.pop()
        # A job with a timeout always gets a thread, which reports the job's end even while the event loop is blocked.
        if work.timeout_seconds is None and not (unsent := process.send_some(unsent)):
            try:
                is_done = await process.watcher.completes_soon()
            except asyncio.CancelledError:
                process.kill()
                with suppress(Exception):  # wait until the process has exited
                    await self._use(process, process.work, b"", delivery)
                raise
            if is_done:
                self._free.append(process)
                return None
        return await self._use(process, process.work, unsent, delivery)

    async def _start_one(self) -> None:
        process = _Process(self._location, set(self._keys.values()))
        self._all.add(process)
        await self._use(process, process.start)

    async def _use(self, process: _Process, function: Callable[..., Any], *args: Any) -> Any:
        """Call a blocking method of the process in a thread.

        Afterwards the process returns to the pool, if it is still usable.
        """
        process.watcher.stop()
        using = asyncio.create_task(self._threads.call(function, *args))
        self._uses.add(using)
        using.add_done_callback(self._on_call_done)
        try:
            await asyncio.wait([using])
            return using.result()
        except asyncio.CancelledError:
            process.kill()
            await asyncio.wait([using])
            raise
        finally:
            if process.is_free:
                self._free.append(process)
            else:
                process.kill()
                self._all.discard(process)

    def _on_call_done(self, using: asyncio.Task[Any]) -> None:
        self._uses.discard(using)
        if not using.cancelled():
            using.exception()  # retrieve the exception, so that asyncio does not log it if nobody awaits the task

    async def close(self) -> None:
        """Stop all processes. Busy processes are killed."""
        for process in self._all.difference(self._free):
            process.kill()
        if self._uses:
            await asyncio.wait(self._uses)
        for process in self._free:
            process.watcher.stop()
        await asyncio.gather(*[self._threads.call(process.close) for process in self._free])


class _PipeWatcher:
    """Lets the event loop wait for the end of a job. Call `stop` before a thread uses the pipe.

    The reader outlives a job, since adding it for each job would be slow.
    """

    def __init__(self, pipe: Pipe) -> None:
        self._pipe, self._loop = pipe, asyncio.get_running_loop()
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


class _Process:
    """The worker's handle of one child process. `start`, `work` and `close` block."""

    def __init__(self, location: WorkerLocation, keys: set[HandlerKey]) -> None:
        spawn = multiprocessing.get_context("spawn")  # a fork would copy the worker's locks and connections
        connection, self._child_connection = spawn.Pipe()
        self._pipe = Pipe(connection)
        os.set_blocking(self._pipe.fd, False)
        self.watcher = _PipeWatcher(self._pipe)
        arguments = self._child_connection, location, keys, logging.root.level
        self._process = spawn.Process(target=child.run, args=arguments, name=NAME)
        self._is_ready = self._is_killed = False

    @property
    def is_free(self) -> bool:
        return self._is_ready and not self._is_killed

    @property
    def is_alive(self) -> bool:
        return self._process.is_alive()

    def start(self) -> None:
        """Start the process, and wait until it has imported the program and run its `on_start` hooks.

        Raises their exceptions, or NotStarted.
        """
        # Start multiprocessing's resource tracker before blocking the signals below. In Python 3.11, starting the
        # tracker unblocks signals.
        resource_tracker.ensure_running()
        # Block the stop signals while the child starts. It inherits this signal mask, and unblocks them once it has
        # installed its signal handlers.
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, child.STOP_SIGNALS)
        try:
            self._process.start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
            self._child_connection.close()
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

    def send_some(self, job: bytes | memoryview) -> bytes | memoryview:
        """Send as much of an encoded job as the pipe takes at once, and return the rest."""
        try:
            return self._pipe.write_some(job)
        except OSError:  # `work` gets the error again
            return job

    def work(self, unsent: bytes | memoryview, delivery: HandlerDelivery | list[HandlerDelivery]) -> Any:
        """Send the rest of an encoded job to the process, and return the handler's result.

        Raises the handler's exception, or JobCrashed.
        """
        self._is_ready, deliveries = False, delivery if isinstance(delivery, list) else [delivery]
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
            raise result.failure.error()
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
        except (EOFError, OSError):
            raise self._crashed() from None

    def _crashed(self) -> JobCrashed:
        self._kill_group()  # also kill any programs that the handler has started
        self._process.join(CLOSE_SECONDS)
        code = self._process.exitcode
        if code is None or code >= 0:
            return JobCrashed(f"the process of the handler ended with exit code {code}")
        memory = ", perhaps because memory ran out" if code == -signal.SIGKILL else ""
        return JobCrashed(f"the process of the handler was killed by {signal.Signals(-code).name}{memory}")

    def kill(self) -> None:
        """Kill the process and the programs that it has started."""
        self._is_killed = True
        if self._process.pid is not None and self._process.is_alive():
            self._kill_group()
            self._process.kill()

    def _kill_group(self) -> None:
        assert self._process.pid is not None
        with suppress(OSError):  # the process group does not exist yet, or no longer exists
            os.killpg(self._process.pid, signal.SIGKILL)

    def close(self) -> None:
        """Tell the process to run its `on_stop` hooks and exit. Kill it if that takes longer than CLOSE_SECONDS."""
        until = monotonic() + CLOSE_SECONDS
        with suppress(OSError, EOFError):
            self._pipe.send(None)
            while self._pipe.wait(max(until - monotonic(), 0.0)):
                _log_if_record(self._pipe.receive())
        self._process.join(max(until - monotonic(), 0.0))
        self.kill()


def _attributes(delivery: HandlerDelivery) -> Mapping[str, Any]:
    return {
        name: value
        for name, value in vars(delivery).items()
        if (name[0] != "_" and name != "place") or name == "_failed"
    }


def _log_if_record(message: Any) -> bool:
    """If the message from the child is a log record, log it. Return whether it was one."""
    if not isinstance(message, ForwardedLogRecord):
        return False
    record = logging.makeLogRecord(message.record)
    logger = logging.getLogger(record.name)
    if (Log(record.name) if record.name.startswith("raftq.") else logger).isEnabledFor(record.levelno):
        handled = logging.getLogger(message.handled_by).parent if message.handled_by else None
        (handled or logger).handle(record)
    return True


def _call_delivery_method(call: DeliveryCall, delivery: HandlerDelivery) -> DeliveryResult:
    """Execute a delivery method, such as `ack`, on behalf of a handler in a child process."""
    delivery.was_called = True
    try:
        value = delivery.call_method(getattr(Delivery, call.method), call.arguments, call.options)
    except Exception as error:
        return DeliveryResult(None, RemoteError.of(error), delivery.settling)
    return DeliveryResult(value, None, delivery.settling)
