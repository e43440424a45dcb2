"""A pool of child processes that run handlers, so that jobs can use all cores, and a crash affects only its own
message.

The pool's concurrency limit has one slot for each process that is ready or runs a job. A process that dies or is due
for replacement takes its slot with it, and its successor starts in the background. So the worker leases no message for
a process that does not exist, and neither a job nor a settlement waits for a start.
"""

import asyncio
import os
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from typing import Any, NamedTuple

from raftq.client.consuming.lease import WorkSpec
from raftq.client.log import Log
from raftq.worker.concurrency_limit import ConcurrencyLimit
from raftq.worker.delivery import HandlerDelivery
from raftq.worker.processes.child_process import CLOSE_SECONDS, LIVENESS_CHECK_SECONDS, ChildProcess
from raftq.worker.processes.cleanup import Cleanup
from raftq.worker.processes.messages import HandlerKey, JobNotStarted
from raftq.worker.processes.source_files import SourceFiles
from raftq.worker.processes.worker_import import ProgramWorker, WorkerLocation
from raftq.worker.threads.thread_pool import ThreadPool

#: Initial and maximum delay before another attempt to start a replacement. The delay doubles each time.
PAUSE_SECONDS = 1.0
PAUSE_SECONDS_MAX = 30.0
#: A replacement is killed if its start takes START_SECONDS longer than START_FACTOR times the slowest start so far.
#: The first processes have no such timeout: nothing is leased yet, and nothing shows how long they need.
START_SECONDS = 60.0
START_FACTOR = 3

_MIB = 1024 * 1024

_log = Log("raftq.worker")


class PoolSettings(NamedTuple):
    processes: int
    #: A process is replaced after this many jobs, or if it has more memory than this after a job. None: no limit.
    max_jobs: int | None
    max_memory_bytes: int | None
    #: How long a process may run its shutdown hooks.
    grace_seconds: float
    cleanup: Cleanup


