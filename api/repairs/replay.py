"""The route that enqueues archived messages again, as new messages. `runs` explains how a step is made idempotent."""

import asyncio
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Final

from msgspec.structs import replace

from raftq.api.archive.reader import ArchiveReader, Purge, decode_messages
from raftq.api.archive.recovery_gaps import recovery_gaps
from raftq.api.archive.routes import archived_name
from raftq.api.http import identifiers, problems
from raftq.api.http.responses import Response
from raftq.api.repairs import copy_identities, queue_copy, replay_pages, run_schemas, runs
from raftq.api.repairs.page_sender import Outgoing
from raftq.api.repairs.run_schemas import ReplayProgress, ReplayRequest
from raftq.api.repairs.runs import Run, RunStore
from raftq.api.repairs.targets import Target
from raftq.api.request.audit import RequestActivity
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import PAGE_MAX, linearizable_view
from raftq.api.request.search_text import search_forms
from raftq.queues import message_format
from raftq.queues.archive.queries import AFTER_ENTRY, Item, Query, Span
from raftq.queues.archive.records import FINISHED, PURGE_OUTCOMES, PURGED, Messages
from raftq.queues.views.view import View

#: Number of messages that one request of a dry run counts.
_COUNT_MESSAGES: Final = 5_000
#: Number of messages that are converted before other tasks get a turn.
_STEP_MESSAGES: Final = 250
#: Number of ranges that the cluster remembers for each queue, to warn of an overlap.
_RANGES_MAX: Final = 20


class ReplayRun(Run, kw_only=True):
    #: The range: wall times, and the last log entry with its wall time.
    since_ms: int
    until_ms: int
    as_of: tuple[int, int]
    #: The position at which the range begins.
    start: tuple[int, int]
    #: The end of the previous run's time range, if this run continues from there.
    continues_ms: int | None = None


