"""Route handlers that define, read, pause, run, remove and list schedules.

A tick is one firing of a schedule. The time of the first tick is computed here. The leader computes the times of later
ticks (`queues/features/schedules/tick_proposer.py`).
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import cast

import msgspec

from raftq.api.http import identifiers, problems, request_schemas, response_schemas
from raftq.api.http.request_schemas import MessageRequest, ScheduleRequest, milliseconds
from raftq.api.http.responses import JSON, Response
from raftq.api.request import auth
from raftq.api.request.audit import RequestActivity
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import once, propose, read_before_change, request_key
from raftq.api.request.reads import (
    PAGE_BYTES_MAX,
    PAGE_MAX,
    int_parameter,
    linearizable_view,
    name_parameter,
    requested_view,
)
from raftq.api.routes.messages import message_content, message_options, message_responses
from raftq.api.routes.messages.enqueue_blobs import split_into_parts
from raftq.common import cron_syntax
from raftq.queues import commands, message_format, replies
from raftq.queues.commands import TICK_ATTRIBUTES, EnqueuePart, Schedule, ScheduleKey
from raftq.queues.features.schedules import cron
from raftq.queues.features.schedules.pauses import PauseSchedule, ResumeSchedule
from raftq.queues.features.schedules.schedules import (
    SCHEDULE_BYTES_MAX,
    DefineScheduleWithRepeat,
    RepeatLimitRecord,
    ScheduleRecord,
)
from raftq.queues.replies import ScheduleState
from raftq.queues.views.view import View

#: Maximum number of schedules whose messages are converted to msgpack before yielding to the event loop. Each message
#: may have 64 KiB.
_CONVERTED_MAX = 4
#: The settings whose changes the activity log shows. The message is omitted, because it may be large.
_SETTINGS = ("cron", "time_zone", "interval_seconds", "queue", "topic", "missed", "paused", "repeat")


def _key(ctx: RequestContext) -> ScheduleKey:
    """Return the key of the schedule named in the path. Raises Problem 422."""
    return identifiers.queue_key(ctx.parameters[0], "schedule")


async def define(ctx: RequestContext) -> Response:
    """PUT /v1/schedules/{schedule}: Define or change a schedule. A change keeps its counts.
    It also keeps the time of the next tick, unless it changes the times. A pause made with the pause route stays,
    unless `paused` is given as false."""
    key = _key(ctx)
    payload = await ctx.decode(request_schemas.SCHEDULE)
    previous = read_before_change(ctx, lambda view: view.schedule(key))
    schedule = _checked_schedule(ctx, payload, None if previous is None else previous.definition)
    with _as_invalid_field("cron"):
        next_ms = cron.next_after(schedule, ctx.node.replica.wall_ms())
    if next_ms is None:
        raise problems.invalid("cron", f"{schedule.cron!r} never occurs: give a day that exists")
    runs = None if previous is None else ctx.node.replica.stale().schedule_repeat_limit(key)
    command = commands.DefineSchedule(key, schedule, next_ms)
    if payload.repeat is not None:
        command = DefineScheduleWithRepeat(key, schedule, next_ms, payload.repeat)
    reply, _ = await propose(ctx, command, replies.ScheduleDefined, schedule.topic or key)
    # The reply `ScheduleChanged` means that the definition has kept a pause made with the pause route. If the request
    # says `paused: false`, end that pause with a second command.
    if isinstance(reply, replies.ScheduleChanged) and payload.paused is False:
        reply, _ = await propose(ctx, ResumeSchedule(key, schedule.times, next_ms), replies.ScheduleChanged, key)
    response = _definition_response(ctx, command, reply)
    if reply.created or previous is None:
        ctx.activity = RequestActivity("created" if reply.created else "")
    else:
        ctx.activity = _change_activity(_to_response(ctx, key, previous.definition, reply.state, runs), response)
    return ctx.respond(response, 201 if reply.created else 200)


def _definition_response(
    ctx: RequestContext, command: commands.DefineSchedule, reply: replies.ScheduleDefined
) -> response_schemas.Schedule:
    """Return the response struct for a schedule that was just defined."""
    if isinstance(reply, replies.ScheduleChanged):
        return _to_response(ctx, command.schedule, reply.definition, reply.state, reply.repeat_limit)
    response = _to_response(ctx, command.schedule, command.definition, reply.state)
    if isinstance(command, DefineScheduleWithRepeat) and isinstance(reply, replies.ScheduleWithRepeatDefined):
        response.repeat = command.repeat
        response.left = reply.left
    return response


async def pause(ctx: RequestContext) -> Response:
    """POST /v1/schedules/{schedule}/pause: Stop the ticks until the schedule is resumed. A definition that omits
    `paused` does not resume it."""
    return await _set_paused(ctx, paused=True)


async def resume(ctx: RequestContext) -> Response:
    """POST /v1/schedules/{schedule}/resume: Resume a paused schedule.

    Ticks that fell into the pause are skipped. This needs `produce` on the queue or topic, too.
    """
    return await _set_paused(ctx, paused=False)


async def _set_paused(ctx: RequestContext, *, paused: bool) -> Response:
    key = _key(ctx)
    await ctx.decode(request_schemas.EMPTY)
    view = await linearizable_view(ctx)
    record = view.schedule(key)
    if record is None:
        raise problems.unknown("schedule", key)
    schedule = record.definition
    next_ms = None
    if not paused:
        auth.require(ctx, "produce", identifiers.queue_name(schedule.queue or schedule.topic or ""))
        with _as_invalid_field("cron"):
            next_ms = cron.next_after(schedule, ctx.node.replica.wall_ms())
    command = PauseSchedule(key) if paused else ResumeSchedule(key, schedule.times, next_ms)
    reply, _ = await propose(ctx, command, replies.ScheduleChanged, key)
    response = _to_response(ctx, key, reply.definition, reply.state, reply.repeat_limit)
    if schedule.paused == paused:
        ctx.activity = RequestActivity("")
    else:
        ctx.activity = RequestActivity("paused" if paused else "resumed", {"paused": paused})
    return ctx.respond(response)


def _change_activity(previous: response_schemas.Schedule, updated: response_schemas.Schedule) -> RequestActivity:
    """Build the entry for the log of operator actions after a schedule was redefined.

    If nothing changed, the entry's action is "", and nothing is logged. That is common, since programs define their
    schedules at each start.
    """
    if updated == previous:
        return RequestActivity("")
    before = {name: getattr(previous, name) for name in _SETTINGS}
    changes = {name: getattr(updated, name) for name in _SETTINGS if getattr(updated, name) != before[name]}
    if changes.keys() == {"paused"} and updated.message == previous.message:
        return RequestActivity("paused" if updated.paused else "resumed", changes, previous=before)
    return RequestActivity("changed", changes, previous=before)


def _checked_schedule(ctx: RequestContext, payload: ScheduleRequest, previous: Schedule | None) -> Schedule:
    """Validate the request and return the schedule to store. Raises Problem 403, 413 or 422.

    `previous` is the stored schedule. Its cron expression and time zone were accepted once, maybe by an older version,
    so they stay valid.
    """
    if (payload.cron is None) == (payload.interval_seconds is None):
        raise problems.invalid("cron", "give either cron or interval_seconds")
    if (payload.queue is None) == (payload.topic is None):
        raise problems.invalid("queue", "give either queue or topic: where the message goes")
    auth.require(ctx, "produce", payload.queue or payload.topic or "")
    if payload.cron is None and payload.time_zone is not None:
        raise problems.invalid("time_zone", "is only for cron: leave it out with an interval")
    time_zone = payload.time_zone or "UTC"
    times_unchanged = previous is not None and (payload.cron, time_zone) == (previous.cron, previous.time_zone)
    with _as_invalid_field("cron"):
        fields = payload.cron if payload.cron is None or times_unchanged else cron_syntax.normalize(payload.cron)
    with _as_invalid_field("time_zone"):
        cron_syntax.load_zone(time_zone) if times_unchanged else cron_syntax.check_zone(time_zone)
    return Schedule(
        fields,
        time_zone,
        None if payload.interval_seconds is None else milliseconds(payload.interval_seconds),
        None if payload.queue is None else identifiers.queue_key(payload.queue),
        None if payload.topic is None else identifiers.queue_key(payload.topic, "topic"),
        _message_part(ctx, payload.message),
        payload.missed,
        payload.paused is True,
    )


@contextmanager
def _as_invalid_field(field: str) -> Iterator[None]:
    """Turn a ValueError in the `with` block into Problem 422 for this field."""
    try:
        yield
    except ValueError as error:
        raise problems.invalid(field, str(error)) from None


def _message_part(ctx: RequestContext, message: MessageRequest) -> EnqueuePart:
    """Validate and pack the schedule's message. Raises Problem 413 or 422."""
    message_options.refuse_options([message], "message.", "batch", "then", "expires_seconds", "wait_for")
    if message.dedup_id is not None:
        raise problems.invalid("message.dedup_id", "leave it out: each tick is a new message")
    if message.dedup_until is not None:  # the schedule's name serves as the dedup id
        message = msgspec.structs.replace(message, dedup_id=ctx.parameters[0])
        message_options.dedup_until_option(ctx, message, "message.")
    packed = message_content.pack(message, ctx.content_type, "message.", ctx.node.limits)
    attributes = msgspec.json.decode(message_format.unpack_message(packed).attributes or b"{}")
    for name in TICK_ATTRIBUTES:
        if name in attributes:
            raise problems.invalid("message.attributes", f"{name} is set by each tick: choose another name")
    [part] = split_into_parts([message], [packed], None)
    if len(part.blob) > SCHEDULE_BYTES_MAX:
        raise problems.too_large("message", f"The message of a schedule takes at most {SCHEDULE_BYTES_MAX:,} bytes.")
    return part


