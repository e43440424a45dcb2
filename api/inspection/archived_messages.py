"""Follows a message id through the archive, across dead-lettering and redrives, to the message's last record."""

from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from raftq.api.archive.reader import ArchiveReader, decode_messages
from raftq.api.archive.routes import archived_name
from raftq.api.inspection.jobs.job_reader import JobReader, scan_dead_letter_settings
from raftq.api.request.context import RequestContext
from raftq.api.routes.messages.message_search import run_scan
from raftq.queues.archive.queries import Query, has_moved_from
from raftq.queues.archive.records import FINISHED, Messages
from raftq.queues.records import MessagePosition

#: A request searches at most this many queues, and reads about this many pages of the archive in all of them.
_QUEUES_MAX: Final = 50
_PAGES_MAX: Final = 16


class ArchivedRecord(NamedTuple):
    #: The key of the queue or partition that the message has left.
    key: str
    record: Messages


async def find_last_record(ctx: RequestContext, key: str, position: MessagePosition) -> ArchivedRecord | None:
    """Return the latest record that a bounded search finds within the token's rights.

    A later record may exist if the outcome is `dead`: a redrive can name any queue as its target.
    """
    if not JobReader(ctx).has_archive():
        return None
    own = await find_record(ctx, key, _PAGES_MAX, message=position)
    if own is not None and own.record.outcome != "dead":
        return own
    targets = await _usual_targets(ctx, key, has_died=own is not None)
    since_ms = 0 if own is None else own.record.at_ms
    found = [own]
    for target in targets[:_QUEUES_MAX]:
        pages = max(_PAGES_MAX // len(targets), 1)
        found.append(await find_record(ctx, target, pages, moved_from=position, since_ms=since_ms))
    return max(filter(None, found), key=lambda item: item.record.index, default=None)


async def _usual_targets(ctx: RequestContext, key: str, *, has_died: bool) -> list[str]:
    """Return the queues in which a message usually ends after it has moved out of the queue `key`."""
    dead_letter_queue_of: dict[str, str | None] = {}
    await run_scan(ctx, scan_dead_letter_settings(ctx, dead_letter_queue_of))
    view = ctx.node.replica.stale()
    names = view.names(key)
    keys = [key, *[source for source, target in dead_letter_queue_of.items() if target in names]]
    if has_died and (target := view.dead_letters_to(key)) is not None:
        keys.append(target)
    return keys


async def find_record(ctx: RequestContext, key: str, pages: int, **conditions: Any) -> ArchivedRecord | None:
    """Return the newest record of a queue that meets the `conditions`, which are fields of `Query`."""
    rights = JobReader(ctx)
    if not (rights.has_archive() and rights.may("read", key) and rights.may("admin", key)):
        return None
    assert ctx.shared.archive is not None
    view = ctx.node.replica.stale()
    whole, partition = archived_name(view, key)
    reader = ArchiveReader(ctx.node, ctx.shared.archive, view, whole)
    query = Query(whole, (FINISHED,), partition=partition, limit=1, **conditions)
    with ctx.shared.scanner.permit(ctx):
        for _ in range(pages):
            items, cursor = await reader.page(query)
            for item in items:
                record = decode_messages(item.record)
                if not query.moved_from or has_moved_from(record, record.first, query.moved_from):
                    return ArchivedRecord(whole if record.partition is None else f"{whole}.{record.partition}", record)
            if cursor is None or ctx.disconnected:
                break
            query = replace(query, high=cursor)
    return None
