"""The command `raftq cluster void`, and the description of a halt in `raftq cluster`."""

from collections.abc import Sequence

import click

from raftq.cli.common.confirmation import confirm, yes_option
from raftq.cli.common.connection import call_cluster, connection_options, print_result
from raftq.cli.common.output import echo
from raftq.cli.common.suggested_commands import complete_commands, suggest
from raftq.client.models import Halt
from raftq.node.exit_codes import Exit, Fatal


def print_halt(halt: Halt) -> None:
    echo(f"halted: {', '.join(halt.halted)} at log entry {halt.index}, which raised {halt.error} at {halt.place}")
    echo(f"why it lasts: {halt.reason}")
    echo(complete_commands(halt.advice))
    if halt.command:
        echo(f"If you cannot wait for that: {complete_commands(halt.command)}\n{halt.risk}")


@click.command()
@click.option(
    "--without",
    metavar="NODE",
    multiple=True,
    help="Continue without this node, which has not promised to skip the entry. The node is removed from the cluster.",
)
@yes_option
@connection_options
def void(without: Sequence[str], yes: bool) -> None:
    """Resume a halted cluster by skipping the log entry that failed.

    The commands after the entry are skipped too. The cluster does this automatically when it is safe and useful. This
    command is for the other cases, and can lose acknowledged messages. It explains the risk, and prompts for
    confirmation.
    """
    halt = call_cluster(lambda client: client.cluster(of_leader=True)).halt
    if halt is None:
        raise Fatal(Exit.REFUSED, "no node is halted, so there is nothing to void")
    if not halt.command:
        raise Fatal(
            Exit.REFUSED,
            complete_commands(f"entry {halt.index} cannot be voided by hand: {halt.reason}. {halt.advice}"),
        )
    if set(without) != set(halt.missing):
        raise Fatal(
            Exit.REFUSED, complete_commands(f"{halt.reason}. {halt.advice} If you cannot wait for that: {halt.command}")
        )
    confirm(f"Void log entry {halt.index}? {halt.risk}", yes)
    index = call_cluster(lambda client: client.void_entry(halt.index, without=without))
    removed = f", and removed {', '.join(halt.missing)}" if halt.missing else ""
    entries = f"entry {halt.index}" if index - 1 == halt.index else f"entries {halt.index} to {index - 1}"
    lines = [f"voided the log {entries}{removed}: now run `{suggest('why')}`"]
    lines += [
        f"The cluster has lost a voter. Add {node} again, with an empty folder: {suggest('cluster add', node)}"
        for node in halt.missing
    ]
    print_result({"index": index}, "\n".join(lines))