def _to_response(
    ctx: RequestContext,
    key: ScheduleKey,
    schedule: Schedule,
    state: ScheduleState,
    runs: RepeatLimitRecord | None = None,
) -> response_schemas.Schedule:
    return response_schemas.Schedule(
        name=identifiers.queue_name(key),
        cron=schedule.cron,
        time_zone=None if schedule.cron is None else schedule.time_zone,
        interval_seconds=None if schedule.interval_ms is None else schedule.interval_ms / 1000,
        queue=schedule.queue and identifiers.queue_name(schedule.queue),
        topic=schedule.topic and identifiers.queue_name(schedule.topic),
        message=message_responses.scheduled_message(schedule.part, ctx.response_type),
        missed=schedule.missed,
        paused=schedule.paused,
        next_at_ms=state.next_ms,
        last_at_ms=state.last_ms,
        ticks=state.ticks,
        skipped=state.skipped,
        failed=state.failed,
        failure=state.failure or None,
        repeat=None if runs is None else runs.repeat,
        left=None if runs is None else max(runs.last - state.ticks, 0),
    )


async def read(ctx: RequestContext) -> Response:
    """GET /v1/schedules/{schedule}: Read a schedule, the time of its next tick, and the results of its ticks."""
    key = _key(ctx)
    view = await requested_view(ctx)
    record = view.schedule(key)
    if record is None:
        raise problems.unknown("schedule", key)
    return ctx.respond(_to_response(ctx, key, record.definition, record.state, view.schedule_repeat_limit(key)))


