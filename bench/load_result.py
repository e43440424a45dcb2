"""The result of a run of the load generator: rates, latencies and failures."""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

from raftq.bench.connection import BenchmarkError
from raftq.common.percentiles import percentile

#: Timing of one operation: when it was due, sent and completed, and its number of messages. The times are from the
#: monotonic clock, which all processes of a machine share.
OperationTiming = tuple[float, float, float, int]


@dataclass(frozen=True)
class Latency:
    """Latency percentiles. They are NaN if no operation was measured."""

    p50_ms: float
    p99_ms: float
    worst_ms: float = math.nan
    count: int = 0


@dataclass
class LoadResult:
    """What the load generator observed.

    Rates and latencies cover only the time from `began` to `ended`; all other values include the warm-up.
    """

    #: True for a closed loop, in which each connection sends again as soon as it has a response.
    closed: bool = False
    began: float = 0.0
    ended: float = math.inf
    done: list[OperationTiming] = field(default_factory=list)
    #: Operations that got the response 429 with Retry-After.
    refused: list[OperationTiming] = field(default_factory=list)
    #: Counts of other error statuses and of connection failures.
    errors: Counter[str] = field(default_factory=Counter)
    #: Number of operations that were due but never sent, because no connection was free.
    unsent: int = 0
    #: For each operation that consists of several requests: the duration of each request in seconds.
    steps: list[tuple[float, ...]] = field(default_factory=list)
    #: CPU used by the load generator itself, in cores.
    cores: float = 0.0

    def between(self, start: float, ended: float) -> LoadResult:
        return replace(self, began=start, ended=ended)

    def require_success(self) -> LoadResult:
        """Return self, or raise BenchmarkError if any request failed or was refused, which makes the
        results useless.
        """
        if self.errors or self.refused or not self.done:
            raise BenchmarkError(
                f"{len(self.done)} succeeded, {len(self.refused)} were refused, and errors: {dict(self.errors)}"
            )
        return self

    @property
    def messages(self) -> int:
        return sum(count for *_, count in self.done)

    @property
    def rate(self) -> float:
        """Messages per second."""
        return self._rate(self.done)

    @property
    def refused_rate(self) -> float:
        return self._rate(self.refused)

    def _rate(self, timings: Sequence[OperationTiming]) -> float:
        return sum(count for *_, at, count in timings if self.began <= at < self.ended) / (self.ended - self.began)

    @property
    def latency(self) -> Latency:
        """Time from when an operation was due until it completed."""
        return self._latency(self.done)

    @property
    def latency_since_sent(self) -> Latency:
        return self._latency(self.done, since=1)

    @property
    def refused_latency(self) -> Latency:
        return self._latency(self.refused)

    def _latency(self, timings: Sequence[OperationTiming], since: int = 0) -> Latency:
        durations = (timing[2] - timing[since] for timing in timings if self.began <= timing[0] < self.ended)
        return latency((seconds * 1e3 for seconds in durations), closed=self.closed)


def latency(milliseconds: Iterable[float], *, closed: bool = False) -> Latency:
    """Return latency percentiles.

    With `closed`, correct for coordinated omission: a response that took n times the mean counts as the n requests that
    would have waited.
    """
    waited = sorted(milliseconds)
    if not waited:
        return Latency(math.nan, math.nan)
    count = len(waited)
    if closed:
        mean = sum(waited) / count
        waited = sorted(each - late * mean for each in waited for late in range(max(math.ceil(each / mean) - 1, 1)))
    return Latency(percentile(waited, 0.5), percentile(waited, 0.99), waited[-1], count)
