"""Decides when the leader starts a verification by itself: daily, when a node returns, and when replies differ.

The first two are derived from the last result, which every node stores. So a restart or a new leader neither skips nor
repeats a verification. Only the backoff is forgotten at a restart.
"""

from collections.abc import Mapping
from typing import Final

from raftq.replication.verification_results import Verification

#: Longest backoff between verifications, and the time after which one that did not finish is repeated.
_BACKOFF_SECONDS_MAX: Final = 3600.0
#: A verification counts towards the backoff for this long.
_RECENT_SECONDS: Final = 6 * 3600.0


class _Backoff:
    """A minimum time between events, which doubles with each recent event."""

    def __init__(self, first_seconds: float) -> None:
        self._first_seconds = first_seconds
        self._times: list[float] = []

    def record(self, now: float) -> None:
        self._times = [*(at for at in self._times[-15:] if now - at < _RECENT_SECONDS), now]

    def allows(self, now: float) -> bool:
        if not self._times:
            return True
        return now - self._times[-1] >= min(self._first_seconds * (1 << len(self._times) - 1), _BACKOFF_SECONDS_MAX)


class VerificationTiming:
    def __init__(self, interval_seconds: float, settle_seconds: float, now: float) -> None:
        """`now` is monotonic time, here and in all methods."""
        self._interval_seconds = interval_seconds
        self._settle_seconds = settle_seconds
        self._started_at = self._changed_at = now
        self._starts: Mapping[str, str] = {}
        self._any = _Backoff(settle_seconds)
        self._after_mismatch = _Backoff(settle_seconds)
        #: A member whose replies have differed from this node's since the last verification began.
        self.mismatch: str | None = None

    def on_begin(self, now: float) -> None:
        """Called on every node when a verification begins, whoever requested it."""
        self._any.record(now)
        if self.mismatch is not None:
            self._after_mismatch.record(now)
            self.mismatch = None

    def observe(self, now: float, starts: Mapping[str, str]) -> None:
        """Record which process (`Report.start`) each reachable member runs."""
        if starts != self._starts:
            self._starts = starts
            self._changed_at = now

    def reason(
        self, now: float, wall_ms: int, last: Verification | None, *, is_steady: bool, is_degraded: bool = False
    ) -> str | None:
        """Return why a verification is due, or None.

        `is_steady`: all reachable members have caught up, and run the same release. `is_degraded`: a member is down or
        does not vote, and the majority needs all the others. A node that found damage could not be re-seeded. So only
        differing replies are a reason.
        """
        if not self._interval_seconds:
            return None
        if self.mismatch is not None and self._after_mismatch.allows(now):
            return f"the replies of {self.mismatch} differ from the leader's"
        if is_degraded or now - self._started_at < self._settle_seconds:
            return None
        if last is None:
            return "the data was never verified" if self._any.allows(now) else None
        age_seconds = (wall_ms - last.at_ms) / 1000
        if age_seconds >= self._interval_seconds:
            return "it is due"
        if not self._any.allows(now):
            return None
        if last.result == "unfinished" and age_seconds >= _BACKOFF_SECONDS_MAX:
            return "the last one did not finish"
        # Waiting until no node has come or gone for a while gives a rolling restart one verification, at its end.
        if is_steady and now - self._changed_at >= self._settle_seconds:
            for node, start in self._starts.items():
                if last.starts.get(node) != start:
                    return f"{node} has returned"
        return None
