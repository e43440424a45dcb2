"""The `raftq queues` commands: list, create, change, pause, purge and delete queues."""

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, get_args

import click

from raftq.cli.archive.output import format_count
from raftq.cli.archive.replays import undelete
from raftq.cli.common.command_group import CommandGroup
from raftq.cli.common.confirmation import confirm, yes_option
from raftq.cli.common.connection import (
    ErrorHints,
    call_cluster,
    print_if_json,
    print_json,
    print_result,
    queue_options,
    wants_json,
)
from raftq.cli.common.name_arguments import queue_argument
from raftq.cli.common.option_types import Duration, Number
from raftq.cli.common.output import echo
from raftq.cli.common.suggested_commands import suggest
from raftq.cli.common.table_output import format_pause, format_utc, format_value, print_table
from raftq.cli.queues import queue_list, retention_outlook
from raftq.cli.queues.consumers import consumers
from raftq.cli.queues.declaration_marks import format_mark, with_declarations
from raftq.cli.queues.purge_outlook import Outlook, read_outlook
from raftq.cli.queues.queue_setting_options import settings_options, to_api_settings
from raftq.cli.queues.redrive import redrive
from raftq.client.errors import NotFound
from raftq.client.validation import queue_name
from raftq.node.exit_codes import Exit, Fatal
from raftq.requests import DELAY_SECONDS_MAX, ArchiveMode

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient
    from raftq.client.settings import QueueState

_HINTS = ErrorHints(unknown="check with raftq queues show")
_archive_option = click.option(
    "--archive", type=click.Choice(get_args(ArchiveMode)), help="What the archive keeps of finished messages.  [on]"
)
_discard_option = click.option(
    "--discard", is_flag=True, help="Allow the retention to discard waiting messages or dead letters."
)


@click.group(
    cls=CommandGroup,
    examples=(
        "raftq queues list",
        "raftq queues create jobs --dead-letter-queue dead --max-failures 5 --backoff 1:2:60",
        "raftq queues set jobs --lease-seconds 120 --max-failures default",
        "raftq queues pause jobs --for 30m",
        "raftq queues pause crm --group acme",
        "raftq queues redrive dead",
        "raftq queues purge jobs --yes",
        "raftq queues undelete jobs",
    ),
)
def queues() -> None:
    """List, create and change queues.

    You do not have to create a queue before you use it: the first message creates it with default settings.
    """


@queues.command("list")
@click.option("--prefix", default="", help="List only queues whose names begin with this prefix.")
@queue_options
def list_all(prefix: str) -> None:
    """List the queues with their counts.

    The column `dead` has each queue's own dead letters in its dead-letter queue. An estimate begins with `~`.
    """
    call_cluster(lambda client: queue_list.print_queues(client, prefix))


@queues.command()
@queue_argument()
@queue_options
def show(queue: str) -> None:
    """Show the settings of a queue. For its counts, see raftq stats.

    A setting that comes from the code of a worker is marked as declared, overridden, or no longer declared.
    """

    async def read(client: AsyncClient) -> Mapping[str, Any]:
        settings = await client.read(_queue_path(queue), dict[str, Any])
        if (mode := (await client.archive_settings(queue)).mode) != "on":
            settings["archive"] = mode
        return await with_declarations(client, queue, settings)

    _print_settings(call_cluster(read))


queues.add_command(consumers)


@queues.command()
@queue_argument(required=False)
@queue_options
def producers(queue: str | None) -> None:
    """Show which programs enqueued messages in the last hour, busiest first."""
    response = call_cluster(lambda client: client.producers(queue))
    if print_if_json(response):
        return
    rows = [(f"{item.messages:,}", item.queue, item.worker, item.token or "-") for item in response.producers]
    print_table([("messages", "queue", "program", "token"), *rows])
    if response.silent_nodes:
        echo(f"messages through {', '.join(response.silent_nodes)} are missing: no answer", err=True)


