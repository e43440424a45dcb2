"""Type annotations for the queue statistics that `stats()` returns.

At run time they are the plain dict that the node sent.
"""

from typing import TypedDict


class Totals(TypedDict):
    """Message counters since the queue was created."""

    enqueued: int
    delivered: int
    acked: int
    nacked: int
    released: int
    expired: int
    duplicates: int
    rejected: int
    dead_lettered: int
    discarded: int
    #: Number of messages that were purged, deleted by id, or replaced.
    removed: int
    redriven: int


class Rate(TypedDict):
    """The rate of each counter in `Totals`, in messages per second."""

    #: Length of the interval over which the rates were measured.
    seconds: float
    enqueued: float
    delivered: float
    acked: float
    nacked: float
    released: float
    expired: float
    duplicates: float
    rejected: float
    dead_lettered: float
    discarded: float
    removed: float
    redriven: float


class Rates(TypedDict):
    """The recent rates of a queue's counters."""

    last_10_seconds: Rate
    last_60_seconds: Rate


class Percentiles(TypedDict):
    """Median and 99th percentile of a duration over the last 5 to 6 minutes, in seconds."""

    p50: float
    p99: float


class _Scope(TypedDict, total=False):
    #: Present only in the statistics of a single queue.
    name: str
    paused: bool
    #: Number of queues. Present only in the statistics of all queues together.
    queues: int


class _Timings(TypedDict, total=False):
    #: Time from the enqueue of a message, or the end of its initial delay, to its first lease. None without recent
    #: leases.
    wait_seconds: Percentiles | None
    #: Time from a lease to its ack. None without recent acks.
    run_seconds: Percentiles | None


class Stats(_Scope, _Timings):
    """Statistics of one queue, or of all queues together."""

    #: Number of ready messages, including those that wait behind other messages of their group.
    ready: int
    leased: int
    delayed: int
    bytes: int
    #: Age of the oldest ready message. None if no message is ready.
    oldest_ready_seconds: float | None
    totals: Totals
    rates: Rates
