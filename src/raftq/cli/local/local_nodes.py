"""The commands `raftq kill` and `raftq start`, for nodes of the local cluster that `raftq up` runs.

They communicate with `raftq up` only through its `cluster.json`. `raftq kill` sets the node's `kept_down` flag there.
When `raftq start` clears the flag, `raftq up` starts the node.
"""

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from raftq.cli.common.option_types import FOLDER
from raftq.cli.common.output import echo
from raftq.cli.common.suggested_commands import suggest
from raftq.node import folder_lock
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local.cluster_file import ClusterFile, LocalNode
from raftq.node.local.polling import wait_until

WAIT_SECONDS = 60.0


def data_option(command: Callable[..., Any]) -> Callable[..., Any]:
    option = click.option("--data", type=FOLDER, default="data", show_default=True, help="Folder of the cluster.")
    return option(command)


@click.command()
@click.argument("node_id", metavar="ID")
@data_option
def kill(node_id: str, data: Path) -> None:
    """Kill a node of the cluster that `raftq up` runs.

    The node gets SIGKILL, and stays down until `raftq start ID` or the next `raftq up`.
    """
    file = require_running_cluster(data)
    with file.change() as state:
        node = state.node(node_id)
        node.kept_down = True
        pid = node.pid
    if pid is None:
        echo(f"{node_id} was already down; to start it: {suggest('start', node_id, data=data)}")
        return
    os.kill(pid, signal.SIGKILL)
    wait_or_fail(lambda: read_node(file, node_id).pid is None, f"the end of {node_id}")
    echo(f"killed {node_id} (process {pid}); to start it again: {suggest('start', node_id, data=data)}")


@click.command()
@click.argument("node_id", metavar="ID")
@data_option
def start(node_id: str, data: Path) -> None:
    """Start a node that `raftq kill` killed."""
    file = require_running_cluster(data)
    with file.change() as state:
        node = state.node(node_id)
        node.kept_down = False
        pid = node.pid
    if pid is not None:
        echo(f"{node_id} is already running (process {pid})")
        return
    wait_or_fail(lambda: read_node(file, node_id).pid is not None, f"raftq up to start {node_id}")
    echo(f"started {node_id} (process {read_node(file, node_id).pid}), {node.api_url}")


def require_running_cluster(data: Path) -> ClusterFile:
    """Return the `cluster.json` of the cluster that `raftq up` runs in `data`. Raises Fatal if none is running."""
    file = ClusterFile(data)
    exists = file.read() is not None
    if not exists and (data / "data.mdb").exists():
        raise Fatal(Exit.USAGE, f"{data} is the folder of one node: --data takes the folder of raftq up")
    if not exists or not folder_lock.is_locked(data):
        raise Fatal(Exit.USAGE, f"no cluster is running in {data}: start one with {suggest('up', data=data)}")
    return file


def read_node(file: ClusterFile, node_id: str) -> LocalNode:
    state = file.read()
    assert state is not None, f"{file.path} is gone"
    return state.node(node_id)


def wait_or_fail(condition: Callable[[], bool], what: str) -> None:
    """Poll until `condition` is true. Raises Fatal(NOT_READY) after WAIT_SECONDS."""
    try:
        wait_until(condition, WAIT_SECONDS, what)
    except TimeoutError as error:
        raise Fatal(Exit.NOT_READY, str(error)) from error
