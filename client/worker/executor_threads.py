"""Finds the threads that cancelled jobs have left running in an executor, as with `asyncio.to_thread`.

Cancelling a job does not stop such a thread, and Python waits for it at exit. Meanwhile the job's message is ready
again, so the job would run at the same time as its next attempt.
"""

from __future__ import annotations

import sys
import threading
import time
import traceback

_POLL_SECONDS = 0.02

#: The ids of the executor threads that were busy when a worker ended which had cancelled jobs.
_abandoned: set[int] = set()


def abandon_busy() -> int:
    """Remember the threads that are running a call for a `ThreadPoolExecutor`, and return their number."""
    busy = _busy()
    _abandoned.update(busy)
    return len(busy)


def wait_for_abandoned(seconds: float) -> bool:
    """Wait until the abandoned threads have finished their calls. Return False if that takes longer than `seconds`."""
    until = time.monotonic() + seconds
    while _abandoned & _busy():
        if time.monotonic() >= until:
            return False
        time.sleep(_POLL_SECONDS)
    return True


def _busy() -> set[int]:
    # Executors do not list their calls, and a job may use any executor. So look for `_WorkItem.run` in the stacks.
    return {
        thread
        for thread, innermost in sys._current_frames().items()
        for frame, _ in traceback.walk_stack(innermost)
        if frame.f_code.co_name == "run" and frame.f_globals.get("__name__") == "concurrent.futures.thread"
    } - {threading.get_ident()}  # the worker itself may run in an executor
