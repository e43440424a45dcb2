"""The command `raftq cluster accept-clocks`, and the line of `raftq cluster` about clocks that have jumped."""

from collections.abc import Iterator

import click

from raftq.cli.common.confirmation import confirm, yes_option
from raftq.cli.common.connection import call_cluster, connection_options, print_if_json
from raftq.cli.common.output import echo
from raftq.cli.common.suggested_commands import suggest
from raftq.cli.common.table_output import format_seconds
from raftq.client.models import Cluster


@click.command("accept-clocks")
@yes_option
@connection_options
def accept_clocks(yes: bool) -> None:
    """Let cluster time follow clocks that have jumped ahead by more than a week.

    Run this only if the clocks are right, for example after the machines were suspended. It cannot be undone: every
    delay, retention period and token that ends within the difference ends at once.
    """
    if seconds := call_cluster(lambda client: client.cluster(of_leader=True)).clock_jump_seconds:
        effect = "Messages past their retention are discarded, and this cannot be undone"
        confirm(f"Move cluster time ahead by {format_seconds(seconds)}? {effect}.", yes)
        seconds = call_cluster(lambda client: client.accept_clocks())
    if not print_if_json({"moved_seconds": seconds}):
        echo(f"cluster time has moved ahead by {format_seconds(seconds)}" if seconds else "the clocks have not jumped")


def status_lines(cluster: Cluster) -> Iterator[str]:
    if seconds := cluster.clock_jump_seconds:
        yield f"the nodes' clocks have jumped, and are {format_seconds(seconds)} ahead: see {suggest('why')}"
