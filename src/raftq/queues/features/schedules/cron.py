"""Computes when a schedule is next due, from its cron expression or interval. Only the leader evaluates this.

The state machine must not do it, because nodes may have different time zone databases. So the leader writes the result
into the log.

Cron expressions work as in Debian (library cronsim), also across daylight saving changes. A schedule with a fixed
minute and hour (`30 2 * * *`) ticks once a day: right after a gap that skips its time, and only the first time if that
time occurs twice. A schedule whose minute or hour begins with `*` follows elapsed time.
"""

from datetime import UTC, datetime
from functools import lru_cache

from raftq.common.cron_syntax import load_zone, parse
from raftq.queues.features.schedules.schedules import Schedule


def next_after(schedule: Schedule, after_ms: int) -> int | None:
    """Return the wall time of the next tick after `after_ms`, or None if cron finds none within 50 years.

    Raises ValueError for a time zone or a cron expression that this node does not know."""
    if schedule.cron is None:
        assert schedule.interval_ms is not None, schedule
        return after_ms + schedule.interval_ms
    return next_match(schedule.cron, schedule.time_zone, after_ms)


def next_match(cron: str, time_zone: str, after_ms: int) -> int | None:
    """Like `next_after`, for a cron expression."""
    start = datetime.fromtimestamp(after_ms // 1000, load_zone(time_zone))
    for candidate in parse(cron, start):
        candidate_ms = int(candidate.timestamp()) * 1000
        # When clocks are set back and an hour repeats, cronsim yields the times of its first occurrence again. Skip
        # those.
        if candidate_ms > after_ms:
            return candidate_ms
    return None


def count_ahead(schedule: Schedule, tick_ms: int, before_ms: int) -> tuple[int, int]:
    """Count the ticks that follow a cron schedule's tick in the same day, or else in the same hour.

    Return the time of the last one and their number. That is (`tick_ms`, 0) unless all of them are before `before_ms`,
    and before the next daylight saving change.
    """
    assert schedule.cron is not None, schedule
    zone = load_zone(schedule.time_zone)
    tick = datetime.fromtimestamp(tick_ms // 1000, zone)
    hours, minutes = _times_of_day(schedule.cron)
    if tick.hour in hours and tick.minute in minutes:  # not so for a tick that a daylight saving change has moved
        for last_hour in (hours[-1], tick.hour):
            last_ms = tick_ms + 60_000 * (60 * (last_hour - tick.hour) + minutes[-1] - tick.minute)
            if last_ms < before_ms and datetime.fromtimestamp(last_ms // 1000, zone).utcoffset() == tick.utcoffset():
                later_hours = hours.index(last_hour) - hours.index(tick.hour)
                return last_ms, (later_hours + 1) * len(minutes) - minutes.index(tick.minute) - 1
    return tick_ms, 0


@lru_cache(256)
def _times_of_day(cron: str) -> tuple[list[int], list[int]]:
    """Return the hours and the minutes that the expression matches, in order."""
    parsed = parse(cron, datetime.fromtimestamp(0, UTC))
    return sorted(parsed.hours), sorted(parsed.minutes)
