"""The command `raftq messages reschedule`: gives a delayed message another due time."""

import click

from raftq.cli.common.connection import call_cluster, print_result, queue_options
from raftq.cli.common.name_arguments import queue_argument
from raftq.cli.common.option_types import DurationOrTime
from raftq.cli.common.table_output import format_utc
from raftq.requests import DELAY_SECONDS_MAX


@click.command()
@queue_argument()
@click.argument("message_id", metavar="ID")
@click.option(
    "--delay",
    type=DurationOrTime(0, DELAY_SECONDS_MAX),
    required=True,
    help="Deliver the message after this duration from now, or at this time (UTC).",
)
@queue_options
def reschedule(queue: str, message_id: str, delay: float) -> None:
    """Move a delayed job to an earlier or later time.

    The job keeps its id, next steps, batch, keys and failures. Its expiry does not move, so the new time must be before
    that. A job that is ready, leased or waiting for a signal is refused.
    """
    due_ms = call_cluster(lambda client: client.reschedule_message(queue, message_id, delay_seconds=delay)).due_ms
    print_result({"id": message_id, "due_ms": due_ms}, f"{message_id} is due at {format_utc(due_ms)}")
