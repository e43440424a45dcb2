"""Decides how many messages a consumer leases ahead, and in one request. Nothing here reads a clock, or waits."""

import sys

from raftq.client.connection.http.traffic import TRANSFER_FRACTION

#: A lease response is late if it arrives after this fraction of the lease duration.
LATE_FRACTION = 0.5
#: Adaptive prefetch: the consumption rate is measured over at least RATE_WINDOW_SECONDS, and the buffer holds about
#: PREFETCH_SECONDS of messages at that rate.
RATE_WINDOW_SECONDS = 0.05
PREFETCH_SECONDS = 0.1
#: If lease requests are slow, the buffer lasts for this many of them instead, but at most for PREFETCH_SECONDS_MAX. A
#: buffer that runs empty during each request lowers the measured rate, and would shrink until nothing is prefetched.
PREFETCH_REQUESTS = 3
PREFETCH_SECONDS_MAX = 1.0


class PrefetchSize:
    """The number of messages to prefetch: `prefetch`, or if that is None, a number that follows the consumption."""

    def __init__(self, prefetch: int | None) -> None:
        #: The number at present. A fixed one applies only once a response has shown that the queue is not limited.
        self.count = 0
        self._count_max = sys.maxsize if prefetch is None else prefetch
        #: Whether the number follows the consumption rate, up to `prefetch`.
        self.is_adaptive = prefetch is None
        #: Whether the queue has a rate limit or `max_leased`. Nothing is prefetched then, nor while suspended.
        self.is_limited = False
        self._is_suspended = False
        #: The number of taken messages at the last measurement of the rate, and the time of that measurement.
        self._measured_taken = 0
        self._measured_at = 0.0
        #: The durations of the last two lease requests. Only the shorter is used, so a single delay has no effect.
        self._request_seconds = 0.0, 0.0

    @property
    def fixed_count(self) -> int:
        """The number of messages that stay prefetched even if no task takes any."""
        return 0 if self.is_adaptive else self.count

    def suspend(self) -> None:
        self._is_suspended = True
        self.count = 0

    def resume(self) -> None:
        """The number rises again with the next request or its messages."""
        self._is_suspended = False

    def before_request(self, now: float, taken: int) -> None:
        """Adapt the number to what the tasks consume in PREFETCH_SECONDS, or during PREFETCH_REQUESTS lease requests if
        that is longer. `taken` is the total number of messages that they have taken.

        With short jobs that is many messages. With long jobs it is none, which leaves the messages in the queue for
        other workers.
        """
        if not self.is_adaptive or self.is_limited or self._is_suspended:
            return

        window_seconds = now - self._measured_at
        if window_seconds > RATE_WINDOW_SECONDS:
            seconds = max(PREFETCH_SECONDS, min(PREFETCH_REQUESTS * min(self._request_seconds), PREFETCH_SECONDS_MAX))
            count = int((taken - self._measured_taken) * seconds / window_seconds)
            self.count = min(count, self._count_max)
            self._measured_taken = taken
            self._measured_at = now

    def on_response(self, seconds: float, *, is_full: bool) -> None:
        """A request that got fewer messages than it asked for may have waited for them, so its duration counts as 0."""
        self._request_seconds = self._request_seconds[1], seconds if is_full else 0.0

    def on_messages(self, *, is_limited: bool) -> None:
        """Only a response with messages shows whether the queue is limited."""
        self.is_limited = is_limited
        if is_limited or self._is_suspended:
            self.count = 0
        elif not self.is_adaptive:
            self.count = self._count_max


def is_late(seconds: float, lease_seconds: float) -> bool:
    """Return whether a response has taken so long that its leases may have expired, or be about to."""
    return seconds > lease_seconds * LATE_FRACTION


def next_request_size_max(size_max: int, count: int, seconds: float, lease_seconds: float) -> int:
    """Return the new limit of a lease request, once `count` messages have arrived after `seconds`.

    A failover makes a response late too. The next quick response then lifts the limit again.
    """
    fitting_count = int(count * lease_seconds * TRANSFER_FRACTION / max(seconds, 0.001))
    if is_late(seconds, lease_seconds):
        return max(fitting_count, 1)
    return max(size_max, fitting_count)  # the time may have passed in a long poll, so it never lowers the limit