@queues.command()
@queue_argument()
@queue_options
def groups(queue: str) -> None:
    """Show the message groups of a queue that uses --strict-order, --fair or --max-leased-per-group.

    Groups that are paused or stopped, or have reached their limit of leased messages, are listed first.

    For each group key, the list shows the number of messages, how long the next message has waited, and which worker
    holds the first leased message.
    """
    queue_groups = call_cluster(lambda client: client.groups(queue))
    if wants_json():
        print_json({"groups": queue_groups})
    elif queue_groups:
        # Only a queue that limits its groups blocks them, and counts their delayed messages.
        is_limited = call_cluster(lambda client: client.queue_settings(queue)).get("max_leased_per_group")
        counts = ("ready", "blocked", "leased", "delayed") if is_limited else ("ready", "leased")
        has_pauses = any(item.pause for item in queue_groups)
        rows = []
        for item in queue_groups:
            row = [
                item.group or "(no key)",
                *(f"{getattr(item, name):,}" for name in counts),
                "" if item.oldest_ready_ms is None else format_utc(item.oldest_ready_ms),
                item.message or "",
                item.worker or "",
                "" if item.leased_at_ms is None else format_utc(item.leased_at_ms),
            ]
            if has_pauses:
                row.append(format_pause(item.pause) if item.pause else "")
            rows.append(tuple(row))
        head = ("group", *counts, "waits since", "first", "worker", "since", *(["paused"] if has_pauses else []))
        print_table([head, *rows], head=True)
    else:
        echo(f"no message of {queue} has a group key", err=True)


@queues.command()
@click.argument("queue")
@settings_options
@click.option("--partitions", type=Number(1), help="Number of partitions. It cannot change later.")
@click.option("--if-missing", is_flag=True, help="If the queue exists, leave it unchanged.")
@_archive_option
@_discard_option
@queue_options
def create(
    queue: str, partitions: int | None, if_missing: bool, archive: ArchiveMode | None, discard: bool, **settings: Any
) -> None:
    """Create a queue with these settings."""
    path = _queue_path(queue)
    requested = to_api_settings(settings | {"partitions": partitions})

    async def make(client: AsyncClient) -> Mapping[str, Any]:
        try:
            existing = await client.read(path, dict[str, Any])
        except NotFound:
            if not discard and requested.get("retention_seconds"):  # dead letters outlast a deleted queue of this name
                await _refuse_to_discard(client, queue, requested)
            created = await client.define_queue(queue, requested, if_missing=True)
            return await _with_archive_mode(client, queue, created, archive)
        if not if_missing:
            raise Fatal(Exit.REFUSED, f"{queue} already exists: change it with {suggest('queues set', queue)}")
        return existing

    _print_settings(call_cluster(make, hints=_HINTS))


@queues.command("set")
@queue_argument()
@settings_options
@_archive_option
@_discard_option
@queue_options
def change(queue: str, archive: ArchiveMode | None, discard: bool, **settings: Any) -> None:
    """Change settings of a queue.

    Other settings keep their values. The value `default` restores the default of a setting, or the value that a
    running worker declares. Any other number overrides the declared one.

    A retention that would discard stored messages or dead letters needs --discard.
    """
    changes = to_api_settings(settings)
    if not changes and archive is None:
        raise click.UsageError("add a setting to change, such as --lease-seconds 60")

    async def run(client: AsyncClient) -> Mapping[str, Any]:
        if not discard and not retention_outlook.SETTINGS.isdisjoint(changes):
            await _refuse_to_discard(client, queue, {**await client.queue_settings(queue), **changes})

        changed = await (client.change_queue(queue, changes) if changes else client.queue_settings(queue))
        return await with_declarations(client, queue, await _with_archive_mode(client, queue, changed, archive))

    _print_settings(call_cluster(run, hints=_HINTS))


async def _refuse_to_discard(client: AsyncClient, queue: str, settings: Mapping[str, Any]) -> None:
    """Raises Fatal if the queue would discard stored messages with these settings."""
    effects = await retention_outlook.read_effects(client, queue, settings)
    if losses := retention_outlook.describe(effect for effect in effects if effect.discards):
        advice = "give a longer retention, or add --discard"
        raise Fatal(Exit.USAGE, f"nothing was changed, because the retention {losses}: {advice}")


async def _with_archive_mode(
    client: AsyncClient, queue: str, settings: Mapping[str, Any], mode: ArchiveMode | None
) -> Mapping[str, Any]:
    """Set the queue's archive mode, if one is given, and return the settings with it."""
    if mode is None:
        return settings
    result = await client.set_archive_mode(queue, mode)
    return {**settings, "archive": result.mode}


@queues.command()
@queue_argument()
@click.option(
    "--for",
    "seconds",
    type=Duration(0.001, DELAY_SECONDS_MAX),
    help="Resume the queue after this duration, such as 30m. If the queue is already paused, this replaces the "
    "end time of that pause.",
)
@click.option("--group", metavar="KEY", help="Pause only this group. The queue needs --max-leased-per-group.")
@queue_options
def pause(queue: str, seconds: float | None, group: str | None) -> None:
    """Pause a queue or one of its groups: it accepts messages, but none can be leased."""

    async def request(client: AsyncClient) -> QueueState:
        return await client.pause(queue, seconds=seconds, group=group)

    settings = call_cluster(request, hints=_HINTS)
    if group is not None:
        end = "" if seconds is None else f" for {seconds:,.10g} s"
        print_result(settings, f"the group {group} of {queue} is paused{end}")
        return
    until_ms = settings["pause"]["until_ms"] if "pause" in settings else None
    print_result(settings, f"{queue} is paused" + ("" if until_ms is None else f" until {format_utc(until_ms)}"))


