"""`@worker.lifespan`: keeps a shared resource, such as a database pool, open while the worker runs.

Each lifespan becomes an `on_start` hook and an `on_stop` hook. Its context manager is entered and exited in one task or
thread of its own, since task groups, context variables and SQLite's connections require that.
"""

import asyncio
import inspect
import math
import os
import traceback
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from contextvars import copy_context
from functools import partial
from typing import Any, Protocol, overload

from raftq.client.blocking.background_loop import BackgroundLoop
from raftq.client.log import Log
from raftq.worker.threads.thread_pool import Escaped, ThreadPool, cancel_and_wait, name_of

Hook = Callable[[], Any]

_log = Log("raftq.worker")


class Lifespan[T]:
    """A shared resource of a worker, as `Worker.lifespan` returns it. Handlers read its `value`."""

    def __init__(self, function: Callable[[], Any], *, process: bool = False) -> None:
        self._name = name_of(function)
        self._is_child_only = process
        if inspect.iscoroutinefunction(function):
            raise TypeError(
                f"{self._name} needs a `yield`: open the resource before it, and close the resource after it"
            )
        self._is_async = inspect.isasyncgenfunction(inspect.unwrap(function))
        self._function: Callable[[], Any] = function
        if inspect.isasyncgenfunction(function):
            self._function = asynccontextmanager(function)
        elif inspect.isgeneratorfunction(function):
            self._function = contextmanager(function)
        #: The yielded value and the overrides. The last one is current.
        self._values: list[T] = []

    @property
    def value(self) -> T:
        """What the function has yielded in this process. Raises RuntimeError while the lifespan is not open."""
        if not self._values:
            where = " that runs in a process, since the lifespan has process=True" if self._is_child_only else ""
            raise RuntimeError(
                f"the lifespan {self._name} is open only while its worker runs: read its value in a handler{where}. In "
                f"a test, write `with {self._name}.override(value):`"
            )
        return self._values[-1]

    @contextmanager
    def override(self, value: T) -> Iterator[T]:
        """Use this `value` during a `with` block, for example a mock. A worker or a `Recorder` that starts in the block
        does not call the lifespan's function. Child processes are not affected.
        """
        self._values.append(value)
        try:
            yield value
        finally:
            self._values.pop()

    @contextmanager
    def _opened(self) -> Iterator[None]:
        if self._values:
            yield
            return
        manager = self._function()
        if not hasattr(manager, "__enter__"):
            raise TypeError(
                f"{self._name} returned {type(manager).__name__}, which is not a plain context manager: write `yield` "
                "instead of `return`, and `async def` if the resource needs `async with`"
            )
        with manager as value, self.override(value):
            yield

    @asynccontextmanager
    async def _opened_in_loop(self) -> AsyncIterator[None]:
        if self._values:
            yield
        elif self._is_async:
            async with self._function() as value:
                with self.override(value):
                    yield
        else:
            # A pool of its own reuses one thread for both calls.
            thread = ThreadPool()
            context = copy_context()
            stack = ExitStack()
            try:
                await thread.call(context.run, stack.enter_context, self._opened())
                try:
                    yield
                finally:
                    await thread.call(context.run, stack.close)
            finally:
                thread.close()


class LifespanDecorator(Protocol):
    """What `Worker.lifespan` returns if it is called with options."""

    @overload
    def __call__[T](self, function: Callable[[], AsyncIterator[T]], /) -> Lifespan[T]: ...
    @overload
    def __call__[T](self, function: Callable[[], Iterator[T]], /) -> Lifespan[T]: ...
    @overload
    def __call__[T](self, function: Callable[[], AbstractContextManager[T]], /) -> Lifespan[T]: ...
    @overload
    def __call__[T](self, function: Callable[[], AbstractAsyncContextManager[T]], /) -> Lifespan[T]: ...


