"""Runs the program's handlers and hooks in threads and tasks that can be abandoned if they hang.

A thread cannot be cancelled. A thread that hangs is abandoned: the next call gets another thread, and Python does not
wait for the old thread at exit. A task can be cancelled, but a bare `except:` around an `await` also catches the
cancellation. Such a task keeps running until the program exits, and nothing waits for it.
"""

import asyncio
import ctypes
import inspect
import operator
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import closing, suppress
from contextvars import copy_context
from dataclasses import FrozenInstanceError
from functools import partial
from queue import SimpleQueue
from types import AsyncGeneratorType, GeneratorType
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from raftq.client.log import Log
from raftq.worker.threads import django_connections
from raftq.worker.threads.executor_threads import HANDLER_THREAD_NAME, Leftovers, running_calls
from raftq.worker.threads.forks import await_and_end_forks, call_and_end_forks

if TYPE_CHECKING:
    from raftq.worker.threads.call_queue import CallQueue

#: Types of lazy return values, which do no work until something iterates over them.
LAZY = (GeneratorType, AsyncGeneratorType, map, filter)
#: How long a cancelled task may take to clean up before it is abandoned.
CLEAN_UP_SECONDS = 5.0

_log = Log("raftq.worker")

Scope = Callable[[Callable[[], Any]], Any]


class Outcome(NamedTuple):
    """The return value or the exception of a call.

    Exceptions are passed in this tuple because `Future.set_exception` refuses StopIteration.
    """

    value: Any = None
    error: BaseException | None = None


_Call = tuple[asyncio.Future[Outcome], Callable[[], Any]]


class Runner(Protocol):
    """Makes calls in a thread, as `HeldThread` does."""

    def run(self, call: Callable[[], Any]) -> asyncio.Future[Outcome]: ...


class Escaped(Exception):
    """Wraps an exception, such as SystemExit or StopIteration, that would stop or hang the event loop if a task raised
    it.
    """


def own_error(error: BaseException) -> BaseException:
    """Return the exception that a handler has raised, if another one has taken its place on the way.

    A `@contextmanager` sets the traceback of each exception that passes it, which fails for a frozen dataclass.
    """
    if isinstance(error, Escaped):
        return error.__cause__ or error
    if isinstance(error, FrozenInstanceError) and "'__traceback__'" in str(error):
        return error.__context__ or error
    return error


class ThreadPool:
    """An unbounded thread pool: one thread per running call, and idle threads are reused.

    Use it from one event loop only.
    """

    def __init__(self) -> None:
        from raftq.worker.threads.call_queue import CallQueue  # a program that only enqueues does not need it

        self._loop = asyncio.get_running_loop()
        self._calls = CallQueue[_Call]()
        self._thread_count = 0
        #: The calls that have ended. They share one wake-up of the event loop.
        self._done: deque[tuple[asyncio.Future[Outcome], Outcome]] = deque()
        self._is_loop_woken = False
        #: The calls that are running in threads, even if their futures are cancelled.
        self.running: dict[asyncio.Future[Outcome], Callable[[], Any]] = {}
        self.leftovers = Leftovers()

    @property
    def busy(self) -> int:
        return len(self.running)

    async def call(
        self,
        function: Callable[..., Any],
        *args: Any,
        scope: Scope = operator.call,
        is_async: bool | None = None,
        thread: Runner | None = None,
        lazy_error: type[TypeError] = TypeError,
    ) -> Any:
        """Call the function, in a thread unless it is async, and return its result. If it returns an awaitable or a
        future, as an `async def` under a synchronous decorator does, wait for that too. Raises `lazy_error` if it
        returns a lazy iterator, whose work was not done.

        scope: is called in the thread with the call of a synchronous function, and makes that call.
        is_async: the result of `inspect.iscoroutinefunction`, which is slow, if the caller has cached it.
        thread: runs a synchronous function, instead of any idle thread.
        """
        try:
            if inspect.iscoroutinefunction(function) if is_async is None else is_async:
                result = await await_and_end_forks(function(*args))
            else:
                call = partial(copy_context().run, scope, partial(function, *args))
                result, error = await (thread or self).run(call)
                if error is not None:
                    raise error
            while result is not None and (has_type(result, Awaitable, Future) or _is_old_coroutine(result)):
                result = await await_and_end_forks(asyncio.wrap_future(result) if has_type(result, Future) else result)
        except asyncio.CancelledError:
            self.leftovers.on_cancellation()
            raise
        except (StopIteration, SystemExit, KeyboardInterrupt) as error:
            raise Escaped(f"{type(error).__name__}: {error}") from error
        if result is not None:
            check_result(name_of(function), result, lazy_error)
        return result

    def run(self, call: Callable[[], Any]) -> asyncio.Future[Outcome]:
        """Make the call in an idle thread, or in a new one."""
        future: asyncio.Future[Outcome] = self._loop.create_future()
        if self._thread_count <= len(self.running):
            threading.Thread(target=self._work, args=[self._calls], name=HANDLER_THREAD_NAME, daemon=True).start()
            self._thread_count += 1

        self.running[future] = call
        self._calls.put((future, call))
        return future

    def _work(self, calls: CallQueue[_Call]) -> None:
        """The body of each thread."""
        bell: SimpleQueue[None] = SimpleQueue()
        with django_connections.pool_thread():
            taken = calls.take_or_rest(bell) or calls.wait(bell)
            while taken is not None:
                future, call = taken
                outcome = outcome_of(call)

                # Rest before the report, so that a call which follows from it wakes this thread, and no colder one.
                taken = calls.take_or_rest(bell)
                self._done.append((future, outcome))
                del future, call, outcome  # before the report, since a garbage collection may follow it
                self._wake_loop()
                taken = taken or calls.wait(bell)

    def _wake_loop(self) -> None:
        if not self._is_loop_woken:
            self._is_loop_woken = True
            with suppress(RuntimeError):  # the event loop is already closed
                self._loop.call_soon_threadsafe(self._on_calls_done)

    def close(self) -> None:
        """Stop the idle threads now, and the busy threads after their calls."""
        self._calls.close()
        self._calls = type(self._calls)()  # a later call needs a new thread
        self._thread_count = 0
        if count := len(running_calls() if self.leftovers.has_interrupted_jobs else self.leftovers.threads):
            _log.warning(
                "jobs were cancelled, but %d calls in executors such as `asyncio.to_thread` are still running: threads "
                "cannot be cancelled",
                count,
            )

    def _on_calls_done(self) -> None:
        self._is_loop_woken = False  # first, so that a call that ends from here on wakes the loop again
        while self._done:
            future, outcome = self._done.popleft()
            del self.running[future]
            if not future.done():
                future.set_result(outcome)
            else:
                _collect_after_abandoned_call()


