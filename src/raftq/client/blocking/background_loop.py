"""Runs an asyncio event loop in a background thread, so that the blocking `Client` can call coroutines from any thread.

A signal handler, a log handler or a destructor can interrupt a calling thread at any point and call the client again.
To avoid deadlocks, the loop's thread never waits for a lock that a caller may hold, and no caller waits for another
caller.
"""

import asyncio
import atexit
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import cache, partial
from typing import Any, Protocol

from raftq.client.connection.event_loop_binding import CLOSED, CLOSED_IN_FLIGHT, FORKED, is_setting_up, running_loop
from raftq.client.errors import OutcomeUnknown, Unavailable
from raftq.client.integrations import imported
from raftq.client.log import LogForwarder

Shutdown = Callable[[], Coroutine[Any, Any, None]]

#: How often a calling thread wakes up while it waits for its result. Waking up lets the thread detect a blocked event
#: loop, and notice a Ctrl-C that arrived just before the wait or was delivered to another thread.
WAKE_SECONDS = 0.5
#: Imports in the loop's thread can take seconds on a busy machine. That does not count as being blocked.
_SET_UP_SECONDS_MAX = 10.0

_FINALIZING = (
    "the client cannot work while Python shuts down, as in the `__del__` of a global object: make the call earlier, "
    "such as in a function that you pass to atexit.register"
)

#: All running loops. They are stopped after the program's own exit handlers, which may still use their clients.
_running: set[BackgroundLoop] = set()