class LifespanRunner:
    """Opens and closes one lifespan: with `start` and `stop` in an event loop, or with `start_here` and `stop_here` in
    the calling thread if the lifespan is not async. Stopping a lifespan that has not started does nothing.

    on_failure: called if the open lifespan fails, as when a task of its task group raises. `stop` raises the error.
    """

    def __init__(self, lifespan: Lifespan[Any], on_failure: Callable[[], None]) -> None:
        self._lifespan = lifespan
        self._on_failure = on_failure
        self.name = lifespan._name
        self.is_async = lifespan._is_async
        self._stack = ExitStack()
        #: While the lifespan is open in an event loop: the task that holds it, and the event that makes the task exit.
        self._holder: tuple[asyncio.Task[None], asyncio.Event] | None = None

    def start_here(self) -> None:
        self._stack.enter_context(self._lifespan._opened())

    def stop_here(self) -> None:
        self._stack.close()

    async def start(self) -> None:
        opened = asyncio.get_running_loop().create_future()
        closing = asyncio.Event()
        task = asyncio.create_task(self._hold(opened, closing))
        try:
            await asyncio.wait([opened, task], return_when=asyncio.FIRST_COMPLETED)
        finally:
            if opened.done():
                self._holder = task, closing
            else:
                await cancel_and_wait(task, self.name)
        if not opened.done():
            task.result()

    async def stop(self) -> None:
        if self._holder is not None:
            task, closing = self._holder
            self._holder = None
            closing.set()
            await task

    async def _hold(self, opened: asyncio.Future[None], closing: asyncio.Event) -> None:
        try:
            async with self._lifespan._opened_in_loop():
                opened.set_result(None)
                await closing.wait()
        except (SystemExit, KeyboardInterrupt) as error:
            raise Escaped(f"{type(error).__name__}: {error}") from error
        finally:
            if opened.done() and not closing.is_set():
                _log.error("the lifespan %s has ended before its worker", self.name)
                self._on_failure()


class Lifespans:
    """The lifespans of one worker, and their hooks.

    open_client: makes `worker.client` available in the current event loop.
    """

    def __init__(self, open_client: Callable[[], AbstractAsyncContextManager[Any]]) -> None:
        self.runners: list[LifespanRunner] = []
        #: `id` of a hook -> the blocking hook that replaces it in a child process.
        self._child_hooks: dict[int, Hook] = {}
        #: `id` of each `on_start` hook that the main process skips if it has child processes.
        self._child_only: set[int] = set()
        self._child_client = LifespanRunner(Lifespan(open_client), lambda: None)
        self._child_loop: BackgroundLoop | None = None

    def add(self, lifespan: Lifespan[Any], on_failure: Callable[[], None]) -> tuple[Hook, Hook]:
        """Return the lifespan's `on_start` hook and its `on_stop` hook."""
        runner = LifespanRunner(lifespan, lambda: on_failure() if self._child_loop is None else _exit_child())
        self.runners.append(runner)
        start = self._hook(runner, runner.start, runner.start_here)
        if lifespan._is_child_only:
            self._child_only.add(id(start))
        return start, self._hook(runner, runner.stop, runner.stop_here)

    def _hook(self, runner: LifespanRunner, in_loop: Callable[[], Coroutine[Any, Any, None]], here: Hook) -> Hook:
        hook = partial(in_loop)
        in_child = partial(self._run_in_child, in_loop) if runner.is_async else partial(here)
        vars(hook)["__name__"] = vars(in_child)["__name__"] = runner.name  # for the log
        self._child_hooks[id(hook)] = in_child
        return hook

    def for_parent(self, on_start: Sequence[Hook]) -> list[Hook]:
        """Return the `on_start` hooks for a main process that has child processes."""
        return [hook for hook in on_start if id(hook) not in self._child_only]

    def for_child(self, hooks: Sequence[Hook]) -> list[Hook]:
        """Return the hooks for a child process, which calls only blocking hooks."""
        return [self._child_hooks.get(id(hook), hook) for hook in hooks]

    def _run_in_child(self, step: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """A child process runs its jobs in the main thread, so its async lifespans share an event loop in another."""
        if self._child_loop is None:
            self._child_loop = BackgroundLoop(math.inf, at_exit=self._child_client.stop)
            self._child_loop.call(self._child_client.start())
        self._child_loop.call(step())


def _exit_child() -> None:
    """Exit a child process whose lifespan has failed. The worker replaces it. Otherwise all its jobs would fail."""
    traceback.print_exc()
    os._exit(1)
