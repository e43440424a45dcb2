"""The `raftq schedules` commands. A schedule enqueues a message at cron times or at a fixed interval."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from raftq.cli.common import message_output
from raftq.cli.common.command_group import CommandGroup
from raftq.cli.common.confirmation import confirm, yes_option
from raftq.cli.common.connection import ErrorHints, call_cluster, print_if_json, print_result, queue_options
from raftq.cli.common.name_arguments import queue_option, schedule_argument, topic_option
from raftq.cli.common.option_types import Duration, Number
from raftq.cli.common.output import echo
from raftq.cli.common.paged_lists import Columns, print_list
from raftq.cli.common.table_output import format_utc, format_value, print_table
from raftq.cli.messages.body_argument import BodyCommand
from raftq.cli.messages.message_options import new_message, single_message_options
from raftq.client.errors import Refused
from raftq.client.models import ScheduleRuns
from raftq.common.terminals import escape_unprintable

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

_HINTS = ErrorHints(unknown="check with raftq schedules show")


@click.group(
    cls=CommandGroup,
    examples=(
        "raftq schedules set nightly --cron '30 2 * * *' --time-zone Europe/Berlin --queue reports daily",
        "raftq schedules set pulse --every 5 --topic heartbeats ping",
        "raftq schedules run nightly",
        "raftq schedules pause nightly",
        "raftq schedules list",
    ),
)
def schedules() -> None:
    """Enqueue messages on a cron schedule or at an interval."""


@schedules.command("list")
@click.option("--prefix", default="", help="List only schedules whose names begin with this prefix.")
@queue_options
def list_all(prefix: str) -> None:
    """List the schedules, with the time of their next tick."""
    columns = Columns(("schedule", "when", "to", "next", "ticks", "skipped", "not sent"), _row)
    if_empty = "there are no schedules: to create one, raftq schedules set"
    print_list("schedules", prefix, columns, if_empty)


@schedules.command()
@schedule_argument()
@queue_options
def show(schedule: str) -> None:
    """Show a schedule, its ticks, and how its latest runs have ended."""

    async def read(client: AsyncClient) -> tuple[Mapping[str, Any], list[str], ScheduleRuns | None]:
        found = await client.schedule(schedule)
        runs = await client.schedule_runs(schedule)
        return found, await _job_outcomes(client, found["queue"]) if found["queue"] else [], runs

    _print_schedule(*call_cluster(read))


def _print_runs(latest: ScheduleRuns) -> None:
    rows = [
        (format_utc(job.tick_at_ms), job.queue, job.id, job.outcome or job.state, f"{job.attempts:,}", job.error or "")
        for job in latest.runs
    ]
    if rows or latest.notes:
        echo("")
    if rows:
        print_table([("run", "queue", "id", "state", "attempts", "error"), *rows], head=True)
    for note in latest.notes:
        echo(note)


async def _job_outcomes(client: AsyncClient, queue: str) -> list[str]:
    """Describe the jobs of a schedule's queue. The schedule itself knows only whether it could enqueue them."""
    try:
        totals = (await client.stats(queue))["totals"]
        causes = await client.causes(queue)
    except Refused:  # the first tick has not created the queue yet, or the token has no scope on it
        return []
    counts = f"{totals['acked']:,} acked, {totals['dead_lettered']:,} dead-lettered, {totals['discarded']:,} discarded"
    failures = totals["nacked"] + totals["expired"] + totals["rejected"]
    summary = f"Jobs in {queue}, from all senders: {counts}. Failed attempts: {failures:,}."
    return [summary, *(cause.text for cause in causes)]


@schedules.command("set", cls=BodyCommand)
@schedule_argument()
@single_message_options
@click.option("--cron", metavar="FIELDS", help="Minute, hour, day, month and day of week, as in cron.")
@click.option("--time-zone", metavar="NAME", help="Time zone of --cron, such as Europe/Berlin.  [UTC]")
@click.option("--every", type=Duration(0.1), help="Send the message at this interval, instead of using --cron.")
@queue_option("--queue", help="Queue for the message. It is created if it is missing.")
@topic_option("--topic", help="Topic for the message, instead of --queue.")
@click.option(
    "--missed",
    type=click.Choice(["one", "skip"]),
    default="one",
    help="What to do about missed ticks: enqueue one message for all of them, or skip them.  [one]",
)
@click.option(
    "--dedup-until",
    type=click.Choice(["done", "leased"]),
    help="Skip ticks until the previous message of the schedule is done or leased.",
)
@click.option("--repeat", type=Number(1), help="Stop the schedule after this many ticks.")
@click.option("--paused", is_flag=True, help="Pause the schedule until it is set again or resumed.")
@queue_options
def define(
    schedule: str,
    cron: str | None,
    time_zone: str | None,
    every: float | None,
    queue: str | None,
    topic: str | None,
    missed: str,
    repeat: int | None,
    paused: bool,
    **message: Any,
) -> None:
    """Create or replace a schedule.

    If BODY is `-`, the body is read from standard input. A schedule that you paused with `raftq schedules pause` stays
    paused.
    """
    if (cron is None) == (every is None) or (queue is None) == (topic is None):
        raise click.UsageError("add either --cron or --every, and either --queue or --topic")
    options = {"cron": cron, "time_zone": time_zone, "interval_seconds": every, "queue": queue, "topic": topic}
    options |= {"repeat": repeat, "paused": paused or None}
    definition: dict[str, Any] = {name: value for name, value in options.items() if value is not None}
    definition |= {"missed": missed, "message": new_message(**message)}
    _print_schedule(call_cluster(lambda client: client.define_schedule(schedule, definition), hints=_HINTS))


