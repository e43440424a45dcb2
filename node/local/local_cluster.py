"""Runs a cluster of `raftq node` processes on this machine, as children of the process that owns the `LocalCluster`.

A lock on the folder ensures that only one process runs the cluster. `cluster.json` tells other processes which nodes
run where. This module never restarts a node by itself.
"""

import itertools
import signal
import subprocess
import time
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from raftq.common import disk_errors
from raftq.common.node_process import last_line
from raftq.node import folder_lock
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.folder_lock import FolderLock
from raftq.node.local import http_probe
from raftq.node.local.child_process import HOST, is_port_taken, port_of, spawn
from raftq.node.local.cluster_file import ClusterFile, LocalClusterState, LocalNode
from raftq.node.local.http_probe import Credentials
from raftq.node.local.local_credentials import LocalCredentials
from raftq.node.local.polling import wait_until

FIRST_PORT = 7701
#: Default difference between a node's peer port and its API port.
PEER_PORT_OFFSET = 1000
#: The files of `storage.damage_record` and `storage.reseed_marker`, which cannot be imported without LMDB.
_DAMAGE_RECORD = "damaged"
_RESEED_MARKER = "reseed.json"


class NodeExit(NamedTuple):
    node: str
    #: Exit code, or the negated number of the signal that killed the node.
    code: int
    last_line: str


