"""Binds a client to one event loop, and detects its use from another loop or after a fork.

Connections, tasks and futures belong to the loop that created them. In another loop they would wait forever. So every
operation of a client calls `EventLoopBinding.enter` first.
"""

import asyncio
import inspect
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import CodeType, FrameType

CLOSED = "the client is closed: create another one"
CLOSED_IN_FLIGHT = "it may have happened or not: the client was closed before the answer came"
FORKED = "the client was used before this process was forked: create one in each process"

#: A fork waits at most this long, since its thread may hold a lock that the other thread needs.
_FORK_DELAY_SECONDS_MAX = 10.0
_threads_in_set_up: list[int] = []

_ASYNC_FLAGS = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR | inspect.CO_ITERABLE_COROUTINE
#: (module, function) of the frames under which an event loop runs its callbacks. uvloop has no frames of its own.
_LOOP_FRAMES = frozenset([("asyncio.events", "Handle._run"), ("asyncio.runners", "Runner.run")])
#: The frames that call a logging handler or a finalizer, and that run an imported module.
_PLAIN_FRAMES = frozenset(
    [
        ("logging", "Handler.handle"),
        ("logging", "Logger.callHandlers"),
        ("weakref", "finalize.__call__"),
        ("importlib._bootstrap", "_call_with_frames_removed"),
    ]
)
#: The functions that call the target of a thread.
_THREAD_FRAMES = frozenset(
    [
        ("threading", "Thread.run"),
        ("concurrent.futures.thread", "_WorkItem.run"),
        ("concurrent.futures.thread", "WorkerContext.run"),
    ]
)


@contextmanager
def delaying_forks() -> Iterator[None]:
    """Make other threads wait with a fork. A client's first call imports modules and fills cached properties, and a
    child that inherited their locks could never make a call.
    """
    thread = threading.get_native_id()
    _threads_in_set_up.append(thread)
    try:
        yield
    finally:
        _threads_in_set_up.remove(thread)


def is_setting_up() -> bool:
    """Return whether any thread is in a block of `delaying_forks`."""
    return bool(_threads_in_set_up)


def _wait_for_set_ups() -> None:
    deadline = time.monotonic() + _FORK_DELAY_SECONDS_MAX
    while set(_threads_in_set_up) - {threading.get_native_id()} and time.monotonic() < deadline:
        time.sleep(0.005)


if hasattr(os, "register_at_fork"):  # missing on Windows, which has no fork
    os.register_at_fork(before=_wait_for_set_ups)


def running_loop() -> asyncio.AbstractEventLoop:
    """Like `asyncio.get_running_loop`, but the RuntimeError has advice for a program that uses trio."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        if "trio" not in sys.modules:
            raise
    raise RuntimeError(
        "raftq needs asyncio, and no asyncio event loop is running. Under trio, use the blocking API, such as "
        "raftq.Client, through `trio.to_thread.run_sync`, and run workers with `raftq worker`"
    )


def can_await() -> bool:
    """Return whether the caller runs in a task or a callback of this thread's event loop.

    A running loop does not prove that. Greenlets share a thread, so Playwright's sync API and gevent run plain code
    while the loop of another greenlet counts as running. The stack decides instead, since each greenlet has its own.

    Logging handlers, signal handlers, destructors and imported modules are plain code wherever they run, since nothing
    awaits their results. uvicorn, for example, imports the application in a task. If in doubt, the result is False: a
    blocking call is slower, whereas a coroutine that is never awaited does nothing.

    The same holds for a notebook's statement without `await`, and for a method that is itself the loop's callback.
    """
    if asyncio._get_running_loop() is None:
        return False
    frame: FrameType | None = sys._getframe(1)
    signal_handlers = None
    has_caller = is_top_level = False
    while frame is not None:
        code = frame.f_code
        if code.co_flags & _ASYNC_FLAGS:
            return not is_top_level
        module = str(frame.f_globals.get("__name__"))
        function = module, code.co_qualname
        if function in _LOOP_FRAMES:  # a compiled coroutine has a task, but no frame
            return not is_top_level and (has_caller or asyncio.current_task() is not None)
        if function in _PLAIN_FRAMES or code.co_name == "__del__":
            return False
        if not module.startswith("raftq."):  # a call directly from a coroutine skips the slow search
            if not has_caller and _may_run_uvloop(function, code) and asyncio.current_task() is None:
                return False
            has_caller = True
            is_top_level = is_top_level or not code.co_flags & inspect.CO_OPTIMIZED
            signal_handlers = _signal_handlers() if signal_handlers is None else signal_handlers
            if code in signal_handlers or _is_called_by_a_signal(frame) or _flushes_a_log_handler(frame):
                return False
        frame = frame.f_back
    return "greenlet" not in sys.modules


def _may_run_uvloop(function: tuple[str, str], code: CodeType) -> bool:
    """Without an `asyncio.Runner`, the caller of uvloop's callbacks is the function that has started the loop."""
    names = code.co_names
    return function in _THREAD_FRAMES or "run_forever" in names or "run_until_complete" in names