@queues.command()
@queue_argument()
@click.option("--group", metavar="KEY", help="Resume only this group. Without it, paused groups stay paused.")
@click.option("--skip-failed", is_flag=True, help="Continue without the failed job at which --group has stopped.")
@click.option("--failed-message", metavar="ID", help="Skip only this job, and fail unless the group is stopped at it.")
@queue_options
def resume(queue: str, group: str | None, skip_failed: bool, failed_message: str | None) -> None:
    """Resume a paused queue or group.

    A group that has stopped at a failed job continues only with --skip-failed, or when that job is redriven.
    """
    if skip_failed and group is None:
        raise click.UsageError("--skip-failed needs --group")

    if failed_message is not None and not skip_failed:
        raise click.UsageError("--failed-message needs --skip-failed")

    if skip_failed:
        settings, count = call_cluster(lambda client: client._skip_failed(queue, group, failed_message), hints=_HINTS)
    else:
        settings = call_cluster(lambda client: client.resume(queue, group=group), hints=_HINTS)
        count = 0

    if group is None:
        print_result(settings, f"{queue} is not paused")
        return

    if failed_message is not None:
        remaining = "Any other failed job, or a pause, still stops the group"
        print_result(settings, f"Skipped the failed job {failed_message}. {remaining}")
        return

    text = f"the group {group} of {queue} is not paused"
    if settings["paused"]:
        text += f", but the whole queue is: {suggest('queues resume', queue)}"

    if count:
        text += f". Skipped {format_count(count, 'failed job')}"
    elif skip_failed:
        text += f". It had not stopped, so nothing was skipped. To list the groups: {suggest('queues groups', queue)}"
    elif settings.get("strict_order"):
        text += ". If it has stopped at a failed job, redrive that job, or add --skip-failed"
    print_result(settings, text)


queues.add_command(redrive)
queues.add_command(undelete)


@queues.command()
@queue_argument()
@yes_option
@queue_options
def purge(queue: str, yes: bool) -> None:
    """Delete all messages of a queue, including leased and delayed ones.

    Stored results go too. Chains are dropped without their error callbacks, and dead letters remain.
    """
    outlook = _confirm_removal(queue, f"Delete all messages of {queue}?", yes, deletes_queue=False)
    count = call_cluster(lambda client: client.purge_queue(queue), hints=ErrorHints(unknown="check with raftq stats"))
    print_result({"messages": count}, f"deleted {format_count(count)} of {queue}")

    if count:
        sentences = replace(outlook, is_empty=False).sentences(deletes_queue=False)
    else:
        sentences = ["The queue was empty, so its stored results stay, and there is nothing to undo."]
        sentences += outlook.dead_letters
    echo("\n".join(sentences), err=True)


@queues.command()
@queue_argument()
@yes_option
@queue_options
def delete(queue: str, yes: bool) -> None:
    """Delete a queue with its messages.

    Stored results go too. Chains are dropped without their error callbacks, and dead letters remain.
    """
    outlook = _confirm_removal(queue, f"Delete {queue} and all of its messages?", yes, deletes_queue=True)
    call_cluster(lambda client: client.delete_queue(queue), hints=ErrorHints(unknown="check with raftq queues list"))
    print_result({"name": queue}, f"deleted {queue}")
    echo("\n".join(outlook.sentences(deletes_queue=True)), err=True)


def _confirm_removal(queue: str, question: str, yes: bool, *, deletes_queue: bool) -> Outlook:
    """Ask before a purge or a deletion. Return its outlook after the answer, which may take long. Raises Fatal."""
    path = _queue_path(queue)
    if not yes:
        sentences = read_outlook(queue, path).sentences(deletes_queue=deletes_queue)
        confirm("\n".join([*sentences, question]), yes)
    return read_outlook(queue, path)


def _queue_path(queue: str) -> str:
    try:
        return f"/v1/queues/{queue_name(queue)}"
    except ValueError as error:
        raise Fatal(Exit.USAGE, str(error)) from error


def _print_settings(settings: Mapping[str, Any]) -> None:
    if print_if_json(settings):
        return

    values = dict(settings)
    declarations = values.pop("declarations", {})
    rows = []
    for name, value in values.items():
        text = format_pause(value) if name == "pause" else format_value(value)
        rows.append((name, text + format_mark(value, declarations.get(name))))
    print_table(rows)
