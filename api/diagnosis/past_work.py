"""Reads from a queue's history how long its jobs usually take, and since when none has finished."""

from collections.abc import Sequence

from raftq.api.history.stats_history import QueueCounts, Samples, StatsHistory
from raftq.api.history.time_series import DAY_MS, HOUR_MS
from raftq.queues.active_leases import ActiveLease


def average_job_ms(leased: Sequence[int | None], acked: Sequence[int | None], step_ms: int) -> int | None:
    """Return the average lease duration by Little's law, or None if no message was acked.

    Leases since the last ack do not count, because they may be hanging.
    """
    last = max((step for step, count in enumerate(acked) if count), default=None)
    if last is None:
        return None
    return sum(filter(None, leased[:last])) * step_ms // sum(filter(None, acked))


def usual_job_ms(
    history: StatsHistory, partitions: Sequence[QueueCounts], running: Sequence[ActiveLease]
) -> int | None:
    """Return the average lease duration in the last hour, or else in the last day. Return None without any ack.

    The `running` leases do not count. The time before the oldest of them is preferred, because it shows what was usual.
    """
    for range_ms in (HOUR_MS, DAY_MS):
        samples = _sum_samples(history, partitions, range_ms)
        acked = samples.values["acked"]
        leased = [count or 0 for count in samples.values["leased"]]
        starts = [_first_step_after(samples, lease.since_ms) for lease in running]
        for lease, start in zip(running, starts, strict=True):
            leased[start:] = [max(count - lease.messages, 0) for count in leased[start:]]
        for end in (min(starts, default=None), None):
            # A job that began before the range looks shorter than it was, so most jobs must have begun within it.
            if sum(filter(None, acked[:end])) > 2 * (leased[0] + (acked[0] or 0)):
                return average_job_ms(leased[:end], acked[:end], samples.step_ms)
    return average_job_ms(leased, acked, samples.step_ms)


def _first_step_after(samples: Samples, at_ms: int) -> int:
    later_steps = samples.until_ms // samples.step_ms - at_ms // samples.step_ms
    return max(len(samples.values["acked"]) - later_steps, 0)


def still_since_ms(history: StatsHistory, partitions: Sequence[QueueCounts], now_ms: int) -> int:
    """Return since when every sample of the last hour shows ready messages, with no finished job in between."""
    samples = _sum_samples(history, partitions, HOUR_MS)
    rows = zip(*(reversed(samples.values[name]) for name in ("ready", "acked", "rejected")), strict=True)
    since_ms = now_ms
    for age, (ready, acked, rejected) in enumerate(rows):
        if ready:
            since_ms = samples.until_ms - age * samples.step_ms
        if acked or rejected or not ready:
            break
    return since_ms


def _sum_samples(history: StatsHistory, partitions: Sequence[QueueCounts], range_ms: int) -> Samples:
    """Unknown values count as 0."""
    parts = [history.queue_samples(queue, range_ms) for queue in partitions]
    values: dict[str, list[int | None]] = {}
    for name in ("ready", "leased", "acked", "rejected"):
        steps = zip(*(part.values[name] for part in parts), strict=True)
        values[name] = [sum(filter(None, counts)) for counts in steps]
    return parts[0]._replace(values=values)