class BackgroundLoop:
    """An event loop whose thread starts lazily, with the first call. Threads do not survive a fork: if the thread was
    started before a fork, calls in the child process raise RuntimeError.

    blocked_timeout_seconds: how long a caller waits for a loop that is blocked.
    at_exit: returns the last coroutine to run in the loop when the program exits.
    on_start: runs before the first call begins.
    avoids_uvloop: use asyncio's own loop even if the program has installed uvloop. A forked child that inherits a
    running uvloop crashes at its exit.
    """

    def __init__(
        self,
        blocked_timeout_seconds: float,
        at_exit: Shutdown,
        on_start: Callable[[], None] = lambda: None,
        *,
        avoids_uvloop: bool = False,
    ) -> None:
        self._on_start = on_start
        self._avoids_uvloop = avoids_uvloop
        self._blocked_timeout_seconds = blocked_timeout_seconds
        self._at_exit = at_exit
        self._log = LogForwarder()
        #: Submitted calls that the loop has not started yet.
        self._calls: deque[_Call[Any]] = deque()
        self._threads: list[RealThread] = []
        #: Held by the thread that runs the event loop. Concurrent first calls may each start a thread, and only the
        #: thread that gets this lock runs the loop.
        self._runner_lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stopped: asyncio.Event
        self._shutdown_task: asyncio.Task[None] | None = None
        #: Id of the process in which the loop's thread was started.
        self._pid: int | None = None
        #: True once the program is exiting. Calls then run in their callers' threads, one at a time.
        self._is_exiting = False
        self._inline_lock = threading.RLock()
        self._pause = None
        if "uwsgi" in sys.modules:
            from raftq.client.blocking import uwsgi_master

            if uwsgi_master.is_master():
                self._pause = uwsgi_master.LoopPause(self.call_soon, blocked_timeout_seconds)

    def call[T](self, coroutine: Coroutine[Any, Any, T], on_unclaimed: Callable[[T], object] | None = None) -> T:
        """Run the coroutine in the background loop and return its result. Ctrl-C cancels the coroutine.

        on_unclaimed: is called in the loop with the result, if the caller was interrupted too late to cancel the
        coroutine.
        """
        try:
            self._start_if_needed()
        except BaseException:
            coroutine.close()
            raise
        if self._is_exiting:
            return self._call_inline(coroutine)
        return self._call_in_loop(coroutine, on_unclaimed)

    def _call_in_loop[T](
        self, coroutine: Coroutine[Any, Any, T], on_unclaimed: Callable[[T], object] | None = None
    ) -> T:
        call = _Call(coroutine)
        try:
            if self._pause is not None:
                self._pause.before_call(call)
            self._add(call)
            while not call.is_done(WAKE_SECONDS):
                self._check_responsive(call)
            return call.result()
        except BaseException:
            if not call.is_finished:
                self._cancel(call)
            if on_unclaimed is not None:
                with suppress(RuntimeError):
                    self.call_soon(partial(call.pass_result_to, on_unclaimed))
            raise
        finally:
            if self._pause is not None:
                self._pause.after_call(call)

    def _call_inline[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        if not self._inline_lock.acquire(timeout=min(self._blocked_timeout_seconds, threading.TIMEOUT_MAX)):
            coroutine.close()
            raise Unavailable("the program is exiting, and another thread still uses the client: join it first")
        try:
            return _run_loop(coroutine)
        finally:
            self._inline_lock.release()

    async def acall[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Like `call`, for a task of another event loop. No thread waits, and cancelling the task cancels the
        coroutine.
        """
        try:
            self._start_if_needed()
        except BaseException:
            coroutine.close()
            raise
        if self._is_exiting:  # the background loop has stopped, so the caller's loop takes its place
            return await coroutine
        call = _AwaitedCall(coroutine)
        try:
            if self._pause is not None:
                self._pause.before_call(call)
            self._add(call)
            while not await call.wait(WAKE_SECONDS):
                self._check_responsive(call)
            return call.result()
        finally:
            if not call.is_finished:
                self._cancel(call)
            if self._pause is not None:
                self._pause.after_call(call)

    def stop_soon(self, shutdown: Shutdown) -> None:
        """Run `shutdown`, then stop the loop.

        Does not block, since the garbage collector may call this method anywhere. A loop that is paused in uWSGI's
        master stays paused until the program exits.
        """
        if self._is_running:
            call = _Call(self._shut_down(shutdown))
            try:
                self._add(call)
            except RuntimeError:  # another thread has just stopped the loop
                self._cancel(call)

    def stop(self, shutdown: Shutdown) -> None:
        """Run `shutdown`, stop the loop, and wait until its thread has exited."""
        if self._is_running and not sys.is_finalizing():
            self._refuse_own_thread()
            if self._pause is not None:
                self._pause.before_call(shutdown)  # a loop that stops must not pause again
            try:
                self._call_in_loop(self._shut_down(shutdown))
            except RuntimeError:  # another thread has just stopped the loop
                pass
            except OutcomeUnknown:  # a loop that is ending cancels the call
                if self._loop is None or not self._stopped.is_set():
                    raise
            for thread in self._threads:
                thread.join(min(self._blocked_timeout_seconds, threading.TIMEOUT_MAX))

    def stop_at_exit(self) -> None:
        """Stop the loop. Calls that other threads begin meanwhile wait for that, and then run inline."""
        if not self.is_inherited:
            with self._inline_lock:
                self._is_exiting = True
                self.stop(self._at_exit)

    @property
    def is_inherited(self) -> bool:
        """Whether the loop's thread was started before a fork, so that it does not exist in this process."""
        return self._pid not in (None, os.getpid())

    @property
    def runs_beside_caller(self) -> bool:
        """Whether the loop runs in another thread of this process, also between calls."""
        is_ending = self._is_exiting or sys.is_finalizing()
        is_own_thread = threading.get_native_id() in self._log.threads
        return self._is_running and self._pause is None and not is_ending and not is_own_thread

    @property
    def _is_running(self) -> bool:
        """Whether the loop's thread was started in this process and has not exited."""
        has_ended = self._loop is not None and self._loop.is_closed()
        return self._pid == os.getpid() and self._runner_lock.locked() and not has_ended

    def _refuse_own_thread(self) -> None:
        if threading.get_native_id() in self._log.threads:
            raise RuntimeError(
                "the client cannot wait for its own thread: a log handler or destructor has called it from there. "
                "The garbage collector runs destructors in any thread: make the call in a `close` method or a `with` "
                "block instead"
            )

    def _start_if_needed(self) -> None:
        if self.is_inherited:
            raise RuntimeError(FORKED)
        self._refuse_own_thread()
        if sys.is_finalizing():  # other threads no longer run, and imports fail
            raise RuntimeError(_FINALIZING)
        has_started = self._loop is not None or self._runner_lock.locked()
        if has_started or self._is_exiting:
            return
        self._pid = os.getpid()
        _register_child_exit(self._pid)
        try:
            self._threads.append(start_real_thread(self._run, "raftq"))
        except RuntimeError:
            if threading.main_thread().is_alive():
                raise
            self._on_start()
            self._is_exiting = True  # Python cannot start threads during interpreter shutdown

    def _add(self, call: _Call[Any]) -> None:
        self._calls.append(call)
        if self._loop is not None:  # otherwise the loop starts all queued calls as soon as it runs
            self.call_soon(self._begin_calls)

    def _check_responsive(self, call: _Call[Any]) -> None:
        """Check that the event loop responds, by scheduling a callback that resets the call's count of missed
        heartbeats.

        Raises OutcomeUnknown if the loop has been blocked for too long.
        """
        if is_setting_up() and call.excused_heartbeats * WAKE_SECONDS < _SET_UP_SECONDS_MAX:
            call.excused_heartbeats += 1
        else:
            call.missed_heartbeats += 1
        if call.missed_heartbeats * WAKE_SECONDS >= self._blocked_timeout_seconds:
            raise OutcomeUnknown(
                "it may have happened or not: the client's thread has been blocked for "
                f"{self._blocked_timeout_seconds:g} s"
            )
        self._start_if_needed()
        if self._loop is not None:
            self.call_soon(call.on_heartbeat)

    def call_soon(self, work: Callable[[], object]) -> None:
        if self._loop is None:
            raise RuntimeError("the client's thread has not started")
        try:
            self._loop.call_soon_threadsafe(work)
        except RuntimeError:
            raise RuntimeError(CLOSED) from None

    def _cancel(self, call: _Call[Any]) -> None:
        with suppress(ValueError):
            self._calls.remove(call)
            call.coroutine.close()  # a loop that is stopping would not close it
        if self._loop is None:
            call.coroutine.close()
        else:  # the loop may already have started the call
            with suppress(RuntimeError):
                self.call_soon(call.cancel)

    def _run(self) -> None:
        """Run the event loop in this thread, unless another thread already runs it."""
        if not self._runner_lock.acquire(blocking=False):
            return
        _running.add(self)
        error: Exception = RuntimeError(CLOSED)
        try:
            factory = asyncio.SelectorEventLoop if self._avoids_uvloop and "uvloop" in sys.modules else None
            with self._log:
                _run_loop(self._run_until_stopped(), factory)
        except Exception as failure:  # for example, the process is out of file descriptors
            error = failure
        _running.discard(self)
        while self._calls:
            self._calls.popleft().fail(error)
        if self._loop is None:
            self._runner_lock.release()

    async def _run_until_stopped(self) -> None:
        self._on_start()
        self._stopped = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._begin_calls()
        await self._stopped.wait()

    def _begin_calls(self) -> None:
        """A loop that is ending could abandon a new task, so it leaves further calls to `_run`, which fails them."""
        while self._calls and not self._stopped.is_set():
            self._calls.popleft().begin()

    async def _shut_down(self, shutdown: Shutdown) -> None:
        """Run `shutdown` once, then stop the loop. Several threads may request this concurrently."""
        self._shutdown_task = self._shutdown_task or asyncio.create_task(shutdown())
        try:
            await asyncio.shield(self._shutdown_task)
        finally:
            self._stopped.set()


class _Call[T]:
    """One coroutine submitted to the loop. The calling thread waits on a lock that the loop releases on completion."""

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self.coroutine = coroutine
        self._context = copy_context()
        self._task: asyncio.Task[T] | None = None
        self._error: Exception | None = None
        self._waiting = threading.Lock()
        self._waiting.acquire()
        #: Number of times that the waiting caller has woken up since the event loop last ran `on_heartbeat`. A high
        #: count means that the loop is blocked.
        self.missed_heartbeats = 0
        self.excused_heartbeats = 0

    def begin(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self.coroutine, context=self._context)
        self._task.add_done_callback(lambda _: self._wake_caller())

    def cancel(self) -> None:
        if self._task is None:
            self.coroutine.close()
        else:
            self._task.cancel()

    def pass_result_to(self, callback: Callable[[T], object]) -> None:
        """Call the callback with the result, if the coroutine has returned or still returns one."""
        if self._task is None:
            return
        if not self._task.done():
            self._task.add_done_callback(lambda _: self.pass_result_to(callback))
        elif not self._task.cancelled() and self._task.exception() is None:
            callback(self._task.result())

    def fail(self, error: Exception) -> None:
        """Fail a call that the loop has not started."""
        self.coroutine.close()
        self._error = error
        self._wake_caller()

    def _wake_caller(self) -> None:
        self._waiting.release()

    def on_heartbeat(self) -> None:
        self.missed_heartbeats = 0

    def is_done(self, seconds: float) -> bool:
        """Wait up to `seconds` for the call to complete, and return whether it did."""
        return _acquire(self._waiting, seconds)

    @property
    def is_finished(self) -> bool:
        return self._error is not None or (self._task is not None and self._task.done())

    def result(self) -> T:
        if self._error is not None:
            raise self._error
        assert self._task is not None
        try:
            return self._task.result()
        except asyncio.CancelledError:
            raise OutcomeUnknown(CLOSED_IN_FLIGHT) from None


class _AwaitedCall[T](_Call[T]):
    """A call whose caller is a task of another event loop."""

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        super().__init__(coroutine)
        try:
            self._callers_loop = running_loop()
        except RuntimeError:
            coroutine.close()
            raise
        #: Only the caller's loop uses these.
        self._has_completed = False
        self._wakeup: asyncio.Future[None] | None = None

    async def wait(self, seconds: float) -> bool:
        """Like `is_done`, for the caller's task. `asyncio.wait` would cost another iteration of its loop."""
        self._wakeup = self._callers_loop.create_future()
        timer = self._callers_loop.call_later(seconds, self._end_wait)
        try:
            await self._wakeup
        finally:
            timer.cancel()
        return self._has_completed

    def _wake_caller(self) -> None:
        with suppress(RuntimeError):  # the caller's event loop is already closed
            self._callers_loop.call_soon_threadsafe(self._on_completed)

    def _on_completed(self) -> None:
        self._has_completed = True
        self._end_wait()

    def _end_wait(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)


class _Executor(ThreadPoolExecutor):
    """The event loop's executor, used for file I/O and by the async lifespans of a handler process.

    No thread can start during interpreter shutdown, so the executor then runs each function directly in the loop's
    thread.
    """

    def submit[T](self, function: Callable[..., T], /, *args: Any, **options: Any) -> Future[T]:
        try:
            return super().submit(function, *args, **options)
        except RuntimeError:
            done: Future[T] = Future()
            try:
                done.set_result(function(*args, **options))
            except Exception as error:
                done.set_exception(error)
            return done


def _run_loop[T](main: Coroutine[Any, Any, T], factory: Callable[[], asyncio.AbstractEventLoop] | None = None) -> T:
    """Run the coroutine in a new event loop in this thread."""
    try:
        runner = asyncio.Runner(loop_factory=factory)
        runner.get_loop().set_default_executor(_Executor())
        return runner.run(main)
    finally:
        main.close()
        # `runner.close` starts a thread to join the executor's threads. During interpreter shutdown no thread can
        # start, so it raises RuntimeError.
        with suppress(RuntimeError):
            runner.close()


def _acquire(lock: threading.Lock, seconds: float) -> bool:
    """Wait up to `seconds` for a lock that another OS thread releases, and return whether it was acquired.

    While all greenlets wait, gevent runs signal handlers in its hub, which cannot wait for a patched lock. So the hub
    polls the lock.
    """
    monkey = imported("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading") or not _is_in_gevent_hub():
        return lock.acquire(timeout=seconds)
    deadline = time.monotonic() + seconds
    sleep = monkey.get_original("time", "sleep")
    while not lock.acquire(blocking=False):
        if time.monotonic() >= deadline:
            return False
        sleep(0.001)
    return True


def _is_in_gevent_hub() -> bool:
    gevent: Any = sys.modules["gevent"]
    return isinstance(gevent.getcurrent(), gevent.hub.Hub)


class RealThread(Protocol):
    def join(self, timeout: float | None = None) -> object: ...


def start_real_thread(work: Callable[[], None], name: str) -> RealThread:
    """Call `work` in a new daemon OS thread, even if gevent has replaced threads with greenlets. Raises RuntimeError if
    that is impossible, as with eventlet.

    asyncio tracks one running event loop per OS thread. If the loop ran in a greenlet, all other greenlets would appear
    to run inside the loop too, and Django, for example, would refuse database access there.
    """
    patcher = imported("eventlet.patcher")
    if patcher is not None and patcher.is_monkey_patched("thread"):
        raise RuntimeError("raftq.Client does not work with eventlet: use gevent or threads")
    monkey = imported("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading"):
        return _NativeThread(work, monkey.get_original("_thread", "start_new_thread"))
    thread = threading.Thread(target=work, name=name, daemon=True)
    thread.start()
    return thread


class _NativeThread:
    def __init__(self, work: Callable[[], None], start_new_thread: Callable[..., object]) -> None:
        self._work = work
        self._hub = sys.modules["gevent"].get_hub
        # Create this thread's gevent hub (gevent's event loop) before the new thread creates its own. gevent can
        # deadlock on an import if two threads create their first hubs concurrently.
        self._hub()
        self._running = threading.Lock()
        self._running.acquire()
        start_new_thread(self._run, ())

    def _run(self) -> None:
        try:
            self._work()
        finally:
            self._hub().destroy(destroy_loop=True)
            self._running.release()

    def join(self, timeout: float | None = None) -> None:
        if _acquire(self._running, threading.TIMEOUT_MAX if timeout is None else timeout):
            self._running.release()


@atexit.register
def _stop_all() -> None:
    for loop in list(_running):
        loop.stop_at_exit()


@cache
def _register_child_exit(_pid: int) -> None:
    """A forked child of `multiprocessing` skips its parent's exit handlers, and would keep its prefetched messages.

    A spawned child exits like any program. A finalizer would stop its clients before its own exit handlers have run.
    """
    util = imported("multiprocessing.util")
    multiprocessing = imported("multiprocessing")
    if util is None or multiprocessing is None or multiprocessing.parent_process() is None:
        return
    own_method = getattr(multiprocessing.current_process(), "_start_method", None)
    if (own_method or multiprocessing.get_start_method()) in ("fork", "forkserver"):
        util.Finalize(None, _stop_all_if_unused, exitpriority=-100)


def _stop_all_if_unused() -> None:
    """`multiprocessing` may call this before it waits for the child's threads, which may still use their clients."""
    if all(thread.daemon or thread is threading.current_thread() for thread in threading.enumerate()):
        _stop_all()
