"""The `raftq leases` commands: revoke the leases of hung workers, so that their messages are delivered again."""

import click

from raftq.cli.common.command_group import CommandGroup
from raftq.cli.common.confirmation import confirm, yes_option
from raftq.cli.common.connection import ErrorHints, call_cluster, print_json, queue_options, wants_json
from raftq.cli.common.name_arguments import queue_argument
from raftq.cli.common.output import echo

_DUPLICATE_WORK_WARNING = "The worker may still be running, so the work may be done twice."


@click.group(
    cls=CommandGroup,
    examples=(
        "raftq leases end jobs --worker worker-3",
        "raftq leases end jobs --group customer-4711",
        "raftq leases end jobs --message 9-0-1",
    ),
)
def leases() -> None:
    """Take messages away from workers that hang.

    To see which workers hold messages, use raftq queues consumers.
    """


@leases.command()
@queue_argument()
@click.option("--message", "ids", multiple=True, metavar="ID", help="End the lease of this message. May be repeated.")
@click.option("--group", metavar="KEY", help="End the leases of all messages with this group key.")
@click.option("--worker", metavar="NAME", help="End all leases of this worker.")
@yes_option
@queue_options
def end(queue: str, ids: tuple[str, ...], group: str | None, worker: str | None, yes: bool) -> None:
    """End leases, so that other workers get the messages immediately.

    This does not count as a failure. The worker may still be running, so the work may be done twice. Its ack
    returns `gone`.
    """
    if [bool(ids), group is not None, worker is not None].count(True) != 1:
        raise click.UsageError("add exactly one of --message, --group and --worker")
    selection = f"of the worker {worker}" if worker is not None else f"of the group {group}"
    confirm(
        f"{_DUPLICATE_WORK_WARNING} End the leases {f'of {len(ids):,} messages' if ids else selection} in {queue}?", yes
    )
    result = call_cluster(
        lambda client: client.end_leases(queue, ids=ids or None, group=group, worker=worker),
        hints=ErrorHints(unknown=f"check with raftq queues consumers {queue}"),
    )
    if wants_json():
        print_json(result)
    elif result.messages:
        echo(f"ended the leases of {result.messages:,} messages of {queue}")
    else:
        echo(f"nothing was changed: no such message of {queue} is leased", err=True)
