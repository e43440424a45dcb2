"""The commands `raftq cluster` (cluster status) and `raftq activity` (activity log).

The subcommands that change the membership are in `cluster_members`.
"""

from collections.abc import Mapping
from datetime import datetime, time
from typing import TYPE_CHECKING, Any

import click

from raftq.cli.cluster import clock_jump, cluster_halt, cluster_members, cluster_verify
from raftq.cli.common.command_group import CommandGroup
from raftq.cli.common.connection import (
    call_cluster,
    connection_options,
    print_if_json,
    print_result,
    queue_options,
    wants_json,
)
from raftq.cli.common.name_arguments import queue_option
from raftq.cli.common.option_types import Number, PastTime, PeriodEnd, resolve_period
from raftq.cli.common.output import echo
from raftq.cli.common.table_output import (
    cluster_headline,
    format_period,
    format_role,
    format_seconds,
    format_utc,
    format_utc_ms,
    format_value,
    print_table,
)
from raftq.client.models import Action, Activity, Cluster, ClusterNode, Restart, Restarts
from raftq.node.exit_codes import Exit, Fatal

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient


@click.group(
    cls=CommandGroup,
    examples=(
        "raftq cluster",
        "raftq cluster can-restart n2",
        "raftq cluster verify",
        "raftq cluster transfer n2",
        "raftq cluster add n4 --peer-address 10.0.0.4:8701",
        "raftq cluster add dr1 --standby --peer-address 10.9.0.1:8701",
        "raftq cluster replace n1 n4 --peer-address 10.0.0.4:8701",
    ),
    invoke_without_command=True,
)
@connection_options
@click.pass_context
def cluster(context: click.Context) -> None:
    """Show or change the nodes of the cluster.

    Without a subcommand, it shows the nodes as the leader sees them. If there is no leader, it shows what one node
    knows, and the exit code is 30.
    """
    if context.invoked_subcommand is not None:
        if wants_json() or context.get_parameter_source("url") is click.core.ParameterSource.COMMANDLINE:
            raise click.UsageError(f"put --url and --json after {context.invoked_subcommand}")
        return
    state = call_cluster(lambda client: client.cluster(of_leader=True))
    if not print_if_json(state):
        echo(cluster_headline(state))
        restart_checks = [] if state.leader is None else _check_restarts()
        reasons = {item.node: item.reason for item in restart_checks}
        verdicts = {node: "not now" if reason else "safe" for node, reason in reasons.items()}
        rows = [
            (
                node.id,
                node.api_url or "-",
                format_role(node),
                format_value(node.applied_index),
                node.version or "-",
                verdicts.get(node.id, "-"),
            )
            for node in state.nodes
        ]
        print_table([("node", "url", "role", "applied", "version", "restart"), *rows], head=True)
        for reason in dict.fromkeys(filter(None, reasons.values())):
            needed = ", ".join(node for node, item in reasons.items() if item == reason)
            echo(f"do not restart {needed} now: {reason}")
        for node in state.nodes:
            if node.standby:
                echo(_describe_standby(node))
            if node.handshake_failure is not None:
                echo(f"the handshake with {node.id} fails: {node.handshake_failure}")
        echo(_describe_machine_version(state))
        for item in state.recoveries:
            echo(
                f"recovered from {item.old_cluster_id} on {item.node} at {format_utc(item.at_ms)}, with all changes "
                f"that were acknowledged before {format_utc_ms(item.point_ms)}"
            )
        for line in (*cluster_verify.status_lines(state), *clock_jump.status_lines(state)):
            echo(line)
        if state.halt is not None:
            cluster_halt.print_halt(state.halt)
    if state.halt is not None and state.leader in state.halt.halted:
        raise Fatal(Exit.UNAVAILABLE, f"the cluster has halted at log entry {state.halt.index} and accepts no requests")
    if state.leader is None:
        advice = "start the nodes that are down. If they run, their logs say why they do not reach each other"
        raise Fatal(Exit.UNAVAILABLE, f"the cluster has no leader and accepts no requests: {advice}")


def _describe_machine_version(state: Cluster) -> str:
    version = f"machine version {state.machine_version}"
    if not state.upgrade_waits_for:
        return version

    waits_for = ", ".join(state.upgrade_waits_for)
    return f"{version}: the new release's features and fixes stay off until you upgrade and start {waits_for}"


