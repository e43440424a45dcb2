"""The commands `raftq archive replay` and `raftq queues undelete`.

The cluster remembers how far a replay or an undo is, so these commands keep no state.
"""

from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime, time, timedelta
from typing import TYPE_CHECKING, Any

import click

from raftq.cli.archive.output import format_count
from raftq.cli.archive.selection import selection_options
from raftq.cli.common.confirmation import confirm, yes_option
from raftq.cli.common.connection import ErrorHints, call_cluster, print_result, queue_options
from raftq.cli.common.interruption import reporting_interruption
from raftq.cli.common.left_out import LeftOut, copied_signals_lines, left_out_lines, missing_lines
from raftq.cli.common.name_arguments import queue_argument, queue_option
from raftq.cli.common.option_types import Number, PastTime, Rate, resolve_period_end
from raftq.cli.common.output import echo
from raftq.cli.common.progress import progress_bar
from raftq.cli.common.suggested_commands import complete_commands, suggest
from raftq.cli.common.table_output import format_seconds, format_utc
from raftq.node.exit_codes import Exit, Fatal

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient
    from raftq.client.operations.replays import ReplayProgress, RunProgress, UndoProgress


_REPEAT = "run the same command again, which enqueues no message twice"
_HINTS = ErrorHints(unavailable=f"check that the cluster runs, and {_REPEAT}", unknown=_REPEAT)


def _run_options(command: Callable[..., Any]) -> Callable[..., Any]:
    for option in (
        queue_options,
        yes_option,
        click.option("--dry-run", is_flag=True, help="Only show how many messages would be enqueued."),
        click.option("--partial", is_flag=True, help="Continue even if some messages or settings cannot be restored."),
        click.option(
            "--again",
            is_flag=True,
            help="Run again, although an earlier run of the same command has finished, or its messages may have "
            "run before the queue was purged or deleted.",
        ),
        click.option(
            "--messages-per-second",
            type=Rate(0.01, 1_000_000),
            metavar="NUMBER",
            help="Maximum number of messages to enqueue per second.",
        ),
    ):
        command = option(command)
    return command


@click.command()
@queue_argument()
@selection_options(for_replay=True)
@click.option("--id", "message_id", help="Only the message with this id.")
@click.option(
    "--repeated",
    type=click.Choice(["skip", "send"]),
    help="If jobs were already returned, or have dead letters: replay only the rest, or all.  [refuse]",
)
@_run_options
def replay(
    queue: str,
    since: datetime | timedelta | None,
    end: datetime | timedelta | time | None,
    yes: bool,
    dry_run: bool,
    **options: Any,
) -> None:
    """Enqueue finished messages again. The command first shows how many there are.

    The messages become new messages at the end of QUEUE. The token needs the scopes admin, read and produce.

    The first run determines which messages are replayed. If it is interrupted, run the same command again, on any
    computer, and it continues. After the replay has finished, the same command does nothing.

    If jobs could run twice, the command refuses before it enqueues anything, and --repeated decides. --again implies
    --repeated send.
    """
    for name in ("text", "worker"):
        if options[name] == "":  # often a shell variable that is not set
            raise click.UsageError(f"--{name} is empty, which would match every message: give a value, or leave it out")
    now = datetime.now(UTC)
    start = now - since if isinstance(since, timedelta) else since
    if start is not None and start > now:
        raise click.UsageError(f"--since is in the future: it is {now:%Y-%m-%d %H:%M} UTC")
    until = resolve_period_end(end, start, now) if isinstance(end, time) else end
    if start is not None and until is not None and (now - until if isinstance(until, timedelta) else until) < start:
        raise click.UsageError("--until is before --since: swap them, or add the dates")
    options |= {"since": since, "until": until}
    plan = call_cluster(lambda client: client.replay_archived(queue, dry_run=True, **options))
    period = (f"from {format_utc(plan.since_ms)} " if plan.since_ms else "") + f"until {format_utc(plan.until_ms)}"
    if plan.since_ms:  # the length reveals a local time that was read as yesterday's time in UTC
        period += f" ({format_seconds((plan.until_ms - plan.since_ms) / 1000)})"
    outcomes = " or ".join(options["outcomes"] or ["acked"])
    found = f"{format_count(plan.left, f'{outcomes} message')} that left {queue} {period}"
    advice = dict.fromkeys(("body", "wait"), _backup_advice(queue))
    advice["dead_letter"] = "Redrive the dead letters that still exist."
    needs_choice = plan.repeated > 0 and options["repeated"] is None
    if needs_choice and not dry_run:
        raise Fatal(Exit.REFUSED, _choice_hint(plan))

    _warn(plan)
    if plan.done:
        line = (
            f"this replay has finished before, with {format_count(plan.enqueued)} {period}: to repeat it, add --again"
        )
        _report(plan, [line], advice)
    elif needs_choice:
        _report(plan, [f"the replay would refuse: {_choice_hint(plan)}", f"it has also found {found}"], advice)
    elif dry_run or not plan.left + plan.enqueued:
        _report(plan, [f"the replay would enqueue {found}"], advice)
    else:
        earlier = f"An earlier run has enqueued {plan.enqueued:,}. " if plan.enqueued else ""
        skipped = f" {format_count(plan.skipped, 'other')} will be left out." if plan.skipped else ""
        if yes:  # otherwise the question names the period
            echo(f"replaying {found}", err=True)
        confirm(f"{earlier}Enqueue {found} again?{skipped}", yes)
        result = _run(
            f"the replay of {queue}",
            plan,
            lambda client, show: client.replay_archived(queue, counted=plan, on_progress=show, **options),
        )
        lines = [f"replayed {format_count(result.enqueued)} of {queue}{_earlier_part(plan)}", f"range: {period}"]
        _report(result, lines, advice)


