"""The `raftq archive` commands: show the size of the archive, list its messages, and erase those of a queue."""

from collections.abc import AsyncIterator, Sequence
from datetime import datetime, time
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from raftq.cli.archive import output
from raftq.cli.archive.replays import replay
from raftq.cli.archive.selection import selection_options
from raftq.cli.common.command_group import CommandGroup
from raftq.cli.common.confirmation import confirm, yes_option
from raftq.cli.common.connection import ErrorHints, call_cluster, print_if_json, print_result, queue_options
from raftq.cli.common.name_arguments import queue_argument
from raftq.cli.common.option_types import Number, resolve_period
from raftq.cli.common.output import echo
from raftq.cli.common.paged_lists import Columns, print_pages
from raftq.cli.common.suggested_commands import suggest
from raftq.cli.common.table_output import format_period, format_seconds, format_utc, print_table

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient
    from raftq.client.operations.archive import ArchivedMessage, ArchivePage

_QUEUES_SHOWN = 20


@click.group(
    cls=CommandGroup,
    invoke_without_command=True,
    examples=(
        "raftq archive",
        "raftq archive list mails --since 14:00 --text ada@example.org",
        "raftq archive list mails --outcome dead --since '2h ago' --all",
        "raftq archive replay mails --since 14:00 --until 15:30",
        "raftq archive forget cards",
    ),
)
@queue_options
def archive() -> None:
    """List and replay the messages that have left a queue.

    Without a subcommand, it shows the size of the archive, and the queues that use the most space in it.
    """
    context = click.get_current_context()
    if context.invoked_subcommand is not None:
        if any(context.get_parameter_source(item.name or "") is ParameterSource.COMMANDLINE for item in archive.params):
            raise click.UsageError(f"put the options after the command: raftq archive {context.invoked_subcommand} ...")
        return
    overview = call_cluster(lambda client: client.archive_overview())
    if print_if_json(overview):
        return
    if overview.enabled:
        echo(
            f"{overview.node} keeps messages for {format_seconds(overview.keep_seconds)}: "
            f"{_size(overview.bytes)} of {_size(overview.bytes_max)} for finished messages, "
            f"{_size(overview.purge_bytes)} of {_size(overview.purge_bytes_max)} for purges"
        )
    echo("\n".join(output.completeness_lines(overview)))
    if overview.queues:
        first = overview.queues[0]
        total = sum(queue.bytes for queue in overview.queues)
        echo(f"{first.name} uses most of it: {first.bytes / total:.0%}\n")
        rows = [(queue.name, f"{queue.messages:,}", _size(queue.bytes)) for queue in overview.queues[:_QUEUES_SHOWN]]
        print_table([("queue", "messages", "size"), *rows], head=True)
    if len(overview.queues) > _QUEUES_SHOWN:
        others = output.format_count(len(overview.queues) - _QUEUES_SHOWN, "smaller queue")
        echo(f"and {others}: --json lists all queues")


def _size(size: int) -> str:
    unit, name = next((pair for pair in ((1 << 30, "GiB"), (1 << 20, "MiB")) if size >= pair[0]), (1 << 10, "KiB"))
    return f"{size / unit:,.1f} {name}"


@archive.command("list")
@queue_argument()
@selection_options(for_replay=False)
@click.option("--limit", type=Number(1), default=100, help="Maximum number of messages.  [100]")
@click.option("--all", "lists_all", is_flag=True, help="List all messages, without a limit.")
@queue_options
def list_messages(
    queue: str, since: datetime | None, end: datetime | time | None, limit: int, lists_all: bool, **query: Any
) -> None:
    """List the messages that have left a queue, newest first.

    This works even if the queue has been deleted. The token needs the scopes admin and read.
    """
    until = resolve_period(since, end)
    last_page: list[ArchivePage] = []

    async def messages(client: AsyncClient) -> AsyncIterator[list[ArchivedMessage]]:
        async for page in output.pages(client, queue, None if lists_all else limit, since=since, until=until, **query):
            last_page[:] = [page]
            yield page.messages

    has_printed = call_cluster(lambda client: print_pages(messages(client), "messages", _columns, output.to_json))
    [page] = last_page
    notes = (
        []
        if has_printed or not page.enabled
        else [f"no archived message of {queue} matches{format_period(since, until)}"]
    )
    if page.cursor is not None:
        notes.append("there may be more: add --all, or narrow the time with --until")
    if page.mode == "off":
        notes.append(f"{queue} is not archived: {suggest('queues set', queue, archive='on')}")
    if page.mode == "no-bodies" and query.get("text"):
        notes.append(f"the archive keeps no bodies of {queue}, so the search can miss messages")
    echo("\n".join(notes + output.completeness_lines(page)), err=True)


def _row(message: ArchivedMessage) -> tuple[str, ...]:
    return (
        message.id,
        format_utc(message.finished_at_ms),
        message.outcome,
        message.worker or "-",
        output.format_ms(message.wait_ms),
        output.format_ms(message.run_ms),
        output.body_text(message),
    )


def _columns(first: Sequence[ArchivedMessage]) -> Columns:
    """Choose the table's columns. The queue of origin and the signal appear only if the first page has any."""
    head = ["id", "finished", "outcome", "worker", "waited", "ran"]
    if any(message.dead_letter for message in first):
        head.append("from")
    if any(message.wait_for for message in first):
        head.append("signal")

    def row(message: ArchivedMessage) -> tuple[str, ...]:
        *cells, body = _row(message)
        if "from" in head:
            cells.append(message.dead_letter.queue if message.dead_letter else "-")
        if "signal" in head:
            cells.append(output.signal_text(message) or "-")
        elif message.wait_for is not None:
            body = f"(signal {output.signal_text(message)}) {body}"
        return *cells, body

    return Columns((*head, "body"), row)


archive.add_command(replay)


@archive.command()
@queue_argument()
@yes_option
@queue_options
def forget(queue: str, yes: bool) -> None:
    """Erase all archived messages of a queue, on every node.

    The command ends when no new backup can contain a message that has left the queue, which can take minutes with a
    large backlog. A node that is down erases its files when it is back. To stop archiving the queue, run raftq queues
    set --archive off.
    """
    confirm(f"Permanently erase the archive of {queue}, including its purged messages?", yes)
    result = call_cluster(lambda client: client.forget_archive(queue), hints=ErrorHints(unknown="run it again"))
    print_result(result, f"erased the archive of {queue}")
