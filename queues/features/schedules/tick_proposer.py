"""Proposes the ticks of schedules that are due, on the leader.

A tick is missed when the cluster cannot take it within `MISSED_MS` of its time, usually because it was down. So a
change of leaders misses none, however short the interval. Missed ticks are skipped, or the last one is taken for all of
them (the schedule's setting `missed`). Skipped ticks are counted.

One call works for some milliseconds at most, whatever was missed. The next call continues.
"""

from __future__ import annotations

from collections.abc import Callable

import structlog

from raftq.queues.features.schedules import cron
from raftq.queues.features.schedules.schedules import ScheduleRecord, Tick
from raftq.replication.entries import Clocks

_log = structlog.get_logger("raftq.schedules")

#: Milliseconds of wall time after which a tick counts as missed.
MISSED_MS = 60_000
#: Maximum number of ticks proposed at once, and of missed ticks of one schedule skipped at once.
TICKS_MAX, STEPS_MAX = 20, 20
#: Time after which a schedule that this node cannot evaluate is tried again.
_RETRY_MS = 60_000


def build_tick(schedule: ScheduleRecord, now_ms: int) -> Tick:
    """Return the next tick of a schedule that is due. Raises ValueError for an unknown time zone."""
    definition, due_ms = schedule.definition, schedule.state.next_ms
    assert due_ms is not None, schedule
    first_ms = now_ms - MISSED_MS
    if due_ms >= first_ms:
        return Tick(schedule.key, due_ms, cron.next_after(definition, due_ms), due_ms)
    if definition.interval_ms is not None:
        intervals = (first_ms - 1 - due_ms) // definition.interval_ms
        last_ms, missed = due_ms + intervals * definition.interval_ms, 1 + intervals
    else:
        last_ms, missed = due_ms, 1
    next_ms = cron.next_after(definition, last_ms)
    while next_ms is not None and next_ms < first_ms and missed < STEPS_MAX:
        last_ms, missed, next_ms = next_ms, missed + 1, cron.next_after(definition, next_ms)
    if definition.missed == "skip" or (next_ms is not None and next_ms < first_ms):
        return Tick(schedule.key, due_ms, next_ms, None, missed)
    return Tick(schedule.key, due_ms, next_ms, last_ms, missed - 1)


class TickProposer:
    def __init__(self) -> None:
        #: Key of a schedule that could not be evaluated -> lease time at which to try again.
        self._failed: dict[str, int] = {}

    def due(self, schedules: Callable[[int, int], list[ScheduleRecord]], clocks: Clocks) -> list[Tick]:
        """Return the next ticks. `schedules(wall_ms, count)` returns at most `count` schedules that are due."""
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
