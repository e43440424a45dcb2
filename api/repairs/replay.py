"""The route that enqueues archived messages again, as new messages. `runs` explains how a step is made idempotent."""

import asyncio
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Final, Literal

from msgspec.structs import replace

from raftq.api.archive.reader import ArchiveReader, Purge, decode_messages
from raftq.api.archive.recovery_gaps import recovery_gaps
from raftq.api.archive.routes import archived_name
from raftq.api.http import identifiers, problems
from raftq.api.http.responses import Response
from raftq.api.repairs import archive_scans, queue_copy, replay_pages, run_schemas, runs
from raftq.api.repairs.archive_scans import EndedDeadLetters, PurgedCopies, PurgedMessages
from raftq.api.repairs.page_sender import Outgoing
from raftq.api.repairs.replay_repeats import REPEATS, DeadLetterCheck, PurgeHistory, QueueCopies, RepeatCheck, Verdict
from raftq.api.repairs.run_schemas import ReplayProgress, ReplayRequest
from raftq.api.repairs.runs import Run, RunStore
from raftq.api.repairs.targets import Target
from raftq.api.repairs.undo_runs import store_of_purge
from raftq.api.request.audit import RequestActivity
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import PAGE_MAX, linearizable_view
from raftq.api.request.search_text import search_forms
from raftq.queues import message_format
from raftq.queues.archive.queries import AFTER_ENTRY, Query, Span
from raftq.queues.archive.records import FINISHED, PURGE_OUTCOMES, PURGED, Messages
from raftq.queues.features.copy_records import KEEP_MS
from raftq.queues.views.view import View

#: Number of messages that one request of a dry run counts.
_COUNT_MESSAGES: Final = 5_000
#: Number of messages that are converted before other tasks get a turn.
_STEP_MESSAGES: Final = 250

#: What a run does with the jobs that it would repeat. `unasked` is like `skip`, but enqueues acked copies.
_Choice = Literal["unasked", "skip", "send"]


