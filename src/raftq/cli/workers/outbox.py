"""The `raftq outbox` commands for the transactional outbox: print the SQL of its table, and run a standalone relay that
sends its rows.
"""

import asyncio
import signal
import threading
from functools import partial

import click

from raftq.cli.common.command_group import CommandGroup
from raftq.cli.common.connection import namespace_option
from raftq.cli.common.option_types import Number
from raftq.cli.common.output import echo
from raftq.cli.workers.cluster_environment import export_cluster_environment
from raftq.cli.workers.log_setup import setup_logging
from raftq.cli.workers.outbox_option import OUTBOX_VARIABLE, outbox_option, url_errors_as_fatal
from raftq.client.log import Log
from raftq.client.sync import Client
from raftq.node.exit_codes import Exit, Fatal
from raftq.outbox import metrics, table_discovery
from raftq.outbox.relay_thread import CLIENT_TIMEOUTS, Relay
from raftq.outbox.schema import statements
from raftq.worker.metrics import serve_metrics


@click.group(
    cls=CommandGroup,
    examples=(
        "raftq outbox sql",
        "raftq outbox relay --outbox postgresql://shop@db/shop",
    ),
)
def outbox() -> None:
    """Send the messages in a database's transactional outbox.

    A program stores messages in the outbox table with `raftq.outbox.enqueue`, in the same transaction as its own data.
    `raftq worker --outbox` sends them to the cluster while it runs its handlers.
    """


@outbox.command()
@click.option("--sqlite", is_flag=True, help="Print the SQL for SQLite instead of PostgreSQL.")
def sql(sqlite: bool) -> None:
    """Print the SQL that creates the outbox table, for use in a migration."""
    for statement in statements("sqlite" if sqlite else "postgresql"):
        echo(f"{statement};")


@outbox.command()
@outbox_option
@click.option("--health-port", type=Number(0, 65535), help="Port for /healthz and /metrics.")
@click.option("--health-host", default="127.0.0.1", help="Address for /healthz and /metrics.  [127.0.0.1]")
@namespace_option
def relay(outbox: str | None, health_port: int | None, health_host: str) -> None:
    """Send the messages in a database's outbox, without running a worker.

    The relay runs until SIGTERM or Ctrl-C. It connects to RAFTQ_URL with RAFTQ_TOKEN and RAFTQ_CA. Without RAFTQ_URL,
    it uses the cluster in ./data. Several relays can run at the same time.

    This command has no codec, so it leaves the messages for a handler with a codec to the relay of that handler's
    worker: `raftq worker --outbox`. It also leaves the messages for other namespaces.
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

        def run() -> None:
            outbox_relay.start()
            stopped.wait()
            outbox_relay.stop()

        async def run_with_metrics(port: int) -> None:
            render = partial(metrics.as_text, [outbox_relay])
            async with serve_metrics(health_host, port, render, lambda: "stopping" if stopped.is_set() else None) as at:
                Log("raftq.worker").info("health and metrics at http://%s:%d", health_host, at)
                await asyncio.to_thread(run)

        if health_port is None:
            run()
            return
        try:
            asyncio.run(run_with_metrics(health_port))
        except OSError as error:
            raise Fatal(Exit.PORT_TAKEN, f"cannot serve /healthz on port {health_port}: {error.strerror}") from error
