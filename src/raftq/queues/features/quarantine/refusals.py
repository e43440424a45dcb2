"""Refuses the commands of quarantined owners.

The leader refuses them before they reach the log. The state machine refuses them too, because a command can be in the
log before the leader has applied the `Void`. In both places, a retry of a request that has succeeded gets its cached
reply instead: a refusal says that the request had no effect.
"""

from functools import partial
from typing import Any

from raftq.queues.command_base import Effect, Handler, Refused, Reply
from raftq.queues.features.quarantine import owners
from raftq.queues.features.quarantine.quarantines import Quarantines
from raftq.queues.features.schedules.schedules import DeleteSchedule, Schedules, Tick, Ticked, schedule_key
from raftq.queues.features.topics.topics import DeleteTopic
from raftq.queues.queue_lifecycle import DeleteQueue
from raftq.queues.state import State
from raftq.replication.state_machine import Meta


def blocking_owner(state: State, command: Any) -> str | None:
    """Return a quarantined owner because of which the command must be refused, or None."""
    quarantined = state.component(Quarantines).by_owner
    subjects = [] if getattr(command, "passes_quarantine", False) else owners.subjects(state, command)
    return next((owner for owner in (*subjects, *owners.targets(state, command)) if owner in quarantined), None)


def guarded(state: State, command: Any, handler: Handler) -> Handler:
    """Return the handler to use in place of `handler` while some owner is quarantined."""
    if (owner := blocking_owner(state, command)) is not None:
        return partial(_park_tick if isinstance(command, Tick) else _refuse, owner)
    if isinstance(command, DeleteQueue | DeleteTopic | DeleteSchedule):
        return partial(_delete, handler)
    return handler


def _refuse(owner: str, _state: State, _meta: Meta, _command: Any) -> tuple[Refused, list[Effect]]:
    return Refused("quarantined", owner), []


def _park_tick(owner: str, state: State, _meta: Meta, command: Tick) -> tuple[Ticked, list[Effect]]:
    """Park the schedule's timer, so that the leader stops proposing the tick."""
    schedules = state.component(Schedules)
    schedule = schedules.find(command.schedule)
    if schedule is not None and schedule.state.next_ms == command.due_ms:
        schedules.ticks.park(command.due_ms, schedule_key(schedule.key), owner)
    return Ticked(0), []


def _delete(handler: Handler, state: State, meta: Meta, command: Any) -> tuple[Reply, list[Effect]]:
    """Delete a queue, topic or schedule, and end its quarantine: a new one of that name has nothing of the old."""
    quarantines = state.component(Quarantines)
    [owner] = owners.subjects(state, command)
    reply, effects = handler(state, meta, command)
    if owner in quarantines.by_owner and not isinstance(reply, Refused):
        quarantines.end(owner)
    return reply, effects