@click.command()
@queue_argument()
@click.option(
    "--at", type=PastTime(), help="Undo the purge that happened in this minute or second, such as 14:03 (UTC)."
)
@click.option("--purge", "purge_id", type=Number(0), help="Undo the purge with this id.")
@click.option("--with-parts", is_flag=True, help="Also enqueue parts of batches, and chains that lead to one.")
@queue_option("--to", help="Restore into this queue instead. It gets the old settings where it has none.")
@_run_options
def undelete(queue: str, yes: bool, dry_run: bool, **options: Any) -> None:
    """Undo the last purge or deletion of a queue, from the archive.

    A deleted queue gets its settings and subscriptions back. The restored messages get new ids, and go behind the
    messages that were enqueued in the meantime. If a program has created the queue again, each setting that still has
    its default is restored.

    If the command is interrupted, run it again, on any computer, and it continues. The token needs the scopes admin and
    read, and every scope that enqueueing these messages would need.
    """
    if options["at"] is not None:  # a time from a log has a fraction, and may be slightly later than the purge
        options["at"] = options["at"].replace(microsecond=0)
    plan = call_cluster(lambda client: client.undelete_queue(queue, dry_run=True, **options))
    purge = plan.purge
    event = f"the {'purge' if purge.kind == 'purged' else 'deletion'} of {queue} at {format_utc(purge.at_ms)}"
    place = f" in {plan.to}" if plan.to else ""
    _warn(plan)
    advice = _advice_for_undo(queue, plan)
    if plan.done:
        line = f"{event} was undone before, with {format_count(plan.enqueued)}{place}: to repeat it, add --again"
        _report(plan, [line], advice)
        return
    earlier = f" An earlier run has enqueued {plan.enqueued:,}." if plan.enqueued else ""
    forecast = _forecast(plan, with_parts=options["with_parts"])
    if dry_run:
        line = f"{event} removed {format_count(purge.messages)}, and can be undone.{earlier}{forecast}"
        _report(plan, [line], advice)
        return
    missing = "".join(f"\n{line}" for line in missing_lines(_left_out(plan), {}))
    confirm(f"Undo {event}, which removed {format_count(purge.messages)}?{earlier}{forecast}{missing}", yes)
    options |= {"purge_id": purge.id}
    result = _run(
        f"the undo of {queue}", plan, lambda client, show: client.undelete_queue(queue, on_progress=show, **options)
    )
    verb = "is" if result.enqueued == 1 else "are"
    lines = [f"undid {event}: {format_count(result.enqueued)} {verb} back{place}{_earlier_part(plan)}"]
    if result.defines_queue:
        others = ", except those below" if "setting" in result.left_out else ""
        lines.append(f"{result.to or queue} has its old settings{others}")
    lines += copied_signals_lines(result.signals)
    lines += [f"subscribed {queue} to the topic {topic}" for topic in result.subscribed]
    result.next_steps[:] = map(complete_commands, result.next_steps)
    if result.next_steps:
        lines += ["Next steps:", *[f"  {step}" for step in result.next_steps]]
    _warn_of_lost_chains(result)
    _report(result, lines, advice)


