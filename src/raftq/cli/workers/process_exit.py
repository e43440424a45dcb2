"""Ends the process of `raftq worker` if cancelled jobs have left work behind, for which Python would wait."""

import asyncio
import atexit
import logging
import multiprocessing
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from concurrent.futures import thread as thread_executors
from contextlib import suppress
from multiprocessing.process import BaseProcess
from queue import Empty
from typing import Any, NoReturn

from raftq.client.log import Log
from raftq.worker.threads.executor_threads import HANDLER_THREAD_NAME, Leftovers

#: How long to wait for the threads and processes of cancelled jobs after the worker has stopped.
JOIN_SECONDS = 0.5
_POLL_SECONDS = 0.02

_log = Log("raftq.worker")


def replace_default_executor() -> None:
    """Give the hooks and lifespans threads of their own, because cancelled jobs may still occupy all others."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(thread_name_prefix="asyncio"))


def wind_down(leftovers: Leftovers) -> bool:
    """Wait for the work that may finish. Return whether Python can exit normally. If not, call `exit_now`."""
    if leftovers.has_interrupted_jobs:
        return _end_interrupted_work()
    if not leftovers.threads:
        return True
    _shut_down_executors()
    while stuck := leftovers.threads:
        threads = _awaited_threads()
        if all(thread.ident in stuck for thread in threads) and not any(map(_has_queued_calls, threads)):
            atexit._run_exitfuncs()
            return False
        time.sleep(_POLL_SECONDS)
    return True


def _end_interrupted_work() -> bool:
    _shut_down_executors()
    deadline = time.monotonic() + JOIN_SECONDS
    while _awaited_threads() or _has_handler_threads() or any(not c.daemon for c in multiprocessing.active_children()):
        if time.monotonic() >= deadline:
            _log.warning("jobs were cancelled, so their threads and multiprocessing children end with the worker")
            _kill(multiprocessing.active_children())
            return False
        time.sleep(_POLL_SECONDS)
    return True


def _kill(children: list[BaseProcess]) -> None:
    """First keep each `Pool` from replacing its processes, as its `terminate` does. That method itself can block."""
    keepers = []
    if pools := sys.modules.get("multiprocessing.pool"):
        for thread in threading.enumerate():
            if getattr(thread, "_target", None) == pools.Pool._handle_workers:
                vars(thread)["_state"] = pools.TERMINATE
                keepers.append(thread)

    for child in children:
        child.kill()

    # A thread that had already checked its state replaces the processes once more.
    deadline = time.monotonic() + JOIN_SECONDS  # one for all, since the thread of a `ThreadPool` never wakes
    for thread in keepers:
        thread.join(max(deadline - time.monotonic(), 0.0))
    for child in _daemon_children():
        child.kill()


def _daemon_children() -> list[BaseProcess]:
    return [child for child in multiprocessing.active_children() if child.daemon]


def _shut_down_executors() -> None:
    """Let the threads and processes of all executors exit after their queued calls, as Python does at its exit."""
    for shut_down in getattr(threading, "_threading_atexits", ()):
        threading.Thread(target=shut_down, daemon=True).start()  # each blocks until the calls have finished


def _awaited_threads() -> list[threading.Thread]:
    """Return the threads for which Python waits at its exit."""
    return [each for each in threading.enumerate() if not each.daemon and each is not threading.current_thread()]


def _has_queued_calls(thread: threading.Thread) -> bool:
    """Return whether calls wait for the executor of this thread. Its queue can only be read by emptying it."""
    queue: Any = thread_executors._threads_queues.get(thread)
    items = []
    with suppress(Empty):
        while queue is not None:
            items.append(queue.get_nowait())
    for item in items:
        queue.put(item)
    return any(item is not None and not item.future.cancelled() for item in items)


def _has_handler_threads() -> bool:
    return any(thread.name == HANDLER_THREAD_NAME for thread in threading.enumerate())


def exit_if_threads_hang(code: int) -> None:
    """Exit at once if handlers are still running in threads, because Python's normal shutdown can fail in that case."""
    deadline = time.monotonic() + JOIN_SECONDS
    while _has_handler_threads():
        if time.monotonic() >= deadline:
            exit_now(code)
        time.sleep(_POLL_SECONDS)


def exit_now(code: int) -> NoReturn:
    """Flush the logs and exit at once, without Python's normal shutdown."""
    logging.shutdown()
    sys.stdout.flush()

    # A normal shutdown would end these too, such as the processes of a `Pool`.
    _kill(_daemon_children())
    os._exit(code)
