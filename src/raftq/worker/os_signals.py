"""Stops workers gracefully on SIGTERM and SIGINT, without taking those signals away from the program.

A signal handler that the program has installed is left in place. The default handlers are restored after the last
worker has stopped. Forked children get the program's original signal handlers, so that they exit when a job terminates
them.
"""

import asyncio
import math
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from time import monotonic
from types import FrameType
from typing import Any, NamedTuple

from raftq.client.log import Log

NUMBERS = (signal.SIGTERM, signal.SIGINT)
#: How long a program may keep running after a signal has stopped its worker, before the signal is raised again with its
#: default effect.
EXIT_GRACE_SECONDS = 5.0
#: The same signal within this time is a copy. A launcher such as `uv run` forwards a signal that the whole process
#: group has got, and may wait 0.2 s before that.
COPY_SECONDS = 0.5

_log = Log("raftq.worker")


class _Worker(NamedTuple):
    loop: asyncio.AbstractEventLoop
    stop: Callable[[], object]


class _Handler(NamedTuple):
    ours: Any
    #: The signal handler that `ours` has replaced.
    previous: Any


_workers: list[_Worker] = []
#: The last signal that stopped the running workers, and its monotonic time.
_received: int | None = None
_received_at = -math.inf
_handlers: dict[int, _Handler] = {}
#: Per thread, the signal mask from before a fork, to restore afterwards.
_forking = threading.local()


@contextmanager
def stopped_by_signals(stop: Callable[[], object]) -> Iterator[None]:
    """Call `stop` in the event loop on each SIGTERM and SIGINT during the block. Use it in the main thread only."""
    global _received
    worker = _Worker(asyncio.get_running_loop(), stop)
    for number in NUMBERS:
        handler = signal.getsignal(number)
        if _is_default_handler(handler):
            handle(number, _stop_workers)
        elif handler is not _stop_workers:
            _log.info("the program handles %s itself, so it has to stop its worker", signal.Signals(number).name)
    if not _workers:
        _received = None
    _workers.append(worker)
    try:
        yield
    finally:
        _workers.remove(worker)
        if not _workers:
            for number in NUMBERS:
                _restore_handler(number)
            if _received is not None:
                tasks = asyncio.all_tasks()
                worker.loop.call_later(
                    EXIT_GRACE_SECONDS, _reraise_if_still_running, _received, asyncio.current_task(), tasks
                )


def handle(number: int, handler: Callable[[int, FrameType | None], object]) -> None:
    """Install a signal handler for this process only. Forked children get the previous handler back."""
    _watch_forks()
    _handlers[number] = _Handler(handler, signal.signal(number, handler))


def exit_cleanly(_number: int, _frame: FrameType | None) -> None:
    """Signal handler that exits with status 0.

    A program that does nothing but run a worker uses it during startup, until the worker installs its own signal
    handlers.
    """
    sys.exit(0)


def _is_default_handler(handler: Any) -> bool:
    """Return whether this signal handler is a default, and was not installed by the program.

    The SIGINT handler that `asyncio.run` installs also counts as a default.
    """
    is_of_asyncio = isinstance(getattr(getattr(handler, "func", None), "__self__", None), asyncio.Runner)
    return is_of_asyncio or handler in (signal.SIG_DFL, signal.SIG_IGN, signal.default_int_handler, exit_cleanly)


def _stop_workers(number: int, _frame: FrameType | None) -> None:
    global _received, _received_at
    running = [worker for worker in _workers if not worker.loop.is_closed()]
    if running:
        is_copy = number == _received and monotonic() < _received_at + COPY_SECONDS
        if is_copy:
            return
        _received = number
        _received_at = monotonic()
        for worker in running:
            worker.loop.call_soon_threadsafe(worker.stop)
    else:  # a library such as uvicorn reinstalled this signal handler after the last worker had stopped
        _restore_handler(number)
        signal.raise_signal(number)


def _restore_handler(number: int) -> None:
    handler = _handlers.get(number)
    if handler is not None and signal.getsignal(number) is handler.ours:
        signal.signal(number, signal.SIG_DFL if handler.previous is exit_cleanly else handler.previous)


def _reraise_if_still_running(number: int, task: asyncio.Task[Any] | None, tasks: set[asyncio.Task[Any]]) -> None:
    """Raise the signal again with its default effect, unless the program is exiting or the task that ran the worker is
    still running.
    """
    if (task is None or task.done()) and any(not other.done() and not other.cancelling() for other in tasks):
        name = signal.Signals(number).name
        _log.info("the program still runs %g s after its worker: it gets the %s, too", EXIT_GRACE_SECONDS, name)
        signal.raise_signal(number)


@cache
def _watch_forks() -> None:
    if hasattr(os, "register_at_fork"):  # missing on Windows, which has no fork
        os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_in_child)


def _before_fork() -> None:
    """Block the signals during a fork.

    Otherwise a signal could reach the child while it still has this module's signal handlers, and would be lost.
    """
    _forking.blocked = signal.pthread_sigmask(signal.SIG_BLOCK, list(_handlers))


def _after_fork() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.blocked)


def _in_child() -> None:
    _workers.clear()
    for number in _handlers:
        _restore_handler(number)
    _after_fork()
