"""The route that enqueues archived messages again, as new messages. `runs` explains how a step is made idempotent."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from raftq.api import queue_copy
from raftq.api.archive import run_schemas, runs
from raftq.api.archive.reader import ArchiveReader, decode_messages
from raftq.api.archive.recovery_gaps import recovery_gaps
from raftq.api.archive.routes import archived_name
from raftq.api.archive.run_schemas import ReplayProgress, ReplayRequest
from raftq.api.archive.runs import Outgoing, Run, RunStore
from raftq.api.http import identifiers, problems
from raftq.api.http.responses import Response
from raftq.api.request.audit import RequestActivity
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import linearizable_view
from raftq.api.request.search_text import search_forms
from raftq.api.routes.messages.message_content import ATTRIBUTES_BYTES_MAX, ATTRIBUTES_MAX
from raftq.queues.archive.queries import AFTER_ENTRY, Item, Query, Span
from raftq.queues.archive.records import FINISHED, PURGE_OUTCOMES, PURGED
from raftq.queues.blocks import Block
from raftq.queues.views.view import View

#: Number of messages that one request of a dry run counts.
_COUNT_MESSAGES: Final = 5_000
#: The attribute with the id of the archived message.
_ORIGIN: Final = "replay_of"


class ReplayRun(Run, kw_only=True):
    #: The range: wall times, and the last log entry with its wall time.
    since_ms: int
    until_ms: int
    as_of: tuple[int, int]
    #: The position at which the range begins.
    start: tuple[int, int]


async def replay(ctx: RequestContext) -> Response:
    """POST /v1/queues/{queue}/archive/replay: Enqueue the next archived messages of a selection again. Repeat the
    request until `done` is true: no message is enqueued twice. Also needs `read` and `produce`.

    The first step fixes the range, and the cluster remembers the progress for 7 days after the last step.
    """
    request = await ctx.decode(run_schemas.REPLAY)
    ctx.activity = RequestActivity("")
    view = await linearizable_view(ctx)
    with ctx.shared.scanner.permit(ctx):
        step = _Step(ctx, view, request)
        return ctx.respond(await step.take())


class _Step:
    def __init__(self, ctx: RequestContext, view: View, request: ReplayRequest) -> None:
        self._ctx, self._request = ctx, request
        archive = runs.check_preconditions(ctx, view)
        self._key, partition = archived_name(view, ctx.queue)
        if (info := view.queue(self._key)) is None:
            problem = problems.unknown("queue", self._key)
            problem.detail = f"There is no queue {ctx.parameters[0]} to replay into: undo its deletion, or create it."
            raise problem
        self._created_index, self._partitions = info.created_index, info.partitions or 0
        self._mode = view.archive_mode(self._key)
        self._query = _query(self._key, partition, request)
        self._reader = ArchiveReader(ctx.node, archive, view, self._key)
        times = request.since_ms, request.until_ms, request.since_seconds_ago, request.until_seconds_ago
        selection = self._query.outcomes, request.worker or None, request.text or None, request.id
        self._store = RunStore(ctx, view, ReplayRun, [ctx.queue, times, selection])

    async def take(self) -> ReplayProgress:
        request, run = self._request, self._store.latest
        await self._reader.load_coverage(self._query.streams)
        if run is not None and run.is_done and not run.report.messages:
            run = None  # a run that enqueued nothing must not fix the range
        if run is None or (run.is_done and request.run > run.number):
            run = self._new_run(run)
        if run.is_done:
            return _progress(run)
        if request.dry_run:
            return await self._count(run)
        before = run.report.messages
        if run.page_end is not None:
            await self._enqueue(run, await self._read_saved_page(run, run.page_end))
        else:
            await self._next_page(run)
        assert self._store.latest is not None
        return _progress(self._store.latest, runs.pause_seconds(request, run.report.messages - before))

    def _new_run(self, previous: ReplayRun | None) -> ReplayRun:
        request, whole = self._request, self._reader.whole
        index, now_ms = whole.last, max(whole.last_ms, self._ctx.node.replica.wall_ms())
        if request.as_of is not None:
            index, now_ms = map(min, (index, now_ms), _parse(request.as_of))
        since_ms = _resolve(request.since_ms, request.since_seconds_ago, now_ms, 0)
        until_ms = _resolve(request.until_ms, request.until_seconds_ago, now_ms, 1 << 60)
        if until_ms < since_ms:
            raise problems.invalid("until_ms", "is before the start of the range: give a later time")
        as_of, start = (index, now_ms), (0, AFTER_ENTRY)
        if previous is not None and since_ms <= min(previous.until_ms, previous.as_of[1]):
            # A new range would contain both the messages of the previous run and their replayed copies.
            since_ms, until_ms, as_of, start = previous.since_ms, previous.until_ms, previous.as_of, previous.start
        elif not since_ms:  # the range begins where the archive begins
            for gap in self._gaps():
                start = (gap.last, AFTER_ENTRY) if gap.after <= start[0] else start
        return ReplayRun(
            number=request.run,
            start_index=whole.last,
            cursor=start,
            start=start,
            since_ms=since_ms,
            until_ms=until_ms,
            as_of=as_of,
        )

    def _gaps(self) -> list[Span]:
        forgotten = [Span(0, 0, *self._reader.whole[:2])] if self._reader.whole.after else []
        return forgotten + self._reader.gaps(self._query.streams)

    def _check_gaps(self, run: ReplayRun) -> None:
        """Report the gaps in the rest of the range. Raises Problem 409 unless the request accepts them."""
        periods = [
            (gap.after_ms, gap.last_ms)
            for gap in self._gaps()
            if (gap.last, AFTER_ENTRY) > run.cursor and gap.after < run.as_of[0]
        ]
        if (mode := self._mode).off_from_ms and mode.off_from_ms < run.as_of[1]:
            periods.append((mode.off_from_ms, run.as_of[1] if mode.mode == "off" else mode.off_until_ms))
        if run.since_ms:  # an open range takes what the archive has, and would overlap an old recovery forever
            periods += recovery_gaps(self._ctx)
        for start_ms, end_ms in periods:
            if end_ms >= run.since_ms and start_ms <= run.until_ms:
                text = (f"from {runs.time_text(start_ms)} to " if start_ms else "before ") + runs.time_text(end_ms)
                if not self._request.partial:
                    raise runs.incomplete(
                        f"The archive may lack messages that left the queue {text}. Another range may be complete"
                    )
                if text not in run.report.details.get("gap", ()):
                    run.report.leave_out("gap", detail=text)

    def _rest(self, run: ReplayRun, limit: int) -> Query:
        """Return the query for the messages that the run has not passed yet."""
        high = run.as_of[0] + 1, 0
        return replace(
            self._query, low=run.cursor, high=high, since_ms=run.since_ms, until_ms=run.until_ms, limit=limit
        )

    async def _count(self, run: ReplayRun) -> ReplayProgress:
        if self._request.cursor is not None:
            run = replace(run, cursor=_parse(self._request.cursor), report=queue_copy.CopyReport())
        items, cursor = await self._reader.page(self._rest(run, _COUNT_MESSAGES))
        self._check_gaps(run)
        left = sum(decode_messages(item.record).has_bodies for item in items)
        run.report.leave_out("body", len(items) - left)
        return replace(_progress(run), left=left, cursor=None if cursor is None else _token(cursor))

    async def _next_page(self, run: ReplayRun) -> None:
        found, cursor = await self._reader.page(self._rest(run, runs.page_messages_max(self._ctx, self._request)))
        self._check_gaps(run)
        is_first = run is not self._store.latest
        if not found:
            run.cursor, run.is_done = cursor or run.cursor, cursor is None
            await self._save(run, is_first=is_first)
            return
        # A page contains no gap, so that it is the same when a node that can fill the gap is back.
        first_index = found[0].position[0]
        end_index = min((gap.after for gap in self._gaps() if gap.after >= first_index), default=run.as_of[0])
        items, size = list[Item](), 0
        for item in found:
            if items and (size >= queue_copy.PAGE_BYTES or item.position[0] > end_index):
                break
            items.append(item)
            size += len(item.record)
        page = list(map(self._outgoing, items))
        count = runs.count_fitting(self._ctx, page)
        run.cursor, run.page_end = max(run.cursor, (first_index - 1, AFTER_ENTRY)), items[count - 1].position
        if await self._save(run, is_first=is_first):
            await self._enqueue(run, page[:count], is_last=cursor is None and count == len(found))

    async def _read_saved_page(self, run: ReplayRun, end: tuple[int, int]) -> list[Outgoing | None]:
        query = replace(self._rest(run, queue_copy.PAGE_MESSAGES), high=(end[0], end[1] + 1))
        page = [self._outgoing(item) async for item in self._reader.items(query)]
        self._check_gaps(run)
        return page

    async def _enqueue(self, run: ReplayRun, page: Sequence[Outgoing | None], *, is_last: bool = False) -> None:
        assert run.page_end is not None
        await self._store.enqueue(run, [item for item in page if item is not None])
        run.report.leave_out("body", page.count(None))
        run.cursor, run.page_end, run.is_done = run.page_end, None, is_last
        await self._save(run)

    async def _save(self, run: ReplayRun, *, is_first: bool = False) -> bool:
        is_saved = await self._store.save(run)
        if is_saved and (is_first or run.is_done):
            changes = {"since": runs.time_text(run.since_ms)} if run.since_ms else {}
            changes |= {
                "until": runs.time_text(min(run.until_ms, run.as_of[1])),
                "outcome": ",".join(self._query.outcomes),
            }
            if not run.is_done:
                self._ctx.activity = RequestActivity("replay started", changes)
            elif run.report.messages:
                self._ctx.activity = RequestActivity("replayed", {"messages": run.report.messages, **changes})
        return is_saved

    def _outgoing(self, item: Item) -> Outgoing | None:
        """Return the new message for an archived one, or None if its body was not kept."""
        record = decode_messages(item.record)
        if not record.has_bodies:
            return None
        [data] = Block(record.block).messages(0, 1)
        fields = queue_copy.content_fields(data) | {"priority": record.priority, "delay_seconds": 0.0}
        message_id = identifiers.message_id(record.queue_number, record.priority, record.first)
        attributes = fields["attributes"] | {_ORIGIN: message_id}
        if len(attributes) <= ATTRIBUTES_MAX and len(msgspec.json.encode(attributes)) <= ATTRIBUTES_BYTES_MAX:
            fields["attributes"] = attributes
        queue = identifiers.queue_name(self._key)
        # A queue that was created again since may have other partitions, so it routes the message itself.
        if record.partition is not None and record.partition < self._partitions and record.index >= self._created_index:
            queue = f"{queue}.{record.partition}"
        return Outgoing(message_id, len(data) + len(_ORIGIN) + len(message_id) + 16, queue, fields)


def _query(key: str, partition: int | None, request: ReplayRequest) -> Query:
    outcomes = tuple(sorted(set(request.outcomes or ["acked"])))
    return Query(
        key,
        tuple(sorted({PURGED if outcome in PURGE_OUTCOMES else FINISHED for outcome in outcomes})),
        newest_first=False,
        texts=tuple(search_forms(request.text or "")),
        outcomes=outcomes,
        worker=request.worker or None,
        partition=partition,
        message=None if request.id is None else identifiers.checked_message_id("id", request.id),
    )


def _resolve(wall_ms: int | None, seconds_ago: float | None, now_ms: int, default: int) -> int:
    if seconds_ago is None:
        return default if wall_ms is None else wall_ms
    if wall_ms is not None:
        raise problems.invalid("request", "give each end of the range as a time or as a duration, not both")
    return max(now_ms - round(seconds_ago * 1000), 1)


def _parse(token: str) -> tuple[int, int]:
    first, _, second = token.partition("-")
    return int(first), min(int(second), AFTER_ENTRY)


def _token(pair: tuple[int, int]) -> str:
    return f"{pair[0]}-{pair[1]}"


def _progress(run: ReplayRun, wait_seconds: float = 0.0) -> ReplayProgress:
    return ReplayProgress(
        **run.progress(wait_seconds),
        since_ms=run.since_ms,
        until_ms=min(run.until_ms, run.as_of[1]),
        as_of=_token(run.as_of),
        left=0,
        cursor=None,
    )
