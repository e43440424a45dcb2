"""Measures how long each stage of replication takes, in histograms for Prometheus.

One observation takes about 0.3 µs. It is made once per entry or per commit, never per message.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict

#: Upper limits of the buckets, in seconds. One more bucket holds larger values.
BOUNDS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)


class Histogram:
    """Counts values by bucket: each is in the first bucket whose limit it does not exceed."""

    __slots__ = ("counts", "sum")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS) + 1)
        self.sum = 0.0

    def observe(self, seconds: float) -> None:
        self.counts[bisect_left(BOUNDS, seconds)] += 1
        self.sum += seconds


class Stages:
    """The histograms of one replica on this node."""

    __slots__ = ("applied", "checkpointed", "committed", "lag", "latency", "peer_lags", "replicated", "waited")

    def __init__(self) -> None:
        #: Leader, per entry: how long its first command waited before the entry was made.
        self.waited = Histogram()
        #: Leader, per entry: from when it was made until a majority has it on disk.
        self.replicated = Histogram()
        #: Leader, per entry: from when its first command was proposed until a majority has it on disk.
        self.latency = Histogram()
        #: Per record of the log: the time to write it, until it is on this node's disk.
        self.committed = Histogram()
        #: Per checkpoint: the time to write the changed tables, until they are on this node's disk.
        self.checkpointed = Histogram()
        #: Per cycle that applied entries: the time to apply them all.
        self.applied = Histogram()
        #: Per tick: how late it was because the event loop was busy.
        self.lag = Histogram()
        #: Node id -> leader, per answered append: from sending it until the answer. The peer answers when the entries
        #: are on its disk.
        self.peer_lags: defaultdict[str, Histogram] = defaultdict(Histogram)
