"""`ProcessPool`: runs handlers in processes, so that they use all cores, and a crash harms only its own message.

A process works on one message at a time. A thread of the worker waits for it, does what the handler asks of its
delivery, and logs what it logs. A process that ends or is killed is replaced before the worker leases another message
for it.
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

from raftq.client import tracing
from raftq.client.delivery import Delivery
from raftq.client.leases import WorkSpec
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
from raftq.client.worker.processes.worker_import import NAME, ProgramWorker, WorkerLocation
from raftq.client.worker.thread_pool import ThreadPool

#: Time between two checks whether a silent process lives. Programs that it started may hold its pipe open.
LIVENESS_CHECK_SECONDS = 1.0
#: How long a process has to end after its last message.
CLOSE_SECONDS = 5.0
#: Pause before another attempt to replace a process.
PAUSE_SECONDS = 1.0

_log = Log("raftq.worker")


class ProcessPool:
    """worker: a global variable of the program.
    keys: the handlers that run in processes.
    stopping: set when no more messages come.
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
        #: Calls in threads that use a process.
        self._uses: set[asyncio.Task[Any]] = set()

    def has(self, handler: Any) -> bool:
        return handler in self._keys

    async def start(self) -> None:
        """Start all processes. Raises the error of the program, or NotStarted."""
        await asyncio.gather(*[self._start_one() for _ in range(self._count)])

    async def refill(self) -> None:
        """Replace processes that have ended."""
        while len(self._all) < self._count and not self._stopping.is_set():
            try:
                await self._start_one()
            except Exception as error:
                _log.warning("cannot start a process for handlers, retrying: %s", error)
                await asyncio.sleep(PAUSE_SECONDS)

    async def call(self, handler: Any, delivery: HandlerDelivery, work: WorkSpec) -> Any:
        """Return the result of the handler. Raises its error, or JobCrashed. If this is cancelled, the process is
        killed."""
        process = self._free.pop()
        if not process.is_alive:  # something has killed it while it had no work
            self._all.discard(process)
            await self._start_one()
            process = self._free.pop()
        attributes = {name: value for name, value in vars(delivery).items() if not name.startswith("_")}
        job = Job(self._keys[handler], attributes, tracing.outgoing_attributes(), work)
        return await self._use(process, process.work, job, delivery)

    async def _start_one(self) -> None:
        process = _Process(self._location, set(self._keys.values()))
        self._all.add(process)
        await self._use(process, process.start)

    async def _use(self, process: _Process, function: Callable[..., Any], *args: Any) -> Any:
        """Call a function of the process in a thread. The process is free afterwards, if it still lives."""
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
            using.exception()  # else it would be logged when nobody waits any more

    async def close(self) -> None:
        """End all processes. Those that still work are killed."""
        for process in self._all.difference(self._free):
            process.kill()
        if self._uses:
            await asyncio.wait(self._uses)
        await asyncio.gather(*[self._threads.call(process.close) for process in self._free])


class _Process:
    """A process of its own, as its worker sees it. Its methods block, except `kill`."""

    def __init__(self, location: WorkerLocation, keys: set[HandlerKey]) -> None:
        spawn = multiprocessing.get_context("spawn")  # a fork would copy locks and connections
        self._connection, self._child_connection = spawn.Pipe()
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
        """Return when the process has imported the program and called its hooks. Raises its errors, or NotStarted."""
        resource_tracker.ensure_running()  # in Python 3.11, it unblocks signals
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, child.STOP_SIGNALS)  # until the process handles them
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
            if (self._process.exitcode or 0) >= 0:  # no signal has killed it
                line += '. If it has printed no other reason, start the worker below `if __name__ == "__main__":`'
            raise NotStarted(line) from None
        if isinstance(found, RemoteError):
            raise found.error()
        self._is_ready = True

    def work(self, job: Job, delivery: HandlerDelivery) -> Any:
        """Return the result of the handler. Raises its error, or JobCrashed."""
        self._is_ready = False
        self._send(job)
        while not isinstance(message := self._receive(), JobResult):
            self._send(_call_delivery_method(message, delivery))
        self._is_ready = True
        delivery.finish()
        if message.failure is not None:
            raise message.failure.error()
        return safe_unpickle(message.value)

    def _send(self, message: Job | DeliveryResult) -> None:
        try:
            self._connection.send(message)
        except OSError:
            raise self._crashed() from None

    def _receive(self) -> Any:
        """Return the next message, and log what comes before it."""
        try:
            while True:
                if self._connection.poll(LIVENESS_CHECK_SECONDS):
                    if not _log_if_record(message := self._connection.recv()):
                        return message
                elif not self._process.is_alive() and not self._connection.poll():
                    raise EOFError
        except (EOFError, OSError):
            raise self._crashed() from None

    def _crashed(self) -> JobCrashed:
        self._kill_group()  # programs that the handler has started
        self._process.join(CLOSE_SECONDS)
        code = self._process.exitcode
        if code is None or code >= 0:
            return JobCrashed(f"the process of the handler ended with exit code {code}")
        memory = ", perhaps because memory ran out" if code == -signal.SIGKILL else ""
        return JobCrashed(f"the process of the handler was killed by {signal.Signals(-code).name}{memory}")

    def kill(self) -> None:
        """End the process and the programs that it has started."""
        self._is_killed = True
        if self._process.pid is not None and self._process.is_alive():
            self._kill_group()
            self._process.kill()

    def _kill_group(self) -> None:
        assert self._process.pid is not None
        with suppress(OSError):  # it has no group yet, or no more
            os.killpg(self._process.pid, signal.SIGKILL)

    def close(self) -> None:
        """Let the process call its hooks, and end."""
        until = monotonic() + CLOSE_SECONDS
        with suppress(OSError, EOFError):
            self._connection.send(None)
            while self._connection.poll(max(until - monotonic(), 0.0)):
                _log_if_record(self._connection.recv())
        self._process.join(max(until - monotonic(), 0.0))
        self.kill()


def _log_if_record(message: Any) -> bool:
    """Log the message if it is a record. Return whether it was one."""
    if not isinstance(message, ForwardedLogRecord):
        return False
    record = logging.makeLogRecord(message.record)
    logger = logging.getLogger(record.name)
    if (Log(record.name) if record.name.startswith("raftq.") else logger).isEnabledFor(record.levelno):
        handled = logging.getLogger(message.handled_by).parent if message.handled_by else None
        (handled or logger).handle(record)
    return True


def _call_delivery_method(call: DeliveryCall, delivery: HandlerDelivery) -> DeliveryResult:
    """Do what a handler asks of its delivery."""
    delivery.was_called = True
    try:
        value = delivery.call_method(getattr(Delivery, call.method), call.arguments, call.options)
    except Exception as error:
        return DeliveryResult(None, RemoteError.of(error), delivery.settling)
    return DeliveryResult(value, None, delivery.settling)
