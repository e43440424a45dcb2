"""The command `raftq up`: runs a cluster of node processes on this machine, in the foreground, until Ctrl-C."""

import os
import shlex
import shutil
import sys
import time
from pathlib import Path

import click

from raftq.cli.common.option_types import Number
from raftq.cli.common.output import echo
from raftq.cli.local.failover_tour import Tour, curl_flags
from raftq.cli.local.git_ignore import ignore_in_git
from raftq.cli.local.local_nodes import data_option
from raftq.cli.local.supervisor import Supervisor, print_event
from raftq.cli.main import interrupt_on_signals
from raftq.cli.server_extra import require_server_extra
from raftq.client.validation import checked_token
from raftq.common.node_process import last_line
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local import http_probe, local_credentials
from raftq.node.local.cluster_file import ClusterFile
from raftq.node.local.http_probe import Credentials
from raftq.node.local.local_cluster import FIRST_PORT, PEER_PORT_OFFSET, LocalCluster
from raftq.node.local.local_credentials import LocalCredentials

STOP_SECONDS = 10.0


@click.command()
@click.option("--nodes", type=Number(1, 9), help="Number of nodes of a new cluster.  [3]")
@data_option
@click.option("--port", type=Number(1, 60_000), help=f"API port of the first node.  [{FIRST_PORT}]")
@click.option(
    "--peer-port",
    type=Number(1, 65_000),
    help=f"Peer port of the first node of a new cluster.  [--port + {PEER_PORT_OFFSET}]",
)
@click.option("--tour", is_flag=True, help="Begin with a demonstration of what happens when the leader is killed.")
@click.option(
    "--no-restart", is_flag=True, help="Do not restart nodes that die. You can start them with `raftq start`."
)
@click.option("--secure", is_flag=True, help="Create certificates, a secret and a token for a new cluster.")
def up(
    nodes: int | None,
    data: Path,
    port: int | None,
    peer_port: int | None,
    tour: bool,
    no_restart: bool,
    secure: bool,
) -> None:
    """Run a cluster on this machine.

    If you run the command again with the same --data, the cluster restarts with the same nodes, ports and messages. The
    nodes use consecutive ports. The file cluster.json in --data lists nodes, ports and processes.

    Ctrl-C stops the nodes, and a second Ctrl-C kills them.

    With --secure, the first token of a new cluster is printed once. Save the token, and put it into RAFTQ_TOKEN.
    """
    if tour and nodes is not None and nodes < 3:
        raise Fatal(Exit.USAGE, "the tour kills the leader and needs 3 nodes: leave out --nodes")
    require_server_extra()
    interrupt_on_signals()
    if secure or ((state := ClusterFile(data).read()) is not None and state.secure):
        os.umask(0o077)  # the nodes inherit the umask, so their files are private too
    cluster = LocalCluster(data, size=nodes, port=port, peer_port=peer_port, secure=secure, archive=True)
    try:
        _run(cluster, data, tour=tour, restart=not no_restart)
    except KeyboardInterrupt:
        echo("")
    finally:
        _stop(cluster)


def _run(cluster: LocalCluster, data: Path, *, tour: bool, restart: bool) -> None:
    started_at = time.monotonic()
    ignore_in_git(cluster.folder, cluster.nodes)
    cluster.start_all()
    echo(f"starting {_format_node_count(len(cluster.nodes))} ...")
    leader = cluster.wait_ready()
    echo(f"ready after {time.monotonic() - started_at:.1f} s, with the data in {data}:")
    for node in cluster.nodes:
        status = f"process {node.pid}" if node.pid else f"is down: {last_line(Path(node.log))}"
        if node.id in cluster.damaged():
            status += f", is damaged and waits to copy the data again: see {node.log}"
        echo(f"  {node.id}  {node.api_url}  {status}{'  leader' if node.id == leader else ''}")
    credentials = http_probe.NO_CREDENTIALS if cluster.secure is None else _tour_credentials(cluster.secure, data, tour)
    if cluster.secure is not None and cluster.secure.first_token is not None:
        _print_token(cluster.secure, cluster.url(leader))
    if tour:
        Tour(cluster, credentials).run()
    _show_first_steps(cluster, data)
    Supervisor(cluster, restart=restart, leader=cluster.leader()).run()


