"""The `raftq quarantine` commands: list what a defect has stopped, and let it run again."""

import click

from raftq.cli.common.command_group import CommandGroup
from raftq.cli.common.connection import ErrorHints, call_cluster, print_if_json, print_result, queue_options
from raftq.cli.common.output import echo
from raftq.cli.common.suggested_commands import suggest
from raftq.cli.common.table_output import format_utc, print_table
from raftq.client.models import Quarantine

_KINDS = ("queue", "topic", "batch", "schedule", "task")


@click.group(
    cls=CommandGroup,
    examples=("raftq quarantine list", "raftq quarantine lift jobs", "raftq quarantine lift --kind topic orders"),
)
def quarantine() -> None:
    """List and lift quarantines.

    If a bug in raftq occurs in a queue, topic, batch or schedule, the cluster quarantines (stops) that object.
    Everything else keeps working.
    """


@quarantine.command("list")
@queue_options
def list_quarantines() -> None:
    """List the quarantines, with the log entry and the exception of each."""
    found = call_cluster(lambda client: client.quarantines())
    if print_if_json({"quarantines": found}):
        return
    if not found:
        echo("nothing is quarantined")
        return
    print_table([("kind", "name", "since", "entry", "error", "release", "held"), *map(_row, found)], head=True)
    echo(f"To see what to do, run: {suggest('why')}")


@quarantine.command()
@click.argument("name")
@click.option(
    "--kind", type=click.Choice(_KINDS), default="queue", help="The kind of object that NAME refers to.  [queue]"
)
@queue_options
def lift(name: str, kind: str) -> None:
    """Let a quarantined queue, topic, batch or schedule run again.

    Do this after an upgrade that fixes the bug, or after you have purged the queue. If the bug occurs again, all queues
    pause briefly, and a new quarantine begins.
    """
    hints = ErrorHints(unknown="check with raftq quarantine list")
    lifted = call_cluster(lambda client: client.lift_quarantine(name, kind=kind), hints=hints)
    text = f"lifted the quarantine of the {kind} {name}"
    if lifted.holding_queue is not None:
        text += (
            f"\nmessages that arrived meanwhile: {lifted.held_messages:,}. To deliver them, run: "
            f"{suggest('move', lifted.holding_queue, to=name)}"
        )
    print_result(lifted, text)


def _row(item: Quarantine) -> tuple[str, ...]:
    error = f"{item.error} at {item.place}"
    return (
        item.kind,
        item.name,
        format_utc(item.since_ms),
        str(item.entry),
        error,
        item.release,
        str(item.held_messages),
    )
