"""The commands `raftq apply` and `raftq export`."""

import re
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from raftq.cli.common.confirmation import confirm, yes_option
from raftq.cli.common.connection import ErrorHints, call_cluster, print_if_json, queue_options, wants_json
from raftq.cli.common.interruption import reporting_interruption
from raftq.cli.common.option_types import FILE
from raftq.cli.common.output import echo, echo_exact
from raftq.client.errors import OutcomeUnknown, Refused, Unavailable
from raftq.node.exit_codes import Exit, Fatal
from raftq.requests import NAME_PATTERN

if TYPE_CHECKING:  # the commands import the rest when they run, so that shell completion stays fast
    from raftq.cli.apply.changes import Plan
    from raftq.client.client import AsyncClient

_REPEAT = "run the command again, which is safe"


@click.command()
@click.argument("files", nargs=-1, required=True, type=FILE)
@click.option("--dry-run", is_flag=True, help="Only print the plan. Exit with 41 if anything would change.")
@click.option("--discard", is_flag=True, help="Allow a shorter retention_seconds to discard waiting messages.")
@yes_option
@queue_options
def apply(files: tuple[Path, ...], dry_run: bool, discard: bool, yes: bool) -> int:
    """Make queues, topics and schedules match a file.

    Prints a plan, and asks before it changes anything. FILES are TOML, and later ones override single settings of
    earlier ones. Settings that they do not name stay. No queue or topic is deleted, and no pause is ended.

    \b
    raftq apply queues.toml --dry-run
    raftq apply queues.toml production.toml --yes
    """
    from raftq.cli.apply.declarations import Declarations
    from raftq.cli.apply.plan import make_plan
    from raftq.cli.apply.sources import Sources

    read_plan = partial(make_plan, Declarations(Sources(files)))
    plan = call_cluster(read_plan)
    for line in plan.lines():
        if not wants_json() or not (yes or dry_run):
            echo(line, err=wants_json())
    discarding = "" if discard else ", ".join(change.name for change in plan.changes if change.discards)
    refusal = f"the plan discards waiting messages of {discarding}: set a dead_letter_queue, or add --discard"
    if dry_run or not plan.changes:
        if not print_if_json(plan.as_json()):
            exception = ", except for the subscriptions marked with !" if plan.undeclared_subscribers else ""
            echo(
                f"No changes: the cluster matches the file{exception}."
                if plan.is_empty
                else "Dry run: nothing was changed."
            )
        if discarding:
            echo(f"raftq: {refusal}", err=True)
        return 0 if plan.is_empty else Exit.CHANGES_PLANNED
    try:
        if discarding:
            raise Fatal(Exit.USAGE, f"nothing was changed, because {refusal}")
        confirm("Apply this plan?", yes)
        if not yes and call_cluster(read_plan).changes != plan.changes:
            raise Fatal(Exit.USAGE, f"nothing was changed, because the plan is no longer up to date: {_REPEAT}")
        with reporting_interruption(_REPEAT):
            call_cluster(partial(_run, plan), hints=ErrorHints(unknown=_REPEAT))
    finally:
        print_if_json(plan.as_json())
    if not wants_json():
        echo("Applied.")
    return 0


async def _run(plan: Plan, client: AsyncClient) -> None:
    try:
        await plan.run(client)
    except BaseException as error:
        for change in [] if wants_json() else plan.changes:
            echo(f"{change.status + ':':9} {change.action} {change.kind} {change.name}")
        if isinstance(error, Refused):  # the node speaks only of its one request
            error.detail = error.detail.removesuffix(" Nothing was changed.")
        if isinstance(error, Unavailable) and plan.changes[0].status == "done":
            raise OutcomeUnknown(f"the command was partly applied before it failed: {error}") from error
        raise


@click.command()
@click.option("--name", required=True, help="Name of the file's owner, such as your application. It marks schedules.")
@click.option("--prefix", default="", help="Export only the names that begin with this.")
@queue_options
def export(name: str, prefix: str) -> None:
    """Print queues, topics and schedules as a file for `raftq apply`.

    The file has no default values, no values that running workers declare, no pauses and no messages.

    \b
    raftq export --name shop > queues.toml
    """
    import tomlkit

    from raftq.cli.apply.export import read_cluster

    if not re.fullmatch(NAME_PATTERN, name):
        raise click.BadParameter("use 1 to 128 characters of A-Z a-z 0-9 . _ -", param_hint="--name")

    def skip(what: str) -> None:
        echo(f"raftq: skipped {what}", err=True)

    content = call_cluster(lambda client: read_cluster(client, name, prefix, skip))
    if not any(content.get(kind) for kind in ("queues", "topics", "schedules")):
        echo("raftq: found nothing to export: check --prefix, --namespace and --url", err=True)
    if not print_if_json(content):
        echo_exact(tomlkit.dumps(content).encode(), nl=False)
