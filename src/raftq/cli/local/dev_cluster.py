"""Finds or starts the cluster of `raftq dev` in ./data, and refuses data that may be from production."""

import shutil
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from raftq.cli.common.connection import LOCAL_CLUSTER
from raftq.cli.local.git_ignore import ignore_in_git
from raftq.cli.local.supervisor import Supervisor
from raftq.node import folder_lock
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.folder_lock import FolderLock
from raftq.node.local import http_probe, local_cluster
from raftq.node.local.child_process import is_port_taken, port_of
from raftq.node.local.cluster_file import ClusterFile, LocalClusterState
from raftq.node.local.polling import wait_until

#: How long a `raftq up` that has just been started may take to respond.
_RESPONSE_SECONDS = 60.0
_HAS_TOKENS = f"the cluster in ./{LOCAL_CLUSTER} has tokens, so it may be in production: use raftq worker"


class DevCluster(NamedTuple):
    urls: list[str]
    #: False if another command runs the cluster.
    is_own: bool
    #: Restarts an own node that has died. Raises Fatal if the other command has ended.
    supervise: Callable[[], None]


@contextmanager
def dev_cluster(check_urls: Callable[[list[str]], None], *, reset: bool) -> Iterator[DevCluster]:
    """Run the cluster during the block, unless it already runs. Raises Fatal.

    check_urls: gets the URLs of the nodes before anything is created or deleted.
    """
    if folder_lock.is_locked(LOCAL_CLUSTER):
        if reset:
            raise Fatal(Exit.FOLDER_IN_USE, f"another process uses ./{LOCAL_CLUSTER}: stop it before a --reset")
        urls = _urls(_running_cluster())
        check_urls(urls)
        yield DevCluster(urls, is_own=False, supervise=_require_running)
        return

    with _locked(LOCAL_CLUSTER):
        _prepare(check_urls, reset=reset)

    cluster = local_cluster.LocalCluster(LOCAL_CLUSTER)
    try:
        ignore_in_git(cluster.folder, cluster.nodes)
        cluster.start_all()
        supervisor = Supervisor(cluster, restart=True, leader=cluster.wait_ready())
        yield DevCluster([node.api_url for node in cluster.nodes], is_own=True, supervise=supervisor.step)
    finally:
        cluster.close()


def _require_running() -> None:
    """Otherwise the worker would serve the next cluster on these ports."""
    if not folder_lock.is_locked(LOCAL_CLUSTER):
        raise Fatal(Exit.NOT_READY, f"the cluster in ./{LOCAL_CLUSTER} has been stopped, so its worker stops too")


def _running_cluster() -> LocalClusterState:
    state = ClusterFile(LOCAL_CLUSTER).read()
    if state is None:
        raise Fatal(Exit.FOLDER_IN_USE, f"./{LOCAL_CLUSTER} is in use, but not by raftq up: use raftq worker")
    if state.secure:
        raise Fatal(Exit.CONFIG, _HAS_TOKENS)

    try:
        status = wait_until(lambda: _status_without_token(state), _RESPONSE_SECONDS, "a response of a node")
    except TimeoutError as error:
        raise Fatal(Exit.NOT_READY, f"the cluster in ./{LOCAL_CLUSTER} is not ready: {error}") from error
    if status == 401:
        raise Fatal(Exit.CONFIG, _HAS_TOKENS)
    return state


def _status_without_token(state: LocalClusterState) -> int | None:
    for url in _urls(state):
        try:
            status = http_probe.request("GET", f"{url}/v1/cluster").status
        except OSError:
            continue
        if status in (200, 401):
            return status
    return None


def _prepare(check_urls: Callable[[list[str]], None], *, reset: bool) -> None:
    """Leave a `cluster.json` of `raftq dev` in the locked folder."""
    file = ClusterFile(LOCAL_CLUSTER)
    existing = file.read()
    new = _new_state()
    _refuse_other_data(existing, new)

    state = new if existing is None or reset else existing
    check_urls(_urls(state))
    _refuse_taken_ports(state)

    if existing is not None and reset:
        _delete_nodes(existing)
    if state is new:
        file.create(new)


def _new_state() -> LocalClusterState:
    state = local_cluster.new_state(LOCAL_CLUSTER.absolute(), 1, local_cluster.FIRST_PORT)
    state.cluster_id = f"dev-{uuid.uuid4().hex[:8]}"
    state.archive = True
    state.development = True
    return state


def _refuse_other_data(existing: LocalClusterState | None, new: LocalClusterState) -> None:
    advice = "move it away, or run it with raftq up in another terminal"
    if existing is None:
        for path in (LOCAL_CLUSTER / "data.mdb", LOCAL_CLUSTER / new.nodes[0].id):
            if path.exists():
                raise Fatal(Exit.CONFIG, f"./{path} was not created by raftq dev: move it away")
    elif existing.secure:
        raise Fatal(Exit.CONFIG, _HAS_TOKENS)
    elif not existing.development:
        raise Fatal(Exit.CONFIG, f"the cluster in ./{LOCAL_CLUSTER} was not created by raftq dev: {advice}")


def _refuse_taken_ports(state: LocalClusterState) -> None:
    """Other ports would not help, because the web application would still enqueue to this one."""
    addresses = [address for node in state.nodes for address in (node.api_url, node.peer_address)]
    for port in filter(is_port_taken, map(port_of, addresses)):
        line = f"port {port} is taken, perhaps by another project's node, which would get your jobs: stop that"
        raise Fatal(Exit.PORT_TAKEN, line)


def _delete_nodes(state: LocalClusterState) -> None:
    """Delete only what `cluster.json` names, because a project may have files of its own in the folder."""
    folders = [LOCAL_CLUSTER / Path(node.data).name for node in state.nodes]  # the project may have been moved
    with ExitStack() as locks:
        for folder in folders:  # a node may have outlived its command
            locks.enter_context(_locked(folder))

        for folder, node in zip(folders, state.nodes, strict=True):
            try:
                shutil.rmtree(folder)
                (LOCAL_CLUSTER / Path(node.log).name).unlink(missing_ok=True)
            except OSError as error:
                raise Fatal(Exit.CONFIG, f"cannot delete ./{folder}: {error}") from error


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    lock = FolderLock(folder)
    try:
        yield
    finally:
        lock.unlock()


def _urls(state: LocalClusterState) -> list[str]:
    return [node.api_url for node in state.nodes]