def _collect_after_abandoned_call() -> None:
    """The call has outlived its job, so the collection after that job could not free its variables."""
    from raftq.worker import failed_frames  # a program that only enqueues does not need it

    failed_frames.collector.collect_soon()


async def call_in_own_thread(function: Callable[[], object]) -> None:
    """Like `asyncio.to_thread`, but never wait for a thread of the default executor, which jobs may have used up."""
    with closing(ThreadPool()) as threads:
        await threads.call(function)


def outcome_of(call: Callable[[], Any]) -> Outcome:
    try:
        return Outcome(django_connections.call_like_request(partial(call_and_end_forks, call)))
    except BaseException as error:
        return Outcome(error=own_error(error))


def has_type(result: Any, *types: type) -> bool:
    """Like `isinstance`, but without reading `result.__class__`, which on a lazy proxy object may raise or query a
    database.
    """
    return issubclass(type(result), types)


def _is_old_coroutine(result: Any) -> bool:
    return has_type(result, GeneratorType) and inspect.isawaitable(result)


def check_result(name: str, result: Any, lazy_error: type[TypeError]) -> None:
    """Raises `lazy_error` if the function `name` returned a lazy iterator, since its work was then not done."""
    if has_type(result, *LAZY):
        kind = type(result).__name__
        raise lazy_error(f"{name} returned a {kind}, whose work was not done: iterate over it there")


def name_of(function: Callable[..., Any]) -> str:
    """Return the name of a function for error messages."""
    return str(getattr(function, "__name__", None) or repr(function))


async def wait(task: asyncio.Task[Any], seconds: float) -> None:
    """Wait up to `seconds` for the task to finish.

    This replaces `asyncio.wait`, which has several times the overhead for a single task.
    """
    loop = asyncio.get_running_loop()
    waiter = loop.create_future()

    def wake(_: object = None) -> None:
        if not waiter.done():
            waiter.set_result(None)

    task.add_done_callback(wake)
    timer = loop.call_later(seconds, wake)
    try:
        await waiter
    finally:
        timer.cancel()
        task.remove_done_callback(wake)


async def cancel_and_wait(task: asyncio.Task[Any], name: str, *, always: bool = False) -> None:
    """Cancel the task unless it is done, and wait until it finishes. Abandon it after CLEAN_UP_SECONDS, or at once if
    this call is cancelled.

    always: wait without a timeout.
    """
    if task.done():
        return
    task.cancel()
    try:
        await asyncio.wait({task}, timeout=None if always else CLEAN_UP_SECONDS)
    finally:
        if not task.done():
            _abandon(task, name)


async def cancel_other_tasks() -> None:
    """Cancel all other tasks of the event loop, and abandon those that keep running, since `asyncio.run` would wait for
    them forever.
    """
    others = asyncio.all_tasks() - {asyncio.current_task()}
    await asyncio.gather(
        *[cancel_and_wait(task, getattr(task.get_coro(), "__qualname__", task.get_name())) for task in others]
    )


def _abandon(task: asyncio.Task[Any], name: str) -> None:
    _log.error(
        "abandoned %s, which keeps running after its cancellation. It has at most %g s to clean up. If it catches "
        "asyncio.CancelledError with `except:`, write `except Exception:`",
        name,
        CLEAN_UP_SECONDS,
    )
    task.cancel()  # cancel again: the task may have caught only the first cancellation
    asyncio._unregister_task(task)  # otherwise `asyncio.run` would wait for the task at shutdown
    # Keep the task from being garbage collected, with an extra reference. Python closes an unreferenced coroutine by
    # raising GeneratorExit in it. This coroutine has swallowed its cancellation, so it would swallow GeneratorExit too,
    # and never return.
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(task))
    task.add_done_callback(lambda done: ctypes.pythonapi.Py_DecRef(ctypes.py_object(done)))
