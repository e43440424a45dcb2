"""Route handlers that read the archive, change what it keeps of a queue, and erase it.

Invariant: every handler that returns archived messages requires both `admin` and `read` on their queue.
"""

import asyncio
import time
from typing import Any, Final, cast, get_args

from raftq.api.archive import schemas
from raftq.api.archive.reader import ArchiveReader, Purge, decode_messages
from raftq.api.archive.recovery_gaps import recovery_gaps
from raftq.api.archive.schemas import ArchivedAttempt, ArchivedMessage, ArchivedPurge, ArchivedQueue, ArchiveGap
from raftq.api.http import identifiers, problems
from raftq.api.http.responses import Response
from raftq.api.interfaces import ArchiveUsage
from raftq.api.request import auth, grants
from raftq.api.request.audit import RequestActivity
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose, read_before_change
from raftq.api.request.reads import (
    PAGE_MAX,
    int_parameter,
    linearizable_view,
    requested_view,
    require_queue,
    try_to_catch_up,
)
from raftq.api.request.search_text import search_forms
from raftq.api.routes.messages import large_json, message_content
from raftq.queues import commands, replies
from raftq.queues.archive import queries
from raftq.queues.archive.queries import AFTER_ENTRY, Item, Position, Query, Span
from raftq.queues.archive.records import FINISHED, PURGE_OUTCOMES, PURGED, TAKEN
from raftq.queues.blocks import Block
from raftq.queues.features.archive_options import ModeRecord
from raftq.queues.views.view import View
from raftq.requests import ArchiveMode, ArchiveOutcome

OUTCOMES: Final = get_args(ArchiveOutcome)
#: Upper bound of the times and log indexes in a query.
_NUMBER_MAX: Final = 1 << 60
#: The highest value that a request may give for each numeric parameter, as in the OpenAPI document.
_PARAMETER_MAX: Final = {"since_ms": 10**13, "until_ms": 10**13, "until_index": 10**15}
_OVERVIEW_QUEUES_MAX: Final = 10_000
#: How long `forget` waits for its sweep. That is less than the usual timeouts of clients and proxies.
_SWEEP_SECONDS_MAX: Final = 20.0
#: The same without `wait`. Most sweeps end within it, and the client then need not poll.
_SHORT_SWEEP_SECONDS: Final = 1.0
_SWEEP_POLL_SECONDS: Final = 0.05