async def remove(ctx: RequestContext) -> Response:
    """DELETE /v1/schedules/{schedule}: Remove a schedule. The messages that it enqueued stay."""
    key = _key(ctx)
    await propose(ctx, once(ctx, commands.DeleteSchedule(key)), replies.ScheduleDefined, key)
    return Response(status=204, content_type="")


async def run(ctx: RequestContext) -> Response:
    """POST /v1/schedules/{schedule}/run: Send the message of a schedule now.

    This does not affect its ticks, and also works while it is paused. This needs `produce` on the queue or topic, too.
    With `dedup_until`, nothing is sent while the previous run holds the id, and the response has `duplicate`.
    """
    key = _key(ctx)
    name = identifiers.queue_name(key)
    payload = await ctx.decode(request_schemas.RUN)
    request = request_key(payload.request_id, payload.request_seconds)
    if request is not None:
        # Prefix the request id with the schedule's name. Request ids are stored per target queue, and other schedules
        # may send to the same queue.
        request.id = f"{name}\0{request.id}"
    record = (await linearizable_view(ctx)).schedule(key)
    if record is None:
        raise problems.unknown("schedule", key)
    schedule = record.definition
    target = schedule.queue or schedule.topic or ""
    auth.require(ctx, "produce", identifiers.queue_name(target))
    # Add the attributes that a scheduled firing adds, except its number `tick`, which a manual run does not have. The
    # name contains no character that needs escaping in JSON.
    extra_attributes = b'"schedule":"%b","tick_at_ms":%d' % (name.encode(), ctx.node.replica.wall_ms())
    parts = [
        msgspec.structs.replace(
            schedule.part, blob=message_format.with_more_attributes(schedule.part.blob, extra_attributes)
        )
    ]
    send = (commands.Enqueue if schedule.topic is None else commands.Publish)(target, parts, request)
    command = send if request is None else commands.RunSchedule(key, send)
    reply, committed = await propose(ctx, command, replies.Reply, target)
    if isinstance(reply, replies.Enqueued):  # a retry gets the reply of the target that the schedule had at first
        [(number, priority, position, duplicate)] = reply.messages()
        message_id = identifiers.message_id(number, priority, position)
        queues = 0 if duplicate else 1
    else:
        assert isinstance(reply, replies.Published), reply
        message_id = None
        queues = reply.queues[0]
        duplicate = not queues and any(reply.duplicates or ())
    if reply.repeated or duplicate:
        ctx.activity = RequestActivity("")
    return ctx.respond(response_schemas.ScheduleRun(message_id, queues, committed.index, duplicate), 201)


async def list_all(ctx: RequestContext) -> Response:
    """GET /v1/schedules?prefix=&limit=&cursor=: List the schedules by name."""
    prefix = name_parameter(ctx, "prefix")
    cursor = name_parameter(ctx, "cursor")
    limit = int_parameter(ctx, "limit", 100, minimum=1, maximum=PAGE_MAX)
    replica = ctx.node.replica

    def encode(view: View, item: ScheduleRecord) -> bytes:
        return ctx.respond(
            _to_response(ctx, item.key, item.definition, item.state, view.schedule_repeat_limit(item.key))
        ).body

    def read_page(count: int, cursor: str | None) -> tuple[list[bytes], str | None]:
        maximum = count if ctx.response_type is JSON else min(count, _CONVERTED_MAX)
        view = replica.stale()
        page, cursor = view.schedules(identifiers.namespace(), prefix or "", maximum, cursor)
        ctx.hold_response_bytes(sum([len(item.definition.part.blob) for item in page]))
        return [encode(view, item) for item in page], cursor

    await requested_view(ctx)
    page, cursor = await ctx.shared.scanner.page(ctx, limit, cursor, read_page, PAGE_BYTES_MAX)
    schedules = cast("list[response_schemas.Schedule]", [msgspec.Raw(item) for item in page])
    return ctx.respond(response_schemas.SchedulePage(schedules, cursor))
