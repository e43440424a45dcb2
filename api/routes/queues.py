"""Route handlers that define, read, change, pause, purge, delete and list queues."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Literal

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from raftq.api.http import identifiers, problems, request_schemas, response_schemas
from raftq.api.http.request_schemas import QueueRequest, milliseconds
from raftq.api.http.responses import Response
from raftq.api.request import auth, grants
from raftq.api.request.audit import RequestActivity, activity_for_messages, operator_name
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import check_version, guarded, once, propose, read_before_change, request_key
from raftq.api.request.reads import (
    PAGE_MAX,
    bool_parameter,
    int_parameter,
    name_parameter,
    requested_view,
    require_queue,
    up_to_date_view,
)
from raftq.api.routes import group_pauses, stats
from raftq.api.routes.group_limit_advice import move_advice
from raftq.queues import commands, replies
from raftq.queues.commands import Backoff, QueueSettings
from raftq.queues.features.groups.group_pauses import Stop
from raftq.queues.features.pauses import Pause
from raftq.queues.features.queue_options import OPTIONS, QueueOption
from raftq.queues.views.view import QueueInfo, View
from raftq.replication.replica import ReplicaError
from raftq.requests import NAME_CHARACTERS_MAX, BackoffFields


async def define(ctx: RequestContext) -> Response:
    """PUT /v1/queues/{queue}: Define a queue.

    Omitted settings get their defaults. A request without a body creates the queue if necessary, and changes no
    settings. A pause made with the pause route stays, unless `paused` is given. `strict_order` stays with its
    limit of one, unless it is given as false.
    """
    queue = ctx.queue
    if_missing = bool_parameter(ctx, "if_missing")
    payload = await ctx.decode(request_schemas.QUEUE)
    if_missing = if_missing or not ctx.body
    settings, _ = _settings(ctx, payload)
    if not if_missing:
        _keep_declared(ctx, payload)

    # Names of the settings to change if the queue already exists. None means all.
    only: list[str] | None = [] if if_missing else None
    command = commands.DefineQueue(queue, settings, only=only, partitions=_partitions(queue, payload))
    options = _defined_options(payload)
    resumes = not if_missing and payload.paused in (False, None)
    try:
        return await _define(ctx, _with_options(ctx, command, options), resumes=resumes)
    except problems.Problem as problem:
        # With `if_missing`, a conflict usually means that the queue exists with another number of partitions. Return
        # that queue.
        if if_missing and problem.kind == "conflict":
            # If the read gets 404, the conflict is with another queue, so raise the original error.
            with suppress(problems.Problem):
                return await read(ctx)
        raise


def _keep_declared(ctx: RequestContext, payload: QueueRequest) -> None:
    """Raises Problem 409 if the request switches off or removes what a running worker needs.

    A removed number can return to a declared one. The state machine does that, and also keeps an omitted setting.
    """
    view = ctx.node.replica.stale()
    now_ms = ctx.node.replica.wall_ms()
    declared = [name for name, each in view.declarations(ctx.queue, now_ms).items() if each.holds]

    for name in [*declared, *view.needed_settings(ctx.queue, now_ms)]:
        setting = OPTIONS[name].setting if name in OPTIONS else name
        given = getattr(payload, setting)
        if given is False or (given is None and name not in declared):
            advice = "Remove it there, deploy, and wait 30 seconds"
            if setting not in ("strict_order", "fair"):
                advice = "The cluster lacks its value, as when its token lacks admin: give a number"
            detail = f"{setting}: the code of a running worker declares it. {advice}. Nothing was changed."
            raise problems.Problem("conflict", detail, reason="declared")


def _with_options(
    ctx: RequestContext, command: commands.DefineQueue, options: Mapping[str, int | None]
) -> commands.DefineQueue:
    """Return a variant of the command that also sets `options`, the newer queue settings such as `rate_limit`.

    Return the command unchanged if `options` is empty. Raises Problem 409 if the cluster's version lacks an option.
    """
    if not options:
        return command

    for name, option in OPTIONS.items():
        if options.get(name) and option.since > ctx.shared.version:
            check_version(ctx, option.since, option.feature_name)
    fields = {name: getattr(command, name) for name in command.__struct_fields__}
    return commands.DefineQueueWithOptions(**fields, options=dict(options))


async def _define(ctx: RequestContext, command: commands.DefineQueue, *, resumes: bool = False) -> Response:
    """Propose the queue definition, create its dead-letter queue if that is missing, and return the response.

    The first dead letter would create the dead-letter queue too, but a client that reads it earlier expects an empty
    queue, not 404. With `resumes`, also lift a pause made with the pause route, which the definition alone would keep.
    """
    queue = command.queue
    previous = read_before_change(ctx, lambda view: view.queue(queue))
    try:
        reply, _ = await propose(ctx, command, replies.QueueDefined, queue)
    except problems.Problem as problem:
        if problem.fields.get("reason") == "not_empty":
            await _add_move_advice(ctx, command, problem)
        raise
    if resumes and reply.settings is not None and reply.settings.paused:
        resumed, _ = await propose(ctx, _resume_command(queue), replies.QueueDefined, queue)
        reply = replace(reply, settings=resumed.settings)
    dead = command.settings.dead_letter_queue
    dlq_applied = reply.settings is not None and reply.settings.dead_letter_queue == dead
    info = None
    pause: response_schemas.Pause | UnsetType = UNSET
    target: str | UnsetType = UNSET
    inherited: float | UnsetType = UNSET
    # The definition is committed, so ignore errors from here on, such as a lost leader or a shutdown of this node.
    with suppress(ReplicaError):
        await ctx.node.replica.read()  # a follower may not have applied the change yet
    with suppress(ReplicaError):
        view = ctx.node.replica.stale()
        info = view.queue(queue)
        pause = UNSET if info is None else _pause_response(ctx, view, info)
        target = dead_letters_to(view, queue, reply.settings)
        inherited = inherited_retention(view, queue, reply.settings or command.settings)
        if dead is not None and dlq_applied and view.queue(dead) is None:
            create_dlq = commands.DefineQueue(dead, QueueSettings(), only=[])
            await ctx.node.replica.propose(guarded(ctx, create_dlq), ctx.client, ctx.token)
    options = {} if info is None else info.options
    if isinstance(reply, replies.QueueDefinedWithOptions):
        options = reply.options
    if reply.settings is not None:
        ctx.activity = settings_activity(previous, reply.settings, options, created=reply.created)
    partitions = command.partitions if info is None else info.partitions
    response = queue_response(
        queue, reply.settings or command.settings, options, partitions, pause=pause, target=target, inherited=inherited
    )
    return ctx.respond(response, 201 if reply.created else 200)


async def _add_move_advice(ctx: RequestContext, command: commands.DefineQueue, refusal: problems.Problem) -> None:
    """Append to the refusal of a definition how to get a new queue with the same messages and the wanted settings."""
    with suppress(ReplicaError):
        view = await up_to_date_view(ctx)
        if (info := view.queue(command.queue)) is None:
            return
        settings = command.settings
        options = {}
        if command.only is not None:
            settings = replace(info.settings, **{name: getattr(command.settings, name) for name in command.only})
            options = dict(info.options)
        changes = command.options if isinstance(command, commands.DefineQueueWithOptions) else {}
        options = {name: value for name, value in {**options, **changes}.items() if value is not None}
        wanted = queue_response(command.queue, settings, options, info.partitions)
        defaults = queue_response(command.queue, QueueSettings(), {})
        mode = view.archive_mode(command.queue).mode
        refusal.detail += " " + move_advice(msgspec.to_builtins(wanted), msgspec.to_builtins(defaults), mode)


def settings_activity(
    previous: QueueInfo | None, after: QueueSettings, options: Mapping[str, int], *, created: bool
) -> RequestActivity:
    """Build the entry for the log of operator actions after a queue was defined.

    If no setting changed, the entry's action is "", and nothing is logged. That is common, since many programs define
    their queues at each start. `previous` is the queue before the change. It is None if this node did not know the
    queue yet, and then only a pause counts as a change.
    """
    old_options: Mapping[str, int]
    if created:
        old = QueueSettings()
        old_options = {}
    elif previous is None:
        old = replace(after, paused=False)
        old_options = options
    else:
        old = previous.settings
        old_options = previous.options
    fields_before, fields_after = (
        msgspec.to_builtins(queue_response("", *state)) for state in ((old, old_options), (after, options))
    )
    changes = {name: value for name, value in fields_after.items() if value != fields_before[name]}
    if created:
        return RequestActivity("created", changes)
    if changes.keys() == {"paused"}:
        return RequestActivity("paused" if after.paused else "resumed", changes, previous=fields_before)
    return RequestActivity("changed" if changes else "", changes, previous=fields_before)


def _partitions(queue: str, payload: QueueRequest) -> int | None:
    """Return the requested number of partitions, or None. Raises Problem 422 if their names would be too long."""
    if isinstance(payload.partitions, int) and len(f"{identifiers.queue_name(queue)}.63") > NAME_CHARACTERS_MAX:
        raise problems.invalid("queue", "partitions add up to three characters to the name: choose a shorter one")
    return payload.partitions if isinstance(payload.partitions, int) else None


async def change(ctx: RequestContext) -> Response:
    """PATCH /v1/queues/{queue}: Change the given settings, and keep the others."""
    payload = await ctx.decode(request_schemas.QUEUE)
    settings, only = _settings(ctx, payload)
    _keep_declared(ctx, payload)

    command = commands.DefineQueue(ctx.queue, settings, False, only, _partitions(ctx.queue, payload))
    return await _define(ctx, _with_options(ctx, command, _options(payload)))


async def pause(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/pause: Stop leasing messages until the queue is resumed, or for `seconds`.

    Existing leases continue. The new pause replaces the current one. A definition that omits `paused` does not resume
    the queue. With `group`, pause only that group, in all partitions.
    """
    payload = await ctx.decode(request_schemas.PAUSE)
    if payload.group is not None:
        await group_pauses.pause(ctx, payload.group, payload.seconds)
        return _settings_response(ctx, ctx.node.replica.stale())
    seconds = payload.seconds
    command = commands.PauseQueueBy(ctx.queue, QueueSettings(paused=True), False, ["paused"], by=operator_name(ctx))
    if seconds is not None:
        command.duration_ms = milliseconds(seconds)
    previous = read_before_change(ctx, lambda view: view.pause(command.queue))
    response = await _define(ctx, command)
    if seconds is not None:
        ctx.activity = RequestActivity("paused", {"paused": True, "seconds": seconds})
    elif previous is not None and previous.until_ms is not None:
        ctx.activity = RequestActivity("paused", {"paused": True})
    return response


