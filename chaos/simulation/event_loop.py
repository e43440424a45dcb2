"""Simulated time: a queue of events, and an event loop for each simulated process.

`Scheduler` owns the time, the order of all events, and the hash of the trace. `NodeLoop` is an asyncio event loop with
its own clock. It can be paused, its clock can drift, and it ends with its process. It never uses the machine's clock or
random numbers, never waits, and starts no thread.

The order of events depends only on the calls made here. Of two events due at the same time, the one scheduled first
runs first.
"""

from __future__ import annotations

import asyncio
import contextvars
import struct
from asyncio.events import _set_running_loop  # typeshed knows it as private; it is how a loop says that it runs
from collections.abc import Callable, Coroutine, Generator
from heapq import heappop, heappush
from random import Random
from typing import Any, Final, TypeVar

from xxhash import xxh3_64

_STAMP = struct.Struct("<dQ")
_FOREVER: Final = float("inf")
#: Share of the steps that take long while a loop is busy.
_BUSY_STEP_SHARE: Final = 0.03
#: Another thread can go on in the middle of a step if its time comes within these seconds.
_STEP_SECONDS: Final = 0.002
#: Number of moments in a step before one of them is that of another thread.
_SWITCH_POINTS_MAX: Final = 6

T = TypeVar("T")


class Crashed(BaseException):
    """Ends the running process immediately. It is not an Exception, so that the process cannot catch it."""


class Event(asyncio.TimerHandle):
    """A callback that runs once. It has the interface of asyncio's handles, since tasks and timeouts cancel it."""

    __slots__ = ("arguments", "at", "call", "context", "dropped", "loop")

    def __init__(  # asyncio's own takes longer than all else here
        self,
        at: float,
        loop: NodeLoop | None,
        call: Callable[..., object],
        arguments: tuple[Any, ...],
        context: contextvars.Context | None,
    ) -> None:
        self.at, self.loop, self.call, self.arguments, self.context = at, loop, call, arguments, context
        self.dropped = False

    def cancel(self) -> None:
        self.dropped = True

    def cancelled(self) -> bool:
        return self.dropped

    def when(self) -> float:
        return self.at

    def __repr__(self) -> str:
        return f"<Event at {self.at:.6f} {self.call}>"

    __hash__ = object.__hash__

    def __eq__(self, other: object) -> bool:
        return self is other