class LocalCluster:
    def __init__(
        self,
        folder: Path,
        *,
        size: int | None = None,
        port: int | None = None,
        peer_port: int | None = None,
        flags: Sequence[str] = (),
        secure: bool = False,
        archive: bool = False,
    ) -> None:
        """Lock the folder, and open its cluster or create one. No node is started yet. Raises Fatal.

        A new cluster has `size` nodes (default 3), with consecutive API ports from `port` and peer ports from
        `peer_port`. A `secure` cluster has certificates, a shared secret and tokens. For an existing cluster, `port`
        moves the API ports. `flags` are added to each `raftq node` command. `archive` applies only to a new cluster.
        """
        self.folder = folder.absolute()
        self.file = ClusterFile(self.folder)
        in_use = f"another raftq up runs a cluster on {self.folder}: stop it, or use another --data"
        self._lock = FolderLock(self.folder, in_use)
        self._flags = flags
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        #: Each node's entry in `cluster.json` at the time of its last start.
        self._started: dict[str, LocalNode] = {}
        try:
            state = self._open(size, port, peer_port, secure, archive)
            #: The cluster's certificates, secret and tokens, or None if it was created without `secure`.
            self.secure = _prepare_credentials(self.folder) if state.secure else None
        except BaseException:
            self._lock.unlock()
            raise

    @property
    def nodes(self) -> list[LocalNode]:
        return self._state().nodes

    @property
    def running(self) -> list[str]:
        return sorted(self._processes)

    @property
    def credentials(self) -> Credentials:
        """The token and CA file for requests to the nodes with `node.http_probe`."""
        return self.secure.supervisor_credentials() if self.secure is not None else http_probe.NO_CREDENTIALS

    def url(self, node_id: str) -> str:
        return (self._state().find(node_id) or self._started[node_id]).api_url

    def pid(self, node_id: str) -> int:
        return self._processes[node_id].pid

    def start_all(self, seconds: float = 20.0) -> None:
        """Start all nodes. Raises Fatal if a port is taken, or if another process uses a node's data folder."""
        for node in self.nodes:
            self._wait_for_folder(node, seconds)
        _check_ports(self._state(), "stop that: the cluster keeps the ports of its peers")
        for node in self.nodes:
            self.start(node.id)

    def start(self, node_id: str) -> None:
        """Start a stopped node, unless it has been removed from `cluster.json`."""
        assert node_id not in self._processes, f"{node_id} runs"
        state = self._state()
        if (node := state.find(node_id)) is None:
            return
        flags = list(self._flags)
        if self.secure is not None:
            self.secure.issue(node_id)
            flags = [*self.secure.flags(node_id), *flags]
        process = spawn(state, node, flags)
        self._processes[node_id] = process
        self._started[node_id] = node
        self._record_pid(node_id, process.pid)

    def signal(self, node_id: str, number: signal.Signals) -> None:
        """Send a signal, such as SIGSTOP, SIGCONT or SIGTERM, to the node's process."""
        self._processes[node_id].send_signal(number)

    def kill(self, node_id: str) -> None:
        """Send SIGKILL, and wait until the node has exited."""
        self._processes[node_id].kill()
        self._reap(node_id)

    def keep_down(self, node_id: str) -> None:
        """Mark an exited node as `kept_down` in `cluster.json`, so that `raftq up` does not restart it."""
        with self.file.change() as state:
            if (node := state.find(node_id)) is not None:
                node.kept_down = True

    def reap_exited(self) -> list[NodeExit]:
        """Reap and return the nodes that exited since the last call without being stopped by this object."""
        dead = [node_id for node_id, process in self._processes.items() if process.poll() is not None]
        return [NodeExit(node, self._reap(node), last_line(Path(self._started[node].log))) for node in dead]

    def unlisted_nodes(self) -> list[str]:
        """Return the running nodes that `cluster.json` no longer lists, or lists with a different data folder."""
        state = self._state()
        entries = [(node_id, state.find(node_id)) for node_id in self.running]
        return [node_id for node_id, node in entries if node is None or node.data != self._started[node_id].data]

    def stop_node(self, node_id: str, seconds: float = 10.0) -> None:
        """Send SIGTERM to the node, and SIGKILL if it is still running after `seconds`."""
        self._terminate(node_id)
        self._wait_for_exit(node_id, seconds)

    def drop_removed_nodes(self) -> list[LocalNode]:
        """Stop the nodes that were removed from the cluster, and delete them from `cluster.json`. Their data is kept.

        A node counts as removed when no responding node lists it as a member.
        """
        leaving = [node for node in self.nodes if node.leaves]
        if not leaving:
            return []
        staying = [node.api_url for node in self.nodes if not node.leaves and node.id in self._processes]
        responses = [
            response
            for url in staying
            if (response := http_probe.cluster_status(url, credentials=self.credentials)) and response["nodes"]
        ]
        members = {member["id"] for response in responses for member in response["nodes"]}
        removed = [
            node for node in leaving if any(response["leader"] for response in responses) and node.id not in members
        ]
        for node in removed:
            if node.id in self._processes:
                self.stop_node(node.id)
            with self.file.change() as state:
                state.nodes.remove(state.node(node.id))
        return removed

    def stop(self, seconds: float = 10.0) -> list[str]:
        """Send SIGTERM to all nodes, and SIGKILL to any still running after `seconds`.

        Return the nodes that had to be killed.
        """
        for node_id in self.running:
            self._terminate(node_id)
        deadline = time.monotonic() + seconds
        return [node_id for node_id in self.running if self._wait_for_exit(node_id, deadline - time.monotonic())]

    def close(self, seconds: float = 10.0) -> list[str]:
        """Stop all nodes and unlock the folder."""
        killed = self.stop(seconds)
        self._lock.unlock()
        return killed

    def leader(self) -> str | None:
        """Return the leader if it is running and all running nodes agree on it, otherwise None.

        Joining nodes that have not been added yet are ignored, and so are damaged nodes that wait to be re-seeded.
        """
        joining = {node.id for node in self.nodes if node.joins or Path(node.data, _RESEED_MARKER).exists()}
        damaged = self.damaged()
        responses = {
            node_id: http_probe.cluster_status(self.url(node_id), credentials=self.credentials)
            for node_id in self.running
            if node_id not in damaged
        }
        waiting = {node_id for node_id, response in responses.items() if response and not response["nodes"]} & joining
        leaders = {
            response["leader"] if response else None for node, response in responses.items() if node not in waiting
        }
        return next((leader for leader in leaders if len(leaders) == 1 and leader in self._processes), None)

    def damaged(self) -> list[str]:
        """Return the running nodes that have found their data damaged, and wait to be re-seeded."""
        marked = [node.id for node in self.nodes if Path(node.data, _DAMAGE_RECORD).exists()]
        # A damaged node that is about to exit serves no health check.
        return [node_id for node_id in marked if node_id in self.running and self._is_live(node_id)]

    def _is_live(self, node_id: str) -> bool:
        try:
            url = f"{self.url(node_id)}/healthz"
            return http_probe.request("GET", url, seconds=1.0, credentials=self.credentials).status == 200
        except OSError:
            return False

    def wait_ready(self, seconds: float = 60.0) -> str:
        """Wait until every running node knows the leader, and return the leader.

        A node that exits because the cluster has excluded it (`Exit.FENCED`) stays stopped. So does a node whose data
        folder is damaged or has diverged from the others, as long as a majority is running. Raises Fatal if a node
        exits for any other reason, or if there is no leader in time.
        """
        try:
            return wait_until(self._poll_leader, seconds, "a leader that every node knows")
        except TimeoutError as error:
            raise Fatal(Exit.NOT_READY, f"the cluster in {self.folder} is not ready: {error}") from error

    def _poll_leader(self) -> str | None:
        for exited in self.reap_exited():
            has_majority = len(self._processes) > len(self.nodes) // 2
            if exited.code != Exit.FENCED and not (has_majority and exited.code in (Exit.DAMAGED, Exit.DIVERGED)):
                raise Fatal(Exit.NOT_READY, f"{exited.node} ended: {exited.last_line}")
            self.keep_down(exited.node)
        if (damaged := self.damaged()) and len(self._processes) - len(damaged) <= len(self.nodes) // 2:
            line = f"the data of {', '.join(damaged)} is damaged, and no majority is left: see raftq recover --help"
            raise Fatal(Exit.NOT_READY, line)
        return self.leader()

    def _open(
        self, size: int | None, port: int | None, peer_port: int | None, secure: bool, archive: bool
    ) -> LocalClusterState:
        state = self.file.read()
        if state is None:
            if (self.folder / "data.mdb").exists():
                line = f"{self.folder} holds the data of one node: start it with raftq node, or give another --data"
                raise Fatal(Exit.CONFIG, line)
            state = new_state(self.folder, size or 3, FIRST_PORT if port is None else port, peer_port, secure=secure)
            state.archive = archive
            _check_ports(state, "stop that, or choose other ports with --peer-port")
            self.file.create(state)
            return state
        first, first_peer = (port_of(text) for text in (state.nodes[0].api_url, state.nodes[0].peer_address))
        if size not in (None, len(state.nodes)):
            raise Fatal(Exit.CONFIG, f"the cluster in {self.folder} has {len(state.nodes)} nodes: leave out --nodes")
        if peer_port not in (None, first_peer):
            line = f"the cluster in {self.folder} keeps its peers' ports, from {first_peer}: leave out --peer-port"
            raise Fatal(Exit.CONFIG, line)
        if secure and not state.secure:
            raise Fatal(Exit.CONFIG, f"the cluster in {self.folder} is not secure: make another, with a new --data")
        with self.file.change() as state:
            for node in state.nodes:  # reset the process state, and update the paths in case the folder was moved
                node.pid = None
                node.kept_down = False
                node.data, node.log = (str(self.folder / Path(path).name) for path in (node.data, node.log))
                if port is not None:
                    node.api_url = _api_url(port_of(node.api_url) + port - first, secure=state.secure)
        return state

    def _state(self) -> LocalClusterState:
        state = self.file.read()
        assert state is not None, f"{self.file.path} is gone"
        return state

    def _wait_for_folder(self, node: LocalNode, seconds: float) -> None:
        """Wait until the node's data folder is unlocked.

        If an earlier `raftq up` was killed, its nodes take a short time to exit and release their locks.
        """
        try:
            wait_until(
                lambda: not folder_lock.is_locked(Path(node.data)), seconds, f"{node.id} of an earlier run to end"
            )
        except TimeoutError as error:
            raise Fatal(Exit.FOLDER_IN_USE, f"another process uses {node.data}: stop it first") from error

    def _terminate(self, node_id: str) -> None:
        process = self._processes[node_id]
        process.send_signal(signal.SIGTERM)
        process.send_signal(signal.SIGCONT)  # a process paused by SIGSTOP cannot handle SIGTERM

    def _wait_for_exit(self, node_id: str, seconds: float) -> bool:
        """Wait up to `seconds` for the node to exit, then kill it. Return whether it had to be killed."""
        try:
            self._processes[node_id].wait(max(0.0, seconds))
            killed = False
        except subprocess.TimeoutExpired:
            self._processes[node_id].kill()
            killed = True
        self._reap(node_id)
        return killed

    def _reap(self, node_id: str) -> int:
        process = self._processes.pop(node_id)
        code = process.wait()
        assert process.stdin is not None
        process.stdin.close()
        self._record_pid(node_id, None)
        return code

    def _record_pid(self, node_id: str, pid: int | None) -> None:
        with self.file.change() as state:
            if (node := state.find(node_id)) is not None:
                node.pid = pid


