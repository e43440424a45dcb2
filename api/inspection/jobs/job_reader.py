"""Reads jobs for one request, from the tables and from the archive, within the token's rights."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from raftq.api.archive.reader import ArchiveReader, decode_messages
from raftq.api.archive.routes import archived_name
from raftq.api.http import identifiers
from raftq.api.inspection.jobs.job_rows import ListedJob, finished_job
from raftq.api.request import grants
from raftq.api.request.context import RequestContext
from raftq.api.request.peer_client import query_peers
from raftq.api.state.incremental_scans import RECORDS_PER_STEP
from raftq.api.trackers.consumer_records import HANDLERS_CALL, KINDS_CALL
from raftq.queues import message_format
from raftq.queues.archive.queries import Position, Query
from raftq.queues.archive.records import FINISHED
from raftq.queues.commands import Scope
from raftq.queues.views.view import PAGE_BYTES_MAX, PeekedMessage, View

#: A list does not wait longer for these names, since most of it does not depend on them.
_HANDLERS_SECONDS = 0.5
#: Number of queues whose settings are read to find the dead-letter queues.
_SETTINGS_MAX = 2000

_OFF = "Finished jobs are not kept, because the archive is off: set archive_seconds on each node."
_DENIED = "The finished jobs of some queues are left out: they need a token with the scopes admin and read."
_QUEUE_OFF = "The archive is off for some queues, so their finished jobs are not kept."
_NO_SIGNALS = "The archive keeps no bodies of some queues, and so does not know which of their waits timed out."
_GAP = "The archive has a gap, so some finished jobs may be missing."


class FinishedPage(NamedTuple):
    jobs: list[ListedJob]
    #: None after the oldest job.
    cursor: Position | None


class JobReader:
    def __init__(self, ctx: RequestContext) -> None:
        self._ctx = ctx
        self._archive_reader: ArchiveReader | None = None
        #: Sentences that say why jobs may be missing.
        self.notes: dict[str, None] = {}

    def may(self, scope: Scope, key: str) -> bool:
        token = self._ctx.token
        return token is None or grants.allows(self._ctx.node, token, scope, *identifiers.split_key(key))

    def has_archive(self) -> bool:
        archive = self._ctx.shared.archive
        if archive is None or not archive.enabled:
            self.notes[_OFF] = None
        return _OFF not in self.notes

    def may_read_archive(self, key: str) -> bool:
        """Call it only for a queue that the token may read, since it may add a note."""
        if not (is_allowed := self.may("admin", key)):
            self.notes[_DENIED] = None
        return is_allowed

    async def finished(self, key: str, **conditions: Any) -> FinishedPage:
        """Return finished jobs of a queue or partition. `conditions` are fields of `Query`."""
        ctx = self._ctx
        archive = self._ctx.shared.archive
        assert archive is not None
        view = ctx.node.replica.stale()
        whole, partition = archived_name(view, key)
        if view.archive_mode(whole).mode == "off":
            self.notes[_QUEUE_OFF] = None
        if conditions.get("timed_out") and view.archive_mode(whole).mode == "no-bodies":
            self.notes[_NO_SIGNALS] = None
        reader = self._archive_reader = (
            ArchiveReader(ctx.node, archive, view, whole)
            if self._archive_reader is None
            else self._archive_reader.for_queue(view, whole)
        )
        items, cursor = await reader.page(Query(whole, (FINISHED,), partition=partition, **conditions))
        if any(gap.after > reader.whole.after for gap in reader.gaps([FINISHED])):
            self.notes[_GAP] = None
        jobs = await ctx.shared.scanner.map_in_steps(
            items, lambda chunk: [finished_job(whole, decode_messages(item.record)) for item in chunk]
        )
        if ctx.disconnected:
            raise ConnectionResetError("the client closed the connection")
        return FinishedPage(jobs, cursor)


async def query_handlers(ctx: RequestContext) -> dict[str, str]:
    """Return queue key -> the name of its only handler, as workers have told any node."""
    return dict(await _query_all_nodes(ctx, HANDLERS_CALL, ctx.shared.consumers.handlers))


async def query_kinds(ctx: RequestContext) -> dict[str, str]:
    """Return queue key -> the joined `Rq-Kinds` headers that any node has received."""
    joined: dict[str, str] = {}
    for key, headers in await _query_all_nodes(ctx, KINDS_CALL, ctx.shared.consumers.kinds):
        joined[key] = f"{headers}&{joined.get(key, '')}"
    return joined


async def _query_all_nodes(
    ctx: RequestContext, call: str, local: Callable[[str], dict[str, str]]
) -> list[tuple[str, str]]:
    prefix = f"{identifiers.namespace()}/"
    found: list[tuple[str, str]] = []
    with suppress(TimeoutError):
        async with asyncio.timeout(_HANDLERS_SECONDS):
            for data in (await query_peers(ctx.node, call, msgspec.msgpack.encode(prefix))).payloads:
                found += msgspec.msgpack.decode(data, type=dict[str, str]).items()
    return [*found, *local(prefix).items()]


def scan_dead_letter_settings(ctx: RequestContext, found: dict[str, str | None]) -> Iterator[int]:
    """Fill `found` with queue key -> the key of its dead-letter queue. This is a generator for `run_scan`."""
    after = None
    for _ in range(_SETTINGS_MAX // RECORDS_PER_STEP):
        view = ctx.node.replica.stale()
        page, after = view.queues(identifiers.namespace(), "", RECORDS_PER_STEP, after, oldest=False)
        found.update({queue.key: view.dead_letters_to(queue.key, queue.settings) for queue in page})
        yield len(page)
        if after is None:
            return


def partition_keys(view: View, key: str | None) -> list[str]:
    """Return the keys of a queue's partitions, or its own key. The list is empty if the queue does not exist."""
    if key is None or view.settings(key) is None:
        return []
    count = view.partitions(key)
    return [key] if count is None else [f"{key}.{number}" for number in range(count)]


def dead_letter_keys(view: View, key: str) -> list[str]:
    """Return the keys of the queue's dead-letter queue, or of the partitions of that."""
    return partition_keys(view, view.dead_letters_to(key))


def records_of(messages: list[PeekedMessage]) -> int:
    """Return as how many records of a scan the reading of these messages counts."""
    size = sum([message_format.plain_size(message.data) for message in messages])
    return max(len(messages), min(RECORDS_PER_STEP, RECORDS_PER_STEP * size // PAGE_BYTES_MAX), 1)
