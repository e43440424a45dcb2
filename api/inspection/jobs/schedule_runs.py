"""The route that shows how the latest runs of a schedule have ended.

A schedule stores nothing about its jobs. Each message that it sends has the attributes `schedule` and `tick_at_ms`, so
a bounded search finds the runs in the schedule's queues, in their dead-letter queues, and in the archive.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from raftq.api.http import identifiers, problems
from raftq.api.http.response_schemas import Milliseconds, ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.inspection.jobs.job_reader import JobReader, dead_letter_keys, partition_keys, records_of
from raftq.api.inspection.jobs.job_rows import ListedJob, live_job
from raftq.api.inspection.jobs.job_states import state_of
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import requested_view
from raftq.api.request.search_text import search_forms
from raftq.api.routes.messages.message_search import run_scan
from raftq.api.state.incremental_scans import RECORDS_PER_STEP
from raftq.queues import message_format
from raftq.queues.views.view import END, PeekedMessage

_RUNS_MAX: Final = 10
#: Maximum number of a topic's queues that are searched.
_QUEUES_MAX: Final = 10
#: Number of messages that are searched in the schedule's queues, and again in their dead-letter queues.
_MESSAGES_MAX: Final = 1000

_UNREADABLE = "The runs in some queues are left out: they need a token with the scope read."
_PARTIAL = "Only the newest jobs were searched, so earlier runs may be missing."
_MANY_QUEUES = f"Only the first {_QUEUES_MAX} queues of the topic were searched."


class ScheduleRuns(ResponseStruct):
    """The jobs of a schedule's latest runs, the newest first. A run of a topic has a job in each queue."""

    runs: list[ListedJob]
    #: Sentences that say why runs may be missing, for example because the archive is off.
    notes: list[str]
    #: The cluster's time, to which durations and due times refer.
    now_ms: Milliseconds


async def list_runs(ctx: RequestContext) -> Response:
    """GET /v1/schedules/{schedule}/runs: List the jobs of a schedule's last 10 runs, with their states and errors.

    It needs the scope `read` on the queues, and also `admin` for jobs in the archive. Without the archive, it lists
    only jobs that are still in a queue, including dead letters.
    """
    key = identifiers.queue_key(ctx.parameters[0], "schedule")
    view = await requested_view(ctx)
    if (schedule := view.schedule(key)) is None:
        raise problems.unknown("schedule", key)
    queue = schedule.definition.queue
    topic = schedule.definition.topic
    search = _RunSearch(ctx, [queue] if queue else [target for target, _ in view.subscriptions(topic or "")])
    await run_scan(ctx, search.scan_queues())
    with ctx.shared.scanner.permit(ctx):
        await search.read_archive(schedule.state.last_ms)
    return ctx.respond(ScheduleRuns(search.latest(), list(search.reader.notes), ctx.node.replica.wall_ms()))


class _RunSearch:
    def __init__(self, ctx: RequestContext, targets: list[str]) -> None:
        self._view = ctx.node.replica.stale
        self._name = ctx.parameters[0]
        self._attribute = f'"schedule":"{self._name}"'
        self.reader = JobReader(ctx)
        self._keys = self._readable(targets)
        if len(self._keys) > _QUEUES_MAX:
            self.reader.notes[_MANY_QUEUES] = None
            del self._keys[_QUEUES_MAX:]
        #: (queue, time of the tick) -> the run's job. After a redrive, a run has several jobs: the one in a queue or
        #: else the newest counts.
        self._runs: dict[tuple[str, int], ListedJob] = {}

    def _readable(self, keys: list[str]) -> list[str]:
        readable = [key for key in keys if self.reader.may("read", key)]
        if len(readable) < len(keys):
            self.reader.notes[_UNREADABLE] = None
        return readable

    def _add(self, job: ListedJob) -> None:
        if job.schedule == self._name and job.tick_at_ms is not None:
            for key in self._view().names(f"{identifiers.namespace()}/{job.origin or job.queue}"):
                if key in self._keys:
                    self._runs.setdefault((key, job.tick_at_ms), job)

    def scan_queues(self) -> Iterator[int]:
        own = [partition for key in self._keys for partition in partition_keys(self._view(), key)]
        dead = self._readable(sorted({each for key in self._keys for each in dead_letter_keys(self._view(), key)}))
        for keys in (own, dead):
            for key in keys:
                with suppress(KeyError):  # the queue was deleted
                    yield from self._scan_queue(key, max(_MESSAGES_MAX // len(keys), 1))

    def _scan_queue(self, key: str, count: int) -> Iterator[int]:
        """Search all messages of a queue, or its last `count` messages if it has more."""
        counters = self._view().counter_values(key)
        cursor: str | None = None
        if counters["ready"] + counters["leased"] + counters["delayed"] > count:
            self.reader.notes[_PARTIAL] = None
            queue_number, _, end = (self._view().peek(key, "any", 1, END)[1] or "").partition("-")
            cursor = f"{queue_number}-{max(int(end) - count, 0)}"
        while count > 0:
            view = self._view()
            messages, cursor = view.peek(key, "any", min(count, RECORDS_PER_STEP), cursor)
            runs = list(filter(self._is_run, messages))
            for message in runs:
                self._add(live_job(view, key, message, state_of(message)))
            count -= records_of(messages) if messages else count
            yield records_of(messages)
        yield from self._add_workers(key)

    def _add_workers(self, key: str) -> Iterator[int]:
        """Read the running jobs again from their leases, which have the worker and the number of attempts."""
        name = identifiers.queue_name(key)
        running = [(run, job) for run, job in self._runs.items() if (job.queue, job.state) == (name, "running")]
        for run, job in running[-_RUNS_MAX:]:
            number, priority, position = identifiers.checked_message_id("id", job.id)
            view = self._view()
            if view.number_of(key) == number and (message := view.message(key, priority, position)) is not None:
                self._runs[run] = live_job(view, key, message, state_of(message))
            yield RECORDS_PER_STEP

    def _is_run(self, message: PeekedMessage) -> bool:
        return self._attribute.encode() in message_format.unpack_message(message.data).attributes

    async def read_archive(self, last_tick_ms: int | None) -> None:
        texts = tuple(search_forms(self._attribute))
        for key in self._keys if self.reader.has_archive() else ():
            if not self.reader.may_read_archive(key):
                continue
            jobs, cursor = await self.reader.finished(key, texts=texts, limit=_RUNS_MAX)
            if cursor is not None and len(jobs) < _RUNS_MAX:
                self.reader.notes[_PARTIAL] = None
                if not jobs and last_tick_ms is not None:
                    # A busy queue has finished many jobs since the last run, so search from the time of its tick.
                    conditions = {"texts": texts, "since_ms": last_tick_ms, "newest_first": False, "limit": _RUNS_MAX}
                    jobs = (await self.reader.finished(key, **conditions)).jobs[::-1]
            for job in jobs:
                self._add(job)

    def latest(self) -> list[ListedJob]:
        ticks = sorted({tick for _, tick in self._runs})[-_RUNS_MAX:]
        runs = sorted((run for run in self._runs if run[1] in ticks), key=lambda run: (-run[1], run[0]))
        return [self._runs[run] for run in runs]
