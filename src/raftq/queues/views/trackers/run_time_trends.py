"""Notices in memory when the jobs of a queue begin to run much longer than before.

The input is the run times that `job_timings` samples. They are averaged over *periods*, and the last two periods are
compared with the median of the earlier ones. Averages are geometric, so that a single long job changes little.

The average of a mixed queue also rises when its quick jobs stop coming. So a slowdown needs run times that were rare.
"""

from array import array
from math import exp, log
from statistics import median
from typing import Final, NamedTuple

from raftq.queues.state import State
from raftq.queues.views.trackers.failure_shares import linger_ms
from raftq.queues.views.trackers.observer import QueueObserver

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
#: At the start of a slowdown, jobs of the new length end at least this many times as often as before.
_RATE_FACTOR: Final = 4
#: Jobs are counted by the bit length of their run time. The last bucket has all jobs of over 18 hours.
_BUCKETS: Final = 28


class Slowdown(NamedTuple):
    since_ms: int
    #: Until when the slowdown is reported if no further period ends.
    until_ms: int
    run_ms: int
    usual_ms: int


class Trend:
    __slots__ = (
        "jobs",
        "log_sum",
        "period_ms",
        "periods",
        "samples",
        "slow_since_ms",
        "slowdown",
        "usual_jobs",
        "usual_span_ms",
    )

    def __init__(self) -> None:
        #: The mean logarithm of the run times in each finished period.
        self.periods = array("f")
        #: The start and the samples of the current period.
        self.period_ms = 0
        self.samples = 0
        self.log_sum = 0.0
        self.jobs = array("f", [0]) * _BUCKETS
        #: The jobs and the length of the periods that were not slow. Both decay.
        self.usual_jobs = array("f", [0]) * _BUCKETS
        self.usual_span_ms = 0.0
        self.slow_since_ms = 0
        self.slowdown: Slowdown | None = None

    def add(self, now_ms: int, run_ms: int, jobs: int) -> None:
        """`jobs` is the number of jobs that the sample stands for."""
        if not self.samples:
            self.period_ms = now_ms
        self.samples += 1
        if run_ms > 1:
            self.log_sum += log(run_ms)
            self.jobs[_bucket(run_ms)] += jobs
        if now_ms - self.period_ms >= _PERIOD_MS and self.samples >= _PERIOD_SAMPLES:
            self._end_period(now_ms, self.log_sum / self.samples)

    def _end_period(self, now_ms: int, mean: float) -> None:
        span_ms = now_ms - self.period_ms
        if not self._is_slow(mean) or (self.slowdown is None and self._was_frequent(round(exp(mean)), span_ms)):
            decay = 1 - 1 / _PERIODS_MAX
            self.usual_span_ms = self.usual_span_ms * decay + span_ms
            for bucket, jobs in enumerate(self.jobs):
                self.usual_jobs[bucket] = self.usual_jobs[bucket] * decay + jobs
            self.slow_since_ms = 0
            self.slowdown = None
        elif self.slow_since_ms:
            # Repeat a short history, which the slow periods would outnumber within minutes.
            self.periods *= _PERIODS_MAX // len(self.periods)
            until_ms = now_ms + linger_ms(span_ms)
            self.slowdown = Slowdown(self.slow_since_ms, until_ms, round(exp(mean)), round(exp(median(self.periods))))
        else:
            self.slow_since_ms = self.period_ms
        self.periods.append(mean)
        del self.periods[:-_PERIODS_MAX]
        self.samples = 0
        self.log_sum = 0.0
        self.jobs = array("f", [0]) * _BUCKETS

    def _was_frequent(self, run_ms: int, span_ms: int) -> bool:
        """Return whether jobs of about this length have always ended nearly as often as in the current period."""
        similar = slice(_bucket(run_ms), _bucket(run_ms) + 2)
        return _RATE_FACTOR * sum(self.usual_jobs[similar]) * span_ms > sum(self.jobs[similar]) * self.usual_span_ms

    def _is_slow(self, mean: float) -> bool:
        if len(self.periods) < _PERIODS_MIN or mean < log(_SLOW_MS):
            return False
        usual = median(self.periods)
        if self.slowdown is not None:
            return mean - usual >= log(_RECOVERED_FACTOR)
        deviation = median([abs(period - usual) for period in self.periods])
        return mean - usual >= max(log(_SLOW_FACTOR), _DEVIATIONS * deviation)


def _bucket(run_ms: int) -> int:
    return min(run_ms.bit_length(), _BUCKETS - 1)


class RunTimeTrends(QueueObserver[Trend]):
    def __init__(self, state: State) -> None:
        super().__init__(state, Trend)

    def add(self, now_ms: int, key: str, run_ms: int, jobs: int) -> None:
        """This is not `guarded`, because `JobTimings` catches its exceptions."""
        trend = self.by_key.get(key)
        if trend is None or not trend.samples:  # once in a period is enough to keep the record from eviction
            trend = self._record_of(key)
        trend.add(now_ms, run_ms, jobs)