def _pause_response(ctx: RequestContext, view: View, info: QueueInfo) -> response_schemas.Pause | UnsetType:
    """Return who paused the queue and until when, if that is recorded."""
    return describe_pause(ctx, info.key, view.pause(info.key) if info.settings.paused else None)


def describe_pause(ctx: RequestContext, key: str, pause: Pause | None) -> response_schemas.Pause | UnsetType:
    """Describe a pause of the queue `key`, or of one of its groups. Only a token with `read` gets the name."""
    if pause is None:
        return UNSET
    may_read = ctx.token is None or grants.allows(ctx.node, ctx.token, "read", *identifiers.split_key(key))
    by = pause.by if may_read and pause.by else None
    source: Literal["worker", "operator"] = "worker" if pause.is_by_worker else "operator"
    failed = identifiers.message_id(*pause.failed) if isinstance(pause, Stop) else UNSET
    return response_schemas.Pause(source, by, pause.since_ms, pause.until_ms, failed)


async def resume(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/resume: Resume a paused queue. With `group`, lift only the pause of that group.

    A group that has stopped at a failure continues only with `skip_failed`.
    """
    payload = await ctx.decode(request_schemas.RESUME)
    if payload.failed_message is not None and not payload.skip_failed:
        raise problems.invalid("failed_message", "needs skip_failed")

    if payload.group is not None and payload.skip_failed:
        skipped = await group_pauses.skip_failed(ctx, payload.group, payload.failed_message)
        return _settings_response(ctx, ctx.node.replica.stale(), skipped)
    if payload.group is not None:
        await group_pauses.resume(ctx, payload.group)
        return _settings_response(ctx, ctx.node.replica.stale())
    if payload.skip_failed:
        raise problems.invalid("skip_failed", "needs group")
    return await _define(ctx, _resume_command(ctx.queue))


def _resume_command(queue: str) -> commands.DefineQueue:
    return commands.DefineQueue(queue, QueueSettings(paused=False), False, ["paused"])


def _settings(ctx: RequestContext, payload: QueueRequest) -> tuple[QueueSettings, list[str]]:
    """Return the queue settings, with defaults for omitted fields, and the names of the fields that the request gives.

    Raises Problem 403 or 422.
    """
    values: dict[str, Any] = {}
    for name in payload.__struct_fields__:
        value = getattr(payload, name)
        if value is not UNSET and name not in _NOT_SETTINGS and name not in _OPTION_SETTINGS:
            field, read = _CONVERSIONS.get(name, (name, _identity))
            values[field] = None if value is None else read(value)
    if payload.strict_order is True and values.get("max_leased_per_group") is None:
        values["max_leased_per_group"] = 1
    if payload.paused is True and isinstance(payload.pause, dict) and payload.pause.get("until_ms") is not None:
        del values["paused"]  # the program read the settings during a timed pause, which must not become permanent
    if isinstance(payload.dead_letter_queue, str):
        # Require `produce` on the dead-letter queue. Otherwise a token could write to any queue through dead letters.
        auth.require(ctx, "produce", payload.dead_letter_queue)
    if values.get("dead_letter_queue") == ctx.queue:
        raise problems.invalid("dead_letter_queue", "name another queue: this one cannot be its own")
    non_null = {field: value for field, value in values.items() if value is not None}
    return QueueSettings(**non_null), list(values)


def _options(payload: QueueRequest) -> dict[str, int | None]:
    """Return those settings of the request that are stored as queue options (`OPTIONS`), in their stored names and
    units.

    A value of None clears the option.
    """
    values = {name: getattr(payload, option.setting) for name, option in OPTIONS.items()}
    return {name: _stored_value(OPTIONS[name], value) for name, value in values.items() if value is not UNSET}


def _defined_options(payload: QueueRequest) -> dict[str, int | None]:
    """Like `_options`, for a definition, which also clears the options that it omits."""
    options = dict.fromkeys(OPTIONS) | _options(payload)
    for name, option in OPTIONS.items():
        if option.survives_definitions and getattr(payload, option.setting) in (UNSET, None):
            del options[name]
    return options


def _stored_value(option: QueueOption, value: float | None) -> int | None:
    if not value:
        return None
    return milliseconds(value) if option.setting.endswith("_seconds") else int(value)


def _response_value(option: QueueOption, stored: int | None) -> Any:
    value = option.default if stored is None else stored
    if option.default is False:
        return bool(value)
    return value / 1000 if value is not None and option.setting.endswith("_seconds") else value


def _option_fields(options: Mapping[str, int]) -> dict[str, Any]:
    """Return the field of a response for each of `OPTIONS`."""
    return {option.setting: _response_value(option, options.get(name)) for name, option in OPTIONS.items()}


#: Most queues have no options, and a list has many queues.
_DEFAULT_OPTION_FIELDS = _option_fields({})


def _identity(value: Any) -> Any:
    return value


def _dead_letter_queue(name: str) -> str:
    return identifiers.queue_key(name, "dead_letter_queue")


def _backoff(payload: BackoffFields) -> Backoff:
    if payload.max_seconds < payload.initial_seconds:
        raise problems.invalid("backoff.max_seconds", "is at least initial_seconds")
    factor_milli = milliseconds(payload.factor)
    return Backoff(milliseconds(payload.initial_seconds), factor_milli, milliseconds(payload.max_seconds))


#: Request field -> (field of `QueueSettings`, conversion function). Unlisted fields are copied unchanged.
_CONVERSIONS: dict[str, tuple[str, Callable[[Any], Any]]] = {
    "lease_seconds": ("lease_ms", milliseconds),
    "delay_seconds": ("delay_ms", milliseconds),
    "dedup_window_seconds": ("dedup_window_ms", milliseconds),
    "retention_seconds": ("retention_ms", milliseconds),
    "dead_letter_queue": ("dead_letter_queue", _dead_letter_queue),
    "backoff": ("backoff", _backoff),
}
#: The request fields that `QueueSettings` does not store.
_NOT_SETTINGS = ("partitions", "pause", "dead_letters_to", "inherited_retention_seconds")
#: The request fields that are stored separately as queue options (`OPTIONS`), and not in `QueueSettings`.
_OPTION_SETTINGS = frozenset(option.setting for option in OPTIONS.values())


def queue_response(
    queue: str,
    settings: QueueSettings,
    options: Mapping[str, int],
    partitions: int | None = None,
    counts: response_schemas.Counts | UnsetType = UNSET,
    pause: response_schemas.Pause | UnsetType = UNSET,
    target: str | UnsetType = UNSET,
    inherited: float | UnsetType = UNSET,
) -> response_schemas.QueueListItem:
    """`target` is the result of `dead_letters_to`, and `inherited` that of `inherited_retention`."""
    dead = settings.dead_letter_queue
    backoff = settings.backoff
    return response_schemas.QueueListItem(
        name=identifiers.queue_name(queue),
        lease_seconds=settings.lease_ms / 1000,
        delay_seconds=settings.delay_ms / 1000,
        dedup_window_seconds=settings.dedup_window_ms / 1000,
        paused=settings.paused,
        retention_seconds=None if settings.retention_ms is None else settings.retention_ms / 1000,
        dead_letter_queue=None if dead is None else identifiers.queue_name(dead),
        max_failures=settings.failures_max(),
        backoff=None if backoff is None else _backoff_response(backoff),
        max_messages=settings.max_messages,
        max_bytes=settings.max_bytes,
        max_leased_per_group=settings.max_leased_per_group,
        **(_option_fields(options) if options else _DEFAULT_OPTION_FIELDS),
        partitions=partitions,
        pause=pause,
        dead_letters_to=target,
        inherited_retention_seconds=inherited,
        stats=counts,
    )


def dead_letters_to(view: View, key: str, settings: QueueSettings | None) -> str | UnsetType:
    """Return the field `dead_letters_to`. A stale view may lack the queue, or still replay an old log."""
    target = view.dead_letters_to(key, settings)
    return UNSET if target is None else identifiers.queue_name(target)


def inherited_retention(view: View, key: str, settings: QueueSettings) -> float | UnsetType:
    """Return the field `inherited_retention_seconds`."""
    retention_ms = view.retention_ms(key, settings)
    return UNSET if retention_ms is None or settings.retention_ms is not None else retention_ms / 1000


def _backoff_response(backoff: Backoff) -> response_schemas.Backoff:
    return response_schemas.Backoff(backoff.initial_ms / 1000, backoff.factor_milli / 1000, backoff.max_ms / 1000)


async def read(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}: Read the settings of a queue."""
    return _settings_response(ctx, await requested_view(ctx))


def _settings_response(ctx: RequestContext, view: View, skipped: int | UnsetType = UNSET) -> Response:
    return ctx.respond(replace(describe_settings(ctx, view), skipped=skipped))


def describe_settings(ctx: RequestContext, view: View) -> response_schemas.QueueListItem:
    """Return the settings of the request's queue. Raises Problem 404."""
    queue = ctx.queue
    info = require_queue(view, queue)
    pause = _pause_response(ctx, view, info)
    target = dead_letters_to(view, queue, info.settings)
    inherited = inherited_retention(view, queue, info.settings)
    return queue_response(
        queue, info.settings, info.options, info.partitions, pause=pause, target=target, inherited=inherited
    )


async def purge(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/purge: Delete all messages of a queue, including delayed and leased ones."""
    queue = ctx.queue
    payload = await ctx.decode(request_schemas.PURGE)
    request = request_key(payload.request_id, payload.request_seconds)
    reply, _ = await propose(ctx, commands.PurgeQueue(queue, request), replies.Purged, queue)
    ctx.activity = activity_for_messages(reply.messages)
    return ctx.respond(response_schemas.PurgeResponse(reply.messages))


async def remove(ctx: RequestContext) -> Response:
    """DELETE /v1/queues/{queue}: Delete a queue and its messages."""
    queue = ctx.queue
    reply, _ = await propose(ctx, once(ctx, commands.DeleteQueue(queue)), replies.QueueDeleted, queue)
    ctx.activity = RequestActivity(changes={"messages": reply.messages})
    return ctx.respond(response_schemas.RemoveQueueResponse(reply.messages))


async def list_all(ctx: RequestContext) -> Response:
    """GET /v1/queues?prefix=&limit=&cursor=&stats=: List the queues by name."""
    prefix = name_parameter(ctx, "prefix")
    cursor = name_parameter(ctx, "cursor")
    limit = int_parameter(ctx, "limit", 100, minimum=1, maximum=PAGE_MAX)
    with_stats = bool_parameter(ctx, "stats")
    replica = ctx.node.replica

    def read_page(count: int, cursor: str | None) -> tuple[list[response_schemas.QueueListItem], str | None]:
        view = replica.stale()
        now_ms = replica.wall_ms()
        infos, cursor = view.queues(identifiers.namespace(), prefix or "", count, cursor, oldest=with_stats)
        page = [
            queue_response(
                info.key,
                info.settings,
                info.options,
                counts=stats.queue_counts(view, info, now_ms) if with_stats else UNSET,
                pause=_pause_response(ctx, view, info),
                target=dead_letters_to(view, info.key, info.settings),
                inherited=inherited_retention(view, info.key, info.settings),
            )
            for info in infos
        ]
        return page, cursor

    await requested_view(ctx)
    queues, cursor = await ctx.shared.scanner.page(ctx, limit, cursor, read_page)
    return ctx.respond(response_schemas.QueuePage(queues, cursor))
