"""The route that lists the jobs in one state, across all queues that a client may read.

As in the search across queues, small queues do not wait for large ones: a page has only the first jobs of each queue,
and a cursor for the rest of each larger queue. Invariant: the work for one page is bounded, whatever the number of
queues and messages.
"""

import re
from collections.abc import Generator, Iterator
from typing import Final, cast
from urllib.parse import parse_qsl

from raftq.api.archive.routes import parse_position, position_text
from raftq.api.http import identifiers, problems
from raftq.api.http.response_schemas import Milliseconds, ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.inspection.jobs.job_reader import (
    JobReader,
    dead_letter_keys,
    partition_keys,
    query_handlers,
    query_kinds,
    records_of,
    scan_dead_letter_settings,
)
from raftq.api.inspection.jobs.job_rows import ListedJob, StateName, live_job
from raftq.api.inspection.jobs.job_states import STATES, is_dead_letter
from raftq.api.request import auth
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import PAGE_MAX, bool_parameter, int_parameter, requested_view, require_queue
from raftq.api.request.search_text import search_forms
from raftq.api.routes.messages.message_search import run_scan
from raftq.api.state.incremental_scans import RECORDS_PER_STEP
from raftq.queues.counters import COUNTS, TOTALS
from raftq.queues.views.handler_names import HANDLER_CHARACTERS_MAX
from raftq.queues.views.view import QueueCounters

#: A page ends after reading this many records, even if it has no jobs.
_PAGE_RECORDS_MAX: Final = 100 * RECORDS_PER_STEP
#: Across queues, a page moves on to the next queue after finding this many jobs, or reading this many records.
_QUEUE_JOBS_MAX = RECORDS_PER_STEP
_QUEUE_RECORDS_MAX = 4 * RECORDS_PER_STEP
#: As how many records a query of the archive counts. With a handler, it may search many megabytes.
_ARCHIVE_RECORDS = 2 * RECORDS_PER_STEP
_ARCHIVE_SEARCH_RECORDS = 10 * RECORDS_PER_STEP
#: `NAME` continues after a queue, and `NAME:POSITION` within a queue.
_CURSOR: Final = re.compile(r"([A-Za-z0-9._-]{1,140})(?::(n?[0-9]{1,18}-[0-9]{1,18}))?")


class QueueRest(ResponseStruct):
    """A queue that may have more jobs than a page shows."""

    queue: str
    #: Pass this as `cursor` to continue in this queue alone.
    cursor: str


class JobPage(ResponseStruct):
    """One page of jobs, sorted by queue."""

    jobs: list[ListedJob]
    #: Cursor that continues with the next queues. null after the last queue.
    cursor: str | None
    rest: list[QueueRest]
    #: Sentences that say why jobs may be missing, for example because the archive is off.
    notes: list[str]
    #: The cluster's time, to which durations and due times refer.
    now_ms: Milliseconds


async def list_jobs(ctx: RequestContext) -> Response:
    """GET /v1/jobs?status=&queue=&handler=&timed_out=&limit=&cursor=&consistency=: List the jobs in one state, in all
    queues of the namespace that the token may read. Finished jobs also need the scope `admin`. The dead and finished
    jobs of a queue begin with the newest. A page ends after a bounded search, and may be empty although there are more
    jobs: continue with `cursor`, and with each cursor in `rest`.
    """
    page = _Page(ctx)
    view = await requested_view(ctx)
    if page.queue is not None:
        auth.require(ctx, "read", identifiers.queue_name(page.queue))
        require_queue(view, page.queue)
    await page.read()
    return ctx.respond(JobPage(page.jobs, page.cursor, page.rest, list(page.reader.notes), ctx.node.replica.wall_ms()))


def _invalid_cursor() -> problems.Problem:
    return problems.invalid("query.cursor", "give a cursor of an earlier page, unchanged")


