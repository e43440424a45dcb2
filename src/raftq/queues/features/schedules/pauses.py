"""The commands that pause and resume a schedule without changing the rest of its definition.

Such a pause survives later redefinitions of the schedule: `schedules.define` preserves it.
"""

from msgspec.structs import replace

from raftq.queues import versions
from raftq.queues.command_base import Effect, QueueCommand, Refused, handles
from raftq.queues.features.schedules.schedules import (
    ScheduleChanged,
    ScheduleKey,
    Schedules,
    is_valid_next_tick,
    unknown_schedule,
)
from raftq.queues.state import State
from raftq.replication.state_machine import Meta


class PauseSchedule(QueueCommand, tag=76):
    """Stop the schedule's ticks until `ResumeSchedule`."""

    since = versions.SCHEDULE_PAUSES

    schedule: ScheduleKey


class ResumeSchedule(QueueCommand, tag=77):
    """Resume a schedule, also one that was paused by its definition.

    A schedule that is not paused keeps its next tick.
    """

    since = versions.SCHEDULE_PAUSES

    schedule: ScheduleKey
    #: The `Schedule.times` from which `next_ms` was calculated. The command is refused if they have changed since.
    times: tuple[str | None, str, int | None]
    #: Wall time of the next tick. None: the schedule never ticks again.
    next_ms: int | None


@handles(PauseSchedule)
def pause(state: State, _meta: Meta, command: PauseSchedule) -> tuple[ScheduleChanged | Refused, list[Effect]]:
    schedules = state.component(Schedules)
    schedule = schedules.find(command.schedule)
    if schedule is None:
        return unknown_schedule(command.schedule), []
    schedule.definition = replace(schedule.definition, paused=True)
    schedules.put(schedule, None)
    schedules.put_pause(schedule.key)
    return ScheduleChanged(False, schedule.state, schedule.definition, schedules.repeat_limit(schedule.key)), []


@handles(ResumeSchedule)
def resume(state: State, _meta: Meta, command: ResumeSchedule) -> tuple[ScheduleChanged | Refused, list[Effect]]:
    schedules = state.component(Schedules)
    schedule = schedules.find(command.schedule)
    if schedule is None:
        return unknown_schedule(command.schedule), []
    if not is_valid_next_tick(command.next_ms, 0):
        return Refused("invalid", "a schedule needs a time for its next tick"), []
    if schedule.definition.paused:
        if command.times != schedule.definition.times:
            return Refused("conflict", "another request has just changed the times of the schedule: try again"), []
        schedule.definition = replace(schedule.definition, paused=False)
        schedules.put(schedule, command.next_ms)
        schedules.delete_pause(schedule.key)
    return ScheduleChanged(False, schedule.state, schedule.definition, schedules.repeat_limit(schedule.key)), []