class ReplayRun(Run, kw_only=True):
    #: The range: wall times, and the last log entry with its wall time.
    since_ms: int
    until_ms: int
    as_of: tuple[int, int]
    #: The position at which the range begins.
    start: tuple[int, int]
    #: The end of the previous run's time range, if this run continues from there.
    continues_ms: int | None = None
    #: Runs of releases up to 0.17.0 send each job.
    repeated: _Choice = "send"
    #: The verdict on each message of the saved page, which the page's own copies would change. None if a release up to
    #: 0.17.0 has saved the page: each copy then has the run's salt.
    page_verdicts: list[Verdict] | None = None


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
        self._mode = view.archive_mode(self._key)
        self._query = _query(self._key, partition, request)
        self._reader = ArchiveReader(ctx.node, archive, view, self._key)
        # A queue that discards its failed messages now may have had the implicit dead-letter queue before.
        self._dead_letter_key = view.names(view.dead_letters_to(self._key) or f"{self._key}.dead")[-1]
        #: The numbers of both queues at the reader's last log entry, so that a later purge does not look like a gap.
        self._numbers = {key: Target(ctx, key).mark.numbers for key in (self._key, self._dead_letter_key)}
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
            _check_recorded(await self._selected_purges(run))
        target = Target(self._ctx, self._key)
        warnings = []
        if run.is_done:
            return replace(_progress(run), warnings=target.finished_run_warnings(run) if request.dry_run else [])
        if await target.must_start_again(run, request):
            earlier = run
            run = self._from_start(earlier)
            if earlier.report.messages:
                # The emptied target has forgotten which jobs had come back, so `send` gives those other identities.
                keeps_identities = run.salt == earlier.salt and run.repeated != "send"
                warnings.append(target.refill_warning(keeps_identities=keeps_identities))
            run.target = target.mark
        if request.repeated is not None and (request.dry_run or run.page_end is None):
            run.repeated = request.repeated
        if request.dry_run:
            counted = await self._count(run)
            return replace(counted, warnings=[*warnings, *counted.warnings])
        before = run.report.messages
        if run.page_end is not None:
            await self._resume_page(run, run.page_end)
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
            repeated=request.repeated or ("unasked" if request.run == 1 else "send"),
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
        _check_recorded(await self._selected_purges(rest))
        if await self._has_new_messages(replace(rest, cursor=after)):
            return rest
        return self._from_start(previous)

    def _from_start(self, previous: ReplayRun) -> ReplayRun:
        """Return a new run with the same range. Only `--again` gives its copies new identities."""
        is_again = self._request.run > previous.number
        keeps_salt = previous.salt is not None and not is_again
        return replace(
            previous,
            number=max(previous.number, self._request.run),
            start_index=self._reader.whole.last,
            cursor=previous.start,
            page_end=None,
            page_verdicts=None,
            is_done=False,
            report=queue_copy.CopyReport(),
            target=None,
            salt=previous.salt if keeps_salt else self._new_salt(),
            repeated="send" if is_again else previous.repeated,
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

    async def _repeat_check(self, run: ReplayRun) -> RepeatCheck:
        """Gather the facts that tell which jobs of the range would run twice. Raises Problem 409 until it has all."""
        if run.repeated == "send":
            purges = await self._selected_purges(run)
            return RepeatCheck(await self._copies(run, self._reader, self._key, purges), None)

        dead_letters = await self._dead_letter_check(run) if "dead" in self._query.outcomes else None
        return RepeatCheck(await self._copies_with_history(run, self._reader, self._key), dead_letters)

    async def _dead_letter_check(self, run: ReplayRun) -> DeadLetterCheck:
        key = self._dead_letter_key
        reader = self._reader.for_queue(self._ctx.node.replica.stale(), key)
        await reader.load_coverage([FINISHED, PURGED])

        index = run.as_of[0]
        copies = await self._copies_with_history(run, reader, key)
        ends = await archive_scans.cache_of(self._ctx.shared).get(EndedDeadLetters, reader, key, run.since_ms, index)
        return DeadLetterCheck(ends, copies, index)

    async def _copies(self, run: ReplayRun, reader: ArchiveReader, key: str, purges: list[Purge]) -> QueueCopies:
        purged_copies = None
        if purges:
            scans = archive_scans.cache_of(self._ctx.shared)
            purged_copies = await scans.get(PurgedCopies, reader, key, run.since_ms, reader.whole.last)

        replica = self._ctx.node.replica
        undo_targets = self._undo_targets(key, purges)
        return QueueCopies(replica, replica.status().cluster_id, key, purged_copies, None, undo_targets)

    async def _copies_with_history(self, run: ReplayRun, reader: ArchiveReader, key: str) -> QueueCopies:
        """Also find the copies that the queue has forgotten since the start of the range."""
        await reader.load_coverage([PURGED])
        purges = [purge for purge in await reader.purges(PAGE_MAX) if purge.events[0].at_ms >= run.since_ms]
        _check_recorded(purges)
        copies = await self._copies(run, reader, key, purges)

        removed = None
        if copies.purged_copies is not None and copies.purged_copies.last_copies:
            scans = archive_scans.cache_of(self._ctx.shared)
            removed = (
                copies.purged_copies,
                await scans.get(PurgedMessages, reader, key, run.since_ms, reader.whole.last),
            )

        now_ms = reader.whole.last_ms
        numbers = {*self._numbers[key], *(event.queue_number for purge in purges for event in purge.events)}
        # A purge after the start of the run hides nothing from its dry run, and `must_start_again` judges that purge.
        incomplete = [purge.events[0] for purge in purges if purge.state != "complete"]
        times = [event.at_ms for event in incomplete if event.index <= run.as_of[0] and event.at_ms > now_ms - KEEP_MS]
        return copies._replace(history=PurgeHistory(removed, numbers, max(times, default=0), now_ms))

    def _undo_targets(self, key: str, purges: list[Purge]) -> dict[int, str]:
        targets: dict[int, str] = {}
        for purge in purges:
            undo = store_of_purge(self._ctx, key, purge).latest
            if undo is not None and undo.to is not None:
                targets |= {event.queue_number: identifiers.queue_key(undo.to) for event in purge.events}
        return targets

    @property
    def _is_new_run(self) -> bool:
        return self._store.latest is None or self._store.latest.is_done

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
            yield "raftq queues undelete keeps delays and chains, but it skips the jobs that a replay has returned."
        if run.continues_ms is not None:
            yield (
                f"This replays only what has finished since {runs.time_text(run.continues_ms)}, where an earlier run "
                "of this command ended. To repeat that run, give its times with --since and --until."
            )
        elif run.repeated != "skip" and any(map(replay_pages.is_replayed, records)):
            yield "The range has copies from an earlier replay. A job is enqueued once for each time that it finished."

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
        check = None if run.repeated == "send" else await self._repeat_check(run)
        items, cursor = await self._reader.page(self._rest(run, _COUNT_MESSAGES))
        self._check_gaps(run)

        records = [decode_messages(item.record) for item in items]
        reasons = [_skip_reason(run, record) for record in records]
        if check is not None:
            # The copies of an open page may have arrived, and are no repeats.
            page_end = run.page_end or (0, 0)
            jobs = [
                record if reason is None and item.position > page_end else None
                for item, record, reason in zip(items, records, reasons, strict=True)
            ]
            verdicts = await check.verdicts(jobs)
            reasons = [reason or REPEATS.get(verdict) for reason, verdict in zip(reasons, verdicts, strict=True)]

        for reason in filter(None, reasons):
            run.report.leave_out(reason)
        warnings = await self._too_large_warnings(run) if self._request.cursor is None else []
        if None in reasons:
            warnings += self._warnings(run, records)
        return replace(
            _progress(run),
            left=reasons.count(None),
            repeated=sum(map(reasons.count, REPEATS.values())) if self._is_new_run else 0,
            cursor=None if cursor is None else _token(cursor),
            warnings=list(dict.fromkeys(warnings)),
        )

    async def _next_page(self, run: ReplayRun) -> None:
        check = await self._repeat_check(run)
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
        records = [decode_messages(item.record) for item in (items if self._is_ordered else items[:count])]
        verdicts = await _verdicts(run, check, records)
        page = await self._page_of(run, check, records, verdicts)
        count = self._page_length(run, _messages_of(page), count)
        run.page_end = items[count - 1].position
        run.page_verdicts = verdicts[:count]
        run.cursor = max(run.cursor, (first_index - 1, AFTER_ENTRY))
        if await self._save(run, is_first=is_first):
            await self._enqueue(run, page[:count], is_last=cursor is None and count == len(found))

    async def _page_of(
        self, run: ReplayRun, check: RepeatCheck, records: Sequence[Messages], verdicts: Sequence[Verdict]
    ) -> list[Outgoing | str]:
        """Return for each archived message its copy, or the kind of `queue_copy.LEFT_OUT` if it is skipped."""
        salt = run.salt or f"{self._store.name} {run.start_index}"
        repeats = {} if run.repeated == "send" else REPEATS
        page: list[Outgoing | str] = []
        for record, verdict in zip(records, verdicts, strict=True):
            reason = _skip_reason(run, record) or repeats.get(verdict)
            page.append(reason or self._outgoing(record, check.identity(record, verdict, salt)))
            if not len(page) % _STEP_MESSAGES or len(page) == len(records):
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

    async def _resume_page(self, run: ReplayRun, end: tuple[int, int]) -> None:
        """Enqueue the saved page, which an earlier request may have enqueued already."""
        check = await self._repeat_check(run)
        query = replace(self._rest(run, queue_copy.PAGE_MESSAGES), high=(end[0], end[1] + 1))
        records = [decode_messages(item.record) async for item in self._reader.items(query)]
        self._check_gaps(run)

        verdicts = run.page_verdicts or [Verdict.RETURNED] * len(records)
        if len(verdicts) != len(records):  # the archive has lost a part of the page
            verdicts = await _verdicts(run, check, records)
        await self._enqueue(run, await self._page_of(run, check, records, verdicts))

    async def _enqueue(self, run: ReplayRun, page: list[Outgoing | str], *, is_last: bool = False) -> None:
        assert run.page_end is not None
        messages = _messages_of(page)
        await self._store.enqueue(run, replay_pages.in_group_order(messages) if self._is_ordered else messages)
        for item in page:
            if isinstance(item, str):
                run.report.leave_out(item)

        run.cursor = run.page_end
        run.page_end = None
        run.page_verdicts = None
        run.is_done = is_last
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

    def _outgoing(self, record: Messages, identity: bytes) -> Outgoing:
        message_id = identifiers.message_id(record.queue_number, record.priority, record.first)
        data = replay_pages.with_origin(replay_pages.message_of(record), message_id)
        fields = queue_copy.content_fields(data) | {"priority": record.priority, "delay_seconds": 0.0}
        fields["identity"] = identity.hex()
        queue = identifiers.queue_name(self._key)
        # A queue that was created again since may have other partitions, so it routes the message itself.
        if record.partition is not None and record.partition < self._partitions and record.index >= self._created_index:
            queue = f"{queue}.{record.partition}"
        return Outgoing(message_id, len(data), queue, fields)


def _check_recorded(purges: list[Purge]) -> None:
    """Raise Problem 409 while one of the purges is being written, because the archive lacks its rest."""
    for purge in purges:
        if purge.state == "recording":
            time = runs.time_text(purge.events[0].at_ms)
            detail = f"The purge of {time} is still being archived: try again in a moment."
            raise problems.Problem("conflict", detail, reason="purge-recording")


async def _verdicts(run: ReplayRun, check: RepeatCheck, records: Sequence[Messages]) -> list[Verdict]:
    return await check.verdicts([None if _skip_reason(run, record) else record for record in records])


def _messages_of(page: list[Outgoing | str]) -> list[Outgoing | None]:
    return [None if isinstance(item, str) else item for item in page]


def _skip_reason(run: ReplayRun, record: Messages) -> str | None:
    """Return the kind of `queue_copy.LEFT_OUT` for a message that the run does not enqueue, even if it is no repeat."""
    skips_copies = run.continues_ms is not None or run.repeated == "skip"
    if skips_copies and record.outcome == "acked" and replay_pages.is_replayed(record):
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
