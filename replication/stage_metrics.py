"""Latency histograms for the stages of replication, for export to Prometheus.

One observation takes about 0.3 µs. Observations are made once per log entry or log write, never per queue message.
"""

from bisect import bisect_left
from collections import defaultdict

#: Upper bounds of the histogram buckets, in seconds. One more bucket holds larger values.
BOUNDS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)


class Histogram:
    """Counts values by bucket. A value goes into the first bucket whose upper bound it does not exceed."""

    __slots__ = ("counts", "sum")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS) + 1)
        self.sum = 0.0

    def observe(self, seconds: float) -> None:
        self.counts[bisect_left(BOUNDS, seconds)] += 1
        self.sum += seconds


class Stages:
    """The latency histograms of one replica."""

    __slots__ = ("applied", "checkpointed", "committed", "lag", "latency", "peer_lags", "replicated", "waited")

    def __init__(self) -> None:
        #: Leader, per log entry: how long its first command was queued before the entry was appended.
        self.waited = Histogram()
        #: Leader, per log entry: time from appending it until a majority has it on disk.
        self.replicated = Histogram()
        #: Leader, per log entry: time from the proposal of its first command until a majority has it on disk.
        self.latency = Histogram()
        #: Per log record: time to write and sync it to this node's disk.
        self.committed = Histogram()
        #: Per checkpoint: time to write and sync the changed tables to this node's disk.
        self.checkpointed = Histogram()
        #: Per iteration of the replication loop that applied entries: time to apply all of them.
        self.applied = Histogram()
        #: Per tick: how late it ran because the event loop was busy.
        self.lag = Histogram()
        #: Leader, by follower id: round-trip time of an AppendEntries. The follower responds when the entries are on
        #: its disk.
        self.peer_lags: defaultdict[str, Histogram] = defaultdict(Histogram)