class Scheduler:
    """All events in order. `seed` decides everything random. Each part gets its own random numbers from `dice_for`, so
    that leaving out a fault changes little else."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.now = 0.0
        self.steps = 0
        self.trace = xxh3_64()
        #: Set to end `run` after the current step.
        self.stopped = False
        self._heap: list[tuple[float, int, Event]] = []
        self._sequence = 0

    def rng_for(self, part: str) -> Random:
        return Random(f"{self.seed}/{part}")

    def add_to_hash(self, content: bytes) -> None:
        """Add data to the hash that identifies the run."""
        self.trace.update(content)

    def at(self, when: float, call: Callable[..., object], *arguments: Any) -> Event:
        """Schedule an event of the simulation itself, which needs no process."""
        return self.push(max(when, self.now), Event(when, None, call, arguments, None))

    def after(self, seconds: float, call: Callable[..., object], *arguments: Any) -> Event:
        return self.at(self.now + seconds, call, *arguments)

    def push(self, when: float, event: Event) -> Event:
        self._sequence += 1
        heappush(self._heap, (when, self._sequence, event))
        return event

    def run(self, until: float) -> None:
        """Run all events up to `until`."""
        heap, add_to_hash = self._heap, self.trace.update
        while heap and not self.stopped:
            if heap[0][0] > until:
                break
            when, sequence, event = heappop(heap)
            if event.dropped:
                continue
            self.now = when
            loop = event.loop
            if loop is not None and not loop.admit(event):
                continue
            self.steps += 1
            add_to_hash(_STAMP.pack(when, sequence))
            if loop is None:
                try:  # noqa: SIM105 - faster than `suppress`
                    event.call(*event.arguments)
                except Crashed:  # that process has been closed by now
                    pass
            else:
                loop.execute(event)
        if not self.stopped:
            self.now = until


class Clock:
    """The clocks of one machine. They outlive its processes."""

    def __init__(self, scheduler: Scheduler, *, monotonic: float, wall: float) -> None:
        self._scheduler = scheduler
        self._since = scheduler.now
        self._monotonic = monotonic
        #: Difference between the wall clock and the monotonic clock.
        self._offset = wall - monotonic
        self.rate = 1.0

    def monotonic(self) -> float:
        return self._monotonic + (self._scheduler.now - self._since) * self.rate

    def wall(self) -> float:
        return self.monotonic() + self._offset

    def drift(self, rate: float) -> None:
        """From now on this clock counts one second in `rate` seconds."""
        self._monotonic, self._since = self.monotonic(), self._scheduler.now
        self.rate = rate

    def step(self, seconds: float) -> None:
        """Let the wall clock jump."""
        self._offset += seconds

    def set_wall(self, wall: float) -> None:
        self._offset = wall - self.monotonic()

    def simulated_time_at(self, monotonic: float) -> float:
        """Return the simulated time at which this clock will show `monotonic`."""
        return self._scheduler.now + (monotonic - self.monotonic()) / self.rate


class NodeLoop(asyncio.AbstractEventLoop):
    """The event loop of one process. `on_error` receives exceptions that nothing caught."""

    def __init__(
        self, scheduler: Scheduler, clock: Clock, rng: Random, on_error: Callable[[BaseException], None]
    ) -> None:
        self._scheduler, self._clock, self._rng, self._on_error = scheduler, clock, rng, on_error
        self._closed = False
        #: Events that wait while the process is paused.
        self._delayed: list[Event] | None = None
        #: Longest time of a step that keeps the loop busy, and until when the last one does. Threads go on meanwhile.
        self.busy_seconds = self._busy_until = 0.0
        self._soon = 0.0
        #: The next thing that another thread does, and how many moments of steps pass before.
        self._thread_event: Event | None = None
        self._switch_points_left = 0
        self._tasks: list[asyncio.Task[Any]] = []
        #: Called once after the step in which the process ended.
        self.on_closed: Callable[[], None] = lambda: None

    # Interface for the scheduler

    def admit(self, event: Event) -> bool:
        """Return whether `event` runs now."""
        if self._closed:
            return False
        if self._delayed is not None:
            self._delayed.append(event)
            return False
        if self._scheduler.now < self._busy_until:
            self._scheduler.push(self._busy_until, event)
            return False
        return True

    def execute(self, event: Event) -> None:
        _set_running_loop(self)
        try:
            if event.context is None:
                event.call(*event.arguments)
            else:
                event.context.run(event.call, *event.arguments)
        except Crashed:
            self._closed = True
        except Exception as error:
            self._on_error(error)
        finally:
            _set_running_loop(None)
        if self.busy_seconds and self._rng.random() < _BUSY_STEP_SHARE:
            self._busy_until = self._scheduler.now + self.busy_seconds * self._rng.random()
        if self._closed:
            self.close_tasks()

    # Other threads of the process

    def run_in_thread(self, seconds: float, call: Callable[[], None]) -> None:
        """Let another thread `call` in `seconds`, or a little earlier in the middle of a step."""
        self._thread_event = self._scheduler.after(seconds, call)
        self._switch_points_left = int(_SWITCH_POINTS_MAX * self._rng.random())

    def thread_switch_point(self) -> None:
        """A moment in the middle of a step. Another thread may go on here."""
        thread, now = self._thread_event, self._scheduler.now
        if thread is None or thread.at > now + _STEP_SECONDS:
            return
        self._switch_points_left -= 1
        if self._switch_points_left < 0:
            self._thread_event = None
            if thread.at > now:  # else it went on between two steps
                thread.cancel()
                thread.call()

    # Control of the process

    def pause(self) -> None:
        if self._delayed is None:
            self._delayed = []

    def resume(self) -> None:
        delayed, self._delayed = self._delayed or [], None
        for event in delayed:
            self._scheduler.push(self._scheduler.now, event)

    def close(self) -> None:
        """End the process: nothing of it runs again."""
        self._closed = True
        if asyncio._get_running_loop() is not self:
            self.close_tasks()

    def close_tasks(self) -> None:
        """Close the coroutines of the process, so that none warns when it is deleted."""
        self._reap_tasks()
        tasks, self._tasks = self._tasks, []
        _set_running_loop(self)
        try:
            for task in tasks:
                task._log_destroy_pending = False  # type: ignore[attr-defined]
                _close_coroutine(task.get_coro())
        finally:
            _set_running_loop(None)
        on_closed, self.on_closed = self.on_closed, lambda: None
        on_closed()

    # Interface for asyncio and the process

    def time(self) -> float:
        return self._clock.monotonic()

    def call_soon(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> Event:
        """Run the callback after a short processing time, so that processes interleave and can crash in between."""
        scheduler = self._scheduler
        self._soon = max(self._soon, scheduler.now) + self._rng.random() * 2e-5
        event = Event(self._soon, self, callback, args, context)
        return event if self._closed else scheduler.push(self._soon, event)

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> Event:
        return self.call_soon(callback, *args, context=context)

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> Event:
        return self.call_at(self._clock.monotonic() + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: contextvars.Context | None = None
    ) -> Event:
        event = Event(when, self, callback, args, context)
        if self._closed or when == _FOREVER:
            return event
        return self._scheduler.push(max(self._clock.simulated_time_at(when), self._scheduler.now), event)

    def deliver(self, at: float, call: Callable[..., object], *arguments: Any) -> None:
        """Deliver something from outside at the simulated time `at`."""
        self._scheduler.push(at, Event(at, self, call, arguments, None))

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(
        self,
        coro: Coroutine[Any, Any, T] | Generator[Any, None, T],
        *,
        name: str | None = None,
        context: contextvars.Context | None = None,
    ) -> asyncio.Task[T]:
        if self._closed:
            coro.close()
            raise RuntimeError("the process is gone")
        task: asyncio.Task[T] = asyncio.Task(coro, loop=self, name=name or "task", context=context)
        if len(self._tasks) > 64:
            self._reap_tasks()
        self._tasks.append(task)
        return task

    def _reap_tasks(self) -> None:
        """Forget ended tasks, and report exceptions that nobody retrieved."""
        for task in self._tasks:
            if task.done() and not task.cancelled() and task._log_traceback:
                error = task.exception()
                if isinstance(error, Exception):
                    self._on_error(error)
        self._tasks = [task for task in self._tasks if not task.done()]

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Run the function completely at one later moment, like a thread that this process waits for."""
        assert executor is None
        future: asyncio.Future[T] = self.create_future()
        self.call_later(0.0002 + self._rng.random() * 0.004, self._run_executor_job, future, func, args)
        return future

    @staticmethod
    def _run_executor_job(future: asyncio.Future[Any], func: Callable[..., Any], args: tuple[Any, ...]) -> None:
        try:
            result = func(*args)
        except Exception as error:
            if not future.done():
                future.set_exception(error)
        else:
            if not future.done():
                future.set_result(result)

    def is_running(self) -> bool:
        return not self._closed

    def is_closed(self) -> bool:
        return self._closed

    def get_debug(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignore exceptions that nobody retrieved here: when asyncio reports them depends on the garbage collector."""


def _close_coroutine(coroutine: Any) -> None:
    for _ in range(100):  # one that awaits in its `finally` has to be told again
        try:
            coroutine.close()
        except (Exception, Crashed):  # noqa: S112 - what a dead process still has to say is not heard
            continue
        return
