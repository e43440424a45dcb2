"""Reference model of schedules: their definition, their pauses and their ticks.

The state machine implements this in `queues/features/schedules/`.
"""

from typing import Any

import msgspec

from raftq.chaos.simulation.reference.queue_model import strict_order
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.refusals import TOO_EARLY
from raftq.queues import commands, message_format, replies, versions
from raftq.queues.commands import Enqueue
from raftq.queues.features.schedules.schedules import RepeatLimitRecord
from raftq.queues.replies import Refused, Reply
from raftq.replication.state_machine import Meta


def apply_to_schedule(model: ModelState, meta: Meta, command: Any) -> Reply:
    existing = model.schedules.get(command.schedule)
    if isinstance(command, commands.DefineSchedule):
        if model.version < command.since:
            return TOO_EARLY
        definition = command.definition
        if definition.topic is not None and definition.topic not in model.topics:
            return Refused("unknown_topic")
        if refusal := strict_order.check_order(model, definition.queue, [definition.part]):
            return refusal
        stays_paused = command.schedule in model.paused_schedules and not definition.paused
        definition = msgspec.structs.replace(definition, paused=definition.paused or stays_paused)
        before, state = existing or (definition, replies.ScheduleState())
        if state.next_ms is None or (before.cron, before.interval_ms) != (definition.cron, definition.interval_ms):
            state.next_ms = command.next_ms
        repeat = command.repeat if isinstance(command, commands.DefineScheduleWithRepeat) else None
        old_repeat, left = model.repeat_limits.pop(command.schedule, (None, 0))
        if repeat is not None:
            left = left if repeat == old_repeat else repeat
            model.repeat_limits[command.schedule] = repeat, left
        state.next_ms = None if definition.paused or (repeat and not left) else state.next_ms
        model.schedules[command.schedule] = definition, state
        if stays_paused:
            return _schedule_changed_reply(model, command.schedule)
        if repeat is not None:
            return replies.ScheduleWithRepeatDefined(existing is None, msgspec.structs.replace(state), left)
        return replies.ScheduleDefined(existing is None, msgspec.structs.replace(state))
    if isinstance(command, commands.DeleteSchedule):
        if existing is None:
            return Refused("unknown_schedule")
        model.repeat_limits.pop(command.schedule, None)
        model.paused_schedules.discard(command.schedule)
        return replies.ScheduleDefined(False, model.schedules.pop(command.schedule)[1])
    if existing is None or existing[1].next_ms != command.due_ms:
        return replies.Ticked(0)
    definition, state = existing
    state.next_ms = command.next_ms
    state.skipped += command.skipped
    if command.at_ms is None:
        return replies.Ticked(state.passed)
    number = state.passed + 1
    tick_attributes = {"schedule": command.schedule.partition("/")[2], "tick": number, "tick_at_ms": command.at_ms}
    enqueued = _total(model, "enqueued")
    duplicates = _total(model, "duplicates")
    reply = _enqueue_tick(model, meta, definition, tick_attributes)
    state.failure = reply.reason if isinstance(reply, Refused) else ""
    sent_nothing = _total(model, "enqueued") == enqueued and _total(model, "duplicates") > duplicates
    if sent_nothing and model.version >= versions.DUPLICATE_TICKS:
        state.skipped += 1
        return replies.Ticked(number)
    state.last_ms = command.at_ms
    state.failed += bool(state.failure)
    state.ticks += not state.failure
    if command.schedule in model.repeat_limits and not state.failure:
        repeat, left = model.repeat_limits[command.schedule]
        model.repeat_limits[command.schedule] = repeat, left - 1
        state.next_ms = state.next_ms if left > 1 else None
    return replies.Ticked(number)


def _total(model: ModelState, name: str) -> int:
    return sum(queue.counts[name] for queue in model.queues.values())


def pause_or_resume_schedule(model: ModelState, command: commands.PauseSchedule | commands.ResumeSchedule) -> Reply:
    key = command.schedule
    if model.version < command.since:
        return TOO_EARLY
    if key not in model.schedules:
        return Refused("unknown_schedule")
    definition, state = model.schedules[key]
    if isinstance(command, commands.PauseSchedule):
        model.paused_schedules.add(key)
        state.next_ms = None
    elif definition.paused:
        if command.times != (definition.cron, definition.time_zone, definition.interval_ms):
            return Refused("conflict")
        model.paused_schedules.discard(key)
        state.next_ms = None if key in model.repeat_limits and not model.repeat_limits[key][1] else command.next_ms
    model.schedules[key] = msgspec.structs.replace(definition, paused=key in model.paused_schedules), state
    return _schedule_changed_reply(model, key)


def _schedule_changed_reply(model: ModelState, key: str) -> Reply:
    definition, state = model.schedules[key]
    runs = (
        RepeatLimitRecord(model.repeat_limits[key][0], state.ticks + model.repeat_limits[key][1])
        if key in model.repeat_limits
        else None
    )
    return replies.ScheduleChanged(False, msgspec.structs.replace(state), definition, runs)


def _enqueue_tick(
    model: ModelState, meta: Meta, definition: commands.Schedule, tick_attributes: dict[str, Any]
) -> Reply:
    [data] = message_format.unpack(definition.part.blob)
    attributes = msgspec.json.encode(
        msgspec.json.decode(message_format.unpack_message(data).attributes or b"{}") | tick_attributes
    )
    part = msgspec.structs.replace(
        definition.part, blob=message_format.pack([message_format.with_attributes(data, attributes)])
    )
    if definition.topic is not None:
        return model.dispatch(meta, commands.Publish(definition.topic, [part]), is_tick=True)
    assert definition.queue is not None
    kind = commands.EnqueuePlainAccepted if model.version >= versions.FULL_DEAD_LETTERS else Enqueue
    return model.dispatch(meta, kind(model.receiver(definition.queue), [part], auto_create=True))