class ProcessPool:
    """The child processes of one worker.

    worker: the worker, which must be a global variable of the program.
    keys: the handlers that run in processes.
    limit: a limit without slots. Callers of `call` hold one of the slots that the pool adds.
    stopping: set when the worker leases no more messages.
    on_code_change: called when a new process has first imported files that changed since the start.
    """

    def __init__(
        self,
        threads: ThreadPool,
        worker: ProgramWorker,
        keys: Mapping[Any, HandlerKey],
        settings: PoolSettings,
        limit: ConcurrencyLimit,
        stopping: asyncio.Event,
        on_code_change: Callable[[], None],
    ) -> None:
        self._on_code_change = on_code_change
        #: None once a change was reported.
        self._source_files: SourceFiles | None = SourceFiles()
        measures_memory = settings.max_memory_bytes is not None
        self._create: Callable[[], ChildProcess] = partial(
            ChildProcess, threads, WorkerLocation.of(worker), set(keys.values()), measures_memory, settings.cleanup
        )
        self._keys = keys
        self._settings = settings
        self._limit = limit
        self._stopping = stopping
        self._starting: set[ChildProcess] = set()
        #: Each process that is free or runs a job -> the number of jobs that it has run.
        self._ready: dict[ChildProcess, int] = {}
        self._free: list[ChildProcess] = []
        #: The `id` of each delivery inside `reserve` -> the processes that have run its calls, and are now idle.
        self._reserved: dict[int, list[ChildProcess]] = {}
        self._watcher: asyncio.Task[None] | None = None
        #: The tasks that start, close and replace processes.
        self._tasks: set[asyncio.Task[None]] = set()
        #: The context variables of these tasks, which must not inherit those of the job that has started them.
        self._variables = copy_context()
        #: Set after `stopping`, or by `stop_processes`. From then on, no process starts and no slot is removed.
        self._stopped = asyncio.Event()
        self._changed = asyncio.Event()
        self._has_start_failed = False
        self._slowest_start_seconds = 0.0
        #: Number of processes that were taken out of the pool, by reason: died, jobs, memory or timeout.
        self.replacements: Counter[str] = Counter()

    def has(self, handler: Any) -> bool:
        return handler in self._keys

    @property
    def has_free(self) -> bool:
        return bool(self._free)

    @property
    def ready_count(self) -> int:
        return len(self._ready)

    @property
    def is_broken(self) -> bool:
        """Whether the pool has no process, and its last attempt to start one has failed."""
        return self._has_start_failed and not self._ready

    async def start(self) -> None:
        """Start all processes. Raises the exception with which the program failed in a child, or NotStarted."""
        if os.getpid() == 1:
            _log.warning(
                "the worker is process 1, so the programs that killed jobs leave behind become zombies: give the "
                "container an init process, as with `docker run --init`"
            )
        self._watcher = asyncio.create_task(self._watch())
        await asyncio.gather(*[self._run_task(self._start_one()) for _ in range(self._settings.processes)])

    async def call(self, handler: Any, delivery: HandlerDelivery | list[HandlerDelivery], work: WorkSpec) -> Any:
        """Run the handler in a free process and return its result.

        Raises the handler's exception, JobCrashed or JobNotStarted. Cancelling this call kills the process.
        """
        idle = self._reserved.get(id(delivery)) or self._free
        if not idle:  # a process has died since the caller got its slot
            raise JobNotStarted
        process = idle.pop()
        try:
            return await process.run(self._keys[handler], delivery, work)
        finally:
            if process.is_usable and id(delivery) in self._reserved:
                self._reserved[id(delivery)].append(process)
            else:
                self._after_job(process)

    @contextmanager
    def reserve(self, delivery: HandlerDelivery) -> Iterator[None]:
        """Treat all calls for this delivery as one job, so that no limit replaces its process between two of them."""
        self._reserved[id(delivery)] = []
        try:
            yield
        finally:
            for process in self._reserved.pop(id(delivery)):
                self._after_job(process)

    async def wait_for_free(self) -> None:
        """Wait until a process is free, a start has failed or timed out, or the worker stops.

        For a caller that keeps its slot for another call, although its process may be gone.
        """
        while not self._free and not self._has_start_failed and not self._stopped.is_set():
            self._changed.clear()
            await self._changed.wait()

    async def stop_processes(self) -> None:
        """Wait until the idle processes have run their shutdown hooks, and kill the others.

        Cancelling this call kills all processes.
        """
        self._stop()
        if self._watcher is not None:
            self._watcher.cancel()
        for process in self._starting.union(self._ready).difference(self._free):
            process.kill()
        for process in list(self._ready):
            self._remove(process)
            self._run_task(self._close(process))
        try:
            await self._wait_for_tasks()
        except asyncio.CancelledError:
            for task in self._tasks:
                task.cancel()
            await self._wait_for_tasks()
            raise

    async def _wait_for_tasks(self) -> None:
        while self._tasks:
            await asyncio.wait(self._tasks)

    def _run_task(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, context=self._variables.copy())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _watch(self) -> None:
        """Replace the processes that die while they are idle, until the worker stops."""
        while not await _is_set_within(self._stopping, LIVENESS_CHECK_SECONDS):
            for process in [each for each in self._free if not each.is_alive]:
                self._replace(process, "died")
        self._stop()

    def _stop(self) -> None:
        if not self._stopped.is_set():
            self._stopped.set()
            self._changed.set()
            for process in self._starting.union(self._ready):
                process.announce_stop()
            # The tasks that wait for a slot must get one, to find that their consumers are closed.
            for _ in range(self._settings.processes - len(self._ready)):
                self._limit.release()

    def _after_job(self, process: ChildProcess) -> None:
        if process not in self._ready:  # `stop_processes` has taken over
            return
        self._ready[process] += 1
        if not process.is_usable:
            self._replace(process, "died")
        elif process.has_broken_connection:
            self._replace(process, "timeout")
        elif self._stopping.is_set() or (reason := self._exceeded_limit(process)) is None:
            self._free.append(process)
            self._changed.set()
        else:
            self._replace(process, reason)

    def _exceeded_limit(self, process: ChildProcess) -> str | None:
        jobs = self._ready[process]
        limit = self._settings.max_memory_bytes
        if limit is not None and (used := process.memory_bytes) > limit:
            _log.info("replacing a handler process, which uses %d MiB after %d jobs", used // _MIB, jobs)
            return "memory"
        return "jobs" if jobs == self._settings.max_jobs else None

    def _remove(self, process: ChildProcess) -> None:
        del self._ready[process]
        if process in self._free:
            self._free.remove(process)
        if not self._stopped.is_set():
            self._limit.remove_slot()

    def _replace(self, process: ChildProcess, reason: str) -> None:
        self._remove(process)
        self.replacements[reason] += 1
        self._run_task(self._close_and_restart(process))

    async def _close(self, process: ChildProcess) -> None:
        seconds = self._settings.grace_seconds + CLOSE_SECONDS
        try:
            async with asyncio.timeout(seconds):
                await process.close()
        except TimeoutError:
            _log.warning(
                "a handler process has not closed within %g s, and was killed: if its on_stop hooks and lifespans need "
                "longer, raise grace_seconds or --grace",
                seconds,
            )

    async def _close_and_restart(self, process: ChildProcess) -> None:
        # The old process exits first, since the machine or its GPU may have no memory for both.
        await self._close(process)
        pause_seconds = PAUSE_SECONDS
        start_seconds = START_SECONDS + START_FACTOR * self._slowest_start_seconds
        while not self._stopping.is_set() and not self._stopped.is_set():
            timeout = asyncio.timeout(start_seconds)
            try:
                async with timeout:
                    await self._start_one()
                self._report_changed_code()
                return
            except Exception as error:
                if self._stopped.is_set():
                    return
                failure = f"{type(error).__name__}: {error}"
            if timeout.expired():
                failure = f"it was not ready after {start_seconds:.0f} s"
                start_seconds *= 2
            self._has_start_failed = True
            self._changed.set()
            effect = "" if self._ready else ". Until one starts, the worker takes no messages for them"
            _log.error("cannot start a process for handlers, retrying in %g s: %s%s", pause_seconds, failure, effect)
            await _is_set_within(self._stopped, pause_seconds)
            pause_seconds = min(pause_seconds * 2, PAUSE_SECONDS_MAX)

    def _report_changed_code(self) -> None:
        if self._source_files is not None and (path := self._source_files.first_changed()) is not None:
            self._source_files = None
            _log.warning("%s has changed, so new handler processes run other code than the worker: restart it", path)
            self._on_code_change()

    async def _start_one(self) -> None:
        now = asyncio.get_running_loop().time
        process = self._create()
        began = now()
        self._starting.add(process)
        try:
            await process.start()
            if self._stopped.is_set():  # nothing will use the process
                self._run_task(self._close(process))
                return
        except BaseException:
            process.kill()
            self._run_task(process.close())
            raise
        finally:
            self._starting.discard(process)
        self._slowest_start_seconds = max(self._slowest_start_seconds, now() - began)
        if self._has_start_failed:
            _log.info("a process for handlers has started again")
        if (limit := self._settings.max_memory_bytes) is not None and process.memory_bytes > limit:
            _log.warning_once(
                f"a new handler process already uses more than its limit of {limit / _MIB:.4g} MiB, so it is replaced "
                "after each job: raise max_process_memory_bytes or --max-process-memory"
            )
        self._has_start_failed = False
        self._ready[process] = 0
        self._free.append(process)
        self._changed.set()
        self._limit.release()


async def _is_set_within(event: asyncio.Event, seconds: float) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
    return event.is_set()
