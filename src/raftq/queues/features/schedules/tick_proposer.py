"""Builds the `Tick` commands that the leader proposes for schedules that are due.

A tick is missed when the cluster cannot apply it within `MISSED_MS` of its time, usually because the cluster was down.
So a leader change misses no tick, however short the interval. Depending on the schedule's setting `missed`, missed
ticks are all skipped, or only the last of them is sent. Skipped ticks are counted.

One call runs for a few milliseconds at most, however many ticks were missed. The next call continues the work.
"""

from collections.abc import Callable

import structlog

from raftq.queues.features.schedules import cron
from raftq.queues.features.schedules.schedules import ScheduleRecord, Tick
from raftq.replication.entries import Clocks

_log = structlog.get_logger("raftq.schedules")

#: A tick counts as missed when it is overdue by more than this many milliseconds of wall time.
MISSED_MS = 60_000
#: `TICKS_MAX` limits the `Tick` commands proposed per call. `STEPS_MAX` limits the steps in which one such command
#: skips missed cron ticks. Most steps cover a day.
TICKS_MAX = 20
STEPS_MAX = 20
#: Time after which this node retries a schedule whose cron expression or time zone it could not evaluate.
_RETRY_MS = 60_000


def build_tick(schedule: ScheduleRecord, now_ms: int) -> Tick:
    """Return the `Tick` command for a schedule that is due. Raises ValueError for an unknown time zone."""
    definition = schedule.definition
    due_ms = schedule.state.next_ms
    assert due_ms is not None, schedule
    first_ms = now_ms - MISSED_MS
    if due_ms >= first_ms:
        return Tick(schedule.key, due_ms, cron.next_after(definition, due_ms), due_ms)
    if definition.interval_ms is not None:
        intervals = (first_ms - 1 - due_ms) // definition.interval_ms
        last_ms = due_ms + intervals * definition.interval_ms
        missed = 1 + intervals
        next_ms = cron.next_after(definition, last_ms)
    else:
        last_ms = due_ms
        missed = 0
        next_ms = due_ms
        for _ in range(STEPS_MAX):
            last_ms, later = cron.count_ahead(definition, next_ms, first_ms)
            missed = missed + 1 + later
            next_ms = cron.next_after(definition, last_ms)
            if next_ms is None or next_ms >= first_ms:
                break
    if definition.missed == "skip" or (next_ms is not None and next_ms < first_ms):
        return Tick(schedule.key, due_ms, next_ms, None, missed)
    return Tick(schedule.key, due_ms, next_ms, last_ms, missed - 1)


class TickProposer:
    def __init__(self) -> None:
        #: Key of a schedule that could not be evaluated -> time at which to try again, on the monotonic clock that also
        #: times leases.
        self._failed: dict[str, int] = {}

    def due(self, schedules: Callable[[int, int], list[ScheduleRecord]], clocks: Clocks) -> list[Tick]:
        """Return the ticks to propose now.

        `schedules(wall_ms, count)` must return at most `count` schedules that are due.
        """
        self._failed = {key: until for key, until in self._failed.items() if until > clocks.lease_ms}
        ticks: list[Tick] = []
        for schedule in schedules(clocks.wall_ms, TICKS_MAX + len(self._failed)):
            if schedule.key in self._failed or len(ticks) == TICKS_MAX:
                continue
            try:
                ticks.append(build_tick(schedule, clocks.wall_ms))
            except ValueError as error:
                _log.error("schedule not understood", schedule=schedule.key, error=str(error))
                self._failed[schedule.key] = clocks.lease_ms + _RETRY_MS
        return ticks