def _choice_hint(plan: ReplayProgress) -> str:
    from raftq.client.operations.replays import describe_repeats  # shell completion must not load the client

    choices = "add --repeated skip to replay only the rest, or --repeated send to replay all"
    redrive = ". If the dead letters still exist, redrive them instead" if "dead_letter" in plan.left_out else ""
    return f"{describe_repeats(plan)}: {choices}{redrive}"


def _forecast(plan: UndoProgress, *, with_parts: bool) -> str:
    """Return a sentence about the messages that would return, after a space."""
    if plan.returning is None:
        skipped = "parts of batches with their chains (except dead letters), steps whose error callback was sent, and "
        parts = "" if with_parts else skipped
        return f" It skips any {parts}cancelled or expired messages."
    return f" Up to {format_count(plan.returning)} would return." if plan.returning else " No message would return."


def _warn_of_lost_chains(result: UndoProgress) -> None:
    if "chain" not in result.left_out:
        return

    count = result.left_out["chain"]["count"]
    dead_letters = (
        "1 dead letter is back without its" if count == 1 else f"{count:,} dead letters are back without their"
    )
    echo(
        f"Warning: {dead_letters} next steps. A redrive runs only the failed step: enqueue the others again.", err=True
    )


def _warn(plan: RunProgress) -> None:
    for warning in plan.warnings:
        echo(complete_commands(warning), err=True)


def _advice_for_undo(queue: str, plan: UndoProgress) -> dict[str, str]:
    """Return how to get the messages that an undo has left out, by kind."""
    outcome = plan.purge.kind
    same_undo = {"purge": plan.purge.id} | ({"to": plan.to} if plan.to else {})
    find = suggest("archive list", queue, outcome=outcome)
    replay_one = suggest("archive replay", queue, outcome=outcome, id="ID")
    # A replay cannot fill another queue, and the old one may not exist.
    look_up = f"The archive still has them: {find}"
    run_one = f"To run one anyway, find its id with `{find}`, and run `{replay_one}`."
    advice = dict.fromkeys(
        ("refused", "duplicate", "replaced", "expired", "cancelled"), look_up if plan.to else run_one
    )
    repeat_one = suggest("archive replay", queue, outcome=outcome, id="ID", repeated="send")
    run_again = look_up if plan.to else run_one.replace(replay_one, repeat_one)
    advice["gone"] = f"If these jobs have finished or were replaced, do nothing. {run_again}"
    advice["part"] = f"To get them as plain messages: {suggest('queues undelete', queue, **same_undo, with_parts=True)}"
    advice["gap"] = f"If nodes are down, start them, and run: {suggest('queues undelete', queue, **same_undo)}"
    advice["body"] = _backup_advice(queue)
    return advice


def _backup_advice(queue: str) -> str:
    """The backup goes into a new queue, because it also has jobs that must not run again."""
    command = suggest("restore", "FILE", queue=queue, **{"as": f"restored-{queue}"})
    return f"A backup may have them: {command}"


def _run[P: RunProgress](
    name: str, plan: P, call: Callable[[AsyncClient, Callable[[RunProgress], None]], Awaitable[P]]
) -> P:
    with (
        reporting_interruption(f"{name} is incomplete. To continue it, {_REPEAT}"),
        progress_bar(name, plan.enqueued + plan.left) as show,
    ):

        def show_progress(progress: RunProgress) -> None:
            show(max(plan.enqueued + plan.left - progress.left, 0))

        return call_cluster(lambda client: call(client, show_progress), hints=_HINTS)


def _earlier_part(plan: RunProgress) -> str:
    return f", including {plan.enqueued:,} by an earlier run" if plan.enqueued else ""


def _left_out(progress: RunProgress) -> LeftOut:
    return {kind: dict(entry) for kind, entry in progress.left_out.items()}


def _report(progress: RunProgress, lines: list[str], advice: Mapping[str, str]) -> None:
    """Print the result. The missing messages follow the first of the `lines`."""
    left_out = _left_out(progress)
    text = [lines[0], *missing_lines(left_out, advice), *lines[1:], *left_out_lines(left_out)]
    print_result(progress, "\n".join(text))
    if "refused" in left_out:
        raise Fatal(Exit.REFUSED, f"the cluster refused {left_out['refused']['count']:,} of the messages")
