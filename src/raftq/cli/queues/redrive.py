"""The command `raftq queues redrive`, which moves dead letters back. The cluster does the work: the command only starts
it and shows its progress.

With --reason or --origin, the command itself selects the messages, and the cluster moves only those.
"""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click

from raftq.cli.common.connection import ErrorHints, after_partial_change, call_cluster, print_if_json, queue_options
from raftq.cli.common.name_arguments import queue_argument, queue_option
from raftq.cli.common.option_types import Number
from raftq.cli.common.output import echo
from raftq.cli.common.progress import progress_bar
from raftq.cli.common.suggested_commands import suggest
from raftq.cli.messages import failure_reasons
from raftq.cli.messages.message_options import filter_option
from raftq.cli.queues import redrive_skip_reasons
from raftq.client.errors import Forbidden, NotFound, RaftqError, Refused
from raftq.client.models import Redrive
from raftq.node.exit_codes import Exit, Fatal

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

_POLL_SECONDS = 0.3
#: A queue counts as a dead-letter queue if one of its first ready messages is a dead letter.
_EXAMINED_MAX = 25


@click.command()
@queue_argument()
@queue_option(
    "--to", help="Move all messages, not only dead letters, to this queue.  [default: the queues that they came from]"
)
@click.option(
    "--live", is_flag=True, help="With --to: move the ready jobs of QUEUE, although its dead letters wait elsewhere."
)
@filter_option
@click.option("--reason", help="Move only messages that failed for this reason, as raftq reasons shows it.")
@queue_option("--origin", help="Move only dead letters that came from this queue.")
@click.option("--rate", type=Number(1), metavar="NUMBER", help="Maximum messages per second.  [no limit]")
@click.option(
    "--max-redrives", type=Number(1), help="Skip messages that have already been redriven this many times.  [no limit]"
)
@click.option("--limit", type=Number(1), help="Maximum number of messages to move.  [all]")
@click.option("--wait/--no-wait", default=True, help="Wait until the redrive is complete.  [--wait]")
@click.option("--status", is_flag=True, help="Show the last redrive instead of starting one.")
@click.option("--cancel", is_flag=True, help="Cancel the running redrive instead of starting one.")
@queue_options
def redrive(
    queue: str,
    to: str | None,
    live: bool,
    message_filter: dict[str, Any] | None,
    reason: str | None,
    origin: str | None,
    rate: int | None,
    max_redrives: int | None,
    limit: int | None,
    wait: bool,
    status: bool,
    cancel: bool,
) -> None:
    """Move dead letters back to the queues that they came from.

    QUEUE is the dead-letter queue, such as jobs.dead.

    If you interrupt this command, the cluster continues the redrive: see --status and --cancel. The exception is a
    redrive with --reason or --origin, which stops when the command stops.
    """
    selectors = [name for name, value in (("--reason", reason), ("--origin", origin)) if value is not None]
    if selectors and (rate or max_redrives or status or cancel or not wait):
        raise click.UsageError(f"{selectors[0]} can be combined only with --to, --live, --filter and --limit")
    if live and to is None:
        raise click.UsageError("--live needs --to")
    may_move_live_jobs = to is not None and not (live or origin or status or cancel)

    skip_reasons: list[str] = []
    not_ready = 0
    is_reason_unmatched = False

    async def run(client: AsyncClient) -> Redrive:
        nonlocal not_ready, is_reason_unmatched
        if may_move_live_jobs:
            await _refuse_to_move_live_jobs(client, queue, to)

        if selectors:
            search: dict[str, Any] = {"reason": reason, "origin": origin, "filter": message_filter}
            result = await failure_reasons.find_ids(client, queue, limit, **search)
            is_reason_unmatched = not result
            moved, skipped, explanation = await failure_reasons.delete_or_redrive(
                client, queue, {queue: result}, "redrive", to
            )
            skip_reasons.extend([explanation] if skipped else [])
            return Redrive(state="done", to=to, limit=limit, moved=moved, skipped=skipped)
        if cancel:
            return await client.cancel_redrive(queue)
        if status:
            return await client.redrive_state(queue)
        started = await client.redrive(
            queue, to=to, filter=message_filter, messages_per_second=rate, max_redrives=max_redrives, limit=limit
        )
        with after_partial_change():
            state = await _wait_with_progress(client, queue, started) if wait else started
        if state.skipped:
            skip_reasons.extend(await redrive_skip_reasons.explain(client, queue, state))
        if state.state == "done" and state.moved != limit:
            not_ready = await redrive_skip_reasons.count_not_ready(client, queue)
        return state

    async def run_and_advise(client: AsyncClient) -> tuple[Redrive, str | None]:
        result = await run(client)
        is_futile = result.state == "done" and not (result.moved or status or cancel)
        return result, await _dead_letter_advice(client, queue) if is_futile else None

    result, advice = call_cluster(
        run_and_advise, hints=ErrorHints(unknown=f"check with raftq queues redrive {queue} --status")
    )
    if not print_if_json(result):
        rest = f", about {result.left:,} left" if result.state == "running" else ""
        echo(f"{result.state}: {result.moved:,} moved, {result.skipped:,} skipped{rest}")
    if is_reason_unmatched:
        options = " and ".join([*selectors, *(["--filter"] if message_filter else [])])
        echo(f"no message of {queue} matches {options}. To list the reasons: {suggest('reasons', queue)}", err=True)
    if result.skipped:
        for line in skip_reasons or [redrive_skip_reasons.possible_reasons(result, result.skipped)]:
            echo(f"skipped: {line}", err=True)
    if not_ready:
        echo(f"{not_ready:,} leased or delayed messages stay in {queue}: a redrive moves ready ones", err=True)
    if advice:
        echo(advice, err=True)
    if result.state == "failed" and not status and not cancel:
        raise Fatal(Exit.REFUSED, f"the queue {result.to} was deleted: create it, and start the redrive again")