def _prepare_credentials(folder: Path) -> LocalCredentials:
    secure = LocalCredentials(folder)
    try:
        folder.chmod(0o700)
        secure.prepare()
    except OSError as error:
        raise Fatal(Exit.CONFIG, disk_errors.format_write_error(Path(error.filename or secure.path), error)) from error
    return secure


def new_state(
    folder: Path, size: int, port: int, peer_port: int | None = None, *, secure: bool = False
) -> LocalClusterState:
    """Return the `cluster.json` content of a new cluster, with consecutive API ports from `port` and peer ports from
    `peer_port`.
    """
    peer_offset = PEER_PORT_OFFSET if peer_port is None else peer_port - port
    nodes = [_new_node(folder, f"n{number + 1}", port + number, peer_offset, secure=secure) for number in range(size)]
    return LocalClusterState(f"local-{uuid.uuid4().hex[:8]}", nodes, secure)


def new_joining_node(folder: Path, state: LocalClusterState, node_id: str) -> LocalNode:
    """Return the `cluster.json` entry for a node that will join the cluster, with a new data folder.

    If a node with that name exists, the entry reuses its ports. Otherwise it gets free ports.
    """
    existing = state.find(node_id)
    first = state.nodes[0]
    peer_offset = port_of(first.peer_address) - port_of(first.api_url)
    port = _free_port(state, peer_offset) if existing is None else port_of(existing.api_url)
    node = _new_node(folder, node_id, port, peer_offset, secure=state.secure)
    names = itertools.chain([node_id], (f"{node_id}-{number}" for number in itertools.count(2)))
    node.data = str(next(path for path in map(folder.joinpath, names) if not path.exists()))
    node.joins = True
    return node


