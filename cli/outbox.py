"""The `raftq outbox` commands for the transactional outbox: print the SQL of its table, and run a standalone relay that
sends its rows.
"""

from __future__ import annotations

import signal
import threading

import click

from raftq.cli.command_group import CommandGroup
from raftq.cli.connection import namespace_option
from raftq.cli.outbox_option import OUTBOX_VARIABLE, outbox_option, url_errors_as_fatal
from raftq.cli.worker import export_cluster_environment, setup_logging
from raftq.client.sync import Client
from raftq.node.exit_codes import Exit, Fatal
from raftq.outbox import table_discovery
from raftq.outbox.relay_thread import CLIENT_TIMEOUTS, Relay
from raftq.outbox.schema import statements


@click.group(
    cls=CommandGroup,
    examples=(
        "raftq outbox sql",
        "raftq outbox relay --outbox postgresql://shop@db/shop",
    ),
)
def outbox() -> None:
    """Send messages that commit with the rows of a database.

    A program stores them with `raftq.outbox.enqueue`. `raftq worker --outbox` sends them beside its work.
    """


@outbox.command()
@click.option("--sqlite", is_flag=True, help="For SQLite instead of PostgreSQL.")
def sql(sqlite: bool) -> None:
    """Print the SQL that creates the table, for a migration."""
    for statement in statements("sqlite" if sqlite else "postgresql"):
        click.echo(f"{statement};")


@outbox.command()
@outbox_option
@namespace_option
def relay(outbox: str | None) -> None:
    """Send the outbox rows of a database until SIGTERM or Ctrl-C, if no worker sends them.

    It connects to RAFTQ_URL with RAFTQ_TOKEN and RAFTQ_CA, else to the cluster in ./data. Several relays may run. A
    relay has no codec: to encrypt bodies, call raftq.outbox.relay with the worker of a program.
    """
    if not outbox:
        raise Fatal(Exit.USAGE, f"name the database: add --outbox URL, or set {OUTBOX_VARIABLE}")
    with url_errors_as_fatal():
        table = table_discovery.open_outbox(outbox)
    setup_logging("text")
    export_cluster_environment()
    stopped = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stopped.set())
    with Client(patience=CLIENT_TIMEOUTS) as client:
        outbox_relay = Relay(table, client)
        outbox_relay.start()
        stopped.wait()
        outbox_relay.stop()