async def _refuse_to_move_live_jobs(client: AsyncClient, queue: str, to: str | None) -> None:
    """Raises Fatal if the queue holds jobs while its dead letters wait elsewhere. The user has probably meant those."""
    try:
        ready = (await client.peek(queue, limit=_EXAMINED_MAX)).messages
    except Refused:  # the token may not read messages, or the redrive is refused too
        return
    if not ready or any(message.dead_letter for message in ready):
        return

    dead = await client._dead_letter_queue_in_use(queue)
    if dead is not None and await _may_have_dead_letters(client, queue, dead):
        raise Fatal(
            Exit.USAGE,
            f"nothing was moved, because {queue} holds live jobs, and its dead letters go to {dead}. To move the live "
            f"jobs, add --live. To move the dead letters: {await _redrive_of_origin(client, queue, dead, to)}",
        )


async def _may_have_dead_letters(client: AsyncClient, queue: str, dead: str) -> bool:
    try:
        for name in await failure_reasons.partition_names(client, dead):
            if await failure_reasons.find_ids(client, name, 1, origin=queue):
                return True
    except Forbidden:
        return bool((await client.stats(queue))["totals"]["dead_lettered"])
    except NotFound:
        pass
    return False


async def _dead_letter_advice(client: AsyncClient, queue: str) -> str | None:
    """Name the queue's dead-letter queue, which the user has probably meant."""
    with suppress(RaftqError):
        if dead := await client._dead_letter_queue_in_use(queue):
            command = await _redrive_of_origin(client, queue, dead, None)
            return f"the dead letters of {queue} go to {dead}. To redrive all of them: {command}"
    return None


async def _redrive_of_origin(client: AsyncClient, queue: str, dead: str, to: str | None) -> str:
    """Return the command that redrives the queue's dead letters. Those of other queues that share `dead` must stay."""
    names = await _partitions_if_known(client, dead)
    command = suggest("queues redrive", names[0], origin=queue, **({"to": to} if to else {}))
    return f"{command}, and the same for each partition up to {names[-1]}" if len(names) > 1 else command


async def _partitions_if_known(client: AsyncClient, queue: str) -> list[str]:
    with suppress(RaftqError):
        return await failure_reasons.partition_names(client, queue)
    return [queue]


async def _wait_with_progress(client: AsyncClient, queue: str, state: Redrive) -> Redrive:
    with progress_bar(f"redriving {queue}", state.left) as show:
        while state.state == "running":
            await asyncio.sleep(_POLL_SECONDS)
            state = await client.redrive_state(queue)
            show(state.moved + state.skipped)
    return state
