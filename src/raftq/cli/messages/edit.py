"""The command `raftq messages edit`: corrects a dead letter or a waiting message, and sends it again."""

import os
import stat
import sys
from typing import TYPE_CHECKING, Any

import click

from raftq.cli.common import message_output
from raftq.cli.common.confirmation import confirm, yes_option
from raftq.cli.common.connection import call_cluster, print_result, queue_options
from raftq.cli.common.name_arguments import queue_argument
from raftq.cli.common.option_types import Number
from raftq.cli.common.output import echo
from raftq.cli.messages.body_argument import BodyCommand, parse_body, parse_bytes
from raftq.cli.messages.message_options import parse_attributes
from raftq.client.models import Job, Message

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient


@click.command(cls=BodyCommand)
@queue_argument()
@click.argument("message_id", metavar="ID")
@click.argument("body", required=False)
@click.option("--body-json/--body-text", default=None, help="The format of BODY.  [default: that of the old body]")
@click.option("--attribute", "-a", "attributes", multiple=True, metavar="KEY=VALUE", help="Set a text attribute.")
@click.option("--attribute-json", multiple=True, metavar="KEY=VALUE", help="Set a number, true or false.")
@click.option("--group", help="New group key.")
@click.option("--priority", type=Number(0, 9), help="New priority.")
@click.option(
    "--drop-checkpoints", is_flag=True, help="Drop the saved checkpoints and progress, so that all steps run."
)
@click.option("--reorder", is_flag=True, help="Allow later messages of an ordered group to run first.")
@yes_option
@queue_options
def edit(
    queue: str,
    message_id: str,
    body: str | None,
    body_json: bool | None,
    attributes: tuple[str, ...],
    attribute_json: tuple[str, ...],
    yes: bool,
    **options: Any,
) -> None:
    """Correct a dead letter or a waiting message, and send it again.

    In one atomic step, the message is replaced by a copy with your changes. The copy of a dead letter goes to the queue
    that it came from. The copy keeps the job's checkpoints, its batch, and its next steps, unless an error callback has
    ended the chain. The checkpoints were saved for the old body, so the command shows them first. It also shows the
    value of a signal, such as an approval, which the copy keeps. If BODY is `-`, the body is read from standard input.
    """

    async def read(client: AsyncClient) -> tuple[Message, Job]:
        return await client.message(queue, message_id), await client.job(queue, message_id)

    changes = {name: value for name, value in options.items() if value is not None}
    new_attributes = parse_attributes(attributes, attribute_json)
    if body is None:
        _check_unread_input(has_changes=bool(new_attributes) or "group" in changes or "priority" in changes)
    message, job = call_cluster(read)
    if body is not None and body_json is None and isinstance(message.body, bytes):
        changes["body"] = parse_bytes(body)
    elif body is not None:
        changes["body"] = _parse(body, not isinstance(message.body, str) if body_json is None else body_json)
    if new_attributes:
        changes["attributes"] = message.attributes | new_attributes
    if not options["drop_checkpoints"]:
        _confirm_checkpoints(job, yes)
    if message.signal is not None:
        echo(
            message_output.printable_line(f"signal {message.wait_for}: {message_output.signal_text(message)}"), err=True
        )
        confirm("The signal was sent for the old body, and the copy keeps its value. Send with it?", yes)
    copy = call_cluster(lambda client: client.edit_message(queue, message_id, **changes))
    print_result({"queue": copy.queue, "id": copy.id}, f"sent to {copy.queue} as {copy.id}")


def _check_unread_input(*, has_changes: bool) -> None:
    """Raises UsageError for `< file` without `-`, if the edit would change nothing.

    Otherwise the input may belong to the calling script. The input of a shell loop is a pipe, or a partly read file.
    """
    try:
        descriptor = sys.stdin.fileno()
        status = os.fstat(descriptor)
    except AttributeError, OSError, ValueError:  # there is no standard input
        return
    advice = "to read the new body from standard input, write - after the ID"
    is_unread_file = stat.S_ISREG(status.st_mode) and status.st_size and os.lseek(descriptor, 0, os.SEEK_CUR) == 0
    if is_unread_file and not has_changes:
        raise click.UsageError(f"the file would be ignored: {advice}")
    if is_unread_file or (stat.S_ISFIFO(status.st_mode) and not has_changes):
        echo(f"raftq: the copy has the old body: {advice}", err=True)


def _parse(body: str, is_json: bool) -> Any:
    try:
        return parse_body(body, is_json=is_json)
    except click.UsageError as error:
        raise click.UsageError(error.message.replace("leave out --body-json", "add --body-text")) from error


def _confirm_checkpoints(job: Job, yes: bool) -> None:
    """Show what earlier attempts have saved, if anything, and let the user confirm that the copy keeps it."""
    if job.checkpoints:
        echo(f"saved checkpoints: {message_output.printable_line(', '.join(job.checkpoints))}", err=True)
    if job.progress is not None:
        echo(f"saved progress: {message_output.printable_line(job.progress)}", err=True)
    if job.checkpoints or job.progress is not None:
        confirm("They were saved for the old body, and --drop-checkpoints drops them. Send with them?", yes)
