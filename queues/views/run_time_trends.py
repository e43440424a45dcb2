"""Notices in memory when the jobs of a queue begin to run much longer than before.

The input is the run times that `job_timings` samples. They are averaged over *periods*, and the last two periods are
compared with the median of the earlier ones. Averages are geometric, so that a single long job changes little.
"""

from __future__ import annotations

from array import array
from math import exp, log
from statistics import median
from typing import Final, NamedTuple

from raftq.queues.state import State
from raftq.queues.views.failure_shares import linger_ms
from raftq.queues.views.observer import QueueObserver

#: A period ends when it has this length and this many samples.
_PERIOD_MS: Final = 15_000
_PERIOD_SAMPLES: Final = 3
_PERIODS_MIN: Final = 5
_PERIODS_MAX: Final = 240
#: A period is slow if its jobs take this many times as long as usual, and at least `_SLOW_MS`. It must also be this
#: many median absolute deviations above the usual time. A slowdown ends below `_RECOVERED_FACTOR`.
_SLOW_FACTOR: Final = 3
_SLOW_MS: Final = 1_000
_DEVIATIONS: Final = 4
_RECOVERED_FACTOR: Final = 2


class Slowdown(NamedTuple):
    since_ms: int
    #: Until when the slowdown is reported if no further period ends.
    until_ms: int
    run_ms: int
    usual_ms: int


class Trend:
    __slots__ = ("log_sum", "period_ms", "periods", "samples", "slow_since_ms", "slowdown")

    def __init__(self) -> None:
        #: The mean logarithm of the run times in each finished period.
        self.periods = array("f")
        #: The start and the samples of the current period.
        self.period_ms = 0
        self.samples = 0
        self.log_sum = 0.0
        self.slow_since_ms = 0
        self.slowdown: Slowdown | None = None

    def add(self, now_ms: int, run_ms: int) -> None:
        if not self.samples:
            self.period_ms = now_ms
        self.samples += 1
        if run_ms > 1:
            self.log_sum += log(run_ms)
        if now_ms - self.period_ms >= _PERIOD_MS and self.samples >= _PERIOD_SAMPLES:
            self._end_period(now_ms, self.log_sum / self.samples)

    def _end_period(self, now_ms: int, mean: float) -> None:
        if not self._is_slow(mean):
            self.slow_since_ms = 0
            self.slowdown = None
        elif self.slow_since_ms:
            until_ms = now_ms + linger_ms(now_ms - self.period_ms)
            self.slowdown = Slowdown(self.slow_since_ms, until_ms, round(exp(mean)), round(exp(median(self.periods))))
        else:
            self.slow_since_ms = self.period_ms
        self.periods.append(mean)
        del self.periods[:-_PERIODS_MAX]
        self.samples = 0
        self.log_sum = 0.0

    def _is_slow(self, mean: float) -> bool:
        if len(self.periods) < _PERIODS_MIN or mean < log(_SLOW_MS):
            return False
        usual = median(self.periods)
        if self.slowdown is not None:
            return mean - usual >= log(_RECOVERED_FACTOR)
        deviation = median([abs(period - usual) for period in self.periods])
        return mean - usual >= max(log(_SLOW_FACTOR), _DEVIATIONS * deviation)


class RunTimeTrends(QueueObserver[Trend]):
    def __init__(self, state: State) -> None:
        super().__init__(state, Trend)

    def add(self, now_ms: int, key: str, run_ms: int) -> None:
        """This is not `guarded`, because `JobTimings` catches its exceptions."""
        trend = self.by_key.get(key)
        if trend is None or not trend.samples:  # once in a period is enough to keep the record from eviction
            trend = self._record_of(key)
        trend.add(now_ms, run_ms)
