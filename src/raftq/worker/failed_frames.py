"""Runs the garbage collector after failed jobs, within a budget of time.

An exception and the frames of its job form reference cycles, which keep the job's variables alive. Python collects by
the number of objects and not by their size, so a few tensors can stay for hours. A collection changes no exception: it
frees only what nobody refers to, and `unawaited_coroutines` blames no job for what it finds.

With a large heap, a collection stops all jobs for a second or more. So timeouts follow `job_time`, which omits it.
"""

import asyncio
import gc
import math
import time
from collections.abc import Callable
from contextvars import Context
from weakref import WeakKeyDictionary

#: The share of the time that these collections may take. Each one stops all jobs of the process.
TIME_SHARE = 0.05
#: Lets the functions that still refer to an error return, and merges the failures of one moment.
DELAY_SECONDS = 0.05


def _collect_unless_disabled() -> None:
    if gc.isenabled():
        gc.collect()


class Collector:
    def __init__(
        self, clock: Callable[[], float] = time.monotonic, collect: Callable[[], None] = _collect_unless_disabled
    ) -> None:
        self._clock = clock
        self._collect = collect
        self._allowed_at = -math.inf
        #: The duration of all past collections, and the start of the current one. Other threads read both at once.
        self._pauses: tuple[float, float | None] = (0.0, None)
        #: The event loops that have a timer for a collection -> the loop's time of the latest failure.
        self._failed_at: WeakKeyDictionary[asyncio.AbstractEventLoop, float] = WeakKeyDictionary()

    def paused_seconds(self) -> float:
        seconds, started_at = self._pauses
        return seconds if started_at is None else seconds + self._clock() - started_at

    def seconds_until_allowed(self) -> float:
        return max(self._allowed_at - self._clock(), 0.0)

    def collect_if_allowed(self) -> bool:
        """Return False if the budget is used up."""
        if self.seconds_until_allowed():
            return False

        started_at = self._clock()
        paused_before = self.paused_seconds()
        self._pauses = (paused_before, started_at)
        try:
            self._collect()
        finally:
            seconds = self._clock() - started_at
            self._pauses = (paused_before + seconds, None)

        self._allowed_at = started_at + seconds / TIME_SHARE
        return True

    def collect_now_or_soon(self) -> None:
        """Call this in an event loop, when nothing refers to the error any more."""
        if not self.collect_if_allowed():
            self.collect_soon()

    def collect_soon(self) -> None:
        """Call this in an event loop. A collection that would exceed the budget is postponed, and never dropped."""
        loop = asyncio.get_running_loop()
        if loop not in self._failed_at:
            self._start_timer(loop)
        self._failed_at[loop] = loop.time()

    def _start_timer(self, loop: asyncio.AbstractEventLoop) -> None:
        seconds = max(self.seconds_until_allowed(), DELAY_SECONDS)
        loop.call_later(seconds, self._on_timer, loop, context=Context())  # the job's context may refer to its objects

    def _on_timer(self, loop: asyncio.AbstractEventLoop) -> None:
        is_error_in_use = loop.time() - self._failed_at[loop] < DELAY_SECONDS / 2
        if self.collect_if_allowed() and not is_error_in_use:
            del self._failed_at[loop]
        else:
            self._start_timer(loop)


#: All workers of a process share its budget.
collector = Collector()


def job_time() -> float:
    """Return the time of the running event loop, without these collections."""
    return asyncio.get_running_loop().time() - collector.paused_seconds()