class _Page:
    """Collects the jobs of one response. The constructor raises Problem 422."""

    def __init__(self, ctx: RequestContext) -> None:
        query = ctx.query
        if (name := query.get("status", "running")) not in STATES:
            raise problems.invalid("query.status", f"give one of {', '.join(STATES)}")
        self._handler = query.get("handler", "").lower()
        if len(self._handler) > HANDLER_CHARACTERS_MAX:
            raise problems.invalid("query.handler", f"give at most {HANDLER_CHARACTERS_MAX} characters")
        self._timed_out = bool_parameter(ctx, "timed_out")
        cursor = _CURSOR.fullmatch(query.get("cursor", ""))
        if cursor is None and "cursor" in query:
            raise _invalid_cursor()
        self._ctx = ctx
        self._view = ctx.node.replica.stale
        self._namespace = identifiers.namespace()
        self._name = cast("StateName", name)
        self._state = STATES[self._name]
        self._after: str | None = None if cursor is None else cursor[1]
        self._position: str | None = None if cursor is None else cursor[2]
        self.queue = identifiers.queue_key(query["queue"], "query.queue") if "queue" in query else None
        #: True if the page covers one queue, which then may fill it.
        self._is_focused = self.queue is not None or self._position is not None
        self._limit = int_parameter(ctx, "limit", 100, minimum=1, maximum=PAGE_MAX)
        self._records_left = _PAGE_RECORDS_MAX
        #: Queue key -> the key of its dead-letter queue, and the set of these.
        self._dead_letter_queue_of: dict[str, str | None] = {}
        self._dead_letter_queues: set[str | None] = set()
        #: Queue key -> its only handler, for messages that do not name one.
        self._handlers: dict[str, str] = {}
        #: Queue key -> its `Rq-Kinds` header, and the cache of `_matching_kinds`.
        self._kind_headers: dict[str, str] = {}
        self._kinds: dict[str, set[str]] = {}
        #: The queues whose archive is read after the scan.
        self._archived: list[str] = []
        self.reader = JobReader(ctx)
        self.jobs: list[ListedJob] = []
        self.rest: list[QueueRest] = []
        self.cursor: str | None = None

    @property
    def _is_full(self) -> bool:
        return len(self.jobs) >= self._limit or self._records_left <= 0

    def _charge(self, records: int) -> int:
        self._records_left -= records
        return records

    async def read(self) -> None:
        if self._state.read is None and not self.reader.has_archive():
            return
        self._handlers = await query_handlers(self._ctx)
        if self._handler:
            self._kind_headers = await query_kinds(self._ctx)
        await run_scan(self._ctx, self._scan_queues())
        with self._ctx.shared.scanner.permit(self._ctx):
            for key in self._archived:
                await self._read_archive(key)
                if len(self.jobs) >= self._limit and key != self._archived[-1]:
                    self.cursor = identifiers.queue_name(key)
                    break

    def _scan_queues(self) -> Iterator[int]:
        if self._name == "dead" and not self._is_focused:
            yield from self._find_dead_letter_queues()
        for queue in self._queues():
            yield self._charge(1)
            counters = dict(zip(COUNTS + TOTALS, queue.values, strict=True))
            if self._state.may_have(counters) and self.reader.may("read", queue.key):
                if self._state.read is not None:
                    yield from self._scan_queue(queue.key)
                elif self.reader.may_read_archive(queue.key):
                    self._archived.append(queue.key)
                    self._charge(_ARCHIVE_SEARCH_RECORDS if self._handler or self._timed_out else _ARCHIVE_RECORDS)
            if self._is_full and self._position is None:
                self.cursor = identifiers.queue_name(queue.key)
                return

    def _queues(self) -> Iterator[QueueCounters]:
        """Yield the queues and partitions that the request covers, sorted by name."""
        after = self._after
        if not self._is_focused:
            while True:
                page, after = self._view().counters_page(self._namespace, "", RECORDS_PER_STEP, after, oldest=False)
                yield from page
                if after is None:
                    return
        cursor_key = f"{self._namespace}/{after or ''}"
        keys = [cursor_key]
        if self.queue is not None and self._position is None:
            keys = partition_keys(self._view(), self.queue)
            if self._name == "dead":
                dead_keys = dead_letter_keys(self._view(), self.queue)
                keys += dead_keys
                if not all(self.reader.may("read", key) for key in dead_keys):
                    self.reader.notes["The token may not read the dead-letter queue of this queue."] = None
            keys = sorted({key for key in keys if key > cursor_key})
        for key in keys:
            if (counters := self._view().queue_counters(key)) is not None:
                yield counters

    def _find_dead_letter_queues(self) -> Iterator[int]:
        yield from scan_dead_letter_settings(self._ctx, self._dead_letter_queue_of)
        self._dead_letter_queues.update(self._dead_letter_queue_of.values())
        for source, target in self._dead_letter_queue_of.items():
            exists = target is not None and self._view().settings(target) is not None
            if target and exists and self.reader.may("read", source) and not self.reader.may("read", target):
                name = identifiers.queue_name(target)
                self.reader.notes[f"The dead letters in {name} are left out: the token may not read that queue."] = None
            yield 1

    def _may_have_dead_letters(self, key: str) -> Generator[int, None, bool]:
        """Return whether the queue is a dead-letter queue, or may have been one: it has no `dead_letter_queue` of its
        own, and begins with a dead letter. Raises KeyError.

        Without this test, each list of dead letters would read the backlogs of all queues.
        """
        if not self._dead_letter_queues.isdisjoint(self._view().names(key)):
            return True
        if (settings := self._view().settings(key)) is not None and settings.dead_letter_queue is not None:
            return False
        first, _ = self._view().peek(key, "ready", 1)
        yield self._charge(records_of(first))
        return any(map(is_dead_letter, first))

    def _scan_queue(self, key: str) -> Iterator[int]:
        assert self._state.read is not None
        cursor = self._position
        jobs_before = len(self.jobs)
        records_before = self._records_left
        try:
            if self._name == "dead" and not self._is_focused and not (yield from self._may_have_dead_letters(key)):
                return
            while True:
                view = self._view()
                try:
                    messages, cursor = self._state.read(view, key, min(self._room, RECORDS_PER_STEP), cursor)
                except ValueError:
                    raise _invalid_cursor() from None
                self._add([live_job(view, key, item, self._name) for item in messages if self._state.contains(item)])
                yield self._charge(records_of(messages) if cursor is None else RECORDS_PER_STEP)
                if cursor is None:
                    return
                has_had_share = (
                    len(self.jobs) - jobs_before >= _QUEUE_JOBS_MAX
                    or records_before - self._records_left >= _QUEUE_RECORDS_MAX
                )
                if self._is_full or (has_had_share and not self._is_focused):
                    self._add_rest(key, cursor)
                    return
        except KeyError:  # the queue was deleted
            return

    async def _read_archive(self, key: str) -> None:
        limit = self._room if self._is_focused else min(self._room, _QUEUE_JOBS_MAX)
        bounds: dict[str, object] = {} if self._position is None else {"high": parse_position(self._position)}
        if self._timed_out:
            bounds["timed_out"] = True
        texts: set[bytes] = set()
        if self._handler not in (self._only_handler(key) or "").lower():
            for text in (self._handler, *self._matching_kinds(key)):
                texts |= search_forms(text)
        jobs, cursor = await self.reader.finished(key, limit=limit, texts=tuple(texts), **bounds)
        self._add(jobs)
        if cursor is not None:
            self._add_rest(key, position_text(cursor))

    @property
    def _room(self) -> int:
        return self._limit - len(self.jobs)

    def _add_rest(self, key: str, position: str) -> None:
        name = identifiers.queue_name(key)
        self.rest.append(QueueRest(name, f"{name}:{position}"))

    def _only_handler(self, key: str) -> str | None:
        return next(filter(None, map(self._handlers.get, self._view().names(key))), None)

    def _matching_kinds(self, key: str) -> set[str]:
        """Return the queue's kinds whose function has the requested text in its name."""
        if key not in self._kinds:
            header = next(filter(None, map(self._kind_headers.get, self._view().names(key))), "")
            self._kinds[key] = {
                kind[:HANDLER_CHARACTERS_MAX] for kind, name in parse_qsl(header) if self._handler in name.lower()
            }
        return self._kinds[key]

    def _handling_queue(self, job: ListedJob) -> str:
        queue = job.origin if job.state == "dead" else job.queue
        return f"{self._namespace}/{queue}"

    def _has_handler(self, job: ListedJob) -> bool:
        if self._handler in (job.handler or "").lower():
            return True
        return job.handler in self._matching_kinds(self._handling_queue(job))

    def _add(self, jobs: list[ListedJob]) -> None:
        """Add the jobs that match the request's filters."""
        for job in jobs:
            job.handler = job.handler or self._only_handler(self._handling_queue(job))
        self.jobs += filter(self._matches, jobs)

    def _matches(self, job: ListedJob) -> bool:
        if not self._has_handler(job):
            return False
        if self._timed_out and not job.timed_out:
            return False
        if self.queue is None:
            return True
        keys = [f"{self._namespace}/{name}" for name in (job.queue, job.origin) if name is not None]
        return any(self.queue in self._view().names(key) for key in keys)
