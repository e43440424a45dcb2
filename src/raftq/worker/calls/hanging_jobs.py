"""Logs the stack of a job that seems to hang, once.

A job seems to hang if it has shown no progress for much longer than any successful job of its handler has taken.
"""

import asyncio
import math
import sys
import traceback
from collections.abc import Iterable, Iterator, Sequence
from itertools import dropwhile
from types import FrameType
from typing import Any

from raftq.client.consuming.delivery import lease_of
from raftq.client.consuming.lease import WorkSpec
from raftq.client.encoding.tracebacks import frames_of
from raftq.client.log import Log, RateLimitedLog
from raftq.worker.delivery import HandlerDelivery
from raftq.worker.job_state import job_of

#: A job may take `FACTOR` times as long as the longest successful job, and at least `SECONDS_MIN`. `raftq why` has the
#: same minimum, and then refers to the worker's log.
FACTOR = 3
SECONDS_MIN = 60.0
#: Before `SUCCESSES_MIN` jobs have succeeded, their run times say little, so the minimum is `UNKNOWN_SECONDS_MIN`.
SUCCESSES_MIN = 10
UNKNOWN_SECONDS_MIN = 600.0
CHECK_SECONDS = 15.0
FRAMES_MAX = 40

_log = Log("raftq.worker")


class RunTimes:
    """What is usual for one handler, or for one of Django's tasks."""

    def __init__(self) -> None:
        self.successes = 0
        self.longest_seconds = 0.0
        #: Many jobs that hang at the same line share a warning.
        self.log = RateLimitedLog(_log)

    def add_success(self, seconds: float) -> None:
        self.successes += 1
        self.longest_seconds = max(self.longest_seconds, seconds)

    def limit_seconds(self, work: WorkSpec) -> float:
        if work.progress_timeout_seconds is not None:  # the program has said what a hang is
            return math.inf
        if self.successes >= SUCCESSES_MIN:
            return max(SECONDS_MIN, FACTOR * self.longest_seconds)
        if work.timeout_seconds is not None:  # the program's own limit is better than a guess
            return math.inf
        return max(UNKNOWN_SECONDS_MIN, FACTOR * self.longest_seconds)


class HangWatch:
    """Watches the task of one call until `close`."""

    def __init__(
        self, times: RunTimes, work: WorkSpec, task: asyncio.Task[None], deliveries: Sequence[HandlerDelivery]
    ) -> None:
        self._times = times
        self._work = work
        self._task = task
        self._deliveries = deliveries
        self._loop = task.get_loop()
        self._started_at = self._progressed_at = self._loop.time()
        self._progress: list[object] = []
        self._next: asyncio.TimerHandle | asyncio.Task[None] = self._loop.call_later(CHECK_SECONDS, self._check)

    def close(self) -> None:
        self._next.cancel()

    def _check(self) -> None:
        now = self._loop.time()
        records = filter(None, (lease_of(delivery).record for delivery in self._deliveries))
        progress = [record.summary() for record in records]
        if progress != self._progress:
            self._progress = progress
            self._progressed_at = now
        if now - self._progressed_at < self._times.limit_seconds(self._work):
            self._next = self._loop.call_later(CHECK_SECONDS, self._check)
        else:
            self._next = self._loop.create_task(self._report(now - self._started_at))

    async def _report(self, seconds: float) -> None:
        delivery = self._deliveries[0]
        job = job_of(delivery)
        if job.read_process_stack is not None:
            stack = await job.read_process_stack()
        else:
            stack = thread_stack(job.thread_id) or _format(_awaiting_frames(self._task.get_coro()))
        if not self._task.done():
            self._times.log.warning(
                f"{self._work.name} seems to hang. Its stack, with the innermost call last:\n{stack}",
                f"The {lease_of(delivery).subject} has run for {seconds:.0f} s, and is not interrupted. "
                "To limit a job, set timeout_seconds or progress_timeout_seconds. To show that a long job is healthy, "
                "call delivery.report()",
            )


def thread_stack(thread_id: int | None) -> str:
    """Return an empty text if there is no such thread."""
    frame = None if thread_id is None else sys._current_frames().get(thread_id)
    return "" if frame is None else _format(reversed(list(traceback.walk_stack(frame))))


def _awaiting_frames(coroutine: Any) -> Iterator[tuple[FrameType, int]]:
    """`Task.get_stack` has only the outermost frame of a suspended task."""
    while (frame := getattr(coroutine, "cr_frame", None) or getattr(coroutine, "gi_frame", None)) is not None:
        yield frame, frame.f_lineno
        coroutine = getattr(coroutine, "cr_await", None) or getattr(coroutine, "gi_yieldfrom", None)


def _format(entries: Iterable[tuple[FrameType, int]]) -> str:
    """Leave out the frames that only lead to the application's code, and the middle of a deep stack."""
    frames = list(entries)
    own = list(dropwhile(lambda entry: entry[0].f_code.co_name == "<module>" or not frames_of([entry]), frames))
    lines = traceback.StackSummary.extract(iter(own or frames)).format()
    if len(lines) > FRAMES_MAX:
        lines[FRAMES_MAX // 2 : -FRAMES_MAX // 2] = ["  ...\n"]
    return "".join(lines)
