"""The `raftq batches` commands.

A batch is a set of messages (its parts) that triggers follow-up messages when all parts are done.
"""

from contextlib import suppress
from time import monotonic
from typing import TYPE_CHECKING, Any, Literal

import click

from raftq.cli.common import message_output
from raftq.cli.common.command_group import CommandGroup
from raftq.cli.common.connection import ErrorHints, call_cluster, print_if_json, print_result, queue_options
from raftq.cli.common.name_arguments import batch_argument
from raftq.cli.common.option_types import Duration
from raftq.cli.common.output import echo
from raftq.cli.common.paged_lists import Columns, print_list
from raftq.cli.common.progress import progress_bar
from raftq.cli.common.table_output import format_utc, format_value, print_table
from raftq.cli.messages.chain_options import chain_options, next_messages
from raftq.client.encoding.body_encoding import JsonText, encode_json
from raftq.client.errors import NotFound
from raftq.client.models import PendingParts
from raftq.common.terminals import escape_unprintable

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient
    from raftq.client.models import BatchState, FailedPart, PendingPart

#: Interval at which the batch is polled while a progress bar is shown.
_POLL_SECONDS = 0.5
_COUNTS = ("parts", "left", "dead_letters", "acked", "cancelled", "lost")


@click.group(
    cls=CommandGroup,
    examples=(
        "raftq batches create import-7 --then publish 'import 7'",
        "raftq batches close import-7",
        "raftq batches show import-7 --wait 1h",
        "raftq batches results import-7",
        "raftq batches cancel import-7",
    ),
)
def batches() -> None:
    """Send follow-up messages when a set of messages is done.

    A batch tracks a set of messages, its parts, and sends its follow-up messages when all parts are done. To add a
    part, run raftq enqueue QUEUE BODY --batch BATCH.
    """


@batches.command("list")
@click.option("--prefix", default="", help="List only batches whose names begin with this prefix.")
@click.option("--undone", is_flag=True, help="List only batches that are running or have failed.")
@queue_options
def list_all(prefix: str, undone: bool) -> None:
    """List the batches with the counts of their parts."""
    columns = Columns(("batch", "state", *map(_title, _COUNTS)), _row)
    if_empty = "there are no batches: to create one, raftq batches create"
    print_list("batches", prefix, columns, if_empty, **({"undone": "true"} if undone else {}))


@batches.command()
@click.argument("batch")
@chain_options("all parts are finished", "always, unless the batch is cancelled or fails")
@click.option("--body-json", is_flag=True, help="Parse BODY as JSON, instead of sending it as text.")
@click.option(
    "--open", "open_seconds", type=Duration(0.001), help="The batch fails unless it is closed within this time.  [1h]"
)
@click.option(
    "--dead",
    type=click.Choice(["wait", "count", "cancel"]),
    default="wait",
    help="If a part becomes a dead letter: wait for its redrive, count it as lost, or also cancel the batch.  [wait]",
)
@queue_options
def create(batch: str, open_seconds: float | None, dead: Literal["wait", "count", "cancel"], **then: Any) -> None:
    """Create a batch, or reuse an existing batch with the same name and options.

    Add parts with raftq enqueue --batch. After the last part, close the batch with raftq batches close.
    """
    messages = next_messages(**then)
    state = call_cluster(
        lambda client: client.batch(batch, then=messages, open_seconds=open_seconds, dead=dead).create(),
        hints=ErrorHints(unknown="repeat it"),
    )
    print_result(dict(state), f"{batch} is {_state(dict(state))}, with {state.parts:,} parts")


@batches.command()
@batch_argument()
@click.option("--wait", type=Duration(0), default=0.0, help="Wait up to this long for it to finish.  [0]")
@queue_options
def show(batch: str, wait: float) -> None:
    """Show the progress of a batch, and the parts that it still waits for. On a terminal, --wait shows a bar."""

    async def read(client: AsyncClient) -> tuple[BatchState, PendingParts]:
        state = await _wait_with_progress(client, batch, wait)
        return state, await _fetch_pending_parts(client, state)

    batch_state, pending = call_cluster(read)
    if print_if_json({**dict(batch_state), "pending": [dict(part) for part in pending.parts]}):
        return
    rows = [("batch", batch), ("state", _state(dict(batch_state))), ("cancelled by", batch_state.cancelled_by or "-")]
    if batch_state.failed_part is not None:
        rows += _failure_rows(batch_state.failed_part)
    rows += [(_title(name), format_value(batch_state[name])) for name in _COUNTS]
    rows += [
        ("dead letters in", ", ".join(batch_state.dead_letter_queues) or "-"),
        ("created", format_utc(batch_state.created_at_ms)),
    ]
    rows += [
        ("fails unless closed", format_utc(batch_state.fails_at_ms)),
        ("ended", format_utc(batch_state.ended_at_ms)),
    ]
    print_table([row for row in rows if row[1] != "-"])
    if not batch_state.has_ended:
        _print_pending(batch_state, pending)


