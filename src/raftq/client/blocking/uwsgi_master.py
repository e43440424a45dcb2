"""Pauses a client's background thread between calls in uWSGI's master process, so that the master can fork safely.

uWSGI forks without resetting Python's GIL. If another thread holds the GIL or waits for it at that moment, the new
worker hangs. Without `enable-threads`, the master never releases the GIL after it has loaded the application, so any
thread that wakes up waits for it forever. A paused thread does not wake up.
"""

import operator
import os
import sys
import threading
from _queue import Empty, SimpleQueue  # gevent replaces the class in `queue`
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any


def is_master() -> bool:
    """Return whether this process is the uWSGI process that forks the workers."""
    uwsgi: Any = sys.modules.get("uwsgi")
    if not hasattr(uwsgi, "masterpid"):
        return False
    master = uwsgi.masterpid()  # 0 without the option `master`: the first process then forks, and becomes worker 1
    return bool(os.getpid() == master if master else uwsgi.worker_id() == 0)


class LoopPause:
    """Blocks an event loop from the end of the main thread's call until the next call of any thread.

    call_soon: schedules a callback in the loop, or raises RuntimeError if the loop has stopped.
    timeout_seconds: how long a caller waits for the loop to pause.
    """

    def __init__(self, call_soon: Callable[[Callable[[], object]], None], timeout_seconds: float) -> None:
        self._call_soon = call_soon
        self._timeout_seconds = min(timeout_seconds, threading.TIMEOUT_MAX)
        self._calls: set[object] = set()
        #: The queue on which the paused loop waits.
        self._wakeups: SimpleQueue[None] | None = None

    def before_call(self, call: object) -> None:
        self._calls.add(call)
        if (wakeups := self._wakeups) is not None:
            wakeups.put(None)

    def after_call(self, call: object) -> None:
        """Pause the loop, unless another call needs it, and wait until its thread has released the GIL."""
        self._calls.discard(call)
        if not self._calls and is_master() and threading.current_thread() is threading.main_thread():
            paused: SimpleQueue[None] = SimpleQueue()
            with suppress(RuntimeError, Empty):
                self._call_soon(partial(self._pause, paused))
                paused.get(timeout=self._timeout_seconds)

    def _pause(self, paused: SimpleQueue[None]) -> None:
        wakeups: SimpleQueue[None] = SimpleQueue()
        self._wakeups = wakeups
        if self._calls:
            paused.put(None)
        else:
            # No bytecode runs between these two calls, so the caller gets the GIL only after this thread has blocked.
            steps: list[Any] = [partial(paused.put, None), wakeups.get]
            list(map(operator.call, steps))
        self._wakeups = None