@schedules.command()
@schedule_argument()
@queue_options
def run(schedule: str) -> None:
    """Enqueue or publish the message of a schedule now.

    This does not change the next ticks. It also works while the schedule is paused.
    """
    result = call_cluster(
        lambda client: client.run_schedule(schedule), hints=ErrorHints(unknown="check with raftq messages peek")
    )
    if result.duplicate:
        echo("Nothing was sent: an earlier run still holds the schedule's dedup id (dedup_until).", err=True)
    print_result(dict(result), result.id or f"queues: {result.queues}")


@schedules.command()
@schedule_argument()
@queue_options
def pause(schedule: str) -> None:
    """Pause a schedule. It stays paused even if a program restarts and defines it again."""
    paused = call_cluster(lambda client: client.pause_schedule(schedule), hints=_HINTS)
    print_result(paused, f"{schedule} is paused")


@schedules.command()
@schedule_argument()
@queue_options
def resume(schedule: str) -> None:
    """Resume a paused schedule. Ticks that fell into the pause are skipped."""
    resumed = call_cluster(lambda client: client.resume_schedule(schedule), hints=_HINTS)
    print_result(resumed, f"{schedule} is not paused; next tick: {_format_next_tick(resumed)}")


@schedules.command()
@schedule_argument()
@yes_option
@queue_options
def delete(schedule: str, yes: bool) -> None:
    """Delete a schedule. Messages that it has enqueued stay."""
    confirm(f"Delete the schedule {schedule}?", yes)
    call_cluster(
        lambda client: client.delete_schedule(schedule), hints=ErrorHints(unknown="check with raftq schedules list")
    )
    print_result({"name": schedule}, f"deleted {schedule}")


def _row(schedule: dict[str, Any]) -> tuple[str, ...]:
    counts = [format_value(schedule[name]) for name in ("ticks", "skipped", "failed")]
    return schedule["name"], _format_timing(schedule), _format_target(schedule), _format_next_tick(schedule), *counts


def _format_next_tick(schedule: Mapping[str, Any]) -> str:
    """Format the time of the next tick. Nodes that predate the `repeat` option do not send the field `left`."""
    left = schedule.get("left")
    if left == 0:
        return "ended"
    due = "paused" if schedule["paused"] else format_utc(schedule["next_at_ms"])
    return due if left is None else f"{due}, {left:,} left"


def _format_timing(schedule: Mapping[str, Any]) -> str:
    if schedule.get("cron") is None:
        return f"every {schedule['interval_seconds']:g} s"
    return f"{schedule['cron']} {schedule.get('time_zone') or 'UTC'}"


def _format_target(schedule: Mapping[str, Any]) -> str:
    return str(schedule.get("queue") or f"topic {schedule['topic']}")


def _print_schedule(
    schedule: Mapping[str, Any], outcomes: Sequence[str] = (), latest: ScheduleRuns | None = None
) -> None:
    if print_if_json(schedule if latest is None else {**schedule, "runs": latest.runs, "notes": latest.notes}):
        return
    rows = [
        ("schedule", schedule["name"]),
        ("when", _format_timing(schedule)),
        ("to", _format_target(schedule)),
        ("missed", schedule["missed"]),
    ]
    rows += [("next", _format_next_tick(schedule)), ("last", format_utc(schedule["last_at_ms"]))]
    rows += [(name, format_value(schedule[name])) for name in ("ticks", "skipped")]
    rows += [("not sent", format_value(schedule["failed"])), ("failure", format_value(schedule["failure"]))]
    print_table([*rows, ("message", message_output.printable_line(schedule["message"]["body"]))])
    if latest is not None:
        _print_runs(latest)
    for line in outcomes:
        echo(f"\n{escape_unprintable(line)}")