class RecentRanges(Run, kw_only=True):
    """The saved state that lists the latest replays of a queue, whatever their selection."""

    #: (start index, outcomes, first wall time, last wall time) of each.
    ranges: list[tuple[int, tuple[str, ...], int, int]]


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
        self._ctx = ctx
        self._request = request
        archive = runs.check_preconditions(ctx, view)
        self._key, partition = archived_name(view, ctx.queue)
        if (info := view.queue(self._key)) is None:
            problem = problems.unknown("queue", self._key)
            problem.detail = f"There is no queue {ctx.parameters[0]} to replay into: undo its deletion, or create it."
            raise problem
        self._created_index = info.created_index
        self._partitions = info.partitions or 0
        self._is_ordered = info.settings.max_leased_per_group is not None
        self._recent = RunStore(ctx, view, RecentRanges, self._key)
        self._mode = view.archive_mode(self._key)
        self._query = _query(self._key, partition, request)
        self._reader = ArchiveReader(ctx.node, archive, view, self._key)
        times = request.since_ms, request.until_ms, request.since_seconds_ago, request.until_seconds_ago
        selection = self._query.outcomes, request.worker or None, request.text or None, request.id
        self._store = RunStore(ctx, view, ReplayRun, [ctx.queue, times, selection])

    async def take(self) -> ReplayProgress:
        request = self._request
        run = self._store.latest
        await self._reader.load_coverage(self._query.streams)
        if run is not None and run.is_done and not run.report.messages:
            run = None  # a run that enqueued nothing must not fix the range
        if run is None or (run.is_done and request.run > run.number):
            run = await self._new_run(run)
            await self._check_purges(run)
        target = Target(self._ctx, self._key)
        warnings = []
        if run.is_done:
            return replace(_progress(run), warnings=target.finished_run_warnings(run) if request.dry_run else [])
        if await target.must_start_again(run, request):
            earlier = run
            run = self._from_start(earlier)
            if earlier.report.messages:
                warnings.append(target.refill_warning(keeps_identities=run.salt == earlier.salt))
            run.target = target.mark
        if request.dry_run:
            counted = await self._count(run)
            return replace(counted, warnings=[*warnings, *counted.warnings])
        before = run.report.messages
        if run.page_end is not None:
            items = await self._read_saved_page(run, run.page_end)
            await self._enqueue(run, items, await self._page_of(run, items))
        else:
            await self._next_page(run)
        assert self._store.latest is not None
        return _progress(self._store.latest, runs.pause_seconds(request, run.report.messages - before))

    async def _new_run(self, previous: ReplayRun | None) -> ReplayRun:
        request = self._request
        whole = self._reader.whole
        index = whole.last
        now_ms = max(whole.last_ms, self._ctx.node.replica.wall_ms())
        if request.as_of is not None:
            index, now_ms = map(min, (index, now_ms), _parse(request.as_of), strict=False)
        since_ms = _resolve(request.since_ms, request.since_seconds_ago, now_ms, 0)
        until_ms = _resolve(request.until_ms, request.until_seconds_ago, now_ms, 1 << 60)
        if until_ms < since_ms:
            raise problems.invalid("until_ms", "is before the start of the range: give a later time")
        start = 0, AFTER_ENTRY
        if not since_ms:  # the range begins where the archive begins
            for gap in self._gaps():
                start = (gap.last, AFTER_ENTRY) if gap.after <= start[0] else start
        run = ReplayRun(
            number=request.run,
            start_index=whole.last,
            cursor=start,
            start=start,
            since_ms=since_ms,
            until_ms=until_ms,
            as_of=(index, now_ms),
            salt=self._new_salt(),
        )
        if previous is None or since_ms > _end_ms(previous):
            return run
        # The whole range would contain both the messages of the previous run and their replayed copies.
        rest = replace(run, continues_ms=_end_ms(previous))
        if previous.until_ms < previous.as_of[1]:
            rest.since_ms = previous.until_ms + 1
            after = start
        else:
            rest.cursor = rest.start = max(start, (previous.as_of[0], AFTER_ENTRY))
            after = max(start, (previous.start_index, AFTER_ENTRY))
        await self._check_purges(rest)
        if await self._has_new_messages(replace(rest, cursor=after)):
            return rest
        return self._from_start(previous)

    def _from_start(self, previous: ReplayRun) -> ReplayRun:
        """Return a new run with the same range. Only `--again` gives its copies new identities."""
        keeps_salt = previous.salt is not None and self._request.run <= previous.number
        return replace(
            previous,
            number=max(previous.number, self._request.run),
            start_index=self._reader.whole.last,
            cursor=previous.start,
            page_end=None,
            is_done=False,
            report=queue_copy.CopyReport(),
            target=None,
            salt=previous.salt if keeps_salt else self._new_salt(),
        )

    def _new_salt(self) -> str:
        return f"{self._ctx.node.replica.status().cluster_id} {self._store.name} {self._reader.whole.last}"

    async def _has_new_messages(self, run: ReplayRun) -> bool:
        """Return whether the latest messages of the range include one that is not just a replayed job."""
        count = 0
        async for item in self._reader.items(replace(self._rest(run, queue_copy.PAGE_MESSAGES), newest_first=True)):
            if _skip_reason(run, decode_messages(item.record)) != "copy":
                return True
            if (count := count + 1) >= _COUNT_MESSAGES:
                break
        return False

    async def _selected_purges(self, run: ReplayRun) -> list[Purge]:
        purges = await self._reader.purges(PAGE_MAX) if PURGED in self._query.streams else []
        return [
            purge
            for purge in purges
            if (event := purge.events[0]).kind in self._query.outcomes
            and run.since_ms <= event.at_ms <= run.until_ms
            and event.index <= run.as_of[0]
        ]

    async def _too_large_warnings(self, run: ReplayRun) -> list[str]:
        return [
            f"The purge or deletion of {runs.time_text(purge.events[0].at_ms)} was too large for the archive, so its "
            "messages cannot be replayed. A backup may have them."
            for purge in await self._selected_purges(run)
            if purge.state == "too-large" and purge.events[0].index > run.start[0]
        ]

    async def _check_purges(self, run: ReplayRun) -> None:
        """Raise Problem 409 while a purge of the range is being written, because the range would lack its rest."""
        for purge in await self._selected_purges(run):
            if purge.state == "recording":
                event = purge.events[0]
                detail = f"The purge of {runs.time_text(event.at_ms)} is still being archived: try again in a moment."
                raise problems.Problem("conflict", detail, reason="purge-recording")

    def _warnings(self, run: ReplayRun, records: list[Messages]) -> Iterator[str]:
        yield (
            "Replayed messages are ready at once, even if the originals were due later. They have no follow-up "
            "messages (`then`), batch, expiry, dedup id or replace key."
        )
        if any(replay_pages.has_timed_out(record) for record in records if _skip_reason(run, record) is None):
            yield (
                "The range has jobs whose wait for a signal timed out. They will time out again at once, even if the "
                "signal has arrived since. To run such a job with its signal, enqueue it anew with the same `wait_for`."
            )
        if PURGED in self._query.streams:
            yield "raftq queues undelete keeps delays and chains. If you use both commands, the jobs run twice."
        if "dead" in self._query.outcomes:
            yield (
                "A replay leaves the dead letters of these jobs, so each job that is also redriven runs twice. "
                "If the dead letters still exist, redrive them instead."
            )
        if run.continues_ms is not None:
            yield (
                f"This replays only what has finished since {runs.time_text(run.continues_ms)}, where an earlier run "
                "of this command ended. To repeat that run, give its times with --since and --until."
            )
        elif any(map(replay_pages.is_replayed, records)):
            yield "The range has copies from an earlier replay. A job is enqueued once for each time that it finished."
        for index, outcomes, since_ms, until_ms in self._recent.latest.ranges if self._recent.latest else ():
            first_ms = max(since_ms, _start_ms(run))
            last_ms = min(until_ms, _end_ms(run))
            if index != run.start_index and first_ms < last_ms and set(outcomes) & set(self._query.outcomes):
                period = (f"from {runs.time_text(first_ms)} " if first_ms else "") + f"until {runs.time_text(last_ms)}"
                yield f"An earlier replay has covered the time {period}: jobs that both select are enqueued again."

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
        records = [decode_messages(item.record) for item in items]
        reasons = [_skip_reason(run, record) for record in records]
        for reason in filter(None, reasons):
            run.report.leave_out(reason)
        warnings = await self._too_large_warnings(run) if self._request.cursor is None else []
        if None in reasons:
            warnings += self._warnings(run, records)
        return replace(
            _progress(run),
            left=reasons.count(None),
            cursor=None if cursor is None else _token(cursor),
            warnings=list(dict.fromkeys(warnings)),
        )

    async def _next_page(self, run: ReplayRun) -> None:
        count = runs.page_messages_max(self._ctx, self._request)
        # In a queue with ordered groups, look ahead for messages that belong before one of the page.
        limit = count + queue_copy.PAGE_MESSAGES * self._is_ordered
        found, cursor = await self._reader.page(self._rest(run, limit))
        self._check_gaps(run)
        is_first = run is not self._store.latest
        if not found:
            run.cursor = cursor or run.cursor
            run.is_done = cursor is None
            await self._save(run, is_first=is_first)
            return
        # A page contains no gap, so that it is the same when a node that can fill the gap is back.
        first_index = found[0].position[0]
        end_index = min((gap.after for gap in self._gaps() if gap.after >= first_index), default=run.as_of[0])
        items = [item for item in found if item.position[0] <= max(end_index, first_index)]
        sizes = accumulate([len(item.record) for item in items[: count - 1]])
        count = min(1 + sum(size < queue_copy.PAGE_BYTES for size in sizes), len(items))
        page = await self._page_of(run, items if self._is_ordered else items[:count])
        count = self._page_length(run, page, count)
        run.page_end = items[count - 1].position
        run.cursor = max(run.cursor, (first_index - 1, AFTER_ENTRY))
        if await self._save(run, is_first=is_first):
            await self._enqueue(run, items[:count], page[:count], is_last=cursor is None and count == len(found))

    async def _page_of(self, run: ReplayRun, items: Sequence[Item]) -> list[Outgoing | None]:
        page: list[Outgoing | None] = []
        for start in range(0, len(items), _STEP_MESSAGES):
            page += [self._outgoing(run, item) for item in items[start : start + _STEP_MESSAGES]]
            await asyncio.sleep(0)
        return page

    def _page_length(self, run: ReplayRun, messages: list[Outgoing | None], wanted: int) -> int:
        """Return the length of the page: near `wanted`, within the queue's limits, and keeping the order of groups."""
        longest = min(queue_copy.PAGE_MESSAGES, self._ctx.node.limits.batch_messages)
        longest = runs.count_fitting(self._ctx, messages[:longest])
        if self._is_ordered:
            if lengths := [length for length in replay_pages.safe_lengths(messages) if length <= longest]:
                return max([length for length in lengths if length <= wanted], default=lengths[0])
            run.report.leave_out("order")
        return min(wanted, longest)

    async def _read_saved_page(self, run: ReplayRun, end: tuple[int, int]) -> list[Item]:
        query = replace(self._rest(run, queue_copy.PAGE_MESSAGES), high=(end[0], end[1] + 1))
        items = [item async for item in self._reader.items(query)]
        self._check_gaps(run)
        return items

    async def _enqueue(
        self, run: ReplayRun, items: Sequence[Item], page: list[Outgoing | None], *, is_last: bool = False
    ) -> None:
        assert run.page_end is not None
        await self._store.enqueue(run, replay_pages.in_group_order(page) if self._is_ordered else page)
        for item, message in zip(items, page, strict=True):
            if message is None:
                run.report.leave_out(str(_skip_reason(run, decode_messages(item.record))))
        run.cursor = run.page_end
        run.page_end = None
        run.is_done = is_last
        await self._save(run)

    async def _remember_range(self, run: ReplayRun) -> None:
        ranges = [] if self._recent.latest is None else self._recent.latest.ranges
        if all(index != run.start_index for index, *_ in ranges):
            ranges = [*ranges, (run.start_index, self._query.outcomes, _start_ms(run), _end_ms(run))]
            await self._recent.save(RecentRanges(number=1, start_index=0, cursor=(0, 0), ranges=ranges[-_RANGES_MAX:]))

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
        if is_saved and run.report.messages:
            await self._remember_range(run)
        return is_saved

    def _outgoing(self, run: ReplayRun, item: Item) -> Outgoing | None:
        """Return the new message for an archived one, or None if it is skipped."""
        record = decode_messages(item.record)
        if _skip_reason(run, record) is not None:
            return None
        message_id = identifiers.message_id(record.queue_number, record.priority, record.first)
        data = replay_pages.with_origin(replay_pages.message_of(record), message_id)
        fields = queue_copy.content_fields(data) | {"priority": record.priority, "delay_seconds": 0.0}
        scope = run.salt or f"{self._store.name} {run.start_index}"
        identity = copy_identities.of_position(scope, self._key, record.queue_number, record.first, record.at_ms)
        fields["identity"] = identity.hex()
        queue = identifiers.queue_name(self._key)
        # A queue that was created again since may have other partitions, so it routes the message itself.
        if record.partition is not None and record.partition < self._partitions and record.index >= self._created_index:
            queue = f"{queue}.{record.partition}"
        return Outgoing(message_id, len(data), queue, fields)


def _skip_reason(run: ReplayRun, record: Messages) -> str | None:
    """Return the kind of `queue_copy.LEFT_OUT` for a message that the run does not enqueue."""
    if run.continues_ms is not None and record.outcome == "acked" and replay_pages.is_replayed(record):
        return "copy"
    if not record.has_bodies:
        return "body"
    return None if message_format.extension_of(replay_pages.message_of(record)).awaited_name is None else "wait"


def _start_ms(run: ReplayRun) -> int:
    return run.continues_ms or run.since_ms


def _end_ms(run: ReplayRun) -> int:
    return min(run.until_ms, run.as_of[1])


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
        since_ms=_start_ms(run),
        until_ms=_end_ms(run),
        warnings=[],
        as_of=_token(run.as_of),
        left=0,
        cursor=None,
    )
