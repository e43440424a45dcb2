"""Logs what a starting worker waits for, since it serves no queue until then."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from raftq.client.log import Log

#: The time until the first line. The next lines follow whenever the wait has doubled.
QUIET_SECONDS = 5.0

_log = Log("raftq.worker")


@contextmanager
def logged_if_slow(step: str) -> Iterator[None]:
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def log(seconds: float) -> None:
        nonlocal timer
        _log.info("no queue is served yet: the worker has waited %g s for %s", seconds, step)
        timer = loop.call_later(seconds, log, 2 * seconds)

    timer = loop.call_later(QUIET_SECONDS, log, QUIET_SECONDS)
    try:
        yield
    finally:
        timer.cancel()
