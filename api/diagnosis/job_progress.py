"""Remembers the progress that running jobs have reported, to tell a long job from a job that hangs.

The tables store only a job's latest progress, without a time. So a change is known only by comparing two diagnoses.
"""

from collections import OrderedDict
from typing import Final, NamedTuple

from raftq.queues.active_leases import ActiveLease

#: Maximum number of jobs that are remembered. The jobs that were examined least recently are evicted.
_JOBS_MAX: Final = 10_000


class Progress(NamedTuple):
    """What is known about the time of a job's latest progress. Times are wall times."""

    #: When a diagnosis first saw this progress.
    first_seen_ms: int
    #: When a diagnosis last saw another progress. None if none did.
    changed_after_ms: int | None


class _Observation(NamedTuple):
    value_hash: int
    at_ms: int
    progress: Progress


class ProgressTracker:
    def __init__(self) -> None:
        self._jobs: OrderedDict[tuple[int, int], _Observation] = OrderedDict()

    def observe(self, lease: ActiveLease, value: bytes, now_ms: int) -> Progress:
        """Record the progress `value` of the first message of a lease."""
        key = (lease.lease_id, lease.number)
        value_hash = hash(value)
        last = self._jobs.pop(key, None)
        if last is None:
            progress = Progress(now_ms, None)
        else:
            progress = last.progress if last.value_hash == value_hash else Progress(now_ms, last.at_ms)
        self._jobs[key] = _Observation(value_hash, now_ms, progress)
        if len(self._jobs) > _JOBS_MAX:
            self._jobs.popitem(last=False)
        return progress