def _describe_standby(node: ClusterNode) -> str:
    if node.recovery_point_ms is None:
        return f"standby {node.id}: no data yet"
    lag = "unknown" if node.lag_seconds is None else format_seconds(node.lag_seconds)
    disk = "; its disk is almost full" if node.disk_low else ""
    return f"standby {node.id}: lag {lag}, has all changes up to {format_utc(node.recovery_point_ms)}{disk}"


def _check_restarts() -> list[Restart]:
    return call_cluster(lambda client: client.read("/v1/cluster/restarts", Restarts)).nodes


@cluster.command("can-restart")
@click.argument("node")
@connection_options
def can_restart(node: str) -> None:
    """Check whether a node can be restarted now without interrupting the cluster.

    The exit code is 0 if the cluster keeps working without the node, and 37 otherwise. In a script, wait for a safe
    restart like this:

    until raftq cluster can-restart n2; do sleep 5; done
    """
    restart_checks = {item.node: item for item in _check_restarts()}
    if node not in restart_checks:
        raise Fatal(Exit.REFUSED, f"nothing is known of {node}: the nodes are {', '.join(restart_checks)}")
    if not restart_checks[node].safe:
        raise Fatal(Exit.NEEDED, f"do not restart {node} now: {restart_checks[node].reason}")
    print_result(restart_checks[node], f"{node} can be restarted")


for _command in (
    cluster_members.add,
    cluster_members.remove,
    cluster_members.replace,
    cluster_members.promote,
    cluster_members.demote,
    cluster_members.transfer,
):
    cluster.add_command(_command)
cluster.add_command(cluster_verify.verify)
cluster.add_command(clock_jump.accept_clocks)
cluster.add_command(cluster_halt.void)


@click.command()
@queue_option("--queue", help="Only actions on this queue.")
@click.option("--since", type=PastTime(), help="Only actions at or after this time, such as 14:00 (UTC) or 2h ago.")
@click.option("--until", "end", type=PeriodEnd(), help="Only actions up to this time.")
@click.option("--limit", type=Number(1, 500), default=100, help="Maximum number of actions.  [100]")
@queue_options
def activity(queue: str | None, since: datetime | None, end: datetime | time | None, limit: int) -> None:
    """Show who has deleted, purged, paused or changed something.

    The list also includes leader changes, node restarts, and what `raftq why` would have reported at the time. The
    newest action is first. Each node keeps its last 1,000 actions.
    """
    until = resolve_period(since, end)

    async def find(client: AsyncClient) -> Activity:
        return await client.activity(
            queue=queue, limit=limit, since=since, until=until, nodes=queue is None, causes=True
        )

    log = call_cluster(find)
    if print_if_json(log):
        return
    if log.actions:
        print_table([("when", "who", "did", "what", "changes"), *map(_action_row, log.actions)], head=True)
    else:
        filter_text = f" for {queue}" * (queue is not None) + format_period(since, until)
        echo(f"no actions are known{filter_text}", err=True)
    if log.silent_nodes:
        echo(f"actions on {', '.join(log.silent_nodes)} are missing: no answer", err=True)


def _action_row(action: Action) -> tuple[str, ...]:
    name = action.name if action.namespace in (None, "default") else f"{action.namespace}/{action.name}"
    is_self_explanatory = action.did in ("paused", "resumed")
    changes = ", ".join(
        f"{setting}={' '.join(value) if setting == 'ids' else format_value(value)}"
        for setting, value in action.changes.items()
        if not is_self_explanatory
    )
    if action.did == "paused" and "seconds" in action.changes:
        changes = f"for {format_seconds(action.changes['seconds'])}"
    if "text" in action.changes:
        changes = _describe_past_cause(action.changes)
    return format_utc(action.at_ms), action.by, action.did, f"{action.kind} {name}", changes


def _describe_past_cause(cause: Mapping[str, Any]) -> str:
    """Describe a past `raftq why` finding for the activity table: when it ended, how often it occurred,
    and its text.
    """
    ended = "lasts" if cause["ended_at_ms"] is None else f"ended {format_utc(cause['ended_at_ms'])}"
    times = f", {cause['times']:,} times" if "times" in cause else ""
    others = f", with {cause['others']:,} others" if "others" in cause else ""
    return f"{ended}{times}{others}: {cause['text']}"
