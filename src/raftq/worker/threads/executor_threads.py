"""Finds the calls that cancelled jobs have left running in a `ThreadPoolExecutor`, as with `asyncio.to_thread`.

Cancelling a job does not stop such a call, and Python waits for it at exit. Executors do not list their calls, and a
job may use any executor, so this module reads the stacks of the threads.
"""

import asyncio
import sys
import threading
import traceback
from concurrent.futures import Future
from typing import Any, NamedTuple

#: Name of all handler threads. They belong to no executor.
HANDLER_THREAD_NAME = "raftq-handler"


class ExecutorCall(NamedTuple):
    thread_id: int
    #: What was submitted, or None if the executor does not show that.
    function: object


class Leftovers:
    """Tracks the executor calls that may still be running after a worker has cancelled their jobs."""

    def __init__(self) -> None:
        #: Set before the shutdown cancels the jobs that still run.
        self.is_grace_over = False
        #: Whether the shutdown has cancelled a job. Its message is ready again, so its work must not go on, and any
        #: thread or child process may be doing that work.
        self.has_interrupted_jobs = False
        #: The thread of each call that a job was awaiting when it was cancelled earlier, as by its timeout.
        self._calls: dict[Future[Any], int] = {}

    def on_cancellation(self) -> None:
        if self.is_grace_over:
            self.has_interrupted_jobs = True
            return
        calls = self._calls | {future: call.thread_id for future, call in abandoned_calls().items()}
        self._calls = {call: thread for call, thread in calls.items() if not call.done()}

    @property
    def threads(self) -> set[int]:
        """The ids of the threads that still run a call of a job that was cancelled before the shutdown."""
        return {thread for call, thread in self._calls.items() if not call.done()}


def running_calls() -> dict[Future[Any], ExecutorCall]:
    """Return each call that an executor is running, by its future."""
    skipped = {thread.ident for thread in threading.enumerate() if thread.name == HANDLER_THREAD_NAME}
    skipped.add(threading.get_ident())  # the worker itself may run in an executor

    return {
        item.future: ExecutorCall(thread, _function_of(item))
        for thread, innermost in sys._current_frames().items()
        if thread not in skipped
        for frame, _ in traceback.walk_stack(innermost)
        if frame.f_code.co_name == "run" and frame.f_globals.get("__name__") == "concurrent.futures.thread"
        if hasattr(item := frame.f_locals.get("self"), "future") and item is not None
    }


def _function_of(work_item: object) -> object:
    task = getattr(work_item, "task", None)
    return task[0] if isinstance(task, tuple) else None


def abandoned_calls() -> dict[Future[Any], ExecutorCall]:
    """Return those of the `running_calls` for which a task was waiting until it was cancelled."""
    return {future: call for future, call in running_calls().items() if _has_cancelled_waiter(future)}


def _has_cancelled_waiter(call: Future[Any]) -> bool:
    """Tell a cancelled job's call from the program's other work: asyncio links its own future to the executor's with a
    callback, and cancels its own future together with the task that awaits it.
    """
    return any(
        isinstance(waiter := cell.cell_contents, asyncio.Future) and waiter.cancelled()
        for callback in tuple(getattr(call, "_done_callbacks", ()))
        if getattr(callback, "__module__", None) == "asyncio.futures"
        for cell in getattr(callback, "__closure__", None) or ()
    )
