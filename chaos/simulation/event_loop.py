"""Runs asyncio on simulated time: one global event queue, and an event loop for each simulated process.

`Scheduler` owns the time, the order of all events, and the hash of the trace. `NodeLoop` is an asyncio event loop with
its own clock. It can be paused, its clock can drift, and it is closed when its process dies. It never uses the host's
clock or random numbers, never sleeps, and starts no thread.

The order of events depends only on the calls made to this module. Of two events due at the same time, the one scheduled
first runs first.
"""

import asyncio
import contextvars
import struct

# typeshed marks this function as private, but a custom event loop needs it to register itself as the running loop.
from asyncio.events import _set_running_loop
from collections.abc import Callable, Coroutine
from heapq import heappop, heappush
from random import Random
from typing import Any, Final

from xxhash import xxh3_64

_STAMP = struct.Struct("<dQ")
_FOREVER: Final = float("inf")
#: Share of the event loop's callbacks that block it for a long time while the fault `busy` is active.
_BUSY_STEP_SHARE: Final = 0.03
#: Another simulated thread can interrupt an event loop callback if that thread's next action is due within this many
#: seconds.
_STEP_SECONDS: Final = 0.002
#: When another simulated thread is due, a random number of calls of `thread_switch_point` pass before it runs. That
#: number is below this bound.
_SWITCH_POINTS_MAX: Final = 6
#: Finished tasks are dropped when the list of tasks has doubled, and is longer than this.
_TASKS_KEPT: Final = 64


class Crashed(BaseException):
    """Raised to crash the running simulated process immediately.

    It is not an Exception, so that the process cannot catch it.
    """


class Event(asyncio.TimerHandle):
    """A scheduled callback that runs once.

    It has the interface of asyncio's handles, since tasks and timeouts cancel it.
    """

    __slots__ = ("arguments", "at", "call", "context", "dropped", "loop")

    # Does not call the constructor of asyncio's TimerHandle, which would take longer than everything else here.
    def __init__(
        self,
        at: float,
        loop: NodeLoop | None,
        call: Callable[..., object],
        arguments: tuple[Any, ...],
        context: contextvars.Context | None,
    ) -> None:
        self.at = at
        self.loop = loop
        self.call = call
        self.arguments = arguments
        self.context = context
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
    """Runs all events of a simulation in order of time.

    `seed` determines everything random. Each component gets its own generator from `rng_for`, so that leaving out a
    fault changes little else.
    """

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.now = 0.0
        self.steps = 0
        self.trace = xxh3_64()
        #: Set to true to make `run` return after the current event.
        self.stopped = False
        self._heap: list[tuple[float, int, Event]] = []
        self._sequence = 0

    def rng_for(self, part: str) -> Random:
        return Random(f"{self.seed}/{part}")

    def add_to_hash(self, content: bytes) -> None:
        """Add data to the trace hash, which shows whether two runs were identical."""
        self.trace.update(content)

    def at(self, when: float, call: Callable[..., object], *arguments: Any) -> Event:
        """Schedule a callback of the simulation itself, which belongs to no simulated process."""
        return self.push(max(when, self.now), Event(when, None, call, arguments, None))

    def after(self, seconds: float, call: Callable[..., object], *arguments: Any) -> Event:
        return self.at(self.now + seconds, call, *arguments)

    def push(self, when: float, event: Event) -> Event:
        self._sequence += 1
        heappush(self._heap, (when, self._sequence, event))
        return event

    def run(self, until: float) -> None:
        """Run all events up to the simulated time `until`."""
        heap = self._heap
        add_to_hash = self.trace.update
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
                except Crashed:  # The crashed process has already been closed, so there is nothing left to do.
                    pass
            else:
                loop.execute(event)
        if not self.stopped:
            self.now = until


class Clock:
    """The monotonic clock and the wall clock of one simulated machine. They survive restarts of its process."""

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
        """From now on, let this clock advance by `rate` seconds per simulated second."""
        self._monotonic = self.monotonic()
        self._since = self._scheduler.now
        self.rate = rate

    def step(self, seconds: float) -> None:
        """Let the wall clock jump by `seconds`. The monotonic clock is not affected."""
        self._offset += seconds

    def set_wall(self, wall: float) -> None:
        self._offset = wall - self.monotonic()

    def simulated_time_at(self, monotonic: float) -> float:
        """Return the simulated time at which this clock will show `monotonic`."""
        return self._scheduler.now + (monotonic - self.monotonic()) / self.rate


