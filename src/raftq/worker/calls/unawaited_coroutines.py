"""Fails a job whose handler created a coroutine but never awaited it.

That work was not done, and Python itself only prints a warning.
"""

import asyncio
import functools
import gc
import inspect
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from threading import Lock
from typing import Any

#: The function of `warnings` that Python calls with each coroutine that was never awaited. The public `showwarning`
#: would not do: `logging.captureWarnings` replaces it, and a filter can keep it from being called.
_HOOK_NAME = "_warn_unawaited_coroutine"

#: Keeps that function replaced while at least one worker runs, in any thread.
_hook = ExitStack()
_workers = 0
_lock = Lock()

#: Collects the names of the current job's coroutines that were never awaited.
_found: ContextVar[list[str] | None] = ContextVar("raftq_unawaited", default=None)


@contextmanager
def detection_enabled() -> Iterator[None]:
    """Install the warning hook that `raise_if_unawaited` needs.

    Reference counted, since several workers may run at once and stop in any order.
    """
    global _workers
    with _lock:
        if not _workers:
            _hook.enter_context(_hooked())
        _workers += 1
    try:
        yield
    finally:
        with _lock:
            _workers -= 1
            if not _workers:
                _hook.close()


@contextmanager
def _hooked() -> Iterator[None]:
    """Record the unawaited coroutines of the current job, and warn of all others as usual.

    Nothing is recorded during a garbage collection, since the collector may find a coroutine of another task.
    """
    is_collecting = False
    warn = getattr(warnings, _HOOK_NAME)
    # The block may end only at the interpreter's exit, which clears the variables of this module.
    restore = functools.partial(setattr, warnings, _HOOK_NAME, warn)

    def on_collection(phase: str, _info: dict[str, int]) -> None:
        nonlocal is_collecting
        is_collecting = phase == "start"

    def on_unawaited(coroutine: Any) -> None:
        found = _found.get()
        if found is not None and not is_collecting:
            found.append(coroutine.__qualname__)
        else:
            warn(coroutine)

    setattr(warnings, _HOOK_NAME, on_unawaited)
    gc.callbacks.append(on_collection)
    try:
        yield
    finally:
        gc.callbacks.remove(on_collection)
        restore()


class _ClosingTaskFactory:
    """Wraps a task factory, and closes the coroutine of a task that was cancelled before it started.

    asyncio does that itself. But a factory such as Sentry's puts the coroutine inside its own, which then never awaits
    it. That would fail the job that happens to drop the task.
    """

    def __init__(self, factory: Any) -> None:
        functools.update_wrapper(self, factory)  # Sentry recognizes its factory by an attribute
        self._create_task = factory

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        task = self._create_task(loop, coroutine, **options)
        if inspect.iscoroutine(coroutine):
            task.add_done_callback(functools.partial(_close_if_unstarted, coroutine))
        return task


def _close_if_unstarted(coroutine: Any, task: asyncio.Future[Any]) -> None:
    if task.cancelled() and inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
        coroutine.close()


def _wrap_task_factory(loop: asyncio.AbstractEventLoop) -> None:
    try:
        factory = loop.get_task_factory()
    except NotImplementedError:  # a custom loop need not support factories
        return
    if factory is None or isinstance(factory, _ClosingTaskFactory):
        return
    if getattr(factory, "__module__", None) != "asyncio.tasks":  # other libraries recognize asyncio's eager factory
        loop.set_task_factory(_ClosingTaskFactory(factory))


class raise_if_unawaited:  # noqa: N801 - used like a function. A class is faster than a generator.
    """Raises RuntimeError at the end of the block if a coroutine that was created in it was never awaited."""

    __slots__ = ("_names", "_token")

    def __enter__(self) -> None:
        if (loop := asyncio._get_running_loop()) is not None:
            _wrap_task_factory(loop)  # a program may install a factory at any time
        self._names: list[str] = []
        self._token = _found.set(self._names)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        _found.reset(self._token)
        if self._names and kind is None:
            raise _error_for(self._names[0])


def raise_if_unawaited_so_far() -> None:
    """Raise now what the enclosing `raise_if_unawaited` would raise at its end."""
    if names := _found.get():
        raise _error_for(names[0])


def _error_for(name: str) -> RuntimeError:
    return RuntimeError(f"coroutine '{name}' was never awaited, so its work was not done: write `await` before it")