@batches.command()
@batch_argument()
@queue_options
def results(batch: str) -> None:
    """Show the result of each part of a batch, one per line, in the order of the parts."""
    part_results = call_cluster(lambda client: client.batch(batch).results())
    if print_if_json({"results": part_results}):
        return
    for result in part_results:
        message_output.print_body("", JsonText(encode_json(result)))


@batches.command()
@batch_argument()
@queue_options
def close(batch: str) -> None:
    """Close a batch, so that it completes when all of its parts are done."""
    state = call_cluster(lambda client: client.batch(batch).close(), hints=ErrorHints(unknown="repeat it"))
    print_result(dict(state), f"{batch} is {_state(dict(state))}: {state.left:,} of {state.parts:,} parts are left")


@batches.command()
@batch_argument()
@queue_options
def cancel(batch: str) -> None:
    """Cancel a batch: remove its waiting parts, stop its running parts, and refuse new parts.

    Only follow-up messages with `--when failed` or `--when always` are sent. There is no undo.
    """
    state = call_cluster(lambda client: client.batch(batch).cancel(), hints=ErrorHints(unknown="repeat it"))
    if not state.is_cancelled:
        text = f"{batch} was done already: nothing was cancelled"
    elif state.state == "failed":
        text = f"{batch} had failed: its remaining parts were cancelled"
    else:
        text = f"{batch} is cancelled: {state.cancelled:,} of {state.parts:,} parts were removed"
        if not state.has_ended:
            verb = "has" if state.left == 1 else "have"
            text += f", and {state.left:,} {verb} not ended yet"
    print_result(dict(state), text)


async def _wait_with_progress(client: AsyncClient, name: str, wait_seconds: float) -> BatchState:
    batch = client.batch(name)
    deadline = monotonic() + wait_seconds
    state = await batch.wait(0)
    if not wait_seconds or state.has_ended:
        return state
    with progress_bar(name, state.parts) as show:
        while not state.has_ended and (remaining_seconds := deadline - monotonic()) > 0:
            show(state.parts - state.left, state.parts)
            state = await batch.wait(min(remaining_seconds, _POLL_SECONDS))
        show(state.parts - state.left, state.parts)
    return state


async def _fetch_pending_parts(client: AsyncClient, batch: BatchState) -> PendingParts:
    if batch.left and not batch.has_ended:
        with suppress(NotFound):  # the cluster has forgotten the batch since it was read
            return await client.batch(batch.name).pending()
    return PendingParts(parts=[])


def _failure_rows(part: FailedPart) -> list[tuple[str, str]]:
    if part.queue is None:
        return [("failed part", "in a queue on which this token has no scope")]

    reason = f"hidden: it needs read on {part.queue}" if part.reason is None else escape_unprintable(part.reason)
    return [("failed part", f"{part.id} in {part.queue}"), ("reason", reason)]


def _print_pending(batch: BatchState, pending: PendingParts) -> None:
    if pending.parts:
        echo()
        print_table([("waits for", "queue", "state", "failures", "worker"), *map(_part_row, pending.parts)], head=True)
    for queue, text in dict.fromkeys(
        (part.queue, hold.text) for part in pending.parts for hold in part.holds if hold.type != "delay"
    ):
        echo(f"A part waits in {queue}, because {escape_unprintable(text)}.")
    unlisted = batch.left - len(pending.parts)
    if unlisted > 0 and pending.complete:
        echo(f"\nparts that follow other messages, and were not sent yet: {unlisted:,}")
    elif unlisted > 0 and pending.parts:
        echo(f"and {unlisted:,} more")


def _part_row(part: PendingPart) -> tuple[str, ...]:
    state = "held back" if part.holds else part.state
    if part.leased_at_ms is not None:
        state = f"leased since {format_utc(part.leased_at_ms)}"
    elif part.due_ms is not None:
        state = f"delayed until {format_utc(part.due_ms)}"
    state = f"dead letter, {state}" if part.dead_letter else state
    return part.id, part.queue, state, format_value(part.failures), part.worker or "-"


def _title(name: str) -> str:
    return name.replace("_", " ")


def _state(batch: dict[str, Any]) -> str:
    if batch.get("failed_part") is not None:
        return f"{batch['state']} (cancelled by a failed part)"
    return f"{batch['state']}{'' if batch.get('cancelled_by') is None else ' (cancelled)'}"


def _row(batch: dict[str, Any]) -> tuple[str, ...]:
    return batch["name"], _state(batch), *[format_value(batch[name]) for name in _COUNTS]