def _tour_credentials(secure: LocalCredentials, data: Path, tour: bool) -> Credentials:
    """Return the token and the CA file for the tour. The supervisor's own token is not allowed to enqueue."""
    token = secure.first_token
    try:
        token = token or (checked_token(os.environ.get("RAFTQ_TOKEN", "")) if tour else None)
    except ValueError as error:
        line = f"the tour needs a token with all rights: set RAFTQ_TOKEN ({error})"
        raise Fatal(Exit.USAGE, line) from error
    return Credentials(token, local_credentials.ca_file_path(data))


def _print_token(secure: LocalCredentials, leader: str) -> None:
    """Print the cluster's first token, and record that it was shown.

    If `raftq up` is interrupted before this, the next start creates another token.
    """
    echo(f"""
The first token of this cluster, with all rights. Shown only once. Save it now.
  export RAFTQ_TOKEN={secure.first_token}
""")
    try:
        secure.on_first_token_shown(leader)
    except OSError as error:
        raise Fatal(Exit.NOT_READY, f"run raftq up again, to get another first token: {error}") from error


def _show_first_steps(cluster: LocalCluster, data: Path) -> None:
    curl = (
        "curl" if cluster.secure is None else f"curl{curl_flags(Credentials('', local_credentials.ca_file_path(data)))}"
    )
    first = cluster.nodes[0].api_url
    last = cluster.nodes[-1].api_url
    raftq = "raftq" if shutil.which("raftq") else os.path.relpath(sys.argv[0])
    python = "python" if shutil.which("python") == sys.executable else shlex.quote(sys.executable)
    authority = shlex.quote(str(local_credentials.ca_file_path(data).resolve()))
    ca = "" if cluster.secure is None else f" RAFTQ_CA={authority}"
    urls = ",".join(node.api_url for node in cluster.nodes)
    folder = shlex.quote(str(data))
    echo(f"\nSee the cluster in a browser:\n  {first}")
    echo(f"\nFor your programs, and for raftq in another folder:\n  export RAFTQ_URL={urls}{ca}")
    echo(f"""
To run a task, save this as tasks.py, and run `{raftq} worker tasks` in another terminal:
  from raftq import Worker
  worker = Worker()
  @worker.task
  def greet(name: str):
      print("hello,", name)

Then enqueue a call:
  {python} -c 'import tasks; tasks.greet.enqueue("ada")'

Other languages use HTTP. Enqueue a message through one node, lease it through another, and ack it with its receipt:
  {curl} -L --json '{{"body": {{"to": "ada"}}}}' {first}/v1/queues/jobs/messages
  {curl} -L --json '{{"lease_seconds": 60}}' {last}/v1/queues/jobs/lease
  {curl} -L --json '{{"receipts": ["THE-RECEIPT"]}}' {last}/v1/queues/jobs/ack

Show the cluster, kill a node, and start it again:
  {curl} {first}/v1/cluster
  {raftq} kill n1 --data {folder}
  {raftq} start n1 --data {folder}

Ctrl-C stops the cluster. Its data stays in {data}.
""")


def _stop(cluster: LocalCluster) -> None:
    running = len(cluster.running)
    try:
        killed = cluster.close(STOP_SECONDS)
        when = f"after {STOP_SECONDS:g} s"
    except KeyboardInterrupt:
        killed = cluster.close(0)
        when = "at the second signal"
    if running:
        print_event(
            f"stopped {_format_node_count(running)}" + (f"; killed {when}: {', '.join(killed)}" if killed else "")
        )


def _format_node_count(number: int) -> str:
    return "1 node" if number == 1 else f"{number} nodes"