async def list_messages(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/archive/messages: List the messages that have left a queue, which need not exist any more.

    It needs the scopes `admin` and `read`. A page ends after a bounded search, and may be empty although there are more
    messages: continue with its cursor.
    """
    auth.require(ctx, "read", ctx.parameters[0])
    view = await requested_view(ctx)
    archive = ctx.shared.archive
    key, partition = archived_name(view, ctx.queue)
    query = _query(ctx, key, partition)
    mode = view.archive_mode(key)
    index = min(view.index, _number(ctx, "until_index", _NUMBER_MAX))
    items: list[Item] = []
    cursor = None
    gaps = [Span(0, 0, view.index, view.wall_ms)]
    if archive is not None and archive.enabled:
        reader = ArchiveReader(ctx.node, archive, view, key)
        with ctx.shared.scanner.permit(ctx):
            items, cursor = await reader.page(query)
        gaps = _gaps_of(reader, query.streams)
    ctx.hold_response_bytes(sum([len(item.record) for item in items]))
    bodies = large_json.BodyConverter(ctx.response_type)
    page = schemas.ArchivePage(
        messages=[await _describe(ctx, bodies, item) for item in items],
        cursor=None if cursor is None else position_text(cursor),
        index=index,
        mode=mode.mode,
        **_completeness(ctx, gaps, mode, query.since_ms, query.until_ms),
    )
    return ctx.respond(page)


def archived_name(view: View, key: str) -> tuple[str, int | None]:
    """Return the key under which a queue or partition is archived, and the number of the partition."""
    whole = view.names(key)[-1]
    number = key.rpartition(".")[2]
    is_partition = whole != key and number in map(str, range(view.partitions(whole) or 0))
    return (whole, int(number)) if is_partition else (key, None)


def _query(ctx: RequestContext, key: str, partition: int | None) -> Query:
    """Build the query from the request's parameters. Raises Problem 422."""
    parameters = ctx.query
    outcomes = tuple(parameters["outcome"].split(",")) if "outcome" in parameters else ()
    if not set(outcomes) <= set(OUTCOMES):
        raise problems.invalid("query.outcome", f"give one or more of {', '.join(OUTCOMES)}, separated by commas")
    if (order := parameters.get("order", "newest")) not in ("newest", "oldest"):
        raise problems.invalid("query.order", "give newest or oldest")
    message = identifiers.parse_message_id(parameters["id"]) if "id" in parameters else None
    if "id" in parameters and (message is None or max(message) > _NUMBER_MAX):
        raise problems.invalid("query.id", "give the id of a message, such as 1-0-42")
    since_ms = _number(ctx, "since_ms", 0)
    until_ms = _number(ctx, "until_ms", _NUMBER_MAX)
    if until_ms < since_ms:
        raise problems.invalid("query.until_ms", "is before since_ms: give a later time")
    low = (0, AFTER_ENTRY)
    high = (_number(ctx, "until_index", _NUMBER_MAX) + 1, 0)
    if "cursor" in parameters:
        cursor = parse_position(parameters["cursor"])
        if order == "newest":
            high = min(high, cursor)
        else:
            low = max(low, cursor)
    return Query(
        key,
        tuple({PURGED if outcome in PURGE_OUTCOMES else FINISHED for outcome in outcomes or OUTCOMES}),
        low,
        high,
        newest_first=order == "newest",
        limit=int_parameter(ctx, "limit", 50, minimum=1, maximum=PAGE_MAX),
        since_ms=since_ms,
        until_ms=until_ms,
        texts=tuple(search_forms(parameters.get("text", ""))),
        outcomes=outcomes,
        worker=parameters.get("worker"),
        partition=partition,
        message=message,
    )


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= 18


def _number(ctx: RequestContext, name: str, default: int) -> int:
    text = ctx.query.get(name)
    if text is not None and not (_is_number(text) and int(text) <= _PARAMETER_MAX[name]):
        raise problems.invalid(f"query.{name}", f"give a whole number from 0 to {_PARAMETER_MAX[name]:,}")
    return default if text is None else int(text)


def parse_position(text: str) -> Position:
    index, _, number = text.partition("-")
    if not (_is_number(index) and _is_number(number) and int(number) <= AFTER_ENTRY):
        raise problems.invalid("query.cursor", "give the cursor of an earlier page, or the position of a message")
    return int(index), int(number)


def position_text(position: Position) -> str:
    return f"{min(position[0], 10**18 - 1)}-{position[1]}"


async def _describe(ctx: RequestContext, bodies: large_json.BodyConverter, item: Item) -> ArchivedMessage:
    record = decode_messages(item.record)
    block = Block(record.block)
    worker, leased_at_ms = queries.last_lease_of(record, record.first)
    [data] = block.messages(0, 1)
    attempts = queries.attempts_of(record, record.first)
    return ArchivedMessage(
        id=identifiers.message_id(record.queue_number, record.priority, record.first),
        position=position_text(item.position),
        outcome=record.outcome,
        reason=record.reason or None,
        **message_content.content_fields(data, ctx.response_type, await bodies.convert(data)),
        has_body=record.has_bodies,
        priority=record.priority,
        partition=record.partition,
        deliveries=record.deliveries,
        failures=record.failures,
        worker=worker or None,
        enqueued_at_ms=block.enqueued_at_ms,
        leased_at_ms=leased_at_ms,
        finished_at_ms=record.at_ms,
        wait_ms=None if leased_at_ms is None else max(leased_at_ms - block.enqueued_at_ms, 0),
        run_ms=None if leased_at_ms is None or record.reason == TAKEN else max(record.at_ms - leased_at_ms, 0),
        attempts=[
            ArchivedAttempt(cast("Any", item.outcome), item.worker, item.began_ms, item.ended_ms, item.error or None)
            for item in attempts
        ],
    )


def _gaps_of(reader: ArchiveReader, streams: list[int]) -> list[Span]:
    """Return the reader's gaps, and before them the time that the queue's archive has forgotten."""
    forgotten = [Span(0, 0, *reader.whole[:2])] if reader.whole.after else []
    return forgotten + reader.gaps(streams)


def _completeness(
    ctx: RequestContext, gaps: list[Span], mode: ModeRecord, since_ms: int = 0, until_ms: int = _NUMBER_MAX
) -> dict[str, Any]:
    """Return the fields with which a response says how complete the archive is."""
    periods = [(gap.after_ms, gap.last_ms) for gap in gaps]
    periods += recovery_gaps(ctx)
    if mode.off_from_ms:
        periods.append((mode.off_from_ms, ctx.node.replica.wall_ms() if mode.mode == "off" else mode.off_until_ms))
    return {
        "enabled": ctx.shared.archive is not None and ctx.shared.archive.enabled,
        "complete_since_ms": max([end + 1 for _, end in periods], default=0),
        "gaps": [ArchiveGap(start, end) for start, end in sorted(periods) if end >= since_ms and start <= until_ms],
    }


async def list_purges(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/archive/purges: List the latest purges and deletions of a queue, and say whether the
    archive has all their messages. It needs the scopes `admin` and `read`.
    """
    auth.require(ctx, "read", ctx.parameters[0])
    limit = int_parameter(ctx, "limit", 50, minimum=1, maximum=PAGE_MAX)
    view = await requested_view(ctx)
    archive = ctx.shared.archive
    key, partition = archived_name(view, ctx.queue)
    if partition is not None:
        auth.require(ctx, "admin", identifiers.queue_name(key))
        auth.require(ctx, "read", identifiers.queue_name(key))
    found = []
    mode = view.archive_mode(key)
    gaps = [Span(0, 0, view.index, view.wall_ms)]
    if archive is not None and archive.enabled:
        reader = ArchiveReader(ctx.node, archive, view, key)
        with ctx.shared.scanner.permit(ctx):
            found = list(map(describe_purge, await reader.purges(limit)))
        gaps = _gaps_of(reader, [PURGED])
    return ctx.respond(schemas.ArchivedPurges(purges=found, mode=mode.mode, **_completeness(ctx, gaps, mode)))


def describe_purge(purge: Purge) -> ArchivedPurge:
    first = purge.events[0]
    size = sum(event.queue.bytes for event in purge.events if event.queue)
    return ArchivedPurge(first.purge_id, first.kind, first.at_ms, purge.messages, size, purge.state)


async def overview(ctx: RequestContext) -> Response:
    """GET /v1/archive: Show how large the archive is, how far back it is complete, and which queues take most of it."""
    view = await requested_view(ctx)
    archive = ctx.shared.archive
    is_erasing = view.is_erasing()
    usage = ArchiveUsage(0, 0, 0, 0, {})
    gaps = [Span(0, 0, view.index, view.wall_ms)]
    if archive is not None and archive.enabled:
        reader = ArchiveReader(ctx.node, archive, view, "")
        with ctx.shared.scanner.permit(ctx):
            await reader.load_coverage([FINISHED])
            usage = await archive.usage()
            gaps = reader.gaps([FINISHED])
    queues = [
        ArchivedQueue(identifiers.queue_name(key), *counts)
        for key, counts in usage.queues.items()
        if _may_read(ctx, key)
    ]
    response = schemas.ArchiveOverview(
        node=ctx.node.replica.status().node_id,
        keep_seconds=0 if archive is None else archive.keep_seconds,
        bytes=usage.bytes,
        bytes_max=usage.bytes_max,
        purge_bytes=usage.purge_bytes,
        purge_bytes_max=usage.purge_bytes_max,
        queues=sorted(queues, key=lambda queue: (-queue.bytes, queue.name))[:_OVERVIEW_QUEUES_MAX],
        erasing=is_erasing,
        **_completeness(ctx, gaps, ModeRecord()),
    )
    return ctx.respond(response)


def _may_read(ctx: RequestContext, key: str) -> bool:
    namespace, name = identifiers.split_key(key)
    token = ctx.token
    return namespace == identifiers.namespace() and (
        token is None
        or (
            grants.allows(ctx.node, token, "admin", namespace, name)
            and grants.allows(ctx.node, token, "read", namespace, name)
        )
    )


async def read_settings(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/archive: Read what the archive keeps of a queue."""
    view = await requested_view(ctx)
    require_queue(view, ctx.queue)
    return _settings_response(ctx, view.archive_mode(archived_name(view, ctx.queue)[0]).mode)


async def change_settings(ctx: RequestContext) -> Response:
    """PUT /v1/queues/{queue}/archive: Choose what the archive keeps of a queue from now on.

    A definition of the queue does not change the mode. Messages that are archived already stay.
    """
    mode = (await ctx.decode(schemas.ARCHIVE)).mode
    previous = read_before_change(ctx, lambda view: {"archive": view.archive_mode(ctx.queue).mode})
    await propose(ctx, commands.SetArchiveMode(ctx.queue, mode), replies.ArchiveChanged, ctx.queue)
    ctx.activity = RequestActivity("changed", {"archive": mode}, previous=previous or {})
    return _settings_response(ctx, mode)


def _settings_response(ctx: RequestContext, mode: ArchiveMode) -> Response:
    archive = ctx.shared.archive
    if archive is None or not archive.enabled:
        return ctx.respond(schemas.ArchiveSettings(mode, enabled=False, keep_seconds=0, purge_bytes_max=0))
    settings = schemas.ArchiveSettings(
        mode, True, archive.keep_seconds, archive.purge_room(), archive.spare_purge_room()
    )
    view = ctx.node.replica.stale()
    if view.queue_quarantine(ctx.queue) is None:  # the messages of a quarantined queue may be unreadable
        settings.may_withhold_dead_letters = view.may_withhold_dead_letters(ctx.queue)
    return ctx.respond(settings)


async def forget(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/archive/forget: Erase everything that is archived of a queue, which need not exist any
    more. No request returns those messages afterwards. A node that is down erases its files when it is back.
    The response waits until no new backup can contain a message that has left the queue. That can take minutes
    with a large backlog: then set `wait` to false, and poll `erasing` of `GET /v1/archive`.
    """
    waits = (await ctx.decode(schemas.FORGET)).wait
    _, committed = await propose(ctx, commands.ForgetArchive(ctx.queue), replies.ArchiveChanged, ctx.queue)
    if ctx.shared.archive is not None:
        await try_to_catch_up(ctx)
        await ctx.shared.archive.coverage()  # waits for this node's writer, which erases the files
    is_done = await _wait_for_sweep(ctx, _SWEEP_SECONDS_MAX if waits else _SHORT_SWEEP_SECONDS)
    if waits and not is_done:
        detail = (
            "The archive is erased, but the tables still contain removed messages: "
            "wait until `erasing` of GET /v1/archive is false."
        )
        raise problems.Problem("outcome-unknown", detail, applied="unknown", retry_after=1)
    return ctx.respond(schemas.ArchiveForgotten(committed.wall_ms, erasing=not is_done))


async def _wait_for_sweep(ctx: RequestContext, seconds: float) -> bool:
    """Return whether the sweep has ended in time. The leader paces it by the disks. Raises ReplicaError."""
    deadline = time.monotonic() + seconds
    while (await linearizable_view(ctx)).is_erasing():
        if time.monotonic() >= deadline or ctx.disconnected:
            return False
        await asyncio.sleep(_SWEEP_POLL_SECONDS)
    return True