def _free_port(state: LocalClusterState, peer_offset: int) -> int:
    """Return the first free API port above all API ports in use. Its peer port, `peer_offset` higher, is free too."""
    used = {port_of(text) for node in state.nodes for text in (node.api_url, node.peer_address)}
    port = max(port_of(node.api_url) for node in state.nodes) + 1
    while any(candidate in used or is_port_taken(candidate) for candidate in (port, port + peer_offset)):
        port += 1
    return port


def _new_node(folder: Path, name: str, port: int, peer_offset: int, *, secure: bool) -> LocalNode:
    peer = f"{HOST}:{port + peer_offset}"
    return LocalNode(name, _api_url(port, secure=secure), peer, None, str(folder / name), str(folder / f"{name}.log"))


def _api_url(port: int, *, secure: bool) -> str:
    return f"{'https' if secure else 'http'}://{HOST}:{port}"


def _check_ports(state: LocalClusterState, peers_hint: str) -> None:
    """Raise Fatal if one of the cluster's ports is in use by another process, or is assigned twice."""
    used: set[int] = set()
    for node in state.nodes:
        for address, what, hint in (
            (node.api_url, "its API", "stop that, or choose other ports with --port"),
            (node.peer_address, "its peers", peers_hint),
        ):
            port = port_of(address)
            if port in used:
                line = f"port {port} would serve an API and peers: choose --port and --peer-port further apart"
                raise Fatal(Exit.CONFIG, line)
            used.add(port)
            if is_port_taken(port):
                line = f"port {port}, which {node.id} needs for {what}, is taken by another program: {hint}"
                raise Fatal(Exit.PORT_TAKEN, line)