def _is_called_by_a_signal(frame: FrameType) -> bool:
    """Python passes the interrupted frame to a signal handler. That also identifies a handler that is a callable
    object, or that has already replaced itself.
    """
    takes_two = frame.f_code.co_argcount >= 2 or bool(frame.f_code.co_flags & inspect.CO_VARARGS)
    return takes_two and frame.f_back is not None and any(argument is frame.f_back for argument in _arguments(frame))


def _flushes_a_log_handler(frame: FrameType) -> bool:
    """A buffering handler also sends its records outside `Handler.handle`, as when it is closed."""
    return frame.f_code.co_name in ("flush", "close") and any(
        isinstance(argument, logging.Handler) for argument in _arguments(frame)[:1]
    )


def _arguments(frame: FrameType) -> list[object]:
    """Return the current values of the frame's positional arguments."""
    code = frame.f_code
    values = frame.f_locals
    arguments = [values.get(name) for name in code.co_varnames[: code.co_argcount]]
    if code.co_flags & inspect.CO_VARARGS:
        rest = values.get(code.co_varnames[code.co_argcount + code.co_kwonlyargcount])
        arguments.extend(rest if type(rest) is tuple else ())
    return arguments


def _signal_handlers() -> list[CodeType | None]:
    handlers = (signal.getsignal(number) for number in signal.Signals if number < signal.NSIG)
    return [getattr(getattr(handler, "func", handler), "__code__", None) for handler in handlers]


class EventLoopBinding:
    def __init__(self, on_new_loop: Callable[[], None]) -> None:
        """`on_new_loop` is called whenever the client is first used in an event loop.

        That callback must replace all state that belongs to the previous loop.
        """
        self._on_new_loop = on_new_loop
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pid = 0
        self.is_closed = False

    def enter(self) -> None:
        """Bind the client to the running loop.

        Raises RuntimeError if the client is closed, was used before a fork, or is bound to another open loop.
        """
        if self.is_closed:
            raise RuntimeError(CLOSED)
        loop = running_loop()
        if loop is self._loop:
            return
        if self._loop is not None:
            if self._pid != os.getpid():
                raise RuntimeError(FORKED)
            if not self._loop.is_closed():
                raise RuntimeError(
                    "this client works in another event loop, which is still open: create an AsyncClient in each event "
                    "loop, or share one raftq.Client between threads"
                )
        with delaying_forks():
            self._on_new_loop()
        # Last, so that the next operation repeats a setup that has failed.
        self._loop = loop
        self._pid = os.getpid()

    def time(self) -> float:
        """Return the time of the bound loop. Any thread may call this after the first `enter`."""
        assert self._loop is not None
        return self._loop.time()

    def has_ended(self) -> bool:
        """Return whether the bound loop is closed or the client was never used, so that there is nothing
        to clean up.
        """
        return self._loop is None or self._loop.is_closed()
