"""The command `raftq messages lookup`: finds a job by its dedup id or replace key."""

import click

from raftq.cli.common import message_output
from raftq.cli.common.connection import call_cluster, print_if_json, queue_options
from raftq.cli.common.name_arguments import queue_argument
from raftq.cli.common.output import echo
from raftq.cli.common.table_output import format_utc
from raftq.requests import DedupUntil


@click.command()
@queue_argument()
@click.option("--dedup-id", help="Find the job that holds this dedup id.")
@click.option(
    "--dedup-until", type=click.Choice(["done", "leased"]), help="Find only a job that was enqueued with this value."
)
@click.option("--replace-key", help="Find the newest job with this replace key.")
@queue_options
def lookup(queue: str, dedup_id: str | None, dedup_until: DedupUntil | None, replace_key: str | None) -> None:
    """Find the unfinished job that holds a dedup id or a replace key.

    The command prints the job's id, or nothing if no job holds the key. The job's state goes to standard error.
    A running job may hold no key any more: with --dedup-until leased, after the dedup window, or once it was replaced.
    """
    if (dedup_id is None) == (replace_key is None):
        raise click.UsageError("give either --dedup-id or --replace-key")
    if not (dedup_id or replace_key):
        raise click.UsageError("the key is empty: give the text that the job was enqueued with")
    if dedup_until is not None and dedup_id is None:
        raise click.UsageError("--dedup-until needs --dedup-id")

    job = call_cluster(
        lambda client: client.job_by_key(queue, dedup_id=dedup_id, dedup_until=dedup_until, replace_key=replace_key)
    )
    if print_if_json({"job": None if job is None else message_output.as_json(job)}):
        return
    if job is None:
        echo(f"no unfinished job of {queue} holds this key; a running job may have given it up", err=True)
        return

    echo(job.id)
    echo(job.state if job.due_ms is None else f"{job.state} until {format_utc(job.due_ms)}", err=True)
