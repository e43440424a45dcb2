"""The route with which a worker declares the settings that its code needs, and learns whether it may take jobs."""

from collections.abc import Collection, Mapping
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from raftq.api.http import identifiers, problems, response_schemas
from raftq.api.http.request_schemas import Schema, milliseconds
from raftq.api.http.response_schemas import ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.request import grants
from raftq.api.request.audit import RequestActivity
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose
from raftq.api.request.reads import linearizable_view, require_queue
from raftq.api.routes.queues import describe_settings, settings_activity
from raftq.api.trackers.waiting_workers import Wait
from raftq.queues import commands, replies
from raftq.queues.features.declarations import PER_GROUP, Value
from raftq.queues.features.groups.group_limits import LEASED_PER_GROUP_MAX
from raftq.queues.features.queue_options import OPTIONS
from raftq.queues.views.view import View

_RATE_WINDOW: Final = Meta(ge=OPTIONS["rate_ms"].minimum / 1000, le=OPTIONS["rate_ms"].maximum / 1000)


class DeclareRequest(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """The settings that a worker's code declares. An omitted setting says nothing."""

    strict_order: bool = False
    fair: bool = False
    max_leased: Annotated[int, Meta(ge=1, le=OPTIONS["max_leased"].maximum)] | None = None
    max_leased_per_group: Annotated[int, Meta(ge=1, le=LEASED_PER_GROUP_MAX)] | None = None
    rate_limit: Annotated[int, Meta(ge=1, le=OPTIONS["rate"].maximum)] | None = None
    rate_seconds: Annotated[float, _RATE_WINDOW] = 1


class Obstacle(ResponseStruct):
    """Why the queue did not get the declared settings."""

    reason: Literal["forbidden", "leased", "conflict"]
    detail: str
    #: False if it can pass by itself.
    needs_person: bool


class DeclarationState(ResponseStruct):
    """A worker may take the queue's jobs if `missing` is empty."""

    settings: response_schemas.Queue
    #: The declared settings that the queue lacks.
    missing: list[str]
    #: null if nothing is missing.
    obstacle: Obstacle | None


DeclaredState = Literal["declared", "overridden", "no_longer_declared"]


class DeclaredValue(ResponseStruct):
    """What the code of a worker has declared for one setting."""

    value: bool | int | float
    #: declared: the queue has this value from a running worker. overridden: it has an operator's value instead.
    #: no_longer_declared: it still has this value, but no worker has declared that for 30 seconds.
    state: DeclaredState


DECLARE: Final = Schema(DeclareRequest)

_FORBIDDEN: Final = Obstacle(
    "forbidden", "the worker's token lacks admin on the queue: grant that, or set them yourself", needs_person=True
)
_LEASED: Final = Obstacle(
    "leased",
    "other consumers hold jobs of the queue: stop them, or pause the queue until their jobs have ended",
    needs_person=False,
)


async def declare(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/declaration: Declare or renew the settings that a worker's code needs.

    A stricter value applies at once, and a looser one when the stricter was not renewed for 30 seconds. An operator's
    value stays. Without `admin`, nothing changes, and the response only says which settings have no value.
    """
    command = _command(ctx.queue, await ctx.decode(DECLARE))
    ctx.activity = RequestActivity("")

    view = await linearizable_view(ctx)
    obstacle = None if _may_declare(ctx) else _FORBIDDEN
    if view.settings(command.queue) is None:
        _track(ctx, command, _missing_names(command, view.unset_settings(command)), obstacle, queue_exists=False)
    require_queue(view, command.queue)
    if obstacle is not None:
        view = await _protect(ctx, view, replace(command, only_protects=True))
        return _respond(ctx, view, command, view.unset_settings(command), obstacle)

    if not any(view.plan_declaration(command, ctx.node.replica.wall_ms())):
        return _respond(ctx, view, command)

    obstacle = await _propose(ctx, view, command)
    view = await linearizable_view(ctx)
    changes = view.plan_declaration(command, ctx.node.replica.wall_ms()).changes
    return _respond(ctx, view, command, view.unset_settings(command) if obstacle is None else changes, obstacle)


def _command(queue: str, given: DeclareRequest) -> commands.DeclareSettings:
    if given.strict_order and given.max_leased_per_group not in (None, 1):
        raise problems.invalid("max_leased_per_group", "must be 1 with strict_order")

    return commands.DeclareSettings(
        queue,
        strict_order=given.strict_order,
        fair=given.fair,
        max_leased=given.max_leased or 0,
        max_leased_per_group=given.max_leased_per_group or 0,
        rate=given.rate_limit or 0,
        rate_ms=milliseconds(given.rate_seconds),
    )


def _may_declare(ctx: RequestContext) -> bool:
    return ctx.token is None or grants.allows(ctx.node, ctx.token, "admin", *identifiers.split_key(ctx.queue))


async def _protect(ctx: RequestContext, view: View, command: commands.DeclareSettings) -> View:
    """Keep the settings that the queue has from being removed, and return a view that is valid afterwards."""
    if not view.plan_declaration(command, ctx.node.replica.wall_ms()).needs:
        return view

    await _propose(ctx, view, command)
    return await linearizable_view(ctx)


async def _propose(ctx: RequestContext, view: View, command: commands.DeclareSettings) -> Obstacle | None:
    """Declare the settings, and return why that was refused, or None."""
    previous = require_queue(view, command.queue)
    needs_adoption = PER_GROUP in view.unset_settings(command) and not command.only_protects
    if previous.leased and needs_adoption:
        return _LEASED  # each waiting worker asks once a second, so spare the log the refusal

    try:
        reply, _ = await propose(ctx, command, replies.QueueDefinedWithOptions, command.queue)
    except problems.Problem as problem:
        if problem.fields.get("reason") == "leased":
            return _LEASED
        if problem.kind == "invalid" or problem.fields.get("reason") == "partition":
            return Obstacle("conflict", problem.detail, needs_person=True)
        raise

    assert reply.settings is not None, reply
    if not command.only_protects:
        ctx.activity = settings_activity(previous, reply.settings, reply.options, created=False)
    return None


def _respond(
    ctx: RequestContext,
    view: View,
    command: commands.DeclareSettings,
    missing: Collection[str] = (),
    obstacle: Obstacle | None = None,
) -> Response:
    """`missing` has the stored names of the settings."""
    settings = describe_settings(ctx, view)
    names = _missing_names(command, missing)
    _track(ctx, command, names, obstacle, queue_exists=True)
    return ctx.respond(DeclarationState(settings, names, obstacle if names else None))


def _named_values(command: commands.DeclareSettings) -> dict[str, Value]:
    """Return the declared values, without the limit that `strict_order` implies."""
    return {name: value for name, value in command.values().items() if name != PER_GROUP or not command.strict_order}


def _missing_names(command: commands.DeclareSettings, stored_names: Collection[str]) -> list[str]:
    """A queue that lacks the implied limit also lacks `strict_order`, so omitting that limit hides no obstacle."""
    return [setting_name(name) for name in stored_names if name in _named_values(command)]


def _track(
    ctx: RequestContext,
    command: commands.DeclareSettings,
    missing: list[str],
    obstacle: Obstacle | None,
    *,
    queue_exists: bool,
) -> None:
    """Tell the diagnosis whether the worker waits."""
    tracker = ctx.shared.members.waiting_workers
    declared = as_settings(_named_values(command))

    if obstacle is None or not missing:
        tracker.forget(command.queue, ctx.worker, declared)
        return

    wait = Wait(
        queue=command.queue,
        worker=ctx.worker,
        declared=declared,
        missing=missing,
        reason=obstacle.reason,
        detail=obstacle.detail,
        needs_person=obstacle.needs_person,
    )
    tracker.record(wait, queue_exists=queue_exists)


def setting_name(stored_name: str) -> str:
    return stored_name if stored_name == PER_GROUP else OPTIONS[stored_name].setting


def as_settings(values: Mapping[str, Value]) -> dict[str, bool | int | float]:
    """Convert declared values from their stored form to the names and units of the API."""
    settings: dict[str, bool | int | float] = {}
    for name, (number, *window_ms) in values.items():
        is_switch = name != PER_GROUP and OPTIONS[name].default is False
        settings[setting_name(name)] = bool(number) if is_switch else number
        if window_ms:
            settings["rate_seconds"] = window_ms[0] / 1000
    return settings


def describe_declarations(view: View, key: str, now_ms: int) -> dict[str, DeclaredValue]:
    """Return the declarations that bear on the queue's settings. A rate and its window have one state."""
    described: dict[str, DeclaredValue] = {}
    for name, declared in view.declarations(view.names(key)[-1], now_ms).items():
        state: DeclaredState
        if declared.actual == declared.value:
            state = "declared" if declared.holds else "no_longer_declared"
        elif declared.holds:
            state = "overridden"
        else:
            continue

        settings = as_settings({name: declared.value})
        described |= {setting: DeclaredValue(value, state) for setting, value in settings.items()}
    return described
