"""Logs the jobs that raise `PauseQueue`: a summary per queue, and a warning about a message that keeps pausing it."""

import asyncio
from collections import Counter
from dataclasses import dataclass
from typing import Literal

from raftq.client.consuming.delivery import Delivery
from raftq.client.log import Log
from raftq.worker.failures.failure_log import PERIOD_SECONDS, label

#: A warning is logged when one message has asked for this many pauses in one worker, and again each time that this
#: number has grown tenfold.
PAUSES_TO_WARN = 5
#: Maximum number of messages whose pauses are counted.
MESSAGES_MAX = 10_000

_WARNING_COUNTS = frozenset(PAUSES_TO_WARN * 10**power for power in range(7))

#: What a job has asked to pause.
Scope = Literal["queue", "group"]

_log = Log("raftq.worker")


@dataclass
class _Period:
    """The time after a logged pause, in which the further pauses of its queue are only counted."""

    timer: asyncio.TimerHandle
    omitted: int = 0
    longest_seconds: float = 0.0
    has_warned: bool = False


class PauseLog:
    def __init__(self) -> None:
        self._periods: dict[tuple[str, Scope], _Period] = {}
        #: Queue and id of a message -> number of pauses that it has asked for. Oldest first.
        self._pauses: Counter[tuple[str, str]] = Counter()

    def log(self, delivery: Delivery, seconds: float, scope: Scope = "queue") -> None:
        queue = delivery.queue
        if (period := self._periods.get((queue, scope))) is None:
            timer = asyncio.get_running_loop().call_later(PERIOD_SECONDS, self._end_period, queue, scope)
            period = self._periods[queue, scope] = _Period(timer)
            _log.info("%s is released, and asked to pause its %s for %g s", label(delivery), scope, seconds)
        else:
            period.omitted += 1
            period.longest_seconds = max(period.longest_seconds, seconds)
        self._pauses[queue, delivery.id] += 1
        if (count := self._pauses[queue, delivery.id]) in _WARNING_COUNTS and not period.has_warned:
            period.has_warned = True
            _log.warning(
                "%s has asked to pause its %s %d times. It keeps its position, so it blocks the %s for as long "
                "as it raises PauseQueue. If only this message is refused, raise another exception for it",
                label(delivery),
                scope,
                count,
                scope,
            )
        if len(self._pauses) > MESSAGES_MAX:
            del self._pauses[next(iter(self._pauses))]

    def close(self) -> None:
        for queue, scope in list(self._periods):
            self._end_period(queue, scope)

    def _end_period(self, queue: str, scope: Scope) -> None:
        period = self._periods.pop((queue, scope))
        period.timer.cancel()
        if period.omitted:
            text = "%d more attempts in %s were released, and asked to pause %s for up to %g s"
            _log.info(
                text, period.omitted, queue, "their groups" if scope == "group" else "the queue", period.longest_seconds
            )
