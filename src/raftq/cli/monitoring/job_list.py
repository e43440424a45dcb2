"""The command `raftq jobs`: lists the jobs in one state, across all queues."""

from collections import deque
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from raftq.cli.common.connection import call_cluster, print_if_json, queue_options
from raftq.cli.common.name_arguments import queue_option
from raftq.cli.common.option_types import Number
from raftq.cli.common.output import echo
from raftq.cli.common.table_output import format_seconds, format_utc, print_table
from raftq.client.models import JobStatus, ListedJob

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

_PAGE_JOBS = 500


def _between(start_ms: int | None, end_ms: int | None) -> str:
    return format_seconds(None if start_ms is None or end_ms is None else max(end_ms - start_ms, 0) / 1000)


def _signal(job: ListedJob) -> str | None:
    if job.waited_for is None:
        return None
    return f"{job.waited_for}: {'timed out' if job.timed_out else job.signal or '(not kept)'}"


#: Heading -> the function that returns the cell of a job, given the cluster's time.
_CELLS: Mapping[str, Callable[[ListedJob, int], str | None]] = {
    "queue": lambda job, _: job.queue,
    "id": lambda job, _: job.id,
    "from": lambda job, _: job.origin,
    "task": lambda job, _: job.handler,
    "worker": lambda job, _: job.worker,
    "running for": lambda job, now_ms: _between(job.started_at_ms, now_ms),
    "age": lambda job, now_ms: _between(job.enqueued_at_ms, now_ms),
    "due": lambda job, now_ms: f"{format_utc(job.due_ms)}, in {_between(now_ms, job.due_ms)}",
    "waits for": lambda job, _: job.wait_for,
    "signal": lambda job, _: _signal(job),
    "ended": lambda job, _: format_utc(job.ended_at_ms),
    "outcome": lambda job, _: job.outcome,
    "ran": lambda job, _: _between(job.started_at_ms, job.ended_at_ms),
    "attempts": lambda job, _: f"{job.attempts:,}",
    "error": lambda job, _: job.error,
    "body": lambda job, _: job.preview,
}


class _StateView(NamedTuple):
    columns: tuple[str, ...]
    order: Callable[[ListedJob], int]


STATES = {
    "running": _StateView(("worker", "running for", "attempts"), lambda job: job.started_at_ms or 0),
    "ready": _StateView(("age", "attempts", "error"), lambda job: job.enqueued_at_ms),
    "retrying": _StateView(("due", "attempts", "error"), lambda job: job.due_ms or 0),
    "waiting": _StateView(("waits for", "due"), lambda job: job.due_ms or 0),
    "scheduled": _StateView(("due",), lambda job: job.due_ms or 0),
    "dead": _StateView(("from", "ended", "attempts", "signal", "error"), lambda job: -(job.ended_at_ms or 0)),
    "finished": _StateView(
        ("ended", "outcome", "worker", "ran", "signal", "error"), lambda job: -(job.ended_at_ms or 0)
    ),
}


class _Listing(NamedTuple):
    jobs: list[ListedJob]
    notes: list[str]
    now_ms: int
    is_complete: bool


@click.command()
@click.argument("state", type=click.Choice(list(STATES)), default="running", metavar="[STATE]")
@queue_option("--queue", help="Only jobs of this queue, including its dead letters.")
@click.option("--handler", metavar="TEXT", help="Only jobs with this text in the name of their function, kind or task.")
@click.option("--timed-out", is_flag=True, help="Only jobs whose wait for a signal has timed out.")
@click.option("--limit", type=Number(1), default=100, help="Stop after this many jobs.  [100]")
@queue_options
def jobs(state: JobStatus, limit: int, **filters: Any) -> None:
    """List the jobs of all queues by state.

    STATE is running (the default), ready, retrying, waiting, scheduled, dead or finished. Finished jobs come from the
    archive, and need the scopes admin and read.
    """
    found = call_cluster(lambda client: _read(client, state, limit, filters))
    if print_if_json({"jobs": found.jobs, "complete": found.is_complete, "notes": found.notes, "now_ms": found.now_ms}):
        return
    if found.jobs:
        _print_jobs(found.jobs, ("queue", "id", "task", *STATES[state].columns, "body"), found.now_ms)
        if filters["timed_out"]:
            echo(f"timed out: {'' if found.is_complete else 'at least '}{len(found.jobs):,}", err=True)
    else:
        subject = f"no {state} jobs{' like that' if any(filters.values()) else ''}"
        echo(f"found {subject}" if found.notes else f"there are {subject}", err=True)
    for note in found.notes:
        echo(note, err=True)
    if not found.is_complete:
        echo("there may be more: raise --limit, or add --queue or --handler", err=True)


async def _read(client: AsyncClient, state: JobStatus, limit: int, filters: dict[str, Any]) -> _Listing:
    """Read the first jobs of each queue, and then the rest of the large queues in turn.

    A full list of dead jobs reads on wherever a newer job may be, since any queue may have the newest.
    """
    found: list[ListedJob] = []
    notes: dict[str, None] = {}
    now_ms = 0
    is_complete = True
    #: Queue -> the job that was read from it last.
    last_jobs: dict[str, ListedJob] = {}
    #: Each cursor, with the queue in which it continues, or with None if it leads to the next queues.
    cursors = deque[tuple[str | None, str | None]]([(None, None)])
    while cursors:
        cursor, queue = cursors.popleft()
        last_job = last_jobs.get(queue or "")  # None also if the filters have matched no job of the queue yet
        may_be_newer = state == "dead" and (last_job is None or last_job in found[:-1])
        if len(found) >= limit and not may_be_newer:
            is_complete = False
            continue
        count = limit if state == "dead" else limit - len(found)
        page = await client.list_jobs(state, limit=min(count, _PAGE_JOBS), cursor=cursor, **filters)
        found = sorted(found + page.jobs, key=STATES[state].order)
        is_complete &= len(found) <= limit
        del found[limit:]
        last_jobs |= {job.queue: job for job in page.jobs}
        notes |= dict.fromkeys(page.notes)
        now_ms = page.now_ms
        if page.cursor:
            cursors.appendleft((page.cursor, None))
        cursors.extend((rest.cursor, rest.queue) for rest in page.rest)
    return _Listing(found, list(notes), now_ms, is_complete)


def _print_jobs(found: list[ListedJob], headings: tuple[str, ...], now_ms: int) -> None:
    """Print a table, without the columns in which no job has a value."""
    columns = [(heading, *(_CELLS[heading](job, now_ms) or "-" for job in found)) for heading in headings]
    print_table(list(zip(*(column for column in columns if set(column[1:]) != {"-"}), strict=True)), head=True)