class NodeLoop(asyncio.AbstractEventLoop):
    """The asyncio event loop of one simulated process. `on_error` receives uncaught exceptions."""

    def __init__(
        self, scheduler: Scheduler, clock: Clock, rng: Random, on_error: Callable[[BaseException], None]
    ) -> None:
        self._scheduler = scheduler
        self._clock = clock
        self._rng = rng
        self._on_error = on_error
        self._closed = False
        #: Events that became due while the process is paused. None: the process is not paused.
        self._delayed: list[Event] | None = None
        #: `busy_seconds`: the longest time for which a simulated slow callback blocks the loop; 0 means no slow
        #: callbacks. `_busy_until`: the time until which the loop is blocked. Other threads keep running meanwhile.
        self.busy_seconds = self._busy_until = 0.0
        self._soon = 0.0
        #: The next action of another simulated thread, and how many calls of `thread_switch_point` pass before it runs.
        self._thread_event: Event | None = None
        self._switch_points_left = 0
        self._tasks: list[asyncio.Task[Any]] = []
        self._tasks_max = _TASKS_KEPT
        #: Called once when the process has died, after the callback that was running has returned.
        self.on_closed: Callable[[], None] = lambda: None

    # Methods that the scheduler calls

    def admit(self, event: Event) -> bool:
        """Return whether `event` can run now.

        If not, the event is dropped (dead process) or postponed (paused or busy process).
        """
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

    # Simulation of the process's other threads

    def run_in_thread(self, seconds: float, call: Callable[[], None]) -> None:
        """Run `call` as if on another thread: in `seconds`, or a little earlier in the middle of a loop callback."""
        self._thread_event = self._scheduler.after(seconds, call)
        self._switch_points_left = int(_SWITCH_POINTS_MAX * self._rng.random())

    def thread_switch_point(self) -> None:
        """Give another simulated thread a chance to run now, in the middle of an event loop callback."""
        thread = self._thread_event
        now = self._scheduler.now
        if thread is None or thread.at > now + _STEP_SECONDS:
            return
        self._switch_points_left -= 1
        if self._switch_points_left < 0:
            self._thread_event = None
            if thread.at > now:  # Otherwise the scheduler has already run the thread's action.
                thread.cancel()
                thread.call()

    # Pausing, resuming and killing the process

    def pause(self) -> None:
        if self._delayed is None:
            self._delayed = []

    def resume(self) -> None:
        delayed = self._delayed or []
        self._delayed = None
        for event in delayed:
            self._scheduler.push(self._scheduler.now, event)

    def close(self) -> None:
        """Kill the simulated process: none of its callbacks runs again."""
        self._closed = True
        if asyncio._get_running_loop() is not self:
            self.close_tasks()

    def close_tasks(self) -> None:
        """Close the coroutines of the dead process, so that none of them warns when it is garbage collected."""
        self._reap_tasks()
        tasks = self._tasks
        self._tasks = []
        _set_running_loop(self)
        try:
            for task in tasks:
                task._log_destroy_pending = False  # type: ignore[attr-defined]
                _close_coroutine(task.get_coro())
        finally:
            _set_running_loop(None)
        on_closed = self.on_closed
        self.on_closed = lambda: None
        on_closed()

    # The asyncio event loop interface, and delivery of external events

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
        """Schedule an external event, such as a network message, to run in this process at the simulated time `at`."""
        self._scheduler.push(at, Event(at, self, call, arguments, None))

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task[T](
        self,
        coro: Coroutine[Any, Any, T],
        *,
        name: str | None = None,
        context: contextvars.Context | None = None,
        eager_start: bool | None = None,
    ) -> asyncio.Task[T]:
        assert not eager_start, "the simulated loop starts no task eagerly"
        if self._closed:
            coro.close()
            raise RuntimeError("the process is gone")
        task: asyncio.Task[T] = asyncio.Task(coro, loop=self, name=name or "task", context=context)
        if len(self._tasks) > self._tasks_max:
            self._reap_tasks()
            self._tasks_max = max(_TASKS_KEPT, 2 * len(self._tasks))
        self._tasks.append(task)
        return task

    def _reap_tasks(self) -> None:
        """Drop finished tasks, and report their exceptions that nobody retrieved."""
        for task in self._tasks:
            if task.done() and not task.cancelled() and task._log_traceback:
                error = task.exception()
                if isinstance(error, Exception):
                    self._on_error(error)
        self._tasks = [task for task in self._tasks if not task.done()]

    def run_in_executor[T](  # type: ignore[override]
        self, executor: Any, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Run the whole function at one later point in simulated time, like an executor thread that this process
        awaits.
        """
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
        """Ignore asyncio's reports of unretrieved exceptions: their timing depends on the garbage collector, so it is
        not deterministic.
        """


def _close_coroutine(coroutine: Any) -> None:
    for _ in range(100):  # A coroutine that awaits in its `finally` block has to be closed again.
        try:
            coroutine.close()
        except Exception, Crashed:  # noqa: S112 - what a dead process still has to say is not heard
            continue
        return
